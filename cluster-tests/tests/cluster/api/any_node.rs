//! With `forward_to_primary`, a plain stub on any node is enough, also during a failover.

mod memory;
mod one_address;
mod operators;
mod secure;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::put_request;
use cluster_tests::ports;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Code, Request};
use understudy_api::error::Reason;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_api::v1;
use understudy_api::v1::commit_result::Result as CommitResult;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_client::Client;
use understudy_net::Dialer;

use crate::steps::{self, expect_refusal};

/// More than a page of a scan.
const KEYS: usize = 1_200;

fn channel(cluster: &Cluster, name: &str) -> Result<Channel> {
    steps::channel(&Dialer::default(), cluster.address(name))
}

/// A commit without a request id.
fn put(key: &str) -> v1::CommitRequest {
    v1::CommitRequest { request_id: Default::default(), ..put_request([0; 16], key.as_bytes(), b"value") }
}

fn put_if_absent(key: &str) -> v1::CommitRequest {
    let condition = Some(v1::precondition::Condition::Absent(Default::default()));
    v1::CommitRequest { preconditions: vec![v1::Precondition { key: key.to_owned().into(), condition }], ..put(key) }
}

fn get(key: &str) -> v1::GetRequest {
    v1::GetRequest { key: key.to_owned().into(), options: None }
}

fn txn(step: v1::Step) -> v1::TxnRequest {
    v1::TxnRequest { txn: Some(steps::then([step])), ..Default::default() }
}

/// The value of `understudy_forwarded_requests_total` for this kind.
async fn forwarded(http: &str, kind: &str) -> Result<u64> {
    let mut curl = tokio::process::Command::new("curl");
    let metrics = curl.args(["--silent", "--noproxy", "*", &format!("http://{http}/metrics")]).output().await?.stdout;
    let series = format!("understudy_forwarded_requests_total{{kind=\"{kind}\"}} ");
    let metrics = String::from_utf8(metrics)?;
    Ok(metrics.lines().find_map(|line| line.strip_prefix(&series)).context(series.clone())?.parse()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_and_a_witness_take_every_call() -> Result<()> {
    let ports = ports::free(3)?;
    let http = |name: &str| format!("127.0.0.1:{}", ports[usize::from(name.as_bytes()[1] - b'1')]);
    let arguments = ["--forward-to-primary", "off"].map(str::to_owned).into();
    let options = Options { arguments, ..Options::default() }.node("n3", &["--witness"]);
    let options = ["n1", "n2", "n3"].iter().fold(options, |all, name| all.node(name, &["--http-listen", &http(name)]));
    let cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    let mut kv = KvClient::new(channel(&cluster, standby)?);
    expect_refusal("a commit without forwarding", kv.commit(put("k")).await, Reason::NotPrimary)?;
    expect_refusal("a read without forwarding", kv.get(get("k")).await, Reason::NotPrimary)?;

    cluster.client(&primary, WAIT_MAX).set_settings(&[("forward_to_primary", "on")]).await?;
    for name in [standby, "n3"] {
        let channel = channel(&cluster, name)?;
        let applied = async { while KvClient::new(channel.clone()).get(get("k")).await.is_err() {} };
        tokio::time::timeout(WAIT_MAX, applied).await?;
        make_every_call(channel, name, &primary).await.with_context(|| name.to_owned())?;
    }
    ensure!(forwarded(&http(standby), "position").await? > 0 && forwarded(&http("n3"), "position").await? == 0);
    ensure!(forwarded(&http("n3"), "read").await? > 0 && forwarded(&http(&primary), "write").await? == 0);

    let mut direct = Request::new(get("k"));
    direct.metadata_mut().insert(NO_FORWARD_HEADER, "1".parse()?);
    expect_refusal("a read for the primary itself", kv.get(direct).await, Reason::NotPrimary)?;
    let mut peer_port = KvClient::new(steps::channel(&Dialer::default(), cluster.peer_address(&primary))?);
    assert_eq!(peer_port.commit(put("k")).await.map(drop).map_err(|status| status.code()), Err(Code::Unimplemented));

    // The Rust client leaves the former primary, although that one would forward its requests.
    let client = Client::connect([cluster.address(standby)], Default::default()).await?;
    let before = forwarded(&http(standby), "write").await?;
    client.put("k", "1").await?;
    cluster.client(&primary, WAIT_MAX).switchover(standby).await?;
    assert_eq!(cluster.wait_settled().await?, standby);
    client.put("k", "2").await?;
    assert_eq!((forwarded(&http(standby), "write").await?, forwarded(&http(&primary), "write").await?), (before, 0));
    cluster.finish().await
}

/// All keys begin with `name`.
async fn make_every_call(channel: Channel, name: &str, primary: &str) -> Result<()> {
    let mut kv = KvClient::new(channel.clone());
    let keys: Vec<String> = (0..KEYS).map(|number| format!("{name}/{number:04}")).collect();
    let operations = keys.iter().flat_map(|key| put(key).operations).collect();
    assert_eq!(kv.commit(v1::CommitRequest { operations, ..put(name) }).await?.into_inner().node_name, primary);
    assert_eq!(kv.get(get(&keys[0])).await?.into_inner().value.as_deref(), Some(&b"value"[..]));
    let count = v1::CountRequest { keys: Some(steps::prefix(name)), options: None };
    assert_eq!(kv.count(count).await?.into_inner().count, KEYS as u64);
    // The first page of the scans ends among these deleted keys.
    let operations = (0..5_000).flat_map(|number| put(&format!("{name}/-{number}")).operations).collect();
    kv.commit(v1::CommitRequest { operations, ..put(name) }).await?;
    kv.txn(txn(steps::delete_range(steps::prefix(&format!("{name}/-"))))).await?;
    for (reverse, limit) in [(false, 0), (true, KEYS - 1)] {
        let (start, end) = (format!("{name}/").into(), format!("{name}0").into());
        let scan = v1::ScanRequest { start, end, reverse, limit: limit as u64, ..Default::default() };
        let (mut pages, mut found) = (kv.scan(scan).await?.into_inner(), Vec::new());
        while let Some(page) = pages.message().await? {
            found.extend(page.entries.decode()?.into_iter().map(|entry| entry.key));
        }
        ensure!(if reverse { found.iter().rev().eq(&keys[1..]) } else { found == keys }, "{} keys", found.len());
    }

    expect_refusal("a precondition", kv.commit(put_if_absent(&keys[0])).await, Reason::PreconditionFailed)?;
    let empty = v1::CommitBatchRequest { commits: Vec::new() };
    expect_refusal("an empty batch", kv.commit_batch(empty).await, Reason::InvalidArgument)?;
    let batch = v1::CommitBatchRequest { commits: vec![put_if_absent(name), put_if_absent(name), put(name)] };
    let results = kv.commit_batch(batch).await?.into_inner().results.into_iter().map(|result| match result.result {
        Some(CommitResult::Failed(failure)) => failure.reason,
        Some(CommitResult::Committed(committed)) => committed.node_name,
        None => String::new(),
    });
    assert_eq!(results.collect::<Vec<_>>(), [primary, "PRECONDITION_FAILED", primary]);

    let mut leases = LeasesClient::new(channel.clone());
    let lease = leases.grant(steps::grant(Duration::from_secs(600))).await?.into_inner().lease;
    kv.txn(txn(steps::put_with_lease(name, lease))).await?;
    leases.keep_alive(v1::KeepAliveRequest { lease }).await?;
    assert_eq!(leases.show(steps::show(lease)).await?.into_inner().keys, [name]);
    assert_eq!(leases.list(v1::ListLeasesRequest::default()).await?.into_inner().leases.len(), 1);
    leases.revoke(steps::revoke(lease)).await?;
    expect_refusal("a keep-alive", leases.keep_alive(v1::KeepAliveRequest { lease }).await, Reason::UnknownLease)?;

    let mut two_phase = TwoPhaseClient::new(channel);
    two_phase.prepare(steps::prepare("kept", steps::then([steps::put(name, "prepared")]))).await?;
    two_phase.prepare(steps::prepare("dropped", steps::then([steps::put(&keys[0], "prepared")]))).await?;
    assert_eq!(two_phase.list_prepared(v1::ListPreparedRequest {}).await?.into_inner().transactions.len(), 2);
    two_phase.commit_prepared(steps::finish("kept")).await?;
    two_phase.rollback_prepared(steps::finish("dropped")).await?;
    let condition = steps::when(steps::exists(steps::key(name), true), steps::get(name));
    ensure!(kv.txn(v1::TxnRequest { txn: Some(condition), ..Default::default() }).await?.into_inner().succeeded);
    Ok(())
}

/// Writes and reads without request ids and without retries until `rounds` has no receiver. `counted` is the number of
/// increments that all clients know of.
async fn work(
    mut kv: KvClient<Channel>,
    name: String,
    counted: Arc<AtomicU64>,
    rounds: watch::Sender<u64>,
) -> Result<()> {
    for round in (0..).take_while(|_| !rounds.is_closed()) {
        ensure!(!kv.txn(txn(steps::increment("counter", 1))).await?.into_inner().already_done);
        let known = counted.fetch_add(1, Ordering::SeqCst) + 1;
        let value = kv.get(get("counter")).await?.into_inner().value.context("the counter")?;
        ensure!(std::str::from_utf8(&value)?.parse::<u64>()? >= known, "{name} read {value:?} after {known}");
        // A commit that took effect twice would fail its precondition.
        let commits = (0..3).map(|part| put_if_absent(&format!("{name}/{round}/{part}"))).collect();
        for result in kv.commit_batch(v1::CommitBatchRequest { commits }).await?.into_inner().results {
            let Some(CommitResult::Committed(v1::CommitResponse { already_done: false, .. })) = result.result else {
                bail!("{name}: {result:?}");
            };
        }
        rounds.send_replace(round);
    }
    Ok(())
}

/// INV-LINEAR
#[tokio::test(flavor = "multi_thread")]
async fn the_clients_of_all_nodes_see_no_error_through_a_switchover_and_a_freeze() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let counted = Arc::new(AtomicU64::new(0));
    let (mut progress, mut workers) = (Vec::new(), Vec::new());
    for (name, client) in cluster.names().into_iter().flat_map(|name| [(name.clone(), 1), (name, 2)]) {
        let (rounds, seen) = watch::channel(0);
        let kv = KvClient::new(channel(&cluster, &name)?);
        workers.push(tokio::spawn(work(kv, format!("{name}-{client}"), Arc::clone(&counted), rounds)));
        progress.push((name, seen));
    }
    // A worker that has failed ends the wait, and is reported at the end.
    let mut wait_for_rounds = async |except: &str| {
        for (_, seen) in progress.iter_mut().filter(|(name, _)| name != except) {
            for _ in 0..3 {
                tokio::time::timeout(WAIT_MAX, seen.changed()).await?.ok();
            }
        }
        anyhow::Ok(())
    };
    wait_for_rounds("").await?;
    cluster.client(&cluster.wait_settled().await?, WAIT_MAX).switchover("").await?;
    wait_for_rounds("").await?;
    let primary = cluster.wait_settled().await?;
    cluster.freeze(&primary)?;
    wait_for_rounds(&primary).await?;
    cluster.thaw(&primary)?;
    wait_for_rounds("").await?;
    drop(progress);
    for worker in workers {
        worker.await??;
    }
    let value = KvClient::new(channel(&cluster, &primary)?).get(get("counter")).await?.into_inner().value;
    assert_eq!(value, Some(counted.load(Ordering::SeqCst).to_string().into()));
    cluster.wait_settled().await?;
    cluster.finish().await
}
