//! Keeps compactions out of the way of requests while the processors are busy.
//!
//! Compactions run at a low priority, but that is not enough. The threads on the way of a commit wait for each other all the
//! time. A compaction gets the processor in each such gap, and may keep it for a whole time slice of the kernel. So while a
//! compaction has to wait for a processor itself, it works in short bursts and rests between them.
//!
//! It does not rest on a machine with spare processors. It rests less as writes come close to [their limit](super::pace), and stops
//! resting at three quarters of it. So the backlog of a bulk load is no reason to hurry while a lighter load follows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::collect::Collection;
use super::pace::PAUSE_MAX;

/// How much the niceness of compaction threads is raised.
#[cfg(target_os = "linux")]
const NICENESS: i32 = 15;
/// Longer bursts delay commits more, even if the rests grow with them.
const BURST: Duration = Duration::from_micros(350);
/// A rest lasts at most as long as this many bursts, and one less for each quarter of their limit that writes use.
const BURSTS_PER_REST: u32 = 3;
/// With this many unmerged files there are no rests, however little is written. RocksDB itself may be holding writes back.
/// A bulk load on busy processors leaves up to 14 files, and the next checkpoint adds one.
const UNMERGED_FILES_RESTLESS: u64 = 17;
/// How often a compaction finds out whether the processors are busy.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The clock is read once for this many bytes of entries. Doing so for each small entry takes a twentieth of a compaction.
const BYTES_PER_CHECK: usize = 2 << 10;
const SCHEDULER_STATISTICS: &str = "/proc/thread-self/schedstat";

/// The rests of one compaction. Must stay on its thread.
pub(super) struct Rests {
    collection: Arc<Collection>,
    burst_began: Instant,
    looked_at: Instant,
    usage: Usage,
    rest: Duration,
    unchecked_bytes: usize,
    /// What writes had been charged at the last look.
    charged_us: u64,
    /// The part of that which lay in the future. A large write is charged at once, and then pauses for several looks.
    owed: Duration,
}

impl Rests {
    pub(super) fn begin(collection: &Arc<Collection>) -> Self {
        lower_priority();
        Self::new(Arc::clone(collection), Instant::now(), Usage::of_this_thread())
    }

    fn new(collection: Arc<Collection>, now: Instant, usage: Usage) -> Self {
        let charged_us = collection.pressure.charged_us.load(Ordering::Relaxed);
        let (rest, unchecked_bytes, owed) = Default::default();
        Self { collection, burst_began: now, looked_at: now, usage, rest, unchecked_bytes, charged_us, owed }
    }

    /// Called for each entry, because a compaction runs no other code of ours.
    pub(super) fn take_if_due(&mut self, entry_bytes: usize) {
        self.unchecked_bytes += entry_bytes;
        if self.unchecked_bytes < BYTES_PER_CHECK {
            return;
        }
        self.unchecked_bytes = 0;
        let rest = self.due(Instant::now(), Usage::of_this_thread);
        if !rest.is_zero() {
            std::thread::sleep(rest);
            self.burst_began = Instant::now();
        }
    }

    fn due(&mut self, now: Instant, usage: impl FnOnce() -> Usage) -> Duration {
        if now >= self.looked_at + LOOK_INTERVAL {
            let before = std::mem::replace(&mut self.usage, usage());
            let bursts = self.affordable_bursts(now - self.looked_at);
            self.rest = if self.usage.is_contended_since(before) { BURST * bursts } else { Duration::ZERO };
            self.looked_at = now;
        }
        if now >= self.burst_began + BURST { self.rest } else { Duration::ZERO }
    }

    /// The length of a rest, judged by the writes of the time that has `elapsed` since the last look.
    fn affordable_bursts(&mut self, elapsed: Duration) -> u32 {
        let pressure = &self.collection.pressure;
        let before_us = std::mem::replace(&mut self.charged_us, pressure.charged_us.load(Ordering::Relaxed));
        let charged = self.owed + Duration::from_micros(self.charged_us - before_us);
        self.owed = charged.saturating_sub(elapsed).min(PAUSE_MAX);
        if pressure.unmerged_files.load(Ordering::Relaxed) >= UNMERGED_FILES_RESTLESS {
            return 0;
        }
        BURSTS_PER_REST.saturating_sub((charged * (BURSTS_PER_REST + 1)).div_duration_f64(elapsed) as u32)
    }
}

/// For how long a thread has run, and for how long it has waited for a processor.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    ran_ns: u64,
    waited_ns: u64,
}

impl Usage {
    /// Zero where the kernel does not tell, so that compactions never rest.
    fn of_this_thread() -> Self {
        let text = std::fs::read_to_string(SCHEDULER_STATISTICS).unwrap_or_default();
        let mut numbers = text.split_whitespace().map(|number| number.parse().unwrap_or(0));
        Self { ran_ns: numbers.next().unwrap_or(0), waited_ns: numbers.next().unwrap_or(0) }
    }

    /// Even an idle processor takes a moment to wake up after a rest, so short waits do not count.
    fn is_contended_since(self, before: Self) -> bool {
        self.waited_ns.saturating_sub(before.waited_ns) > self.ran_ns.saturating_sub(before.ran_ns) / 2
    }
}

/// RocksDB's own option sets the lowest priority, at which compactions starve. Only Linux has a niceness per thread.
fn lower_priority() {
    #[cfg(target_os = "linux")]
    {
        thread_local!(static IS_LOWERED: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
        if !IS_LOWERED.replace(true)
            && let Err(error) = rustix::process::nice(NICENESS)
        {
            tracing::debug!(%error, "cannot lower the priority of compactions");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rests(now: Instant) -> Rests {
        Rests::new(Arc::default(), now, Usage::default())
    }

    /// The rest in bursts, after an interval in which the thread has run and waited for these times.
    fn rest_after(rests: &mut Rests, ran_ns: u64, waited_ns: u64) -> u128 {
        let usage = Usage { ran_ns: rests.usage.ran_ns + ran_ns, waited_ns: rests.usage.waited_ns + waited_ns };
        rests.due(rests.looked_at + LOOK_INTERVAL, || usage).as_nanos() / BURST.as_nanos()
    }

    #[test]
    fn a_compaction_rests_only_while_it_waits_for_processors() {
        let mut rests = rests(Instant::now());
        let times = [(0, 0), (1_000, 10), (1_000, 900), (1_000, 50_000), (1_000, 400)];
        assert_eq!(times.map(|(ran, waited)| rest_after(&mut rests, ran, waited)), [0, 0, 3, 3, 0]);
    }

    #[test]
    fn rests_shrink_as_writes_come_close_to_their_limit() {
        let mut rests = rests(Instant::now());
        let mut rest_with = |percent: u32| {
            let charged = LOOK_INTERVAL * percent / 100;
            rests.collection.pressure.charged_us.fetch_add(charged.as_micros() as u64, Ordering::Relaxed);
            rest_after(&mut rests, 1_000, 1_000)
        };
        assert_eq!([0, 20, 30, 60, 80, 100, 10].map(&mut rest_with), [3, 3, 2, 1, 0, 0, 3]);
        assert_eq!([330, 0, 0, 0, 0].map(rest_with), [0, 0, 0, 2, 3], "the pause after a large write");
    }

    #[test]
    fn rests_end_when_compactions_are_far_behind() {
        let mut rests = rests(Instant::now());
        let rest_with = |files| {
            rests.collection.pressure.unmerged_files.store(files, Ordering::Relaxed);
            rest_after(&mut rests, 1_000, 1_000)
        };
        assert_eq!([8, 16, 17, 40, 8].map(rest_with), [3, 3, 0, 0, 3]);
    }

    #[test]
    fn a_whole_burst_follows_each_rest() {
        let began = Instant::now();
        let mut rests = Rests { burst_began: began - BURST, looked_at: began + LOOK_INTERVAL * 9_000, ..rests(began) };
        rests.rest = BURST;
        rests.take_if_due(BYTES_PER_CHECK - 1);
        assert!(rests.burst_began < began);
        rests.take_if_due(1);
        assert!(rests.burst_began >= began + BURST);
        let due = [BURST / 2, BURST].map(|worked| rests.due(rests.burst_began + worked, Usage::default));
        assert_eq!(due, [Duration::ZERO, BURST]);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn threads_that_share_a_processor_notice_it() {
        assert!(std::path::Path::new(SCHEDULER_STATISTICS).exists(), "this test needs a kernel with CONFIG_SCHED_INFO");
        let mut one = rustix::thread::CpuSet::new();
        one.set(rustix::thread::sched_getcpu());
        let (is_noticed, deadline) = (std::sync::OnceLock::new(), Instant::now() + Duration::from_secs(30));
        let compact = || {
            rustix::thread::sched_setaffinity(None, &one).unwrap();
            let before = Usage::of_this_thread();
            while is_noticed.get().is_none() {
                assert!(Instant::now() < deadline, "no thread has waited: {:?}", Usage::of_this_thread());
                if Usage::of_this_thread().is_contended_since(before) {
                    is_noticed.get_or_init(|| ());
                }
            }
        };
        std::thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(compact))));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_thread_that_compacts_is_lowered_once() {
        let niceness = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let compact_twice = move || {
            let lowered = (niceness() + NICENESS).min(19);
            for _ in 0..2 {
                Rests::begin(&Arc::default());
                assert_eq!(niceness(), lowered);
            }
        };
        std::thread::spawn(compact_twice).join().unwrap();
    }
}
