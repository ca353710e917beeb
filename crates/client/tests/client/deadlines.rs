//! Tests the deadlines of compound calls, and what a dropped or failed call leaves behind. The clock is paused only while
//! no node answers.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{self, timeout};
use understudy_client::{Client, ClientError, Commit, Options, Scan, TransactOptions, Txn};
use understudy_types::WatchExt;

use crate::fake::{Cluster, Step};

const SECOND: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(30);
const HOUR: Duration = Duration::from_secs(3600);

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, Some(0));
    let options = Options { deadline: DEADLINE, ..Options::default() };
    let client = Client::connect(cluster.addresses(), options).await.expect("endpoints");
    (cluster, client)
}

async fn skip(duration: Duration) {
    time::pause();
    time::advance(duration).await;
    time::resume();
}

async fn run_until(call: Pin<&mut impl Future>, event: impl Future) {
    tokio::select! {
        biased;
        _ = event => {}
        _ = call => panic!("the call has ended"),
    }
}

/// Stops before `call` sees the answer, which has arrived.
async fn run_until_granted(call: Pin<&mut impl Future>, cluster: &Cluster, client: &Client) {
    run_until(call, cluster.leases().subscribe().wait_for(|leases| !leases.is_empty())).await;
    client.get("k").await.expect("a later answer on the same connection");
}

async fn assert_outage_ends<T>(cluster: &Cluster, call: impl Future<Output = Result<T, ClientError>>, limit: Duration) {
    cluster.freeze(0);
    time::pause();
    let error = timeout(limit, call).await.expect("an end within the limit").err();
    assert!(matches!(error, Some(ClientError::Unavailable { .. })), "{error:?}");
}

async fn assert_revoked(cluster: &Cluster) {
    let mut leases = cluster.leases().subscribe();
    assert!(timeout(DEADLINE, leases.wait_for(BTreeMap::is_empty)).await.is_ok(), "a lease remains");
}

#[tokio::test]
async fn a_contender_that_has_given_up_takes_a_free_lock_or_leaves_the_queue() {
    let (cluster, client) = start(1).await;
    let holder = client.clone();
    let held = tokio::spawn(async move { holder.lock_until("l", HOUR, async {}).await }).await.unwrap().unwrap();
    assert!(held.is_some());

    assert!(client.lock_until("l", HOUR, async {}).await.unwrap().is_none());
    assert!(client.try_lock("l", HOUR).await.unwrap().is_none());
    assert_eq!(cluster.leases().with(BTreeMap::len), 1);
}

#[tokio::test]
async fn a_candidate_does_not_begin_again_after_its_deadline() {
    let (cluster, client) = start(1).await;
    let election = client.election("e");
    let mut call = pin!(election.campaign("me", HOUR));
    run_until_granted(call.as_mut(), &cluster, &client).await;
    assert_outage_ends(&cluster, call, DEADLINE + SECOND).await;
}

#[tokio::test]
async fn the_steps_of_try_lock_share_one_deadline() {
    let (cluster, client) = start(1).await;
    let mut call = pin!(client.try_lock("l", HOUR));
    run_until_granted(call.as_mut(), &cluster, &client).await;
    skip(DEADLINE / 2).await;
    assert_outage_ends(&cluster, call, DEADLINE / 2 + SECOND).await;
}

#[tokio::test]
async fn a_lost_place_is_not_taken_for_another_holder() {
    let (cluster, client) = start(1).await;
    let mut call = pin!(client.try_lock("l", HOUR));
    run_until_granted(call.as_mut(), &cluster, &client).await;
    cluster.leases().send_modify(BTreeMap::clear);
    assert!(call.await.unwrap().is_some());
}

#[tokio::test]
async fn a_dropped_contender_leaves_the_queue() {
    let (cluster, client) = start(1).await;
    cluster.script(0, [Step::Hang]);
    run_until(pin!(client.lock("l", HOUR)), cluster.commit_requests().wait_for(|count| *count > 0)).await;
    assert_revoked(&cluster).await;
}

#[tokio::test]
async fn a_slow_grant_and_its_keep_alive_share_one_deadline() {
    let (cluster, client) = start(1).await;
    let mut call = pin!(client.hold_lease(DEADLINE));
    run_until_granted(call.as_mut(), &cluster, &client).await;
    skip(DEADLINE / 2).await;
    assert_outage_ends(&cluster, call, DEADLINE / 2 + SECOND).await;
}

#[tokio::test]
async fn a_failed_revocation_continues_in_the_background() {
    let (cluster, client) = start(2).await;
    let lease = client.hold_lease(HOUR).await.unwrap();
    cluster.freeze(0);
    let mut call = pin!(lease.revoke());
    assert_eq!(call.as_mut().now_or_never(), None);
    skip(DEADLINE).await;
    assert!(call.await.is_err());

    cluster.promote(1);
    assert_revoked(&cluster).await;
}

#[tokio::test]
async fn a_lease_that_ends_during_its_revocation_is_no_error() {
    let (cluster, client) = start(2).await;
    let lease = client.hold_lease(HOUR).await.unwrap();
    cluster.freeze(0);
    cluster.leases().send_modify(BTreeMap::clear);
    cluster.promote(1);
    assert_eq!(lease.revoke().await, Ok(()));
}

#[tokio::test]
async fn a_slow_closure_may_outlast_the_deadline_of_its_transaction() {
    let (_cluster, client) = start(1).await;
    let call = client.transact_with(TransactOptions::new().deadline(DEADLINE), async |tx| {
        skip(2 * DEADLINE).await;
        tx.get("k").await
    });
    assert_eq!(call.await.unwrap().value, None);
}

#[tokio::test]
async fn a_scan_leaves_a_silent_stream_even_if_each_call_is_cancelled() {
    let (cluster, client) = start(1).await;
    client.commit(Commit::new().put("a", "v").put("b", "v").put("c", "v")).await.unwrap();
    cluster.stall_scans_after(0, 2);
    let mut scan = client.scan(Scan::all()).await.unwrap();
    for key in ["a", "b"] {
        assert_eq!(scan.next().await.unwrap().unwrap().key, key);
    }

    assert_eq!(scan.next().now_or_never(), None);
    skip(10 * SECOND).await;
    let impatient = async {
        loop {
            if let Ok(next) = timeout(Duration::from_millis(1), scan.next()).await {
                break next;
            }
        }
    };
    assert_eq!(timeout(DEADLINE, impatient).await.unwrap().unwrap().unwrap().key, "c");
    assert_eq!(scan.next().await, None);
}

#[tokio::test]
async fn the_longest_deadline_does_not_overflow() {
    let cluster = Cluster::start(1, Some(0));
    let options = Options { deadline: Duration::MAX, ..Options::default() };
    let client = Client::connect(cluster.addresses(), options).await.unwrap();
    assert!(client.commit_batch(vec![Commit::new().put("k", "v")]).await.unwrap()[0].is_ok());
    assert!(client.try_lock("l", HOUR).await.unwrap().is_some());
}

#[tokio::test]
async fn a_scan_completes_a_count_that_outlasts_its_deadline() {
    let (cluster, client) = start(1).await;
    client.commit(Commit::new().put("a1", "v").put("a2", "v").put("b", "v")).await.unwrap();
    cluster.delay_reads(0, HOUR);
    let mut call = pin!(client.count_or_scan(Scan::prefix("a")));
    assert_eq!(call.as_mut().now_or_never(), None);
    skip(DEADLINE).await;
    assert_eq!(call.await.unwrap().count, 2);
}

#[tokio::test]
async fn a_step_of_a_batch_job_is_repeated_only_while_the_primary_makes_progress() {
    for is_busy in [false, true] {
        let (cluster, client) = start(1).await;
        cluster.set_busy(is_busy);
        cluster.script(0, [Step::Hang]);
        let mut call = pin!(client.bulk_txn(Txn::new().then(understudy_client::Step::increment("k", 1))));
        run_until(call.as_mut(), cluster.commit_requests().wait_for(|count| *count == 1)).await;

        // The call looks at the primary halfway. These answers come after that one, on the same connection.
        skip(DEADLINE / 2).await;
        for _ in 0..3 {
            run_until(call.as_mut(), client.status()).await;
        }
        skip(DEADLINE / 2).await;

        let outcome = call.await;
        let ids = cluster.commits_at(0);
        if is_busy {
            outcome.expect("the second attempt");
            assert_eq!(ids, [ids[0].clone(), ids[0].clone()]);
        } else {
            assert!(matches!(outcome, Err(ClientError::Unknown { .. })), "{outcome:?}");
        }
    }
}
