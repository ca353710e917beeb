//! The data of a member as [`PausedData`], and what only a member knows about the old cluster (INV-REPLACED).

use serde::{Deserialize, Serialize};
use understudy_backup::replacement::{
    CaughtUp, Claim, DataError, LocalEvidence, PausedData, Replacement, ReplacementError, unknown_lifecycle,
};
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_rules::lifecycle::Successors;
use understudy_rules::replacement::{Kind, Request};
use understudy_types::data_dir::RECOVERING;
use understudy_types::{FileError, RevisionBump, SystemId, run_blocking};
use understudy_wal::files::RealFiles;
use understudy_wal::small_file;

use super::archive::{self, ArchiveGain, OldArchive};
use super::majority::Listeners;
use super::replay::Replayed;
use super::{Survivor, last_record, state};

/// The content of the file `recovering`.
#[derive(Serialize, Deserialize)]
struct Attempt {
    system_id: SystemId,
}

pub(super) struct Takeover<'a, F> {
    pub survivor: &'a Survivor,
    pub is_copy: bool,
    pub bump: Option<RevisionBump>,
    pub replayed: Replayed,
    pub on_claim: F,
}

impl<F: FnMut(Claim)> PausedData for Takeover<'_, F> {
    async fn catch_up(&mut self) -> Result<CaughtUp, DataError> {
        let Self { survivor, replayed, .. } = self;
        let end = replayed.cluster.end;
        let archive = OldArchive::open(&survivor.state, survivor.key_file.as_deref()).await;
        if let Some(newer) = archive.access.clone()? {
            replayed.cluster.access = newer;
        }

        let rest = archive.preview(end.lsn, survivor.identity.segment_size).await;
        if rest.until.is_some() {
            *replayed = survivor.replay(self.is_copy, self.bump, None).await?;
        } else {
            replayed.gain.is_behind |= rest.is_behind;
            replayed.gain.has_fault |= rest.has_fault;
            replayed.gain.problem = replayed.gain.problem.take().or(rest.problem);
        }

        let mut evidence = survivor.local_evidence(self.is_copy).await;
        evidence.findings.extend(fault_of(&replayed.gain));
        Ok(CaughtUp { cluster: replayed.cluster.clone(), has_grown: replayed.cluster.end != end, evidence })
    }

    fn remember(&mut self, attempt: SystemId) -> Result<(), DataError> {
        let path = self.survivor.path.join(RECOVERING);
        Ok(small_file::write(&RealFiles, &path, &Attempt { system_id: attempt })
            .map_err(FileError::of("write", &path))?)
    }

    fn show_claim(&mut self, claim: Claim) {
        (self.on_claim)(claim);
    }
}

fn fault_of(gain: &ArchiveGain) -> Option<(Kind, String)> {
    let problem = gain.problem.as_ref().filter(|_| gain.has_fault)?;
    Some((Kind::LaterCommits, format!("the archive cannot be replayed to its end: {problem}")))
}

impl Survivor {
    /// Returns the warnings, or why the survivor must not take over. Changes nothing.
    pub async fn check(&self, request: &Request) -> Result<Vec<String>, ReplacementError> {
        let mut evidence = self.local_evidence(request.is_copy()).await;
        let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
        let path = self.path.clone();
        let history = archive.timelines();
        if let Some((_, last)) = run_blocking(move || last_record(&path, &history)).await {
            evidence.findings.extend(fault_of(&archive.preview(last.lsn, self.identity.segment_size).await));
        }
        self.replacement(request).check(evidence, None).await
    }

    pub(super) fn replacement(&self, request: &Request) -> Replacement {
        // If the file is lost, the claim of an interrupted run is that of a rival.
        let stored = small_file::read::<Attempt>(&RealFiles, &self.path.join(RECOVERING)).ok();
        Replacement {
            request: request.clone(),
            old: self.identity.system_id,
            given: self.repository().ok().flatten(),
            key_file: self.key_file.clone(),
            survivor: Some(self.identity.node_id),
            attempt: stored.and_then(|file| file.intact()).map(|attempt| attempt.system_id),
            claim: None,
        }
    }

    fn repository(&self) -> Result<Option<Repository>, RepositoryError> {
        let has_url = !self.settings().archive_url.is_empty();
        has_url.then(|| Repository::of_state(&self.state, self.key_file.as_deref())).transpose()
    }

    async fn local_evidence(&self, is_copy: bool) -> LocalEvidence {
        let mut findings = Vec::from_iter(self.given_up.clone().map(|why| (Kind::Unreplayed, why)));
        let mut successors = state::successors(&self.path, self.state.system_id).unwrap_or_else(|why| {
            findings.push((Kind::Unknown, why));
            Successors::default()
        });
        if !is_copy {
            let listeners = Listeners::find(&self.state, &self.certificates).await;
            findings.extend(listeners.majority());
            for successor in listeners.successors() {
                successors.learn(&successor);
            }
        }
        if self.state.demotion.is_some() {
            let why = "its cluster is demoted, so another one may have later commits, and accept writes";
            findings.push((Kind::Loss, why.to_owned()));
        }

        match self.repository() {
            Err(error) => findings.push(unknown_lifecycle(&error)),
            Ok(Some(repository)) if archive::is_absent(&repository, &self.state).await => {
                findings.push(unknown_lifecycle(&format!("{} has nothing of it; check the mount", repository.url())));
            }
            Ok(_) => {}
        }
        LocalEvidence { findings, successors }
    }
}
