use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proptest::prelude::*;
use understudy_types::{ClusterVersion, Generation, TimelineId, limits};

use super::*;
use crate::failover::election::fixture::{BEGIN, Scenario, entry, id, ids, new_cluster, report};
use crate::health::assess::assess;
use crate::health::observation::{NodeObservation, NodeReport, Observations, Seal};
use crate::reads::confirm::{Confirmation, confirms};
use crate::state::command::{Outcome, apply};
use crate::state::{MemberKind, SyncList, Tags, majority};

fn heard(report: NodeReport) -> NodeObservation {
    NodeObservation::own(Arc::new(report), 0)
}

/// n`node` is the primary of `timeline` and the Raft leader, and has applied `generation`.
fn primary(node: u64, timeline: u32, generation: Generation) -> Observations {
    let timeline = TimelineId::new(timeline);
    let seal = Some(Seal { timeline, complete: false });
    let report = NodeReport { role: NodeRole::Primary, timeline, generation, seal, ..report(node, 1, 500) };
    Observations { me: id(node), nodes: BTreeMap::from([(id(node), heard(report))]), ..Observations::default() }
}

/// n1 is the primary of timeline 1 and has applied `generation`; there is no report of the joining node.
fn observations(generation: Generation) -> Observations {
    primary(1, 1, generation)
}

/// All reports of these tests are from time zero.
fn step(state: &ClusterState, raft: &RaftMembers, observations: &Observations) -> Option<MembershipStep> {
    next_step(state, raft, &assess(state, observations, 0))
}

/// Adds a report in which `joiner` has sealed `timeline` and follows the primary.
fn with_seal(mut observations: Observations, joiner: NodeId, timeline: u32) -> Observations {
    let seal = Some(Seal { timeline: TimelineId::new(timeline), complete: false });
    observations.nodes.insert(joiner, heard(NodeReport { seal, ..report(joiner.get(), 1, 500) }));
    observations
}

/// The node has caught up with the primary of timeline 1, and with its cluster state.
fn streaming(mut observations: Observations, node: NodeId) -> Observations {
    let generation = observations.nodes[&observations.me].report.generation;
    let report = Arc::make_mut(&mut observations.nodes.get_mut(&node).expect("a report").report);
    (report.stream_state, report.timeline) = (StreamState::Streaming, TimelineId::FIRST);
    report.generation = generation;
    observations
}

/// A cluster of n1 to n`nodes`; n1 is the primary of timeline 1 and n2 is on the sync list.
fn settled(nodes: u64) -> ClusterState {
    let mut state = new_cluster(nodes);
    state.history.push(entry(1, 1, BEGIN));
    state.sync = SyncList { members: ids(&[2]), acks: 1, ..SyncList::default() };
    state
}

fn raft(voters: &[u64], learners: &[u64], caught_up: &[u64]) -> RaftMembers {
    RaftMembers { voters: ids(voters), is_joint: false, learners: ids(learners), caught_up: ids(caught_up) }
}

fn replace(state: &ClusterState, old: u64, new: u64) -> Command {
    Command::ReplaceMember {
        generation: state.generation,
        old: id(old),
        new: id(new),
        address: "10.0.0.9:7000".to_owned(),
        tags: Tags { failover_priority: 50, client_address: "10.0.0.9:7400".to_owned(), ..Tags::default() },
    }
}

fn add(state: &ClusterState, new: u64) -> Command {
    Command::AddMember {
        generation: state.generation,
        node: id(new),
        name: format!("n{new}").parse().expect("a name"),
        address: format!("10.0.0.{new}:7000"),
        kind: MemberKind::Regular,
        tags: Tags { failover_priority: 50, client_address: format!("10.0.0.{new}:7400"), ..Tags::default() },
    }
}

fn remove(state: &ClusterState, node: u64) -> Command {
    Command::RemoveMember { generation: state.generation, node: id(node) }
}

fn apply_ok(state: &mut ClusterState, command: &Command) {
    let outcome = apply(state, command);
    assert!(matches!(outcome, Outcome::Applied { .. }), "{command:?}: {outcome:?}");
}

fn rejected(state: &ClusterState, command: &Command) -> String {
    let mut after = state.clone();
    let Outcome::Rejected { reason } = apply(&mut after, command) else { panic!("applied: {command:?}") };
    assert_eq!(&after, state, "a rejected command changed the state");
    reason.to_string()
}

#[test]
fn a_member_is_replaced_step_by_step() {
    let mut state = settled(3);
    let before = state.generation;
    assert_eq!(step(&state, &raft(&[1, 2, 3], &[], &[]), &observations(before)), None);

    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    assert_eq!((state.present_voters(), state.joining), (ids(&[1, 2]), Some(id(9))));
    assert_eq!(state.members[&id(9)].name, "n3".parse().unwrap());
    assert_eq!(state.members[&id(9)].tags.failover_priority, 50);
    assert_eq!(state.name_of(id(3)), "n3");

    let learner = MembershipStep::AddLearner { node: id(9), address: "10.0.0.9:7000".to_owned() };
    assert_eq!(step(&state, &raft(&[1, 2, 3], &[], &[]), &observations(before)), Some(learner));
    // The lost node stays a voter of Raft until the new one can vote.
    assert_eq!(step(&state, &raft(&[1, 2, 3], &[9], &[]), &observations(before)), None);
    let planned = step(&state, &raft(&[1, 2, 3], &[9], &[9]), &observations(before));
    assert_eq!(planned, Some(MembershipStep::SetVoters(ids(&[1, 2, 9]))));
    let joint = RaftMembers { is_joint: true, ..raft(&[1, 2, 3, 9], &[], &[]) };
    assert_eq!(step(&state, &joint, &observations(before)), Some(MembershipStep::SetVoters(ids(&[1, 2, 9]))));

    // The primary still uses the previous voters.
    let late = with_seal(observations(before), id(9), 1);
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &late), None);
    let silent = with_seal(Observations::default(), id(9), 1);
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &silent), None);
    // The joining node could still confirm an older primary.
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &observations(state.generation)), None);
    let add = Command::AddVoter { generation: state.generation, node: id(9) };
    let sealed = with_seal(observations(state.generation), id(9), 1);
    let planned = step(&state, &raft(&[1, 2, 9], &[], &[]), &sealed);
    assert_eq!(planned, Some(MembershipStep::Propose(Box::new(add.clone()))));
    apply_ok(&mut state, &add);
    assert_eq!((state.present_voters(), state.joining), (ids(&[1, 2, 9]), Some(id(9))));
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &observations(before)), None);
    let finish = Command::FinishJoin { generation: state.generation, node: id(9) };
    let planned = step(&state, &raft(&[1, 2, 9], &[], &[]), &observations(state.generation));
    assert_eq!(planned, Some(MembershipStep::Propose(Box::new(finish.clone()))));
    apply_ok(&mut state, &finish);
    assert_eq!((state.present_voters(), state.joining), (ids(&[1, 2, 9]), None));
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &observations(state.generation)), None);
}

#[test]
fn a_member_is_removed_step_by_step() {
    let mut state = settled(3);
    let command = remove(&state, 2);
    apply_ok(&mut state, &command);
    assert_eq!((state.present_voters(), state.leaving), (ids(&[1, 2, 3]), Some(id(2))));
    let raft_now = raft(&[1, 2, 3], &[], &[]);
    let drop = |state: &ClusterState| Command::DropMember { generation: state.generation, node: id(2) };
    let proposed = |command: Command| Some(MembershipStep::Propose(Box::new(command)));

    // It is still on the sync list.
    let running = |state: &ClusterState| with_seal(observations(state.generation), id(3), 1);
    assert_eq!(step(&state, &raft_now, &running(&state)), None);
    assert_eq!(rejected(&state, &drop(&state)), "n2 cannot be replaced while it is on the sync list");
    state.sync = SyncList { members: ids(&[3]), acks: 1, ..SyncList::default() };
    // n3 does not run, or could still confirm an earlier primary, or the node itself leads Raft.
    assert_eq!(step(&state, &raft_now, &observations(state.generation)), None);
    assert_eq!(step(&state, &raft_now, &with_seal(observations(state.generation), id(3), 0)), None);
    assert_eq!(step(&state, &raft_now, &Observations { me: id(2), ..running(&state) }), None);
    assert_eq!(step(&state, &raft_now, &running(&state)), proposed(drop(&state)));

    let (before, command) = (state.generation, drop(&state));
    apply_ok(&mut state, &command);
    assert_eq!((state.present_voters(), state.name_of(id(2))), (ids(&[1, 3]), "n2".to_owned()));
    assert_eq!(step(&state, &raft_now, &running(&state)), Some(MembershipStep::SetVoters(ids(&[1, 3]))));
    assert_eq!(step(&state, &raft(&[1, 3], &[], &[]), &observations(before)), None, "the primary uses the old voters");
    assert_eq!(rejected(&state, &add(&state, 4)), "n2 is being removed; wait until this has ended");
    let finish = Command::FinishRemoval { generation: state.generation, node: id(2) };
    assert_eq!(step(&state, &raft(&[1, 3], &[], &[]), &running(&state)), proposed(finish.clone()));
    apply_ok(&mut state, &finish);
    assert_eq!(state.leaving, None);
    assert!(rejected(&state, &add(&state, 2)).contains("is or was a member"));
}

#[test]
fn a_member_that_the_others_need_is_not_removed() {
    let state = settled(3);
    assert!(rejected(&state, &remove(&state, 1)).starts_with("n1 is the primary"));
    let mut alone = state.clone();
    for other in [2, 3] {
        alone.members.get_mut(&id(other)).expect("a member").tags.failover_priority = 0;
    }
    alone.history.push(entry(2, 3, 500));
    assert!(rejected(&alone, &remove(&alone, 1)).contains("no other member can be promoted"));
    let mut required = settled(2);
    required.settings.sync_mode = understudy_types::SyncMode::Required;
    for node in [1, 2] {
        // Also for the primary: it would hand its role over for nothing.
        assert!(rejected(&required, &remove(&required, node)).contains("commits need 1 standbys"));
    }
}

#[test]
fn a_repair_cancels_a_removal() {
    // Otherwise a member that was lost meanwhile could not be replaced.
    let mut state = ClusterState { version: ClusterVersion::NEWEST, ..settled(3) };
    let command = remove(&state, 2);
    apply_ok(&mut state, &command);
    assert!(rejected(&state, &add(&state, 4)).starts_with("n2 is being removed"));
    state.sync = SyncList::default();
    let older = ClusterState { version: ClusterVersion::new(3), ..state.clone() };
    assert!(rejected(&older, &replace(&older, 3, 9)).starts_with("n2 is being removed"));
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    assert_eq!((state.leaving, state.present_voters()), (None, ids(&[1, 2])));
}

#[test]
fn a_member_that_has_moved_keeps_its_identity() {
    let mut state = settled(3);
    let to = |state: &ClusterState, address: &str| Command::SetAddress {
        generation: state.generation,
        node: id(3),
        address: address.to_owned(),
    };
    assert_eq!(rejected(&state, &to(&state, "10.0.0.2:7000")), "10.0.0.2:7000 is the address of n2");
    let command = to(&state, "10.0.1.3:7000");
    apply_ok(&mut state, &command);
    assert_eq!(state.address_of(id(3)).as_deref(), Some("10.0.1.3:7000"));

    let mut state = Scenario::new(3).state;
    let command = to(&state, "10.0.1.3:7000");
    assert!(rejected(&state, &command).starts_with("an election"), "as older programs decide");
    state.version = ClusterVersion::NEWEST;
    apply_ok(&mut state, &command);
}

#[test]
fn a_cluster_grows_from_one_node_to_three() {
    let mut state = ClusterState { sync: SyncList::default(), ..settled(1) };
    let command = add(&state, 2);
    apply_ok(&mut state, &command);
    assert_eq!((state.present_voters(), state.joining, state.members.len()), (ids(&[1]), Some(id(2)), 2));
    let learner = MembershipStep::AddLearner { node: id(2), address: "10.0.0.2:7000".to_owned() };
    assert_eq!(step(&state, &raft(&[1], &[], &[]), &observations(state.generation)), Some(learner));

    // The second voter makes the majority larger, so it must have its data first, and must be running.
    let seeding = with_seal(observations(state.generation), id(2), 1);
    let ready = streaming(seeding.clone(), id(2));
    assert_eq!(step(&state, &raft(&[1], &[2], &[2]), &seeding), None);
    assert_eq!(
        next_step(&state, &raft(&[1], &[2], &[2]), &assess(&state, &ready, 1_001)),
        None,
        "it was not heard for a second"
    );
    let mut promoted = state.clone();
    promoted.history.push(entry(2, 2, 500));
    let planned = step(&promoted, &raft(&[1], &[2], &[2]), &primary(2, 2, state.generation));
    assert_eq!(planned, Some(MembershipStep::SetVoters(ids(&[1, 2]))), "it is the primary itself");
    let planned = step(&state, &raft(&[1], &[2], &[2]), &ready);
    assert_eq!(planned, Some(MembershipStep::SetVoters(ids(&[1, 2]))));
    assert_eq!(step(&state, &raft(&[1, 2], &[], &[]), &seeding), None);
    let voter = Command::AddVoter { generation: state.generation, node: id(2) };
    let planned = step(&state, &raft(&[1, 2], &[], &[]), &ready);
    assert_eq!(planned, Some(MembershipStep::Propose(Box::new(voter.clone()))));
    apply_ok(&mut state, &voter);
    assert_eq!(rejected(&state, &add(&state, 3)), "n2 is joining; the next change can follow when it has joined");
    let finish = Command::FinishJoin { generation: state.generation, node: id(2) };
    let planned = step(&state, &raft(&[1, 2], &[], &[]), &observations(state.generation));
    assert_eq!(planned, Some(MembershipStep::Propose(Box::new(finish.clone()))));
    apply_ok(&mut state, &finish);

    // The third one does not, so it becomes a voter while it is being seeded.
    let command = add(&state, 3);
    apply_ok(&mut state, &command);
    let seeding = with_seal(observations(state.generation), id(3), 1);
    let planned = step(&state, &raft(&[1, 2], &[3], &[3]), &seeding);
    assert_eq!(planned, Some(MembershipStep::SetVoters(ids(&[1, 2, 3]))));
    let voter = Command::AddVoter { generation: state.generation, node: id(3) };
    let all = raft(&[1, 2, 3], &[], &[]);
    assert_eq!(step(&state, &all, &seeding), Some(MembershipStep::Propose(Box::new(voter.clone()))));

    // Commits need a standby after its join, so that ends only when it has caught up.
    apply_ok(&mut state, &voter);
    let seeding = with_seal(observations(state.generation), id(3), 1);
    assert_eq!(step(&state, &all, &seeding), None);
    let finish = Command::FinishJoin { generation: state.generation, node: id(3) };
    assert_eq!(step(&state, &all, &streaming(seeding, id(3))), Some(MembershipStep::Propose(Box::new(finish))));
}

#[test]
fn a_second_standby_that_is_lost_before_it_has_caught_up_can_be_replaced() {
    let mut state = settled(2);
    let command = add(&state, 3);
    apply_ok(&mut state, &command);
    let command = Command::AddVoter { generation: state.generation, node: id(3) };
    apply_ok(&mut state, &command);
    let all = raft(&[1, 2, 3], &[], &[]);

    // Commits will need n2, so it must work.
    let alone = observations(state.generation);
    assert_eq!(step(&state, &all, &alone), None);
    let behind = with_seal(alone, id(2), 1);
    assert_eq!(step(&state, &all, &behind), None);
    let working = streaming(behind, id(2));
    assert_eq!(step(&state, &all, &with_seal(working.clone(), id(3), 1)), None, "n3 is still catching up");

    let finish = Command::FinishJoin { generation: state.generation, node: id(3) };
    assert_eq!(step(&state, &all, &working), Some(MembershipStep::Propose(Box::new(finish.clone()))));
    apply_ok(&mut state, &finish);
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
}

#[test]
fn a_heartbeat_from_before_the_request_does_not_enlarge_the_majority() {
    let mut state = ClusterState { sync: SyncList::default(), ..settled(2) };
    state.members.entry(id(2)).and_modify(|n2| (n2.kind, n2.voter) = (MemberKind::NonVoter, false));
    let before = streaming(with_seal(observations(state.generation), id(2), 1), id(2));
    let command = Command::SetVote { generation: state.generation, node: id(2), votes: true };
    apply_ok(&mut state, &command);

    let mut silent = observations(state.generation);
    silent.nodes.insert(id(2), before.nodes[&id(2)].clone());
    assert_eq!(step(&state, &raft(&[1], &[2], &[2]), &silent), None);
    assert_eq!(step(&state, &raft(&[1, 2], &[], &[]), &silent), None);

    let answered = streaming(silent, id(2));
    assert_eq!(step(&state, &raft(&[1], &[2], &[2]), &answered), Some(MembershipStep::SetVoters(ids(&[1, 2]))));
}

#[test]
fn only_a_new_node_with_its_own_name_and_address_is_added() {
    let mut state = settled(3);
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    let with = |node: u64, given_name: &str, given_address: &str| {
        let mut command = add(&state, node);
        let Command::AddMember { name, address, .. } = &mut command else { panic!("{command:?}") };
        *name = given_name.parse().expect("a name");
        given_address.clone_into(address);
        rejected(&state, &command)
    };
    let used = "is or was a member of the cluster; start it with an empty data directory";
    assert_eq!(with(2, "n8", "x:1"), format!("node 0000000000000002 {used}"));
    assert_eq!(with(3, "n8", "x:1"), format!("node 0000000000000003 {used}"), "it was replaced");
    for taken in [with(8, "N2", "x:1"), with(8, "n8", "10.0.0.2:7000")] {
        assert!(taken.starts_with("n2 is already a member, at 10.0.0.2:7000"), "{taken}");
    }
    assert_eq!(with(8, "n8", "x:1"), "n3 is joining; the next change can follow when it has joined");

    let full = settled(limits::MEMBERS_MAX as u64);
    assert_eq!(rejected(&full, &add(&full, 99)), "the cluster has 64 members, which is the limit");
}

#[test]
fn a_joining_node_that_is_lost_before_it_votes_can_be_replaced() {
    let mut state = settled(3);
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    let voters_generation = state.voters_generation;
    let command = replace(&state, 9, 10);
    apply_ok(&mut state, &command);
    assert_eq!((state.present_voters(), state.joining), (ids(&[1, 2]), Some(id(10))));
    assert_eq!(state.voters_generation, voters_generation, "the voters are the same");
    assert_eq!(state.name_of(id(9)), "n3");
    // The lost node leaves Raft, whether it was a learner or already a voter.
    let planned = step(&state, &raft(&[1, 2, 3], &[9, 10], &[10]), &observations(state.generation));
    assert_eq!(planned, Some(MembershipStep::Forget(ids(&[9]))));
    let planned = step(&state, &raft(&[1, 2, 9], &[10], &[10]), &observations(state.generation));
    assert_eq!(planned, Some(MembershipStep::SetVoters(ids(&[1, 2, 10]))));
}

#[test]
fn no_voter_is_added_during_an_election() {
    let mut state = settled(3);
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    let begin = Command::BeginElection {
        generation: state.generation,
        timeline: TimelineId::new(2),
        reason: "a test".to_owned(),
        preferred: None,
    };
    apply_ok(&mut state, &begin);
    let sealed = with_seal(observations(state.generation), id(9), 2);
    assert_eq!(step(&state, &raft(&[1, 2, 9], &[], &[]), &sealed), None);
    let add = Command::AddVoter { generation: state.generation, node: id(9) };
    assert_eq!(rejected(&state, &add), "an election for timeline 2 is in progress; wait until it ends");
}

#[test]
fn the_primary_and_sync_standbys_cannot_be_replaced() {
    let mut state = settled(4);
    assert_eq!(
        rejected(&state, &replace(&state, 1, 9)),
        "n1 cannot be replaced while it is the primary of the current timeline"
    );
    assert_eq!(rejected(&state, &replace(&state, 2, 9)), "n2 cannot be replaced while it is on the sync list");
    assert_eq!(rejected(&state, &replace(&state, 8, 9)), "node 0000000000000008 is not a member of the cluster");
    let known = "node 0000000000000004 is or was a member of the cluster; start it with an empty data directory";
    assert_eq!(rejected(&state, &replace(&state, 3, 4)), known);
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    assert_eq!(
        rejected(&state, &replace(&state, 4, 10)),
        "n3 is joining; the next change can follow when it has joined"
    );
    let not_joining = Command::AddVoter { generation: state.generation, node: id(4) };
    assert_eq!(rejected(&state, &not_joining), "node 0000000000000004 is not joining");
    let early = Command::FinishJoin { generation: state.generation, node: id(9) };
    assert_eq!(rejected(&state, &early), "node 0000000000000009 is not joining");
    let add = Command::AddVoter { generation: state.generation, node: id(9) };
    apply_ok(&mut state, &add);
    assert_eq!(
        rejected(&state, &replace(&state, 4, 10)),
        "n3 is joining; the next change can follow when it has joined"
    );
    let finish = Command::FinishJoin { generation: state.generation, node: id(9) };
    apply_ok(&mut state, &finish);
    let back = "node 0000000000000003 is or was a member of the cluster; start it with an empty data directory";
    assert_eq!(rejected(&state, &replace(&state, 4, 3)), back);
}

#[test]
fn an_outage_is_recorded_once() {
    let mut state = settled(3);
    let record = Command::RecordOutage { timeline: TimelineId::FIRST, outage_ms: 412 };
    apply_ok(&mut state, &record);
    assert_eq!(state.outages_ms, BTreeMap::from([(TimelineId::FIRST, 412)]));
    let again = "the outage before timeline 1 is already recorded, or there is no such timeline";
    assert_eq!(rejected(&state, &record), again);
    let other = Command::RecordOutage { timeline: TimelineId::new(2), outage_ms: 1 };
    assert!(rejected(&state, &other).contains("timeline 2"));
}

/// INV-LINEAR: n2 and n3 deposed n1, which has not learned of it, and n9 replaces n3. n1 and n9 are two of three
/// voters, but they must not confirm n1.
#[test]
fn a_deposed_primary_and_a_joiner_cannot_confirm_the_deposed_primary() {
    let mut state = settled(3);
    state.history.push(entry(2, 2, 500));
    state.sync = SyncList::default();
    let command = replace(&state, 3, 9);
    apply_ok(&mut state, &command);
    let joins_after = |sealed: u32| {
        let mut state = state.clone();
        let heard = with_seal(primary(2, 2, state.generation), id(9), sealed);
        let planned = step(&state, &raft(&[1, 2, 9], &[], &[]), &heard);
        let Some(MembershipStep::Propose(add)) = planned else { return false };
        apply_ok(&mut state, &add);
        let mut deposed = Confirmation::new(id(1), TimelineId::FIRST, state.present_voters());
        deposed.start_round(1, 0);
        deposed.on_reply(id(9), 1, confirms(TimelineId::new(sealed), TimelineId::FIRST));
        assert_eq!(deposed.confirmed_round(), None, "the joiner, which has sealed {sealed}, confirms timeline 1");
        true
    };
    assert_eq!([0, 1, 2].map(joins_after), [false, false, true]);
}

/// All smallest majorities of `voters`.
fn majorities(voters: &BTreeSet<NodeId>) -> Vec<BTreeSet<NodeId>> {
    let all: Vec<NodeId> = voters.iter().copied().collect();
    let subsets = 0_u32..1 << all.len();
    let subset = |bits: u32| all.iter().enumerate().filter(move |(i, _)| bits >> i & 1 == 1).map(|(_, node)| *node);
    subsets.map(|bits| subset(bits).collect()).filter(|set: &BTreeSet<_>| set.len() == majority(all.len())).collect()
}

/// A cluster whose members are added, replaced and removed all the time, and its primary n1, which learns of the changes late.
struct Changing {
    state: ClusterState,
    /// The voters that the primary uses.
    learned: BTreeSet<NodeId>,
    /// The changes that the primary has not applied yet.
    unlearned: VecDeque<(Generation, BTreeSet<NodeId>)>,
    primary_at: Generation,
    next_id: u64,
}

impl Changing {
    fn new(nodes: u64) -> Self {
        let state = ClusterState { sync: SyncList::default(), ..settled(nodes) };
        let (learned, primary_at) = (state.present_voters(), state.generation);
        Self { state, learned, unlearned: VecDeque::new(), primary_at, next_id: 100 }
    }

    fn learn(&mut self) {
        if let Some((generation, voters)) = self.unlearned.pop_front() {
            (self.primary_at, self.learned) = (generation, voters);
        }
    }

    /// Applies the command unless it is rejected, as it is while another change is in progress.
    fn propose(&mut self, command: &Command) {
        if let Outcome::Applied { generation } = apply(&mut self.state, command) {
            self.unlearned.push_back((generation, self.state.present_voters()));
        }
    }

    fn add(&mut self) {
        self.next_id += 1;
        self.propose(&add(&self.state, self.next_id));
    }

    fn replace(&mut self, index: usize) {
        self.next_id += 1;
        let others: Vec<NodeId> = self.state.members.keys().copied().filter(|node| *node != id(1)).collect();
        if let Some(old) = others.get(index % others.len().max(1)) {
            self.propose(&replace(&self.state, old.get(), self.next_id));
        }
    }

    fn remove(&mut self, index: usize) {
        let all: Vec<NodeId> = self.state.members.keys().copied().collect();
        self.propose(&remove(&self.state, all[index % all.len()].get()));
    }

    /// The Raft leader makes the next step. Raft itself and all other nodes are always ready.
    fn step(&mut self) {
        let voters: BTreeSet<NodeId> = self.state.present_voters().into_iter().chain(self.state.joining).collect();
        let learners = self.state.members.keys().filter(|node| !BTreeSet::contains(&voters, node)).copied().collect();
        let raft = RaftMembers { voters, learners, ..RaftMembers::default() };
        let others = self.state.members.keys().filter(|node| **node != id(1));
        let heard =
            others.fold(observations(self.primary_at), |heard, node| streaming(with_seal(heard, *node, 1), *node));
        match step(&self.state, &raft, &heard) {
            Some(MembershipStep::Propose(command)) => self.propose(&command),
            Some(other) => panic!("{other:?}"),
            None => {}
        }
    }
}

proptest! {
    /// INV-LINEAR while voters change: any majority that could confirm the primary shares a node with any majority that
    /// could seal a newer timeline.
    #[test]
    fn confirming_and_sealing_majorities_always_share_a_node(
        nodes in 1..=5_u64,
        events in proptest::collection::vec((0..5_u8, 0..8_usize), 0..60),
    ) {
        let mut cluster = Changing::new(nodes);
        for (event, index) in events {
            match event {
                0 => cluster.learn(),
                1 if cluster.state.members.len() < 8 => cluster.add(),
                2 => cluster.replace(index),
                3 => cluster.remove(index),
                _ => cluster.step(),
            }
            for confirming in majorities(&cluster.learned) {
                for sealing in majorities(&cluster.state.present_voters()) {
                    prop_assert!(!confirming.is_disjoint(&sealing), "{confirming:?} confirm, {sealing:?} seal");
                }
            }
        }
        // Every change ends when the primary has caught up.
        for _ in 0..6 {
            while !cluster.unlearned.is_empty() {
                cluster.learn();
            }
            cluster.step();
        }
        prop_assert_eq!((cluster.state.joining, cluster.state.leaving), (None, None));
        prop_assert_eq!(cluster.state.present_voters().len(), cluster.state.members.len());
    }
}
