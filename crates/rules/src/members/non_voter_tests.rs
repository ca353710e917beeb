//! What the rules make of non-voters. Unless a test says otherwise, n1 is the primary, n1 to n3 vote, and n4 and n5 do not.

use std::sync::Arc;

use understudy_types::{ClusterVersion, Generation, Lsn, SyncMode, TimelineId};

use crate::failover::election::NotWinner;
use crate::failover::election::fixture::{Scenario, id, ids, member, report};
use crate::failover::plan::plan;
use crate::failover::tolerance::{is_last_writer, tolerance};
use crate::health::contact::{Contact, heartbeat_spacing_ms};
use crate::health::observation::{NodeRole, StreamState};
use crate::members::membership::{MembershipStep, RaftMembers, next_step};
use crate::members::seeding::{SeedAttempts, SeedStep};
use crate::members::verification::{Verdict, Verification, pair};
use crate::state::command::{Command, Outcome, Rejection, apply};
use crate::state::{ClusterState, Member, MemberKind, SyncList};
use crate::sync::StandbyNames;

/// An election among n1 to n5, of which the first `voters` vote.
fn election(voters: u64) -> Scenario {
    let mut cluster = Scenario::new(5).list(&Vec::from_iter(2..=voters), u32::from(voters > 1)).leader(voters);
    for number in voters + 1..=5 {
        cluster = cluster.member(number, |it| (it.kind, it.voter) = (MemberKind::NonVoter, false));
    }
    cluster.state.version = ClusterVersion::NEWEST;
    cluster
}

/// The same cluster at work: all standbys stream.
fn working(voters: u64) -> Scenario {
    let mut cluster = election(voters);
    cluster.state.election = None;
    for number in 1..=5 {
        let mut report = report(number, 1, 500);
        report.timeline = TimelineId::FIRST;
        report.stream_state = StreamState::Streaming;
        cluster.reports.insert(id(number), report);
    }
    cluster.report(1, |n1| n1.role = NodeRole::Primary)
}

fn add(number: u64, kind: MemberKind, state: &ClusterState) -> Command {
    let Member { name, address, tags, .. } = member(number);
    Command::AddMember { generation: state.generation, node: id(number), name, address, kind, tags }
}

fn rejection(state: &mut ClusterState, command: impl FnOnce(&ClusterState) -> Command) -> Option<Rejection> {
    let command = command(state);
    match apply(state, &command) {
        Outcome::Applied { .. } => None,
        Outcome::Rejected { reason } => Some(reason),
    }
}

#[test]
fn only_a_non_voter_is_stored_with_a_new_field() {
    for (kind, fields) in [
        (MemberKind::Regular, r#""witness":false,"failover"#),
        (MemberKind::Witness, r#""witness":true,"failover"#),
        (MemberKind::NonVoter, r#""witness":false,"non_voter":true,"failover"#),
    ] {
        let stored = serde_json::to_string(&Member { kind, ..member(1) }).unwrap();
        assert!(stored.contains(fields), "{stored}");
        assert_eq!(serde_json::from_str::<Member>(&stored).unwrap().kind, kind);

        let command = add(6, kind, &ClusterState::default());
        assert_eq!(serde_json::from_str::<Command>(&serde_json::to_string(&command).unwrap()).unwrap(), command);
    }
}

#[test]
fn non_voters_come_and_go_beside_a_change_of_the_voters() {
    let mut state = working(3).state;
    assert_eq!(rejection(&mut state, |state| add(6, MemberKind::Regular, state)), None);

    let Member { address, tags, .. } = member(8);
    let replace = |state: &ClusterState| Command::ReplaceMember {
        generation: state.generation,
        old: id(4),
        new: id(8),
        address,
        tags,
    };
    assert_eq!(rejection(&mut state, |state| add(7, MemberKind::NonVoter, state)), None);
    assert_eq!(rejection(&mut state, replace), None);
    assert_eq!(
        rejection(&mut state, |state| Command::RemoveMember { generation: state.generation, node: id(5) }),
        None
    );

    assert_eq!(state.spares().unwrap(), "n4 or n7");
    assert_eq!((state.joining, state.leaving, state.voters_generation), (Some(id(6)), None, Generation::default()));
    let vote = rejection(&mut state, |state| Command::AddVoter { generation: state.generation, node: id(7) });
    assert_eq!(vote, Some(Rejection::NotJoining { node: id(7) }));
}

#[test]
fn a_non_voter_stays_a_learner_of_raft() {
    let cluster = working(3);
    let step = |learners: &[u64], is_joint| {
        let (voters, learners) = (ids(&[1, 2, 3]), ids(learners));
        let raft = RaftMembers { voters, is_joint, caught_up: learners.clone(), learners };
        next_step(&cluster.state, &raft, &cluster.assessment())
    };
    assert!(matches!(step(&[4], false), Some(MembershipStep::AddLearner { node, .. }) if node == id(5)));
    assert_eq!(step(&[4], true), Some(MembershipStep::SetVoters(ids(&[1, 2, 3]))));
    assert_eq!(step(&[4, 5], false), None);
}

#[test]
fn no_guard_takes_a_non_voter_for_a_standby_or_a_candidate() {
    let mut state = working(2).mode(SyncMode::Required).state;
    let removal = rejection(&mut state, |state| Command::RemoveMember { generation: state.generation, node: id(2) });
    assert!(matches!(removal, Some(Rejection::StandbyNeeded { .. })), "{removal:?}");

    let listing = rejection(&mut state, |state| Command::SetSync {
        generation: state.generation,
        timeline: TimelineId::FIRST,
        sync: SyncList { members: ids(&[2, 4]), ..state.sync.clone() },
        damage_epochs: [].into(),
    });
    assert_eq!(listing.unwrap().to_string(), "n4 cannot be on the sync list: it is a non-voter");

    let promotion = rejection(&mut state, |state| Command::BeginElection {
        generation: state.generation,
        timeline: TimelineId::new(2),
        reason: String::new(),
        preferred: Some(id(4)),
    });
    assert_eq!(promotion.unwrap().to_string(), "n4 cannot be promoted: it is a non-voter");

    let names = StandbyNames::parse("ANY 1 (n4, *)").unwrap();
    assert_eq!(Vec::from_iter(names.standbys_of(id(1), &state)), [id(2)]);

    let alone = working(1);
    assert_eq!(tolerance(&alone.state, &alone.assessment()).for_writes, 0);
    assert!(is_last_writer(&alone.state, id(1), TimelineId::FIRST) && !alone.state.has_other_copy(id(1)));
}

#[test]
fn an_election_fetches_the_wal_of_a_non_voter_but_does_not_count_its_seal() {
    let cluster = election(3).sealed(3, 400).sealed(4, 500).sealed(5, 500);
    assert!(cluster.decide().contains("1 of 3 voters sealed"), "{}", cluster.decide());

    let cluster = cluster.sealed(2, 400);
    assert_eq!(cluster.decide(), "n2 fetches from n4 up to 500");
    assert_eq!(cluster.rejected(4), Some(NotWinner::NonVoter));
    assert_eq!(cluster.sealed(2, 500).decide(), "n2 opens 2 at 500, safe 500, sync 1 of");
}

#[test]
fn an_election_waits_for_the_seal_of_a_non_voter_only_if_no_voter_has_its_wal() {
    let is_decided = |wal_end| {
        let mut cluster = election(3).sealed(2, 500).sealed(3, 500);
        cluster.reports.insert(id(4), report(4, 1, wal_end));
        let mut nodes = cluster.assessment();
        nodes.phase_ms = 0;
        plan(&cluster.state, &nodes, 0, 0).command.is_some()
    };
    assert!(is_decided(500));
    assert!(!is_decided(501));
}

#[test]
fn non_voters_break_a_tie_but_never_outvote_the_voters() {
    // The members in `side` have the same data, and so have the others.
    let majority = |voters: u64, side: &[u64]| {
        let mut state = working(voters).state;
        let others = (1..=5).filter(|number| !side.contains(number));
        let differing = others.flat_map(|other| side.iter().map(move |one| pair(id(*one), id(other)))).collect();
        state.verification = Some(Verification { differing, ..Verification::default() });
        Verdict::of(&state).unwrap().majority
    };
    assert_eq!(majority(3, &[1, 2]), ids(&[1, 2]));
    assert_eq!(majority(2, &[1]), ids(&[2, 3, 4, 5]));
    assert_eq!(majority(1, &[1]), ids(&[]));
    assert_eq!(majority(1, &[5]), ids(&[1, 2, 3, 4]));
}

#[test]
fn a_seed_comes_from_a_voting_standby_if_there_is_one() {
    let source = |cluster: Scenario, seeded: u64| {
        let cluster = cluster.leader(seeded);
        SeedAttempts::begin(0).next(&cluster.state, &cluster.assessment(), 60_000)
    };
    assert_eq!(source(working(2), 5), SeedStep::Ask(id(2)));
    assert_eq!(source(working(1), 5), SeedStep::Ask(id(2)), "another non-voter spares the primary");
    assert_eq!(source(working(2), 2), SeedStep::Ask(id(1)), "a voter does not depend on a non-voter");
}

#[test]
fn non_voters_hear_each_other_seldom_and_do_not_take_that_for_silence() {
    let state = working(3).state;
    let cascade = working(3).member(5, |n5| n5.tags.upstream = Some(member(4).name)).state;
    let spacing = |state, sender, receiver| heartbeat_spacing_ms(state, id(sender), id(receiver));
    assert_eq!([spacing(&state, 1, 2), spacing(&state, 4, 1), spacing(&state, 1, 4)], [0, 0, 90]);
    assert_eq!([spacing(&state, 4, 5), spacing(&cascade, 4, 5), spacing(&cascade, 5, 4)], [800, 90, 90]);

    let mut contact = Contact::default();
    contact.set_spacing_ms(800);
    let report = Arc::new(report(4, 1, Lsn::INVALID.get()));
    contact.on_heartbeat(Arc::clone(&report), 0);
    contact.on_heartbeat(report, 1_100);
    assert_eq!((contact.age_ms(2_000), contact.heard_ms_ago(2_000)), (Some(100), Some(900)));
    assert_eq!(contact.observed().unwrap().heard_since_ms, 0);
}
