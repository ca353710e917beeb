//! The cluster state, on which all nodes agree through Raft. An example of its changes:
//!
//! | generation | what happened | timeline | primary | election | sync list |
//! |---|---|---|---|---|---|
//! | 1 | Bootstrap | 0 | none | none | {} |
//! | 2 | BeginElection 1 | 0 | none | 1 | {} |
//! | 3 | Promote a to 1 | 1 | a | none | {b, c}, 1 ack |
//! | 4 | BeginElection 2: a crashed | 1 | a | 2 | {b, c}, 1 ack |
//! | 5 | Promote b to 2 | 2 | b | none | {c}, 1 ack |
//! | 6 | SetSync: a streams again | 2 | b | none | {a, c}, 1 ack |

pub mod command;
pub mod event;
mod member_kind;
mod pinned_key;
pub(crate) mod replay;
pub mod rewind;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::access::{self, Access};
use crate::health::observation::NodeReport;
use crate::lifecycle::{Demotion, Predecessor};
use crate::members::reseed::Reseed;
use crate::members::sources::SuspectBackups;
use crate::members::verification::Verification;
pub use crate::settings::Settings;
use crate::state::event::Event;
pub use crate::state::member_kind::MemberKind;
pub use crate::state::pinned_key::PinnedKey;
use crate::state::rewind::Rewind;
use serde::{Deserialize, Serialize};
use understudy_types::{
    ClusterVersion, DurabilityLevel, Generation, Incarnation, Lsn, NodeId, NodeName, SegmentSize, SyncMode, SystemId,
    TimelineHistory, TimelineHistoryError, TimelineId, TimelineSwitch,
};

/// The state that results from applying the Raft log. It is the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterState {
    /// Zero before the cluster is bootstrapped. It never changes afterwards.
    pub system_id: SystemId,
    /// The version of the state. Every applied command increments it, and a command that was planned against another one is
    /// rejected.
    pub generation: Generation,
    /// What the nodes may write; see [`understudy_types::Feature`]. It never goes back.
    #[serde(default)]
    pub version: ClusterVersion,
    /// Invariant: names and addresses are unique, and no id is in `former_members`. The voters change by one at a time, and only
    /// while there is no election (INV-LINEAR).
    pub members: BTreeMap<NodeId, Member>,
    /// The size of WAL segments on every node. `None` before the bootstrap.
    pub segment_size: Option<SegmentSize>,
    /// Every promotion, in the order of the timelines.
    ///
    /// Invariant: entries are only appended, each timeline begins on the one before it, and only one process is ever promoted to it
    /// (INV-ONE-PRIMARY).
    pub history: Vec<HistoryEntry>,
    /// Set during an election, from BeginElection to Promote.
    ///
    /// Invariant: its timeline is above all in `history`. Meanwhile `sync` does not change.
    pub election: Option<Election>,
    /// The sync-standby list.
    ///
    /// Invariant: outside mode `async`, each acknowledged commit is on the primary, and on `acks` of these members, or on all if they
    /// are fewer (INV-DURABLE). The primary and witnesses are never on it, and a non-voter only as a [spare](crate::sync::spare).
    pub sync: SyncList,
    pub settings: Settings,
    /// The damage epoch of each node when its damage was last cleared. Acknowledgements from a smaller damage epoch do
    /// not put the node on the sync list.
    pub damage_epochs: BTreeMap<NodeId, u64>,
    /// The generation of the last change of the voters; zero if they have not changed since the bootstrap. A voter
    /// confirms only a primary that uses the same voters.
    #[serde(default)]
    pub voters_generation: Generation,
    /// The member that is becoming a voter (see [`crate::members::membership`]). No other member can be added or replaced until it
    /// has joined.
    #[serde(default)]
    pub joining: Option<NodeId>,
    /// The same as `joining`, if that member makes the cluster larger: it is no replacement, and was not awaited. No command is
    /// accepted or rejected by this field, so 0.7.0 may ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newcomer: Option<NodeId>,
    /// The member that is leaving the voters (see [`crate::members::membership`]). No other voter can be added until this has
    /// ended, and a repair cancels it.
    #[serde(default)]
    pub leaving: Option<NodeId>,
    /// Whether `leaving` stays as a non-voter. Otherwise it is removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving_stays: bool,
    /// A sole voter and its spare swap their roles. Meanwhile both vote, and no other change of the voters begins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_swapping: bool,
    /// Replaced and removed nodes with their former names. Their ids cannot join again.
    #[serde(default)]
    pub former_members: BTreeMap<NodeId, NodeName>,
    /// The names of removed members under which a new node may add itself, once.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub admitted_names: BTreeSet<NodeName>,
    /// The initial members that a restored cluster has not added yet. Commits wait as if they were members
    /// ([`crate::sync::StandbysNeeded`]). No command is accepted or rejected by this field, so 0.7.0 may ignore it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub awaited_standbys: BTreeSet<NodeName>,
    /// The primary carries it out at its time.
    #[serde(default)]
    pub scheduled_switchover: Option<ScheduledSwitchover>,
    /// `None` before the data of the members was first compared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reseed: Option<Reseed>,
    #[serde(default, rename = "backup_doubts", skip_serializing_if = "SuspectBackups::is_empty")]
    pub suspect_backups: SuspectBackups,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demotion: Option<Demotion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
    /// What the files of `understudy apply` have set, by table of the file. Only that command reads the texts.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub managed: BTreeMap<String, String>,
    /// Stays while `archive_url` is empty; see [`ClusterState::archive_key`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_key: Option<PinnedKey>,
    /// The last decisions, oldest first. Only displayed.
    #[serde(default)]
    pub events: VecDeque<Event>,
    /// For how long no commit could be acknowledged before each timeline was opened, in milliseconds. Only displayed.
    /// Unknown outages are missing.
    #[serde(default)]
    pub outages_ms: BTreeMap<TimelineId, u64>,
    #[serde(default, with = "access::shared", skip_serializing_if = "access::shared::is_default")]
    pub access: Arc<Access>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Unique among the members, ignoring case.
    pub name: NodeName,
    /// `host:port` at which other nodes reach it.
    pub address: String,
    /// Whether majorities count the member now. False for a non-voter, and for a member that is still joining.
    pub voter: bool,
    #[serde(flatten)]
    pub kind: MemberKind,
    #[serde(flatten)]
    pub tags: Tags,
}

/// Settings of a member's own server that the cluster goes by.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Tags {
    /// A higher priority is preferred in an election. A member with priority zero is never promoted.
    pub failover_priority: u32,
    /// Whether the member is kept off the sync list.
    pub no_sync: bool,
    /// `host:port` at which clients reach the member.
    #[serde(default)]
    pub client_address: String,
    /// The data centre or zone in which the member runs; empty if unknown.
    #[serde(default)]
    pub site: String,
    /// The standby from which the member prefers to stream ([`crate::members::cascade`]). Only set together with `no_sync`.
    #[serde(default)]
    pub upstream: Option<NodeName>,
    /// `recovery_min_apply_delay`; see [`ClusterState::is_delayed`]. Only set together with `no_sync`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub apply_delay_ms: u64,
    /// The URL at which the member serves etcd's API; empty if it does not.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub etcd_url: String,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Tags {
    /// The delay of a standby that has these tags in the cluster state, and `own` in its configuration. A delay begins only when the
    /// cluster knows of it. It grows at once, so that a restart with a longer delay applies nothing by the shorter one.
    pub fn apply_delay_with(&self, own: &Self) -> Duration {
        Duration::from_millis(if self.apply_delay_ms == 0 { 0 } else { self.apply_delay_ms.max(own.apply_delay_ms) })
    }
}

impl Member {
    /// Whether an election may choose the member although nobody has asked for it.
    pub fn is_eligible(&self) -> bool {
        self.can_be_promoted() && self.tags.apply_delay_ms == 0
    }

    pub fn can_be_promoted(&self) -> bool {
        self.kind.is_relied_on() && self.tags.failover_priority > 0
    }

    /// Whether its configuration lets commits wait for the member. For a non-voter, see [`ClusterState::is_sync_spare`].
    pub fn may_be_sync_standby(&self) -> bool {
        self.kind.is_relied_on() && !self.tags.no_sync
    }
}

/// A promotion.
#[derive(Debug, Clone, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The new timeline, its parent and its beginning (S).
    pub switch: TimelineSwitch,
    /// F: the highest LSN that may have been acknowledged on earlier timelines.
    pub safe_lsn: Lsn,
    pub node: NodeId,
    /// Only this process of `node` may open the timeline (INV-ONE-PRIMARY).
    pub incarnation: Incarnation,
    /// The reason for the election.
    pub reason: String,
    /// Unix time of the promotion in milliseconds. Only displayed.
    pub time_ms: i64,
    /// Earlier releases leave it out, so use [`HistoryEntry::rewind()`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
}

/// An entry stays the same if an earlier release has copied it without `rewind`.
impl PartialEq for HistoryEntry {
    fn eq(&self, other: &Self) -> bool {
        let key = |it: &Self| (it.switch, it.safe_lsn, it.node, it.incarnation, it.time_ms);
        key(self) == key(other) && self.reason == other.reason
    }
}

impl HistoryEntry {
    pub fn rewind(&self) -> Option<Rewind> {
        Rewind::of(self.rewind.as_ref(), &self.reason)
    }

    /// See [`Rewind::parent`].
    pub fn parent_cluster(&self) -> Option<SystemId> {
        self.rewind()?.parent
    }
}

/// An election in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Election {
    /// The timeline that the winner will open.
    pub timeline: TimelineId,
    pub reason: String,
    /// The node that should be the next primary. If it cannot, the old primary is preferred.
    #[serde(default)]
    pub preferred: Option<NodeId>,
    /// An operator accepts that acknowledged commits are lost, because no node that has them comes back.
    #[serde(default)]
    pub loss_accepted: bool,
    /// Set for the first timeline of a cluster that starts with data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
}

/// A switchover that an operator has scheduled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledSwitchover {
    /// Unix time in milliseconds.
    pub at_ms: i64,
    /// The next primary; `None` for the best standby.
    pub to: Option<NodeId>,
}

/// The standbys that must flush a commit before it is acknowledged at level `on`. They may therefore be promoted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SyncList {
    /// The value of `sync_mode` when the list was made, except that a list with fewer members than `acks` is always `required`.
    pub mode: SyncMode,
    /// The sync standbys, without the primary.
    pub members: BTreeSet<NodeId>,
    /// How many of `members` must acknowledge. Zero: only the primary is eligible, or the mode is `async`.
    pub acks: u32,
}

impl ClusterState {
    pub fn is_bootstrapped(&self) -> bool {
        self.system_id != SystemId::default()
    }

    /// The name of `node`, or `node` and its id if it never was a member.
    pub fn name_of(&self, node: NodeId) -> String {
        let name = self.members.get(&node).map(|member| &member.name).or_else(|| self.former_members.get(&node));
        name.map_or_else(|| format!("node {node}"), ToString::to_string)
    }

    /// The names of `nodes`, sorted.
    pub fn names_of(&self, nodes: &BTreeSet<NodeId>) -> Vec<String> {
        let mut names: Vec<String> = nodes.iter().map(|node| self.name_of(*node)).collect();
        names.sort_unstable();
        names
    }

    pub fn member_named(&self, name: &NodeName) -> Option<NodeId> {
        self.members.iter().find(|(_, member)| member.name == *name).map(|(id, _)| *id)
    }

    /// Whether the member with this name was removed, and the name has not been admitted since.
    pub fn is_removed_name(&self, name: &NodeName) -> bool {
        self.member_named(name).is_none()
            && !self.admitted_names.contains(name)
            && self.former_members.values().any(|former| former == name)
    }

    /// `host:port` at which other nodes reach a member.
    pub fn address_of(&self, node: NodeId) -> Option<String> {
        self.members.get(&node).map(|member| member.address.clone())
    }

    /// The current timeline; zero before the first promotion.
    pub fn timeline(&self) -> TimelineId {
        self.history.last().map_or(TimelineId::NONE, |entry| entry.switch.timeline)
    }

    /// Where the data of a new cluster comes from, while its first own timeline is in its election.
    pub fn pending_rewind(&self) -> Option<Rewind> {
        self.election.as_ref().and_then(|election| Rewind::of(election.rewind.as_ref(), &election.reason))
    }

    /// The clusters whose data this one continues, oldest first.
    pub fn ancestors(&self) -> impl Iterator<Item = SystemId> {
        self.history.iter().filter_map(HistoryEntry::rewind).chain(self.pending_rewind()).filter_map(|it| it.parent)
    }

    /// The ancestors whose logical slots go on in this cluster, because only takeovers lie in between.
    pub fn slot_ancestors(&self) -> Vec<SystemId> {
        let rewinds = self.history.iter().filter_map(HistoryEntry::rewind).chain(self.pending_rewind());
        let births = rewinds.filter(|rewind| rewind.parent.is_some()).rev();
        births.take_while(|rewind| rewind.keeps_slots).filter_map(|rewind| rewind.parent).collect()
    }

    /// The last promotion. During an election, the primary may already be down.
    pub fn primary(&self) -> Option<&HistoryEntry> {
        self.history.last()
    }

    /// The last process that took over from its own node, or else the first primary. A failover to another node does not
    /// change it. It differs between a cluster and a copy of its disks, once the copied primary has taken over.
    pub fn last_restarted_primary(&self) -> Option<Incarnation> {
        let restart = self.history.windows(2).rfind(|pair| pair[0].node == pair[1].node);
        restart.map(|pair| &pair[1]).or(self.history.first()).map(|entry| entry.incarnation)
    }

    /// Where `node` runs; empty if unknown.
    pub fn site_of(&self, node: NodeId) -> &str {
        self.members.get(&node).map_or("", |member| &member.tags.site)
    }

    /// Whether `node` is known to run on the site of the last primary.
    pub fn is_on_primary_site(&self, node: NodeId) -> bool {
        let site = self.primary().map_or("", |primary| self.site_of(primary.node));
        !site.is_empty() && site.eq_ignore_ascii_case(self.site_of(node))
    }

    /// Whether `node` shows old data on purpose. The last primary does not, whatever its tags say.
    pub fn is_delayed(&self, node: NodeId) -> bool {
        let has_delay = self.members.get(&node).is_some_and(|member| member.tags.apply_delay_ms > 0);
        has_delay && self.primary().is_none_or(|primary| primary.node != node)
    }

    /// The timeline history, for comparing positions. Commands that would make it invalid are rejected.
    pub fn timeline_history(&self) -> TimelineHistory {
        timeline_history(&self.history).expect("the cluster state's history continues")
    }

    /// The members that vote now. Every promotion and confirmation needs a majority of them.
    pub fn present_voters(&self) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, member)| member.voter).map(|(id, _)| *id).collect()
    }

    /// Counts the present voters for which `holds` is true, for example those that run.
    pub fn count_voters(&self, holds: impl Fn(NodeId) -> bool) -> VoterCount {
        let (found, missing): (Vec<NodeId>, Vec<NodeId>) =
            self.present_voters().into_iter().partition(|voter| holds(*voter));
        VoterCount { found: found.len(), missing }
    }

    /// Whether `holds` is true for a majority of the present voters.
    pub fn has_majority(&self, holds: impl Fn(NodeId) -> bool) -> bool {
        self.count_voters(holds).is_majority()
    }

    /// Whether an election may go by the WAL of `node`, of which `report` tells.
    pub fn counts_wal_of(&self, node: NodeId, report: &NodeReport) -> bool {
        self.members.get(&node).is_some_and(|member| member.kind.has_data()) && report.has_usable_wal()
    }

    /// The present voters, and the members that get a vote when they have joined.
    pub fn present_and_future_voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter(|(_, member)| member.kind.gets_vote()).map(|(id, _)| *id)
    }

    /// Whether one member has the only vote, and no other is about to get one.
    pub fn has_sole_voter(&self) -> bool {
        self.present_and_future_voters().count() == 1
    }

    /// The node that is leaving the voters, until DropMember has taken its vote.
    pub fn next_to_drop(&self) -> Option<NodeId> {
        self.leaving.filter(|node| self.members.get(node).is_some_and(|member| member.kind.gets_vote()))
    }

    /// Whether `node` is a member that neither has a vote nor is about to get one.
    pub fn is_non_voter(&self, node: NodeId) -> bool {
        self.members.get(&node).is_some_and(|member| !member.kind.gets_vote())
    }

    /// A digest of the processes that have opened the timelines up to `timeline`; `None` if the history ends before that. It
    /// differs between two members only if the voters have gone back unnoticed, and have used a timeline's number twice.
    pub fn history_digest(&self, timeline: TimelineId) -> Option<u64> {
        let entries = self.history.iter().take_while(|entry| entry.switch.timeline <= timeline);
        let digest = entries.fold(0_u64, |digest, entry| digest.rotate_left(1) ^ entry.incarnation.get());
        (timeline <= self.timeline()).then_some(digest)
    }

    /// The names of the non-voters, as in "r1 or r2"; `None` without any. If the voters are lost, each one is a spare.
    pub fn spares(&self) -> Option<String> {
        let spares: BTreeSet<NodeId> = self.members.keys().copied().filter(|id| self.is_non_voter(*id)).collect();
        (!spares.is_empty()).then(|| self.names_of(&spares).join(" or "))
    }

    /// Whether the cluster could go on with the data of a member other than `node`.
    pub fn has_other_copy(&self, node: NodeId) -> bool {
        self.members.iter().any(|(id, member)| *id != node && member.kind.is_relied_on())
    }

    /// Whether a failover may lose commits that were acknowledged at the default level, of the cluster or of a user.
    pub fn may_lose_commits(&self) -> bool {
        [self.settings.sync_mode, self.sync.mode].contains(&SyncMode::Async)
            || matches!(self.settings.default_durability, DurabilityLevel::Off | DurabilityLevel::Local)
            || self.access.has_local_default()
    }

    /// Nodes must not act for any timeline below this one: the timeline of the election, or else the current one.
    pub fn newest_timeline(&self) -> TimelineId {
        self.election.as_ref().map_or(self.timeline(), |election| election.timeline)
    }
}

/// The switches of `promotions`, for comparing positions.
pub fn timeline_history(promotions: &[HistoryEntry]) -> Result<TimelineHistory, TimelineHistoryError> {
    let switches: Vec<TimelineSwitch> = promotions.iter().map(|entry| entry.switch).collect();
    TimelineHistory::try_from(switches)
}

/// The result of [`ClusterState::count_voters`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VoterCount {
    pub found: usize,
    /// The other voters.
    pub missing: Vec<NodeId>,
}

impl VoterCount {
    pub fn all(&self) -> usize {
        self.found + self.missing.len()
    }

    pub fn needed(&self) -> usize {
        majority(self.all())
    }

    pub fn is_majority(&self) -> bool {
        self.found >= self.needed()
    }
}

/// The size of a majority of `count`.
pub const fn majority(count: usize) -> usize {
    count / 2 + 1
}
