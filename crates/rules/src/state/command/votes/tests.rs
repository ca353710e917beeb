//! Unless a test says otherwise, n1 is the primary, and the first nodes of n1 to n4 vote.

use understudy_types::{ClusterVersion, SyncMode, TimelineId};

use crate::failover::election::fixture::{Scenario, id, ids};
use crate::state::command::{Command, Outcome, Rejection, StillCounted, apply};
use crate::state::{ClusterState, MemberKind};

fn cluster(voters: u64) -> ClusterState {
    let mut cluster = Scenario::new(4).list(&Vec::from_iter(2..=voters), u32::from(voters > 1));
    for number in voters + 1..=4 {
        cluster = cluster.member(number, |it| (it.kind, it.voter) = (MemberKind::NonVoter, false));
    }
    ClusterState { version: ClusterVersion::NEWEST, election: None, ..cluster.state }
}

#[derive(Clone, Copy)]
enum Step {
    Give(u64),
    Take(u64),
    Remove(u64),
    AddVoter(u64),
    FinishJoin(u64),
    Drop(u64),
    FinishRemoval(u64),
    BeginSwap(u64),
    EndSwap,
}

fn run(state: &mut ClusterState, steps: &[Step]) -> Result<(), Rejection> {
    for step in steps {
        let generation = state.generation;
        let command = match *step {
            Step::Give(node) => Command::SetVote { generation, node: id(node), votes: true },
            Step::Take(node) => Command::SetVote { generation, node: id(node), votes: false },
            Step::Remove(node) => Command::RemoveMember { generation, node: id(node) },
            Step::AddVoter(node) => Command::AddVoter { generation, node: id(node) },
            Step::FinishJoin(node) => Command::FinishJoin { generation, node: id(node) },
            Step::Drop(node) => Command::DropMember { generation, node: id(node) },
            Step::FinishRemoval(node) => Command::FinishRemoval { generation, node: id(node) },
            Step::BeginSwap(node) => Command::BeginSwap { generation, spare: id(node) },
            Step::EndSwap => Command::EndSwap { generation },
        };
        if let Outcome::Rejected { reason } = apply(state, &command) {
            return Err(reason);
        }
    }
    Ok(())
}

#[test]
fn a_vote_is_given_by_the_steps_of_a_join_and_one_at_a_time() {
    let mut state = cluster(2);
    run(&mut state, &[Step::Give(3), Step::Give(3)]).unwrap();
    assert_eq!(state.present_voters(), ids(&[1, 2]));
    assert!(matches!(run(&mut state, &[Step::Give(4)]), Err(Rejection::Joining { .. })));

    run(&mut state, &[Step::AddVoter(3), Step::FinishJoin(3), Step::Give(3)]).unwrap();
    assert_eq!((state.present_voters(), state.joining), (ids(&[1, 2, 3]), None));
}

#[test]
fn a_standby_loses_its_vote_only_off_the_sync_list_and_stays_a_member() {
    let mut state = cluster(3);
    let listed = run(&mut state, &[Step::Take(3), Step::Drop(3)]);
    assert!(matches!(listed, Err(Rejection::StillNeeded { why: StillCounted::OnTheSyncList, .. })));

    state.sync.members.remove(&id(3));
    run(&mut state, &[Step::Drop(3)]).unwrap();
    assert!(state.is_non_voter(id(3)) && state.voters_generation == state.generation);
    for next in [Step::Give(3), Step::Give(4), Step::Take(2), Step::Remove(2)] {
        assert!(matches!(run(&mut state, &[next]), Err(Rejection::LosingVote { .. })));
    }

    run(&mut state, &[Step::FinishRemoval(3), Step::Take(3)]).unwrap();
    assert_eq!((state.leaving, state.leaving_stays, state.former_members.len()), (None, false, 0));
}

#[test]
fn a_vote_that_the_cluster_needs_stays() {
    assert!(matches!(run(&mut cluster(3), &[Step::Take(1)]), Err(Rejection::PrimaryCannotLeave { .. })));
    assert!(matches!(run(&mut cluster(1), &[Step::Take(1)]), Err(Rejection::LastCandidate { .. })));

    let mut required = cluster(2);
    required.settings.sync_mode = SyncMode::Required;
    assert!(matches!(run(&mut required, &[Step::Take(2)]), Err(Rejection::StandbyNeeded { .. })));

    let mut with_witness = cluster(3);
    with_witness.members.entry(id(3)).and_modify(|n3| n3.kind = MemberKind::Witness);
    assert!(matches!(run(&mut with_witness, &[Step::Take(3)]), Err(Rejection::WitnessMustVote { .. })));
}

#[test]
fn the_last_order_for_a_member_counts() {
    let mut state = cluster(1);
    run(&mut state, &[Step::Give(2), Step::Take(2), Step::Give(2), Step::AddVoter(2), Step::FinishJoin(2)]).unwrap();
    run(&mut state, &[Step::Take(2), Step::Give(2), Step::FinishJoin(2)]).unwrap();
    assert_eq!((state.present_voters(), state.leaving), (ids(&[1, 2]), None));

    run(&mut state, &[Step::Take(2), Step::Remove(2), Step::Drop(2)]).unwrap();
    assert!(!state.members.contains_key(&id(2)));
}

#[test]
fn a_swap_ends_with_the_vote_of_whichever_node_is_the_primary() {
    let joined = [Step::BeginSwap(2), Step::AddVoter(2), Step::FinishJoin(2)];
    for (steps, primary, spare) in [(1, 1, 2), (2, 1, 2), (3, 1, 2), (3, 2, 1)] {
        let mut state = cluster(1);
        run(&mut state, &joined[..steps]).unwrap();
        for other in [Step::Give(3), Step::Take(2), Step::Remove(2)] {
            assert_eq!(run(&mut state, &[other]), Err(Rejection::Swapping));
        }

        state.history.last_mut().unwrap().node = id(primary);
        run(&mut state, &[Step::EndSwap, Step::Drop(spare), Step::FinishRemoval(spare)]).unwrap();
        assert_eq!((state.present_voters(), state.is_swapping), (ids(&[primary]), false));
        assert!(state.is_non_voter(id(spare)) && run(&mut state, &[Step::EndSwap]).is_err());
    }
}

#[test]
fn a_swap_also_ends_if_the_node_that_gives_up_its_vote_is_elected() {
    let mut state = cluster(1);
    run(&mut state, &[Step::BeginSwap(2), Step::AddVoter(2), Step::FinishJoin(2), Step::EndSwap]).unwrap();
    assert!(!state.must_end_swap());

    state.history.last_mut().unwrap().node = id(2);
    run(&mut state, &[Step::EndSwap]).unwrap();
    assert!(!state.must_end_swap());
    run(&mut state, &[Step::FinishJoin(2), Step::EndSwap, Step::Drop(1), Step::FinishRemoval(1)]).unwrap();
    assert_eq!((state.present_voters(), state.is_swapping), (ids(&[2]), false));
}

#[test]
fn a_swap_begins_only_if_it_can_end() {
    let mut delayed = cluster(1);
    delayed.members.entry(id(2)).and_modify(|n2| n2.tags.apply_delay_ms = 1);
    let mut required = cluster(1);
    required.settings.sync_mode = SyncMode::Required;
    for (mut state, spare) in [(cluster(2), 3), (delayed, 2), (required, 2)] {
        assert!(matches!(run(&mut state, &[Step::BeginSwap(spare)]), Err(Rejection::CannotSwap { .. })));
    }

    let mut state = cluster(1);
    run(&mut state, &[Step::BeginSwap(2), Step::AddVoter(2), Step::FinishJoin(2)]).unwrap();
    state.settings.sync_mode = SyncMode::Required;
    state.sync.acks = 1;
    run(&mut state, &[Step::EndSwap]).unwrap();
    assert_eq!((state.is_swapping, state.leaving, state.timeline()), (false, None, TimelineId::FIRST));
}
