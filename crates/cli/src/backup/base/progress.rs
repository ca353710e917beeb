//! The progress bar of a backup, which is only shown on a terminal.

use std::sync::atomic::{AtomicU64, Ordering};

use indicatif::{ProgressBar, ProgressStyle};
use understudy_api::v1;

use crate::output::print_note;

pub struct BackupProgress {
    bar: ProgressBar,
    reused_bytes: AtomicU64,
}

impl BackupProgress {
    /// Shows the bar on standard error, if that is a terminal.
    pub fn start() -> Self {
        let template =
            "{bar:30} {percent:>3}%  {binary_bytes} of {binary_total_bytes}  {binary_bytes_per_sec}, {eta} left  {msg}";
        let style = ProgressStyle::with_template(template).expect("the template is well-formed");
        Self { bar: ProgressBar::new(0).with_style(style), reused_bytes: AtomicU64::new(0) }
    }

    pub fn update(&self, state: &v1::BackupProgress) {
        self.bar.set_message(state.phase.clone());
        if self.bar.length() != Some(state.bytes_total) {
            self.bar.set_length(state.bytes_total);
            self.bar.set_position(state.bytes_reused);
            // What was stored before says nothing about the speed.
            self.bar.reset_eta();
        }
        self.bar.set_position(state.bytes_done);
        self.reused_bytes.store(state.bytes_reused, Ordering::Relaxed);
    }

    /// Prints a line on standard error, above the bar.
    pub fn report(&self, problem: &str) {
        self.bar.suspend(|| print_note(problem));
    }

    pub fn reused_bytes(&self) -> u64 {
        self.reused_bytes.load(Ordering::Relaxed)
    }

    /// Removes the bar.
    pub fn finish(&self) {
        self.bar.finish_and_clear();
    }
}
