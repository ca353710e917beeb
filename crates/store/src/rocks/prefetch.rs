//! Looks up many keys, and lets the lookups wait for the disk together.
//!
//! Every write reads the previous version of its key, on the one thread that orders the commits. Once the data outgrows the
//! caches, that thread alone would make one commit for each access to the disk.

use std::time::{Duration, Instant};

/// Fewer keys are not worth a look at the clock.
pub(super) const KEYS_MIN: usize = 8;
/// A lookup that takes this long has probably waited for the disk.
const SLOW: Duration = Duration::from_micros(40);
/// Threads are considered after this many slow lookups, if those are at least one in [`SLOW_SHARE`]. A single one proves nothing.
const SLOW_MIN: usize = 2;
const SLOW_SHARE: usize = 8;
/// A thread gets keys for at least this time, which is about ten times what it costs to start and to end it.
const THREAD_WORK_MIN: Duration = Duration::from_millis(1);
const THREADS_MAX: usize = 16;

/// Looks up the keys on this thread while that is fast, and the rest on several. `open` makes the lookup function of a further
/// thread. Keys for which that gives `None`, or for which no thread can be started, are missing from the result.
pub(super) fn look_up<K: Sync, T: Send, F: FnMut(&K) -> Option<T>>(
    keys: &[K],
    mut here: impl FnMut(&K) -> Option<T>,
    open: impl Fn() -> F + Sync,
) -> Vec<T> {
    let (mut found, mut done, mut slow) = (Vec::with_capacity(keys.len()), 0, 0);
    // The others may have lost their processor meanwhile.
    let mut shortest_slow = Duration::MAX;
    while let Some(key) = keys.get(done).filter(|_| slow < SLOW_MIN.max(done / SLOW_SHARE)) {
        let began = Instant::now();
        found.extend(here(key));
        done += 1;
        if let Some(time) = Some(began.elapsed()).filter(|time| *time >= SLOW) {
            (slow, shortest_slow) = (slow + 1, shortest_slow.min(time));
        }
    }
    let rest = &keys[done..];
    let mut parts = rest.chunks(keys_per_thread(rest.len(), shortest_slow));
    let Some(own) = parts.next() else { return found };
    std::thread::scope(|scope| {
        let open = &open;
        let start = |part| {
            let run = move || <[K]>::iter(part).filter_map(open()).collect::<Vec<T>>();
            std::thread::Builder::new().name("store-prefetch".to_owned()).spawn_scoped(scope, run).ok()
        };
        let threads: Vec<_> = parts.filter_map(start).collect();
        found.extend(own.iter().filter_map(here));
        for thread in threads {
            found.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    found
}

fn keys_per_thread(keys: usize, lookup: Duration) -> usize {
    let keys_min = usize::try_from(THREAD_WORK_MIN.as_nanos().div_ceil(lookup.as_nanos())).unwrap_or(usize::MAX);
    keys.div_ceil((keys / keys_min).clamp(1, THREADS_MAX)).max(1)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn slow_lookups_wait_together_and_each_key_is_looked_up_once() {
        let keys: Vec<usize> = (0..SLOW_MIN + 3).collect();
        let together = Barrier::new(3);
        let slowly = |key: &usize| {
            let began = Instant::now();
            while began.elapsed() < THREAD_WORK_MIN {}
            if *key >= SLOW_MIN {
                together.wait();
            }
            (*key != 3).then_some(*key)
        };
        let mut found = look_up(&keys, slowly, || slowly);
        found.sort_unstable();
        assert_eq!(found, [&keys[..3], &keys[4..]].concat());
    }

    #[test]
    fn a_slower_disk_gets_more_threads() {
        let threads = |keys: usize, micros| keys.div_ceil(keys_per_thread(keys, Duration::from_micros(micros)));
        assert_eq!([40, 100, 500, 10_000].map(|micros| threads(32, micros)), [1, 3, 16, 16]);
        assert_eq!((threads(1_600, 40), threads(0, 40)), (THREADS_MAX, 0));
    }
}
