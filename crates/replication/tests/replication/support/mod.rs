//! Test nodes with a real WAL in a temporary directory and a real gRPC server on loopback. A relay between them can
//! interrupt and freeze connections.

#![allow(dead_code, unused_imports, reason = "the tests of `member` use only a part of this module")]

mod relay;
mod upstream;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use understudy_net::Dialer;
use understudy_replication::{
    LogError, LogPositions, LogSink, ReceiverConfig, ReceiverStatus, ReceiverTiming, Source, StreamConfig, WalFormat,
    follow,
};
use understudy_rules::health::observation::StreamState;
use understudy_types::{
    Incarnation, Lsn, NodeId, Position, SegmentNo, SegmentSize, SystemId, TimelineHistory, TimelineId, TimelineSwitch,
    WatchExt,
};
use understudy_wal::{Appender, CommitRecord, Decoder, Op, RealFiles, Record, Wal, WalConfig, seeded};

pub use relay::Relay;
pub use understudy_testkit::wait::{until_value, within};
pub use upstream::{Server, TestUpstream};

pub const SYSTEM: SystemId = SystemId::new(7);
pub const SIZE: SegmentSize = SegmentSize::MIN;
pub const FORMAT: WalFormat = WalFormat { version: understudy_wal::segment::FORMAT_VERSION, segment_size: SIZE };
/// The time limit for every awaited event.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A node that consists only of a WAL and its positions.
pub struct TestNode {
    pub id: NodeId,
    pub dir: TempDir,
    pub wal: Wal,
    pub safe: watch::Sender<Lsn>,
    visible: watch::Sender<Position>,
}

impl TestNode {
    pub fn new(id: u64) -> Arc<Self> {
        Self::with_ring(id, WalConfig::RING_BYTES_MAX)
    }

    pub fn with_ring(id: u64, ring_bytes_max: usize) -> Arc<Self> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = WalConfig { ring_bytes_max, ..WalConfig::new(dir.path().join("wal"), SYSTEM, SIZE) };
        let (wal, _) = Wal::open(Arc::new(RealFiles), config, Lsn::INVALID).expect("an empty log");
        let (safe, visible) = (watch::Sender::new(Lsn::INVALID), watch::Sender::new(Position::default()));
        Arc::new(Self { id: NodeId::new(id), dir, wal, safe, visible })
    }

    /// A node whose WAL is created by `prepare` and ends at `end`.
    pub fn with_log(id: u64, end: Lsn, prepare: impl FnOnce(&WalConfig)) -> Arc<Self> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config = WalConfig { ring_bytes_max: 0, ..WalConfig::new(dir.path().join("wal"), SYSTEM, SIZE) };
        prepare(&config);
        let (wal, _) = Wal::open(Arc::new(RealFiles), config, end).expect("a log");
        let (safe, visible) = (watch::Sender::new(Lsn::INVALID), watch::Sender::new(Position::default()));
        Arc::new(Self { id: NodeId::new(id), dir, wal, safe, visible })
    }

    pub fn source(&self) -> Source {
        Source { system_id: SYSTEM, format: FORMAT, node: self.id, wal: self.wal.clone(), safe: self.safe.subscribe() }
    }

    /// Opens the next timeline at the end of this WAL, like a promotion. Returns the new history.
    pub fn promote(&self, history: &TimelineHistory) -> TimelineHistory {
        let mut history = history.clone();
        let (parent, timeline, switch_lsn) = (history.latest(), history.latest().next(), self.wal.end().lsn);
        history.push(TimelineSwitch { timeline, parent, switch_lsn }).expect("a continuation");
        self.wal.begin_timeline(&history).expect("a fork at the end of the log");
        self.append(&Record::EndOfRecovery { previous: parent });
        history
    }

    pub fn append(&self, record: &Record) -> Lsn {
        let (end, timeline) = (self.wal.end().lsn, self.wal.history().latest());
        let mut bytes = BytesMut::new();
        Appender::new(SYSTEM, SIZE, timeline, end).append(&mut bytes, record, 1).expect("it fits into a segment");
        self.wal.append(end, bytes.freeze()).expect("the WAL accepts records")
    }

    /// Appends commits with values of `each` bytes until they have `total` bytes. Returns the end of the WAL.
    pub fn fill(&self, total: usize, each: usize) -> Lsn {
        let mut end = self.wal.end().lsn;
        for number in 0..total.div_ceil(each) {
            let value = Bytes::from(vec![u8::try_from(number % 251).expect("a byte"); each]);
            end = self.put(&format!("key-{number}"), value);
        }
        end
    }

    pub fn put(&self, key: &str, value: impl Into<Bytes>) -> Lsn {
        let op = Op::put(Bytes::copy_from_slice(key.as_bytes()), value.into());
        self.append(&Record::Commit(CommitRecord::new(None, vec![op])))
    }
}

impl LogSink for TestNode {
    fn positions(&self) -> LogPositions {
        LogPositions {
            timeline: self.wal.history().latest(),
            applied: self.visible.get().lsn,
            flushed: self.wal.flushed().get(),
            written: self.wal.written().get(),
            end: self.wal.end().lsn,
        }
    }

    fn receive(&self, start: Lsn, bytes: Bytes) -> Result<Lsn, LogError> {
        let decoder = Decoder::new(SYSTEM, SIZE, &self.wal.history());
        for record in decoder.decode(start, &bytes) {
            record.map_err(LogError::new)?;
        }
        self.wal.append(start, bytes).map_err(LogError::new)
    }

    fn begin_timeline(&self, history: &TimelineHistory) -> Result<(), LogError> {
        self.wal.begin_timeline(history).map_err(LogError::new)
    }

    fn flush(&self) -> Result<Lsn, LogError> {
        self.wal.flush().map_err(LogError::new)
    }

    fn advance_safe(&self, lsn: Lsn) {
        self.safe.send_if_modified(|safe| {
            let moved = lsn > *safe;
            *safe = lsn.max(*safe);
            moved
        });
    }

    fn written(&self) -> watch::Receiver<Lsn> {
        self.wal.written()
    }

    fn flushed(&self) -> watch::Receiver<Lsn> {
        self.wal.flushed()
    }

    fn visible(&self) -> watch::Receiver<Position> {
        self.visible.subscribe()
    }
}

/// A node whose WAL begins in the segment of `at` and ends at `at`, with the bytes of `peer`.
pub fn seeded_from(peer: &TestNode, id: u64, at: Position) -> Arc<TestNode> {
    TestNode::with_log(id, at.lsn, |config| {
        let mut reader = peer.wal.reader(seeded::segment_start(config, at.lsn));
        let mut bytes = Vec::new();
        while let Some(chunk) = reader.read(at.lsn, 1 << 20).expect("WAL of the peer") {
            bytes.extend_from_slice(&chunk.bytes);
        }
        let copy = |offset: u64, buffer: &mut [u8]| {
            let from = usize::try_from(offset).expect("small");
            buffer.copy_from_slice(&bytes[from..from + buffer.len()]);
            Ok(())
        };
        seeded::prepare(Arc::new(RealFiles), config, &peer.wal.history(), at, copy).expect("a new WAL");
    })
}

/// A running walreceiver.
pub struct Following {
    pub status: watch::Receiver<ReceiverStatus>,
    pub history: watch::Sender<Arc<TimelineHistory>>,
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl Following {
    /// `log` follows the primary of the latest timeline of `history` at `address`.
    pub fn start<L: LogSink>(log: &Arc<L>, id: NodeId, address: &str, history: &TimelineHistory) -> Self {
        Self::start_with(log, config(id, address, history.latest()), history)
    }

    pub fn start_with<L: LogSink>(log: &Arc<L>, config: StreamConfig, history: &TimelineHistory) -> Self {
        Self::start_with_timing(log, config, fixed(ReceiverTiming::default()), history)
    }

    pub fn start_with_timing<L: LogSink>(
        log: &Arc<L>,
        config: StreamConfig,
        pace: watch::Receiver<ReceiverTiming>,
        history: &TimelineHistory,
    ) -> Self {
        let (status, status_seen) = watch::channel(ReceiverStatus::default());
        let (history, history_seen) = watch::channel(Arc::new(history.clone()));
        let cancel = CancellationToken::new();
        let report = move |new| drop(status.send_replace(new));
        let task = tokio::spawn(follow(Arc::clone(log), config, pace, history_seen, cancel.clone(), report));
        Self { status: status_seen, history, cancel, task }
    }

    pub async fn stop(self) {
        self.cancel.cancel();
        within("the walreceiver to end", self.task).await.expect("no panic");
    }

    pub async fn until(&mut self, what: &str, wanted: impl FnMut(&ReceiverStatus) -> bool) -> ReceiverStatus {
        until_value(what, &mut self.status, wanted).await
    }

    pub async fn until_streaming(&mut self) {
        self.until("the standby to stream", |status| status.state == StreamState::Streaming).await;
    }

    pub async fn until_problem(&mut self, part: &str) {
        let named = |status: &ReceiverStatus| status.problem.as_ref().is_some_and(|problem| problem.contains(part));
        self.until(&format!("a problem with \"{part}\""), named).await;
    }
}

/// Timing that does not change.
pub fn fixed(timing: ReceiverTiming) -> watch::Receiver<ReceiverTiming> {
    watch::channel(timing).1
}

pub fn config(id: NodeId, address: &str, timeline: TimelineId) -> StreamConfig {
    let receiver = ReceiverConfig {
        system_id: SYSTEM,
        format: FORMAT,
        node: id,
        incarnation: Incarnation::new(id.get() + 100),
        damage_epoch: 0,
        timeline,
        sealed: TimelineId::NONE,
        fetch: None,
        timing: ReceiverTiming::default(),
    };
    StreamConfig { dialer: Dialer::default(), address: address.to_owned(), receiver }
}

/// Waits until `node` has flushed everything below `lsn`.
pub async fn flushed(node: &TestNode, lsn: Lsn) {
    until_value("the standby's flush", &mut node.wal.flushed(), |flushed| *flushed >= lsn).await;
}

/// INV-BYTES: asserts that segments of the same name have the same bytes below `end` on both nodes. Returns the number
/// of compared segments.
pub fn assert_same_segments(one: &TestNode, other: &TestNode, end: Lsn) -> usize {
    assert_eq!(one.wal.history(), other.wal.history());
    compare_segments(&one.wal.history(), &one.dir.path().join("wal"), &other.dir.path().join("wal"), end)
}

pub fn compare_segments(history: &TimelineHistory, one: &Path, other: &Path, end: Lsn) -> usize {
    let per_high = (1_u64 << 32) / SIZE.get();
    let mut compared = 0;
    for timeline in history.switches().iter().map(|switch| switch.timeline) {
        for number in SegmentNo::FIRST.get()..=SIZE.segment_of(end).get() {
            let name = format!("{:08X}{:08X}{:08X}", timeline.get(), number / per_high, number % per_high);
            let (Ok(a), Ok(b)) = (std::fs::read(one.join(&name)), std::fs::read(other.join(&name))) else { continue };
            // The last segment of an earlier timeline ends at the fork, that of the current timeline at `end`.
            let cut = history.end_of(timeline).unwrap_or(end).min(end);
            let length = cut.saturating_since(Lsn::new(number * SIZE.get())).min(SIZE.get());
            let length = usize::try_from(length).expect("small");
            assert!(a[..length] == b[..length], "segment {name} differs");
            compared += 1;
        }
    }
    compared
}
