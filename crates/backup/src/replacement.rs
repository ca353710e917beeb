//! The one loop that turns paused data into a new cluster (INV-REPLACED).
//!
//! ```text
//! catch up with the archive -> gather the evidence -> decide -> refuse, or proceed
//!     ^                                                 |
//!     +------------------- write the claims, or wait <--+
//! ```
//!
//! A restore, a standby and a member that takes over differ only in how their [`PausedData`] catches up.

mod error;
mod evidence;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_rules::lifecycle::{Predecessor, SuccessorKind};
use understudy_rules::replacement::line::{Note, NoteKind};
use understudy_rules::replacement::{Decision, Evidence, Findings, Handover, Kind, Request, decide};
use understudy_types::{NodeId, SystemId};

pub use self::error::{Claim, DataError, ReplacementError};
use self::evidence::Gathered;
pub use self::evidence::{LocalEvidence, unknown_lifecycle};
use crate::new_cluster::NewCluster;
use crate::repository::lifecycle::{Outcome, announce, not_fenced};
use crate::repository::{Repository, RepositoryError};

/// How often the data catches up before a decision. A cluster that runs may never stop archiving.
const CATCH_UPS_MAX: usize = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Data of the old cluster that takes no writes, and gets further commits only from the archive.
pub trait PausedData {
    /// Replays what has been archived since the last call. A fault of the archive is a finding, and no error.
    fn catch_up(&mut self) -> impl Future<Output = Result<CaughtUp, DataError>>;

    /// Stores the id of the new cluster before the repository learns of it, so that a repetition recognizes its own notes.
    fn remember(&mut self, attempt: SystemId) -> Result<(), DataError>;

    /// From now on, an interruption may leave no cluster that accepts writes.
    fn show_claim(&mut self, claim: Claim);

    /// Asked only before the claim.
    fn is_cancelled(&mut self) -> bool {
        false
    }
}

pub struct CaughtUp {
    /// The cluster that the data would become now.
    pub cluster: NewCluster,
    pub has_grown: bool,
    pub evidence: LocalEvidence,
}

/// The caller must create this cluster.
#[derive(Debug, Clone)]
pub struct Promoted {
    pub cluster: NewCluster,
    /// The old cluster stays out, and the new one has all its commits.
    pub is_complete: bool,
    pub warnings: Findings,
}

/// One run of a command that makes a new cluster.
#[derive(Debug)]
pub struct Replacement {
    pub request: Request,
    pub old: SystemId,
    /// The repository that the operator has named; `None` for a member of a cluster without one.
    pub given: Option<Repository>,
    pub key_file: Option<PathBuf>,
    /// The member that takes over.
    pub survivor: Option<NodeId>,
    /// The id under which this run or an earlier one may have written claims.
    pub attempt: Option<SystemId>,
    /// `None` until the old cluster may be fenced.
    pub claim: Option<Claim>,
}

impl Replacement {
    /// For data that comes from the repository `given`.
    pub(crate) fn new(
        request: Request,
        given: Repository,
        key_file: Option<PathBuf>,
        attempt: Option<SystemId>,
    ) -> Self {
        Self { request, old: given.system_id(), given: Some(given), key_file, survivor: None, attempt, claim: None }
    }

    /// Returns the warnings, or the refusal that [`Replacement::promote`] would give now. Writes nothing. Without `cluster`, this
    /// refuses before a download or a replay what would be refused after it.
    pub async fn check(
        &mut self,
        local: LocalEvidence,
        cluster: Option<&NewCluster>,
    ) -> Result<Vec<String>, ReplacementError> {
        let Gathered { findings, rivals, .. } = self.gather(local, cluster).await;
        match decide(&self.request, Evidence { findings, claimed_against: Some(rivals), ..Evidence::default() }) {
            Decision::Refuse(why) => Err(ReplacementError::Refused(why).after(self.claim)),
            Decision::Proceed { warnings, .. } => Ok(warnings.into_iter().map(|(_, text)| text).collect()),
            Decision::WriteClaim | Decision::Wait => unreachable!("only a handover holds a new cluster up"),
        }
    }

    pub async fn promote(&mut self, data: &mut impl PausedData) -> Result<Promoted, ReplacementError> {
        Box::pin(self.run(data)).await.map_err(|error| error.after(self.claim))
    }

    async fn run(&mut self, data: &mut impl PausedData) -> Result<Promoted, ReplacementError> {
        let mut since: Option<Instant> = None;
        let mut claimed_against = None;
        let mut contested = None;
        let mut failure = None;
        let mut of_rivals = BTreeMap::new();
        loop {
            let waited = since.map_or(Duration::ZERO, |since| since.elapsed());
            let own_attempt = self.attempt.filter(|_| claimed_against.is_some() || self.claim.is_some());
            let CaughtUp { cluster, evidence, .. } = catch_up(data).await?;
            let mut gathered = self.gather(evidence, Some(&cluster)).await;
            if own_attempt.is_some_and(|id| gathered.line.is_void(id)) {
                return Err(ReplacementError::Lifted { old: self.old });
            }

            let findings = gathered.findings.iter().chain(&contested).chain(of_rivals.values()).cloned().collect();
            let handover = gathered.handover;
            let predecessor = self.predecessor(&gathered, &cluster, contested.is_none());
            let began = *since.get_or_insert_with(Instant::now);
            match decide(
                &self.request,
                Evidence { findings, handover, claimed_against: claimed_against.clone(), waited },
            ) {
                Decision::Refuse(why) => return Err(ReplacementError::Refused(why)),
                Decision::Proceed { is_complete, mut warnings } => {
                    let has_answered =
                        gathered.demotion.is_none() && matches!(handover, Handover::Answered | Handover::Ended);
                    if !is_complete && !has_answered && !self.request.is_copy() {
                        warnings.push((Kind::Notice, self.effect(&gathered, predecessor.is_encrypted, failure)));
                    }
                    let settings = gathered.last_settings.unwrap_or(cluster.settings);
                    let cluster =
                        NewCluster { system_id: gathered.new, settings, predecessor: Some(predecessor), ..cluster };
                    return Ok(Promoted { cluster, is_complete, warnings });
                }
                Decision::WriteClaim => {
                    data.remember(gathered.new)?;
                    self.attempt = Some(gathered.new);
                    if contested.is_none() {
                        contested = self.compete(&gathered).await;
                        if contested.is_some() {
                            continue;
                        }
                    }

                    failure = self.claim_old(&gathered, &predecessor).await.err();
                    claimed_against.get_or_insert_with(|| gathered.rivals.clone());
                    if let Some(given) = &self.given {
                        for rival in &gathered.rivals {
                            of_rivals.insert(*rival, given.fence_rival(&gathered.line, *rival, gathered.new).await);
                        }
                    }
                    if let Some(claim) = self.claim {
                        tracing::info!("{claim}");
                        data.show_claim(claim);
                    }
                    if failure.is_none() {
                        since = Some(Instant::now());
                        continue;
                    }
                    gathered.awaited = None;
                }
                Decision::Wait => {}
            }
            self.pause(data, &gathered, began).await?;
        }
    }

    /// Competes for a demotion with `demote --cancel`, and with other standbys. Returns a finding unless the new cluster wins.
    async fn compete(&self, gathered: &Gathered) -> Option<(Kind, String)> {
        let given = self.given.as_ref()?;
        let may_decide = gathered.handover == Handover::Ended || given.is_at(&gathered.original_url);
        let demotion = gathered.demotion.filter(|_| may_decide)?;
        let won = Outcome::Promoted(gathered.new);
        let deciding = async { self.original(given, &gathered.original_url)?.decide(demotion, won).await };
        match given.impatiently(deciding).await {
            Ok(outcome) if outcome == won => None,
            Ok(_) => Some(unknown_lifecycle(&"its demotion was just taken back, or another standby was promoted")),
            Err(error) => {
                let why = "it is not certain that nothing is lost, because the demotion can still be taken back";
                Some((Kind::Unproven, format!("{why}: {error}")))
            }
        }
    }

    /// A claim goes only where the operator points, unless the old cluster has demoted itself for the new one.
    fn predecessor(&self, gathered: &Gathered, cluster: &NewCluster, is_uncontested: bool) -> Predecessor {
        let has_won = is_uncontested && gathered.demotion.is_some() && gathered.handover == Handover::Ended;
        let original = Some(gathered.original_url.as_str()).filter(|_| has_won || self.given.is_none());
        let urls = original.into_iter().chain(self.given.as_ref().map(Repository::url));
        let mut repositories = Vec::from_iter(urls.filter(|url| !url.is_empty()).map(str::to_owned));
        repositories.dedup();

        let replaces = !self.request.is_copy();
        Predecessor {
            system_id: self.old,
            successor_kind: replaces.then_some(SuccessorKind::Replaces),
            repositories: if replaces { repositories } else { Vec::new() },
            is_encrypted: self.given.as_ref().map_or(cluster.settings.archive_encryption, Repository::is_encrypted),
            survivor: self.survivor.filter(|_| replaces),
        }
    }

    /// A cluster without `archive_url` reads no claim, but the next restore from its backups does.
    async fn claim_old(&mut self, gathered: &Gathered, predecessor: &Predecessor) -> Result<(), RepositoryError> {
        let Some(given) = &self.given else { return Ok(()) };
        let claim = Claim { old: self.old, new: gathered.new };
        // A mirror may be read-only. Without this note, the claim stands for the origin.
        given.put_notes(&[Note::own(NoteKind::Origin, claim.old, claim.new)]).await.ok();
        announce(predecessor, claim.new, self.key_file.as_deref()).await?;
        self.claim = (!gathered.original_url.is_empty()).then_some(claim);
        Ok(())
    }

    /// Says what the claims do to the old cluster, and what is left to the operator. `failure` is that of writing them.
    fn effect(&self, gathered: &Gathered, is_encrypted: bool, failure: Option<RepositoryError>) -> String {
        let Gathered { new, original_url, .. } = gathered;
        let effect = match &self.given {
            Some(given) if !original_url.is_empty() => given.effect_of_claim(*new, original_url),
            Some(_) | None => not_fenced(self.old, *new, original_url, is_encrypted),
        };
        match failure {
            Some(error) => {
                format!("the old cluster was not told, but the new one keeps trying: {error}; after that, {effect}")
            }
            None => effect,
        }
    }

    /// A decision reads much of the repository, so a pause lists only the notes, until they change. Whatever the notes do not show
    /// is looked for ever more rarely.
    async fn pause(
        &self,
        data: &mut impl PausedData,
        gathered: &Gathered,
        since: Instant,
    ) -> Result<(), ReplacementError> {
        let deadline = since + gathered.handover.time_limit();
        let retry_at = Instant::now() + since.elapsed() / 2;
        loop {
            sleep(POLL_INTERVAL).await;
            if self.claim.is_none() && data.is_cancelled() {
                return Err(ReplacementError::Cancelled);
            }

            let has_news = match &gathered.awaited {
                Some((repository, known)) => {
                    repository.impatiently(repository.lifecycle()).await.is_ok_and(|notes| notes != *known)
                }
                None => Instant::now() >= retry_at,
            };
            if has_news || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }
}

/// More may have been archived during a replay, which can take hours.
async fn catch_up(data: &mut impl PausedData) -> Result<CaughtUp, DataError> {
    let mut caught_up = data.catch_up().await?;
    for _ in 1..CATCH_UPS_MAX {
        if caught_up.has_grown {
            caught_up = data.catch_up().await?;
        }
    }

    if caught_up.has_grown {
        let why =
            format!("the old cluster is still archiving, and the new one lacks what follows {}", caught_up.cluster.end);
        caught_up.evidence.findings.push((Kind::Unarchived, why));
    }
    Ok(caught_up)
}

#[cfg(test)]
mod tests;
