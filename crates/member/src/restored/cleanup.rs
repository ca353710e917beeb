//! Runs `archive_cleanup_command` on a standby that follows an archive.

use std::convert::Infallible;
use std::time::Duration;

use understudy_backup::follow::oldest_needed;
use understudy_backup::shell;
use understudy_engine::Engine;

use super::CHECK_INTERVAL;
use crate::tasks::{Task, TaskProblems};

/// A command that takes longer is ended, and run again.
const TIME_MAX: Duration = Duration::from_secs(30);

/// Runs `command` at the start, whenever the standby needs fewer files, and again after a failure. The replay does not wait for it.
pub(super) async fn clean_up(command: Option<&str>, engine: &Engine, problems: &TaskProblems) -> Infallible {
    let Some(command) = command else { return std::future::pending().await };
    let mut cleaned_before = None;
    loop {
        let oldest = oldest_needed(engine);
        if cleaned_before.as_ref() != Some(&oldest) {
            let outcome = shell::run_within(command, &[('r', &oldest)], TIME_MAX).await;
            match outcome {
                Ok(()) => {
                    problems.clear(Task::ArchiveCleanup);
                    cleaned_before = Some(oldest);
                }
                Err(why) => problems.set(Task::ArchiveCleanup, format!("archive_cleanup_command {why}")),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
