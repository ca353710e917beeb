//! Scenarios that once violated an invariant, each in a process of its own, because simulated time belongs to the process.

use std::process::Command;

use cluster_tests::comeback::Scene;

fn play(scene: Scene) {
    let number = Scene::ALL.iter().position(|known| *known == scene).expect("a known scene");
    // This number chooses the CPU. Concurrent tests may share a process, but not a thread.
    let worker = rustix::thread::gettid().as_raw_nonzero();
    let mut simulation = Command::new(env!("CARGO_BIN_EXE_understudy-sim"));
    let output = simulation
        .args(["--worker", &worker.to_string(), "--scene", &number.to_string()])
        .output()
        .expect("a simulation");
    let text = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{text}");
}

#[test]
fn writes_resume_after_a_primary_was_cut_off() {
    play(Scene::PrimaryCutOff);
}

#[test]
fn an_unreachable_raft_leader_does_not_prevent_a_failover() {
    play(Scene::UnreachableLeader { nodes: 3 });
    play(Scene::UnreachableLeader { nodes: 5 });
}

#[test]
fn a_primary_with_the_only_complete_copy_is_not_replaced_while_it_can_send() {
    play(Scene::OnlyCompleteCopy);
}

#[test]
fn a_primary_from_which_no_standby_can_stream_is_replaced() {
    play(Scene::NoStreams);
}

#[test]
fn commits_wait_for_the_old_sync_list_until_raft_has_the_new_one() {
    play(Scene::UnrecordedSyncList);
}

#[test]
fn there_is_no_endless_election_if_no_node_can_send_wal() {
    play(Scene::NoStreamsAnywhere);
}

#[test]
fn a_node_without_raft_messages_is_not_promoted() {
    play(Scene::NoRaftMessages);
}

#[test]
fn an_election_does_not_wait_until_every_candidate_has_failed_to_fetch() {
    play(Scene::NoStreamsFromNewPrimary);
}

#[test]
fn a_restarted_node_reports_a_primary_that_it_hears_but_cannot_connect_to() {
    play(Scene::RestartBehindFirewall);
}

#[test]
fn a_primary_without_streams_that_cannot_change_the_sync_list_is_replaced() {
    play(Scene::NoStreamsAndNoRaft);
}

#[test]
fn a_standby_disconnects_although_an_action_hangs_on_its_disk() {
    play(Scene::ActionOnHungDisk);
}

#[test]
fn a_witness_that_has_lost_raft_entries_elects_no_standby_that_lags() {
    play(Scene::ForgetfulWitness);
}

#[test]
fn nodes_wait_for_wal_disks_that_are_mounted_late() {
    play(Scene::LateWalDisks);
}

#[test]
fn a_retry_after_a_restart_waits_for_the_standby() {
    play(Scene::RetryAfterRestart);
}

#[test]
fn a_switchover_reaches_a_distant_standby() {
    play(Scene::DistantStandby);
}

#[test]
fn writes_resume_after_an_orderly_stop_beside_a_slow_standby() {
    play(Scene::StopBesideSlowStandby);
}

#[test]
fn a_large_commit_crosses_thin_links() {
    play(Scene::ThinLinks);
}

#[test]
fn a_primary_whose_large_packets_are_lost_is_replaced() {
    play(Scene::BlackHole { nodes: 3, has_flapping_node: false });
}

#[test]
fn a_node_that_comes_and_goes_postpones_no_failover() {
    play(Scene::BlackHole { nodes: 3, has_flapping_node: true });
    play(Scene::BlackHole { nodes: 5, has_flapping_node: true });
}

#[test]
fn a_stopping_primary_does_not_elect_itself() {
    play(Scene::StopBesideHungStandby);
}

#[test]
fn a_non_voter_does_not_confirm_a_primary() {
    play(Scene::CutOffWithNonVoter);
}

#[test]
fn a_non_voter_does_not_acknowledge_a_commit() {
    play(Scene::OnlyNonVoterStreams);
}

#[test]
fn the_only_standby_with_a_commit_keeps_its_vote() {
    play(Scene::VoteOfOnlyCopy);
}
