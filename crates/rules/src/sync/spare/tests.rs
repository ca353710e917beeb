//! n1 is the primary and the sole voter. n2 and n3 are non-voters, and n2 is on the sync list.

use std::collections::BTreeSet;

use understudy_types::{ClusterVersion, Feature, Generation, Incarnation, Lsn, SyncMode, TimelineId};

use crate::failover::election::fixture::{Scenario, id, ids, member};
use crate::failover::tolerance::tolerance;
use crate::health::observation::StreamState;
use crate::members::proof::have_all_commits;
use crate::state::command::{Command, Outcome, Rejection, apply};
use crate::state::replay::Since;
use crate::state::{ClusterState, Member, MemberKind, SyncList};
use crate::sync::{AckPosition, ConnectionId, SyncManager, unsatisfiable_standby_names};

fn election(names: &str, mode: SyncMode) -> Scenario {
    let mut cluster = Scenario::new(3).list(&[2], 1).names(names).mode(mode).leader(1);
    for number in [2, 3] {
        cluster = cluster.member(number, |it| (it.kind, it.voter) = (MemberKind::NonVoter, false));
    }
    cluster.state.version = ClusterVersion::NEWEST;
    cluster
}

fn working(names: &str, mode: SyncMode) -> ClusterState {
    ClusterState { election: None, ..election(names, mode).state }
}

fn run(state: &mut ClusterState, command: impl FnOnce(Generation) -> Command) -> Result<(), Rejection> {
    let command = command(state.generation);
    match apply(state, &command) {
        Outcome::Applied { .. } => Ok(()),
        Outcome::Rejected { reason } => Err(reason),
    }
}

fn add(number: u64, kind: MemberKind) -> impl FnOnce(Generation) -> Command {
    let Member { name, address, tags, .. } = member(number);
    move |generation| Command::AddMember { generation, node: id(number), name, address, kind, tags }
}

fn vote(number: u64, votes: bool) -> impl FnOnce(Generation) -> Command {
    move |generation| Command::SetVote { generation, node: id(number), votes }
}

/// The manager of `primary`, which has flushed up to 500. Each of `standbys` streams, and has flushed up to 400.
fn manager(state: &ClusterState, primary: u64, standbys: &[u64]) -> SyncManager {
    let mut manager = SyncManager::new(id(primary), TimelineId::FIRST, Lsn::new(100), state);
    for number in standbys {
        let (connection, lsn) = (ConnectionId::new(*number), Lsn::new(400));
        manager.handle_connected(connection, id(*number), Incarnation::new(1), 0);
        manager.handle_state(connection, StreamState::Streaming);
        manager.handle_ack(connection, AckPosition { write: lsn, flush: lsn, apply: lsn });
    }
    manager.handle_grace_over();
    manager.handle_local_flush(Lsn::new(500));
    manager
}

/// Lets the primary n1 adapt the sync list. Returns its safe LSN.
fn settle(state: &mut ClusterState, standbys: &[u64]) -> u64 {
    let mut manager = manager(state, 1, standbys);
    if let Some(command) = manager.poll_proposal() {
        run(state, |_| command).unwrap();
        manager.handle_cluster_state(state);
    }
    manager.safe_lsn().get()
}

#[test]
fn only_its_name_makes_a_spare_synchronous() {
    let spares = |state: ClusterState| BTreeSet::from_iter(state.sync_spares());
    assert_eq!(spares(working("n1, N2, *", SyncMode::Required)), ids(&[2]));
    assert_eq!(spares(working("ANY 1 (*)", SyncMode::Required)), ids(&[]));
    assert_eq!(spares(working("n2", SyncMode::Async)), ids(&[]));
    assert_eq!(spares(election("n2", SyncMode::Required).member(2, |n2| n2.tags.no_sync = true).state), ids(&[]));

    let two_voters = election("n2", SyncMode::Required).member(3, |n3| n3.kind = MemberKind::Regular);
    assert_eq!(spares(two_voters.state), ids(&[]));
}

#[test]
fn a_spare_is_required_only_if_it_is_named_in_mode_required() {
    let required = |mode| [1, 2, 3].map(|number| working("n1, n2", mode).is_required_spare(id(number)));
    assert_eq!(required(SyncMode::Required), [false, true, false]);
    assert_eq!(required(SyncMode::Preferred), [false; 3]);
}

#[test]
fn commits_wait_for_a_spare_that_is_away_only_in_mode_required() {
    assert_eq!(settle(&mut working("n2", SyncMode::Preferred), &[2, 3]), 400);
    assert_eq!(settle(&mut working("n2", SyncMode::Preferred), &[3]), 500);
    assert_eq!(settle(&mut working("n2", SyncMode::Required), &[2, 3]), 400);
    assert_eq!(settle(&mut working("n2", SyncMode::Required), &[3]), 100);
}

#[test]
fn the_setting_and_the_mode_release_commits() {
    for (name, value) in [("synchronous_standby_names", ""), ("sync_mode", "preferred"), ("sync_mode", "async")] {
        let mut state = working("n2", SyncMode::Required);
        let changes = [(name.to_owned(), value.to_owned())].into();
        run(&mut state, |generation| Command::Configure { generation, changes }).unwrap();
        assert_eq!(settle(&mut state, &[]), 500, "{name} = {value}");
    }
}

#[test]
fn version_13_ignores_the_name_and_says_so() {
    assert!(Since::SyncSpares.holds_in(Feature::SyncSpare.since()));

    let mut state = ClusterState { version: ClusterVersion::new(13), ..working("n1, n2", SyncMode::Required) };
    let sync = std::mem::take(&mut state.sync);
    let timeline = TimelineId::FIRST;
    let listing =
        run(&mut state, |generation| Command::SetSync { generation, timeline, sync, damage_epochs: [].into() });
    assert!(matches!(listing, Err(Rejection::NotForTheSyncList { .. })), "{listing:?}");
    assert!(state.can_swap_with(id(2)).is_err());

    let warning = unsatisfiable_standby_names(&state).unwrap().to_string();
    assert!(warning.ends_with("finish-upgrade"), "{warning}");
    run(&mut state, add(4, MemberKind::Witness)).unwrap();
}

#[test]
fn a_list_that_matches_nobody_is_reported_unless_it_is_the_default_or_empty() {
    let is_reported = |names, mode| unsatisfiable_standby_names(&working(names, mode)).is_some();
    for mode in [SyncMode::Preferred, SyncMode::Async] {
        let reported = ["ANY 1 (*)", "", "n2", "n1", "nobody"].map(|names| is_reported(names, mode));
        assert_eq!(reported, [false, false, false, true, true], "{mode}");
    }
    assert!(is_reported("ANY 1 (*)", SyncMode::Required));
}

#[test]
fn a_restarted_primary_lists_its_spare_or_waits_for_it() {
    let alone = election("n2", SyncMode::Required).sealed(1, 500);
    assert_eq!(alone.decide(), "n1 opens 2 at 500, safe 500, sync 1 of");
    assert_eq!(alone.sealed(2, 400).sealed(3, 400).decide(), "n1 opens 2 at 500, safe 400, sync 1 of n2");
}

#[test]
fn a_spare_keeps_the_data_but_is_no_successor() {
    let cluster = election("n2", SyncMode::Required).sealed(2, 500);
    assert!(cluster.decide().ends_with("the only voter has not sealed: bring back n1"), "{}", cluster.decide());
    assert!(!have_all_commits(&cluster.state, &ids(&[2])));

    let cluster = cluster.sealed(1, 500);
    let tolerance = tolerance(&cluster.state, &cluster.assessment());
    assert_eq!((tolerance.for_writes, tolerance.for_data), (0, 1));
}

#[test]
fn a_spare_stays_on_the_list_through_a_swap() {
    let mut state = working("n1, n2", SyncMode::Required);
    let wanted = |state: &ClusterState, primary, standby| manager(state, primary, &[standby]).status().wanted;

    run(&mut state, |generation| Command::BeginSwap { generation, spare: id(2) }).unwrap();
    run(&mut state, |generation| Command::AddVoter { generation, node: id(2) }).unwrap();
    run(&mut state, |generation| Command::FinishJoin { generation, node: id(2) }).unwrap();
    assert_eq!(wanted(&state, 1, 2), state.sync);

    state.history[0].node = id(2);
    state.sync.members = ids(&[1]);
    run(&mut state, |generation| Command::EndSwap { generation }).unwrap();
    assert_eq!(wanted(&state, 2, 1), state.sync);
    run(&mut state, |generation| Command::DropMember { generation, node: id(1) }).unwrap();
    run(&mut state, |generation| Command::FinishRemoval { generation, node: id(1) }).unwrap();
    assert_eq!(wanted(&state, 2, 1), state.sync);
    assert_eq!((state.present_voters(), &state.sync.members), (ids(&[2]), &ids(&[1])));
}

#[test]
fn no_swap_begins_after_which_commits_would_wait() {
    let refusal = working("n2", SyncMode::Required).can_swap_with(id(2)).unwrap_err().to_string();
    assert!(refusal.contains("name both nodes"), "{refusal}");
    assert_eq!(working("n2", SyncMode::Preferred).can_swap_with(id(2)), Ok(()));
}

#[test]
fn another_voter_joins_only_after_the_spare_has_got_its_vote() {
    let mut state = working("n2", SyncMode::Required);
    let refusal = run(&mut state, add(4, MemberKind::Witness)).unwrap_err();
    assert!(refusal.to_string().contains("set-vote n2 yes"), "{refusal}");
    assert_eq!(run(&mut state, vote(3, true)), Err(refusal));
    run(&mut state, add(5, MemberKind::NonVoter)).unwrap();

    run(&mut state, vote(2, true)).unwrap();
    run(&mut state, |generation| Command::AddVoter { generation, node: id(2) }).unwrap();
    run(&mut state, |generation| Command::FinishJoin { generation, node: id(2) }).unwrap();
    run(&mut state.clone(), add(4, MemberKind::Witness)).unwrap();
    run(&mut state, vote(2, false)).unwrap();
}

#[test]
fn a_spare_gets_no_vote_if_commits_need_another_spare_too() {
    let both = || working("ANY 2 (n1, n2, n3)", SyncMode::Required);
    let refusal = run(&mut both(), vote(2, true)).unwrap_err().to_string();
    assert!(refusal.ends_with("lower the number in synchronous_standby_names to 1"), "{refusal}");

    let is_accepted = |mut state: ClusterState| run(&mut state, vote(2, true)).is_ok();
    assert!(is_accepted(working("ANY 1 (n1, n2, n3)", SyncMode::Required)));
    assert!(is_accepted(working("ANY 2 (n1, n2, n3)", SyncMode::Preferred)));
    assert!(is_accepted(working("ANY 3 (n1, n2, n3)", SyncMode::Required)), "commits wait already");
    assert!(is_accepted(ClusterState { version: ClusterVersion::new(13), ..both() }));
}

#[test]
fn a_listed_spare_that_is_removed_or_replaced_takes_the_list_with_it() {
    let Member { address, tags, .. } = member(9);
    let generation = Generation::new(1);
    let (old, new) = (id(2), id(9));
    for command in [
        Command::RemoveMember { generation, node: old },
        Command::ReplaceMember { generation, old, new, address, tags },
    ] {
        let mut state = working("ANY 1 (n2, n3)", SyncMode::Preferred);
        state.sync.members = ids(&[2, 3]);
        run(&mut state, |_| command).unwrap();
        // INV-DURABLE: n3 may lack what n2 has acknowledged.
        assert_eq!(state.sync, SyncList { mode: SyncMode::Required, members: ids(&[]), acks: 1 });

        assert_eq!(settle(&mut state, &[3]), 400);
        assert_eq!(state.sync, SyncList { mode: SyncMode::Preferred, members: ids(&[3]), acks: 1 });
    }
}

#[test]
fn a_takeover_promises_only_what_the_last_setting_shows() {
    let said = |state: ClusterState, is_damaged| state.last_setting_seen(id(2), is_damaged).unwrap();
    let required = || working("n1, n2", SyncMode::Required);
    assert_eq!(
        said(required(), false),
        "the last setting that n2 has seen is synchronous_standby_names='n1, n2' with sync_mode=required; unless n1 has changed \
         that alone, n2 has every commit that was acknowledged at level on"
    );

    let mut one_of_two = working("ANY 1 (n2, n3)", SyncMode::Required);
    one_of_two.sync.members = ids(&[2, 3]);
    let unlisted = ClusterState { sync: SyncList::default(), ..required() };
    for (state, is_damaged) in
        [(required(), true), (one_of_two, false), (unlisted, false), (working("n2", SyncMode::Preferred), false)]
    {
        let text = said(state, is_damaged);
        assert!(text.ends_with("n1 may have acknowledged commits that n2 lacks"), "{text}");
    }
    assert_eq!(required().last_setting_seen(id(1), false), None);
}
