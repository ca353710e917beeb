//! Clients of the etcd API. They use the same registers and counters as the other clients, through one node after the other.
//!
//! A revision is an LSN as long as nobody restores the cluster or accepts a loss, so the history checker judges their operations
//! like all others. A revision has no timeline, which [`History::add_timelines`](crate::history::History::add_timelines)
//! supplies at the end. Like etcd's own clients, these never send a write twice.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::{StreamExt, stream};
use tokio::time::timeout;
use tonic::transport::Channel;
use understudy_etcd_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest, WatchResponse, request_op,
};
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_types::{Lsn, Position, TimelineId};

use super::{ATTEMPT_TIMEOUT, Load, Session, count_of, counter};
use crate::applications::{Rule, Violation};
use crate::cluster::Cluster;
use crate::history::{Acknowledgement, Consistency, Expected, Nanos, Read, Write, WriteOutcome};

/// A watcher moves to the next node after so many responses.
const RESPONSES_PER_NODE: usize = 20;

pub(super) struct EtcdClient {
    session: Session,
    /// In the order of the session's nodes.
    channels: Vec<Channel>,
}

/// What a watcher has received.
#[derive(Default)]
struct Watched {
    /// The watcher has everything up to this revision. Zero before its first response.
    revision: i64,
    latest: BTreeMap<Bytes, KeyValue>,
}

impl EtcdClient {
    pub(super) fn new(session: Session, cluster: &Cluster) -> Self {
        let channels = session.nodes.iter().map(|(name, _)| cluster.etcd_channel(name)).collect();
        Self { session, channels }
    }

    /// Puts a register, and reads it from the same node and then from the next one.
    pub(super) async fn write_forever(mut self, load: Load) {
        while self.session.should_run() {
            let value = self.session.value();
            let key = format!("register/{}", self.session.sequence as usize % load.registers);
            self.put(&key, value, Expected::Anything).await;
            self.read(&key, Consistency::Eventual).await;
            self.session.move_on();
            self.read(&key, Consistency::Linearizable).await;
            tokio::time::sleep(self.session.pause).await;
        }
    }

    /// Updates a counter in the way in which Kubernetes updates an object.
    pub(super) async fn increment_forever(mut self, load: Load) {
        while self.session.should_run() {
            let unique = self.session.value();
            let key = counter(self.session.sequence as usize % load.counters);
            let read = self.read(&key, Consistency::Linearizable).await;
            self.session.move_on();
            if let Some(read) = read {
                let (count, expected) = match &read.seen {
                    Some((value, version)) => (count_of(value), Expected::Version(*version)),
                    None => (0, Expected::Absent),
                };
                self.put(&key, format!("{}:{unique}", count + 1), expected).await;
            }
            tokio::time::sleep(self.session.pause).await;
        }
    }

    fn channel(&self) -> Channel {
        self.channels[self.session.believed].clone()
    }

    async fn put(&self, key: &str, value: String, expected: Expected) {
        let put = PutRequest { key: key.to_owned().into(), value: value.clone().into(), ..PutRequest::default() };
        let mut kv = KvClient::new(self.channel());
        let answer = async {
            let revision = match expected {
                Expected::Anything => return kv.put(put).await.map(|done| Some(done.into_inner().header)),
                Expected::Absent => 0,
                Expected::Version(position) => position.lsn.get().cast_signed(),
            };
            let unchanged = Compare {
                key: put.key.clone(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let success = vec![RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
            let done =
                kv.txn(TxnRequest { compare: vec![unchanged], success, failure: Vec::new() }).await?.into_inner();
            Ok(done.succeeded.then_some(done.header))
        };
        let recorder = &self.session.recorder;
        let invoked = recorder.now();
        let outcome = match timeout(ATTEMPT_TIMEOUT, answer).await {
            Ok(Ok(Some(header))) => {
                recorder.count("etcd write");
                // The node may have repeated the request, so the response says nothing about the current primary.
                let (node, position) = (String::new(), position(revision(header)));
                WriteOutcome::Acknowledged(Acknowledgement { node, position, already_done: true, sent: invoked })
            }
            Ok(Ok(None)) => WriteOutcome::Refused,
            Ok(Err(_)) | Err(_) => WriteOutcome::Unknown,
        };
        recorder.write(Write { invoked, returned: recorder.now(), key: key.to_owned(), value, expected, outcome });
    }

    async fn read(&self, key: &str, consistency: Consistency) -> Option<Read> {
        let serializable = consistency == Consistency::Eventual;
        let request = RangeRequest { key: key.to_owned().into(), serializable, ..RangeRequest::default() };
        let invoked = self.session.recorder.now();
        let found =
            timeout(ATTEMPT_TIMEOUT, KvClient::new(self.channel()).range(request)).await.ok()?.ok()?.into_inner();
        self.session.recorder.count("etcd read");
        Some(self.record(invoked, key, consistency, found.kvs.first(), revision(found.header)))
    }

    fn record(&self, invoked: Nanos, key: &str, consistency: Consistency, item: Option<&KeyValue>, at: i64) -> Read {
        let Session { recorder, nodes, believed, .. } = &self.session;
        let seen = item.map(|item| (String::from_utf8_lossy(&item.value).into_owned(), position(item.mod_revision)));
        let (key, node) = (key.to_owned(), format!("the etcd port of {}", nodes[*believed].0));
        let read =
            Read { invoked, returned: recorder.now(), key, consistency, node, seen, read_position: position(at) };
        recorder.with(|history| history.reads.push(read.clone()));
        read
    }

    /// Watches the registers, and resumes at the next node with the next revision.
    pub(super) async fn watch_forever(mut self) {
        let mut watched = Watched::default();
        while self.session.should_run() {
            self.watch(&mut watched).await;
            self.session.move_on();
            tokio::time::sleep(self.session.pause).await;
        }
    }

    /// Returns when the node is silent or fails.
    async fn watch(&self, watched: &mut Watched) -> Option<()> {
        let create = WatchCreateRequest {
            key: "register/".into(),
            range_end: "register0".into(),
            start_revision: if watched.revision == 0 { 0 } else { watched.revision + 1 },
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let requests = [RequestUnion::CreateRequest(create), RequestUnion::ProgressRequest(WatchProgressRequest {})];
        let requests = stream::iter(requests.map(|request| WatchRequest { request_union: Some(request) }));
        let mut client = WatchClient::new(self.channel());
        let opened = timeout(ATTEMPT_TIMEOUT, client.watch(requests.chain(stream::pending()))).await;
        let mut responses = opened.ok()?.ok()?.into_inner();
        for _ in 0..RESPONSES_PER_NODE {
            let response = timeout(ATTEMPT_TIMEOUT, responses.message()).await.ok()?.ok()??;
            if response.compact_revision != 0 {
                *watched = Watched::default();
            }
            if response.canceled {
                return None;
            }
            self.check(response, watched);
        }
        Some(())
    }

    /// Nobody deletes a register, so its versions show whether an event is missing or repeated.
    fn check(&self, response: WatchResponse, watched: &mut Watched) {
        if response.events.is_empty() && !response.created {
            watched.revision = watched.revision.max(revision(response.header));
        }
        for event in response.events {
            let item = event.kv.unwrap_or_default();
            let follows = watched.latest.get(&item.key).is_none_or(|last| {
                item.version == last.version + 1 && event.prev_kv.as_ref().is_none_or(|previous| previous == last)
            });
            if item.mod_revision <= watched.revision || !follows {
                let last = watched.latest.get(&item.key);
                let text = format!("an etcd watcher at {} got {item:?} after {last:?}", watched.revision);
                let violation = Violation { rule: Rule::Watched, text };
                self.session.recorder.with(|history| history.applications.noticed.push(violation));
            }
            let (now, key) = (self.session.recorder.now(), String::from_utf8_lossy(&item.key).into_owned());
            self.record(now, &key, Consistency::Eventual, Some(&item), item.mod_revision);
            self.session.recorder.count("etcd event");
            watched.revision = item.mod_revision;
            watched.latest.insert(item.key.clone(), item);
        }
    }
}

fn revision(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

fn position(revision: i64) -> Position {
    Position::new(TimelineId::NONE, Lsn::new(revision.cast_unsigned()))
}
