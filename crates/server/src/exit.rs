//! The ways in which the process ends.

use std::backtrace::{Backtrace, BacktraceStatus};

use understudy_telemetry::log;

/// Ends the process without running exit handlers. Those of RocksDB destroy its global locks, and abort the process if any
/// thread still uses a database, for example after a start that failed halfway. The caller flushes the log first.
pub fn without_handlers(code: u8) -> ! {
    signal_hook::low_level::exit(code.into())
}

/// A panic is a bug and may leave shared state half changed. The process ends, and the next one recovers from the disk.
pub(crate) fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let (thread, backtrace) = (std::thread::current(), Backtrace::capture());
        let mut report = format!("thread '{}' {panic}\n", thread.name().unwrap_or_default());
        if backtrace.status() == BacktraceStatus::Captured {
            report += &backtrace.to_string();
        }
        log::print_last(&report);
        std::process::abort();
    }));
}
