//! The expiry after a scheduled backup stays due until it succeeds. Its failures never delay the next backup.

use chrono::DateTime;
use tokio::time::Instant;
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::problem::Problem;
use understudy_backup::repository::BackupManifest;
use understudy_types::Backoff;

use super::{BACKOFF, LABEL};

#[derive(Debug, Clone)]
pub(super) enum Expiry {
    /// An earlier primary may have left one undone, or may have removed only the manifests. So it is repeated.
    Unknown,
    /// A backup has just been made.
    Due,
    Failed {
        why: Problem,
        retry_at: Instant,
        backoff: Backoff,
    },
    Done,
}

impl Expiry {
    pub fn is_due(&self) -> bool {
        !matches!(self, Self::Done) && self.retry_at().is_none_or(|at| at <= Instant::now())
    }

    pub fn retry_at(&self) -> Option<Instant> {
        if let Self::Failed { retry_at, .. } = self { Some(*retry_at) } else { None }
    }

    pub fn problem(&self) -> Option<Problem> {
        let Self::Failed { why, .. } = self else { return None };
        Some(why.clone().context("old backups cannot be removed"))
    }

    pub fn fail(&mut self, why: Problem) {
        let mut backoff = if let Self::Failed { backoff, .. } = self { *backoff } else { BACKOFF };
        let retry_at = Instant::now() + backoff.next_pause();
        *self = Self::Failed { why, retry_at, backoff };
    }

    /// Ends the pause after a failure, because an operator may have removed its cause.
    pub fn hasten(&mut self) {
        if let Self::Failed { retry_at, .. } = self {
            *retry_at = Instant::now();
        }
    }
}

/// How many of `backups` follow the last one that `schedule` has asked for. They are those of operators, and those that replace a
/// bad one, so they let no other backup expire.
pub(super) fn made_since_schedule(backups: &[BackupManifest], schedule: &Schedule) -> usize {
    let start = |index: usize| DateTime::from_timestamp_micros(backups[index].started_us);
    let is_scheduled = |index: usize| {
        let previous = index.checked_sub(1).and_then(start);
        backups[index].label == LABEL && start(index).is_some_and(|started| schedule.is_due(previous, started))
    };
    (0..backups.len()).rev().take_while(|index| !is_scheduled(*index)).count()
}
