//! Tests the client against fake nodes: routing, failover, retries, and the result of each call.

use std::time::{Duration, Instant};

use bytes::Bytes;
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_client::{Client, ClientError, Commit, Options, Scan, ScanStream};
use understudy_types::{Lsn, Position, WatchExt};

use crate::fake::{Cluster, Forwarder, Step};

fn options(deadline_ms: u64) -> Options {
    Options {
        deadline: Duration::from_millis(deadline_ms),
        attempt_timeout: Duration::from_millis(200),
        connect_timeout: Duration::from_millis(200),
        ..Options::default()
    }
}

async fn client(endpoints: Vec<String>) -> Client {
    Client::connect(endpoints, options(20_000)).await.expect("endpoints")
}

/// Checks that `once` usually takes less than `limit`. A pause made by the client shows in every run, a stall of the
/// machine does not.
async fn assert_usually_faster_than(limit: Duration, once: impl AsyncFn() -> Duration) {
    let (mut quick, mut slow) = (0, Vec::new());
    while quick < 3 {
        let time = once().await;
        if time < limit {
            quick += 1;
        } else {
            slow.push(time);
        }
        assert!(slow.len() < 3, "not less than {limit:?}: {slow:?}");
    }
}

#[tokio::test]
async fn one_standby_is_enough_to_find_the_primary() {
    let cluster = Cluster::start(3, Some(2));
    let client = client(vec![cluster.address(0)]).await;
    let outcome = client.put("k", "v").await.expect("a commit");
    assert_eq!((outcome.node_id.get(), outcome.position.timeline.get(), outcome.already_done), (3, 1, false));
    let read = client.get("k").await.expect("a read");
    assert_eq!(read.found.map(|found| (found.value, found.version)), Some(("v".into(), outcome.position)));
    assert_eq!(client.get("other").await.expect("a read").found, None);
    assert_eq!(cluster.commits_at(0).len(), 0, "the standby was asked for its status only");
}

#[tokio::test]
async fn a_redirect_is_followed() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "1").await.expect("a commit");
    cluster.promote(1);
    let outcome = client.put("k", "2").await.expect("a commit");
    assert_eq!((outcome.node_id.get(), outcome.position.timeline.get()), (2, 2));
    assert_eq!(cluster.commits_at(0).len(), 2, "the old primary was tried once, and named the new one");
}

#[tokio::test]
async fn a_redirect_is_not_sent_to_a_load_balancer_that_leads_to_another_node() {
    let cluster = Cluster::start(2, Some(0));
    let balancer = Forwarder::start(Some(cluster.address(1))).await;
    let advertised = Forwarder::start(None).await;
    cluster.advertise(1, &advertised.address());
    let client = Client::connect(vec![balancer.address()], options(5_000)).await.expect("endpoints");
    // So far the second node has only answered behind the load balancer.
    client.put("k", "1").await.expect("a commit");
    balancer.forward_to(cluster.address(0));
    advertised.forward_to(cluster.address(1));
    cluster.promote(1);
    let outcome = client.put("k", "2").await.expect("a commit");
    assert_eq!((outcome.node_id.get(), outcome.position.timeline.get()), (2, 2));
    let refused = cluster.commits_at(0).len() - 1;
    assert!(refused <= 3, "the old primary was asked {refused} times, here and behind the balancer");
}

#[tokio::test]
async fn a_connection_to_another_member_at_the_address_of_the_primary_is_given_up() {
    for is_redirected in [false, true] {
        let cluster = Cluster::start(2, Some(0));
        let name = Forwarder::start(Some(cluster.address(0))).await;
        cluster.advertise(1, &name.address());
        let client = client(vec![name.address()]).await;
        assert!(client.status().await.iter().any(|node| node.answer.is_ok()));
        if is_redirected {
            client.put("k", "1").await.expect("a commit");
        }

        name.forward_new_to(cluster.address(1));
        cluster.promote(1);
        assert_eq!(client.put("k", "2").await.expect("a commit").node_id.get(), 2);
    }
}

#[tokio::test]
async fn a_commit_waits_for_a_primary_and_is_then_sent_at_once() {
    assert_usually_faster_than(Duration::from_millis(500), async || {
        let cluster = Cluster::start(3, None);
        let client = client(cluster.addresses()).await;
        let commit = tokio::spawn({
            let client = client.clone();
            async move { client.put("k", "v").await }
        });
        let mut asked = cluster.status_requests.clone();
        asked.wait_for(|count| *count >= 20).await.expect("the nodes are asked again and again");
        assert!(!commit.is_finished());
        let opened = Instant::now();
        cluster.promote(1);
        let before = cluster.status_requests_at(1);
        let outcome = commit.await.expect("no panic").expect("a commit");
        let took = opened.elapsed();
        assert_eq!(outcome.node_id.get(), 2);
        // Its first answer is enough, unless it comes too late.
        let asked = cluster.status_requests_at(1) - before;
        assert!(asked <= 3, "the new primary was asked {asked} times");
        took
    })
    .await;
}

#[tokio::test]
async fn the_client_switches_from_a_killed_primary_to_the_new_one() {
    let mut cluster = Cluster::start(3, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "1").await.expect("a commit");
    cluster.kill(0);
    let commit = tokio::spawn({
        let client = client.clone();
        async move { client.put("k", "2").await }
    });
    let mut asked = cluster.status_requests.clone();
    let before = asked.get();
    asked.wait_for(|count| *count >= before + 4).await.expect("the others are asked");
    cluster.promote(2);
    assert_eq!(commit.await.expect("no panic").expect("a commit").node_id.get(), 3);
}

#[tokio::test]
async fn the_client_switches_from_a_frozen_primary_to_the_new_one() {
    assert_usually_faster_than(Duration::from_secs(2), async || {
        let cluster = Cluster::start(3, Some(0));
        let client = client(cluster.addresses()).await;
        client.put("k", "1").await.expect("a commit");
        cluster.freeze(0);
        cluster.promote(1);
        let began = Instant::now();
        let outcome = client.put("k", "2").await.expect("a commit");
        let took = began.elapsed();
        assert_eq!(outcome.node_id.get(), 2);
        assert_eq!(client.get("k").await.expect("a read").found.expect("a value").value, "2");
        took
    })
    .await;
}

#[tokio::test]
async fn a_slow_commit_is_waited_for_and_not_sent_twice() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    // The client is connected and knows the primary, so the deadline covers only the commit.
    client.put("k", "1").await.expect("a commit");
    cluster.script(0, [Step::Hang]);
    let commit = Commit::new().put("k", "v").deadline(Duration::from_millis(800));
    let id = commit.id();
    match client.commit(commit).await {
        Err(ClientError::Unknown { request_id, .. }) => assert_eq!(request_id, id),
        other => panic!("not unknown: {other:?}"),
    }
    assert_eq!(cluster.commits_at(0).len(), 2, "the first one, and this one once");
}

#[tokio::test]
async fn while_a_commit_waits_the_nodes_are_asked_about_twice_a_second() {
    let cluster = Cluster::start(3, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "1").await.expect("a commit");
    cluster.script(0, [Step::Hang]);
    // Each search lasts until this node has answered.
    cluster.delay_status(2, Duration::from_millis(300));
    let (before, began) = (cluster.status_requests_at(0), Instant::now());
    let commit = Commit::new().put("k", "v").deadline(Duration::from_secs(3));
    assert!(matches!(client.commit(commit).await, Err(ClientError::Unknown { .. })));
    // Standbys are rightly asked more often while the primary is slow to answer, as on a busy machine.
    let (asked, time) = (cluster.status_requests_at(0) - before, began.elapsed());
    assert!(asked as u128 <= time.as_millis() / 500 + 2, "the primary was asked {asked} times in {time:?}");
    assert_eq!(cluster.commits_at(0).len(), 2, "the first one, and this one once");
}

#[tokio::test]
async fn frequent_calls_work_with_a_server_without_pipelines() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    let puts = |key: usize| {
        let client = &client;
        async move {
            for value in ["1", "2", "3"] {
                client.put(key.to_string(), value).await.expect("a commit");
            }
        }
    };
    futures::future::join_all((0..50).map(puts)).await;
    assert_eq!((cluster.commit_count(), cluster.commits_at(0).len()), (150, 150));
}

#[tokio::test]
async fn a_lost_reply_is_asked_for_with_the_same_request_id() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    cluster.script(0, [Step::DoThenLose]);
    let outcome = client.commit(Commit::new().put("k", "v").if_absent("k")).await.expect("a commit");
    assert!(outcome.already_done, "the first attempt had made it");
    assert_eq!(cluster.commit_count(), 1);
    let ids = cluster.commits_at(0);
    assert_eq!(ids.len(), 2);
    assert_eq!(ids[0], ids[1]);
}

/// The servers may have forgotten the request id, and would make the commit again.
#[tokio::test]
async fn a_commit_is_not_sent_again_long_after_an_attempt_that_may_have_taken_effect() {
    let mut cluster = Cluster::start(2, Some(0));
    let client = Client::connect(cluster.addresses(), options(3_600_000)).await.expect("endpoints");
    cluster.script(0, [Step::Hang]);
    let commit = tokio::spawn(async move { client.put("k", "v").await });
    six_minutes_after_commits(&cluster, 1).await;
    cluster.promote(1);
    cluster.kill(0);
    let outcome = commit.await.expect("no panic");
    assert!(matches!(outcome, Err(ClientError::Unknown { .. })), "{outcome:?}");
    assert_eq!(cluster.commits_at(1).len(), 0);
}

#[tokio::test]
async fn a_batch_is_not_sent_again_long_after_an_attempt_that_may_have_taken_effect() {
    let cluster = Cluster::start(1, Some(0));
    let client = Client::connect(cluster.addresses(), options(3_600_000)).await.expect("endpoints");
    cluster.script(0, [Step::DoThenUnknown(RpcError::commit_outcome_unknown(None, UnknownWhy::Deadline)), Step::Hang]);
    let batch = tokio::spawn(async move { client.commit_batch(vec![Commit::new().put("k", "v")]).await });
    six_minutes_after_commits(&cluster, 2).await;
    let outcomes = tokio::time::timeout(Duration::from_secs(20), batch).await.expect("long before the deadline");
    let outcomes = outcomes.expect("no panic").expect("within the limits");
    assert!(matches!(outcomes[..], [Err(ClientError::Unknown { .. })]), "{outcomes:?}");
}

/// Waits until the nodes have received `count` commits. Then moves the clock of the client.
async fn six_minutes_after_commits(cluster: &Cluster, count: usize) {
    cluster.commit_requests().wait_for(|received| *received >= count).await.expect("the cluster is there");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(360)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_commit_with_an_unknown_outcome_is_retried_until_it_is_known() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    let unknown = |why| Step::DoThenUnknown(RpcError::commit_outcome_unknown(None, why));
    cluster.script(0, [unknown(UnknownWhy::Deadline), unknown(UnknownWhy::StepDown)]);
    let outcome = client.put("k", "v").await.expect("a commit");
    assert!(outcome.already_done);
    assert_eq!(cluster.commit_count(), 1);
    assert_eq!(cluster.commits_at(0).len(), 3);
}

#[tokio::test]
async fn a_commit_is_retried_while_the_queue_is_full() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    cluster.script(0, (0..3).map(|_| Step::Refuse(RpcError::queue_full(64 << 20))));
    let outcome = client.put("k", "v").await.expect("a commit");
    assert!(!outcome.already_done);
    assert_eq!(cluster.commits_at(0).len(), 4);
}

#[tokio::test]
async fn a_failed_precondition_aborts_the_commit_without_a_retry() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "v").await.expect("a commit");
    match client.commit(Commit::new().put("k", "w").if_absent("k")).await {
        Err(ClientError::Aborted { key, precondition, .. }) => {
            assert_eq!((key.as_str(), precondition.as_str()), ("k", "no value"))
        }
        other => panic!("not aborted: {other:?}"),
    }
    assert_eq!(cluster.commits_at(0).len(), 2);
}

#[tokio::test]
async fn an_abort_after_an_unanswered_attempt_is_unknown() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "v").await.expect("a commit");
    // The first attempt is at a frozen node, so it may still take effect.
    cluster.freeze(0);
    cluster.promote(1);
    let outcome = client.commit(Commit::new().put("k", "w").if_absent("k")).await;
    assert!(matches!(outcome, Err(ClientError::Unknown { .. })), "{outcome:?}");
}

#[tokio::test]
async fn an_abort_of_a_repeated_commit_is_unknown() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "v").await.expect("a commit");
    // The earlier attempt may still arrive, and the precondition may hold by then.
    let again = || Commit::new().put("k", "w").if_absent("k").request_id(Commit::new().id());
    let outcome = client.commit(again()).await;
    assert!(matches!(outcome, Err(ClientError::Unknown { .. })), "{outcome:?}");
    let outcomes = client.commit_batch(vec![again()]).await.expect("within the limits");
    assert!(matches!(outcomes[..], [Err(ClientError::Unknown { .. })]), "{outcomes:?}");
}

#[tokio::test]
async fn a_commit_that_was_never_sent_is_unavailable_and_not_unknown() {
    let mut cluster = Cluster::start(1, Some(0));
    cluster.kill(0);
    let client = Client::connect(cluster.addresses(), options(1_000)).await.expect("endpoints");
    match client.put("k", "v").await {
        Err(ClientError::Unavailable { why }) => assert!(why.contains(&cluster.address(0)), "{why}"),
        other => panic!("not unavailable: {other:?}"),
    }
}

/// The options of a client that fails at once when no node can be reached.
fn impatient() -> Options {
    Options { wait_for_nodes: false, ..options(120_000) }
}

#[tokio::test]
async fn calls_fail_at_once_when_no_node_can_be_reached_and_the_client_does_not_wait() {
    let mut cluster = Cluster::start(2, Some(0));
    cluster.kill(0);
    cluster.kill(1);
    let client = Client::connect(cluster.addresses(), impatient()).await.expect("endpoints");
    let calls = async {
        let written = client.put("k", "v").await.expect_err("no node can be reached");
        let read = client.get_eventual("k").await.expect_err("no node can be reached");
        let asked = client.replication().await.expect_err("no node can be reached");
        [written, read, asked]
    };
    let errors = tokio::time::timeout(Duration::from_secs(60), calls).await.expect("long before the deadline");
    for error in errors {
        assert!(matches!(&error, ClientError::Unavailable { why } if why.contains("refused")), "{error}");
    }
    // The client works as soon as a node can be reached.
    cluster.restart(0);
    client.put("k", "v").await.expect("a commit");
}

#[tokio::test]
async fn a_client_that_has_reached_the_cluster_waits_for_its_restart() {
    let mut cluster = Cluster::start(1, Some(0));
    let client = Client::connect(cluster.addresses(), impatient()).await.expect("endpoints");
    client.put("k", "1").await.expect("a commit");
    cluster.kill(0);
    let commit = tokio::spawn(async move { client.put("k", "2").await });
    // Another client, which has never reached the cluster, fails at once.
    let other = Client::connect(cluster.addresses(), impatient()).await.expect("endpoints");
    assert!(matches!(other.put("k", "3").await, Err(ClientError::Unavailable { .. })));
    cluster.restart(0);
    commit.await.expect("no panic").expect("a commit");
}

#[tokio::test]
async fn without_a_primary_a_call_is_unavailable_at_the_deadline_and_gives_the_reason() {
    let cluster = Cluster::start(2, None);
    let client = Client::connect(cluster.addresses(), options(1_000)).await.expect("endpoints");
    // The client is connected, so the deadline covers only the search for the primary.
    client.status().await;
    match client.put("k", "v").await {
        Err(ClientError::Unavailable { why }) => assert!(why.contains("no primary"), "{why}"),
        other => panic!("not unavailable: {other:?}"),
    }
    assert!(matches!(client.get("k").await, Err(ClientError::Unavailable { .. })));
}

#[tokio::test]
async fn a_retry_that_the_deadline_cuts_short_keeps_the_earlier_reason() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "1").await.expect("a commit");

    cluster.script(0, [Step::Refuse(RpcError::not_confirmed("a commit", "no majority answers")), Step::Hang]);
    let error = client.commit(Commit::new().put("k", "2").deadline(Duration::from_secs(2))).await.expect_err("late");
    assert!(error.to_string().contains("no majority answers"), "{error}");
}

#[tokio::test]
async fn the_client_switches_from_a_stale_primary_to_the_one_of_the_later_timeline() {
    let cluster = Cluster::start(2, Some(0));
    let client = client(cluster.addresses()).await;
    client.put("k", "1").await.expect("a commit");
    cluster.keep_old_state(0);
    cluster.promote(1);
    // The stale primary cannot confirm the commit. The retry goes to the node with the later timeline.
    cluster.script(0, [Step::Refuse(RpcError::not_confirmed("a commit", "no majority answers"))]);
    cluster.script(0, (0..100).map(|_| Step::Hang));
    let outcome = client.put("k", "2").await.expect("a commit");
    assert_eq!((outcome.node_id.get(), outcome.position.timeline.get()), (2, 2));
}

#[tokio::test]
async fn the_client_checks_limits_and_endpoints_itself() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    assert!(matches!(client.put("", "v").await, Err(ClientError::Invalid { .. })));
    assert!(matches!(client.get("").await, Err(ClientError::Invalid { .. })));
    assert_eq!(cluster.commits_at(0).len(), 0);
    assert!(matches!(Client::connect(["nonsense"], options(100)).await, Err(ClientError::Invalid { .. })));
    assert!(matches!(Client::connect(Vec::<String>::new(), options(100)).await, Err(ClientError::Invalid { .. })));
}

#[tokio::test]
async fn a_node_without_data_refuses_at_once_and_another_one_answers() {
    let cluster = Cluster::start(2, Some(0));
    let without_data = || RpcError::new(Reason::Refused, "w is a witness");
    cluster.refuse_reads(1, [without_data(), without_data()]);
    let witness = client(vec![cluster.address(1)]).await;
    let refused = witness.get_eventual("k").await.expect_err("it has no data");
    assert!(refused.to_string().contains("w is a witness"), "{refused}");
    assert_eq!(cluster.gets_at(1), 1);
    let both = client(vec![cluster.address(1), cluster.address(0)]).await;
    both.get_eventual("k").await.expect("a read of the other");
}

#[tokio::test]
async fn get_eventual_reads_only_from_the_given_endpoints() {
    let mut cluster = Cluster::start(3, Some(0));
    let client = client(vec![cluster.address(0), cluster.address(1)]).await;
    client.put("k", "v").await.expect("a commit, and the third member is known");
    for _ in 0..4 {
        assert_eq!(client.get_eventual("k").await.expect("a read").found.expect("a value").value, "v");
    }
    assert_eq!((cluster.gets_at(0), cluster.gets_at(1), cluster.gets_at(2)), (2, 2, 0));
    cluster.kill(0);
    assert!(client.get_eventual("k").await.expect("a read of the other").found.is_some());
}

#[tokio::test]
async fn a_scan_reads_at_one_position() {
    let cluster = Cluster::start(2, Some(1));
    let client = client(vec![cluster.address(0)]).await;
    let commit = ["a/1", "a/2", "a/3", "b/1"].into_iter().fold(Commit::new(), |commit, key| commit.put(key, "v"));
    let position = client.commit(commit).await.expect("a commit").position;

    let mut scan = client.scan(Scan::prefix("a/").limit(2)).await.expect("a scan");
    assert_eq!(scan.position(), position);
    let mut keys = Vec::new();
    while let Some(entry) = scan.next().await {
        let entry = entry.expect("an entry");
        assert_eq!(entry.version, position);
        keys.push(entry.key);
    }
    assert_eq!(keys, ["a/1", "a/2"]);
}

async fn keys_of(scan: &mut ScanStream) -> Vec<Bytes> {
    let mut keys = Vec::new();
    while let Some(entry) = scan.next().await {
        keys.push(entry.expect("an entry").key);
    }
    keys
}

/// Every node breaks the scan after two entries.
#[tokio::test]
async fn a_broken_scan_continues_at_the_same_position_on_other_nodes() {
    let cluster = Cluster::start(3, Some(1));
    let client = client(vec![cluster.address(0)]).await;
    let names: Vec<String> = (0..6).map(|number| format!("k{number}")).collect();
    let commit = names.iter().fold(Commit::new(), |commit, key| commit.put(key.clone(), "v"));
    let position = client.commit(commit).await.expect("a commit").position;
    (0..3).for_each(|node| cluster.break_scans_after(node, 2));

    let mut all = client.scan(Scan::all()).await.expect("a scan");
    let mut limited = client.scan(Scan::all().limit(4)).await.expect("a scan");
    client.put("k3-later", "v").await.expect("a commit");
    assert_eq!(keys_of(&mut all).await, names);
    assert_eq!(keys_of(&mut limited).await, names[..4]);
    let reads: Vec<_> = (0..3).flat_map(|node| cluster.reads_at(node)).filter_map(|read| read.at).collect();
    assert!(reads.len() >= 3 && reads.iter().all(|at| Position::from(*at) == position), "{reads:?}");
}

#[tokio::test]
async fn a_scan_stays_whole_if_a_call_is_dropped_while_it_moves() {
    let cluster = Cluster::start(2, Some(1));
    let client = client(cluster.addresses()).await;
    client.commit(Commit::new().put("a", "v").put("b", "v").put("c", "v")).await.expect("a commit");
    (0..2).for_each(|node| cluster.break_scans_after(node, 2));

    let mut scan = client.scan(Scan::all()).await.expect("a scan");
    let mut keys = Vec::new();
    // The timeout is shorter than the pause before a move.
    while let Ok(Some(entry)) = tokio::time::timeout(Duration::from_millis(40), scan.next()).await {
        keys.push(entry.expect("an entry").key);
    }
    keys.extend(keys_of(&mut scan).await);
    assert_eq!(keys, ["a", "b", "c"]);
}

#[tokio::test]
async fn a_scan_ends_with_an_error_if_no_node_can_continue_it() {
    let cluster = Cluster::start(2, Some(1));
    let options = Options { deadline: Duration::from_secs(2), ..Options::default() };
    let client = Client::connect(cluster.addresses(), options).await.expect("endpoints");
    client.commit(Commit::new().put("a", "v").put("b", "v").deadline(Duration::from_secs(60))).await.expect("a commit");

    // No node gets beyond the first entry.
    (0..2).for_each(|node| cluster.break_scans_after(node, 1));
    let mut scan = client.scan(Scan::all()).await.expect("a scan");
    assert!(scan.next().await.is_some_and(|entry| entry.is_ok()));
    (0..2).for_each(|node| cluster.break_scans_after(node, 0));
    assert!(matches!(scan.next().await, Some(Err(ClientError::Unavailable { .. }))));
    assert!(scan.next().await.is_none());

    // Pages continue after the outage.
    (0..2).for_each(|node| cluster.break_scans_after(node, 1));
    let mut scan = client.scan(Scan::all()).await.expect("a scan");
    assert_eq!(scan.next_page().await.unwrap()[0].key, "a");
    (0..2).for_each(|node| cluster.break_scans_after(node, 0));
    assert!(scan.next_page().await.is_err());
    (0..2).for_each(|node| cluster.break_scans_after(node, 1));
    assert_eq!(scan.next_page().await.unwrap()[0].key, "b");
    assert!(scan.next_page().await.unwrap().is_empty());

    let mut scan = client.scan(Scan::all()).await.expect("a scan");
    assert!(scan.next().await.is_some_and(|entry| entry.is_ok()));
    let (position, horizon) = (scan.position(), Lsn::new(scan.position().lsn.get() + 1));
    (0..2).for_each(|node| cluster.refuse_reads(node, [RpcError::position_too_old("the scan", position, horizon)]));
    let Some(Err(ClientError::Invalid { message })) = scan.next().await else { panic!("not refused") };
    assert!(message.contains("history_retention"), "{message}");
    assert!(scan.next().await.is_none());
}

#[tokio::test]
async fn status_asks_the_members_that_other_nodes_report() {
    let mut cluster = Cluster::start(3, Some(0));
    cluster.kill(2);
    let client = client(vec![cluster.address(1)]).await;
    let answers = client.status().await;
    let answered: Vec<bool> =
        cluster.addresses().iter().map(|a| answers.iter().any(|x| x.address == *a && x.answer.is_ok())).collect();
    assert_eq!(answered, [true, true, false]);
    assert_eq!(answers.len(), 3, "the dead node is listed with its error");
}

#[tokio::test]
async fn many_commits_at_once_survive_a_failover_exactly_once() {
    let mut cluster = Cluster::start(3, Some(0));
    let client = client(cluster.addresses()).await;
    let commits: Vec<_> = (0..200)
        .map(|i| {
            let client = client.clone();
            tokio::spawn(async move { client.put(format!("k{i}"), "v").await })
        })
        .collect();
    cluster.kill(0);
    cluster.promote(2);
    for commit in commits {
        commit.await.expect("no panic").expect("a commit");
    }
    assert_eq!(cluster.commit_count(), 200);
}

#[tokio::test]
async fn only_the_unsettled_commits_of_a_batch_are_sent_again() {
    let cluster = Cluster::start(2, Some(1));
    let client = client(vec![cluster.address(0)]).await;
    let unknown = RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown);
    // The first commit is made, but reported as unknown; the second is refused.
    cluster.script(1, [Step::DoThenUnknown(unknown), Step::Refuse(RpcError::queue_full(1))]);
    let commits = vec![
        Commit::new().put("a", "1"),
        Commit::new().put("b", "1"),
        Commit::new().put("c", "1"),
        Commit::new().put("d", "1").if_absent("a"),
        Commit::new(),
    ];
    let ids: Vec<_> = commits.iter().map(Commit::id).collect();
    let results = client.commit_batch(commits).await.expect("a batch within the limits");
    let [a, b, c, d, e] = <[_; 5]>::try_from(results).expect("one for each");
    assert!(a.expect("committed").already_done, "the first attempt had done it");
    assert!(!b.expect("committed").already_done);
    assert!(!c.expect("committed").already_done);
    assert!(matches!(d, Err(ClientError::Aborted { .. })), "{d:?}");
    assert!(matches!(e, Err(ClientError::Invalid { .. })), "{e:?}");
    let sent: Vec<_> = cluster.commits_at(1);
    let id = |at: usize| sent[at].as_ref() == ids[[0, 1, 2, 3, 0, 1][at]].as_bytes();
    assert!(sent.len() == 6 && (0..6).all(id), "{sent:?}");
}

#[tokio::test]
async fn a_refused_commit_is_not_sent_again_just_before_the_deadline() {
    let cluster = Cluster::start(1, Some(0));
    let client = client(cluster.addresses()).await;
    let refusal = || Step::Refuse(RpcError::rate_limited("too many", Duration::from_millis(19_800)));
    let commit = || Commit::new().put("k", "v");
    cluster.script(0, [refusal(), refusal()]);

    let alone = client.commit(commit()).await;
    let in_batch = client.commit_batch(vec![commit()]).await.expect("a batch within the limits").remove(0);

    for outcome in [alone, in_batch] {
        assert!(matches!(outcome, Err(ClientError::Unavailable { .. })), "{outcome:?}");
    }
    assert_eq!(cluster.commits_at(0).len(), 2);
}

#[tokio::test]
async fn calls_for_operators_are_answered_by_the_primary() {
    let cluster = Cluster::start(3, Some(2));
    let client = client(vec![cluster.address(0)]).await;
    assert_eq!(client.replication().await.expect("an answer").primary, "n2");
    assert_eq!(client.waiting(5).await.expect("an answer").total, 5);
    assert_eq!(client.cancel_waiting(None).await, Ok(7));
    assert_eq!(client.cancel_waiting(Some(Commit::new().id())).await, Ok(1));
    assert_eq!(client.switchover(Some("n1".to_owned())).await.expect("an answer").from, "n2");
    assert_eq!(client.schedule_switchover(Some("n1".to_owned()), None).await, Ok("n1".to_owned()));
    let failed_over = client.failover(Some("n1".to_owned()), true).await.expect("an answer");
    assert_eq!(failed_over.to, "n1");
    assert!(matches!(client.failover(None, false).await, Err(ClientError::Invalid { .. })));
    // It is not repeated.
    let refused = client.switchover(None).await.expect_err("refused");
    assert!(
        matches!(&refused, ClientError::Invalid { message } if message.contains("no node can take over")),
        "{refused}"
    );
}
