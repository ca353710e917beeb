//! Unless a test changes it: there are three nodes, n1 is the open primary of timeline 1, n3 has been the Raft leader
//! for a long time, all nodes are healthy and sent their last heartbeat 10 ms ago. The current time is 100,000 ms.

use std::sync::Arc;

use understudy_types::{ClusterVersion, Generation, Incarnation, Lsn, NodeId, SyncMode, TimelineId};

use super::*;
use crate::failover::election::fixture::{BEGIN, Scenario, entry, id, ids, new_cluster, report};
use crate::health::assess::assess;
use crate::health::observation::{NodeObservation, NodeReport, NodeRole, Observations, Seal, StreamState};
use crate::resources::disk::DiskSpace;
use crate::state::MemberKind;
use crate::upgrade::Upgrade;

const NOW_MS: u64 = 100_000;

#[derive(Clone)]
struct World {
    state: ClusterState,
    seen: Observations,
    leading_ms: u64,
}

/// The node has been up for a long time, and its last heartbeat arrived `age_ms` ago.
fn heard(report: NodeReport, age_ms: u64) -> NodeObservation {
    NodeObservation::own(Arc::new(report), NOW_MS - age_ms)
}

fn world() -> World {
    let mut state = new_cluster(3);
    state.history.push(entry(1, 1, BEGIN));
    state.sync.members = ids(&[2, 3]);
    state.sync.acks = 1;
    let mut world = World { state, seen: Observations { me: id(3), ..Observations::default() }, leading_ms: NOW_MS };
    for number in 1..=3 {
        let report = report(number, 1, 500);
        let seen = heard(report, 10);
        world.seen.nodes.insert(id(number), seen);
    }
    world.report(1, |n1| (n1.role, n1.timeline) = (NodeRole::Primary, TimelineId::FIRST))
}

impl World {
    fn seen(mut self, number: u64, change: impl FnOnce(&mut NodeObservation)) -> Self {
        change(self.seen.nodes.get_mut(&id(number)).expect("known"));
        self
    }

    fn report(self, number: u64, change: impl FnOnce(&mut NodeReport)) -> Self {
        self.seen(number, |seen| change(Arc::make_mut(&mut seen.report)))
    }

    /// The node crashed: its connections are closed and its last heartbeat is old.
    fn without(self, number: u64) -> Self {
        self.seen(number, |seen| (seen.connected, seen.refused, seen.heard_at_ms) = (false, true, NOW_MS - 5000))
    }

    fn plan(&self) -> Plan {
        let me = self.seen.me;
        let World { state, seen, leading_ms } = self.clone().report(me.get(), |own| own.peers.raft_leader = Some(me));
        plan(&state, &assess(&state, &seen, NOW_MS), leading_ms, 42)
    }

    fn suspicion(&self) -> Option<String> {
        let plan = self.plan();
        assert_eq!((&plan.fetch_order, &plan.blocked), (&None, &None));
        let Command::BeginElection { generation, timeline, reason, preferred: None } = plan.command? else {
            panic!("not an election")
        };
        assert_eq!((generation, timeline), (self.state.generation, self.state.timeline().next()));
        assert_eq!(plan.transfer_leadership_to, None);
        Some(reason)
    }

    fn new_leader(&self) -> Option<NodeId> {
        let plan = self.plan();
        assert_eq!(plan.command, None);
        plan.transfer_leadership_to
    }
}

mod disks;
mod requested;
mod standbys;

#[test]
fn nothing_is_planned_while_the_cluster_is_healthy() {
    assert_eq!(world().plan(), Plan::default());
    assert_eq!(World { state: ClusterState::default(), ..world() }.plan(), Plan::default());
}

// The cluster version.

#[test]
fn the_version_rises_when_every_member_is_running_and_supports_a_newer_one() {
    let planned = |world: &World| match world.plan().command {
        Some(Command::RaiseVersion { version, .. }) => Some(version.get()),
        Some(other) => panic!("planned {other:?}"),
        None => None,
    };
    let supports = |number, version| {
        move |world: World| world.report(number, |node| node.newest_version = ClusterVersion::new(version))
    };
    let mut updated = supports(3, 4)(supports(2, 3)(supports(1, 3)(world())));
    assert_eq!(planned(&updated), Some(3), "the newest version that all support");
    assert_eq!(planned(&supports(2, 1)(updated.clone())), None);
    assert_eq!(planned(&updated.clone().seen(2, |n2| n2.heard_at_ms = NOW_MS - 1_001)), None, "it may be down");
    assert_eq!(planned(&updated.clone().seen(2, |n2| n2.refused = true)), None, "its process has ended");
    updated.seen.nodes.remove(&id(2));
    assert_eq!(planned(&updated), None, "it has not been heard yet");
    let mut done = supports(3, 2)(supports(2, 2)(supports(1, 2)(world())));
    done.state.version = ClusterVersion::new(2);
    assert_eq!(planned(&done), None);
}

#[test]
fn the_version_rises_only_when_the_trial_is_over_on_every_member() {
    let version = ClusterVersion::new(2);
    let mut upgraded = world();
    for number in 1..=3 {
        upgraded = upgraded.report(number, |node| node.newest_version = version);
    }
    let pending = |world: &World| upgrade::pending(&world.state, &assess(&world.state, &world.seen, NOW_MS));
    assert_eq!(pending(&world()), None);
    assert_eq!(pending(&upgraded), Some(Upgrade::OnTrial { version, left_ms: 0 }));

    let on_trial = upgraded.clone().report(2, |n2| n2.trial_left_ms = 7).report(3, |n3| n3.trial_left_ms = 5);
    assert_eq!(pending(&on_trial), Some(Upgrade::OnTrial { version, left_ms: 7 }));
    assert_eq!(on_trial.plan().command, None);

    let going_back = upgraded.report(2, |n2| n2.is_stopping = true);
    assert_eq!(pending(&going_back), Some(Upgrade::Incomplete { missing: ids(&[2]) }));
    assert_eq!(going_back.plan().command, None);
}

// Without automatic failover.

#[test]
fn without_automatic_failover_only_a_restarted_primary_is_promoted() {
    let mut off = world();
    off.state.settings.automatic_failover = false;
    let of = |world: &World| world.plan();
    let unheard = |number| move |world: World| world.report(number, |node| node.peers.primary_heard_ms_ago = 5_000);
    let frozen = unheard(2)(unheard(3)(off.clone().seen(1, |n1| n1.heard_at_ms = NOW_MS - 5_000)));
    let planned = of(&frozen);
    assert_eq!(planned.command, None);
    assert!(matches!(planned.suspended, Some(Suspicion::Unheard { .. })), "{planned:?}");

    let restarted = off.clone().report(1, |n1| n1.incarnation = Incarnation::new(11));
    let Some(begin @ Command::BeginElection { preferred: Some(_), .. }) = of(&restarted).command else {
        panic!("not an election")
    };
    let mut open = restarted;
    assert!(matches!(
        crate::state::command::apply(&mut open.state, &begin),
        crate::state::command::Outcome::Applied { .. }
    ));
    let seal = |node: &mut NodeReport| node.seal = Some(Seal { timeline: TimelineId::new(2), complete: true });
    let sealed = open.report(1, |n1| (n1.role, n1.timeline) = (NodeRole::Standby, TimelineId::NONE));
    let sealed = sealed.report(1, seal).report(2, seal).report(3, seal);
    let Some(Command::Promote { node, .. }) = of(&sealed).command else { panic!("not a promotion") };
    assert_eq!(node, id(1));
    // It has failed again: nobody else takes over.
    let blocked = of(&sealed.without(1)).blocked.expect("blocked").to_string();
    assert!(blocked.contains("n2 (automatic failover is off)"), "{blocked}");

    // It cannot go on with failover_priority 0, so an operator has to decide.
    let mut zero = off.report(1, |n1| n1.incarnation = Incarnation::new(11));
    zero.state.members.get_mut(&id(1)).expect("a member").tags.failover_priority = 0;
    assert!(matches!(of(&zero), Plan { command: None, suspended: Some(Suspicion::Restarted { .. }), .. }));
}

// Suspicion.

#[test]
fn a_new_cluster_elects_as_soon_as_a_majority_of_voters_reports() {
    let mut new = world();
    new.state = new_cluster(3);
    assert_eq!(new.suspicion().as_deref(), Some("new cluster"));
    assert_eq!(new.clone().without(1).suspicion().as_deref(), Some("new cluster"));
    assert_eq!(new.clone().without(1).without(2).suspicion(), None);
    new.seen.nodes.remove(&id(1));
    new.seen.nodes.remove(&id(2));
    assert_eq!(new.suspicion(), None);
}

#[test]
fn the_primary_is_replaced_when_a_majority_of_voters_has_not_heard_from_it() {
    let unheard = |number, ms| move |world: World| world.report(number, |node| node.peers.primary_heard_ms_ago = ms);
    let frozen = world().seen(1, |n1| n1.heard_at_ms = NOW_MS - 1100);
    let both = unheard(3, 1000)(unheard(2, 1000)(frozen.clone()));
    let text = "primary n1 is unreachable: 2 of 3 voters have not heard from it for 1000 ms";
    assert_eq!(both.suspicion().as_deref(), Some(text));
    assert_eq!(unheard(2, 1000)(frozen.clone()).suspicion(), None, "one is not a majority");
    assert_eq!(unheard(3, 999)(unheard(2, 1000)(frozen)).suspicion(), None, "not long enough");
    // n2 heard from the primary 50 ms before its last heartbeat. The voters' reports count, not what the leader receives.
    assert_eq!(unheard(3, 5000)(unheard(2, 50)(world().without(1))).suspicion(), None);
}

#[test]
fn the_age_of_a_voters_report_counts_for_at_most_one_heartbeat_interval() {
    let world = world().without(1).report(3, |n3| n3.peers.primary_heard_ms_ago = 1000);
    let n2 = |heard_ms, age_ms| {
        let world = world.clone().report(2, |n2| n2.peers.primary_heard_ms_ago = heard_ms);
        world.seen(2, |n2| n2.heard_at_ms = NOW_MS - age_ms).suspicion().is_some()
    };
    assert!(n2(900, 100), "1000 ms by now");
    assert!(n2(800, 900), "200 ms of the report's age count");
    assert!(!n2(700, 900), "a leader that was paused does not count its own pause as silence of the primary");
}

#[test]
fn reports_older_than_primary_timeout_do_not_count() {
    let unheard = |age_ms| {
        let world = world().without(1).report(3, |n3| n3.peers.primary_heard_ms_ago = 3000);
        let world = world.report(2, |n2| n2.peers.primary_heard_ms_ago = 3000);
        world.seen(2, |n2| n2.heard_at_ms = NOW_MS - age_ms).suspicion()
    };
    assert!(unheard(1000).is_some());
    assert_eq!(unheard(1001), None);
}

#[test]
fn a_primary_that_a_majority_cannot_reconnect_to_is_replaced_at_once() {
    let refused = |number| move |world: World| world.report(number, |report| report.peers.lost = ids(&[1]));
    let text = "primary n1 is unreachable: 2 of 3 voters lost their connections to it and cannot reconnect";
    assert_eq!(refused(3)(refused(2)(world().without(1))).suspicion().as_deref(), Some(text));
    assert_eq!(refused(2)(world().without(1)).suspicion(), None);
    assert_eq!(world().without(1).suspicion(), None, "the leader alone is not a majority");
}

#[test]
fn a_primary_that_sends_heartbeats_but_accepts_no_connections_needs_a_replacement() {
    // No node can connect to n1, but its heartbeats arrive. Without another candidate, an election would choose n1 again,
    // and the next election would follow.
    let refused = |number| move |world: World| world.report(number, |report| report.peers.lost = ids(&[1]));
    let lost = || refused(3)(refused(2)(world()));
    assert!(lost().suspicion().is_some());
    let mut sources_only = lost();
    for node in [2, 3] {
        sources_only.state.members.get_mut(&id(node)).expect("a member").tags.failover_priority = 0;
    }
    assert_eq!(sources_only.suspicion(), None);
    assert!(sources_only.without(1).suspicion().is_some(), "a silent primary is replaced in any case");
    let unwell = lost().report(2, |n2| n2.health.damaged = true);
    let unwell = unwell.report(3, |n3| n3.health.stays_out = Some("a seed".to_owned()));
    assert_eq!(unwell.suspicion(), None);
    let all_lost = |report: &mut NodeReport| report.peers.lost = [id(1), id(2), id(3)].into();
    assert_eq!(lost().report(2, all_lost).report(3, all_lost).suspicion(), None);
}

#[test]
fn a_primary_that_alone_has_all_commits_is_kept_while_its_heartbeats_arrive() {
    // No node can connect to n1. An election would wait for the seal of n1, which no node could request.
    let refused = |report: &mut NodeReport| report.peers.lost = ids(&[1]);
    let mut alone = world().report(2, refused).report(3, refused);
    assert!(alone.suspicion().is_some());
    (alone.state.sync.members, alone.state.sync.acks) = (ids(&[]), 0);
    assert_eq!(alone.suspicion(), None);
    assert!(alone.without(1).suspicion().is_some(), "a silent primary is replaced");
    // With one acknowledgement of two standbys, either standby may be the only one with a commit.
    let mut one_damaged = world().report(2, refused).report(3, refused).report(3, |n3| n3.health.damaged = true);
    assert_eq!(one_damaged.suspicion(), None);
    one_damaged.state.sync.acks = 2;
    assert!(one_damaged.suspicion().is_some());
}

#[test]
fn reports_about_the_old_primary_do_not_depose_the_new_one() {
    // n2 was just promoted; the last reports of the other nodes are about n1.
    let mut after = world().without(1);
    after.state.history.push(entry(2, 2, 500));
    after.state.generation = Generation::new(3);
    let about_n1 = |report: &mut NodeReport| {
        report.peers.lost = ids(&[1]);
        report.peers.primary_heard_ms_ago = 4000;
        report.generation = Generation::new(2);
    };
    after.seen.phase_since_ms = NOW_MS - 5;
    let after = after.report(2, about_n1).report(3, about_n1);
    assert_eq!(after.suspicion(), None);
    // The same reports about the new primary count.
    let about_n2 = |report: &mut NodeReport| report.generation = Generation::new(3);
    assert!(after.report(2, about_n2).report(3, about_n2).suspicion().is_some());
}

#[test]
fn a_restarted_primary_is_replaced() {
    let mut restarted = world().report(1, |n1| n1.incarnation = Incarnation::new(11));
    restarted = restarted.report(1, |n1| (n1.role, n1.generation) = (NodeRole::Standby, Generation::new(0)));
    assert_eq!(restarted.suspicion().as_deref(), Some("primary n1 has restarted"));
    // A heartbeat from before the promotion is from an earlier process.
    restarted.seen.phase_since_ms = NOW_MS - 9;
    assert_eq!(restarted.suspicion(), None);
}

#[test]
fn a_promoted_node_that_fails_or_takes_too_long_to_open_is_replaced() {
    let opening = |waited_ms: u64| {
        let mut world = world().report(1, |n1| (n1.role, n1.timeline) = (NodeRole::Standby, TimelineId::NONE));
        world.seen.phase_since_ms = NOW_MS - waited_ms;
        world.report(1, |n1| n1.wal.end.timeline = TimelineId::NONE)
    };
    assert_eq!(opening(OPEN_MS_MAX - 1).suspicion(), None);
    let late = opening(OPEN_MS_MAX).suspicion();
    assert_eq!(late.as_deref(), Some("n1 has not opened timeline 1 within 8000 ms"));
    let applying = |waited_ms| opening(waited_ms).report(1, |n1| n1.wal.end.timeline = TimelineId::FIRST);
    assert_eq!(applying(OPEN_MS_MAX).suspicion(), None, "it still applies WAL");
    assert_eq!(applying(60_000).suspicion().as_deref(), Some("n1 has not opened timeline 1 within 60000 ms"));
    let behind = applying(NOW_MS).report(1, |n1| n1.wal.apply_lsn = Lsn::new(BEGIN - 1));
    assert_eq!(behind.suspicion(), None, "the amount of WAL does not matter");
    assert!(behind.report(1, |n1| n1.health.apply_stuck_ms = 60_000).suspicion().is_some());
    let mut delayed = applying(NOW_MS);
    delayed.state.members.get_mut(&id(1)).expect("a member").tags.apply_delay_ms = 1;
    assert_eq!(delayed.suspicion(), None, "a delayed standby takes as long as it needs");
    assert!(delayed.report(1, |n1| n1.health.apply_stuck_ms = 60_000).suspicion().is_some(), "unless it stalls");
    let failed = opening(20).report(1, |n1| n1.health.failed_to_open = Some(TimelineId::FIRST));
    assert_eq!(failed.suspicion().as_deref(), Some("n1 failed to open timeline 1"));
    let failed_before = opening(20).report(1, |n1| n1.health.failed_to_open = Some(TimelineId::new(7)));
    assert_eq!(failed_before.suspicion(), None);
}

#[test]
fn a_primary_that_reports_no_confirmation_is_replaced() {
    let unconfirmed = world().report(1, |n1| n1.confirmed = false);
    let text = "primary n1 is no longer confirmed by a majority of voters";
    assert_eq!(unconfirmed.suspicion().as_deref(), Some(text));
    assert_eq!(unconfirmed.seen(1, |n1| n1.heard_at_ms = NOW_MS - 1001).suspicion(), None, "the report is too old");
}

#[test]
fn a_primary_whose_disk_hangs_is_replaced_by_one_whose_disk_works() {
    let hangs = |ms| move |report: &mut NodeReport| report.health.flush_stuck_ms = ms;
    let text = "primary n1 is replaced because its disk hangs";
    assert_eq!(world().report(1, hangs(6000)).suspicion().as_deref(), Some(text));
    assert_eq!(world().report(1, hangs(5999)).suspicion(), None);
    // All nodes share one disk that hangs: another primary would have to wait as well.
    let shared = world().report(1, hangs(6000)).report(2, hangs(900)).report(3, hangs(500));
    assert_eq!(shared.suspicion(), None);
    let mut sources_only = world().report(1, hangs(6000));
    for node in [2, 3] {
        sources_only.state.members.get_mut(&id(node)).expect("a member").tags.failover_priority = 0;
    }
    assert_eq!(sources_only.suspicion(), None);
}

/// A report with `free_mib` of free space and a reserve of 100 MiB.
fn space(free_mib: u64) -> impl Fn(&mut NodeReport) {
    move |report| report.health.space = DiskSpace::with_reserve(100 << 20).measured(free_mib << 20)
}

#[test]
fn a_primary_without_space_is_replaced_by_one_with_clearly_more() {
    let with = |primary, second, third| {
        world().report(1, space(primary)).report(2, space(second)).report(3, space(third)).suspicion()
    };
    let text = "primary n1 is replaced because its disk is nearly full";
    assert_eq!(with(99, 200, 98).as_deref(), Some(text));
    assert_eq!(with(100, 5000, 5000), None, "it accepts writes");
    assert_eq!(with(99, 199, 150), None, "with similar disks the primary would move back and forth");
    assert!(with(99, 150, 5000).is_some(), "n2 wins, and n3 can follow it");
    let full = || world().report(1, space(99)).report(2, space(5000)).report(3, space(98));
    assert!(full().suspicion().is_some());
    assert_eq!(full().report(2, |n2| n2.health.damaged = true).suspicion(), None);
    assert_eq!(full().without(2).suspicion(), None);
    let mut again = full();
    again.seen.phase_since_ms = NOW_MS - 4_999;
    assert_eq!(again.suspicion(), None, "the last election chose n1 although n2 was available");
}

#[test]
fn two_nodes_cannot_replace_each_other() {
    let mut two = world();
    two.state.members.remove(&id(3));
    two.seen.me = id(2);
    two.seen.nodes.remove(&id(3));
    let two = two.without(1).report(2, |n2| (n2.peers.lost, n2.peers.primary_heard_ms_ago) = (ids(&[1]), 60_000));
    assert_eq!(two.suspicion(), None);
}

// An election in progress.

fn election(scenario: &Scenario, since_ms: u64) -> World {
    let mut world = World { state: scenario.state.clone(), ..world() };
    world.seen.nodes.clear();
    world.seen.phase_since_ms = NOW_MS - since_ms;
    world.seen.me = scenario.leader;
    for (node, report) in scenario.reports() {
        let seen = heard(report.clone(), 10);
        world.seen.nodes.insert(node, seen);
    }
    world
}

#[test]
fn a_promotion_is_proposed_with_the_complete_decision() {
    let world = election(&Scenario::new(3).sealed(2, 500).sealed(3, 450), 0);
    let plan = world.plan();
    let Some(Command::Promote {
        generation,
        timeline,
        node,
        incarnation,
        switch_lsn,
        safe_lsn,
        sync,
        time_ms,
        is_lossy: false,
    }) = plan.command
    else {
        panic!("not a promotion: {plan:?}");
    };
    assert_eq!((generation, timeline), (world.state.generation, TimelineId::new(2)));
    assert_eq!((node, incarnation, time_ms), (id(2), Incarnation::new(20), 42));
    assert_eq!((switch_lsn, safe_lsn, sync.members), (Lsn::new(500), Lsn::new(500), ids(&[])));
}

#[test]
fn a_winner_that_is_behind_gets_a_fetch_order() {
    let scenario = Scenario::new(3).member(2, |n2| n2.tags.failover_priority = 200).sealed(2, 300).sealed(3, 500);
    let world = election(&scenario, 0);
    let plan = world.plan();
    let expected = FetchOrder { election: TimelineId::new(2), winner: id(2), source: id(3), until: Lsn::new(500) };
    assert_eq!((plan.fetch_order, plan.command, plan.blocked), (Some(expected), None, None));
}

#[test]
fn the_election_waits_briefly_for_reachable_nodes_to_seal() {
    let scenario = Scenario::new(3).sealed(2, 500).sealed(3, 500).sealed(1, 500).report(1, |n1| n1.seal = None);
    let plans = |world: &World| world.plan();
    assert_eq!(plans(&election(&scenario, GRACE_MS - 1)), Plan::default());
    assert!(plans(&election(&scenario, GRACE_MS)).command.is_some());
    // A node that is disconnected, or has been silent for half the timeout, is not waited for.
    for disconnect in [
        |n1: &mut NodeObservation| n1.refused = true,
        |n1: &mut NodeObservation| n1.connected = false,
        |n1: &mut NodeObservation| n1.heard_at_ms = NOW_MS - 501,
    ] {
        assert!(plans(&election(&scenario, 0).seen(1, disconnect)).command.is_some());
    }
    // A node that is not a member does not matter.
    let mut removed = election(&scenario, 0);
    removed.seen.nodes.remove(&id(1));
    let unsealed = heard(report(9, 1, 500), 0);
    removed.seen.nodes.insert(id(9), unsealed);
    assert!(plans(&removed).command.is_some());
}

#[test]
fn the_first_election_waits_for_a_member_that_still_creates_its_data() {
    let mut new = Scenario::new(3);
    new.state = ClusterState { election: new.state.election.take(), ..new_cluster(3) };
    new.state.election.as_mut().unwrap().timeline = TimelineId::FIRST;
    let new = new.member(3, |n3| n3.kind = MemberKind::Witness).sealed_on(1, 0, 100).sealed_on(3, 0, 100);
    let acks = |scenario: &Scenario, since_ms| match election(scenario, since_ms).plan().command {
        Some(Command::Promote { sync, .. }) => Some(sync.acks),
        Some(other) => panic!("planned {other:?}"),
        None => None,
    };
    assert_eq!([0, FIRST_GRACE_MS - 1, FIRST_GRACE_MS].map(|ms| acks(&new, ms)), [None, None, Some(0)]);
    let all = new.sealed_on(2, 0, 100);
    assert_eq!(acks(&all, 0), Some(1));
    assert_eq!(acks(&all.report(2, |n2| n2.seal = None), GRACE_MS), None);
}

#[test]
fn the_election_waits_for_an_incomplete_seal_until_the_grace_period_ends() {
    let incomplete = Some(Seal { timeline: TimelineId::new(2), complete: false });
    let scenario = Scenario::new(3).sealed(1, 500).sealed(2, 400).sealed(3, 500);
    let scenario = scenario.report(3, |n3| n3.seal = incomplete);
    let at = |since_ms| {
        let world = election(&scenario, since_ms);
        world.plan()
    };
    assert_eq!(at(0), Plan::default());
    assert!(at(GRACE_MS).command.is_some());
}

#[test]
fn a_blocked_election_is_reported_after_the_grace_period() {
    let scenario = Scenario::new(3).sealed(3, 500).sealed(2, 500).report(2, |n2| n2.seal = None);
    let at = |since_ms| {
        let world = election(&scenario, since_ms);
        world.plan()
    };
    assert_eq!(at(10), Plan::default());
    let plan = at(GRACE_MS);
    assert_eq!(plan.command, None);
    assert_eq!(
        plan.blocked.expect("blocked").to_string(),
        "no node can be promoted to timeline 2 yet: 1 of 3 voters sealed, 2 are needed: bring back 1 of n1, n2; 1 of 2 \
         sync standbys sealed undamaged, 2 are needed, because a missing one may be the only node with an acknowledged commit: \
         bring back 1 of n2 (has not sealed yet), or the old primary n1"
    );
}

#[test]
fn only_recent_reports_decide_an_election() {
    let scenario = Scenario::new(3).sealed(2, 500).sealed(3, 450);
    let heard = |ms_ago| {
        let world = election(&scenario, 5000).seen(2, |n2| n2.heard_at_ms = NOW_MS - ms_ago);
        world.plan()
    };
    assert!(heard(1000).command.is_some());
    assert!(heard(1001).command.is_none() && heard(1001).blocked.is_some());
}

#[test]
fn in_mode_async_the_last_report_of_the_dead_primary_limits_the_loss() {
    let mut scenario =
        Scenario::new(3).mode(understudy_types::SyncMode::Async).list(&[], 0).sealed(2, 500).sealed(3, 500);
    scenario.state.settings.max_lag_on_failover_bytes = 100;
    let dead = |end, timeline| {
        let mut world = election(&scenario, 5000);
        let report = report(1, timeline, end);
        let seen = NodeObservation { connected: false, refused: true, ..heard(report, 60_000) };
        world.seen.nodes.insert(id(1), seen);
        world.plan()
    };
    assert!(dead(600, 1).command.is_some());
    assert!(dead(601, 1).blocked.is_some());
    assert!(dead(601, 0).command.is_some(), "its WAL from before the promotion does not count");
}

// Raft leadership.

#[test]
fn raft_leadership_is_kept_off_the_primary() {
    let mut leads = world();
    leads.seen.me = id(1);
    assert_eq!(leads.new_leader(), Some(id(3)), "all are equal, and n3 would be promoted last");
    let mut preferred = leads.clone();
    preferred.state.members.get_mut(&id(2)).unwrap().tags.failover_priority = 1;
    assert_eq!(preferred.new_leader(), Some(id(2)), "the least likely to be the next primary");
    preferred.state.members.get_mut(&id(3)).unwrap().kind = MemberKind::Witness;
    assert_eq!(preferred.new_leader(), Some(id(3)), "a witness is never promoted");
    // The new leader must hear from the primary and from a majority, and must be connected.
    assert_eq!(leads.clone().report(3, |n3| n3.peers.primary_heard_ms_ago = 600).new_leader(), Some(id(2)));
    assert_eq!(leads.clone().report(3, |n3| n3.peers.hears = ids(&[])).new_leader(), Some(id(2)));
    assert_eq!(leads.clone().seen(3, |n3| n3.connected = false).new_leader(), Some(id(2)));
    assert_eq!(leads.clone().seen(3, |n3| n3.heard_at_ms = NOW_MS - 501).new_leader(), Some(id(2)));
    let mut learner = leads.clone();
    learner.state.members.get_mut(&id(3)).unwrap().voter = false;
    assert_eq!(learner.new_leader(), Some(id(2)));
    assert_eq!(leads.clone().without(2).without(3).new_leader(), None);
    // Not before the primary has opened its timeline, and not before the leader has led for a while.
    leads.seen.phase_since_ms = NOW_MS - 100;
    assert_eq!(leads.clone().report(1, |n1| n1.role = NodeRole::Standby).new_leader(), None);
    leads.leading_ms = 999;
    assert_eq!(leads.new_leader(), None);
}

#[test]
fn a_leader_that_is_removed_from_a_cluster_of_two_hands_over_to_the_primary() {
    let mut two = world();
    two.state.leaving = Some(id(3));
    assert_eq!(two.new_leader(), Some(id(2)), "another standby is better");
    two.state.members.remove(&id(2));
    assert_eq!(two.new_leader(), Some(id(1)));
    two.state.leaving = None;
    assert_eq!(two.new_leader(), None);
}

#[test]
fn a_leader_that_alone_lost_the_primary_transfers_leadership() {
    let lost = world().report(3, |n3| n3.peers.primary_heard_ms_ago = 501).seen(1, |n1| n1.heard_at_ms = NOW_MS - 501);
    assert_eq!(lost.new_leader(), Some(id(2)));
    assert_eq!(lost.clone().report(3, |n3| n3.peers.primary_heard_ms_ago = 500).new_leader(), None);
    assert_eq!(
        lost.clone().report(2, |n2| n2.peers.primary_heard_ms_ago = 300).new_leader(),
        None,
        "the primary may have frozen"
    );
    assert_eq!(
        lost.report(2, |n2| n2.generation = Generation::new(0)).new_leader(),
        None,
        "its report is about another primary"
    );
}

#[test]
fn a_leader_that_has_never_heard_the_primary_transfers_leadership() {
    // INV-ALIVE: otherwise the primary could not take this leader off the sync list.
    let mut restarted = world().report(3, |n3| {
        n3.peers.primary_heard_ms_ago = 5_000;
        n3.peers.hears = ids(&[2]);
    });
    restarted.seen.nodes.remove(&id(1));
    assert_eq!(restarted.clone().report(2, |n2| n2.peers.hears = ids(&[1, 3])).new_leader(), Some(id(2)));
    assert_eq!(restarted.report(2, |n2| n2.peers.hears = ids(&[3])).new_leader(), None, "the primary may be down");
}

#[test]
fn a_leader_whose_disk_hangs_transfers_leadership_in_every_state() {
    let hangs = |ms| move |report: &mut NodeReport| report.health.flush_stuck_ms = ms;
    assert_eq!(world().report(3, hangs(5999)).new_leader(), None);
    let hung = world().report(3, hangs(6000));
    assert_eq!(hung.new_leader(), Some(id(2)), "preferably not the primary");
    assert_eq!(hung.clone().report(2, hangs(500)).new_leader(), Some(id(1)));
    assert_eq!(hung.clone().without(2).without(1).new_leader(), None);
    // Even if it has a command to propose, because it could not write the command to the Raft log.
    let mut primary = world().report(1, hangs(6000));
    primary.seen.me = id(1);
    assert_eq!(primary.new_leader(), Some(id(3)));
    let open = election(&Scenario::new(3).sealed(2, 500).sealed(3, 500), 0).report(3, hangs(6000));
    assert_eq!(open.new_leader(), Some(id(2)));
}

#[test]
fn leadership_is_not_transferred_during_an_election() {
    let mut world = election(&Scenario::new(3).sealed(1, 500).sealed(2, 500).sealed(3, 500).leader(1), 0);
    world.state.sync.acks = 0;
    assert_eq!(world.plan().transfer_leadership_to, None);
}
