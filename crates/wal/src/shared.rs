//! The state that the handle, the readers and the writer thread of a log share.
//!
//! One mutex protects all values that must change together. It is held only briefly and never during IO. Positions
//! are published while it is held, so that they are seen in the order in which they were reached.

use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::watch;
use understudy_types::{Lsn, Position, SegmentNo, TimelineHistory};

use crate::chain::Chain;
use crate::directory::Directory;
use crate::error::WalError;
use crate::observe::FlushObserver;
use crate::recovery::Recovery;
use crate::ring::Ring;
use crate::spares::Spares;

const SYNC_TIMES_KEPT: usize = 9;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Open,
    /// The writer writes everything that is queued, then ends.
    Closing,
    /// The last handle was dropped: the writer ends at once, as in a crash.
    Abandoned,
}

/// A change of the log other than an append. The writer executes it after it has flushed everything that is queued.
#[derive(Debug)]
pub(crate) enum Change {
    BeginTimeline(TimelineHistory),
    Truncate(Lsn),
}

#[derive(Debug)]
pub(crate) struct Request {
    pub change: Change,
    pub reply: mpsc::SyncSender<Result<(), WalError>>,
}

pub(crate) struct State {
    pub chain: Arc<Chain>,
    pub end: Position,
    /// See [`crate::Wal::last_time_us`].
    pub last_time_us: Option<i64>,
    pub written: Lsn,
    pub flushed: Lsn,
    /// The synced position in the watermark file, or a lower one. Recovery reads from there.
    pub watermark: Lsn,
    /// The first available position. It is raised before files below it are removed, so readers check it after each
    /// read.
    pub first: Lsn,
    pub ring: Ring,
    pub phase: Phase,
    pub request: Option<Request>,
    /// A change is queued or running. Appends are rejected meanwhile.
    pub changing: bool,
    pub failure: Option<Arc<WalError>>,
    /// The start of the current write and fsync; `None` while the writer waits.
    pub io_started: Option<Instant>,
    pub sync_times: SyncTimes,
    pub truncations: Truncations,
}

impl State {
    pub(crate) fn check_usable(&self) -> Result<(), WalError> {
        match (&self.failure, self.phase) {
            (Some(source), _) => Err(WalError::Failed { source: Arc::clone(source) }),
            (None, Phase::Open) => Ok(()),
            (None, Phase::Closing | Phase::Abandoned) => Err(WalError::Closed),
        }
    }
}

pub(crate) struct Shared {
    pub directory: Directory,
    pub spares: Spares,
    /// Held while segments are removed or the log is truncated, so that these exclude each other.
    pub removal: Mutex<()>,
    state: Mutex<State>,
    /// Signals new work to the writer.
    pub work: Condvar,
    /// Signals progress of the writer.
    pub progress: Condvar,
    pub appended: watch::Sender<Lsn>,
    pub written: watch::Sender<Lsn>,
    pub flushed: watch::Sender<Lsn>,
    /// The segment that is being written.
    pub segment: watch::Sender<SegmentNo>,
    pub failure: watch::Sender<Option<Arc<WalError>>>,
    /// Receives the duration of every sync, if it is set.
    pub observer: OnceLock<Arc<dyn FlushObserver>>,
}

impl Shared {
    /// For a recovered log: everything up to its end is flushed, and the watermark is there too.
    pub(crate) fn new(
        spares: Spares,
        directory: Directory,
        chain: Chain,
        recovery: &Recovery,
        ring_bytes_max: usize,
    ) -> Self {
        let Recovery { first, end, last_time_us, .. } = *recovery;
        let state = State {
            chain: Arc::new(chain),
            end,
            last_time_us,
            written: end.lsn,
            flushed: end.lsn,
            watermark: end.lsn,
            first,
            ring: Ring::new(ring_bytes_max),
            phase: Phase::Open,
            request: None,
            changing: false,
            failure: None,
            io_started: None,
            sync_times: SyncTimes::default(),
            truncations: Truncations::default(),
        };
        Self {
            segment: watch::Sender::new(directory.segment_size.segment_of(end.lsn)),
            directory,
            spares,
            removal: Mutex::new(()),
            state: Mutex::new(state),
            work: Condvar::new(),
            progress: Condvar::new(),
            appended: watch::Sender::new(end.lsn),
            written: watch::Sender::new(end.lsn),
            flushed: watch::Sender::new(end.lsn),
            failure: watch::Sender::new(None),
            observer: OnceLock::new(),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Records the first failure and wakes all waiting callers. Nothing is flushed any more.
    pub(crate) fn fail(&self, error: WalError) -> Arc<WalError> {
        let mut state = self.lock();
        let first = state.failure.is_none();
        let error = Arc::clone(state.failure.get_or_insert_with(|| Arc::new(error)));
        state.request = None;
        state.changing = false;
        if first {
            tracing::error!(error = %error, flushed = %state.flushed, "the WAL failed: nothing is flushed any more");
            self.failure.send_replace(Some(Arc::clone(&error)));
        }
        drop(state);
        self.work.notify_all();
        self.progress.notify_all();
        error
    }
}

/// The durations of the last fsyncs. At first, all are zero.
#[derive(Debug, Default)]
pub(crate) struct SyncTimes([Duration; SYNC_TIMES_KEPT]);

impl SyncTimes {
    pub(crate) fn push(&mut self, time: Duration) {
        self.0.rotate_right(1);
        self.0[0] = time;
    }

    pub(crate) fn median(&self) -> Duration {
        let mut times = self.0;
        times.sort_unstable();
        times[SYNC_TIMES_KEPT / 2]
    }
}

/// Records truncations, so that a reader can tell whether the bytes that it has read are still in the log.
///
/// | truncated to | entries afterwards (epoch, position) |
/// |---|---|
/// | 500 | (1, 500) |
/// | 800 | (1, 500), (2, 800) |
/// | 600 | (1, 500), (3, 600) |
///
/// A reader remembers the epoch of its last read. After epoch 1 it finds 600, after epoch 0 it finds 500. Both
/// columns ascend, so the first entry after the reader's epoch is the lowest.
#[derive(Debug, Default)]
pub(crate) struct Truncations {
    epoch: u64,
    kept: Vec<(u64, Lsn)>,
}

impl Truncations {
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(crate) fn push(&mut self, to: Lsn) {
        self.epoch += 1;
        while self.kept.last().is_some_and(|(_, kept)| *kept >= to) {
            self.kept.pop();
        }
        self.kept.push((self.epoch, to));
    }

    /// The lowest position that the log was truncated to after `epoch`.
    pub(crate) fn lowest_since(&self, epoch: u64) -> Option<Lsn> {
        self.kept.iter().find(|(at, _)| *at > epoch).map(|(_, to)| *to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sync_time_follows_most_of_the_last_syncs() {
        let mut times = SyncTimes::default();
        for (count, ms, median_ms) in [(9, 2, 2), (4, 300, 2), (1, 300, 300), (5, 1, 1)] {
            (0..count).for_each(|_| times.push(Duration::from_millis(ms)));
            assert_eq!(times.median(), Duration::from_millis(median_ms));
        }
    }

    #[test]
    fn finds_the_lowest_truncation_since_an_epoch() {
        let mut truncations = Truncations::default();
        for to in [500, 800, 600] {
            truncations.push(Lsn::new(to));
        }
        assert_eq!(truncations.lowest_since(0), Some(Lsn::new(500)));
        assert_eq!(truncations.lowest_since(1), Some(Lsn::new(600)));
        assert_eq!(truncations.lowest_since(2), Some(Lsn::new(600)));
        assert_eq!(truncations.lowest_since(3), None);
    }
}
