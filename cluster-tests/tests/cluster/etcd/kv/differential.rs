//! Sends the same random requests to etcd and to a cluster. The answers must be equal after renumbering the revisions.
//!
//! `UNDERSTUDY_SEEDS=100..200` runs other seeds.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::etcd::{self, RealEtcd};
use futures::{StreamExt, stream};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::lease_client::LeaseClient;
use understudy_etcd_api::etcdserverpb::response_op::Response as Outcome;
use understudy_etcd_api::etcdserverpb::watch_client::WatchClient;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd_api::etcdserverpb::{self as pb, ResponseHeader};
use understudy_etcd_api::mvccpb::{Event, KeyValue};
use understudy_testkit::random::Random;

use super::requests::{Request, Requests};
use super::{get, put};

/// Each seed goes to one node, so that serializable reads are not stale.
const REQUESTS_OF_A_SEED: usize = 50;
/// Its put and deletion end the events of every watch.
const LAST_KEY: &str = "~";

#[derive(Debug, PartialEq)]
enum Answer {
    Kv(Outcome),
    /// The header, and the id and TTL of a lease if the answer has them.
    Lease(Option<ResponseHeader>, i64, i64),
    TimeToLive(pb::LeaseTimeToLiveResponse),
    Leases(BTreeSet<i64>),
    Header(Option<ResponseHeader>),
    Refused(Code, String),
}

struct Server {
    channel: Channel,
    /// The revision after each change. etcd's are consecutive.
    revisions: Vec<i64>,
    watches: Vec<Streaming<pb::WatchResponse>>,
}

impl Server {
    async fn new(channel: Channel) -> Result<Self> {
        let revision = super::revision(KvClient::new(channel.clone()).range(get("a")).await?.get_ref().header);
        Ok(Self { channel, revisions: vec![revision], watches: Vec::new() })
    }

    async fn send(&mut self, request: Request) -> Result<Answer, Status> {
        let (mut kv, mut leases) = (KvClient::new(self.channel.clone()), LeaseClient::new(self.channel.clone()));
        Ok(match request {
            Request::Range(range) => Answer::Kv(Outcome::ResponseRange(kv.range(range).await?.into_inner())),
            Request::Put(put) => Answer::Kv(Outcome::ResponsePut(kv.put(put).await?.into_inner())),
            Request::Delete(delete) => {
                Answer::Kv(Outcome::ResponseDeleteRange(kv.delete_range(delete).await?.into_inner()))
            }
            Request::Txn(txn) => Answer::Kv(Outcome::ResponseTxn(kv.txn(txn).await?.into_inner())),
            Request::Compact(revision) => Answer::Header(
                kv.compact(pb::CompactionRequest { revision, physical: false }).await?.into_inner().header,
            ),
            Request::Grant(id) => {
                let granted = leases.lease_grant(pb::LeaseGrantRequest { id, ttl: 3_600 }).await?.into_inner();
                Answer::Lease(granted.header, granted.id, granted.ttl)
            }
            Request::Revoke(id) => {
                Answer::Header(leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?.into_inner().header)
            }
            Request::KeepAlive(id) => {
                let mut answers =
                    leases.lease_keep_alive(stream::iter([pb::LeaseKeepAliveRequest { id }])).await?.into_inner();
                let kept = answers.message().await?.unwrap_or_default();
                Answer::Lease(kept.header, kept.id, kept.ttl)
            }
            Request::TimeToLive(id) => {
                let mut lease =
                    leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?.into_inner();
                lease.keys.sort();
                Answer::TimeToLive(pb::LeaseTimeToLiveResponse { ttl: lease.ttl.signum(), ..lease })
            }
            Request::Leases => {
                let all = leases.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
                Answer::Leases(all.iter().map(|lease| lease.id).collect())
            }
            Request::Watch(create) => {
                let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                let requests = stream::iter([create]).chain(stream::pending());
                let mut watch = WatchClient::new(self.channel.clone()).watch(requests).await?.into_inner();
                let created = watch.message().await?.filter(|first| first.created);
                self.watches.push(watch);
                Answer::Header(created.and_then(|created| created.header))
            }
        })
    }

    /// Reads each watch up to the first event of the last key from `revision` on, or until it is cancelled.
    async fn end_watches(&mut self, revision: i64) -> Result<Vec<(Vec<Event>, i64)>> {
        let mut all = Vec::new();
        for mut watch in std::mem::take(&mut self.watches) {
            let is_last =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.key == LAST_KEY && kv.mod_revision >= revision);
            let (mut events, mut compacted) = (Vec::new(), 0);
            while compacted == 0 && !events.iter().any(is_last) {
                let answer = tokio::time::timeout(WAIT_MAX, watch.message()).await??.context("the watch has ended")?;
                events.extend(answer.events);
                compacted = answer.compact_revision;
            }
            events.truncate(events.iter().position(is_last).map_or(0, |last| last + 1));
            events.iter_mut().for_each(|event| self.renumber_keys(event.kv.iter_mut().chain(&mut event.prev_kv)));
            all.push((events, self.number(compacted)));
        }
        Ok(all)
    }

    /// The number of the change with exactly this revision, from 1 on; negative if there is none.
    fn number(&self, revision: i64) -> i64 {
        self.revisions.binary_search(&revision).map_or(-revision, |index| index as i64 + 1)
    }

    fn renumber_keys<'a>(&self, kvs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for kv in kvs {
            (kv.create_revision, kv.mod_revision) = (self.number(kv.create_revision), self.number(kv.mod_revision));
        }
    }

    /// Our revisions also rise without a change, so a header stands for the last change up to it.
    fn renumber_header(&self, header: &mut Option<ResponseHeader>) {
        *header = header.map(|header| {
            let revision = self.revisions.partition_point(|revision| *revision <= header.revision) as i64;
            ResponseHeader { revision, ..ResponseHeader::default() }
        });
    }

    fn renumber_outcome(&self, outcome: &mut Outcome) {
        self.renumber_header(header_of(outcome));
        match outcome {
            Outcome::ResponseRange(range) => self.renumber_keys(&mut range.kvs),
            Outcome::ResponsePut(put) => self.renumber_keys(&mut put.prev_kv),
            Outcome::ResponseDeleteRange(deleted) => self.renumber_keys(&mut deleted.prev_kvs),
            Outcome::ResponseTxn(txn) => {
                txn.responses
                    .iter_mut()
                    .flat_map(|inner| &mut inner.response)
                    .for_each(|inner| self.renumber_outcome(inner));
            }
        }
    }

    fn renumber(&self, answer: &mut Answer) {
        if let Answer::Kv(outcome) = answer {
            self.renumber_outcome(outcome);
        } else if let Some(header) = answer.header() {
            self.renumber_header(header);
        }
    }
}

fn header_of(outcome: &mut Outcome) -> &mut Option<ResponseHeader> {
    match outcome {
        Outcome::ResponseRange(range) => &mut range.header,
        Outcome::ResponsePut(put) => &mut put.header,
        Outcome::ResponseDeleteRange(deleted) => &mut deleted.header,
        Outcome::ResponseTxn(txn) => &mut txn.header,
    }
}

impl Answer {
    fn header(&mut self) -> Option<&mut Option<ResponseHeader>> {
        match self {
            Self::Kv(outcome) => Some(header_of(outcome)),
            Self::Lease(header, ..) | Self::Header(header) => Some(header),
            Self::TimeToLive(lease) => Some(&mut lease.header),
            Self::Leases(_) | Self::Refused(..) => None,
        }
    }

    fn revision(&mut self) -> i64 {
        super::revision(self.header().and_then(|header| *header))
    }
}

struct Pair {
    etcd: Server,
    ours: Server,
    /// The index of the compacted revision.
    compacted: Option<usize>,
    refusals: BTreeSet<String>,
    events: usize,
}

impl Pair {
    async fn compare(&mut self, to_etcd: Request, to_us: Request) -> Result<Answer> {
        let refused = |status: Status| Answer::Refused(status.code(), status.message().to_owned());
        let (expected, found) = tokio::join!(self.etcd.send(to_etcd.clone()), self.ours.send(to_us));
        let (mut expected, mut found) = (expected.unwrap_or_else(refused), found.unwrap_or_else(refused));
        if Some(&expected.revision()) > self.etcd.revisions.last() {
            ensure!(Some(&found.revision()) > self.ours.revisions.last(), "no new revision: {to_etcd:?}\n{found:?}");
            self.etcd.revisions.push(expected.revision());
            self.ours.revisions.push(found.revision());
        }
        self.etcd.renumber(&mut expected);
        self.ours.renumber(&mut found);
        ensure!(expected == found, "{to_etcd:?}\netcd: {expected:?}\nours: {found:?}");
        if let Answer::Refused(_, text) = &found {
            self.refusals.insert(text.clone());
        }
        Ok(found)
    }

    async fn send_both(&mut self, request: Request) -> Result<Answer> {
        self.compare(request.clone(), request).await
    }

    async fn end_watches(&mut self) -> Result<()> {
        if self.etcd.watches.is_empty() {
            return Ok(());
        }
        let index = self.etcd.revisions.len();
        self.send_both(Request::Put(put(LAST_KEY, ""))).await?;
        self.send_both(Request::Delete(pb::DeleteRangeRequest { key: LAST_KEY.into(), ..Default::default() })).await?;
        let expected = self.etcd.end_watches(self.etcd.revisions[index]).await?;
        let found = self.ours.end_watches(self.ours.revisions[index]).await?;
        ensure!(expected == found, "the events differ\netcd: {expected:?}\nours: {found:?}");
        self.events += found.iter().map(|(events, _)| events.len()).sum::<usize>();
        Ok(())
    }

    async fn run(&mut self, seed: u64) -> Result<()> {
        self.send_both(Request::Range(get("a"))).await?;
        let mut state = seed;
        for _ in 0..REQUESTS_OF_A_SEED {
            let [(to_etcd, _), (to_us, next)] = [&self.etcd, &self.ours].map(|server| {
                let mut requests =
                    Requests { random: Random::new(state), revisions: &server.revisions, compacted: self.compacted };
                (requests.draw(), requests.random.state())
            });
            state = next;
            let Request::Compact(revision) = to_etcd else {
                self.compare(to_etcd, to_us).await?;
                continue;
            };
            // A compaction would race with watches that are behind.
            self.end_watches().await?;
            if let Answer::Header(_) = self.compare(to_etcd, to_us).await? {
                self.compacted = self.etcd.revisions.binary_search(&revision).ok();
            }
        }
        self.end_watches().await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd 3.5"]
async fn random_requests_get_the_answers_of_etcd() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let real = RealEtcd::reference(dir.path()).await?;
    let cluster = etcd::cluster().await?;
    let nodes: Vec<Channel> = cluster.names().iter().map(|name| cluster.etcd_channel(name)).collect();
    let endpoint = Channel::from_shared(real.urls().remove(0))?;
    let etcd = Server::new(endpoint.connect().await?).await?;
    let ours = Server::new(nodes[0].clone()).await?;
    let mut pair = Pair { etcd, ours, compacted: None, refusals: BTreeSet::new(), events: 0 };

    let seeds = std::env::var("UNDERSTUDY_SEEDS").unwrap_or_else(|_| "0..40".to_owned());
    let (first, end) = seeds.split_once("..").context("UNDERSTUDY_SEEDS must be a range such as 0..40")?;
    for (seed, node) in (first.parse()?..end.parse()?).zip(nodes.iter().cycle()) {
        // After some thousand requests to etcd, h2 closes the connection with "too_many_data_frames".
        (pair.etcd.channel, pair.ours.channel) = (endpoint.connect().await?, node.clone());
        pair.run(seed).await.with_context(|| format!("seed {seed} of {seeds}"))?;
    }
    ensure!(
        pair.refusals.len() >= 9 && pair.events > 100,
        "too few cases: {:?}, {} events",
        pair.refusals,
        pair.events
    );
    cluster.finish().await
}
