//! Tests with several nodes in one process, over real gRPC.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::timeout;
use tonic::Code;
use understudy_api::internal::raft_client::RaftClient;
use understudy_api::internal::{ProposeRequest, RaftMessage};
use understudy_rules::state::command::{Command, Outcome, Rejection};
use understudy_testkit::wait::until_value;
use understudy_types::{ClusterVersion, Generation, NodeId, SystemId, TimelineId, WatchExt};

use crate::database::Database;
use crate::test_cluster::{SYSTEM, TIMEOUT, TestCluster, TestFilter, TestNode, id};
use crate::wire::{BallotReply, BallotRequest, Metrics, Vote, decode, encode};
use crate::{Control, ControlError, HandoverError, Leadership, ProposeError, timing};

fn begin_election(generation: u64) -> Command {
    Command::BeginElection {
        generation: Generation::new(generation),
        timeline: TimelineId::new(1),
        reason: "a test".to_owned(),
        preferred: None,
    }
}

/// A command that changes nothing, because it is planned for a generation that never existed.
fn stale() -> Command {
    begin_election(u64::MAX)
}

fn vote_message(target: NodeId, system_id: u64) -> RaftMessage {
    let ballot = BallotRequest::new(Vote::new(1_000, 99), None);
    RaftMessage {
        system_id,
        source_node_id: 99,
        target_node_id: target.get(),
        payload: encode(&ballot),
        cluster_version: 1,
        greeting: None,
    }
}

async fn client(node: &TestNode) -> RaftClient<tonic::transport::Channel> {
    RaftClient::connect(format!("http://{}", node.address)).await.expect("it listens")
}

#[tokio::test]
async fn a_command_sent_to_a_follower_survives_a_restart_of_all_nodes() {
    let mut cluster = TestCluster::start(3).await;
    let follower = cluster.follower().await;
    let outcome = cluster.nodes[&follower].propose(cluster.bootstrap()).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(1) });
    let outcome = cluster.nodes[&follower].propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
    cluster.all_at_generation(2).await;
    let before = cluster.nodes[&follower].control.state().get().state.clone();

    for number in 1..=3 {
        cluster.stop(id(number)).await;
    }
    for number in 1..=3 {
        cluster.restart(id(number)).await;
        assert!(!cluster.nodes[&id(number)].control.is_pristine());
    }
    cluster.leader().await;
    cluster.all_at_generation(2).await;
    for node in cluster.nodes.values() {
        assert_eq!(node.control.state().get().state, before);
        let leadership = node.control.leadership().get();
        assert_eq!(leadership.voters, [1, 2, 3].map(NodeId::new).into());
        assert!(node.control.failure().get().is_none());
    }
}

#[tokio::test]
async fn a_stale_command_is_rejected_with_the_reason() {
    let cluster = TestCluster::bootstrapped(3).await;
    let follower = cluster.follower().await;
    let outcome = cluster.nodes[&follower].propose(begin_election(7)).await;
    let reason = Rejection::Stale { planned: Generation::new(7), present: Generation::new(1) };
    assert_eq!(outcome, Outcome::Rejected { reason });
    let again = cluster.nodes[&follower].propose(cluster.bootstrap()).await;
    let reason = Rejection::AlreadyBootstrapped { system_id: SystemId::new(SYSTEM) };
    assert_eq!(again, Outcome::Rejected { reason });
}

#[tokio::test]
async fn a_command_does_not_wait_for_a_heartbeat() {
    let cluster = TestCluster::bootstrapped(3).await;
    let leader = &cluster.nodes[&cluster.leader().await];
    let mut fastest = timing::PROPOSE_TIMEOUT;
    for _ in 0..20 {
        let begin = Instant::now();
        leader.propose(stale()).await;
        fastest = fastest.min(begin.elapsed());
    }
    assert!(fastest < timing::HEARTBEAT_INTERVAL / 2, "{fastest:?}");
}

#[tokio::test]
async fn a_dead_leader_is_replaced_and_follows_after_its_restart() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let dead = cluster.leader().await;
    cluster.stop(dead).await;
    let survivor = cluster.nodes.values().next().expect("two are left");
    let gone = |seen: &crate::Leadership| seen.leader.is_some_and(|leader| leader != dead);
    until_value("another leader", &mut survivor.control.leadership(), gone).await;
    let outcome = survivor.propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
    cluster.restart(dead).await;
    cluster.all_at_generation(2).await;
}

#[tokio::test]
async fn leadership_is_handed_to_the_given_node() {
    for count in [3, 5] {
        let cluster = TestCluster::bootstrapped(count).await;
        let from = cluster.leader().await;
        let to = cluster.follower().await;
        cluster.nodes[&from]
            .run(move |control| async move { control.transfer_leadership(to).await })
            .await
            .expect("handed");
        until_value("the target leads", &mut cluster.nodes[&to].control.leadership(), |seen| seen.is_leader).await;
        until_value("the old one follows", &mut cluster.nodes[&from].control.leadership(), |seen| {
            seen.leader == Some(to)
        })
        .await;
        let outcome = cluster.nodes[&from].propose(begin_election(1)).await;
        assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
    }
}

#[tokio::test]
async fn an_impossible_handover_is_refused_and_the_leader_stays() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let hand = |from: NodeId, to: NodeId| {
        cluster.nodes[&from].run(move |control: Control| async move { control.transfer_leadership(to).await })
    };
    assert!(matches!(hand(follower, leader).await, Err(HandoverError::NotLeader)));
    assert!(matches!(hand(leader, id(99)).await, Err(HandoverError::NotVoter { .. })));
    assert!(matches!(hand(leader, leader).await, Err(HandoverError::NotVoter { .. })));

    cluster.stop(follower).await;
    cluster.nodes[&leader].propose(stale()).await;
    let refused =
        cluster.nodes[&leader].run(move |control| async move { control.transfer_leadership(follower).await }).await;
    assert!(matches!(refused, Err(HandoverError::Behind { .. })), "{refused:?}");
    let outcome = cluster.nodes[&leader].propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
}

#[tokio::test]
async fn commands_succeed_during_a_handover() {
    let cluster = TestCluster::bootstrapped(5).await;
    let leader = cluster.leader().await;
    let to = cluster.follower().await;
    let handing = cluster.nodes[&leader].run(move |control| async move { control.transfer_leadership(to).await });
    tokio::pin!(handing);
    let handed = loop {
        tokio::select! {
            handed = &mut handing => break handed,
            outcome = cluster.nodes[&leader].propose(stale()) => assert!(matches!(outcome, Outcome::Rejected { .. })),
        }
    };
    handed.expect("handed over");
    let outcome = cluster.nodes[&leader].propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
}

#[tokio::test]
async fn a_leader_with_followers_refuses_other_candidates() {
    // This follower can send but not receive messages. It has the complete log and a higher term, and needs only one
    // vote.
    let mut cluster = TestCluster::bootstrapped(3).await;
    let (leader, cut_off) = (cluster.leader().await, cluster.follower().await);
    let before = cluster.nodes[&leader].control.leadership().get();
    let last_log = cluster.nodes[&cut_off].control.core.raft.data_metrics().borrow_watched().last_log;
    let ballot = BallotRequest::new(Vote::new(before.term + 10, cut_off.get()), last_log);
    let message =
        RaftMessage { payload: encode(&ballot), source_node_id: cut_off.get(), ..vote_message(leader, SYSTEM) };
    let mut client = client(&cluster.nodes[&leader]).await;
    for _ in 0..3 {
        let answer = client.vote(message.clone()).await.expect("an answer").into_inner();
        let reply: BallotReply = decode(&answer.payload).expect("a ballot");
        assert!(!reply.vote_granted && reply.vote.committed, "{reply:?}");
    }
    let after = cluster.nodes[&leader].control.leadership().get();
    assert!(after.is_leader && after.term == before.term, "{after:?}");

    // Without followers, the leader grants its vote.
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();
    for follower in followers {
        cluster.stop(follower).await;
    }
    let granted = async {
        loop {
            let answer = client.vote(message.clone()).await.expect("an answer").into_inner();
            let reply: BallotReply = decode(&answer.payload).expect("a ballot");
            if reply.vote_granted {
                return;
            }
        }
    };
    timeout(TIMEOUT, granted).await.expect("a vote");
}

#[tokio::test]
async fn an_isolated_node_does_not_depose_the_next_leader() {
    // The isolated node lacks an entry, so it cannot win. Without a pre-vote, its term would rise with every attempt
    // and depose every leader that is elected after the others are back.
    let mut cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let alone = cluster.follower().await;
    let third = *cluster.nodes.keys().find(|id| **id != leader && **id != alone).expect("three there are");
    let term = cluster.nodes[&leader].control.leadership().get().term;
    cluster.stop(alone).await;
    cluster.nodes[&leader].propose(begin_election(1)).await;
    cluster.stop(leader).await;
    cluster.stop(third).await;
    cluster.restart(alone).await;
    // The absence of an election is no event that the test could await.
    tokio::time::sleep(2 * timing::ELECTION_TIMEOUT_MAX + timing::ELECTION_TIMEOUT_MIN).await;
    assert_eq!(cluster.nodes[&alone].control.leadership().get().term, term);
    cluster.restart(leader).await;
    cluster.restart(third).await;
    cluster.all_at_generation(2).await;
}

fn is_led_by_other(dead: NodeId) -> impl FnMut(&Leadership) -> bool {
    move |seen| seen.leader.is_some_and(|leader| leader != dead)
}

#[tokio::test]
async fn an_unfit_node_leaves_leadership_to_the_others() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let dead = cluster.leader().await;
    let unfit = cluster.follower().await;
    cluster.nodes[&unfit].control.set_fit_to_lead(false);
    cluster.stop(dead).await;
    let other = *cluster.nodes.keys().find(|id| **id != unfit).expect("two are left");
    let seen =
        until_value("another leader", &mut cluster.nodes[&unfit].control.leadership(), is_led_by_other(dead)).await;
    assert_eq!(seen.leader, Some(other));
}

#[tokio::test]
async fn an_unfit_node_leads_until_a_fit_one_has_the_whole_log() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let dead = cluster.leader().await;
    let unfit = cluster.follower().await;
    let behind = *cluster.nodes.keys().find(|id| **id != unfit && **id != dead).expect("three there are");
    cluster.stop(behind).await;
    let outcome = cluster.nodes[&dead].propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
    cluster.all_at_generation(2).await;
    cluster.nodes[&unfit].control.set_fit_to_lead(false);
    cluster.stop(dead).await;
    cluster.restart(behind).await;
    // At first no other node can be elected.
    until_value("the unfit node leads", &mut cluster.nodes[&unfit].control.leadership(), |seen| seen.is_leader).await;
    let seen =
        until_value("the fit node leads", &mut cluster.nodes[&behind].control.leadership(), |seen| seen.is_leader)
            .await;
    assert_eq!(seen.leader, Some(behind));
    cluster.all_at_generation(2).await;
}

#[tokio::test]
async fn a_leader_that_becomes_unfit_gives_leadership_to_a_fit_node() {
    for count in [3, 5] {
        let cluster = TestCluster::bootstrapped(count).await;
        let (leader, fit) = (cluster.leader().await, cluster.follower().await);
        for node in cluster.nodes.values().filter(|node| node.id != fit && node.id != leader) {
            node.control.set_fit_to_lead(false);
        }
        // The leader is last, because it may hand over at once.
        cluster.nodes[&leader].control.set_fit_to_lead(false);
        until_value("another leader", &mut cluster.nodes[&leader].control.leadership(), is_led_by_other(leader)).await;
        assert_eq!(cluster.leader().await, fit);
    }
}

#[tokio::test]
async fn the_others_have_a_leader_before_the_present_one_stops() {
    let cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].run(|control| async move { control.give_up_leadership().await }).await;
    let seen = cluster.nodes[&leader].control.core.raft.metrics().borrow_watched().current_leader;
    assert!(seen.is_some_and(|seen| seen != leader.get()), "{seen:?}");
}

#[tokio::test]
async fn an_unfit_node_leads_if_no_other_node_can() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let dead = cluster.leader().await;
    for node in cluster.nodes.values() {
        node.control.set_fit_to_lead(false);
    }
    cluster.stop(dead).await;
    let survivor = cluster.nodes.values().next().expect("two are left");
    until_value("another leader", &mut survivor.control.leadership(), is_led_by_other(dead)).await;
}

#[tokio::test]
async fn an_emptied_node_does_not_vote_or_count_as_the_old_one() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let emptied = cluster.follower().await;
    cluster.stop(emptied).await;
    std::fs::remove_dir_all(cluster.dir(emptied).join("raft")).expect("emptied");
    let new_node = TestNode::start(id(77), cluster.dir(emptied), cluster.address(emptied)).await;

    let refused = client(&new_node).await.vote(vote_message(emptied, SYSTEM)).await.expect_err("refused");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let text = refused.message();
    assert!(text.contains(&emptied.to_string()) && text.contains(&new_node.id.to_string()), "{text}");

    // The others continue, and their messages for the old node do not reach the new one.
    let leader = cluster.leader().await;
    let outcome = cluster.nodes[&leader].propose(begin_election(1)).await;
    assert_eq!(outcome, Outcome::Applied { generation: Generation::new(2) });
    assert!(new_node.control.is_pristine());
    assert_eq!(new_node.control.leadership().get().term, 0);

    // Without the vote of the old node, one of three nodes is no majority, and its commands do not commit.
    let other = *cluster.nodes.keys().find(|id| **id != leader).expect("two are left");
    cluster.stop(other).await;
    let unknown = cluster.nodes[&leader].run(|control| async move { control.propose(begin_election(2)).await }).await;
    assert!(matches!(unknown, Err(ProposeError::Unknown { .. })), "{unknown:?}");
    assert!(new_node.control.is_pristine());
}

#[tokio::test]
async fn malformed_and_misdirected_messages_are_refused() {
    let cluster = TestCluster::bootstrapped(1).await;
    let node = &cluster.nodes[&id(1)];
    let mut client = client(node).await;
    let garbage = |target: NodeId| RaftMessage { payload: "{\"vote\": 7".into(), ..vote_message(target, SYSTEM) };
    for result in [
        client.append_entries(garbage(node.id)).await,
        client.vote(garbage(node.id)).await,
        client.pre_vote(garbage(node.id)).await,
        client.transfer_leadership(garbage(node.id)).await,
        client.install_snapshot(futures::stream::iter([garbage(node.id)])).await,
    ] {
        let refused = result.expect_err("refused");
        assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
        assert!(refused.message().contains("cannot parse"), "{refused}");
    }

    let refused = client.vote(vote_message(node.id, 0xbad)).await.expect_err("another cluster");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("0000000000000bad"), "{refused}");

    let propose = ProposeRequest { source_node_id: 9, target_node_id: node.id.get(), command: "nonsense".into() };
    assert_eq!(client.propose(propose).await.expect_err("refused").code(), Code::InvalidArgument);
    assert!(node.control.leadership().get().is_leader);
}

#[tokio::test]
async fn a_node_whose_program_is_too_old_for_the_cluster_stops() {
    let cluster = TestCluster::bootstrapped(1).await;
    let node = &cluster.nodes[&id(1)];
    let newer = ClusterVersion::NEWEST.get() + 1;
    let from = |system_id, cluster_version| RaftMessage { cluster_version, ..vote_message(node.id, system_id) };
    let mut client = client(node).await;
    for harmless in [from(SYSTEM, ClusterVersion::NEWEST.get()), from(0, newer)] {
        client.vote(harmless).await.expect("an answer");
    }
    client.vote(from(0xbad, newer)).await.expect_err("another cluster");
    assert!(node.control.failure().get().is_none());
    // Nothing in the message is decoded.
    let unknown = RaftMessage { payload: "{\"new\": 1}".into(), ..from(SYSTEM, newer) };
    let refused = client.append_entries(unknown).await.expect_err("refused");
    assert!(refused.message().contains(&format!("the cluster has version {newer}")), "{refused}");
    let failure = node.control.failure().get().expect("it stops");
    assert!(matches!(*failure, ControlError::ProgramTooOld(_)), "{failure}");
}

#[tokio::test]
async fn a_raised_version_is_on_disk_before_any_entry_that_needs_it() {
    let mut cluster = TestCluster::bootstrapped(1).await;
    let node = id(1);
    let path = cluster.dir(node).join("raft");
    let is_marked = async || {
        let (database, mut closed) = Database::open(&path, node).expect("opens");
        let change = database.mark_version(ClusterVersion::NEWEST).await.expect("readable");
        drop(database);
        closed.changed().await.expect_err("closed");
        change.is_none()
    };
    let stale = Command::RaiseVersion { generation: Generation::new(7), version: ClusterVersion::NEWEST };
    assert!(matches!(cluster.nodes[&node].propose(stale).await, Outcome::Rejected { .. }));
    cluster.stop(node).await;
    assert!(!is_marked().await, "a rejected rise has closed the way back");
    cluster.restart(node).await;
    cluster.leader().await;
    let raise = Command::RaiseVersion { generation: Generation::new(1), version: ClusterVersion::NEWEST };
    assert_eq!(cluster.nodes[&node].propose(raise).await, Outcome::Applied { generation: Generation::new(2) });
    cluster.stop(node).await;
    assert!(is_marked().await);
}

#[tokio::test]
async fn a_follower_refuses_a_proposal_and_names_the_leader() {
    let cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let follower = &cluster.nodes[&cluster.follower().await];
    let command = encode(&stale());
    let request = ProposeRequest { source_node_id: 9, target_node_id: follower.id.get(), command: command.clone() };
    let refused = client(follower).await.propose(request).await.expect_err("it follows");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    let named = refused.metadata().get("understudy-raft-leader").expect("it knows");
    assert_eq!(named.to_str().expect("ascii"), leader.to_string());

    let request = ProposeRequest { source_node_id: 9, target_node_id: leader.get(), command };
    let answer = client(&cluster.nodes[&leader]).await.propose(request).await.expect("it leads").into_inner();
    assert!(matches!(decode(&answer.outcome).expect("an outcome"), Outcome::Rejected { .. }));
}

#[tokio::test]
async fn a_node_that_was_down_for_long_receives_a_snapshot() {
    let mut cluster = TestCluster::bootstrapped(3).await;
    let away = cluster.follower().await;
    cluster.stop(away).await;
    let leader = cluster.leader().await;
    cluster.nodes[&leader].propose(begin_election(1)).await;
    let commands = cluster.nodes[&leader].run(|control| async move {
        for _ in 0..60 {
            let batch = (0..25).map(|_| control.propose(stale()));
            for outcome in futures::future::join_all(batch).await {
                outcome.expect("committed");
            }
        }
    });
    commands.await;
    let leader_applied = cluster.nodes[&leader].control.state();
    let end = leader_applied.get().index;
    let wait = cluster.nodes[&leader].control.core.raft.wait(Some(TIMEOUT));
    let is_purged = |metrics: &Metrics| metrics.purged.is_some_and(|log_id| log_id.index > 100);
    wait.metrics(is_purged, "the log is cut").await.expect("in time");
    cluster.restart(away).await;
    let back = &cluster.nodes[&away].control;
    until_value("it caught up", &mut back.state(), |applied| applied.index >= end).await;
    assert_eq!(back.state().get().state, leader_applied.get().state);
    assert!(back.core.raft.metrics().borrow_watched().snapshot.is_some_and(|log_id| log_id.index > 100));

    // The snapshot is on its disk.
    cluster.stop(away).await;
    cluster.restart(away).await;
    let back = &cluster.nodes[&away].control;
    until_value("it is there again", &mut back.state(), |applied| applied.index >= end).await;
}

#[tokio::test]
async fn a_node_that_forgot_a_committed_entry_elects_no_leader_without_it() {
    // INV-NO-REVERT. The leader commits an entry with one follower, whose disk then goes back.
    let mut cluster = TestCluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let followers: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != leader).collect();
    let (reverted, behind) = (followers[0], followers[1]);
    cluster.stop(reverted).await;
    let snapshot = tempfile::tempdir().expect("a directory");
    let mut copy = std::process::Command::new("cp");
    assert!(
        copy.arg("-a").arg(cluster.dir(reverted).join("raft")).arg(snapshot.path()).status().expect("cp").success()
    );
    cluster.restart(reverted).await;
    cluster.stop(behind).await;
    cluster.nodes[&leader].propose(begin_election(1)).await;
    cluster.stop(reverted).await;
    cluster.stop(leader).await;

    let peer_filter = Arc::new(TestFilter { is_closed: true.into() });
    let node =
        TestNode::start_behind(Arc::clone(&peer_filter), reverted, snapshot.path(), cluster.address(reverted)).await;
    cluster.restart(behind).await;
    let (missing, mut seen_missing) = tokio::sync::watch::channel(BTreeSet::new());
    let recall = node.run(|control| async move {
        control.recall(BTreeSet::new(), false, |nodes| drop(missing.send_replace(nodes.clone()))).await
    });
    let leader_returns = async {
        until_value("only the leader is missing", &mut seen_missing, |nodes| *nodes == BTreeSet::from([leader])).await;
        // It answers, but takes no part yet, so that the other two could elect each other.
        let closed = Arc::new(TestFilter { is_closed: true.into() });
        TestNode::start_behind(closed, leader, cluster.dir(leader), cluster.address(leader)).await
    };
    let (recalled, old_leader) = tokio::join!(recall, leader_returns);
    recalled.expect("recalled");
    peer_filter.is_closed.store(false, Ordering::SeqCst);
    let ballot = BallotRequest::new(Vote::new(1_000, behind.get()), cluster.nodes[&behind].control.stored().get().last);
    let message = RaftMessage { payload: encode(&ballot), ..vote_message(reverted, SYSTEM) };
    let refusal = client(&node).await.vote(message).await.expect_err("refused");
    assert!(refusal.message().contains("may have forgotten"), "{refusal}");

    old_leader.stop().await;
    cluster.restart(leader).await;
    let caught_up = node.run(|control| async move { control.catch_up().await });
    timeout(TIMEOUT, caught_up).await.expect("in time").expect("caught up");
    assert!(node.control.state().get().state.election.is_some(), "the entry is lost");
}
