//! The calls of etcd's API that Kubernetes depends on: updates, watches and paged lists. The same code drives etcd and
//! Understudy's etcd port.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use tokio::sync::Mutex;
use tonic::Streaming;
use understudy_etcd_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use understudy_etcd_api::etcdserverpb::request_op::Request;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd_api::etcdserverpb::{
    Compare, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use understudy_etcd_api::mvccpb::KeyValue;

use crate::connection::{Connection, channel, etcd_kv, put_operation};
use crate::dataset::{Dataset, END, START, key};
use crate::deployment::Deployment;
use crate::meter::{Measurement, Meter};
use crate::scratch::scramble;

/// The page size of kubectl and of Kubernetes' controllers.
const PAGE_KEYS: i64 = 500;
const REVISIONS_PAGE_KEYS: i64 = 20_000;

/// Each update puts a value if the key has not changed since the client last saw it, and would otherwise read the key. Each
/// client has its own keys, so every update succeeds. The clients are spread over all nodes.
pub async fn updates(meter: Meter<'_>, dataset: Dataset) -> Result<Measurement> {
    let addresses = meter.deployment.etcd_addresses();
    let mut revisions = Vec::new();
    let note = |found: KeyValue| revisions.push(AtomicI64::new(found.mod_revision));
    read_all(&addresses[0], REVISIONS_PAGE_KEYS, true, dataset, note).await?;
    let revisions: Arc<[AtomicI64]> = revisions.into();
    let clients = meter.clients;
    let connections = try_join_all((0..clients).map(|client| etcd_kv(&addresses[client % addresses.len()]))).await?;
    let connections = Arc::new(connections);
    let update = move |client: usize, call: u64| {
        let (mut kv, revisions) = (connections[client].clone(), Arc::clone(&revisions));
        let number = (scramble(!call) % (dataset.keys / clients as u64)) as usize * clients + client;
        async move {
            let seen = revisions[number].load(Ordering::Relaxed);
            let answer = kv.txn(update(key(number as u64), seen, dataset.value(call))).await?.into_inner();
            revisions[number].store(answer.header.unwrap_or_default().revision, Ordering::Relaxed);
            ensure!(answer.succeeded, "an update has found a key changed that no other client writes");
            Ok(())
        }
    };
    meter.run(update).await
}

fn update(key: Bytes, seen: i64, value: Bytes) -> TxnRequest {
    let unchanged = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(seen)),
        range_end: Bytes::new(),
    };
    let read = Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let failure = vec![RequestOp { request: Some(read) }];
    TxnRequest { compare: vec![unchanged], success: vec![put_operation(key, value)], failure }
}

/// One client puts at the primary. A call ends when a watcher on each node has received the event.
pub async fn watch_latency(meter: Meter<'_>, dataset: Dataset) -> Result<Measurement> {
    let addresses = meter.deployment.etcd_addresses();
    let writer = Arc::new(Connection::etcd(&addresses[meter.deployment.primary().await?]).await?);
    let watchers = Arc::new(Mutex::new(try_join_all(addresses.iter().map(|address| watch(address))).await?));
    let put_and_see = move |_, call| {
        let (writer, watchers) = (Arc::clone(&writer), Arc::clone(&watchers));
        async move {
            let key = dataset.random_key(call);
            writer.put(key.clone(), dataset.value(call)).await?;
            for watcher in watchers.lock().await.iter_mut() {
                wait_for_event(watcher, &key).await?;
            }
            Ok(())
        }
    };
    Meter { clients: 1, ..meter }.run(put_and_see).await
}

async fn watch(address: &str) -> Result<Streaming<WatchResponse>> {
    let create =
        WatchCreateRequest { key: START.into(), range_end: END.into(), prev_kv: true, ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut answers = WatchClient::new(channel(address).await?).watch(requests).await?.into_inner();
    let first = answers.message().await?.context("a watch has ended")?;
    ensure!(first.created && !first.canceled, "a watch was refused: {}", first.cancel_reason);
    Ok(answers)
}

async fn wait_for_event(watcher: &mut Streaming<WatchResponse>, key: &Bytes) -> Result<()> {
    loop {
        let answer = watcher.message().await?.context("a watch has ended")?;
        ensure!(!answer.canceled, "a watch was canceled: {}", answer.cancel_reason);
        if answer.events.iter().filter_map(|event| event.kv.as_ref()).any(|changed| changed.key == *key) {
            return Ok(());
        }
    }
}

/// Lists all keys with their values, at a standby if there is one.
pub async fn list(deployment: &Deployment, dataset: Dataset) -> Result<Measurement> {
    let addresses = deployment.etcd_addresses();
    let address = &addresses[(deployment.primary().await? + 1) % addresses.len()];
    let began = Instant::now();
    read_all(address, PAGE_KEYS, false, dataset, drop).await?;
    Ok(Measurement::once(began.elapsed()))
}

/// Reads all pages at the revision of the first. Fails unless they contain as many keys as the dataset.
async fn read_all(
    address: &str,
    limit: i64,
    keys_only: bool,
    dataset: Dataset,
    mut each: impl FnMut(KeyValue),
) -> Result<()> {
    let mut kv = etcd_kv(address).await?;
    let mut range = RangeRequest { key: START.into(), range_end: END.into(), limit, keys_only, ..Default::default() };
    let mut count = 0;
    loop {
        let page = kv.range(range.clone()).await?.into_inner();
        if range.revision == 0 {
            range.revision = page.header.unwrap_or_default().revision;
        }
        let next = page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
        count += page.kvs.len() as u64;
        page.kvs.into_iter().for_each(&mut each);
        let Some(next) = next else { break };
        range.key = next.into();
    }
    ensure!(count == dataset.keys, "a list has {count} of {} keys", dataset.keys);
    Ok(())
}
