//! The reasons why a command is rejected.

use serde::{Deserialize, Serialize};
use understudy_types::{
    ClusterVersion, Generation, Lsn, NodeId, NodeName, SystemId, TimelineHistoryError, TimelineId, limits,
};

use crate::access::ChangeError;
use crate::settings::SettingError;
use crate::state::ClusterState;

/// Why a command was rejected. The proposer should read the current state and plan again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    #[error("the cluster is already bootstrapped (system {system_id})")]
    AlreadyBootstrapped { system_id: SystemId },
    #[error(transparent)]
    Access(ChangeError),
    #[error("the cluster is not bootstrapped yet")]
    NotBootstrapped,
    #[error("the archive of a demoted cluster cannot move; first take the demotion back with demote --cancel")]
    Demoted,
    #[error("cannot bootstrap: {why}")]
    BadBootstrap { why: String },
    #[error("planned against generation {planned}, but the cluster state is at generation {present}; plan again")]
    Stale { planned: Generation, present: Generation },
    #[error("cannot begin an election for timeline {asked}: the current timeline is {present}, the next one is {next}")]
    NotTheNextTimeline { asked: TimelineId, present: TimelineId, next: TimelineId },
    #[error("an election for timeline {election} is in progress; wait until it ends")]
    ElectionOpen { election: TimelineId },
    #[error("cannot decide an election for timeline {asked}: {}", match .open { Some(t) => format!("the election in progress is for timeline {t}"), None => "no election is in progress".to_owned() })]
    NoSuchElection {
        asked: TimelineId,
        /// The timeline of the election in progress.
        open: Option<TimelineId>,
    },
    #[error("node {node} is not a member of the cluster")]
    NotAMember { node: NodeId },
    #[error("{name} cannot be promoted: it {}", if *.witness { "is a witness" } else { "has failover_priority 0" })]
    NotEligible {
        name: NodeName,
        /// If false, the reason is failover_priority 0.
        witness: bool,
    },
    #[error("{name} cannot be promoted: it is a non-voter")]
    NonVoter { name: NodeName },
    /// F must not be above S.
    #[error(
        "cannot promote: WAL up to {safe_lsn} may have been acknowledged, but the timeline would begin at {switch_lsn}"
    )]
    SafeBeyondSwitch {
        /// F.
        safe_lsn: Lsn,
        /// S.
        switch_lsn: Lsn,
    },
    /// The switch does not continue the timeline history.
    #[error("cannot promote: {0}")]
    BadSwitch(String),
    #[error("the sync list was proposed on timeline {asked}, but the current timeline is {present}")]
    NotThePresentTimeline { asked: TimelineId, present: TimelineId },
    #[error("{name} cannot be on the sync list: it is {why}")]
    NotForTheSyncList { name: NodeName, why: SyncListExclusion },
    /// Only in mode `required` the list may be shorter than `acks`.
    #[error("the sync list requires {acks} acknowledgements, but its member count is {members}")]
    TooManyAcks { acks: u32, members: usize },
    /// An acknowledgement from before the damage does not count.
    #[error(
        "{name} cannot join the sync list: its acknowledgement is from damage epoch {acknowledged}, but its WAL \
         was damaged later (epoch {recorded})"
    )]
    AcknowledgedBeforeDamage {
        name: NodeName,
        /// The damage epoch in the command.
        acknowledged: u64,
        /// The damage epoch in the state.
        recorded: u64,
    },
    #[error("no setting was changed: {}", joined(.errors))]
    BadSettings { errors: Vec<SettingError> },
    #[error("the damage of {name} cannot be cleared while it is {why}")]
    StillCounted { name: NodeName, why: StillCounted },
    #[error("{name} cannot be replaced while it is {why}")]
    StillNeeded { name: NodeName, why: StillCounted },
    /// SetSync has to remove the node from the list first.
    #[error("{name} cannot be tagged no_sync while it is on the sync list")]
    StillListed { name: NodeName },
    #[error("{name} cannot leave the voters: no other member can be promoted")]
    LastCandidate { name: NodeName },
    #[error("{name} cannot have failover_priority 0 or a delay: no other member can be promoted")]
    NobodyEligible { name: NodeName },
    /// Voters change one at a time.
    #[error("{name} is joining; the next change can follow when it has joined")]
    Joining { name: NodeName },
    #[error("{name} is being removed; wait until this has ended")]
    Leaving { name: String },
    #[error("{name} is giving up its vote; wait until this has ended")]
    LosingVote { name: String },
    #[error("the primary and its spare are swapping their roles; wait until this has ended")]
    Swapping,
    #[error("the roles cannot be swapped: {why}")]
    CannotSwap { why: String },
    #[error(
        "with a second voter, commits would no longer wait for the spare {name}; first run `members set-vote {name} yes`, or take \
         it out of synchronous_standby_names"
    )]
    SyncSpare { name: NodeName },
    #[error(
        "commits need {acks} standbys, but no other spare counts once {name} votes; first lower the number in \
         synchronous_standby_names to 1"
    )]
    OtherSparesNeeded { name: NodeName, acks: u32 },
    #[error("{name} is a witness, and has nothing but its vote; remove it instead")]
    WitnessMustVote { name: NodeName },
    #[error("{name} is the primary, so it cannot leave the voters; first make a switchover")]
    PrimaryCannotLeave { name: NodeName },
    #[error(
        "with sync_mode = required, commits need {acks} standbys, so {name} cannot leave the voters; add another node first"
    )]
    StandbyNeeded { name: NodeName, acks: u32 },
    #[error("node {node} is not being removed")]
    NotLeaving { node: NodeId },
    #[error("{address} is the address of {name}")]
    AddressTaken { name: NodeName, address: String },
    #[error(
        "{name} is already a member, at {address}; choose another name and address, or if its data is lost, use \
         `members replace {name}` (with --peer-address, if its address has changed)"
    )]
    MemberExists { name: NodeName, address: String },
    #[error("the cluster has {} members, which is the limit", limits::MEMBERS_MAX)]
    ClusterFull,
    /// A node id is never used again.
    #[error("node {node} is or was a member of the cluster; start it with an empty data directory")]
    NotANewNode { node: NodeId },
    #[error("node {node} is not joining")]
    NotJoining { node: NodeId },
    #[error("the outage before timeline {timeline} is already recorded, or there is no such timeline")]
    NoOutageToRecord { timeline: TimelineId },
    #[error("the cluster already has version {present}")]
    VersionNotHigher { present: ClusterVersion },
}

fn joined(errors: &[SettingError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Why a node cannot be on the sync list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SyncListExclusion {
    Witness,
    NonVoter,
    NoSync,
    /// The primary's own flush is always required.
    ThePrimary,
}

impl std::fmt::Display for SyncListExclusion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Witness => "a witness",
            Self::NonVoter => "a non-voter",
            Self::NoSync => "tagged no_sync",
            Self::ThePrimary => "the primary",
        })
    }
}

/// Why the WAL of a node is still relied on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StillCounted {
    /// SetSync has to remove the node from the list first.
    OnTheSyncList,
    /// The seal of the primary alone allows the next promotion.
    AsThePrimary,
}

impl std::fmt::Display for StillCounted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::OnTheSyncList => "on the sync list",
            Self::AsThePrimary => "the primary of the current timeline",
        })
    }
}

impl Rejection {
    /// Another change has to wait for `node`, which is leaving the voters.
    pub(crate) fn leaving(state: &ClusterState, node: NodeId) -> Self {
        let name = state.name_of(node);
        if state.leaving_stays { Self::LosingVote { name } } else { Self::Leaving { name } }
    }

    pub(super) fn too_many_members(count: usize) -> Self {
        Self::BadBootstrap { why: format!("{count} members, at most {} are allowed", limits::MEMBERS_MAX) }
    }
}

impl From<TimelineHistoryError> for Rejection {
    fn from(error: TimelineHistoryError) -> Self {
        Self::BadSwitch(error.to_string())
    }
}
