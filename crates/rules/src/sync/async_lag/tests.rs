use proptest::prelude::*;
use understudy_types::{Incarnation, Position, TimelineId};

use super::*;
use crate::failover::election::fixture::{Scenario, entry, id, ids, new_cluster};
use crate::failover::election::may_promote;
use crate::state::MemberKind;
use crate::sync::{AckPosition, ConnectionId, Report, SyncManager, safe_lsn};

fn lsn(lsn: u64) -> Lsn {
    Lsn::new(lsn)
}

fn gate(limit: LagLimit) -> LagGate {
    let mut gate = LagGate::new(limit, lsn(100));
    gate.set_replicated(lsn(100));
    gate
}

#[test]
fn the_setting_is_a_size_or_a_time_and_never_a_guess() {
    let parsed = |text| LagLimit::parse(text).map(|limit| limit.map(|limit| limit.to_string()).unwrap_or_default());
    for (text, printed) in [("64kB", "64KiB"), ("5M", "5MiB"), ("17B", "17B"), ("1.5s", "1500ms"), ("5min", "5min")] {
        assert_eq!([parsed(text), parsed(printed)], [Some(printed.to_owned()), Some(printed.to_owned())]);
    }
    for off in ["", "0", "0s", "0MB", "OFF"] {
        assert_eq!(parsed(off), Some(String::new()), "{off}");
    }
    for invalid in ["5", "5m", "2d", "2TB", "-1", "on"] {
        assert_eq!(parsed(invalid), None, "{invalid}");
    }
}

#[test]
fn a_size_limits_how_far_a_commit_may_end_after_the_replicated_wal() {
    let mut gate = gate(LagLimit::Bytes(50));
    assert_eq!([gate.admit(lsn(150), 0), gate.admit(lsn(151), 0)], [Ok(()), Err(lsn(101))]);
    gate.set_replicated(lsn(101));
    assert_eq!([gate.admit(lsn(151), 0), gate.admit(lsn(900), 0)], [Ok(()), Err(lsn(850))]);
}

#[test]
fn a_time_counts_from_the_oldest_acknowledged_commit_that_is_not_replicated() {
    let mut gate = gate(LagLimit::Ms(1_000));
    // A quiet hour is no lag.
    assert_eq!([gate.admit(lsn(110), 3_600_000), gate.admit(lsn(120), 3_600_999)], [Ok(()); 2]);
    assert_eq!(gate.admit(lsn(130), 3_601_000), Err(lsn(110)));
    assert_eq!(gate.admit(lsn(100), 3_601_000), Ok(()), "a replicated commit is never lost");
    gate.set_replicated(lsn(110));
    assert_eq!([gate.admit(lsn(130), 3_601_500), gate.admit(lsn(140), 3_601_999)], [Ok(()), Err(lsn(120))]);
    gate.set_limit(LagLimit::Ms(5_000), lsn(140));
    assert_eq!(gate.admit(lsn(140), 3_602_000), Ok(()));
}

#[test]
fn commits_of_unknown_age_must_be_replicated_first() {
    let mut new = LagGate::new(LagLimit::Ms(1_000), lsn(100));
    assert_eq!(new.admit(lsn(110), 0), Err(lsn(100)));

    let mut changed = gate(LagLimit::Bytes(50));
    changed.set_limit(LagLimit::Ms(1_000), lsn(150));
    assert_eq!(changed.admit(lsn(160), 0), Err(lsn(150)));

    let mut lost = gate(LagLimit::Ms(1_000));
    assert_eq!(lost.admit(lsn(110), 0), Ok(()));
    lost.set_replicated(lsn(110));
    lost.set_replicated(lsn(100));
    assert_eq!(lost.admit(lsn(120), 1), Err(lsn(110)));
}

#[test]
fn the_examples_of_the_rule_hold() {
    let rule = |voters, witnesses: &[u64]| {
        let mut state = new_cluster(voters);
        state
            .members
            .iter_mut()
            .for_each(|(node, member)| member.kind = MemberKind::from_flags(ids(witnesses).contains(node), false));
        let rule = surviving_rule(&state, id(1));
        (rule.acks, rule.members.len())
    };
    assert_eq!([1, 2, 3, 4, 5].map(|voters| rule(voters, &[])), [(0, 0), (1, 1), (1, 2), (1, 3), (2, 4)]);
    assert_eq!([rule(3, &[3]), rule(5, &[4, 5]), rule(5, &[3, 4, 5])], [(1, 1), (2, 2), (1, 1)]);
}

#[test]
fn the_primary_counts_acknowledgements_and_heartbeats_of_undamaged_standbys() {
    let mut state = new_cluster(3);
    state.history.push(entry(1, 1, 100));
    "1KiB".clone_into(&mut state.settings.max_async_lag);
    assert_eq!(SyncManager::new(id(1), TimelineId::FIRST, lsn(100), &state).async_lag(), None, "not in mode async");
    state.settings.sync_mode = SyncMode::Async;
    let mut manager = SyncManager::new(id(1), TimelineId::FIRST, lsn(100), &state);
    let replicated = |manager: &SyncManager| manager.async_lag().expect("a limit").1.get();
    manager.handle_local_flush(lsn(500));
    assert_eq!(manager.async_lag(), Some((LagLimit::Bytes(1_024), Lsn::INVALID)));

    let (connection, incarnation) = (ConnectionId::new(1), Incarnation::new(1));
    manager.handle_connected(connection, id(2), incarnation, 0);
    manager.handle_ack(connection, AckPosition { write: lsn(400), flush: lsn(300), apply: lsn(100) });
    manager.handle_disconnected(connection);
    assert_eq!(replicated(&manager), 300);

    // n3 streams from another standby.
    let healthy = Report { incarnation, damaged: false, damage_epoch: 0, no_sync: true };
    manager.handle_report(id(3), healthy);
    manager.handle_reported_flush(id(3), 0, Position::new(TimelineId::NONE, lsn(450)));
    assert_eq!(replicated(&manager), 300, "its WAL is of another timeline");
    manager.handle_reported_flush(id(3), 0, Position::new(TimelineId::FIRST, lsn(600)));
    assert_eq!(replicated(&manager), 500, "an election may find only the WAL that the primary has flushed");
    assert_eq!(manager.async_lag_waits_for(lsn(450)).nodes, ids(&[]));
    assert_eq!(manager.async_lag_waits_for(lsn(700)).nodes, ids(&[2, 3]));

    manager.handle_report(id(3), Report { damaged: true, damage_epoch: 1, ..healthy });
    manager.handle_reported_flush(id(3), 1, Position::new(TimelineId::FIRST, lsn(400)));
    assert_eq!(replicated(&manager), 300, "no election counts a damaged node");
    manager.handle_report(id(3), Report { damage_epoch: 1, ..healthy });
    manager.handle_reported_flush(id(3), 0, Position::new(TimelineId::FIRST, lsn(600)));
    assert_eq!(replicated(&manager), 400, "this heartbeat was sent before the damage");
}

#[test]
fn a_limit_needs_standbys_that_stream_directly_or_through_another() {
    let lacks = |limit: &str, upstream: Option<&str>, connected: &[u64]| {
        let mut state = Scenario::new(5).list(&[], 0).mode(SyncMode::Async).state;
        state.settings.max_async_lag = limit.to_owned();
        state.members.get_mut(&id(3)).expect("a member").tags.upstream =
            upstream.map(|name| name.parse().expect("a name"));
        let mut manager = SyncManager::new(id(1), TimelineId::FIRST, lsn(100), &state);
        for node in connected {
            manager.handle_connected(ConnectionId::new(*node), id(*node), Incarnation::new(1), 0);
        }
        manager.lacks_standbys()
    };
    assert!(!lacks("0", None, &[]));
    assert!(lacks("1MB", None, &[2]));
    assert!(!lacks("1MB", None, &[2, 4]));
    assert!(!lacks("1MB", Some("n2"), &[2]));
    assert!(lacks("1MB", Some("n2"), &[]));
}

proptest! {
    /// Each of the other voters has a position, may be a witness, and may take part in the election.
    #[test]
    fn every_election_without_the_primary_finds_the_replicated_wal(
        others in proptest::collection::vec((100..200_u64, any::<bool>(), proptest::bool::weighted(0.7)), 1..7),
    ) {
        let mut scenario = Scenario::new(others.len() as u64 + 1).mode(SyncMode::Async);
        let mut flushes = std::collections::BTreeMap::new();
        for (number, (position, is_witness, takes_part)) in (2..).zip(others) {
            scenario = scenario.member(number, |member| member.kind = MemberKind::from_flags(is_witness, false));
            flushes.insert(id(number), lsn(position));
            if takes_part {
                scenario = scenario.sealed(number, position);
            }
        }
        let replicated = safe_lsn(&surviving_rule(&scenario.state, id(1)), Lsn::MAX, &flushes);
        if let Ok(qualified) = may_promote(&scenario.state, &scenario.reports(), &Default::default(), None, &Default::default()) {
            prop_assert!(qualified.switch_lsn >= replicated, "{qualified:?} lacks {replicated}");
        }
    }

    /// In each step, time passes, the standbys get some WAL, and a commit near the end of the WAL asks.
    #[test]
    fn the_commits_that_a_failover_would_lose_were_acknowledged_within_the_limit(
        steps in proptest::collection::vec((0..60_u64, 0..15_u64, 0..30_u64), 1..300),
    ) {
        let mut gate = gate(LagLimit::Ms(200));
        let (mut now_ms, mut wal_end, mut acknowledged) = (0, 100, Vec::new());
        for (pause_ms, received, before_end) in steps {
            (now_ms, wal_end) = (now_ms + pause_ms, wal_end + 10);
            gate.set_replicated(lsn(wal_end).min(gate.replicated().advance(received)));
            let end = lsn(wal_end - before_end);
            match gate.admit(end, now_ms) {
                Ok(()) => acknowledged.push((now_ms, end)),
                Err(awaited) => prop_assert!(gate.replicated() < awaited && awaited <= end),
            }
            acknowledged.retain(|(_, end)| *end > gate.replicated());
            if let (Some(first), Some(last)) = (acknowledged.first(), acknowledged.last()) {
                prop_assert!(last.0 - first.0 < 200, "{acknowledged:?}");
            }
        }
    }
}

#[test]
fn padding_that_the_standbys_lack_blocks_no_failover() {
    let decide = |end: u64| {
        let scenario = Scenario::new(3).mode(SyncMode::Async).list(&[], 0).sealed(2, 400).sealed(3, 500).leader(2);
        let mut scenario = scenario.sealed(1, end).report(1, |n1| {
            n1.seal = None;
            n1.wal.padding.push(lsn(600)..lsn(9_000));
        });
        scenario.state.settings.max_lag_on_failover_bytes = 200;
        scenario.primary_end = Some(lsn(end));
        scenario.decide()
    };

    assert!(decide(9_100).starts_with("n3 opens 2 at 500"), "{}", decide(9_100));
    assert!(decide(9_101).contains("201 bytes behind"), "{}", decide(9_101));
}
