//! Lets a few threads take reads from one queue.
//!
//! A read from the page cache takes less time than waking a thread, whose caches are then cold. Such reads therefore wait for a
//! thread that is awake. Once a read has waited for a disk, each of the next ones gets its own thread, so that they wait together.

use std::collections::VecDeque;
use std::num::NonZero;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;
use understudy_engine::SystemClock;
use understudy_types::Clock;

/// A read that has slept, and has taken longer than this, has waited for a disk.
const DISK_TIME_MIN: Duration = Duration::from_micros(300);
/// So many reads after such a one get their own threads.
const READS_AFTER_DISK: usize = 128;
/// After this time in the queue, a read gets its own thread, because those before it may be waiting for a disk.
const QUEUED_TIME_MAX: Duration = Duration::from_millis(5);

type Job = Box<dyn FnOnce() + Send>;

#[derive(Clone)]
pub(super) struct ReadQueue {
    state: Arc<Mutex<State>>,
    cores: usize,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// The number of jobs that threads have taken so far.
    taken: u64,
    threads: usize,
    /// The threads that have not taken their first job yet.
    waking: usize,
    /// Jobs get their own threads until `taken` reaches this.
    disk_until: u64,
}

impl ReadQueue {
    pub fn new() -> Self {
        Self { state: Arc::default(), cores: std::thread::available_parallelism().map_or(1, NonZero::get) }
    }

    /// The read runs even if its caller goes away. `None` if it has panicked, or the runtime stops.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        if std::env::var_os("UQ_OFF").is_some() {
            return tokio::task::spawn_blocking(read).await.ok();
        }
        let (sender, mut result) = oneshot::channel();
        let number = {
            let mut state = self.state.lock();
            state.jobs.push_back(Box::new(move || drop(sender.send(read()))));
            state.taken + state.jobs.len() as u64
        };

        // The other tasks that are ready add their reads first.
        let queued = Queued(self);
        tokio::task::yield_now().await;
        drop(queued);

        if let Ok(result) = timeout(QUEUED_TIME_MAX, &mut result).await {
            return result.ok();
        }
        self.wake_if(|state| state.taken + (state.waking as u64) < number);
        result.await.ok()
    }

    fn wake_if(&self, is_needed: impl FnOnce(&State) -> bool) {
        let mut state = self.state.lock();
        if !is_needed(&state) {
            return;
        }
        state.threads += 1;
        state.waking += 1;
        drop(state);

        let state = Arc::clone(&self.state);
        tokio::task::spawn_blocking(move || drain(&state));
    }
}

/// Wakes a thread for a job if necessary, also if its caller has gone.
struct Queued<'a>(&'a ReadQueue);

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.wake_if(|state| {
            let waits_for_disk = state.taken < state.disk_until;
            state.jobs.len() > state.waking && (state.threads < self.0.cores || waits_for_disk)
        });
    }
}

fn drain(shared: &Mutex<State>) {
    let mut state = shared.lock();
    state.waking -= 1;
    while let Some(job) = state.jobs.pop_front() {
        state.taken += 1;
        drop(state);

        let sleeps = SystemClock.sleeps();
        let began = Instant::now();
        // The caller learns of a panic, because its sender is dropped.
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(job)).ok();
        let has_waited = began.elapsed() > DISK_TIME_MIN && SystemClock.sleeps() != sleeps;

        state = shared.lock();
        if has_waited {
            state.disk_until = state.taken + READS_AFTER_DISK as u64;
        }
    }
    state.threads -= 1;
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn reads_that_hang_get_threads_of_their_own() {
        let queue = ReadQueue { cores: 1, ..ReadQueue::new() };
        let all_have_begun = Arc::new(Barrier::new(8));
        let reads = (0..8).map(|number| {
            let all_have_begun = Arc::clone(&all_have_begun);
            queue.run(move || (all_have_begun.wait(), number).1)
        });
        assert_eq!(join_all(reads).await, Vec::from_iter((0..8).map(Some)));
    }

    #[tokio::test]
    async fn a_panic_ends_only_its_own_read() {
        let queue = ReadQueue { cores: 1, ..ReadQueue::new() };
        let results = tokio::join!(queue.run(|| assert_eq!(1, 2)), queue.run(|| 7));
        assert_eq!(results, (None, Some(7)));
    }
}
