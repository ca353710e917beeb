//! Settles a new cluster with the old one (INV-REPLACED): [`gather`] finds the evidence, [`decide`] judges it, and a
//! [`Succession`] carries the verdict out in the repository.

mod error;
mod evidence;
mod pause;
mod rivals;

use std::fmt;
use std::path::PathBuf;

use tokio::time::Instant;
use understudy_rules::lifecycle::{SuccessorKind, Successors};
use understudy_rules::succession::{Evidence, Handover, Intent, Kind, Order, RestoreMethod, Verdict, decide};
use understudy_types::{NodeId, SystemId, command_for};

pub use self::error::SuccessionError;
pub use self::evidence::{Findings, GatheredEvidence, Inquiry, gather, unknown_lifecycle};
use self::pause::Pause;
pub(crate) use self::rivals::describe_rival;
use crate::new_cluster::NewCluster;
use crate::repository::Repository;
use crate::repository::lifecycle::{Outcome, announce, not_fenced};
use crate::repository::successor::Successor;

#[derive(Debug, Clone)]
pub struct SuccessionOutcome {
    pub cluster: NewCluster,
    /// The old cluster stays out, and the new one has all its commits.
    pub is_complete: bool,
    pub warnings: Findings,
}

/// The note in the repository with which a new cluster fences the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    pub old: SystemId,
    pub new: SystemId,
}

impl Claim {
    fn unfence(self) -> String {
        command_for(self.old, format!("unfence {}", self.new))
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the claim is written, and fences cluster {} once it is read there, also after an interruption; to give up, \
             stop the restore or the new server, and run: {}",
            self.old,
            self.unfence()
        )
    }
}

/// The verdict where no handover is awaited: what the old cluster is told, and the warnings.
pub fn judge(order: Order, findings: Findings) -> Result<(Option<SuccessorKind>, Vec<String>), SuccessionError> {
    match decide(order, Evidence { findings, ..Evidence::default() }) {
        Verdict::GoOn { successor_kind, warnings, .. } => {
            Ok((successor_kind, warnings.into_iter().map(|it| it.1).collect()))
        }
        Verdict::Refuse(why) => Err(SuccessionError::Refused(why)),
        Verdict::Ask | Verdict::Wait => unreachable!("only a handover holds a new cluster up"),
    }
}

/// One attempt to make a new cluster.
#[derive(Debug)]
pub struct Succession {
    order: Order,
    /// The repository that the operator has named.
    given: Repository,
    key_file: Option<PathBuf>,
    /// See [`Inquiry::announced_as`].
    announced_as: Option<SystemId>,
    /// See [`Inquiry::suspects`].
    suspects: Vec<Successor>,
    /// The member from which `recover` makes the new cluster.
    survivor: Option<NodeId>,
    /// See [`Inquiry::known`].
    known: Successors,
    claim: Option<Claim>,
    /// When the claim was written, or else the first step was taken.
    since: Option<Instant>,
    /// Everything that the next step knows of the WAL and the lifecycle notes is read after this moment.
    read_after: Instant,
    pause: Pause,
    /// The next three are those of the last [`GatheredEvidence`] that could tell.
    original_url: String,
    handover: Handover,
    demotion: Option<u64>,
    /// Why the new cluster could not compete for the demotion.
    revocable: Option<String>,
}

impl Succession {
    pub fn new(order: Order, given: Repository, key_file: Option<PathBuf>, announced_as: Option<SystemId>) -> Self {
        Self {
            order,
            given,
            key_file,
            announced_as: announced_as.filter(|_| order.intent != Some(Intent::Copy)),
            suspects: Vec::new(),
            survivor: None,
            known: Successors::default(),
            claim: None,
            since: None,
            read_after: Instant::now(),
            pause: Pause::default(),
            original_url: String::new(),
            handover: Handover::default(),
            demotion: None,
            revocable: None,
        }
    }

    pub(crate) fn suspecting(self, suspects: &[Successor]) -> Self {
        Self { suspects: suspects.to_vec(), ..self }
    }

    /// For `recover`. `known` are the successors of which the survivor knows.
    #[must_use]
    pub fn of_survivor(self, survivor: NodeId, known: Successors) -> Self {
        Self { survivor: Some(survivor), known, ..self }
    }

    /// `None` until the old cluster may be fenced.
    pub fn claim(&self) -> Option<Claim> {
        self.claim
    }

    fn note_claim(&mut self, new: SystemId) {
        let claim = Claim { old: self.given.system_id(), new };
        if self.claim.replace(claim).is_none() {
            tracing::info!("{claim}");
        }
    }

    fn inquiry<'a>(&'a self, data: Option<&'a NewCluster>) -> Inquiry<'a> {
        Inquiry {
            order: self.order,
            given: Some(&self.given),
            key_file: self.key_file.as_deref(),
            known: self.known.clone(),
            suspects: &self.suspects,
            history: data.map(|data| data.history.as_slice()),
            data,
            announced_as: self.announced_as,
        }
    }

    fn refusal(&self, why: String) -> SuccessionError {
        match self.claim {
            Some(claim) => SuccessionError::StaysFenced { why, claim },
            None => SuccessionError::Refused(why),
        }
    }

    /// Refuses before the download what would be refused after it.
    pub(crate) async fn check(&mut self) -> Result<(), SuccessionError> {
        match self.order.intent {
            None => return Err(SuccessionError::Refused(self.order.method.missing_intent())),
            Some(Intent::Copy) => return Ok(()),
            Some(Intent::Replace) => {}
        }
        let gathered = gather(&self.inquiry(None)).await;
        if gathered.has_claim {
            self.note_claim(gathered.system_id);
        }
        judge(self.order, gathered.findings).map(drop).map_err(|why| self.refusal(why.to_string()))
    }

    /// The warnings for data that becomes no cluster now. Writes nothing.
    pub(crate) async fn preview(&self, cluster: &NewCluster) -> Vec<String> {
        let cluster = NewCluster { system_id: SystemId::default(), ..cluster.clone() };
        let GatheredEvidence { findings, system_id, original_url, .. } = gather(&self.inquiry(Some(&cluster))).await;
        let order = Order { intent: self.order.intent.or(Some(Intent::Copy)), ..self.order };
        let automatic = Order { method: RestoreMethod::RestoreFrom, accepts_loss: false, ..order };
        let stops_servers = judge(automatic, findings.clone()).is_err();

        let (successor_kind, mut warnings) = judge(order, findings).unwrap_or_else(|why| (None, vec![why.to_string()]));
        if stops_servers {
            let advice = "stop the cluster that runs now, and set restore_allow_data_loss";
            warnings
                .push(format!("restore_from would refuse this with restore_intent=replace; to go on there, {advice}"));
        }
        if successor_kind.is_some() {
            warnings.push(format!("without --dry-run, {}", self.given.effect_of_claim(system_id, &original_url)));
        }
        warnings
    }

    /// Waits a moment, and returns whether the next step is due.
    pub async fn is_due(&mut self) -> bool {
        let deadline = self.since.unwrap_or(self.read_after) + self.handover.time_limit();
        let is_due = self.pause.is_over(deadline).await;
        self.read_after = Instant::now();
        is_due
    }

    /// After `None`, the caller waits until the next step [is due](Self::is_due), replays what has arrived, and takes that step.
    /// After a success, it must create the cluster. `remember` stores the id of the new cluster before the repository learns of it.
    pub async fn step<E: From<SuccessionError>>(
        &mut self,
        cluster: NewCluster,
        mut findings: Findings,
        remember: impl FnOnce(SystemId) -> Result<(), E>,
    ) -> Result<Option<SuccessionOutcome>, E> {
        let since = *self.since.get_or_insert_with(Instant::now);
        let waited = self.read_after.saturating_duration_since(since);
        let gathered = gather(&self.inquiry(Some(&cluster))).await;
        self.learn(&gathered)?;
        let new = gathered.system_id;
        let cluster =
            NewCluster { system_id: new, settings: gathered.last_settings.unwrap_or(cluster.settings), ..cluster };
        findings.extend(self.revocable.clone().map(|why| (Kind::Revocable, why)));
        findings.extend(gathered.findings);

        let verdict = decide(self.order, Evidence { findings, handover: self.handover, waited });
        if matches!(verdict, Verdict::Ask | Verdict::GoOn { successor_kind: Some(_), .. }) {
            remember(new)?;
            self.announced_as = Some(new);
        }
        match verdict {
            Verdict::Refuse(why) => Err(self.refusal(why).into()),
            Verdict::Wait => {
                self.pause.begin(gathered.awaited);
                Ok(None)
            }
            Verdict::Ask => {
                // A failure is tried again, and reported in the end.
                let claiming = self.given.note_successor_of(new, SuccessorKind::Replaces, self.survivor);
                let is_written = self.given.impatiently(claiming).await.is_ok();
                if is_written {
                    self.note_claim(new);
                    self.handover = Handover::Asked;
                    self.since = Some(Instant::now());
                }
                self.pause.begin(gathered.awaited.filter(|_| is_written).map(|notes| notes.with_claim(new)));
                Ok(None)
            }
            Verdict::GoOn { successor_kind, is_complete, warnings } => {
                if !self.compete(new).await {
                    self.pause.begin(None);
                    return Ok(None);
                }
                Ok(Some(self.tell(successor_kind, SuccessionOutcome { cluster, is_complete, warnings }).await))
            }
        }
    }

    fn learn(&mut self, gathered: &GatheredEvidence) -> Result<(), SuccessionError> {
        // A claim may have been written although its request has failed.
        let has_announced = self.claim.is_some() || self.announced_as == Some(gathered.system_id);
        if has_announced && gathered.findings.iter().any(|(kind, _)| *kind == Kind::Dismissed) {
            self.claim = None;
            let old = self.given.system_id();
            return Err(match self.survivor {
                Some(_) => SuccessionError::TurnedDown { old },
                None => SuccessionError::Lifted { old },
            });
        }
        if gathered.has_claim {
            self.note_claim(gathered.system_id);
        }

        self.original_url.clone_from(&gathered.original_url);
        if let Some(handover) = gathered.handover {
            // A listing may not show the claim yet.
            let is_asked = handover == Handover::Unasked && self.claim.is_some();
            self.handover = if is_asked { Handover::Asked } else { handover };
            self.demotion = gathered.demotion;
        }
        Ok(())
    }

    /// Returns false if the verdict is outdated.
    async fn compete(&mut self, new: SystemId) -> bool {
        let may_decide = self.handover == Handover::Ended || self.given.is_at(&self.original_url);
        let Some(demotion) = self.demotion.filter(|_| may_decide && self.revocable.is_none()) else { return true };
        let deciding =
            async { self.inquiry(None).original(&self.original_url)?.decide(demotion, Outcome::Promoted(new)).await };
        let winner = self.given.impatiently(deciding).await;
        let unsure = "it is not certain that nothing is lost, because the demotion can still be taken back";
        self.revocable = winner.as_ref().err().map(|error| format!("{unsure}: {error}"));
        winner.is_ok_and(|winner| winner == Outcome::Promoted(new))
    }

    async fn tell(
        &mut self,
        successor_kind: Option<SuccessorKind>,
        mut settled: SuccessionOutcome,
    ) -> SuccessionOutcome {
        let NewCluster { system_id: new, old_system_id: old, .. } = settled.cluster;
        if self.order.intent == Some(Intent::Copy) {
            return SuccessionOutcome { cluster: settled.cluster.succeeding(None, "", "", None), ..settled };
        }

        // A fence goes only where the operator points, unless the old cluster has demoted itself for it.
        let fences = successor_kind.is_some_and(SuccessorKind::fences);
        let is_claim = fences && !(settled.is_complete && self.demotion.is_some()) && !self.original_url.is_empty();
        let first = if is_claim { self.given.url() } else { &self.original_url };
        let mut effect = match is_claim {
            true => self.given.effect_of_claim(new, &self.original_url),
            false => not_fenced(old, new, &self.original_url, self.given.is_encrypted()),
        };
        if successor_kind.is_some() {
            settled.cluster = settled.cluster.succeeding(successor_kind, first, self.given.url(), self.survivor);
        }
        if let Some(predecessor) = &settled.cluster.predecessor
            && let Err(error) = announce(predecessor, new, self.key_file.as_deref()).await
        {
            effect =
                format!("the old cluster was not told, but the new one keeps trying: {error}; after that, {effect}");
        } else if is_claim {
            self.note_claim(new);
        }
        settled.warnings.extend((!settled.is_complete).then_some((Kind::Notice, effect)));
        settled
    }
}

#[cfg(test)]
mod tests;
