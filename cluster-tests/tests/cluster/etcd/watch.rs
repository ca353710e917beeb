//! Watches, leases, locks and elections through etcd's API.

mod busy;
mod failover;
mod leases;
mod locks;
mod streams;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::etcd::{self, RealEtcd};
use futures::channel::mpsc;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use understudy_etcd_api::etcdserverpb as pb;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd_api::mvccpb::KeyValue;

/// A connection to one server.
#[derive(Clone)]
struct Node(Channel);

impl Node {
    async fn connect(url: String) -> Result<Self> {
        Ok(Self(Channel::from_shared(url)?.connect().await?))
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.0.clone())
    }

    fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.0.clone())
    }

    /// Returns the revision.
    async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Result<i64> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), lease, ..Default::default() };
        Ok(revision(self.kv().put(request).await?.into_inner().header))
    }

    async fn delete(&self, key: &'static str, range_end: &'static str) -> Result<i64> {
        let request = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        Ok(revision(self.kv().delete_range(request).await?.into_inner().header))
    }

    async fn get(&self, key: &'static str) -> Result<Option<KeyValue>> {
        Ok(self.kv().range(pb::RangeRequest { key: key.into(), ..Default::default() }).await?.into_inner().kvs.pop())
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<pb::LeaseGrantResponse, Status> {
        self.leases().lease_grant(pb::LeaseGrantRequest { id, ttl }).await.map(tonic::Response::into_inner)
    }

    async fn revoke(&self, id: i64) -> Result<i64, Status> {
        Ok(revision(self.leases().lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner().header))
    }

    async fn watches(&self) -> Result<Watches> {
        let (requests, sent) = mpsc::unbounded();
        let mut client = WatchClient::new(self.0.clone()).max_decoding_message_size(16 << 20);
        // etcd sends the headers of the stream with its first answer.
        requests
            .unbounded_send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(keys("z", "a"))) })?;
        let mut watches = Watches { requests, answers: client.watch(sent).await?.into_inner() };
        ensure!(refusal(&watches.next().await?) == Some("mvcc: watcher range is empty"));
        Ok(watches)
    }
}

/// One stream of watches.
struct Watches {
    requests: mpsc::UnboundedSender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl Watches {
    fn send(&self, request: RequestUnion) -> Result<()> {
        Ok(self.requests.unbounded_send(pb::WatchRequest { request_union: Some(request) })?)
    }

    async fn next(&mut self) -> Result<pb::WatchResponse> {
        next(&mut self.answers).await
    }

    /// No other watch of the stream may have events meanwhile.
    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<pb::WatchResponse> {
        self.send(RequestUnion::CreateRequest(request))?;
        let answer = self.next().await?;
        ensure!(answer.created && answer.events.is_empty(), "{answer:?}");
        Ok(answer)
    }
}

async fn next<M>(answers: &mut Streaming<M>) -> Result<M> {
    timeout(WAIT_MAX, answers.message()).await??.context("the stream has ended")
}

fn keys(key: &'static str, range_end: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() }
}

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// The reason, if the answer says that no watch was created.
fn refusal(answer: &pb::WatchResponse) -> Option<&str> {
    (answer.created && answer.canceled && answer.watch_id == -1).then_some(&answer.cancel_reason)
}

fn refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, text: &str) -> Result<()> {
    let matches = |status: &Status| status.code() == code && status.message() == text;
    ensure!(answer.as_ref().is_err_and(matches), "expected \"{text}\", got {answer:?}");
    Ok(())
}

async fn behaves_as_etcd(node: &Node) -> Result<()> {
    let watches = async { streams::script(node).await.context("watches") };
    let leases = async { leases::script(node).await.context("leases") };
    tokio::try_join!(watches, leases)?;
    locks::locks(node).await.context("locks")?;
    locks::elections(node).await.context("elections")?;
    streams::compaction(node).await.context("compaction")
}

/// The same script runs on etcd, which shows that it expects the right answers.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.5"]
async fn a_standby_serves_watches_leases_locks_and_elections_as_etcd_does() -> Result<()> {
    let cluster = etcd::cluster().await?;
    let real = RealEtcd::reference(&cluster.dir().join("etcd")).await?;
    behaves_as_etcd(&Node::connect(real.urls().remove(0)).await?).await.context("etcd")?;

    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let node = Node::connect(cluster.etcd_url(&standby)).await?;
    behaves_as_etcd(&node).await?;
    locks::abandoned(&node).await?;
    locks::exclude_native_clients(&node, cluster.endpoints()).await?;
    streams::access(&node).await?;
    let fixed_lifetime = [("token_lifetime", "5s"), ("etcd_extend_tokens", "off")];
    cluster.client(&standby, WAIT_MAX).set_settings(&fixed_lifetime).await?;
    streams::expired_token(&node).await?;
    cluster.finish().await
}
