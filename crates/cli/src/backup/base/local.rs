//! Lists, verifies and removes backups in a repository without a server, for example after the cluster was lost.

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use understudy_admin::backups::{backup_progress, expired_backups, expiry_rule};
use understudy_api::v1;
use understudy_backup::base_backup::create::TransferProgress;
use understudy_backup::base_backup::verify::VerifyReport;
use understudy_backup::base_backup::{expire, scrub, verify};
use understudy_backup::repository::Repository;
use understudy_types::{Lsn, WatchExt};

use super::args::RepositoryArgs;
use super::progress::BackupProgress;
use crate::output::print_note;

/// How often the progress is shown.
const INTERVAL: Duration = Duration::from_millis(100);

impl RepositoryArgs {
    /// Like [`Self::open`], for a command that only reads. That needs no `--system-id` in a line of replacements.
    pub async fn open_to_read(&self) -> anyhow::Result<Option<Repository>> {
        let Some(url) = self.from.as_ref().filter(|_| self.system_id.is_none()) else { return self.open().await };
        let (repository, choice) = Repository::newest_of_line(url, self.key.encryption(), async |_| true).await?;
        choice.into_iter().for_each(print_note);
        Ok(Some(repository))
    }

    /// The repository of `--from`; `None` without this option.
    pub async fn open(&self) -> anyhow::Result<Option<Repository>> {
        let Some(url) = &self.from else { return Ok(None) };
        if let Some(wanted) = self.system_id {
            let known = Repository::clusters(url).await?;
            let ids: Vec<String> = known.iter().map(ToString::to_string).collect();
            let ids = if ids.is_empty() { "none".to_owned() } else { ids.join(", ") };
            anyhow::ensure!(known.contains(&wanted), "{url} has nothing of cluster {wanted}; its clusters are: {ids}");
        }
        Ok(Some(Repository::of_cluster(url, self.system_id, self.key.encryption()).await?))
    }
}

pub async fn verify(repository: &Repository, id: &str, bar: &BackupProgress) -> anyhow::Result<v1::VerifySummary> {
    let progress = watch::Sender::new(TransferProgress::default());
    let (problems, mut found) = mpsc::channel(1);
    let id = Some(id).filter(|id| !id.is_empty());
    let archives = [(repository.clone(), Lsn::INVALID)];
    let verifying = verify::verify(repository, &archives, id, &progress, &problems, |problem| problem);
    tokio::pin!(verifying);
    let mut tick = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            biased;
            Some(Ok(problem)) = found.recv() => bar.report(&problem),
            done = &mut verifying => {
                let (VerifyReport { backups, files, segments, problems }, _) = done?;
                while let Ok(Ok(problem)) = found.try_recv() {
                    bar.report(&problem);
                }
                return Ok(v1::VerifySummary { backups, files, segments, problems });
            }
            _ = tick.tick() => bar.update(&backup_progress(&progress.get())),
        }
    }
}

pub async fn expire(
    repository: &Repository,
    request: v1::ExpireBackupsRequest,
) -> anyhow::Result<v1::ExpireBackupsResponse> {
    scrub::check_before_expiry(repository, super::CHECK_BYTES).await?;
    Ok(expired_backups(expire::expire(repository, std::slice::from_ref(repository), expiry_rule(request)).await?))
}
