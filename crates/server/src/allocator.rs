//! Keeps the C library's allocator from holding on to large buffers on a server with little memory.
//!
//! After glibc has freed one large buffer, it takes later ones of that size from its per-thread heaps, which rarely
//! shrink. Large commits then leave several hundred megabytes behind. A fixed threshold turns this off. It costs page
//! faults for each large buffer, so servers with enough memory keep the default.

#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn configure(memory_bytes: u64) {
    use std::ffi::c_int;

    const MEMORY_BYTES_AMPLE: u64 = 4 << 30;
    const M_MMAP_THRESHOLD: c_int = -3;
    const THRESHOLD_BYTES: c_int = 1 << 20;

    #[expect(unsafe_code, reason = "mallopt takes two integers and locks the allocator")]
    unsafe extern "C" {
        safe fn mallopt(parameter: c_int, value: c_int) -> c_int;
    }

    if memory_bytes < MEMORY_BYTES_AMPLE && mallopt(M_MMAP_THRESHOLD, THRESHOLD_BYTES) != 1 {
        tracing::debug!("the allocator does not accept a threshold for large buffers");
    }
}

#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn configure(_memory_bytes: u64) {}
