//! Decides what a new cluster is to the one whose data it gets, and whether it may be made now (INV-REPLACED).
//!
//! `restore`, `restore_from`, `promote` and `recover` gather [`Evidence`], and do what [`decide`] says. A handover loses nothing,
//! and begins on either side:
//!
//! ```text
//! --replace   Unasked -> Asked -> Answered -> Ended
//! demote                          Demoted  -> Ended
//! ```

use std::time::Duration;

use understudy_types::Position;

use crate::lifecycle::SuccessorKind;

/// The old primary reads its repository twice within this time.
const ANSWER_MAX: Duration = Duration::from_secs(12);
/// How long a cluster that has stopped its writes gets to archive the rest.
const END_MAX: Duration = Duration::from_secs(30);
/// How often the archive is replayed again before the last step. A cluster that runs may never stop adding to it.
pub const LOOKS_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreMethod {
    Restore,
    RestoreFrom,
    Promote,
    Recover,
}

impl RestoreMethod {
    /// The refusal of an order without an [`Intent`].
    pub fn missing_intent(self) -> String {
        let (replace, copy) = match self {
            Self::RestoreFrom => ("restore_intent=replace", "restore_intent=copy"),
            Self::Restore | Self::Promote | Self::Recover => ("--replace", "--copy"),
        };
        format!(
            "say what the new cluster is for: {replace} to fence the old cluster and take its place, or {copy} for a drill, \
             which does not affect it"
        )
    }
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
#[derive(Debug, Clone, Copy)]
pub struct Order {
    pub method: RestoreMethod,
    /// Only the promotion of a standby that has all commits of a demoted cluster needs none.
    pub intent: Option<Intent>,
    pub accepts_loss: bool,
    /// The operator has chosen where the data ends, so later commits are not wanted.
    pub has_target: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Handover {
    /// No repository leads to the old cluster.
    #[default]
    Impossible,
    Unasked,
    /// The claim of the new cluster is in the repository.
    Asked,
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
            Self::Unasked | Self::Asked => ANSWER_MAX,
            Self::Answered | Self::Demoted => END_MAX,
            Self::Impossible | Self::Ended => Duration::ZERO,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// WAL that may have later commits cannot be used.
    Unreplayed,
    /// Another cluster has replaced the old one, and has run.
    Replaced,
    /// Another cluster has fenced the old one or may have, but is not known to have run.
    Claimed,
    /// An operator has lifted the fence of an earlier attempt with this data.
    Dismissed,
    /// The notes say that later commits may be elsewhere.
    Outdated,
    /// The notes cannot be read, so they may say any of the above.
    Unreadable,
    /// Only timestamps suggest that another cluster has taken over.
    Guess,
    /// The old cluster has stopped its writes or was told to, but its last commits are not known to have arrived.
    Unfinished,
    /// The demotion can still be taken back.
    Revocable,
    /// What the last liveness note, a recorded end, a backup or a growing archive says about the loss.
    LastSeen,
    /// A majority of the old members has identified itself.
    MajorityAnswers,
    /// A majority of their addresses accepts connections, but too few have identified themselves.
    MajorityListens,
    /// No commit depends on it.
    Notice,
}

#[derive(Debug, Clone, Default)]
pub struct Evidence {
    /// Each with a text for people.
    pub findings: Vec<(Kind, String)>,
    pub handover: Handover,
    /// From the claim, or else from the first decision, until the reading of this evidence began. The time of the reading must not
    /// count, because the old cluster may answer meanwhile.
    pub waited: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    Refuse(String),
    /// Write the claim, and decide again.
    Ask,
    Wait,
    GoOn {
        /// What the repository of the old cluster is told; `None` for nothing.
        successor_kind: Option<SuccessorKind>,
        /// The old cluster stays out, and the new one has all its commits.
        is_complete: bool,
        warnings: Vec<(Kind, String)>,
    },
}

impl Order {
    /// Whether the new cluster takes part in a handover.
    pub fn takes_over(self) -> bool {
        !self.has_target
            && match self.method {
                RestoreMethod::Promote => self.intent != Some(Intent::Copy),
                RestoreMethod::Restore | RestoreMethod::RestoreFrom | RestoreMethod::Recover => {
                    self.intent == Some(Intent::Replace)
                }
            }
    }

    fn stops_at(self, kind: Kind) -> bool {
        let needs_consent = match kind {
            Kind::MajorityAnswers => return self.intent != Some(Intent::Copy),
            Kind::MajorityListens => self.intent != Some(Intent::Copy),
            Kind::Unreplayed | Kind::Unfinished => true,
            // The setting may have been left in place since the last disaster, and a server repeats its restore automatically,
            // whereas a repeated command is a new order.
            Kind::Replaced | Kind::Unreadable | Kind::Dismissed if self.method == RestoreMethod::RestoreFrom => {
                self.intent != Some(Intent::Copy)
            }
            // A recovery uses its survivor up, and would make a second primary.
            Kind::Replaced | Kind::Claimed | Kind::Unreadable | Kind::Guess
                if self.method == RestoreMethod::Recover =>
            {
                self.intent != Some(Intent::Copy)
            }
            // Without a target, the restore would only lack the commits of that cluster, and accept writes beside it.
            Kind::Replaced if self.takes_over() => true,
            // A restore can be repeated after its warning, but a promotion uses its standby up.
            Kind::Replaced | Kind::Claimed | Kind::Outdated | Kind::Unreadable | Kind::Guess => {
                self.method == RestoreMethod::Promote && self.takes_over()
            }
            Kind::Dismissed | Kind::Revocable | Kind::LastSeen | Kind::Notice => false,
        };
        needs_consent && !self.accepts_loss
    }
}

/// The finding after [`LOOKS_MAX`] looks that each found more WAL.
pub fn still_growing(end: Position) -> (Kind, String) {
    (Kind::LastSeen, format!("the old cluster is still archiving, and the new one lacks what follows {end}"))
}

pub fn decide(order: Order, evidence: Evidence) -> Verdict {
    let Evidence { mut findings, handover, waited } = evidence;
    let handover = if order.takes_over() { handover } else { Handover::Impossible };
    let has_ended = handover == Handover::Ended;
    let has_time = waited < handover.time_limit();
    let may_answer = !order.accepts_loss && has_time;
    let waits = match handover {
        Handover::Asked | Handover::Answered => may_answer,
        Handover::Demoted => has_time,
        Handover::Impossible | Handover::Unasked | Handover::Ended => false,
    };

    // Notes outrank guesses. While the notes are only awaited, a consent may still waive the guesses.
    let is_guess = |kind: Kind| matches!(kind, Kind::Guess | Kind::LastSeen);
    if has_ended || order.has_target {
        findings.retain(|(kind, _)| !is_guess(*kind));
    } else if !waits && matches!(handover, Handover::Answered | Handover::Demoted) {
        let why = "the old cluster refuses writes, but its last commits have not arrived; its doctor says why";
        findings.insert(0, (Kind::Unfinished, why.to_owned()));
    }

    let is_complete =
        has_ended && findings.iter().all(|(kind, _)| matches!(kind, Kind::Notice | Kind::Dismissed | Kind::Unreplayed));
    if order.intent.is_none() && !is_complete && !waits {
        return Verdict::Refuse(order.method.missing_intent());
    }
    if findings.iter().any(|(kind, _)| order.stops_at(*kind) && !(waits && is_guess(*kind))) {
        return Verdict::Refuse(refusal(order, has_ended, findings));
    }
    if waits {
        return Verdict::Wait;
    }
    if handover == Handover::Unasked && order.intent == Some(Intent::Replace) && may_answer {
        return Verdict::Ask;
    }

    let successor_kind = (order.intent != Some(Intent::Copy)).then_some(SuccessorKind::Replaces);
    Verdict::GoOn { successor_kind, is_complete, warnings: findings }
}

/// One consent waives all findings, so a refusal names all that stop the order, and then those that tell of the loss.
fn refusal(order: Order, has_ended: bool, mut findings: Vec<(Kind, String)>) -> String {
    findings.retain(|(kind, _)| *kind != Kind::Notice);
    findings.sort_by_key(|(kind, _)| (*kind != Kind::MajorityAnswers, !order.stops_at(*kind)));
    let reasons = Vec::from_iter(findings.iter().map(|(_, why)| why.as_str())).join("; also, ");

    let with_consent = Order { accepts_loss: true, ..order };
    if findings.iter().any(|(kind, _)| with_consent.stops_at(*kind)) {
        return reasons;
    }
    let consent = if order.method == RestoreMethod::RestoreFrom {
        "even without the last commits of the old cluster, set restore_allow_data_loss"
    } else if order.takes_over() && !has_ended {
        "even without the last commits of the old cluster, add --allow-data-loss"
    } else {
        "add --allow-data-loss"
    };
    format!("{reasons}; to go on nevertheless, {consent}")
}

#[cfg(test)]
mod tests;
