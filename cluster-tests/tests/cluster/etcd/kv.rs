//! The service KV, and its revisions.

mod differential;
mod large;
mod requests;
mod rewinds;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::cluster::Cluster;
use cluster_tests::{etcd, wait};
use tonic::transport::Channel;
use tonic::{Code, Status};
use understudy_api::v1;
use understudy_api::v1::revisions_client::RevisionsClient;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::{
    CompactionRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};

use crate::membership::members::at;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";

fn client(cluster: &Cluster, name: &str) -> KvClient<Channel> {
    KvClient::new(cluster.etcd_channel(name))
}

fn get(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

fn put(key: impl Into<Bytes>, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

fn then(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let success = operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// Returns the revision of the put.
async fn write(kv: &mut KvClient<Channel>, key: &'static str, value: &'static str) -> Result<i64> {
    Ok(revision(kv.put(put(key, value)).await?.into_inner().header))
}

fn ensure_out_of_range<T>(answer: Result<T, Status>, text: &str) -> Result<()> {
    let status = answer.err().with_context(|| format!("an answer instead of: {text}"))?;
    ensure!((status.code(), status.message()) == (Code::OutOfRange, text), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_pages_through_a_range_and_answers_over_a_failover() -> Result<()> {
    const KEYS: i64 = 1_500;
    let mut cluster = etcd::cluster().await?;
    let primary = cluster.wait_settled().await?;
    let mut nodes: Vec<_> = cluster.names().iter().map(|name| client(&cluster, name)).collect();
    let puts = (0..KEYS).map(|number| Operation::RequestPut(put(format!("k{number:04}"), "old")));
    let listed = revision(nodes[0].txn(then(puts)).await?.into_inner().header);
    write(&mut nodes[1], "k1400/later", "new").await?;
    for is_descending in [false, true] {
        let sort_order = if is_descending { 2 } else { 0 };
        let mut request = RangeRequest { range_end: "l".into(), limit: 100, revision: listed, sort_order, ..get("k") };
        for (page, node) in (0..KEYS / 100).zip((0..nodes.len()).cycle()) {
            let answer = nodes[node].range(request.clone()).await?.into_inner();
            let left = KEYS - 100 * page;
            assert_eq!((answer.kvs.len(), answer.count, answer.more), (100, left, left > 100));
            let last = answer.kvs[99].key.clone();
            match is_descending {
                true => request.range_end = last,
                false => request.key = [&last[..], b"\0"].concat().into(),
            }
        }
    }

    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let (mut writer, mut reader) = (client(&cluster, &standby), client(&cluster, &standby));
    writer.compact(CompactionRequest { revision: listed, physical: false }).await?;
    cluster.kill9(&primary)?;
    cluster.exclude(&primary);
    let (written, read) = tokio::join!(write(&mut writer, "after", "1"), reader.range(get("k0007")));
    ensure!(written? > listed && read?.into_inner().kvs[0].mod_revision == listed, "a failover has changed revisions");
    assert_eq!(reader.range(get("after")).await?.into_inner().kvs[0].version, 1);
    ensure_out_of_range(reader.range(RangeRequest { revision: listed - 1, ..get("k") }).await, COMPACTED)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_revisions_and_mode_async_are_refused() -> Result<()> {
    let mut cluster = etcd::cluster().await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let mut kv = client(&cluster, &standby);
    let (first, second) = (write(&mut kv, "a", "1").await?, write(&mut kv, "a", "2").await?);
    let at_revision = |revision| RangeRequest { revision, ..get("a") };
    for (revision, value) in [(first, "1"), (second - 1, "1"), (second, "2"), (i64::MIN, "2")] {
        assert_eq!(kv.range(at_revision(revision)).await?.into_inner().kvs[0].value, value);
    }
    kv.compact(CompactionRequest { revision: second, physical: true }).await?;
    for (revision, text) in [(1, COMPACTED), (second - 1, COMPACTED), (1 << 40, FUTURE), (i64::MAX, FUTURE)] {
        ensure_out_of_range(kv.range(RangeRequest { serializable: true, ..at_revision(revision) }).await, text)?;
        ensure_out_of_range(kv.compact(CompactionRequest { revision, physical: false }).await, text)?;
        let range = Operation::RequestRange(at_revision(revision));
        ensure_out_of_range(kv.txn(then([range.clone()])).await, text)?;
        ensure_out_of_range(kv.txn(then([Operation::RequestPut(put("a", "3")), range])).await, text)?;
    }
    assert_eq!(kv.range(get("a")).await?.into_inner().kvs[0].mod_revision, second);

    let mut revisions = RevisionsClient::connect(format!("http://{}", cluster.address(&primary))).await?;
    for above in [-1, i64::MAX] {
        let refused = revisions.raise(v1::RaiseRevisionsRequest { above }).await.expect_err("it is out of range");
        assert_eq!(refused.code(), Code::InvalidArgument);
    }
    let above = 5_000_000_000;
    let raised = revisions.raise(v1::RaiseRevisionsRequest { above }).await?.into_inner().revision;
    revisions.raise(v1::RaiseRevisionsRequest { above }).await?;
    cluster.stop_node(&standby).await?;
    cluster.start_node(&standby)?;
    cluster.wait_settled().await?;
    let mut kv = client(&cluster, &standby);
    assert_eq!(kv.range(at_revision(raised)).await?.into_inner().kvs[0].mod_revision, above + second);
    ensure_out_of_range(kv.range(at_revision(raised - 1)).await, COMPACTED)?;

    at(&cluster, &["config", "set", "sync_mode=async"]).await?;
    let refused = wait::until("the refusal", async || Ok(kv.put(put("a", "4")).await.err())).await?;
    ensure!(refused.message().contains("sync_mode = async"), "{refused}");
    cluster.finish().await
}
