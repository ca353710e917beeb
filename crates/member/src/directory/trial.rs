//! Counts how long this node has run a binary that supports a newer version than its cluster has.
//!
//! The cluster version rises when this trial period is over on every member ([`understudy_rules::upgrade`]). The count reads no
//! clock. It grows by a fixed step after each sleep of that length, so neither a jump of a clock nor a suspended machine shortens
//! the trial. Whatever goes wrong with the file only prolongs it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use understudy_types::data_dir::TRIAL;
use understudy_types::{ClusterVersion, millis, run_blocking};
use understudy_wal::files::Files;
use understudy_wal::small_file::{self, FileState};

/// A restart repeats at most one step, which is this share of the period, within the two limits below.
const STEPS: u64 = 100;
const STEP_MS_MIN: u64 = 1_000;
const STEP_MS_MAX: u64 = 60_000;

#[derive(Serialize, Deserialize)]
struct Stored {
    /// The newest version of the binary that has counted.
    version: ClusterVersion,
    ran_ms: u64,
}

pub(crate) struct Trial {
    files: Arc<dyn Files>,
    path: PathBuf,
    period_ms: u64,
    ran_ms: AtomicU64,
}

impl Trial {
    /// Blocks on IO.
    pub fn open(files: Arc<dyn Files>, data_dir: &Path, period: Duration) -> Self {
        let path = data_dir.join(TRIAL);
        let stored = small_file::read::<Stored>(&*files, &path).ok().and_then(FileState::intact);
        let trial = Self { files, path, period_ms: millis(period), ran_ms: AtomicU64::new(0) };

        match stored {
            Some(Stored { version: ClusterVersion::NEWEST, ran_ms }) => trial.ran_ms.store(ran_ms, Ordering::Relaxed),
            // This node may have come back from a later release, whose next trial must begin at zero.
            Some(_) => trial.save(),
            None => {}
        }
        trial
    }

    pub fn left_ms(&self) -> u64 {
        self.period_ms.saturating_sub(self.ran_ms.load(Ordering::Relaxed))
    }

    /// Counts until the cluster `has_risen` to the newest version of this binary.
    pub async fn count(self: Arc<Self>, has_risen: impl Fn() -> bool) {
        let step_ms = (self.period_ms / STEPS).clamp(STEP_MS_MIN, STEP_MS_MAX);
        loop {
            tokio::time::sleep(Duration::from_millis(step_ms)).await;
            if has_risen() {
                return;
            }

            self.ran_ms.fetch_add(step_ms, Ordering::Relaxed);
            let trial = Arc::clone(&self);
            run_blocking(move || trial.save()).await;
        }
    }

    /// Blocks on IO.
    fn save(&self) {
        let stored = Stored { version: ClusterVersion::NEWEST, ran_ms: self.ran_ms.load(Ordering::Relaxed) };
        let created = self.path.parent().map_or(Ok(()), |dir| self.files.create_dir_all(dir));
        if let Err(error) = created.and_then(|()| small_file::write(&*self.files, &self.path, &stored)) {
            tracing::info!(%error, "cannot store how long the new binary has run, so a restart delays the end of the upgrade");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use understudy_backup::checkpoint::Checkpoints;
    use understudy_types::data_dir::CHECKPOINTS;
    use understudy_wal::files::RealFiles;

    use super::*;

    const MINUTE_MS: u64 = 60_000;
    const WEEK_MS: u64 = 7 * 24 * 60 * MINUTE_MS;

    /// Opens the trial as the start of a server does.
    fn start(dir: &Path) -> Arc<Trial> {
        Checkpoints::new(dir);
        Arc::new(Trial::open(Arc::new(RealFiles), dir, Duration::from_millis(WEEK_MS)))
    }

    async fn run_for_minutes(dir: &Path, minutes: u32) {
        let left = Cell::new(minutes);
        start(dir).count(|| left.replace(left.get().saturating_sub(1)) == 0).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_times_of_several_processes_add_up() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(start(dir.path()).left_ms(), WEEK_MS);

        run_for_minutes(dir.path(), 2).await;
        run_for_minutes(dir.path(), 3).await;
        assert_eq!(start(dir.path()).left_ms(), WEEK_MS - 5 * MINUTE_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_jump_of_the_clock_counts_as_one_step() {
        let dir = tempfile::tempdir().unwrap();
        let jump = tokio::time::advance(Duration::from_millis(2 * WEEK_MS));
        tokio::join!(run_for_minutes(dir.path(), 1), jump);
        assert_eq!(start(dir.path()).left_ms(), WEEK_MS - MINUTE_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn the_trial_begins_again_after_the_release_before_has_run() {
        let dir = tempfile::tempdir().unwrap();
        run_for_minutes(dir.path(), 2).await;

        std::fs::remove_dir_all(dir.path().join(CHECKPOINTS)).unwrap();
        assert_eq!(start(dir.path()).left_ms(), WEEK_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn the_count_of_a_later_release_is_reset() {
        let dir = tempfile::tempdir().unwrap();
        run_for_minutes(dir.path(), 1).await;
        let path = dir.path().join(TRIAL);
        let later = ClusterVersion::new(ClusterVersion::NEWEST.get() + 1);
        small_file::write(&RealFiles, &path, &Stored { version: later, ran_ms: WEEK_MS }).unwrap();

        assert_eq!(start(dir.path()).left_ms(), WEEK_MS);
        let stored: Stored = small_file::read(&RealFiles, &path).unwrap().intact().unwrap();
        assert_eq!(stored.ran_ms, 0);
    }
}
