//! The writer thread, the only thread that writes the log.
//!
//! It works in groups: everything that was appended while the previous group was synced is the next group. The writer
//! writes it, syncs it with one `fdatasync`, records the new flush LSN in the watermark file and then publishes it.
//! Timeline switches and truncations run between groups, so that no two threads ever write to the same segment.
//!
//! A failed write or fsync is never retried: after a failed fsync, the kernel may mark pages as clean that never
//! reached the disk. The thread records the failure and ends, and the process must exit.
//!
//! When the current segment is half full, another thread prepares the next one, if possible from a spare file (see
//! `spares`), so that no commit waits until a file is filled with zeros. If that fails, the writer creates the file
//! when it is needed, because the disk may have space again.

mod changes;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use understudy_types::{Lsn, Position};

use crate::directory::{COPY_BYTES, SegmentFile};
use crate::error::WalError;
use crate::files::File;
use crate::observe::Flush;
use crate::ring::{LARGE_CHUNK_BYTES, RingChunk};
use crate::shared::{Phase, Request, Shared};
use crate::watermark::Watermark;

const WATERMARK_INTERVAL: Duration = Duration::from_secs(1);

struct Segment {
    id: SegmentFile,
    file: Arc<dyn File>,
    /// Has writes that are not synced yet.
    dirty: bool,
}

/// Prepared by another thread.
struct NextSegment {
    id: SegmentFile,
    thread: JoinHandle<Result<Arc<dyn File>, WalError>>,
}

pub(crate) struct Writer {
    shared: Arc<Shared>,
    watermark: Watermark,
    watermark_written: Instant,
    segment: Option<Segment>,
    next_segment: Option<NextSegment>,
    spare_thread: Option<JoinHandle<()>>,
    /// Collects bytes for one write; they end at `gathered_end`.
    buffer: Vec<u8>,
    gathered_end: Lsn,
}

enum Work {
    Group(Vec<RingChunk>),
    Change(Request),
    Watermark,
    Close,
    Stop,
}

/// Reports a panic of the writer as a failure of the log, so that no caller waits forever.
struct PanicGuard(Arc<Shared>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail(WalError::WriterGone);
        }
    }
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, watermark: Watermark) -> Self {
        let gathered_end = shared.lock().written;
        let watermark_written = Instant::now();
        Self {
            shared,
            watermark,
            watermark_written,
            segment: None,
            next_segment: None,
            spare_thread: None,
            buffer: Vec::new(),
            gathered_end,
        }
    }

    pub(crate) fn run(mut self) {
        let guard = PanicGuard(Arc::clone(&self.shared));
        if self.gathered_end > self.shared.directory.segment_size.log_start() {
            self.fill_spares();
        }
        loop {
            let step = match self.next_work() {
                Work::Group(chunks) => self.write_group(&chunks),
                Work::Change(request) => self.change(request),
                Work::Watermark => self.raise_watermark(),
                Work::Close => {
                    if let Err(error) = self.raise_watermark() {
                        self.shared.fail(error);
                    }
                    break;
                }
                Work::Stop => break,
            };
            if let Err(error) = step {
                self.shared.fail(error);
                break;
            }
        }
        self.discard_next_segment();
        self.shared.spares.stop();
        if self.spare_thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::warn!("the thread that prepares spare WAL segments panicked");
        }
        drop(guard);
    }

    fn next_work(&self) -> Work {
        let mut state = self.shared.lock();
        loop {
            if state.failure.is_some() || state.phase == Phase::Abandoned {
                return Work::Stop;
            }
            if state.written < state.end.lsn {
                let chunks = state.ring.from(state.written).expect("the ring contains all unwritten bytes");
                return Work::Group(chunks.cloned().collect());
            }
            if let Some(request) = state.request.take() {
                return Work::Change(request);
            }
            if state.phase == Phase::Closing {
                return Work::Close;
            }
            if self.watermark.position().lsn < state.flushed {
                let left = WATERMARK_INTERVAL.saturating_sub(self.watermark_written.elapsed());
                if left.is_zero() {
                    return Work::Watermark;
                }
                self.shared.work.wait_for(&mut state, left);
            } else {
                self.shared.work.wait(&mut state);
            }
        }
    }

    fn write_group(&mut self, chunks: &[RingChunk]) -> Result<(), WalError> {
        self.shared.lock().io_started = Some(Instant::now());
        for chunk in chunks {
            assert!(chunk.start == self.gathered_end, "the log is written without gaps");
            self.gather(chunk)?;
        }
        self.write_gathered()?;
        self.sync()?;
        self.shared.lock().io_started = None;
        self.prepare_next_segment();
        self.fill_spares();
        if self.watermark_written.elapsed() >= WATERMARK_INTERVAL { self.raise_watermark() } else { Ok(()) }
    }

    /// Distributes a chunk to its segments. Small chunks are combined into one write.
    fn gather(&mut self, chunk: &RingChunk) -> Result<(), WalError> {
        let size = self.shared.directory.segment_size;
        let mut rest = chunk.bytes.as_ref();
        while !rest.is_empty() {
            let segment = size.segment_of(self.gathered_end);
            if self.segment.as_ref().is_none_or(|open| open.id.segment != segment) {
                self.write_gathered()?;
                self.switch_segment()?;
            }
            let room = size.start_of(segment.next()).saturating_since(self.gathered_end);
            let count = rest.len().min(usize::try_from(room).unwrap_or(usize::MAX)).min(COPY_BYTES - self.buffer.len());
            let (now, later) = rest.split_at(count);
            self.gathered_end = self.gathered_end.advance(count as u64);
            if self.buffer.is_empty() && count >= LARGE_CHUNK_BYTES {
                self.write(now)?;
            } else {
                self.buffer.extend_from_slice(now);
            }
            if self.buffer.len() == COPY_BYTES {
                self.write_gathered()?;
            }
            rest = later;
        }
        Ok(())
    }

    fn write_gathered(&mut self) -> Result<(), WalError> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        self.write(&buffer)?;
        buffer.clear();
        self.buffer = buffer;
        Ok(())
    }

    /// Writes the bytes that end at `gathered_end`. From then on, readers find them in the file.
    fn write(&mut self, bytes: &[u8]) -> Result<(), WalError> {
        let directory = &self.shared.directory;
        let segment = self.segment.as_mut().expect("bytes are gathered for an open segment");
        let start = directory.segment_size.start_of(segment.id.segment);
        let offset = self.gathered_end.saturating_since(start) - bytes.len() as u64;
        segment.dirty = true;
        let written = segment.file.write_all_at(offset, bytes);
        written.map_err(|source| WalError::io("write", &directory.segment_path(segment.id))(source))?;
        let mut state = self.shared.lock();
        state.written = self.gathered_end;
        state.ring.evict(self.gathered_end);
        self.shared.written.send_replace(self.gathered_end);
        Ok(())
    }

    /// Syncs the written bytes and publishes the new flush LSN.
    fn sync(&mut self) -> Result<(), WalError> {
        let Some(segment) = self.segment.as_mut().filter(|segment| segment.dirty) else {
            return Ok(());
        };
        let began = Instant::now();
        let synced = segment.file.sync_data();
        synced.map_err(|source| WalError::io("sync", &self.shared.directory.segment_path(segment.id))(source))?;
        segment.dirty = false;
        let ended = Instant::now();
        if let Some(observer) = self.shared.observer.get() {
            // All gathered bytes were written before the sync.
            observer.flushed(Flush { end: self.gathered_end, began, ended });
        }
        // Must precede the publication: recovery must not mistake acknowledged WAL for a torn tail (INV-DURABLE).
        self.watermark.raise_unsynced(self.position_at(self.gathered_end))?;
        let mut state = self.shared.lock();
        state.sync_times.push(ended.saturating_duration_since(began));
        state.flushed = state.written;
        self.shared.flushed.send_replace(state.flushed);
        drop(state);
        self.shared.progress.notify_all();
        Ok(())
    }

    /// Syncs the current segment and opens the one for the next byte.
    fn switch_segment(&mut self) -> Result<(), WalError> {
        self.sync()?;
        if self.segment.take().is_some() {
            self.raise_watermark()?;
        }
        let segment = self.shared.directory.segment_size.segment_of(self.gathered_end);
        let id = SegmentFile { timeline: self.shared.lock().chain.latest(), segment };
        let shared = Arc::clone(&self.shared);
        let directory = &shared.directory;
        let file = match self.next_segment.take() {
            Some(next_segment) if next_segment.id == id => join(next_segment).or_else(|error| {
                // The prepared file is not used, because it may not be durable.
                tracing::warn!(%error, "the next WAL segment was not prepared, creating it now");
                directory.create_empty(id, shared.spares.take())
            })?,
            other => {
                self.next_segment = other;
                self.discard_next_segment();
                match directory.open(id)? {
                    Some(file) => file,
                    None => directory.create_empty(id, shared.spares.take())?,
                }
            }
        };
        self.segment = Some(Segment { id, file, dirty: false });
        shared.segment.send_replace(segment);
        shared.spares.retry();
        Ok(())
    }

    fn prepare_next_segment(&mut self) {
        let directory = &self.shared.directory;
        let Some(segment) = self.segment.as_ref().filter(|_| self.next_segment.is_none()) else {
            return;
        };
        let half = directory.segment_size.start_of(segment.id.segment).advance(directory.segment_size.get() / 2);
        if self.gathered_end < half {
            return;
        }
        let id = SegmentFile { timeline: segment.id.timeline, segment: segment.id.segment.next() };
        let shared = Arc::clone(&self.shared);
        let prepare = move || shared.directory.create_empty(id, shared.spares.take());
        let thread = std::thread::Builder::new().name("wal-prepare".to_owned()).spawn(prepare);
        match thread {
            Ok(thread) => self.next_segment = Some(NextSegment { id, thread }),
            Err(error) => tracing::warn!(%error, "cannot start a thread that prepares the next WAL segment"),
        }
    }

    /// Starts to prepare a spare file, unless enough are ready or one is being prepared.
    fn fill_spares(&mut self) {
        if !self.shared.spares.is_short() || self.spare_thread.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let fill = move || {
            if let Err(error) = shared.spares.fill() {
                tracing::warn!(%error, "cannot prepare a spare WAL segment");
            }
        };
        match std::thread::Builder::new().name("wal-spare".to_owned()).spawn(fill) {
            Ok(thread) => self.spare_thread = Some(thread),
            Err(error) => tracing::warn!(%error, "cannot start a thread that prepares a spare WAL segment"),
        }
    }

    /// Waits until no other thread prepares a segment. The prepared file stays.
    fn discard_next_segment(&mut self) {
        if let Some(Err(error)) = self.next_segment.take().map(join) {
            tracing::warn!(%error, "the next WAL segment was not prepared, it is created when it is needed");
        }
    }

    fn position_at(&self, end: Lsn) -> Position {
        Position::new(self.shared.lock().chain.timeline_ending_at(end), end)
    }

    /// Records the flush LSN durably in the watermark file.
    fn raise_watermark(&mut self) -> Result<(), WalError> {
        let flushed = self.shared.lock().flushed;
        let position = self.position_at(flushed);
        if position != self.watermark.position() {
            self.watermark.raise(position)?;
            self.shared.lock().watermark = flushed;
        }
        self.watermark_written = Instant::now();
        Ok(())
    }
}

fn join(next_segment: NextSegment) -> Result<Arc<dyn File>, WalError> {
    next_segment.thread.join().unwrap_or(Err(WalError::WriterGone))
}
