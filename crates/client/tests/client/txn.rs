//! Tests transactions, leases and the newer options of scans against fake nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use understudy_api::error::{RpcError, UnknownWhy};
use understudy_client::{Client, ClientError, LeaseId, Options, Reason, Scan, Step, StepResult, Txn};

use crate::fake;
use crate::fake::Cluster;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(3, Some(0));
    let client = Client::connect(cluster.addresses(), Options::default()).await.expect("endpoints");
    (cluster, client)
}

#[tokio::test]
async fn an_increment_is_retried_under_one_request_id() {
    let (cluster, client) = start().await;
    let unknown = RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown);
    let full = RpcError::queue_full(1);
    cluster.script(0, [fake::Step::Refuse(full), fake::Step::DoThenLose, fake::Step::DoThenUnknown(unknown)]);
    assert_eq!(client.increment("n", 5).await, Ok(5));
    let ids = cluster.commits_at(0);
    assert_eq!(ids, vec![ids[0].clone(); 4]);
    assert_eq!(client.increment("n", -7).await, Ok(-2));
}

#[tokio::test]
async fn a_refusal_after_a_lost_answer_is_unknown_until_the_transaction_is_repeated() {
    let (cluster, client) = start().await;
    let txn = || Txn::new().then(Step::increment("n", 1)).deadline(Duration::MAX);
    cluster.script(0, [fake::Step::DoThenLose, fake::Step::Refuse(RpcError::not_a_number(b"n"))]);
    let Err(ClientError::Unknown { request_id, .. }) = client.txn(txn()).await else { panic!("not unknown") };
    let outcome = client.txn(txn().request_id(request_id)).await.unwrap();
    assert_eq!((outcome.already_done, outcome.results), (true, vec![StepResult::Increment(1)]));
}

#[tokio::test]
async fn refusals_by_the_data_are_not_retried_and_keep_their_reason() {
    let (cluster, client) = start().await;
    let id = "transfer".parse().unwrap();
    let errors = [
        RpcError::key_locked(b"n", &id),
        RpcError::too_many_prepared(1, "transactions"),
        RpcError::not_a_number(b"n"),
        RpcError::number_overflow(b"n", i64::MAX, 1),
        RpcError::unknown_lease(LeaseId::new(7)),
        RpcError::global_id_in_use(&id),
        RpcError::unknown_global_id(&id),
        RpcError::precondition_failed(b"n", "no value", "a value"),
    ];
    for error in errors {
        cluster.script(0, [fake::Step::Refuse(error.clone()), fake::Step::Refuse(error.clone())]);
        for refusal in [client.increment("n", 1).await.unwrap_err(), client.put("n", "1").await.unwrap_err()] {
            assert_eq!((refusal.reason(), refusal.to_string()), (Some(error.reason), error.message.clone()));
        }
    }
    assert_eq!(cluster.commit_count(), 0);
}

#[tokio::test]
async fn a_reverse_scan_continues_after_broken_streams() {
    let (cluster, client) = start().await;
    for key in ["a", "b", "c", "d", "e", "f", "g"] {
        client.put(key, "v").await.unwrap();
    }
    for node in 0..3 {
        cluster.break_scans_after(node, 2);
    }
    for (scan, expected) in [(Scan::range("b", "g"), "fedcb"), (Scan::all().limit(5), "gfedc")] {
        let (mut entries, mut keys) = (client.scan(scan.reverse().keys_only()).await.unwrap(), Vec::new());
        while let Some(entry) = entries.next().await {
            keys.extend(entry.unwrap().key);
        }
        assert_eq!(String::from_utf8(keys).unwrap(), expected);
    }
}

#[tokio::test]
async fn a_held_lease_is_renewed_over_a_failover_and_revoked_when_it_is_dropped() {
    let (mut cluster, client) = start().await;
    let lease = client.hold_lease(Duration::from_secs(6)).await.unwrap();
    cluster.kill(0);
    cluster.promote(1);
    let mut leases = cluster.leases().subscribe();
    leases.wait_for(|leases| leases[&lease.id()] > 0).await.unwrap();
    assert!(lease.is_alive());
    drop((lease, client));
    leases.wait_for(BTreeMap::is_empty).await.unwrap();
}

#[tokio::test]
async fn a_lease_without_answers_is_lost_and_stays_lost() {
    let (cluster, client) = start().await;
    let lease = client.hold_lease(Duration::from_secs(1)).await.unwrap();
    cluster.freeze(0);
    lease.lost().await;
    cluster.promote(1);
    cluster.leases().subscribe().wait_for(BTreeMap::is_empty).await.unwrap();
    assert_eq!(lease.remaining(), Duration::ZERO);
    assert_eq!(client.keep_alive(lease.id()).await.unwrap_err().reason(), Some(Reason::UnknownLease));
    assert_eq!(lease.revoke().await, Ok(()));
}

#[tokio::test]
async fn a_transaction_may_borrow_in_a_spawned_task_and_return_its_own_error() {
    async fn refuse(client: &Client, key: &str) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let body = async |tx: &mut understudy_client::Transaction| {
            tx.put(key.to_owned(), "mine");
            let seen = tx.get(key.to_owned()).await?;
            Err(format!("{seen:?} {:?}", tx.scan(Scan::all().keys_only()).await?).into())
        };
        client.session().transact(body).await
    }
    let (cluster, client) = start().await;
    let error = tokio::spawn(async move { refuse(&client, "k").await }).await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), r#"Some(b"mine") [(b"k", b"")]"#);
    assert_eq!(cluster.commit_count(), 0);
}
