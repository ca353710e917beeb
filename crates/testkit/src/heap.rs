//! Measures the heap memory that a function needs on its thread, and counts allocations. C libraries are not counted.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

/// Beyond this, a measured allocation fails, which aborts the test before it exhausts the machine.
const BYTES_MAX: usize = 1 << 30;

#[derive(Clone, Copy, Default)]
struct Usage {
    bytes: usize,
    peak: usize,
}

thread_local! {
    /// `None` outside of a measurement.
    static USAGE: Cell<Option<Usage>> = const { Cell::new(None) };
    static IS_OBSERVER: Cell<bool> = const { Cell::new(false) };
}

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

/// A test binary that uses this module makes this its `#[global_allocator]`.
pub struct Counting;

/// Returns whether the allocation is allowed.
fn count(freed: usize, allocated: usize) -> bool {
    if allocated > 0 && !IS_OBSERVER.get() {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
    }

    let Some(usage) = USAGE.get() else { return true };
    let bytes = usage.bytes.saturating_sub(freed).saturating_add(allocated);
    USAGE.set(Some(Usage { bytes, peak: usage.peak.max(bytes) }));
    bytes <= BYTES_MAX
}

#[expect(
    unsafe_code,
    reason = "each method passes its arguments to the system's allocator, and counting allocates nothing"
)]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if count(0, layout.size()) { unsafe { System.alloc(layout) } } else { std::ptr::null_mut() }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if count(layout.size(), size) { unsafe { System.realloc(pointer, layout, size) } } else { std::ptr::null_mut() }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(layout.size(), 0);
        unsafe { System.dealloc(pointer, layout) }
    }
}

/// Returns the result of `work`, and the most bytes that it had allocated at one time.
pub fn peak_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    USAGE.set(Some(Usage::default()));
    drop(std::hint::black_box(Box::new(0_u8)));
    let result = work();

    let peak = USAGE.take().unwrap_or_default().peak;
    assert!(peak > 0, "make heap::Counting the global allocator of this test binary");
    (result, peak)
}

/// The number of allocations so far. From the first call on, those of the calling thread are left out.
pub fn allocations_of_other_threads() -> u64 {
    IS_OBSERVER.set(true);
    ALLOCATIONS.load(Ordering::Relaxed)
}
