//! The one rule by which `restore`, `restore_from`, `promote` and `recover` make a new cluster from an old one (INV-REPLACED).
//!
//! After `--replace`, the new cluster is the only one of its [`mod@line`] that takes writes, as soon as the others read their
//! repositories. [`decide`] refuses if it sees a rival, or later commits that could still be had, or if the notes cannot be read. It
//! lists all its reasons, and one consent waives them. Silence is no reason.
//!
//! A handover loses nothing, and begins on either side:
//!
//! ```text
//! --replace   Unclaimed -> Claimed -> Answered -> Ended
//! demote                              Demoted  -> Ended
//! ```

pub mod line;

use std::collections::BTreeSet;
use std::time::Duration;

use understudy_types::SystemId;

/// The old primary reads its repository twice within this time.
const ANSWER_MAX: Duration = Duration::from_secs(12);
/// How long a cluster that has stopped its writes gets to archive the rest.
const END_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreMethod {
    Restore,
    RestoreFrom,
    Promote,
    Recover,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The new cluster never affects the old one or its repository.
    Copy,
    /// The old cluster is to stay out.
    Replace,
}

impl Intent {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Replace => "replace",
        }
    }

    pub fn of(is_copy: bool, replaces: bool) -> Option<Self> {
        is_copy.then_some(Self::Copy).or(replaces.then_some(Self::Replace))
    }
}

/// What the operator has asked for.
#[derive(Debug, Clone)]
pub struct Request {
    pub method: RestoreMethod,
    /// Only the promotion of a standby that has all commits of a demoted cluster needs none.
    pub intent: Option<Intent>,
    pub accepts_loss: bool,
    /// The clusters in the setting `restore_fence`.
    pub named: BTreeSet<SystemId>,
    /// The operator has chosen where the data ends, so later commits are not wanted.
    pub has_target: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Handover {
    /// No repository leads to the old cluster.
    #[default]
    Impossible,
    Unclaimed,
    Claimed,
    /// The old primary has read the claim, refuses writes, and archives the rest.
    Answered,
    Demoted,
    /// The old cluster has recorded its end, and the new data reaches it.
    Ended,
}

impl Handover {
    /// How long the old cluster gets for its next step, counted like [`Evidence::waited`].
    pub const fn time_limit(self) -> Duration {
        match self {
            Self::Unclaimed | Self::Claimed => ANSWER_MAX,
            Self::Answered | Self::Demoted => END_MAX,
            Self::Impossible | Self::Ended => Duration::ZERO,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A majority of the old members has identified itself to the member that would take over.
    MajorityAnswers,
    /// Another cluster of the line may take writes.
    Rival(SystemId),
    /// The old cluster has gone on in spite of the claim of this earlier replacement.
    Dismissed(SystemId),
    /// The notes cannot be read, or servers cannot be identified, so there may be a rival.
    Unknown,
    /// Later commits could be had in another way.
    LaterCommits,
    /// Like `LaterCommits`, but the old primary archives them if it answers the claim.
    Unarchived,
    /// WAL or users that belong to the data itself cannot be read.
    Unreplayed,
    /// Commits may be gone, and nothing shows a way to get them.
    Loss,
    /// A warning that rules out "nothing is lost".
    Unproven,
    Notice,
}

/// Each with a text for people.
pub type Findings = Vec<(Kind, String)>;

#[derive(Debug, Clone, Default)]
pub struct Evidence {
    pub findings: Findings,
    pub handover: Handover,
    /// The rivals that were known when this run first tried to write its claims; `None` before that.
    pub claimed_against: Option<BTreeSet<SystemId>>,
    /// From the claim, or else from the first decision, until the reading of this evidence began. The time of the reading must not
    /// count, because the old cluster may answer meanwhile.
    pub waited: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Refuse(String),
    /// Fence the old cluster and the rivals, and decide again.
    WriteClaim,
    Wait,
    Proceed {
        /// The old cluster stays out, and the new one has all its commits.
        is_complete: bool,
        warnings: Findings,
    },
}

impl Request {
    pub fn is_copy(&self) -> bool {
        self.intent == Some(Intent::Copy)
    }

    /// The rule: whether a finding is a reason to refuse. All others are warnings.
    fn is_stopped_by(&self, kind: Kind) -> bool {
        match kind {
            Kind::Unreplayed => !self.accepts_loss,
            _ if self.is_copy() => false,
            Kind::MajorityAnswers => true,
            // A setting can stay in place for a year, so whoever wrote it may never have heard of this cluster.
            Kind::Rival(id) | Kind::Dismissed(id) if self.method == RestoreMethod::RestoreFrom => {
                !self.named.contains(&id)
            }
            Kind::Rival(_) | Kind::Unknown | Kind::LaterCommits | Kind::Unarchived => !self.accepts_loss,
            Kind::Dismissed(_) | Kind::Loss | Kind::Unproven | Kind::Notice => false,
        }
    }

    fn missing_intent(&self) -> String {
        let option = if self.method == RestoreMethod::RestoreFrom { "restore_intent=" } else { "--" };
        format!(
            "say what the new cluster is for: {option}replace to fence the old cluster and take its place, or {option}copy \
             for a drill, which does not affect it"
        )
    }

    /// One consent waives all reasons, so a refusal names all of them, and then the warnings about a loss.
    fn refusal(&self, mut findings: Findings) -> String {
        findings.retain(|(kind, _)| *kind != Kind::Notice);
        findings.sort_by_key(|(kind, _)| (*kind != Kind::MajorityAnswers, !self.is_stopped_by(*kind)));
        let reasons = Vec::from_iter(findings.iter().map(|(_, why)| why.as_str())).join("; also, ");
        if findings.iter().any(|(kind, _)| *kind == Kind::MajorityAnswers) {
            return reasons;
        }
        if self.method != RestoreMethod::RestoreFrom {
            return format!("{reasons}; to go on nevertheless, add --allow-data-loss");
        }

        let mut ids = Vec::new();
        let mut settings = BTreeSet::new();
        for (kind, _) in findings {
            if let Kind::Rival(id) | Kind::Dismissed(id) = kind {
                ids.push(id.to_string());
            } else if self.is_stopped_by(kind) {
                settings.insert("restore_allow_data_loss".to_owned());
            }
        }
        settings.extend((!ids.is_empty()).then(|| format!("restore_fence={}", ids.join(","))));
        format!("{reasons}; to go on nevertheless, set {}", Vec::from_iter(settings).join(" and "))
    }
}

pub fn decide(request: &Request, evidence: Evidence) -> Decision {
    let Evidence { mut findings, handover, claimed_against, waited } = evidence;

    // How far has the handover come? With a target, it is enough that the old cluster has stopped its writes.
    let has_stopped = matches!(handover, Handover::Answered | Handover::Demoted | Handover::Ended);
    let handover =
        if request.is_copy() || (request.has_target && has_stopped) { Handover::Impossible } else { handover };
    let has_ended = handover == Handover::Ended;
    let waits = waited < handover.time_limit() && (handover == Handover::Demoted || !request.accepts_loss);
    if !waits && matches!(handover, Handover::Answered | Handover::Demoted) {
        let why = "the old cluster refuses writes, but its last commits have not arrived; its doctor says why";
        findings.insert(0, (Kind::Unarchived, why.to_owned()));
    }

    // A target takes away what is about later commits, and a recorded end proves that none are outstanding.
    findings.retain(|(kind, _)| !(request.has_target && *kind == Kind::LaterCommits));
    findings.retain(|(kind, _)| !((request.has_target || has_ended) && matches!(kind, Kind::Unarchived | Kind::Loss)));
    let is_harmless = |kind| matches!(kind, Kind::Notice | Kind::Dismissed(_) | Kind::Unreplayed);
    let is_complete = has_ended && findings.iter().all(|(kind, _)| is_harmless(*kind));

    let is_handed_over = is_complete || (waits && handover != Handover::Unclaimed);
    if request.intent.is_none() && !(request.method == RestoreMethod::Promote && is_handed_over) {
        return Decision::Refuse(request.missing_intent());
    }
    let stops = |kind| match (kind, &claimed_against) {
        (Kind::Unarchived, _) if waits => false,
        // A primary that has come back after the claim is about to answer it.
        (Kind::MajorityAnswers, Some(_)) if waits => false,
        // No consent was given for a rival that has appeared since. If both went on, they would fence each other.
        (Kind::Rival(id), Some(known)) if !known.contains(&id) => true,
        _ => request.is_stopped_by(kind),
    };
    if findings.iter().any(|(kind, _)| stops(*kind)) {
        return Decision::Refuse(request.refusal(findings));
    }

    // A claim would keep `demote --cancel` from taking an unfinished demotion back. One that has failed is tried again.
    match (handover, waits) {
        (Handover::Demoted, true) => Decision::Wait,
        (Handover::Unclaimed, true) => Decision::WriteClaim,
        _ if claimed_against.is_none() && !request.is_copy() => Decision::WriteClaim,
        (_, true) => Decision::Wait,
        (_, false) => Decision::Proceed { is_complete, warnings: findings },
    }
}

#[cfg(test)]
mod history_tests;
#[cfg(test)]
mod tests;
