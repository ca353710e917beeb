//! The invariants as functions over all nodes, checked after every step.
//!
//! The history checker sees only what clients happened to ask. These checks look into the nodes, so they find a violation that no
//! client noticed, and at the moment when it happens. They assume that no operator accepts a loss, also not by mode `async`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Result, ensure};
use understudy_member::node::NodeHandles;
use understudy_rules::state::{ClusterState, MemberKind};
use understudy_types::{Generation, Incarnation, Lsn, NodeId, Position, TimelineHistory, TimelineId, WatchExt};

/// The state of a node at one moment.
#[derive(Debug, Clone, Default)]
pub struct Sample {
    node: NodeId,
    incarnation: Incarnation,
    cluster: Arc<ClusterState>,
    sealed: TimelineId,
    /// The timeline for which it acknowledges commits.
    primary_of: Option<TimelineId>,
    visible: Position,
    flushed: Lsn,
    /// The voters of Raft itself.
    raft_voters: BTreeSet<NodeId>,
}

impl Sample {
    pub fn of(node: &NodeHandles) -> Self {
        // Threads of the node may run meanwhile. In this order, their progress cannot look like a violation.
        let (sealed, view) = (node.voter_state.with(|voter| voter.sealed), node.view.get());
        let engine = view.engine.as_ref();
        Self {
            node: node.me.node_id,
            incarnation: node.me.incarnation,
            cluster: Arc::clone(&view.cluster),
            sealed,
            primary_of: node.upstream.sync().and_then(|_| engine?.primary_timeline()),
            visible: engine.map(|engine| engine.visible().get()).unwrap_or_default(),
            flushed: engine.map(|engine| engine.wal().flushed().get()).unwrap_or_default(),
            raft_voters: view.leadership.voters.clone(),
        }
    }
}

/// What all nodes have shown so far.
#[derive(Debug, Default)]
pub struct Invariants {
    states: BTreeMap<Generation, Arc<ClusterState>>,
    /// The last sample of each node, also from before its restart.
    last: BTreeMap<NodeId, Sample>,
    /// The longest history that any node has known.
    history: TimelineHistory,
    /// For each timeline, the highest LSN that was visible on any node.
    visible: BTreeMap<TimelineId, Lsn>,
}

impl Invariants {
    pub fn check(&mut self, sample: Sample) -> Result<()> {
        let Sample { node, incarnation, ref cluster, sealed, primary_of, visible, flushed, ref raft_voters } = sample;
        let last = self.last.insert(node, sample.clone());
        if last.as_ref().is_none_or(|last| !Arc::ptr_eq(&last.cluster, cluster)) {
            self.check_state(cluster)?;
        }
        // A member that has lost its vote leaves the voters of Raft next. One that gets a vote may not have applied that yet.
        let has_latest = self.states.last_key_value().is_some_and(|(_, latest)| latest == cluster);
        let is_settled = |voter: &&NodeId| has_latest && cluster.leaving != Some(**voter);
        let voting = raft_voters.iter().filter(is_settled).find(|voter| cluster.is_non_voter(**voter));
        ensure!(voting.is_none(), "INV-NON-VOTER: {voting:?} is a voter of Raft");
        let before = last.map_or(TimelineId::NONE, |last| last.sealed);
        ensure!(sealed >= before, "INV-SEALED: the seal went back from timeline {before} to {sealed}");
        if let Some(timeline) = primary_of {
            ensure!(
                timeline >= sealed,
                "INV-SEALED: it is the primary of timeline {timeline}, but has sealed {sealed}"
            );
            let promoted = cluster.history.iter().rfind(|entry| entry.switch.timeline == timeline);
            ensure!(
                promoted.is_some_and(|entry| (entry.node, entry.incarnation) == (node, incarnation)),
                "INV-ONE-PRIMARY: it has opened timeline {timeline}, but the promotion is {promoted:?}"
            );
        }
        ensure!(visible.lsn <= flushed, "INV-REDO: it has applied up to {visible}, but flushed only up to {flushed}");
        let highest = self.visible.entry(visible.timeline).or_default();
        if visible.lsn > *highest {
            *highest = visible.lsn;
            self.check_visible()?;
        }
        Ok(())
    }

    /// A reverted disk has an earlier seal. What the node does with it shows in the other invariants.
    pub fn forget_seals(&mut self) {
        self.last.clear();
    }

    fn check_state(&mut self, cluster: &Arc<ClusterState>) -> Result<()> {
        // Generation 0 is no state of Raft. A starting node shows it, with the users that it knows so far.
        if cluster.generation.get() == 0 {
            return Ok(());
        }

        let first = self.states.values().next().map_or(cluster.system_id, |state| state.system_id);
        ensure!(first == cluster.system_id, "INV-IDENTITY: cluster {} was created beside {first}", cluster.system_id);

        let known = self.states.entry(cluster.generation).or_insert_with(|| Arc::clone(cluster));
        ensure!(known == cluster, "two cluster states have generation {}:\n{known:?}\n{cluster:?}", cluster.generation);
        if let Some(before) = self.states.get(&Generation::new(cluster.generation.get().saturating_sub(1))) {
            check_delayed(before, cluster)?;
            check_replacement(before, cluster)?;
            check_non_voters(before, cluster)?;
        }
        if cluster.timeline() > self.history.latest() {
            self.history = cluster.timeline_history();
        }
        self.check_visible()
    }

    /// Every acknowledged commit was visible, so this covers INV-DURABLE, too.
    fn check_visible(&self) -> Result<()> {
        for (timeline, lsn) in self.visible.range(TimelineId::FIRST..) {
            let end = self.history.end_of(*timeline).unwrap_or(Lsn::MAX);
            ensure!(
                *lsn <= end,
                "INV-VISIBLE: timeline {timeline} was visible up to {lsn}, but a failover ends it at {end}"
            );
        }
        Ok(())
    }
}

/// `after` is the state that follows `before`.
fn check_delayed(before: &ClusterState, after: &ClusterState) -> Result<()> {
    let listed = after.sync.members.iter().find(|node| after.is_delayed(**node));
    ensure!(listed.is_none(), "the delayed standby {listed:?} is on the sync list");
    let requested = before.election.as_ref().and_then(|election| election.preferred);
    let unasked = after.primary().filter(|primary| before.is_delayed(primary.node) && requested != Some(primary.node));
    ensure!(unasked.is_none(), "a delayed standby was promoted without a request: {unasked:?}");
    Ok(())
}

/// `after` is the state that follows `before`.
fn check_non_voters(before: &ClusterState, after: &ClusterState) -> Result<()> {
    for (node, member) in &after.members {
        let name = &member.name;
        let earlier = before.member_named(name).map(|node| before.members[&node].kind);
        let moves_vote = after.joining == Some(*node) || (after.leaving == Some(*node) && after.leaving_stays);
        let may_be =
            |kind: MemberKind| kind == member.kind || (moves_vote && kind.has_data() && member.kind.has_data());
        ensure!(earlier.is_none_or(may_be), "INV-NON-VOTER: {name} has changed its kind");

        // A spare that no longer counts stays on the list until the primary has taken it off.
        let is_newly_listed = after.sync.members.contains(node) && !before.sync.members.contains(node);
        let is_counted = member.voter
            || (is_newly_listed && !after.is_sync_spare(*node))
            || after.primary().is_some_and(|primary| primary.node == *node)
            || after.joining == Some(*node);
        ensure!(member.kind.gets_vote() || !is_counted, "INV-NON-VOTER: the cluster depends on {name}");
    }
    Ok(())
}

/// `after` is the state that follows `before`.
fn check_replacement(before: &ClusterState, after: &ClusterState) -> Result<()> {
    for (old, member) in &before.members {
        let name = &member.name;
        let Some(new) = after.member_named(name).filter(|new| new != old) else { continue };

        // A spare takes the list with it.
        let is_listed =
            before.sync.members.contains(old) && (member.kind.gets_vote() || !after.sync.members.is_empty());
        let is_counted = is_listed || before.primary().is_some_and(|primary| primary.node == *old);
        ensure!(!is_counted, "INV-SELF-REPLACE: {name} was replaced while commits relied on it");
        ensure!(before.joining.is_none_or(|node| node == *old), "INV-SELF-REPLACE: {name} was replaced during a join");
        ensure!(!before.former_members.contains_key(&new), "INV-SELF-REPLACE: {name} has a former id again");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{Election, HistoryEntry, Member, MemberKind, Tags};
    use understudy_types::TimelineSwitch;

    use super::*;

    /// A standby that knows so many timelines. Timeline n begins at 100 n, and node n is its primary.
    fn standby(node: u64, timelines: u32) -> Sample {
        let entry = |number: u32| {
            let (timeline, parent) = (TimelineId::new(number), TimelineId::new(number - 1));
            HistoryEntry {
                switch: TimelineSwitch { timeline, parent, switch_lsn: Lsn::new(100 * u64::from(number)) },
                safe_lsn: Lsn::INVALID,
                node: NodeId::new(number.into()),
                incarnation: Incarnation::default(),
                reason: String::new(),
                time_ms: 0,
                rewind: None,
            }
        };
        let (generation, history) = (Generation::new(timelines.into()), (1..=timelines).map(entry).collect());
        let cluster = Arc::new(ClusterState { generation, history, ..ClusterState::default() });
        Sample {
            node: NodeId::new(node),
            cluster,
            sealed: TimelineId::new(timelines),
            flushed: Lsn::new(500),
            ..Sample::default()
        }
    }

    #[test]
    fn a_delayed_standby_is_not_listed_and_only_promoted_on_request() {
        let (node, tags) = (NodeId::new(2), Tags { apply_delay_ms: 1, ..Tags::default() });
        let delayed =
            Member { name: "b".parse().unwrap(), address: String::new(), voter: true, kind: MemberKind::Regular, tags };
        let state = |timelines| ClusterState {
            members: [(node, delayed.clone())].into(),
            ..ClusterState::clone(&standby(1, timelines).cluster)
        };
        let (mut before, mut listed) = (state(1), state(1));
        listed.sync.members.insert(node);
        assert!(check_delayed(&before, &before).is_ok() && check_delayed(&before, &listed).is_err());
        assert!(check_delayed(&before, &state(2)).is_err());
        let timeline = TimelineId::new(2);
        before.election = Some(Election {
            timeline,
            reason: String::new(),
            preferred: Some(node),
            loss_accepted: false,
            rewind: None,
        });
        assert!(check_delayed(&before, &state(2)).is_ok());
    }

    #[test]
    fn a_replaced_primary_is_noticed() {
        let tags = Tags::default();
        let member =
            Member { name: "a".parse().unwrap(), address: String::new(), voter: true, kind: MemberKind::Regular, tags };
        let state = |node| ClusterState {
            members: [(NodeId::new(node), member.clone())].into(),
            ..ClusterState::clone(&standby(1, 1).cluster)
        };
        assert!(check_replacement(&state(1), &state(3)).is_err());
        assert!(check_replacement(&state(2), &state(3)).is_ok());
    }

    #[test]
    fn each_violation_is_noticed() {
        let primary = |sample| Sample { primary_of: Some(TimelineId::FIRST), ..sample };
        let shows = |lsn| Sample { visible: Position::new(TimelineId::FIRST, Lsn::new(lsn)), ..primary(standby(1, 1)) };
        let other_state = Arc::new(ClusterState { generation: Generation::new(1), ..ClusterState::default() });
        for (samples, expected) in [
            ([shows(200), standby(2, 2)], "none"),
            ([shows(201), standby(2, 2)], "INV-VISIBLE"),
            ([standby(2, 2), shows(201)], "INV-VISIBLE"),
            ([shows(500), shows(501)], "INV-REDO"),
            ([shows(200), primary(standby(2, 1))], "INV-ONE-PRIMARY"),
            ([shows(200), Sample { incarnation: Incarnation::new(2), ..shows(200) }], "INV-ONE-PRIMARY"),
            ([shows(200), primary(standby(1, 2))], "INV-SEALED"),
            ([standby(2, 2), standby(2, 1)], "INV-SEALED"),
            ([standby(1, 1), Sample { cluster: other_state, ..standby(2, 1) }], "two cluster states"),
        ] {
            let mut invariants = Invariants::default();
            let outcome = samples.into_iter().try_for_each(|sample| invariants.check(sample));
            let found = outcome.map_or_else(|violation| violation.to_string(), |()| "none".to_owned());
            assert!(found.starts_with(expected), "{found}, not {expected}");
        }
    }
}
