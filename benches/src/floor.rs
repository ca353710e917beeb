//! The floor: the least work with which a server of Understudy's design can answer a call.
//!
//! A commit is acknowledged when the primary and one of two standbys have flushed it. A read returns nothing, and a scan returns
//! copies of one entry. There is no store, no check and no failover, so the distance between Understudy and the floor is
//! what tuning can gain at most.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{Seek, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tonic::{Request, Response, Status, Streaming};
use understudy_api::v1::{CommitRequest, CommitResponse, GetRequest, GetResponse, ScanRequest, ScanResponse};

pub use self::proto::floor_client::FloorClient;
use self::proto::floor_server::{Floor, FloorServer};
use self::proto::{Batch, Flushed};

#[allow(clippy::all, clippy::allow_attributes_without_reason, reason = "generated code")]
mod proto {
    tonic::include_proto!("floor");
}

const FILE_BYTES: usize = 64 << 20;
const PAGE: [u8; 8_192] = [0; 8_192];
const SCANNED_VALUE: [u8; 100] = [0; 100];
/// Commits wait while a node is this far behind.
const QUEUED_RECORDS_MAX: usize = 1_024;

/// Runs one node of the floor
#[derive(Debug, clap::Args)]
pub struct Options {
    primary: SocketAddr,
    file: PathBuf,
    #[arg(long)]
    standby: bool,
}

pub fn main(options: &Options) -> Result<()> {
    let log = LogFile::create(&options.file)?;
    if options.standby {
        Builder::new_current_thread().enable_all().build()?.block_on(run_standby(options.primary, log))
    } else {
        Runtime::new()?.block_on(run_primary(options.primary, log))
    }
}

/// Like a recycled WAL segment, the file is overwritten in place, so that a flush changes no metadata.
struct LogFile {
    file: File,
    offset: usize,
    records: u64,
}

impl LogFile {
    fn create(path: &Path) -> Result<Self> {
        let mut file = File::create(path)?;
        for _ in 0..FILE_BYTES / PAGE.len() {
            file.write_all(&PAGE)?;
        }
        file.sync_all()?;
        Ok(Self { file, offset: FILE_BYTES, records: 0 })
    }

    /// Returns how many records are durable in all.
    fn append(&mut self, records: &[Bytes]) -> Result<u64> {
        let bytes = records.concat();
        if self.offset + bytes.len() > FILE_BYTES {
            self.file.rewind()?;
            self.offset = 0;
        }
        self.file.write_all(&bytes)?;
        self.file.sync_data()?;

        self.offset += bytes.len();
        self.records += records.len() as u64;
        Ok(self.records)
    }
}

/// The commits that wait for their flushes, in the order of the log. The numbers count records.
#[derive(Default)]
struct Quorum {
    waiting: VecDeque<oneshot::Sender<()>>,
    acknowledged: u64,
    on_primary: u64,
    on_a_standby: u64,
}

impl Quorum {
    fn primary_flushed(&mut self, records: u64) {
        self.on_primary = records;
        self.acknowledge();
    }

    fn standby_flushed(&mut self, records: u64) {
        self.on_a_standby = self.on_a_standby.max(records);
        self.acknowledge();
    }

    fn acknowledge(&mut self) {
        let durable = self.on_primary.min(self.on_a_standby);
        for commit in self.waiting.drain(..(durable - self.acknowledged) as usize) {
            // The client may have left.
            commit.send(()).ok();
        }
        self.acknowledged = durable;
    }
}

struct Primary {
    quorum: Arc<Mutex<Quorum>>,
    /// To the primary's own file, and to each standby.
    queues: [mpsc::Sender<Bytes>; 3],
    /// The queues of the standbys that have not connected yet.
    unclaimed: Mutex<Vec<mpsc::Receiver<Bytes>>>,
}

#[tonic::async_trait]
impl Floor for Primary {
    type ReplicateStream = BoxStream<'static, Result<Batch, Status>>;
    type ScanStream = tokio_stream::Once<Result<ScanResponse, Status>>;

    async fn commit(&self, request: Request<CommitRequest>) -> Result<Response<CommitResponse>, Status> {
        let record = Bytes::from(request.get_ref().encode_to_vec());
        let mut permits = Vec::new();
        for queue in &self.queues {
            permits.push(queue.reserve().await.map_err(|_| Status::unavailable("a node has ended"))?);
        }

        let (acknowledge, acknowledged) = oneshot::channel();
        {
            // The lock gives all queues the same order.
            let mut quorum = self.quorum.lock();
            quorum.waiting.push_back(acknowledge);
            for permit in permits {
                permit.send(record.clone());
            }
        }
        acknowledged.await.map_err(|_| Status::unavailable("the primary has ended"))?;
        Ok(Response::new(CommitResponse::default()))
    }

    async fn get(&self, _request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        Ok(Response::new(GetResponse::default()))
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let ScanRequest { start, limit, .. } = request.into_inner();
        let mut page = ScanResponse::default();
        (0..limit).for_each(|_| page.entries.push(&start, &SCANNED_VALUE, None, None));
        Ok(Response::new(tokio_stream::once(Ok(page))))
    }

    async fn replicate(&self, request: Request<Streaming<Flushed>>) -> Result<Response<Self::ReplicateStream>, Status> {
        let queue = self.unclaimed.lock().pop().ok_or_else(|| Status::already_exists("both standbys are connected"))?;
        let quorum = Arc::clone(&self.quorum);
        let mut reports = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(flushed)) = reports.message().await {
                quorum.lock().standby_flushed(flushed.records);
            }
        });

        let batches = ReceiverStream::new(queue).ready_chunks(QUEUED_RECORDS_MAX).map(|records| Batch { records });
        Ok(Response::new(batches.map(Ok).boxed()))
    }
}

async fn run_primary(address: SocketAddr, mut log: LogFile) -> Result<()> {
    let (to_file, mut unwritten) = mpsc::channel(QUEUED_RECORDS_MAX);
    let (to_first, first) = mpsc::channel(QUEUED_RECORDS_MAX);
    let (to_second, second) = mpsc::channel(QUEUED_RECORDS_MAX);
    let primary = Primary {
        quorum: Arc::default(),
        queues: [to_file, to_first, to_second],
        unclaimed: Mutex::new(vec![first, second]),
    };

    let quorum = Arc::clone(&primary.quorum);
    let writer = tokio::task::spawn_blocking(move || {
        let mut records = Vec::new();
        while unwritten.blocking_recv_many(&mut records, QUEUED_RECORDS_MAX) > 0 {
            let flushed = log.append(&records)?;
            quorum.lock().primary_flushed(flushed);
            records.clear();
        }
        anyhow::Ok(())
    });

    let server = tonic::transport::Server::builder().add_service(FloorServer::new(primary));
    tokio::select! {
        served = server.serve(address) => Ok(served?),
        written = writer => written?,
    }
}

/// The flush blocks the only thread on purpose: a hand-over to another thread would cost time.
async fn run_standby(primary: SocketAddr, mut log: LogFile) -> Result<()> {
    let mut client = FloorClient::connect(format!("http://{primary}")).await?.max_decoding_message_size(usize::MAX);
    let (report, reports) = watch::channel(Flushed::default());
    let mut arrivals = client.replicate(WatchStream::new(reports)).await?.into_inner().ready_chunks(QUEUED_RECORDS_MAX);

    while let Some(batches) = arrivals.next().await {
        let mut records = Vec::new();
        for batch in batches {
            records.extend(batch?.records);
        }
        report.send(Flushed { records: log.append(&records)? })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_commit_waits_for_the_primary_and_the_faster_standby() {
        let mut quorum = Quorum::default();
        quorum.waiting.extend((0..3).map(|_| oneshot::channel().0));

        quorum.standby_flushed(2);
        quorum.standby_flushed(1);
        assert_eq!(quorum.waiting.len(), 3);

        quorum.primary_flushed(3);
        assert_eq!(quorum.waiting.len(), 1);
    }
}
