//! A delayed standby, n3, in elections and in the rules that rehearse them.

use understudy_types::TimelineId;

use super::fixture::{Scenario, entry, id};
use super::{NotWinner, after_failure, successor};
use crate::failover::tolerance::tolerance;
use crate::state::Tags;
use crate::state::command::{Command, Outcome, apply};

const HOUR_MS: u64 = 3_600_000;

fn cluster() -> Scenario {
    let delayed = Tags { failover_priority: 200, no_sync: true, apply_delay_ms: HOUR_MS, ..Tags::default() };
    Scenario::new(3).list(&[2], 1).member(3, |n3| n3.tags = delayed)
}

fn preferring(mut cluster: Scenario, node: u64) -> Scenario {
    cluster.state.election.as_mut().expect("an election").preferred = Some(id(node));
    cluster
}

#[test]
fn its_wal_counts_but_it_neither_wins_nor_is_listed() {
    let election = cluster().sealed(2, 400).sealed(3, 500);
    assert_eq!(election.decide(), "n2 fetches from n3 up to 500");
    let fetched = election.sealed(2, 500);
    assert_eq!(fetched.decide(), "n2 opens 2 at 500, safe 500, sync 0 of");
    assert_eq!(fetched.rejected(3), Some(NotWinner::Delayed));
    let alone = fetched.member(2, |n2| n2.tags.failover_priority = 0).decide();
    assert!(alone.contains("n3 (a delayed standby, which is promoted only by name)"), "{alone}");
}

#[test]
fn it_wins_on_request_however_much_it_has_to_apply() {
    let end = 10 << 30;
    let election = cluster().sealed(2, end).sealed(3, end).report(2, |n2| n2.wal.apply_lsn = n2.wal.end.lsn);
    assert!(preferring(election.clone(), 3).decide().starts_with("n3 opens"));
    let (mut state, nodes) = (election.state.clone(), election.assessment());
    state.election = None;
    let next = |requested| successor(&state, &election.reports(), requested, false, &nodes).map(|next| next.winner);
    assert_eq!([next(None), next(Some(id(3)))], [Ok(id(2)), Ok(id(3))]);
    let (generation, timeline) = (state.generation, TimelineId::new(2));
    let begin = Command::BeginElection { generation, timeline, reason: String::new(), preferred: Some(id(3)) };
    assert!(matches!(apply(&mut state, &begin), Outcome::Applied { .. }));
}

#[test]
fn as_the_last_primary_it_goes_on_only_if_no_other_node_can() {
    let mut promoted = cluster();
    promoted.state.history = vec![entry(1, 3, 100)];
    assert!(!promoted.state.is_delayed(id(3)));
    let election = promoted.sealed(2, 500).sealed(3, 500);
    assert!(election.decide().starts_with("n2 opens"));
    assert!(election.member(2, |n2| n2.tags.failover_priority = 0).decide().starts_with("n3 opens"));
}

#[test]
fn it_does_not_count_as_a_node_that_could_take_over() {
    let running = cluster().sealed(1, 500).sealed(2, 500).sealed(3, 500);
    assert_eq!(tolerance(&running.state, &running.assessment()).for_writes, 1);
    let only_delayed = running.member(2, |n2| n2.tags.failover_priority = 0);
    assert_eq!(tolerance(&only_delayed.state, &only_delayed.assessment()).for_writes, 0);
    assert!(after_failure(&only_delayed.state, &only_delayed.assessment()).is_err());
}

#[test]
fn the_tag_needs_another_candidate() {
    let mut state = cluster().member(2, |n2| n2.tags.failover_priority = 0).state;
    let retag = Command::Retag { generation: state.generation, node: id(1), tags: state.members[&id(3)].tags.clone() };
    state.election = None;
    let Outcome::Rejected { reason } = apply(&mut state, &retag) else { panic!("no member could be elected") };
    assert!(matches!(reason, crate::state::command::Rejection::NobodyEligible { .. }), "{reason}");
}

#[test]
fn a_delay_begins_and_shrinks_with_the_cluster_state_and_grows_at_once() {
    let delay = |known, own| {
        let [known, own] = [known, own].map(|apply_delay_ms| Tags { apply_delay_ms, ..Tags::default() });
        known.apply_delay_with(&own).as_millis()
    };
    assert_eq!([delay(0, 5), delay(5, 0), delay(5, 9), delay(5, 2)], [0, 5, 9, 5]);
}
