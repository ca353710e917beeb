//! Settles a recovery with the old cluster (INV-REPLACED). A [`Succession`] does that as for a restore, once this module has added
//! what only a member knows.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use understudy_backup::repository::Repository;
use understudy_backup::repository::lifecycle::not_fenced;
use understudy_backup::succession::{
    Claim, Findings, Inquiry, Succession, SuccessionError, SuccessionOutcome, gather, judge, unknown_lifecycle,
};
use understudy_rules::lifecycle::Successors;
use understudy_rules::succession::{Intent, Kind, LOOKS_MAX, Order, still_growing};
use understudy_types::data_dir::RECOVERING;
use understudy_types::text::with_causes;
use understudy_types::{FileError, RevisionBump, SystemId};
use understudy_wal::files::RealFiles;
use understudy_wal::small_file;

use super::archive::{self, OldArchive};
use super::majority::Listeners;
use super::replay::Replayed;
use super::{Survivor, state};
use crate::error::NodeError;

pub(super) enum Unsettled {
    Refused(SuccessionError),
    Failed(NodeError),
}

impl From<SuccessionError> for Unsettled {
    fn from(refusal: SuccessionError) -> Self {
        Self::Refused(refusal)
    }
}

/// The content of the file `recovering`.
#[derive(Serialize, Deserialize)]
struct Claimed {
    system_id: SystemId,
}

/// What the survivor adds to the notes of the repository.
struct OwnEvidence {
    findings: Findings,
    known: Successors,
    /// `None` if the cluster has none, or it cannot be opened.
    repository: Option<Repository>,
}

impl Survivor {
    /// Returns the warnings, or why the survivor must not be recovered. Changes nothing.
    pub async fn check(&self, order: Order) -> Result<Vec<String>, SuccessionError> {
        let OwnEvidence { mut findings, known, repository } = self.own_evidence(order).await;
        let inquiry = Inquiry {
            order,
            given: repository.as_ref(),
            key_file: self.key_file.as_deref(),
            known,
            suspects: &[],
            history: Some(&self.state.history),
            data: None,
            announced_as: self.claimed_as(order),
        };
        findings.extend(gather(&inquiry).await.findings);
        // After the replay, the report says what the archive has added.
        if findings.iter().any(|(kind, _)| *kind == Kind::Unreadable) {
            let why = "the new cluster lacks any later commits in a repository that it cannot read";
            findings.push((Kind::LastSeen, why.to_owned()));
        }
        judge(order, findings).map(|(_, warnings)| warnings)
    }

    /// Replays what the old cluster archives meanwhile, and returns the cluster that may be made.
    pub(super) async fn settle(
        &self,
        order: Order,
        bump: Option<RevisionBump>,
        replayed: &mut Replayed,
        mut on_claim: impl FnMut(Claim),
    ) -> Result<SuccessionOutcome, Unsettled> {
        let OwnEvidence { mut findings, known, repository } = self.own_evidence(order).await;
        let Some(repository) = repository else { return self.settle_alone(order, replayed).await };

        let survivor = self.identity().node_id;
        let mut succession = Succession::new(order, repository, self.key_file.clone(), self.claimed_as(order))
            .of_survivor(survivor, known);
        loop {
            let growing = self.look_again(order, bump, replayed).await.map_err(|error| match succession.claim() {
                Some(claim) => SuccessionError::StaysFenced { why: error.to_string(), claim }.into(),
                None => Unsettled::Failed(error),
            })?;
            findings.extend(growing);

            let had_claim = succession.claim().is_some();
            let settled = succession.step(replayed.cluster.clone(), findings, |id| self.remember_claim(id)).await?;
            if let Some(settled) = settled {
                return Ok(settled);
            }
            succession.claim().into_iter().filter(|_| !had_claim).for_each(&mut on_claim);
            while !succession.is_due().await {}
            findings = self.own_evidence(order).await.findings;
        }
    }

    /// Without a repository there is no claim and no wait. Clients still learn which cluster the new one replaces.
    async fn settle_alone(&self, order: Order, replayed: &Replayed) -> Result<SuccessionOutcome, Unsettled> {
        let mut warnings: Findings = self.check(order).await?.into_iter().map(|text| (Kind::Notice, text)).collect();
        let (successor_kind, _) = judge(order, Findings::new())?;
        let url = &replayed.cluster.settings.archive_url;
        let cluster = replayed.cluster.clone().succeeding(successor_kind, url, url, Some(self.identity().node_id));
        if successor_kind.is_some() {
            let why = not_fenced(cluster.old_system_id, cluster.system_id, url, cluster.settings.archive_encryption);
            warnings.push((Kind::Notice, why));
        }
        Ok(SuccessionOutcome { cluster, is_complete: false, warnings })
    }

    /// Replays what was archived since the last look, which may have taken hours. Returns why there may be still more.
    async fn look_again(
        &self,
        order: Order,
        bump: Option<RevisionBump>,
        replayed: &mut Replayed,
    ) -> Result<Option<(Kind, String)>, NodeError> {
        for _ in 0..LOOKS_MAX {
            let end = replayed.cluster.end;
            let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
            if let Some(newer) = archive.access.clone().map_err(NodeError::Failed)? {
                replayed.cluster.access = newer;
            }
            let rest = archive.preview(end.lsn, self.identity().segment_size).await;
            if rest.until.is_none() {
                replayed.gain.is_behind |= rest.is_behind;
                replayed.gain.problem = replayed.gain.problem.take().or(rest.problem);
                return Ok(None);
            }

            let further = self.replay(order, bump, None).await?;
            let has_grown = further.cluster.end != end;
            *replayed = further;
            if !has_grown {
                return Ok(None);
            }
        }
        Ok(Some(still_growing(replayed.cluster.end)))
    }

    async fn own_evidence(&self, order: Order) -> OwnEvidence {
        let mut findings = Vec::from_iter(self.given_up.clone().map(|why| (Kind::Unreplayed, why)));
        let mut known = state::successors(self.dir.path(), self.state.system_id).unwrap_or_else(|why| {
            findings.push((Kind::Claimed, why));
            Successors::default()
        });
        if order.intent != Some(Intent::Copy) {
            let listeners = Listeners::find(&self.state, &self.certificates).await;
            findings.extend(listeners.majority());
            for successor in listeners.successors() {
                known.learn(&successor);
            }
        }
        if self.state.demotion.is_some() {
            let why = "its cluster is demoted, so another one may have later commits, and accept writes";
            findings.push((Kind::Outdated, why.to_owned()));
        }

        let key_file = self.key_file.as_deref();
        let opened = (!self.settings().archive_url.is_empty()).then(|| Repository::of_state(&self.state, key_file));
        let repository =
            opened.and_then(|opened| opened.inspect_err(|error| findings.push(unknown_lifecycle(error))).ok());
        if let Some(repository) = &repository
            && archive::is_absent(repository, &self.state).await
        {
            findings.push(unknown_lifecycle(&format!("{} has nothing of it; check the mount", repository.url())));
        }
        OwnEvidence { findings, known, repository }
    }

    fn claim_file(&self) -> PathBuf {
        self.dir.path().join(RECOVERING)
    }

    /// The id under which an interrupted run may have fenced the old cluster. If the file is lost, that claim is a rival's.
    fn claimed_as(&self, order: Order) -> Option<SystemId> {
        let Claimed { system_id } = small_file::read(&RealFiles, &self.claim_file()).ok()?.intact()?;
        order.takes_over().then_some(system_id)
    }

    fn remember_claim(&self, id: SystemId) -> Result<(), Unsettled> {
        let path = self.claim_file();
        let written = small_file::write(&RealFiles, &path, &Claimed { system_id: id });
        written
            .map_err(|error| Unsettled::Failed(NodeError::Failed(with_causes(&FileError::of("write", &path)(error)))))
    }
}
