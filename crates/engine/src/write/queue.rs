//! The queue of commits in front of the sequencer: first in, first out, limited by bytes and by number.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use understudy_types::limits::QUEUE_COMMITS_MAX;
use understudy_types::{Lsn, Position, RestorePointName};

use crate::write::commit::CommitError;
use crate::write::reply::Reply;
use crate::write::request::{Output, Write};

/// Fixed cost of a commit and of each of its operations and preconditions, in addition to keys and values. It bounds
/// the memory for queue and index, and the reads of the store for one batch.
pub(crate) const OVERHEAD_BYTES: u64 = 64;
/// Urgent requests have a limit that is this much higher, which other requests cannot reach.
const URGENT_FACTOR: u64 = 4;

/// The sequencer's decision on a commit.
#[derive(Debug)]
pub(crate) enum Decision {
    Appended {
        position: Position,
        /// Commit time.
        time_us: i64,
        succeeded: bool,
        output: Output,
    },
    /// An earlier request with the same id made this commit; or the segment needs no filler, and its end or the end of
    /// the WAL is here.
    AlreadyDone { position: Position, succeeded: bool },
    /// The request needed no record. The client may learn this once `basis` is visible.
    Unwritten { output: Output, basis: Lsn },
    /// The commit is refused because of another commit, which ends at `basis`. The client may learn this once `basis`
    /// is visible.
    Rejected {
        error: CommitError,
        /// Invalid if the refusal depends only on visible commits.
        basis: Lsn,
    },
}

/// What the sequencer appends.
#[derive(Debug)]
pub(crate) enum Entry {
    Write {
        write: Write,
        /// Zero without a request id.
        digest: u64,
        /// The number of operations, conditions and steps.
        parts: usize,
    },
    RestorePoint(RestorePointName),
    Noop,
    /// One piece of filler.
    Filler {
        /// The end of the segment to be filled.
        until: Lsn,
    },
}

#[derive(Debug)]
pub(crate) struct Queued {
    pub entry: Entry,
    /// Size of all keys and values.
    pub bytes: u64,
    pub reply: Reply,
    /// `None` if there is no observer.
    pub queued: Option<Instant>,
}

impl Queued {
    fn charge(&self) -> u64 {
        let parts = match &self.entry {
            Entry::Write { parts, .. } => 1 + parts,
            Entry::RestorePoint(_) | Entry::Noop | Entry::Filler { .. } => 1,
        };
        self.bytes + OVERHEAD_BYTES * parts as u64
    }
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<Queued>,
    /// Cost of the commits that are queued, or taken by the sequencer and not released yet.
    bytes: u64,
    /// The part of `bytes` that the sequencer has taken.
    taken: u64,
    paused: bool,
    closed: bool,
}

impl State {
    fn is_full(&self, unconfirmed: u64, bytes_max: u64, factor: u64) -> bool {
        self.bytes.saturating_add(unconfirmed) >= bytes_max.saturating_mul(factor)
            || self.waiting.len() as u64 >= QUEUE_COMMITS_MAX as u64 * factor
    }

    fn check_room(&self, commit: &Queued, unconfirmed: u64, bytes_max: u64) -> Result<(), CommitError> {
        if self.closed {
            return Err(CommitError::NotPrimary);
        }
        // The size of this commit does not matter. Otherwise small commits would take every byte that becomes free, and a
        // large one would never get in.
        let held = self.bytes.saturating_add(unconfirmed);
        let is_urgent = matches!(&commit.entry, Entry::Write { write, .. } if write.action.is_urgent());
        if self.is_full(unconfirmed, bytes_max, if is_urgent { URGENT_FACTOR } else { 1 }) {
            return Err(CommitError::QueueFull { bytes: held.saturating_add(commit.charge()), bytes_max });
        }
        Ok(())
    }
}

#[derive(Debug)]
pub(crate) struct CommitQueue {
    state: Mutex<State>,
    arrived: Condvar,
    bytes_max: u64,
}

#[derive(Debug)]
pub(crate) struct Batch {
    pub commits: Vec<Queued>,
    charge: u64,
}

impl CommitQueue {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { state: Mutex::default(), arrived: Condvar::new(), bytes_max }
    }

    pub(crate) fn is_full(&self, unconfirmed: u64) -> bool {
        self.state.lock().is_full(unconfirmed, self.bytes_max, 1)
    }

    /// Queues the commits with no other commit between them, and wakes the sequencer once. A commit is refused through its reply
    /// if the queue and the `unconfirmed` bytes of the WAL have reached the limit.
    pub(crate) fn push(&self, commits: impl IntoIterator<Item = Queued>, unconfirmed: u64) {
        let mut state = self.state.lock();
        for commit in commits {
            match state.check_room(&commit, unconfirmed, self.bytes_max) {
                Ok(()) => {
                    state.bytes += commit.charge();
                    state.waiting.push_back(commit);
                }
                Err(error) => commit.reply.refuse(error),
            }
        }
        drop(state);

        self.arrived.notify_one();
    }

    /// While it is paused, the queue accepts commits, but none can be taken.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.state.lock().paused = paused;
        self.arrived.notify_all();
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.state.lock().paused
    }

    /// Waits for commits and takes up to `bytes_max` of them, but at least one. Returns an empty batch if there is none to
    /// take within `wait`, and `None` once the queue is closed.
    pub(crate) fn take(&self, bytes_max: u64, wait: Duration) -> Option<Batch> {
        let idle = |state: &mut State| (state.waiting.is_empty() || state.paused) && !state.closed;
        let mut state = self.state.lock();
        self.arrived.wait_while_for(&mut state, idle, wait);
        if state.closed {
            return None;
        }
        let mut batch = Batch { commits: Vec::new(), charge: 0 };
        while let Some(first) = state.waiting.front().filter(|_| !state.paused) {
            if !batch.commits.is_empty() && batch.charge + first.charge() > bytes_max {
                break;
            }
            batch.charge += first.charge();
            batch.commits.extend(state.waiting.pop_front());
        }
        state.taken += batch.charge;
        Some(batch)
    }

    /// Stops counting a batch as queued, after it was appended or refused.
    pub(crate) fn release(&self, charge: u64) {
        let mut state = self.state.lock();
        state.taken = state.taken.checked_sub(charge).expect("only taken commits are released");
        state.bytes -= charge;
    }

    /// Whether the sequencer works on a batch.
    pub(crate) fn is_taken(&self) -> bool {
        self.state.lock().taken > 0
    }

    /// Closes the queue. Commits that still wait end as not written.
    pub(crate) fn close(&self) {
        let waiting = {
            let mut state = self.state.lock();
            state.closed = true;
            std::mem::take(&mut state.waiting)
        };
        self.arrived.notify_all();
        for commit in waiting {
            commit.reply.refuse(CommitError::NotPrimary);
        }
    }
}

impl Batch {
    /// The argument for [`CommitQueue::release`].
    pub(crate) fn charge(&self) -> u64 {
        self.charge
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::write::reply::{self, Awaited};
    use crate::write::waiters::LsnWaiters;
    use crate::write::waiting::Waiter;

    fn commit(bytes: u64) -> (Queued, Awaited) {
        let (reply, answer) = reply::channel(Waiter::placeholder());
        (Queued { entry: Entry::Noop, bytes, reply, queued: None }, answer)
    }

    fn push_all(queue: &CommitQueue, sizes: &[u64], unconfirmed: u64) -> Vec<Result<(), CommitError>> {
        let (commits, answers): (Vec<_>, Vec<_>) = sizes.iter().map(|bytes| commit(*bytes)).unzip();
        queue.push(commits, unconfirmed);

        let never = tokio::time::Instant::now() + Duration::from_secs(3_600);
        let answer_now = |answer: Awaited| answer.decided(&LsnWaiters::default(), never).now_or_never();
        answers.into_iter().map(|answer| answer_now(answer).transpose().map(drop)).collect()
    }

    fn push(queue: &CommitQueue, bytes: u64, unconfirmed: u64) -> Result<(), CommitError> {
        push_all(queue, &[bytes], unconfirmed).remove(0)
    }

    fn full(bytes: u64) -> CommitError {
        CommitError::QueueFull { bytes, bytes_max: 1_000 }
    }

    #[tokio::test]
    async fn queued_bytes_are_limited_until_they_are_released() {
        let queue = CommitQueue::new(1_000);
        assert_eq!(push(&queue, 400, 0), Ok(()));
        assert_eq!(push(&queue, 400, 536), Err(full(464 + 464 + 536)));
        assert_eq!(push(&queue, 400, 535), Ok(()));
        let batch = queue.take(500, Duration::ZERO).expect("open");
        assert_eq!((batch.commits.len(), batch.charge()), (1, 464));
        assert_eq!(push(&queue, 400, 72), Err(full(3 * 464 + 72)));
        queue.release(batch.charge());
        assert_eq!(push(&queue, 400, 72), Ok(()));
        assert_eq!(queue.take(10_000, Duration::ZERO).expect("open").commits.len(), 2);
    }

    #[tokio::test]
    async fn a_large_commit_gets_in_whenever_a_small_one_would() {
        let queue = CommitQueue::new(1_000);
        assert_eq!(push(&queue, 900, 999), Ok(()));
        assert!(push(&queue, 1, 999).is_err());
    }

    #[tokio::test]
    async fn a_batch_is_queued_without_the_commits_that_do_not_fit() {
        let queue = CommitQueue::new(1_000);
        let full = Err(full(464 * 2 + 164 + 65));
        assert_eq!(push_all(&queue, &[400, 400, 100, 1], 0), [Ok(()), Ok(()), Ok(()), full]);
        assert_eq!(queue.take(10_000, Duration::ZERO).expect("open").commits.len(), 3);
        queue.close();
        assert_eq!(push_all(&queue, &[1], 0), [Err(CommitError::NotPrimary)]);
    }

    #[tokio::test]
    async fn a_paused_queue_keeps_its_commits() {
        let queue = CommitQueue::new(1_000);
        push(&queue, 1, 0).unwrap();
        queue.set_paused(true);
        push(&queue, 1, 0).unwrap();
        assert_eq!(queue.take(1_000, Duration::ZERO).expect("open").commits.len(), 0);
        queue.set_paused(false);
        assert_eq!(queue.take(1_000, Duration::ZERO).expect("open").commits.len(), 2);
    }

    #[tokio::test]
    async fn closing_ends_queued_commits_as_not_written() {
        let queue = CommitQueue::new(1_000);
        let (waiting, answer) = commit(1);
        queue.push([waiting], 0);
        queue.close();
        let answer = answer.decided(&LsnWaiters::default(), tokio::time::Instant::now()).await;
        assert!(matches!(answer, Err(CommitError::NotPrimary)));
        assert_eq!(push(&queue, 1, 0), Err(CommitError::NotPrimary));
        assert!(queue.take(1, Duration::ZERO).is_none());
    }
}
