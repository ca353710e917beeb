//! Looks up many keys, and lets the lookups wait for the disk together.
//!
//! Every write reads the previous version of its key, on the one thread that orders the commits. Once the data outgrows the
//! caches, that thread alone would make one commit for each access to the disk.

use std::time::{Duration, Instant};

/// A lookup that takes this long has probably waited for the disk.
const SLOW: Duration = Duration::from_micros(40);
/// Threads are used after this many slow lookups, if those are at least one in [`SLOW_SHARE`]. A single one proves nothing.
const SLOW_MIN: usize = 2;
const SLOW_SHARE: usize = 8;
/// Starting a thread costs about as much as a lookup on a fast disk.
pub(super) const KEYS_PER_THREAD_MIN: usize = 4;
const THREADS_MAX: usize = 16;

/// Looks up the keys on this thread while that is fast, and the rest on several. `open` makes the lookup function of a further
/// thread. Keys for which that gives `None`, or for which no thread can be started, are missing from the result.
pub(super) fn look_up<K: Sync, T: Send, F: FnMut(&K) -> Option<T>>(
    keys: &[K],
    mut here: impl FnMut(&K) -> Option<T>,
    open: impl Fn() -> F + Sync,
) -> Vec<T> {
    let (mut found, mut done, mut slow) = (Vec::with_capacity(keys.len()), 0, 0);
    while let Some(key) = keys.get(done).filter(|_| slow < SLOW_MIN.max(done / SLOW_SHARE)) {
        let began = Instant::now();
        found.extend(here(key));
        (done, slow) = (done + 1, slow + usize::from(began.elapsed() >= SLOW));
    }
    let rest = &keys[done..];
    let mut parts = rest.chunks(rest.len().div_ceil(THREADS_MAX).max(KEYS_PER_THREAD_MIN));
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

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn slow_lookups_wait_together_and_each_key_is_looked_up_once() {
        let keys: Vec<usize> = (0..SLOW_MIN + 3 * KEYS_PER_THREAD_MIN).collect();
        let together = Barrier::new(3);
        let slowly = |key: &usize| {
            let began = Instant::now();
            while began.elapsed() < SLOW {}
            if *key >= SLOW_MIN {
                together.wait();
            }
            (*key != 5).then_some(*key)
        };
        let mut found = look_up(&keys, slowly, || slowly);
        found.sort_unstable();
        assert_eq!(found, [&keys[..5], &keys[6..]].concat());
    }
}
