//! Commands: how the cluster state changes.
//!
//! A command is an entry of the Raft log. [`apply()`] runs in the Raft state machine of every node, also when the log
//! is replayed, so it never fails, and must not assert on the command or the stored state. A command that does not fit
//! the state is rejected with a reason and changes nothing. Most commands carry the generation that they were planned
//! against, so that a stale or repeated command is rejected.
//!
//! The proposer checks more than [`apply()`] can, because the state does not show which nodes have sealed and which WAL
//! they have. The checks in [`apply()`] prevent two correct proposers from contradicting each other, and keep the state
//! consistent.
//!
//! | command | applied only |
//! |---|---|
//! | Bootstrap | once |
//! | BeginElection | for the timeline after the current one, while no election is in progress; to overtake a stray seal, for one that skips a timeline, even during an election; only an eligible member can be preferred |
//! | SteerElection | for the election in progress; only an eligible member can be preferred |
//! | Promote | for the timeline of the election in progress and an eligible member, with `safe_lsn <= switch_lsn` |
//! | SetSync | for the primary of the current timeline, while no election is in progress (INV-DURABLE) |
//! | Configure | if every change is valid and the resulting settings fit together |
//! | ClearDamage | for a node that is neither on the sync list nor the primary, while no election is in progress |
//! | ReplaceMember | as ClearDamage or for a non-voter, while no other node is joining, by a node that never was a member |
//! | AddMember | while no other membership change or election is in progress, with a new id, name and address; no voter beside a synchronous spare |
//! | RemoveMember | while no other node is joining and no election is in progress, if the others can go on without the node |
//! | DropMember | for the leaving node, as ClearDamage, or if it stays as a synchronous spare |
//! | FinishRemoval | after DropMember |
//! | SetVote | giving a vote as AddMember, taking it as RemoveMember; not for a witness |
//! | BeginSwap | with a sole voter, for a non-voter that can be promoted |
//! | EndSwap | during a swap, while no election is in progress |
//! | AdmitName | unless the member with this name is being removed |
//! | SetAddress | if no other member has the address |
//! | Retag | if a member stays eligible; `no_sync` only off the sync list |
//! | AddVoter | for the joining node, before it is a voter, while no election is in progress |
//! | FinishJoin | for the joining node, once it is a voter, while no election is in progress |
//! | Schedule | for an eligible member, or to schedule nothing |
//! | RecordOutage | once for each timeline |
//! | RecordVerification | to the generation that it was planned against |
//! | Reseed | for a member, while no election is in progress |
//! | CancelReseed, SetDemotion, SetManaged, PinKey | to the generation that it was planned against |
//! | ChangeAccess | to the revision of the users that it was planned against, if an admin remains |
//! | At | like the command that it wraps |
//! | RaiseVersion | to a higher version |
//!
//! ReplaceMember, RemoveMember and the taking of a vote cancel an earlier removal, unless its DropMember was applied already.
//!
//! Members may run different binaries. An older binary cannot decode a new command and rejects a new setting, so both
//! are proposed only when the cluster version allows it ([`Command::check_version`]). For the same reason, a change of
//! how [`apply()`] treats an existing command must depend on [`crate::state::ClusterState::version`], for ever (`state/replay.rs`).

mod apply;
mod members;
mod rejection;
mod versions;
mod votes;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use understudy_types::{
    ClusterVersion, Generation, Incarnation, Lsn, NodeId, NodeName, SegmentSize, SystemId, TimelineId,
};

pub use self::apply::apply;
pub(crate) use self::apply::{still_counted, still_needed};
pub use self::rejection::{Rejection, StillCounted};
use crate::access::{Access, Change, Secret};
use crate::lifecycle::{Demotion, Predecessor};
use crate::members::verification::Verification;
use crate::settings::for_log;
use crate::state::rewind::Rewind;
use crate::state::{HistoryEntry, Member, MemberKind, PinnedKey, ScheduledSwitchover, Settings, SyncList, Tags};

/// An entry of the Raft log. `generation` is the generation of the cluster state that the command was planned against.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "commands are rare, and few are in memory")]
pub enum Command {
    /// The first command of a cluster.
    Bootstrap {
        /// Chosen at random by the proposer.
        system_id: SystemId,
        members: BTreeMap<NodeId, Member>,
        /// The size of the WAL segments on every node.
        segment_size: SegmentSize,
        settings: Settings,
        /// The newest version that all members support.
        #[serde(default)]
        version: ClusterVersion,
        /// Set if the members start with data of an earlier cluster.
        #[serde(default)]
        origin: Option<Box<Origin>>,
        /// Set if the cluster is created with an admin. The users in `access` replace those of `origin`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        access: Option<Box<Access>>,
    },
    /// Starts an election. It ends with a Promote, unless an election above a stray seal replaces it.
    BeginElection {
        generation: Generation,
        timeline: TimelineId,
        /// Why the election begins. The timeline history shows this text.
        reason: String,
        /// See [`crate::state::Election::preferred`].
        #[serde(default)]
        preferred: Option<NodeId>,
    },
    /// An operator changes the preferred node of the election in progress, or whether a loss of commits is accepted.
    SteerElection {
        generation: Generation,
        timeline: TimelineId,
        /// See [`crate::state::Election::preferred`].
        preferred: Option<NodeId>,
        /// See [`crate::state::Election::loss_accepted`].
        loss_accepted: bool,
    },
    /// Ends the election: a node becomes the primary of the new timeline.
    Promote {
        generation: Generation,
        timeline: TimelineId,
        node: NodeId,
        /// Only this process of `node` may open the timeline (INV-ONE-PRIMARY).
        incarnation: Incarnation,
        /// S: where the new timeline begins.
        switch_lsn: Lsn,
        /// F: the highest LSN that may have been acknowledged.
        safe_lsn: Lsn,
        /// The sync list of the new timeline: the other nodes that have all WAL up to F.
        sync: SyncList,
        /// Unix time in milliseconds. Only displayed.
        time_ms: i64,
        /// Acknowledged commits may be missing; see [`crate::state::Election::loss_accepted`].
        #[serde(default)]
        is_lossy: bool,
    },
    /// The primary changes the sync-standby list.
    SetSync {
        generation: Generation,
        /// The timeline that the proposer opened.
        timeline: TimelineId,
        sync: SyncList,
        /// For each member of the list, the damage epoch under which it acknowledged.
        damage_epochs: BTreeMap<NodeId, u64>,
    },
    /// A damaged node asks to count again. The command is rejected for a node on the sync list, and also for the
    /// primary, because the primary's seal alone allows a promotion.
    ClearDamage {
        generation: Generation,
        node: NodeId,
        /// How often the node was marked as damaged.
        damage_epoch: u64,
    },
    /// A new node takes over the name of a node that lost its data directory. The old node stops being a voter with
    /// this command; the new one becomes a voter with AddVoter.
    ReplaceMember {
        generation: Generation,
        /// The node whose data is lost.
        old: NodeId,
        new: NodeId,
        /// `host:port` at which other nodes reach the new node.
        address: String,
        #[serde(flatten)]
        tags: Tags,
    },
    /// A new node becomes a member without a vote. AddVoter makes the node a voter later.
    AddMember {
        generation: Generation,
        node: NodeId,
        name: NodeName,
        /// `host:port` at which other nodes reach the new node.
        address: String,
        #[serde(flatten)]
        kind: MemberKind,
        #[serde(flatten)]
        tags: Tags,
    },
    /// An operator removes a member. The primary then takes the member off the sync list, and DropMember follows.
    RemoveMember { generation: Generation, node: NodeId },
    /// An operator gives a non-voter a vote, or takes the vote from a standby. The steps of a join or of a removal follow.
    SetVote { generation: Generation, node: NodeId, votes: bool },
    /// The primary, which is the sole voter, gives a vote to the spare to which it is going to switch over.
    BeginSwap { generation: Generation, spare: NodeId },
    /// Takes the vote of the node that is not the primary, whether the switchover has happened or not.
    EndSwap { generation: Generation },
    /// The leaving node stops being a voter, and also a member unless it stays. Proposed by the Raft leader only: see
    /// [`crate::members::membership`].
    DropMember { generation: Generation, node: NodeId },
    /// Ends a removal: the primary now uses the voters without `node`, so the next membership change may begin.
    /// Proposed by the Raft leader only: see [`crate::members::membership`].
    FinishRemoval { generation: Generation, node: NodeId },
    /// An operator lets a new node join under the name of a removed member. For any other name, the command has no
    /// effect.
    AdmitName { generation: Generation, name: NodeName },
    /// A member has moved: other nodes now reach the member at `address`, which is `host:port`.
    SetAddress { generation: Generation, node: NodeId, address: String },
    /// Changes the tags of a member that was restarted with other tags. Proposed by that member only.
    Retag {
        generation: Generation,
        node: NodeId,
        /// The new tags. A node on the sync list cannot get `no_sync` at once: the node first reports `no_sync` in its
        /// heartbeats, and the primary removes it from the list.
        #[serde(flatten)]
        tags: Tags,
    },
    /// The joining node becomes a voter. Proposed by the Raft leader only: see [`crate::members::membership`].
    AddVoter { generation: Generation, node: NodeId },
    /// Ends a join: the primary now uses the voters with `node`, so the next membership change may begin. Proposed by
    /// the Raft leader only: see [`crate::members::membership`].
    FinishJoin { generation: Generation, node: NodeId },
    /// Schedules a switchover, or clears the schedule because the switchover begins or is cancelled.
    Schedule {
        generation: Generation,
        switchover: Option<ScheduledSwitchover>,
        /// What has happened, for the log of decisions.
        event: String,
    },
    /// Records how long writes were unavailable before a timeline was opened. Only displayed.
    RecordOutage {
        timeline: TimelineId,
        /// The time from when the old primary was last known to be healthy to the first acknowledgement of the new one.
        outage_ms: u64,
    },
    /// Records the result after the primary has compared the data of the members.
    RecordVerification { generation: Generation, result: Verification },
    /// An operator orders a member to copy the data of one of `sources`; see [`crate::members::reseed`].
    Reseed { generation: Generation, node: NodeId, sources: BTreeSet<NodeId> },
    /// An operator cancels the order that a Reseed has given.
    CancelReseed { generation: Generation },
    /// An operator demotes the cluster or cancels the demotion, or the primary records where the demoted cluster's
    /// commits end.
    SetDemotion { generation: Generation, demotion: Option<Demotion> },
    /// An operator changes settings. The primary then adapts the sync list through SetSync.
    Configure {
        generation: Generation,
        /// The new values by the name of their setting. [`crate::settings::Setting::set`] parses them.
        changes: BTreeMap<String, String>,
    },
    /// Changes entries of [`crate::state::ClusterState::managed`]. An empty text removes its entry.
    SetManaged { generation: Generation, entries: BTreeMap<String, String> },
    /// Pins the encryption key of the repository. The primary has verified the key, or has found another wrapping of
    /// the key that is pinned already.
    PinKey { generation: Generation, key: PinnedKey },
    /// An admin changes users, roles or host rules.
    ChangeAccess {
        /// The [`Access::revision`] against which the author was checked.
        revision: u64,
        change: Change,
        /// Who makes the change, for the log of decisions.
        author: String,
        /// A random secret, which becomes the key for tokens if the cluster has none yet.
        token_key: Secret,
    },
    /// Wraps another command with the time at which it was proposed, for the log of decisions ([`crate::state::event`]).
    At {
        /// Unix time in milliseconds. Only displayed.
        time_ms: i64,
        command: Box<Command>,
    },
    /// Raises the cluster version to one that every member supports. Proposed by the Raft leader only: see
    /// [`crate::failover::plan`].
    RaiseVersion { generation: Generation, version: ClusterVersion },
}

/// Where the data of a new cluster comes from, for example from a backup of an earlier cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The timelines of the earlier cluster, up to the end of the data.
    pub history: Vec<HistoryEntry>,
    /// The reason that the timeline history shows for the first timeline of the new cluster.
    pub reason: String,
    /// The members of the earlier cluster, if they are known. They can never join the new one.
    #[serde(default)]
    pub former_members: BTreeMap<NodeId, NodeName>,
    /// The users of the earlier cluster, with a new key for tokens.
    #[serde(default, skip_serializing_if = "Access::is_unused")]
    pub access: Access,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
    /// See [`crate::state::ClusterState::awaited_standbys`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_standbys: BTreeSet<NodeName>,
}

impl Command {
    /// Replaces the shell commands in settings with text that is safe to log.
    fn hide_shell_commands(&mut self) {
        if let Self::Bootstrap { settings, .. } = self {
            settings.archive_command = for_log("archive_command", &settings.archive_command).to_owned();
        } else if let Self::Configure { changes, .. } = self {
            for (name, value) in changes {
                *value = for_log(name, value).to_owned();
            }
        }
    }
}

/// Formats a command for logs: like `Debug`, but without the shell commands in settings, which may contain passwords.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The time of the command is left out, because a log line has its own.
        if let Self::At { command, .. } = self {
            return fmt::Display::fmt(command, f);
        }

        let mut redacted = self.clone();
        redacted.hide_shell_commands();
        fmt::Debug::fmt(&redacted, f)
    }
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The state changed and now has this generation.
    Applied { generation: Generation },
    /// The state did not change.
    Rejected { reason: Rejection },
}
