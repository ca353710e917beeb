//! The stream from the source: receives the list of files, and then the missing ones.
//!
//! Memory is bounded: at most [`WANTS_MAX`] files are requested at a time, and at most [`CHUNKS_MAX`] chunks wait for
//! the disk.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Streaming;
use understudy_api::internal;
use understudy_api::internal::seeding_client::SeedingClient;
use understudy_api::internal::{from_seeded, from_seeder};
use understudy_net::dial::describe;
use understudy_net::liveness::timeout_while_silent;
use understudy_net::{Dialer, MemberChannel, Tuning};
use understudy_types::data_dir::SEED;
use understudy_types::{ClusterVersion, FileError, Lsn, Position, SystemId, TimelineHistory, TimelineId, WatchExt};
use understudy_wal::segment::FORMAT_VERSION;

use super::{SeedConfig, SeedingStatus, rate, segment_path};
use crate::seed::digest::Algorithm;
use crate::seed::error::SeedError;
use crate::seed::manifest::{Listing, Manifest, history_from_wire};
use crate::seed::objects::{Objects, Plan};
use crate::seed::writer::{FileOutcome, Writer};

/// The maximum number of files that are requested at a time.
const WANTS_MAX: usize = 4;
/// The maximum number of chunks that wait for the disk.
const CHUNKS_MAX: usize = 8;
/// Disk space that stays free for the next writes of RocksDB and the WAL.
const RESERVE_BYTES: u64 = 32 << 20;
/// The time between two log messages about the progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// An open stream.
pub(in crate::seed) struct Attempt {
    pub config: SeedConfig,
    pub cancel: CancellationToken,
    pub status: watch::Sender<SeedingStatus>,
    outbound: mpsc::Sender<internal::FromSeeded>,
    inbound: Streaming<internal::FromSeeder>,
    /// Rises also while a chunk is unfinished.
    received_bytes: watch::Receiver<u64>,
}

/// The thread that writes the received chunks.
struct WriterThread {
    chunks: mpsc::Sender<internal::SeedChunk>,
    written: mpsc::Receiver<FileOutcome>,
    task: JoinHandle<Result<(), SeedError>>,
}

impl WriterThread {
    fn start(mut writer: Writer) -> Self {
        let (chunks, mut incoming) = mpsc::channel::<internal::SeedChunk>(CHUNKS_MAX);
        // There is one result for each requested file, so this channel is never full.
        let (results, written) = mpsc::channel(WANTS_MAX + 1);
        let task = tokio::task::spawn_blocking(move || {
            while let Some(chunk) = incoming.blocking_recv() {
                let Some(result) = writer.write(&chunk)? else { continue };
                if results.blocking_send(result).is_err() {
                    tracing::trace!("the attempt has ended; writing the remaining chunks");
                }
            }
            Ok(())
        });
        Self { chunks, written, task }
    }

    /// Waits until all chunks are written.
    async fn finish(self) -> Result<(), SeedError> {
        drop((self.chunks, self.written));
        match self.task.await {
            Ok(outcome) => outcome,
            Err(error) => Err(SeedError::Broken { address: "this node".to_owned(), reason: error.to_string() }),
        }
    }
}

impl Attempt {
    pub async fn open(
        config: SeedConfig,
        resume: Lsn,
        cancel: CancellationToken,
        status: watch::Sender<SeedingStatus>,
    ) -> Result<Self, SeedError> {
        let within = Duration::from_millis(config.timeout_ms);
        let (dialer, received_bytes) = config.dialer.counting();
        let opening = Self::connect(&config, &dialer, resume);
        let opened = tokio::select! {
            () = cancel.cancelled() => return Err(SeedError::Cancelled),
            opened = tokio::time::timeout(within, opening) => opened,
        };
        let address = config.source_address.clone();
        match opened {
            Ok(Ok((outbound, inbound))) => Ok(Self { config, cancel, status, outbound, inbound, received_bytes }),
            Ok(Err(reason)) => Err(SeedError::Refused { address, reason }),
            Err(_) => Err(SeedError::Silent { address, silent_ms: config.timeout_ms }),
        }
    }

    async fn connect(
        config: &SeedConfig,
        dialer: &Dialer,
        resume: Lsn,
    ) -> Result<(mpsc::Sender<internal::FromSeeded>, Streaming<internal::FromSeeder>), String> {
        let within = Duration::from_millis(config.timeout_ms);
        let tuning = Tuning { connect_timeout: within, ping_timeout: within, ..Tuning::PEER };
        let connecting = MemberChannel::connect(dialer, &config.source_address, &tuning);
        let channel = connecting.await.map_err(|error| error.to_string())?;
        let (outbound, messages) = mpsc::channel(WANTS_MAX + 2);
        let start = from_seeded::Message::Start(internal::SeedStart {
            system_id: config.system_id.get(),
            wal_format_version: FORMAT_VERSION,
            segment_size: config.segment_size.get(),
            node_id: config.node.get(),
            resume_lsn: resume.get(),
            blake3: true,
            newest_version: ClusterVersion::NEWEST.get(),
        });
        outbound.send(internal::FromSeeded { message: Some(start) }).await.map_err(|error| error.to_string())?;
        let answer = SeedingClient::new(channel).seed(ReceiverStream::new(messages)).await;
        Ok((outbound, answer.map_err(|status| describe(&status))?.into_inner()))
    }

    fn address(&self) -> String {
        self.config.source_address.clone()
    }

    pub fn malformed(&self, what: impl Into<String>) -> SeedError {
        SeedError::Malformed { address: self.address(), what: what.into() }
    }

    /// The next message except `Preparing`.
    pub async fn next(&mut self) -> Result<from_seeder::Message, SeedError> {
        loop {
            let timeout = Duration::from_millis(self.config.timeout_ms);
            let message = tokio::select! {
                biased;
                () = self.cancel.cancelled() => return Err(SeedError::Cancelled),
                message = timeout_while_silent(timeout, &mut self.received_bytes, self.inbound.message()) => message,
            };
            let broken = |reason: String| SeedError::Broken { address: self.config.source_address.clone(), reason };
            let message = match message {
                Err(_) => return Err(SeedError::Silent { address: self.address(), silent_ms: self.config.timeout_ms }),
                Ok(Err(status)) => return Err(broken(describe(&status))),
                Ok(Ok(None)) => return Err(broken("the source ended the stream".to_owned())),
                Ok(Ok(Some(message))) => message.message,
            };
            match message {
                Some(from_seeder::Message::Preparing(_)) => {}
                Some(message) => return Ok(message),
                None => return Err(self.malformed("a message of a kind that this release does not know")),
            }
        }
    }

    /// Receives and checks the list of files.
    pub async fn manifest(&mut self) -> Result<Manifest, SeedError> {
        let from_seeder::Message::Begun(begun) = self.next().await? else {
            return Err(self.malformed("another message before SeedBegun"));
        };
        let (at, history) = self.check_begun(&begun)?;
        self.status.send_modify(|status| status.at = Some(at));
        let algorithm = if begun.blake3 { Algorithm::Blake3 } else { Algorithm::Sha256 };
        let mut listing =
            Listing::announced(begun.file_count, begun.bytes_total).map_err(|what| self.malformed(what))?;
        loop {
            let from_seeder::Message::Files(piece) = self.next().await? else {
                return Err(self.malformed("another message before the end of its list of files"));
            };
            let last = piece.last;
            listing.add(piece.files).map_err(|what| self.malformed(what))?;
            if last {
                let files = listing.finish().map_err(|what| self.malformed(what))?;
                return Ok(Manifest { at, history, algorithm, files });
            }
        }
    }

    /// Checks that this node can use the data of the source.
    fn check_begun(&self, begun: &internal::SeedBegun) -> Result<(Position, TimelineHistory), SeedError> {
        let (address, own) = (self.address(), &self.config);
        let source_system = SystemId::new(begun.system_id);
        if source_system != own.system_id {
            return Err(SeedError::SystemId { address, source_system, own: own.system_id });
        }
        let formats = [
            ("WAL format version", u64::from(begun.wal_format_version), u64::from(FORMAT_VERSION)),
            ("a segment size of", begun.segment_size, own.segment_size.get()),
        ];
        if let Some((what, source_value, own)) = formats.into_iter().find(|(_, theirs, ours)| theirs != ours) {
            return Err(SeedError::Format { address, what, source_value, own });
        }
        let at = Position::new(TimelineId::new(begun.timeline), Lsn::new(begun.lsn));
        let history = history_from_wire(&begun.history).map_err(|what| self.malformed(what))?;
        let known = own.history.up_to(at.timeline);
        let is_on_history = own.history.position(at) == at.lsn && known == history && history.latest() == at.timeline;
        if !is_on_history {
            return Err(SeedError::OffHistory { address, at });
        }
        Ok((at, history))
    }

    /// Checks the free disk space, and publishes the size of the seed.
    pub fn check_space(&mut self, manifest: &Manifest, plan: &Plan, free_bytes: u64) -> Result<(), SeedError> {
        let path = &self.config.data_dir;
        let needed_bytes = plan.bytes_missing() + self.config.segment_size.get() + RESERVE_BYTES;
        if needed_bytes > free_bytes {
            return Err(SeedError::Space { path: path.clone(), needed_bytes, free_bytes });
        }
        self.status.send_modify(|status| {
            (status.bytes_total, status.bytes_reused) = (plan.bytes_total, plan.bytes_reused);
        });
        tracing::info!(source = %self.config.source_address, at = %manifest.at, files = manifest.files.len(),
            missing = plan.missing.len(), bytes_total = plan.bytes_total, bytes_reused = plan.bytes_reused,
            "receiving a seed");
        Ok(())
    }

    /// Receives the missing files, and the start of the WAL segment that contains the position.
    pub async fn receive(&mut self, manifest: &Manifest, plan: Plan, objects: Objects) -> Result<(), SeedError> {
        let segment_index = u32::try_from(manifest.files.len()).unwrap_or(u32::MAX);
        let segment_bytes = self.config.segment_size.offset_of(manifest.at.lsn);
        let segment = segment_path(&self.config.data_dir.join(SEED));
        let (address, expected_segment) = (self.address(), (segment_index, segment_bytes));
        let mut queue: VecDeque<internal::SeedWant> =
            plan.missing.iter().map(|file| internal::SeedWant { index: file.index, offset: file.offset }).collect();
        // Request the WAL first, before the source can remove it. It is not needed if the position is at the start of a
        // segment.
        if segment_bytes > 0 {
            queue.push_front(internal::SeedWant { index: segment_index, offset: 0 });
        }
        let mut writer = WriterThread::start(Writer::new(
            address,
            objects,
            &plan.missing,
            expected_segment,
            segment,
            manifest.algorithm,
        ));
        let outcome = self.transfer(manifest, &mut queue, &mut writer).await;
        // If writing failed, that error is the reason why the transfer ended.
        writer.finish().await?;
        outcome
    }

    async fn transfer(
        &mut self,
        manifest: &Manifest,
        queue: &mut VecDeque<internal::SeedWant>,
        writer: &mut WriterThread,
    ) -> Result<(), SeedError> {
        let (mut outstanding, mut requested_again) = (0, BTreeSet::new());
        let (mut reported_at, mut reported_bytes) = (Instant::now(), 0);
        loop {
            while outstanding < WANTS_MAX
                && let Some(want) = queue.pop_front()
            {
                self.send(from_seeded::Message::Want(want)).await?;
                outstanding += 1;
            }
            if outstanding == 0 {
                return Ok(());
            }
            let cancel = self.cancel.clone();
            tokio::select! {
                biased;
                () = cancel.cancelled() => return Err(SeedError::Cancelled),
                written = writer.written.recv() => match written {
                    Some(FileOutcome::Complete(_)) => outstanding -= 1,
                    Some(FileOutcome::Mismatch(index)) => {
                        outstanding -= 1;
                        let (name, size) = name_and_size(manifest, index);
                        if !requested_again.insert(index) {
                            return Err(SeedError::Digest { address: self.address(), name });
                        }
                        tracing::warn!(file = %name, "a received file does not match its digest; requesting it again");
                        self.status.send_modify(|status| {
                            status.bytes_received = status.bytes_received.saturating_sub(size);
                        });
                        queue.push_front(internal::SeedWant { index, offset: 0 });
                    }
                    // `receive` replaces this error with the one of the writer.
                    None => return Err(self.malformed("data that cannot be written")),
                },
                message = self.next() => {
                    let from_seeder::Message::Chunk(chunk) = message? else {
                        return Err(self.malformed("another message instead of a requested file"));
                    };
                    let count = chunk.bytes.len() as u64;
                    let is_file = name_and_size(manifest, chunk.index).1 > 0;
                    tokio::select! {
                        () = cancel.cancelled() => return Err(SeedError::Cancelled),
                        sent = writer.chunks.send(chunk) => if sent.is_err() {
                            return Err(self.malformed("data that cannot be written"));
                        },
                    }
                    if is_file {
                        self.status.send_modify(|status| status.bytes_received += count);
                    }
                }
            }
            if reported_at.elapsed() >= REPORT_INTERVAL {
                let status = self.status.get();
                let mib_per_s = rate(status.bytes_received.saturating_sub(reported_bytes), reported_at.elapsed());
                tracing::info!(source = %self.config.source_address, bytes_done = status.bytes_done(),
                    bytes_total = status.bytes_total, bytes_reused = status.bytes_reused, mib_per_s,
                    "receiving a seed");
                (reported_at, reported_bytes) = (Instant::now(), status.bytes_received);
            }
        }
    }

    pub async fn send(&mut self, message: from_seeded::Message) -> Result<(), SeedError> {
        let sending = self.outbound.send(internal::FromSeeded { message: Some(message) });
        tokio::select! {
            () = self.cancel.cancelled() => Err(SeedError::Cancelled),
            // A closed stream is detected by its inbound half.
            _ = sending => Ok(()),
        }
    }

    /// Tells the source that it can remove its checkpoint. An error does not matter, because the source removes it
    /// later anyway.
    pub async fn finish(mut self) {
        let sending = async {
            self.send(from_seeded::Message::Finished(internal::SeedFinished {})).await?;
            self.inbound.message().await.map_err(|_| SeedError::Cancelled)
        };
        if tokio::time::timeout(Duration::from_secs(1), sending).await.is_err() {
            tracing::debug!("could not tell the source that the seed is complete");
        }
    }
}

/// Blocks on IO.
pub(in crate::seed) fn free_bytes(path: &Path) -> Result<u64, SeedError> {
    let stat = rustix::fs::statvfs(path).map_err(|error| FileError::of("get the free space of", path)(error.into()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The name and size of a requested file. The size is zero for the WAL segment.
fn name_and_size(manifest: &Manifest, index: u32) -> (String, u64) {
    let file = usize::try_from(index).ok().and_then(|index| manifest.files.get(index));
    file.map_or_else(|| ("the first WAL segment".to_owned(), 0), |file| (file.name.clone(), file.size))
}
