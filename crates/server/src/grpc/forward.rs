//! Carries the requests that [`understudy_database::forward`] sends to the primary. They are calls of the public API on the peer
//! port, so nodes of different versions understand each other. A request counts against the budget of both nodes.
//!
//! | module | what it does |
//! |---|---|
//! | [`link`] | holds the connections to one primary |
//! | [`writes`] | chooses the call for a write |
//! | [`wire`] | encodes requests, and decodes their answers |
//! | [`pipelines`] | lets frequent writes share a stream |
//! | [`counted`] | reserves the memory of large answers |
//! | [`scan`] | fetches a scan page by page |
//! | [`peer`] | on the primary: accepts requests from members, in the name of their clients |
//! | [`relay`] | passes any other call to the member that its client names |

pub mod counted;
mod link;
pub mod peer;
mod pipelines;
pub mod relay;
pub mod scan;
pub mod wire;
mod writes;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::internal::ConfirmPositionRequest;
use understudy_api::internal::forwarding_client::ForwardingClient;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::v1::revisions_client::RevisionsClient;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_database::forward::{Answer, Hop, Primary, Transport};
use understudy_database::leases::LeasePage;
use understudy_database::memory::MemoryReservation;
use understudy_database::reads::PositionScope;
use understudy_database::revisions::RevisionChange;
use understudy_database::write::{Grouping, WriteRequest, WriteResults};
use understudy_engine::{Lease, LeaseKeys};
use understudy_net::{Dialer, MemberChannel};
use understudy_telemetry::instruments::Instruments;
use understudy_types::{LeaseId, Lsn, NodeId, Position, TimelineId};

use self::counted::{CountedChannel, Counter, Fetched};
use self::link::Link;

/// More than the largest answer of a primary, whose own limits bound it.
const ANSWER_BYTES_MAX: usize = 64 << 20;

pub fn kv_client<C: GrpcService<Body, ResponseBody = Body>>(channel: C) -> KvClient<C> {
    KvClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

pub fn two_phase_client<C: GrpcService<Body, ResponseBody = Body>>(channel: C) -> TwoPhaseClient<C> {
    TwoPhaseClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

fn leases_client(channel: MemberChannel) -> LeasesClient<MemberChannel> {
    LeasesClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// Connects to each primary when it is first asked, and keeps only the latest link.
pub struct Links {
    me: NodeId,
    dialer: Dialer,
    instruments: Arc<Instruments>,
    latest: Mutex<Option<Arc<Link>>>,
}

impl Links {
    pub fn new(me: NodeId, dialer: Dialer, instruments: Arc<Instruments>) -> Self {
        Self { me, dialer, instruments, latest: Mutex::default() }
    }

    /// The link for one request, which the metrics count as `kind`.
    fn to(&self, primary: &Primary, kind: &'static str) -> Result<Arc<Link>, RpcError> {
        self.instruments.forwarded.with([kind]).increment();

        let mut latest = self.latest.lock();
        if let Some(link) = &*latest
            && link.primary == *primary
        {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(Link::new(&self.dialer, self.me, primary)?);
        *latest = Some(Arc::clone(&link));
        Ok(link)
    }

    /// Makes one call that reads. `send` gets a request without a message.
    pub async fn read<A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        hop: Hop<'_>,
        memory: &MemoryReservation,
        send: impl FnOnce(CountedChannel, Request<()>) -> F,
    ) -> Result<Fetched<A>, RpcError> {
        let link = self.to(hop.primary, "read")?;
        let counter = Counter::new(memory.clone());
        let response = send(counter.on(link.reads.clone()), link.request(hop, None, ())?).await;
        match counter.lacking() {
            Some(bytes) => Ok(Fetched::Needs(bytes)),
            None => link.answer(response).map(Fetched::Answer),
        }
    }
}

impl Transport for Links {
    fn write<'a>(
        &'a self,
        hop: Hop<'a>,
        requests: &'a [WriteRequest],
        grouping: Grouping,
    ) -> BoxFuture<'a, WriteResults> {
        Box::pin(async move {
            let link = self.to(hop.primary, "write")?;
            match grouping {
                Grouping::Batch => link.write_batch(hop, requests).await,
                Grouping::Independent => Ok(join_all(requests.iter().map(|it| link.write(hop, it))).await.into()),
            }
        })
    }

    fn lease<'a>(&'a self, hop: Hop<'a>, id: LeaseId, start: Bytes) -> Answer<'a, (Lease, LeaseKeys)> {
        Box::pin(async move {
            let link = self.to(hop.primary, "read")?;
            let request = link.request(hop, None, v1::ShowLeaseRequest { lease: id.get(), start })?;
            let answer = link.answer(leases_client(link.reads.clone()).show(request).await)?;

            let keys = LeaseKeys { keys: answer.keys, next: wire::next_key(answer.next) };
            Ok((wire::lease(answer.lease.unwrap_or_default()), keys))
        })
    }

    fn leases<'a>(&'a self, hop: Hop<'a>, start: LeaseId) -> Answer<'a, LeasePage> {
        Box::pin(async move {
            let link = self.to(hop.primary, "read")?;
            let request = link.request(hop, None, v1::ListLeasesRequest { start: start.get() })?;
            let answer = link.answer(leases_client(link.reads.clone()).list(request).await)?;

            let next = (answer.next != 0).then_some(LeaseId::new(answer.next));
            Ok((answer.leases.into_iter().map(wire::lease).collect(), next))
        })
    }

    fn change_revisions<'a>(&'a self, hop: Hop<'a>, change: RevisionChange) -> Answer<'a, i64> {
        Box::pin(async move {
            let link = self.to(hop.primary, "write")?;
            let mut client = RevisionsClient::new(link.reads.clone());
            let answer = match change {
                RevisionChange::Raise(above) => {
                    client.raise(link.request(hop, None, v1::RaiseRevisionsRequest { above })?).await
                }
                RevisionChange::Compact(revision) => {
                    client.compact(link.request(hop, None, v1::CompactRevisionsRequest { revision })?).await
                }
            };
            Ok(link.answer(answer)?.revision)
        })
    }

    fn confirmed_position<'a>(&'a self, primary: &'a Primary, includes: PositionScope) -> Answer<'a, Position> {
        Box::pin(async move {
            let link = self.to(primary, "position")?;
            let request = ConfirmPositionRequest {
                forwarder: Some(link.forwarder),
                includes_events: includes == PositionScope::Events,
            };
            let answer = link.answer(ForwardingClient::new(link.reads.clone()).confirm_position(request).await)?;
            Ok(Position::new(TimelineId::new(answer.timeline), Lsn::new(answer.lsn)))
        })
    }

    fn note_retry(&self) {
        self.instruments.forward_retries.increment();
    }
}
