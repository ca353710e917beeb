//! A primary from which too few standbys stream.

use super::*;
use crate::failover::election::successor;
use crate::failover::tolerance::{Shortage, shortage, tolerance};
use crate::sync::{AckPosition, ConnectionId, SyncManager};

#[test]
fn a_primary_from_which_standbys_cannot_stream_is_replaced_if_they_are_enough_without_it() {
    let without = |report: &mut NodeReport| report.health.without_standbys = Some(TimelineId::FIRST);
    let text = "too few standbys can stream from primary n1, and commits need 1; there are enough others";
    let mut required = world();
    required.state.settings.sync_mode = SyncMode::Required;
    let stuck = || required.clone().report(1, without);
    assert_eq!(world().report(1, without).suspicion().as_deref(), Some(text), "mode preferred needs one, too");
    let mut alone = world();
    alone.state.members.get_mut(&id(1)).unwrap().tags.no_sync = true;
    alone.state.members.get_mut(&id(3)).unwrap().tags.no_sync = true;
    assert_eq!(alone.clone().report(1, without).suspicion(), None, "with one possible standby, commits do not wait");
    let deaf = || alone.clone().report(3, |leader| leader.peers.raft_silent = ids(&[1]));
    assert_eq!(deaf().suspicion(), None, "it has standbys");
    assert_eq!(deaf().report(1, without).suspicion().as_deref(), Some(text), "it cannot change the sync list");
    assert_eq!(stuck().suspicion().as_deref(), Some(text));
    assert_eq!(stuck().without(2).suspicion(), None, "the next primary would have no standby either");
    assert_eq!(stuck().report(3, |n3| n3.stream_state = StreamState::Catchup).suspicion(), None, "it has a stream");
    assert_eq!(stuck().report(3, |n3| n3.health.damaged = true).suspicion(), None);
    assert_eq!(stuck().report(3, |n3| n3.health.space.refuses_wal = true).suspicion(), None);
    assert_eq!(stuck().report(3, |n3| n3.health.flush_stuck_ms = 60_000).suspicion(), None);
    assert_eq!(stuck().seen(2, |n2| n2.refused = true).suspicion(), None, "it has just ended");
    let before = required.clone().report(1, |n1| n1.health.without_standbys = Some(TimelineId::new(7)));
    assert_eq!(before.suspicion(), None, "that was another timeline");
    let mut two = stuck();
    two.state.settings.synchronous_standby_names = "ANY 2 (*)".to_owned();
    assert_eq!(two.suspicion(), None);
    let on_sites = |sites: [&str; 3]| {
        let mut world = stuck();
        world.state.settings.synchronous_standby_names = "ANY 1 (@other_site)".to_owned();
        world.state.members.values_mut().zip(sites).for_each(|(member, site)| site.clone_into(&mut member.tags.site));
        world.suspicion()
    };
    assert_eq!(on_sites(["west", "west", "east"]).as_deref(), Some(text));
    assert_eq!(on_sites(["west", "east", "east"]), None, "the next primary would need n1");
}

#[test]
fn a_lag_limit_replaces_a_primary_from_which_standbys_cannot_stream() {
    let stuck = |limit: &str| {
        let mut world = world().report(1, |n1| n1.health.without_standbys = Some(TimelineId::FIRST));
        (world.state.settings.sync_mode, world.state.sync.mode) = (SyncMode::Async, SyncMode::Async);
        world.state.settings.max_async_lag = limit.to_owned();
        world
    };
    let text = "too few standbys can stream from primary n1, and commits need 1; there are enough others";
    assert_eq!(stuck("1MB").suspicion().as_deref(), Some(text));
    assert_eq!(stuck("0").suspicion(), None, "commits do not wait");
    let full = stuck("1MB").report(3, |n3| n3.health.space.refuses_wal = true);
    assert_eq!(full.suspicion(), None, "the next primary would have no standby either");
}

fn waiting_for_standbys() -> World {
    let mut world = world().report(1, |n1| n1.health.without_standbys = Some(TimelineId::FIRST));
    world.state.settings.sync_mode = SyncMode::Required;
    world
}

/// The leader has seen `before` for long, and then [`waiting_for_standbys`]. The primary's report may be older than that change.
#[track_caller]
fn assert_time_to_connect(before: &World) {
    let now = waiting_for_standbys();
    let fails_over = |ago_ms: u64| {
        let steps = [(before, 0), (before, NOW_MS - ago_ms - 1), (&now, NOW_MS - ago_ms), (&now, NOW_MS)];
        let nodes = steps.into_iter().fold(Assessment::default(), |nodes, (world, at_ms)| {
            nodes.next(&Arc::new(world.state.clone()), &world.seen, at_ms)
        });
        matches!(plan(&now.state, &nodes, NOW_MS, 0).command, Some(Command::BeginElection { .. }))
    };
    assert_eq!([0, 2_900, 3_000].map(fails_over), [false, false, true]);
}

#[test]
fn a_standby_that_returns_has_time_to_connect() {
    assert_time_to_connect(&waiting_for_standbys().without(2));
    assert_time_to_connect(&waiting_for_standbys().seen(2, |n2| n2.heard_at_ms = 0));
    let mut never_heard = waiting_for_standbys();
    never_heard.seen.nodes.remove(&id(2));
    assert_time_to_connect(&never_heard);
}

#[test]
fn a_standby_that_recovers_has_time_to_connect() {
    // n3 is the Raft leader itself.
    for standby in [2, 3] {
        let with = |trouble: fn(&mut NodeReport)| waiting_for_standbys().report(standby, trouble);
        assert_time_to_connect(&with(|node| node.stream_state = StreamState::Catchup));
        assert_time_to_connect(&with(|node| node.health.stays_out = Some("it is being seeded".to_owned())));
        assert_time_to_connect(&with(|node| node.health.damaged = true));
        assert_time_to_connect(&with(|node| node.health.space.refuses_wal = true));
        assert_time_to_connect(&with(|node| node.health.flush_stuck_ms = 60_000));
    }
}

#[test]
fn a_primary_has_time_to_follow_new_rules_for_the_sync_list() {
    let with = |change: fn(&mut ClusterState)| {
        let mut world = waiting_for_standbys();
        change(&mut world.state);
        world
    };
    assert_time_to_connect(&with(|state| state.settings.synchronous_standby_names = "ANY 2 (*)".to_owned()));
    assert_time_to_connect(&with(|state| state.sync.acks = 2));
    assert_time_to_connect(&with(|state| state.members.values_mut().for_each(|member| member.tags.no_sync = true)));
}

/// The assessments of a minute, one for each second, in which `at` gives the world.
fn minute(at: impl Fn(u64) -> World) -> Vec<Assessment> {
    minute_in_steps(1_000, at)
}

/// `at` gets the number of the step.
fn minute_in_steps(step_ms: u64, at: impl Fn(u64) -> World) -> Vec<Assessment> {
    let mut nodes = Assessment::default();
    let step = |number| {
        let mut world = at(number);
        world.seen.nodes.values_mut().for_each(|seen| seen.heard_at_ms += number * step_ms + 10);
        nodes = nodes.next(&Arc::new(world.state), &world.seen, NOW_MS + number * step_ms);
        nodes.clone()
    };
    (0..60_000 / step_ms).map(step).collect()
}

/// Both standbys have a stream, and lack one record.
fn behind(received_bytes: Option<u64>) -> World {
    let catches_up = |standby: &mut NodeReport| {
        standby.stream_state = StreamState::Catchup;
        standby.wal.received_bytes = received_bytes;
    };
    let world = waiting_for_standbys().report(1, |n1| n1.wal.end.lsn = n1.wal.end.lsn.advance(1 << 20));
    world.report(2, catches_up).report(3, catches_up)
}

#[test]
fn standbys_that_connect_and_receive_nothing_get_another_primary() {
    let state = waiting_for_standbys().state;
    let elects =
        |nodes: &Assessment| matches!(plan(&state, nodes, NOW_MS, 0).command, Some(Command::BeginElection { .. }));
    let failover = |at: fn(u64) -> World| minute(at).iter().position(elects);
    assert_eq!(failover(|_| behind(Some(0))), Some(7));
    assert_eq!(failover(|second| behind(Some(second / 4))), None, "the link is only slow");
    assert_eq!(failover(|_| behind(None)), None, "older releases do not tell");
}

#[test]
fn a_standby_that_comes_and_goes_gets_its_time_once_in_each_lack() {
    let state = waiting_for_standbys().state;
    let elects =
        |nodes: &Assessment| matches!(plan(&state, nodes, NOW_MS, 0).command, Some(Command::BeginElection { .. }));
    let flaps = |second| waiting_for_standbys().seen(2, |n2| n2.refused = second % 3 == 0);
    assert_eq!(minute(flaps).iter().position(elects), Some(4));

    let without_lack = |second| flaps(second).report(1, |n1| n1.health.without_standbys = None);
    assert!(!minute(without_lack).iter().any(|nodes| nodes.is_ready_standby(id(2))));
}

#[test]
fn the_visits_of_a_standby_add_up_however_short_they_are() {
    let state = waiting_for_standbys().state;
    let elects =
        |nodes: &Assessment| matches!(plan(&state, nodes, NOW_MS, 0).command, Some(Command::BeginElection { .. }));
    let killed: fn(&mut NodeObservation, u64) = |n2, _| n2.refused = true;
    let cut_off: fn(&mut NodeObservation, u64) = |n2, away_ms| n2.heard_at_ms -= away_ms;

    for (how, leave) in [("killed", killed), ("cut off", cut_off)] {
        for visit in 1..=20 {
            // In tenths of a second.
            let flaps = |step: u64| match (step % (visit + 15)).checked_sub(visit) {
                Some(away) => waiting_for_standbys().seen(2, |n2| leave(n2, (away + 1) * 100)),
                None => waiting_for_standbys(),
            };
            let nodes = minute_in_steps(100, flaps);
            let election = nodes.iter().position(elects).unwrap_or_else(|| panic!("{how} after {visit} steps"));
            let responds = |nodes: &&Assessment| nodes.of(id(2)).unwrap().is_responsive;
            assert_eq!(nodes[1..=election].iter().filter(responds).count(), 30, "{how} after {visit} steps");
        }
    }
}

#[test]
fn a_standby_that_has_used_up_its_time_gets_a_second_when_it_returns() {
    let nodes = minute_in_steps(100, |step| waiting_for_standbys().seen(2, |n2| n2.refused = step == 100));
    let unready: Vec<usize> = (30..600).filter(|step| !nodes[*step].is_ready_standby(id(2))).collect();
    assert_eq!(unready, Vec::from_iter(100..110));
}

#[test]
fn a_standby_that_starves_uses_up_its_time_before_the_primary_reports_the_lack() {
    let ready_at = |at: fn(u64) -> World| {
        let flaps = |second| {
            let world = at(second).report(1, |n1| n1.health.without_standbys = None);
            world.report(2, |n2| n2.stream_state = StreamState::Startup).seen(2, |n2| n2.refused = second % 2 == 0)
        };
        let nodes = minute(flaps);
        (0..60).filter(|second| nodes[*second].is_ready_standby(id(2))).take(2).collect::<Vec<_>>()
    };
    assert_eq!(ready_at(|_| behind(Some(0))), [9, 11]);
    assert!(ready_at(|second| behind(Some(second))).is_empty(), "it receives WAL, and has all its time at each return");
}

#[test]
fn a_starving_standby_cannot_stand_in_for_another_one() {
    let starves = |second| {
        let world = behind(Some(0)).report(3, |n3| n3.wal.received_bytes = Some(second));
        let streams = |standby: &mut NodeReport| standby.stream_state = StreamState::Streaming;
        world.report(1, |n1| n1.health.without_standbys = None).report(2, streams).report(3, streams)
    };
    let state = starves(0).state;
    let nodes = minute(starves);

    let without_n3 = |nodes| shortage(&state, nodes, &ids(&[1, 2]));
    assert_eq!(without_n3(&nodes[0]), None);
    assert_eq!(without_n3(&nodes[59]), Some(Shortage::Standbys { running: 0, needed: 1 }));
    assert_eq!([0, 59].map(|second| tolerance(&state, &nodes[second]).for_writes), [1, 0]);
}

#[test]
fn a_starving_standby_is_not_the_preferred_successor() {
    let starves = |second| {
        let mut world = behind(Some(0)).report(3, |n3| n3.wal.received_bytes = Some(second));
        world.state.members.get_mut(&id(2)).unwrap().tags.failover_priority = 200;
        world
    };
    let (World { state, seen, .. }, nodes) = (starves(0), minute(starves));
    let reports = seen.nodes.iter().map(|(node, observed)| (*node, &*observed.report)).collect();

    let winner = |second: usize| successor(&state, &reports, None, false, &nodes[second]).unwrap().winner;
    assert_eq!([0, 59].map(winner), [id(2), id(3)]);

    let mut without_primary = seen.clone();
    without_primary.nodes.remove(&id(1));
    assert!(nodes[59].next(&state.clone().into(), &without_primary, 60_000).has_starved(id(2)));
}

#[test]
fn each_standby_starves_by_itself() {
    let starves = |at: fn(u64) -> World| minute(at).iter().position(|nodes| nodes.starves(id(2)));
    assert_eq!(starves(|second| behind(Some(0)).report(3, |n3| n3.wal.received_bytes = Some(second))), Some(5));
    assert_eq!(starves(|second| behind((second % 2 == 1).then_some(0))), Some(7), "it restarts again and again");
    assert_eq!(starves(|_| world().report(2, |n2| n2.wal.received_bytes = Some(0))), None, "nothing is due");
    assert_eq!(starves(|_| behind(Some(0)).report(2, |n2| n2.wal.flush_lsn = Lsn::INVALID)), None, "its disk is slow");
    assert_eq!(starves(|second| behind(Some(0)).seen(2, |n2| n2.heard_at_ms -= second * 1_000)), None, "no news");
}

#[test]
fn a_timeout_of_never_does_not_make_a_standby_starve_sooner() {
    let starves = |receiver_timeout_ms| {
        let mut world = behind(Some(0));
        world.state.settings.wal_sender_timeout_ms = 0;
        world.state.settings.wal_receiver_timeout_ms = receiver_timeout_ms;
        minute(|_| world.clone()).iter().position(|nodes| nodes.starves(id(2)))
    };
    assert_eq!([starves(20_000), starves(0)], [Some(20), None]);
}

#[test]
fn a_relay_is_not_blamed_while_it_receives_a_large_record() {
    fn receives(second: u64) -> World {
        behind(Some(0)).report(3, |relay| relay.wal.received_bytes = Some(second))
    }
    let is_blamed = |at: fn(u64) -> World| minute(at).iter().any(|nodes| nodes.starves_behind(id(2), id(3)));
    assert!(!is_blamed(receives));
    assert!(is_blamed(|second| receives(second).report(3, |relay| relay.wal.end.lsn = relay.wal.end.lsn.advance(8))));
    assert!(is_blamed(|_| receives(0)), "it starves too");
}

#[test]
fn a_node_is_cut_off_after_longer_than_a_failover_and_until_its_first_contact() {
    let unconfirmed = world().report(1, |n1| n1.confirmed = false);
    let mut itself = unconfirmed.clone();
    itself.seen.me = id(1);

    for apart in [itself, unconfirmed, world().without(1), world().report(3, |me| me.peers.lost = ids(&[1]))] {
        let nodes = minute(|second| if matches!(second, 0 | 10..14 | 20..27) { apart.clone() } else { world() });
        let cut_off: Vec<usize> = (0..60).filter(|second| nodes[*second].is_cut_off()).collect();
        assert_eq!(cut_off, [0, 25, 26]);
    }
}

#[test]
fn the_sync_list_is_behind_until_it_has_the_safe_lsn() {
    let end = Lsn::new(500);
    let mut manager = SyncManager::new(id(1), TimelineId::FIRST, end, &waiting_for_standbys().state);
    manager.handle_local_flush(end);
    manager.handle_connected(ConnectionId::new(2), id(2), Incarnation::new(1), 0);

    let behind = [400, 500].map(Lsn::new).map(|lsn| {
        manager.handle_ack(ConnectionId::new(2), AckPosition { write: lsn, flush: lsn, apply: lsn });
        manager.list_behind_at()
    });
    assert_eq!(behind, [Some(Lsn::new(400)), None]);
}

#[test]
fn a_starving_standby_counts_as_disconnected_until_it_acknowledges_more() {
    let end = Lsn::new(500);
    let ack = |lsn| AckPosition { write: lsn, flush: lsn, apply: lsn };
    let mut manager = SyncManager::new(id(1), TimelineId::FIRST, end, &world().state);
    for node in [2, 3] {
        manager.handle_connected(ConnectionId::new(node), id(node), Incarnation::new(1), 0);
        manager.handle_ack(ConnectionId::new(node), ack(end));
    }

    manager.handle_starving([(id(2), end), (id(3), end)]);
    assert!(manager.lacks_standbys());
    assert!(!manager.prepares_list_without_acks(), "commits wait for one of them");

    manager.handle_ack(ConnectionId::new(3), ack(end.advance(1)));
    manager.handle_starving([(id(2), end), (id(3), end)]);
    assert!(!manager.lacks_standbys());
    assert_eq!(manager.status().wanted.members, ids(&[3]));
}
