//! Scenarios for the election rules (docs/internals/failover.md): each test shows an execution that needs one of the rules.
//!
//! Unless a test changes it: there are three nodes, n1 was the primary of timeline 1, the sync list is {n2, n3} with
//! one acknowledgement, n3 is the Raft leader, and the election is for timeline 2.

use understudy_types::{Lsn, SyncMode, TimelineId};

use super::fixture::{Scenario, entry, id, ids, new_cluster, report};
use super::{
    Criterion, Decision, NotWinner, Patience, UnmetCondition, decide, keep_primary_end, may_promote, primary_end,
    successor,
};
use crate::health::assess::Handicap;
use crate::health::observation::{NodeReport, Seal};
use crate::resources::disk::DiskSpace;
use crate::state::MemberKind;

fn three() -> Scenario {
    Scenario::new(3)
}

// Condition (a): a majority of voters has sealed.

#[test]
fn a_minority_of_voters_never_promotes() {
    let alone = three().list(&[], 0).sealed(1, 500);
    assert_eq!(
        alone.decide(),
        "no node can be promoted to timeline 2 yet: 1 of 3 voters sealed, 2 are needed: bring back 1 of n2, n3"
    );
    let blocked =
        may_promote(&alone.state, &alone.reports(), &Default::default(), None, &Default::default()).unwrap_err();
    assert!(!blocked.safe_override, "fencing cannot be overridden");
}

#[test]
fn a_seal_for_another_timeline_or_an_incomplete_one_does_not_count() {
    let seals = [None, Some((1, true)), Some((3, true)), Some((2, false))];
    for seal in seals.map(|seal| seal.map(|(t, complete)| Seal { timeline: TimelineId::new(t), complete })) {
        let scenario = three().sealed(2, 500).sealed(3, 500).report(3, |report| report.seal = seal);
        assert!(scenario.decide().contains("1 of 3 voters sealed, 2 are needed"), "{seal:?}: {}", scenario.decide());
    }
}

#[test]
fn a_node_that_follows_or_opened_the_timeline_does_not_count_as_sealed() {
    let scenario = three().sealed(2, 500).sealed(3, 500);
    let follows = scenario.clone().report(3, |report| report.timeline = TimelineId::new(2));
    assert!(follows.decide().contains("1 of 3 voters sealed, 2 are needed"), "{}", follows.decide());
    let has_records = scenario.sealed_on(3, 2, 900);
    assert!(has_records.decide().contains("1 of 3 voters sealed, 2 are needed"), "{}", has_records.decide());
}

#[test]
fn a_witness_and_a_node_out_of_service_seal_but_their_data_does_not_count() {
    let scenario = three().list(&[2], 1).member(3, |n3| n3.kind = MemberKind::Witness).sealed(2, 500).sealed(3, 900);
    assert_eq!(scenario.decide(), "n2 opens 2 at 500, safe 500, sync 0 of");
    assert_eq!(scenario.rejected(3), Some(NotWinner::Witness));
    let out_of_service = three().list(&[2], 1).sealed(2, 500).sealed(3, 900);
    let out_of_service = out_of_service.report(3, |report| report.health.stays_out = Some("needs a seed".to_owned()));
    assert_eq!(out_of_service.decide(), "n2 opens 2 at 500, safe 500, sync 1 of");
    assert_eq!(out_of_service.rejected(3).unwrap().to_string(), "needs a seed");
}

#[test]
fn a_learner_is_no_voter_but_its_data_counts() {
    let scenario = Scenario::new(4).list(&[4], 1).member(4, |n4| n4.voter = false).sealed(2, 400).sealed(4, 500);
    assert!(scenario.decide().contains("1 of 3 voters sealed, 2 are needed"), "{}", scenario.decide());
    // Its data counts on the sync list, as a source, and as a winner.
    assert_eq!(scenario.sealed(3, 300).leader(2).decide(), "n4 opens 2 at 500, safe 500, sync 1 of");
}

// Condition (b): the leases have expired.

#[test]
fn a_lease_that_may_still_run_blocks_the_promotion() {
    // INV-LINEAR: n1 and n2 may be the majority that allows n1 to answer reads.
    let bound = three().sealed(2, 500).sealed(3, 500).report(2, |report| report.lease_left_ms = 640);
    assert_eq!(
        bound.decide(),
        "no node can be promoted to timeline 2 yet: leases that n2 granted to the old primary may still run: they expire \
         within primary_lease"
    );
    let blocked =
        may_promote(&bound.state, &bound.reports(), &Default::default(), None, &Default::default()).unwrap_err();
    assert!(!blocked.safe_override, "a lease cannot be overridden");
    let run_out = bound.report(2, |report| report.lease_left_ms = 0);
    assert_eq!(run_out.decide(), "n2 opens 2 at 500, safe 500, sync 1 of n3");
}

#[test]
fn leases_must_have_expired_on_a_majority_of_sealed_voters() {
    let five = Scenario::new(5).sealed(2, 500).sealed(3, 500).sealed(4, 500).sealed(5, 500);
    let one = five.clone().report(2, |report| report.lease_left_ms = 640);
    assert_eq!(one.decide(), "n2 opens 2 at 500, safe 500, sync 1 of n3 n4 n5");
    let two = one.report(3, |report| report.lease_left_ms = 1);
    assert!(two.decide().contains("leases that n2, n3 granted"), "{}", two.decide());
    let unsealed = five.report(3, |report| report.lease_left_ms = 1).report(4, |report| report.seal = None);
    assert!(unsealed.decide().contains("leases that n3 granted"), "{}", unsealed.decide());
}

#[test]
fn the_seal_of_the_old_primary_ends_its_lease() {
    let bound = three().list(&[2], 1).sealed(1, 500).sealed(2, 500).report(2, |report| report.lease_left_ms = 640);
    assert_eq!(bound.decide(), "n1 opens 2 at 500, safe 500, sync 1 of n2");
    let incomplete = bound.report(1, |report| report.seal = None).sealed(3, 500);
    assert!(incomplete.decide().contains("leases that n2 granted"), "{}", incomplete.decide());
}

#[test]
fn a_node_that_a_majority_cannot_connect_to_is_ranked_lower() {
    // Its heartbeats arrive, but no node could stream from it. The next election would follow at once, and it would win
    // again.
    let two = three().list(&[2, 3], 2).sealed(2, 900).sealed(3, 500).leader(1);
    assert!(two.decide().starts_with("n2 opens 2 at 900"), "{}", two.decide());
    let one_lost_it = two.clone().report(3, |report| report.peers.lost = [id(2)].into());
    assert!(one_lost_it.decide().starts_with("n2 opens"), "one of three is no majority");
    let lost = one_lost_it.sealed(1, 400).report(1, |report| report.peers.lost = [id(2)].into());
    assert_eq!(lost.decide(), "n3 fetches from n2 up to 900");
    assert_eq!(lost.rejected(2), Some(NotWinner::Outranked { by: Criterion::Handicap(Handicap::Unreachable) }));
}

#[test]
fn a_node_whose_store_is_ahead_of_its_wal_is_only_a_source() {
    // Mode async: n1 was the primary of timeline 1 and n2 of timeline 2; n1 had applied more than timeline 2 kept. The
    // election is for timeline 3.
    let mut diverged = three().mode(SyncMode::Async).list(&[], 0);
    diverged.state.history.push(entry(2, 2, 300));
    diverged.state.election.as_mut().expect("open").timeline = TimelineId::new(3);
    let diverged = diverged.sealed(1, 900).sealed_on(3, 2, 400).report(1, |n1| n1.wal.apply_lsn = Lsn::new(800));
    assert!(diverged.decide().starts_with("n3 opens 3 at 400"), "{}", diverged.decide());
    let why = diverged.rejected(1).expect("not the winner").to_string();
    assert_eq!(why, "its store has applied up to 0/00000320, but its WAL leaves the timeline history at 0/0000012C");
}

// Condition (c): max(1, |members| - acks + 1) members of the sync list are counted, or the old primary.

#[test]
fn fewer_acknowledgements_need_more_members_of_the_sync_list() {
    // Five nodes; the sync list is {n2, n3, n4, n5}: 4 - acks + 1 of them must be counted. The primary is down.
    for (acks, needed) in [(1, 4), (2, 3), (3, 2), (4, 1)] {
        for counted in 1..=4_u64 {
            let mut scenario = Scenario::new(5).list(&[2, 3, 4, 5], acks);
            for node in 2..=5 {
                scenario = scenario.sealed(node, 500);
                // All others have sealed too, so that (a) is met, but their data does not count.
                scenario = scenario.report(node, |report| report.health.damaged = node - 1 > counted);
            }
            let result =
                may_promote(&scenario.state, &scenario.reports(), &Default::default(), None, &Default::default());
            assert_eq!(result.is_ok(), counted >= needed, "{acks} acks, {counted} counted");
        }
    }
}

#[test]
fn one_missing_sync_standby_may_be_the_only_node_with_an_acknowledged_commit() {
    let scenario = Scenario::new(4).list(&[2, 3], 1).sealed(2, 500).sealed(4, 900).member(1, |n1| n1.voter = false);
    assert_eq!(
        scenario.decide(),
        "no node can be promoted to timeline 2 yet: 1 of 2 sync standbys sealed undamaged, 2 are needed, because a missing \
         one may be the only node with an acknowledged commit: bring back 1 of n3, or the old primary n1"
    );
    let blocked =
        decide(&scenario.state, &scenario.reports(), None, &scenario.assessment(), Patience::Early).unwrap_err();

    assert!(blocked.safe_override, "only data is missing");
    // Either of them ends the wait.
    assert_eq!(scenario.clone().sealed(3, 600).decide(), "n3 fetches from n4 up to 900");
    assert_eq!(scenario.sealed(1, 700).decide(), "n1 fetches from n4 up to 900");
}

#[test]
fn the_old_primary_is_sufficient_because_it_flushed_what_it_acknowledged() {
    assert_eq!(three().sealed(1, 500).sealed(2, 300).decide(), "n1 opens 2 at 500, safe 500, sync 1 of");
}

#[test]
fn with_an_empty_list_or_no_acknowledgements_only_the_old_primary_is_sufficient() {
    for (members, acks) in [(&[][..], 0), (&[][..], 1), (&[2, 3][..], 0)] {
        let scenario = three().mode(SyncMode::Required).list(members, acks).sealed(2, 500).sealed(3, 500);
        assert_eq!(
            scenario.decide(),
            "no node can be promoted to timeline 2 yet: only the old primary has all acknowledged commits: \
             bring back n1",
            "{members:?} {acks}"
        );
        assert!(scenario.sealed(1, 600).decide().starts_with("n1 opens 2 at 600, safe 600"), "{members:?} {acks}");
    }
}

#[test]
fn in_a_new_cluster_any_node_is_sufficient() {
    let mut scenario = three();
    scenario.state = new_cluster(3);
    scenario.state.election = three().state.election;
    scenario.state.election.as_mut().unwrap().timeline = TimelineId::FIRST;
    let scenario = scenario.sealed_on(2, 0, 100).sealed_on(3, 0, 100);
    assert_eq!(scenario.decide(), "n2 opens 1 at 100, safe 100, sync 1 of n3");
}

#[test]
fn a_list_that_is_shorter_than_its_acknowledgements_needs_one_member() {
    let scenario = three().mode(SyncMode::Required).names("ANY 2 (*)").list(&[2], 2).sealed(2, 500).sealed(3, 300);
    assert_eq!(scenario.decide(), "n2 opens 2 at 500, safe 500, sync 2 of");
}

// Damaged nodes.

#[test]
fn a_damaged_standby_seals_but_does_not_count() {
    let scenario = three().sealed(2, 500).sealed(3, 500).report(3, |report| report.health.damaged = true);
    assert_eq!(
        scenario.decide(),
        "no node can be promoted to timeline 2 yet: 1 of 2 sync standbys sealed undamaged, 2 are needed, because a missing \
         one may be the only node with an acknowledged commit: bring back 1 of n3 (its WAL is damaged), or the old primary n1"
    );
}

#[test]
fn a_damaged_old_primary_does_not_count_either() {
    let scenario = three().list(&[], 0).sealed(1, 300).sealed(2, 200).report(1, |report| report.health.damaged = true);
    assert!(scenario.decide().ends_with("bring back n1 (its WAL is damaged)"), "{}", scenario.decide());
}

#[test]
fn a_damaged_node_is_neither_source_nor_winner_nor_on_the_new_list() {
    let scenario = Scenario::new(4).list(&[2, 3], 2).sealed(2, 500).sealed(3, 500).sealed(4, 900);
    let scenario = scenario.member(4, |n4| n4.tags.failover_priority = 500).report(4, |n4| n4.health.damaged = true);
    assert_eq!(scenario.decide(), "n2 opens 2 at 500, safe 500, sync 1 of n3");
    assert!(matches!(scenario.rejected(4), Some(NotWinner::Handicapped { handicap: Handicap::Damaged, .. })));
}

// Positions.

#[test]
fn wal_beyond_the_end_of_its_timeline_does_not_count() {
    // Timeline 2 forked from timeline 1 at 400. n3 has WAL of timeline 1 up to 900, so its position is 400.
    let mut scenario = three();
    scenario.state.history.push(entry(2, 1, 400));
    scenario.state.election.as_mut().unwrap().timeline = TimelineId::new(3);
    let scenario = scenario.sealed_on(2, 2, 450).sealed_on(3, 1, 900);
    assert_eq!(scenario.decide(), "n2 opens 3 at 450, safe 450, sync 1 of");
}

#[test]
fn only_flushed_wal_counts() {
    let scenario = three().list(&[2, 3], 2).sealed(2, 500).report(2, |report| report.wal.flush_lsn = Lsn::new(350));
    assert_eq!(scenario.sealed(3, 400).leader(1).decide(), "n3 opens 2 at 400, safe 350, sync 1 of n2");
}

// F.

#[test]
fn f_is_the_acks_th_highest_position_of_the_counted_members() {
    let all = |acks| Scenario::new(4).list(&[2, 3, 4], acks).sealed(2, 500).sealed(3, 450).sealed(4, 400).leader(4);
    assert_eq!(all(1).decide(), "n2 opens 2 at 500, safe 500, sync 1 of");
    assert_eq!(all(2).decide(), "n2 opens 2 at 500, safe 450, sync 1 of n3");
    assert_eq!(all(3).decide(), "n2 opens 2 at 500, safe 400, sync 1 of n3 n4");
}

#[test]
fn f_is_higher_if_a_member_is_not_counted() {
    // Two members acknowledged. n4 may be one of them, and then the other one is either n2 or n3.
    let scenario = Scenario::new(4).list(&[2, 3, 4], 2).sealed(2, 500).sealed(3, 450).sealed(1, 1).leader(4);
    let scenario = scenario.report(1, |n1| n1.health.damaged = true);
    assert_eq!(scenario.decide(), "n2 opens 2 at 500, safe 500, sync 1 of");
}

#[test]
fn f_is_the_lowest_position_if_the_list_is_shorter_than_acks() {
    let scenario = three().mode(SyncMode::Required).names("ANY 2 (*)").list(&[2], 2).sealed(2, 400).sealed(3, 500);
    assert_eq!(scenario.decide(), "n2 fetches from n3 up to 500");
    let scenario = scenario.leader(2);
    assert_eq!(scenario.decide(), "n3 opens 2 at 500, safe 400, sync 2 of n2");
}

#[test]
fn f_is_at_most_the_position_of_a_counted_old_primary() {
    // n2 received WAL that n1 had not flushed yet, so n1 never acknowledged it.
    let scenario = three().sealed(1, 450).sealed(2, 500).sealed(3, 400);
    assert_eq!(scenario.decide(), "n2 opens 2 at 500, safe 450, sync 1 of n1");
    assert_eq!(scenario.leader(2).decide(), "n1 fetches from n2 up to 500");
}

#[test]
fn f_is_the_position_of_the_old_primary_if_the_list_does_not_qualify() {
    // n3 is not counted, and the position of n2 does not show what n3 acknowledged.
    let scenario = three().sealed(1, 500).sealed(2, 300).leader(3);
    assert_eq!(scenario.decide(), "n1 opens 2 at 500, safe 500, sync 1 of");
    // The same holds if another node has more WAL than the old primary.
    assert_eq!(three().sealed(1, 500).sealed(2, 700).leader(1).decide(), "n2 opens 2 at 700, safe 500, sync 1 of n1");
}

#[test]
fn f_equals_s_in_mode_async() {
    let scenario = three().mode(SyncMode::Async).list(&[], 0).sealed(2, 400).sealed(3, 500).leader(2);
    assert_eq!(scenario.decide(), "n3 opens 2 at 500, safe 500, sync 0 of");
}

// Mode async.

#[test]
fn in_mode_async_a_standby_within_the_lag_limit_is_sufficient() {
    let scenario = |end: Option<u64>| {
        let mut scenario = three().mode(SyncMode::Async).list(&[], 0).sealed(2, 400).sealed(3, 500).leader(2);
        scenario.state.settings.max_lag_on_failover_bytes = 2 << 10;
        scenario.primary_end = end.map(Lsn::new);
        scenario
    };
    assert!(scenario(None).decide().starts_with("n3 opens 2 at 500"));
    assert!(scenario(Some(2548)).decide().starts_with("n3 opens 2 at 500"));
    assert_eq!(
        scenario(Some(2549)).decide(),
        "no node can be promoted to timeline 2 yet: the best standby is 2049 bytes behind the last known end of the \
         old primary's WAL, but max_lag_on_failover is 2KiB: bring back the old primary n1, or a standby with more WAL"
    );
    // The old primary is sufficient without this limit. A standby may know a later end than the leader.
    assert!(scenario(Some(2549)).sealed(1, 2549).decide().starts_with("n1 opens 2 at 2549, safe 2549"));
    let informed = scenario(None).report(2, |report| report.wal.safe_lsn = Lsn::new(2700));
    assert!(informed.decide().contains("2200 bytes behind"), "{}", informed.decide());
}

#[test]
fn in_mode_async_an_undamaged_node_with_data_must_have_sealed() {
    let scenario = three().mode(SyncMode::Async).list(&[], 0).sealed(2, 400).sealed(3, 400);
    let scenario =
        scenario.report(2, |report| report.health.damaged = true).member(3, |n3| n3.kind = MemberKind::Witness);
    assert_eq!(
        scenario.decide(),
        "no node can be promoted to timeline 2 yet: no undamaged node with data has sealed: bring back one of n1, n2 (its \
         WAL is damaged)"
    );
}

// S, the winner and the source.

#[test]
fn the_winner_fetches_what_it_lacks_before_it_is_promoted() {
    let scenario = three().member(2, |n2| n2.tags.failover_priority = 200).sealed(2, 300).sealed(3, 500);
    assert_eq!(scenario.decide(), "n2 fetches from n3 up to 500");
    let fetched = scenario.sealed(2, 500);
    assert_eq!(fetched.decide(), "n2 opens 2 at 500, safe 500, sync 1 of n3");
}

#[test]
fn a_node_of_priority_zero_is_only_a_source() {
    let scenario = three().member(3, |n3| n3.tags.failover_priority = 0).sealed(2, 300).sealed(3, 500);
    assert_eq!(scenario.decide(), "n2 fetches from n3 up to 500");
    assert_eq!(scenario.rejected(3), Some(NotWinner::PriorityZero));
    let fetched = scenario.sealed(2, 500);
    assert_eq!(fetched.decide(), "n2 opens 2 at 500, safe 500, sync 1 of");
}

#[test]
fn candidates_are_ordered_by_priority_raft_leadership_position_and_node_id() {
    let five = || Scenario::new(5).list(&[2, 3, 4, 5], 4).sealed(2, 500).sealed(3, 500).sealed(4, 600).leader(5);
    assert!(five().decide().starts_with("n4 opens 2 at 600"), "position: {}", five().decide());
    assert_eq!(five().rejected(2), Some(NotWinner::Outranked { by: Criterion::Position }));
    let leads = five().leader(4);
    assert_eq!(leads.decide(), "n2 fetches from n4 up to 600", "the Raft leader is ranked lower");
    assert_eq!(leads.rejected(4), Some(NotWinner::Outranked { by: Criterion::RaftLeader }));
    assert_eq!(leads.rejected(3), Some(NotWinner::Outranked { by: Criterion::NodeId }));
    assert_eq!(leads.rejected(5), Some(NotWinner::NotHeard));
    let preferred = leads.member(4, |n4| n4.tags.failover_priority = 101);
    assert!(preferred.decide().starts_with("n4 opens 2 at 600"), "priority: {}", preferred.decide());
    assert_eq!(preferred.rejected(2), Some(NotWinner::Outranked { by: Criterion::Priority }));
}

#[test]
fn a_switchover_goes_to_the_requested_node_or_back_to_the_old_primary() {
    let mut switchover = three().sealed(1, 500).sealed(2, 500).sealed(3, 500);
    switchover.state.election.as_mut().expect("open").preferred = Some(id(3));
    assert!(switchover.decide().starts_with("n3 opens 2"), "although it leads Raft: {}", switchover.decide());
    assert_eq!(switchover.rejected(1), Some(NotWinner::Outranked { by: Criterion::Requested }));
    let full = |report: &mut NodeReport| report.health.space = DiskSpace::with_reserve(100).measured(99);
    let failed = switchover.report(3, full).member(2, |n2| n2.tags.failover_priority = 900);
    assert!(failed.decide().starts_with("n1 opens 2"), "{}", failed.decide());
}

#[test]
fn a_successor_is_the_requested_node_or_the_best_one() {
    // The primary and the standbys have not sealed.
    let mut healthy = three().member(2, |n2| n2.tags.failover_priority = 900);
    healthy.state.election = None;
    healthy.reports = (1..=3).map(|number| (id(number), report(number, 1, 500))).collect();
    let next = |scenario: &Scenario, requested| {
        let next = successor(&scenario.state, &scenario.reports(), requested, false, &scenario.assessment());
        next.map(|next| scenario.state.name_of(next.winner)).unwrap_or_else(|refused| refused.to_string())
    };
    assert_eq!(next(&healthy, None), "n2");
    assert_eq!(next(&healthy, Some(id(3))), "n3");
    let never = healthy.clone().member(3, |n3| n3.tags.failover_priority = 0);
    assert_eq!(next(&never, Some(id(3))), "n3 cannot take over now: failover_priority 0");
    // The primary is gone, and nobody else has everything that it acknowledged.
    let mut alone = healthy.list(&[], 0);
    alone.reports.remove(&id(1));
    assert!(next(&alone, None).contains("only the old primary has all acknowledged commits"), "{}", next(&alone, None));
    // An operator accepts the loss, but not another successor.
    let accepted = |scenario: &Scenario| {
        let next = successor(&scenario.state, &scenario.reports(), Some(id(3)), true, &scenario.assessment());
        next.map_or_else(|refused| refused.to_string(), |next| scenario.state.name_of(next.winner))
    };
    assert_eq!(accepted(&alone), "n3");
    let never = alone.member(3, |n3| n3.tags.failover_priority = 0);
    assert_eq!(accepted(&never), "n3 cannot take over now: failover_priority 0");
}

#[test]
fn an_operator_can_accept_a_loss_but_no_promotion_without_a_majority() {
    let mut lost = three().list(&[], 0).sealed(2, 400).sealed(3, 500);
    assert!(lost.decide().contains("bring back n1"), "{}", lost.decide());
    lost.state.election.as_mut().expect("open").loss_accepted = true;
    assert_eq!(lost.decide(), "n2 fetches from n3 up to 500");
    let lost = lost.sealed(2, 500);
    assert!(lost.decide().starts_with("n2 opens 2 at 500, safe 500"), "{}", lost.decide());
    let Ok(Decision::Promote(promotion)) =
        decide(&lost.state, &lost.reports(), None, &lost.assessment(), Patience::Early)
    else {
        panic!("blocked")
    };
    assert!(promotion.is_lossy);
    let mut minority = lost;
    minority.reports.remove(&id(3));
    assert!(minority.decide().contains("1 of 3 voters sealed, 2 are needed"), "{}", minority.decide());
}

#[test]
fn a_node_without_space_for_writes_is_ranked_lower() {
    let full = |report: &mut NodeReport| report.health.space = DiskSpace::with_reserve(100).measured(99);
    let scenario = three().member(2, |n2| n2.tags.failover_priority = 900).sealed(2, 500).sealed(3, 400);
    assert!(scenario.decide().starts_with("n2 opens"));
    let one = scenario.report(2, full);
    assert_eq!(one.decide(), "n3 fetches from n2 up to 500");
    assert_eq!(one.rejected(2), Some(NotWinner::Outranked { by: Criterion::DiskFull }));
    // If all disks are full, one node is promoted anyway and answers reads.
    let all = one.report(3, full);
    assert!(all.decide().starts_with("n2 opens"), "{}", all.decide());
}

#[test]
fn a_node_that_failed_to_open_its_last_timeline_is_ranked_last() {
    let scenario = three().member(2, |n2| n2.tags.failover_priority = 900).sealed(2, 500).sealed(3, 400);
    assert!(scenario.decide().starts_with("n2 opens"));
    let failed = scenario.clone().report(2, |report| report.health.failed_to_open = Some(TimelineId::new(1)));
    assert_eq!(failed.decide(), "n3 fetches from n2 up to 500");
    assert_eq!(failed.rejected(2), Some(NotWinner::Outranked { by: Criterion::Handicap(Handicap::FailedToOpen) }));
    // An earlier failure does not count: other nodes have failed since, or no other node could be promoted.
    let mut earlier = scenario.report(2, |report| report.health.failed_to_open = Some(TimelineId::new(1)));
    earlier.state.history.push(entry(2, 3, 400));
    earlier.state.election.as_mut().unwrap().timeline = TimelineId::new(3);
    let earlier = earlier.sealed_on(3, 1, 400).sealed_on(2, 1, 500);
    assert!(earlier.clone().decide().starts_with("n2 opens 3 at 400"), "{}", earlier.decide());
}

#[test]
fn a_node_that_does_not_hear_the_raft_leader_wins_only_if_there_is_no_other() {
    // INV-ALIVE: it would not learn of its promotion.
    let scenario =
        Scenario::new(4).member(2, |n2| n2.tags.failover_priority = 900).sealed(2, 500).sealed(3, 500).sealed(4, 500);
    assert!(scenario.decide().starts_with("n2 opens"));
    let deaf = scenario.clone().report(2, |report| report.peers.hears = [id(1), id(3)].into());
    assert!(deaf.decide().starts_with("n3 opens"), "{}", deaf.decide());
    assert_eq!(deaf.rejected(2), Some(NotWinner::Outranked { by: Criterion::Handicap(Handicap::BehindInRaft) }));
    let without_raft = scenario.report(4, |leader| leader.peers.raft_silent = ids(&[2]));
    assert!(without_raft.decide().starts_with("n3 opens"), "{}", without_raft.decide());
    let alone = deaf.member(3, |n3| n3.tags.failover_priority = 0).member(4, |n4| n4.tags.failover_priority = 0);
    assert!(alone.decide().starts_with("n2 opens"), "{}", alone.decide());
}

#[test]
fn a_node_that_could_not_fetch_is_ranked_below_one_with_all_wal() {
    let scenario = three().member(2, |n2| n2.tags.failover_priority = 900).sealed(2, 300).sealed(3, 500);
    assert_eq!(scenario.decide(), "n2 fetches from n3 up to 500");
    let stuck = scenario.clone().report(2, |report| report.health.could_not_fetch = Some(TimelineId::new(2)));
    assert!(stuck.decide().starts_with("n3 opens"), "{}", stuck.decide());
    assert_eq!(stuck.rejected(2), Some(NotWinner::Outranked { by: Criterion::CouldNotFetch }));
    let of_another_election = scenario.clone().report(2, |n2| n2.health.could_not_fetch = Some(TimelineId::new(1)));
    assert_eq!(of_another_election.decide(), "n2 fetches from n3 up to 500");
    // No other node can be promoted, so it tries again.
    let alone = stuck.member(3, |n3| n3.tags.failover_priority = 0);
    assert_eq!(alone.decide(), "n2 fetches from n3 up to 500");
}

#[test]
fn unacknowledged_wal_that_no_node_can_fetch_is_abandoned() {
    // INV-ALIVE: the old primary sends heartbeats and has sealed, but no node can connect to it.
    let lost = |report: &mut NodeReport| report.peers.lost = [id(1)].into();
    let scenario = three().sealed(1, 700).sealed(2, 300).sealed(3, 500).report(2, lost).report(3, lost);
    assert_eq!(scenario.decide(), "n2 fetches from n1 up to 700");
    let failed = |report: &mut NodeReport| report.health.could_not_fetch = Some(TimelineId::new(2));
    let one_failed = scenario.report(2, failed);
    assert_eq!(one_failed.decide(), "n3 opens 2 at 500, safe 500, sync 1 of");
    // The WAL may have been acknowledged, so the next candidate tries.
    assert_eq!(one_failed.clone().list(&[], 0).decide(), "n3 fetches from n1 up to 700");
    let both_failed = one_failed.report(3, failed);
    assert_eq!(both_failed.decide(), "n3 opens 2 at 500, safe 500, sync 1 of");
    // WAL that can be neither fetched nor given up makes its node the winner, although that is unreachable.
    assert_eq!(both_failed.clone().list(&[], 0).decide(), "n1 opens 2 at 700, safe 700, sync 1 of");
    // In mode `async` it may have been acknowledged, so it is fetched again for a while.
    let lagging = both_failed.mode(SyncMode::Async);
    let (state, reports, nodes) = (&lagging.state, lagging.reports(), lagging.assessment());
    assert!(matches!(decide(state, &reports, None, &nodes, Patience::Early), Ok(Decision::Fetch { .. })));
    assert!(matches!(decide(state, &reports, None, &nodes, Patience::ForFetch), Ok(Decision::Promote(_))));
}

#[test]
fn a_primary_from_which_nobody_could_stream_is_asked_only_for_wal_that_may_be_acknowledged() {
    let scenario = three().sealed(1, 700).sealed(2, 500).sealed(3, 500).member(2, |n2| n2.tags.failover_priority = 900);
    assert_eq!(scenario.decide(), "n2 fetches from n1 up to 700");
    let scenario = scenario.report(1, |n1| n1.health.without_standbys = Some(TimelineId::FIRST));
    assert!(scenario.decide().starts_with("n2 opens 2 at 500"), "{}", scenario.decide());
    assert_eq!(scenario.clone().list(&[], 0).decide(), "n2 fetches from n1 up to 700");
    let scenario = scenario.mode(SyncMode::Async);
    assert_eq!(scenario.decide(), "n2 fetches from n1 up to 700");
    let reports = scenario.reports.iter().map(|(node, report)| (*node, report)).collect();
    let later = decide(&scenario.state, &reports, None, &scenario.assessment(), Patience::ForFetch);
    assert!(matches!(later, Ok(Decision::Fetch { .. })), "{later:?}");
}

#[test]
fn the_heartbeats_of_a_candidate_must_reach_a_majority_of_voters() {
    let scenario = Scenario::new(3).sealed(2, 500).sealed(3, 400).leader(3);
    assert!(scenario.decide().starts_with("n2 opens"));
    let cut_off = scenario.report(3, |report| report.peers.hears = [id(1)].into());
    assert_eq!(
        cut_off.rejected(2),
        None,
        "n3 needs WAL from n2 but cannot reach it, and the heartbeats of n2 reach no other node"
    );
    assert_eq!(
        cut_off.decide(),
        "no node can be promoted to timeline 2 yet: no member can take over: n1 (takes no part), n2 (voters that receive its heartbeats: \
         1, needed: 2), n3 (its WAL ends at 0/00000190, and it reaches no node with WAL up to 0/000001F4)"
    );
}

#[test]
fn missing_candidates_do_not_allow_a_safe_override() {
    let scenario = three().member(2, |n2| n2.tags.failover_priority = 0).member(3, |n3| n3.tags.failover_priority = 0);
    let scenario = scenario.sealed(2, 500).sealed(3, 400);
    let blocked =
        decide(&scenario.state, &scenario.reports(), None, &scenario.assessment(), Patience::Early).unwrap_err();
    assert!(matches!(&blocked.unmet[..], [UnmetCondition::Candidate { rejected }] if rejected.len() == 3));
    assert!(!blocked.safe_override);
}

#[test]
fn the_promotion_names_the_incarnation_of_the_report() {
    let scenario = three().sealed(2, 500).sealed(3, 500);
    let scenario = scenario.report(2, |report| report.incarnation = understudy_types::Incarnation::new(77));
    let super::Decision::Promote(promotion) =
        decide(&scenario.state, &scenario.reports(), None, &scenario.assessment(), Patience::Early).unwrap()
    else {
        panic!("nothing to fetch");
    };
    assert_eq!((promotion.node, promotion.incarnation.get()), (id(2), 77));
}

// The new sync list.

#[test]
fn the_new_list_contains_only_nodes_with_all_wal_up_to_f() {
    let five = Scenario::new(5).list(&[2, 3, 4, 5], 3).names("ANY 2 (*)");
    let five = five.sealed(2, 500).sealed(3, 450).sealed(4, 449).sealed(5, 448).leader(5);
    assert_eq!(five.decide(), "n2 opens 2 at 500, safe 449, sync 2 of n3 n4");
    let tagged = five.clone().member(3, |n3| n3.tags.no_sync = true);
    assert_eq!(tagged.decide(), "n2 opens 2 at 500, safe 449, sync 1 of n4");
    let tagged = five.member(3, |n3| n3.tags.failover_priority = 0);
    assert_eq!(tagged.decide(), "n2 opens 2 at 500, safe 449, sync 1 of n4");
}

#[test]
fn the_acknowledgements_of_the_new_list_follow_mode_and_setting() {
    let show = |mode, wanted, members: &[u64]| {
        let needed = if mode == SyncMode::Required { wanted } else { 0 };
        let list = crate::sync::list_of(mode, wanted, needed, super::fixture::ids(members));
        (list.acks, list.members.len())
    };
    assert_eq!(show(SyncMode::Async, 2, &[2, 3]), (0, 0));
    assert_eq!(show(SyncMode::Preferred, 0, &[2, 3]), (0, 0));
    assert_eq!(show(SyncMode::Preferred, 2, &[2, 3, 4]), (2, 3));
    assert_eq!(show(SyncMode::Preferred, 2, &[2]), (1, 1));
    assert_eq!(show(SyncMode::Preferred, 1, &[]), (0, 0));
    assert_eq!(show(SyncMode::Required, 2, &[2]), (2, 1));
    assert_eq!(show(SyncMode::Required, 1, &[]), (1, 0));
}

#[test]
fn a_node_with_much_wal_to_apply_is_ranked_lower() {
    // INV-ALIVE: it could not open the timeline soon.
    let mib = |count: u64| count << 20;
    let applied = |lsn| move |report: &mut NodeReport| report.wal.apply_lsn = Lsn::new(lsn);
    let scenario = three().sealed(2, mib(900)).sealed(3, mib(900)).leader(3);
    let one = scenario.report(2, applied(mib(800))).report(3, applied(mib(899)));
    assert!(one.decide().starts_with("n3 opens"), "{}", one.decide());
    assert_eq!(one.rejected(2), Some(NotWinner::Outranked { by: Criterion::MuchToApply }));
    let both = one.report(3, applied(mib(700)));
    assert!(both.decide().starts_with("n2 opens"), "{}", both.decide());
}

#[test]
fn the_raft_leader_wins_against_a_node_with_much_to_fetch() {
    let behind = |bytes: u64| three().sealed(2, (1 << 20) - bytes).sealed(3, 1 << 20).leader(3);
    assert_eq!(behind(900_000).rejected(2), Some(NotWinner::Outranked { by: Criterion::MuchToFetch }));
    assert_eq!(behind(9_000).rejected(3), Some(NotWinner::Outranked { by: Criterion::RaftLeader }));
}

#[test]
fn the_raft_leader_wins_against_a_restarted_node_that_still_replays_its_wal() {
    const END: u64 = 900 << 20;
    let behind = |bytes| move |report: &mut NodeReport| report.wal.apply_lsn = Lsn::new(END - bytes);
    let scenario = three().sealed(2, END).sealed(3, END).leader(3).report(3, behind(0));
    let replaying = scenario.report(2, behind(60 << 20));
    assert!(replaying.decide().starts_with("n3 opens"), "{}", replaying.decide());
    assert_eq!(replaying.rejected(2), Some(NotWinner::Outranked { by: Criterion::LessToApply }));
    let under_load = replaying.report(2, behind(500 << 10));
    assert_eq!(under_load.rejected(3), Some(NotWinner::Outranked { by: Criterion::RaftLeader }));
    let preferred = under_load.report(2, behind(60 << 20)).member(2, |n2| n2.tags.failover_priority += 1);
    assert_eq!(preferred.rejected(3), Some(NotWinner::Outranked { by: Criterion::Priority }));
}

#[test]
fn wal_that_no_candidate_can_fetch_does_not_block_an_election_for_ever() {
    // INV-ALIVE: only the witness n5, which leads Raft, hears n3.
    let scenario = Scenario::new(5).list(&[2, 3, 4], 2).member(5, |n5| n5.kind = MemberKind::Witness);
    let scenario = scenario.sealed(2, 300).sealed(3, 500).sealed(4, 400).sealed(5, 100);
    let scenario = scenario.report(3, |n3| n3.peers.hears = ids(&[5]));
    let scenario = scenario.report(2, |n2| n2.peers.hears = ids(&[4, 5]));
    let scenario = scenario.report(4, |n4| n4.peers.hears = ids(&[2, 5]));
    let decide_late = |scenario: &Scenario| {
        decide(&scenario.state, &scenario.reports(), scenario.primary_end, &scenario.assessment(), Patience::ForFetch)
    };
    assert!(scenario.decide().contains("no member can take over"), "{}", scenario.decide());
    let Ok(Decision::Promote(promotion)) = decide_late(&scenario) else { panic!("no promotion") };
    assert_eq!((promotion.node, promotion.switch_lsn), (id(4), Lsn::new(400)));
    // A missing sync standby may have what only n3 has besides it.
    let mut fewer = scenario.clone();
    fewer.reports.remove(&id(2));
    assert!(decide_late(&fewer).is_err());
    // An operator has accepted the loss of what the missing nodes have, not of what n3 has.
    fewer.state.election.as_mut().expect("open").loss_accepted = true;
    assert!(decide_late(&fewer).is_err());
    // Nobody can fetch from the old primary either.
    let failed = |report: &mut NodeReport| {
        report.health.could_not_fetch = Some(TimelineId::new(2));
        report.peers.hears.insert(id(1));
        report.peers.lost = ids(&[1]);
    };
    let refused = scenario.clone().sealed(1, 700).report(1, |n1| n1.peers.hears = ids(&[2, 4, 5]));
    let refused = refused.report(2, failed).report(4, failed);
    let refused = refused.report(5, |n5| n5.peers.lost = ids(&[1]));
    let Ok(Decision::Promote(promotion)) = decide_late(&refused) else { panic!("no promotion") };
    assert_eq!((promotion.node, promotion.switch_lsn), (id(4), Lsn::new(400)));
    // In mode `async`, the WAL of n3 may have been acknowledged.
    let mut lagging = scenario.mode(SyncMode::Async);
    assert!(decide_late(&lagging).is_ok(), "within max_lag_on_failover");
    lagging.state.settings.max_lag_on_failover_bytes = 99;
    assert!(decide_late(&lagging).is_err());
}

#[test]
fn a_primary_whose_data_does_not_open_still_limits_the_loss_in_mode_async() {
    let before = Scenario::new(3).mode(SyncMode::Async).sealed(1, 1 << 40).sealed(2, 100).sealed(3, 100);
    let after = before.clone().report(1, |n1| {
        n1.wal = Default::default();
        n1.health.stays_out = Some("its data does not open".to_owned());
        keep_primary_end(&before.state, id(1), &before.reports[&id(1)], n1);
    });

    let nodes = after.assessment();
    let blocked =
        decide(&after.state, &after.reports(), primary_end(&after.state, &nodes), &nodes, Patience::Early).unwrap_err();
    assert!(matches!(blocked.unmet[..], [UnmetCondition::TooFarBehind { .. }]), "{blocked}");
}
