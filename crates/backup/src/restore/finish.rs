//! The end of a restore: replays what was archived meanwhile, and makes the new cluster.

use std::path::Path;

use tokio::sync::watch;
use understudy_rules::access::Access;
use understudy_rules::replacement::Kind;
use understudy_types::text::with_causes;
use understudy_types::{SystemId, run_blocking};

use super::collect::{Answers, fetch_later};
use super::journal::{Journal, Stage, remove_journal, write_journal};
use super::plan::{Plan, plan};
use super::{Leftovers, Phase, Request, RestoreError, RestoreProgress, TargetAction, recover, users};
use crate::new_cluster::{self, NewCluster};
use crate::replacement::{CaughtUp, Claim, DataError, LocalEvidence, PausedData};

/// Data that has reached the end of its plan.
pub(super) struct ReplayedData<'a> {
    pub request: &'a Request,
    pub data_dir: &'a Path,
    pub progress: &'a watch::Sender<RestoreProgress>,
    pub plan: Plan,
    pub answers: Answers,
    pub journal: Journal,
    pub cluster: NewCluster,
    pub leftovers: Leftovers,
}

/// Plans afresh for `data`, because the old cluster may have gone on, and may have had a failover. Returns whether the
/// archive has WAL after the data. The caller must write the journal before it replays that WAL.
pub(super) async fn renew(
    old: &mut Plan,
    journal: &mut Journal,
    request: &Request,
    data: &NewCluster,
) -> Result<bool, RestoreError> {
    let Plan { archive, surviving, history, mut warnings, .. } =
        plan(&old.repository, request, Some(data), &[]).await?;
    let has_more = archive.locate(data.end.lsn).await?.end() > data.end.lsn;

    journal.timeline = archive.history.latest();
    journal.data.history.clone_from(&history);
    warnings.retain(|warning| !old.warnings.contains(warning));
    old.warnings.extend(warnings);
    old.history = history;
    old.archive = archive;
    old.surviving = surviving;
    Ok(has_more)
}

impl PausedData for ReplayedData<'_> {
    async fn catch_up(&mut self) -> Result<CaughtUp, DataError> {
        let end = self.cluster.end;
        let mut evidence = LocalEvidence::default();
        match self.find_more_wal().await {
            Ok(true) => {
                write_journal(self.data_dir, &self.journal)?;
                (self.cluster, self.leftovers) =
                    recover(&self.plan, &self.journal, self.data_dir, self.progress).await?;
            }
            Ok(false) => {}
            Err(error) => {
                let why = format!("the archive cannot be replayed after {end}: {}", with_causes(&error));
                evidence.findings.push((Kind::LaterCommits, why));
            }
        }
        Ok(CaughtUp { cluster: self.cluster.clone(), has_grown: self.cluster.end != end, evidence })
    }

    fn remember(&mut self, attempt: SystemId) -> Result<(), DataError> {
        Ok(self.journal.remember(attempt, self.data_dir)?)
    }

    fn show_claim(&mut self, claim: Claim) {
        self.progress.send_replace(RestoreProgress { phase: Phase::Claimed(claim), ..RestoreProgress::default() });
    }
}

impl ReplayedData<'_> {
    /// Returns whether the archive has WAL after the data that the request wants.
    async fn find_more_wal(&mut self) -> Result<bool, RestoreError> {
        if self.request.has_target() {
            return Ok(false);
        }
        let end = self.cluster.end.lsn;
        fetch_later(&self.plan.repository, self.request, self.data_dir, Some(end), &mut self.answers).await?;
        renew(&mut self.plan, &mut self.journal, self.request, &self.cluster).await
    }

    /// `earlier` are the users of the paused restore that this one continues.
    pub async fn finish(&mut self, then: TargetAction, earlier: Option<Access>) -> Result<(), RestoreError> {
        // The users may have changed since the restore began, which may have been in an earlier run.
        if self.request.has_target()
            && let Err(error) =
                fetch_later(&self.plan.repository, self.request, self.data_dir, None, &mut self.answers).await
        {
            self.plan.warnings.push(format!("the users may have changed during the restore: {}", with_causes(&error)));
        }
        let backups = self.plan.repository.manifests().await?.readable;
        let stored = users::newest_for(&self.plan.repository, &backups).await?;
        let are_from_command = self.answers.users.is_some();
        // The revision of an earlier lock may be a guess, which must not hide the users that the command has now.
        let earlier = [self.journal.data.access.clone()].into_iter().chain(earlier);
        let earlier = earlier.filter(|access| !are_from_command || !users::is_locked(access));
        self.cluster.access = users::newest_of([stored].into_iter().chain(earlier).chain(self.answers.users.clone()));

        if !are_from_command {
            let has_command = self.request.restore_command.is_some();
            let warning = users::lock_if_unknown(&self.plan.repository, &mut self.cluster, has_command).await?;
            self.plan.warnings.extend(warning);
        }
        let of_users = users::warnings(&self.plan.repository, &backups, &self.cluster.access, are_from_command).await?;
        self.plan.warnings.extend(of_users);
        self.journal.data = self.cluster.clone();
        self.cluster.access = self.journal.access();

        match then {
            TargetAction::Pause => {
                self.journal.stage = Stage::Paused;
                write_journal(self.data_dir, &self.journal)
            }
            TargetAction::Promote => {
                let (dir, created) = (self.data_dir.to_owned(), self.cluster.clone());
                run_blocking(move || new_cluster::create(&dir, &created)).await?;
                remove_journal(self.data_dir)
            }
        }
    }
}
