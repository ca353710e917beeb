//! What all services of the etcd port share: the database, revisions, and calls that work on every node.
//!
//! A write goes through the forwarder, whatever `forward_to_primary` is. It gets a request id there, and is repeated over a
//! failover. A read is answered by this node. [`Backend::range`] and [`Backend::txn`] take and return etcd's messages, and all
//! errors of this module are etcd's. Both are in [`super::kv`].
//!
//! [`Revisions`] converts between revisions and LSNs. Its base rises after a restore or an accepted loss, and with the call
//! `understudy.v1.Revisions/Raise` of the client port, by which `understudy import etcd` ends above the revision of its
//! source. All earlier revisions are compacted then, so a stream must end when [`Revisions::base`] changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use tonic::{Request, Status};
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_api::v1::kv_server::Kv;
use understudy_api::v1::leases_server::Leases;
use understudy_api::v1::revisions_server::Revisions as _;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_database::memory::Room;
pub(super) use understudy_database::revisions::{Point, Revisions};
use understudy_engine::Item;
use understudy_etcd_api::etcdserverpb::ResponseHeader;
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_front::budget::room;
use understudy_front::caller::caller;
use understudy_front::deadline::deadline;
use understudy_rules::access::Caller;
use understudy_store::KeyRange;
use understudy_types::{DurabilityLevel, LeaseId, Position};

use super::error::{translate, translate_status};
use crate::grpc::AnyNode;
use crate::grpc::kv::READ_DEADLINE;

/// Longer than any limit of the server, which therefore applies to a call without a timeout.
const CALL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Who makes a call, and how long the caller waits.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub caller: Caller,
    /// `None` leaves only the limits of the server, which apply to each step.
    deadline: Option<Instant>,
    pub room: Room,
}

impl Call {
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        let deadline = request.metadata().contains_key("grpc-timeout").then(|| deadline(request, CALL_MAX));
        Ok(Self { caller: caller(request)?, deadline, room: room(request) })
    }

    /// For streams, and for cleaning up after a call.
    pub fn without_deadline(caller: Caller) -> Self {
        Self { caller, deadline: None, room: Room::default() }
    }

    /// The deadline of a read that begins now.
    pub fn read_deadline(&self) -> Instant {
        let latest = Instant::now() + READ_DEADLINE;
        self.deadline.map_or(latest, |deadline| deadline.min(latest))
    }

    fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.caller.clone());
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        request
    }
}

#[derive(Clone)]
pub(crate) struct Backend(Arc<Shared>);

struct Shared {
    database: Arc<Database>,
    native: AnyNode,
    /// The highest revision that a write through this node has returned. A standby may not have applied it yet.
    written: AtomicI64,
}

impl Backend {
    pub(crate) fn new(database: Arc<Database>, native: AnyNode) -> Self {
        Self(Arc::new(Shared { database, native, written: AtomicI64::new(0) }))
    }

    pub(super) fn database(&self) -> &Arc<Database> {
        &self.0.database
    }

    /// Fails on a node without data, and in mode `async`.
    pub(super) fn revisions(&self) -> Result<Revisions, Status> {
        self.database().revisions().map_err(translate)
    }

    /// The header with the latest revision that this node knows, or with 0 if it has no data.
    pub(super) fn header(&self) -> ResponseHeader {
        let visible = self.database().visible_revision().unwrap_or(0);
        self.header_at(visible.max(self.0.written.load(Ordering::Relaxed)))
    }

    pub(super) fn header_at(&self, revision: i64) -> ResponseHeader {
        let view = self.database().view();
        ResponseHeader {
            cluster_id: view.cluster.system_id.get(),
            member_id: view.me.get(),
            revision,
            raft_term: view.cluster.timeline().get().into(),
        }
    }

    /// Where a read begins. A linearizable one waits through a failover. A serializable one includes the writes that this
    /// node has answered, as on a member of etcd.
    pub(super) async fn point(&self, call: &Call, serializable: bool) -> Result<Point, Status> {
        self.point_from(call, serializable, 0).await
    }

    /// Like [`Self::point`], and at least at `revision` if that exists.
    pub(super) async fn point_from(&self, call: &Call, serializable: bool, revision: i64) -> Result<Point, Status> {
        let enough = serializable.then(|| revision.max(self.0.written.load(Ordering::Relaxed)));
        self.database().revision_point(&call.caller, enough, call.read_deadline()).await.map_err(translate)
    }

    /// The header of a write that ends at `position`.
    pub(super) fn header_of_write(&self, position: Option<v1::Position>) -> Result<ResponseHeader, Status> {
        Ok(self.written(&self.revisions()?, position))
    }

    pub(super) fn written(&self, revisions: &Revisions, position: Option<v1::Position>) -> ResponseHeader {
        self.header_of_written(revisions.revision(position.map(Position::from).unwrap_or_default().lsn))
    }

    fn header_of_written(&self, revision: i64) -> ResponseHeader {
        self.0.written.fetch_max(revision, Ordering::Relaxed);
        self.header_at(revision)
    }

    /// Runs a native transaction that can write, and whose LSNs come from `revisions`.
    pub(super) async fn write(
        &self,
        call: &Call,
        revisions: &Revisions,
        txn: v1::Txn,
    ) -> Result<v1::TxnResponse, Status> {
        let durability = match self.database().view().default_durability(&call.caller) {
            DurabilityLevel::RemoteApply => v1::Durability::RemoteApply,
            DurabilityLevel::Off | DurabilityLevel::Local | DurabilityLevel::RemoteWrite | DurabilityLevel::On => {
                v1::Durability::On
            }
        };
        let request = v1::TxnRequest { txn: Some(txn), durability: durability.into(), ..v1::TxnRequest::default() };
        let mut answer = self.0.native.kv.txn(call.request(request));
        // After an accepted loss, the LSNs mean other commits. The check comes before each step of the forwarder, so no
        // attempt reaches the new primary.
        let checked = std::future::poll_fn(|context| match revisions.is_rewound_in(&self.database().view()) {
            true => Poll::Ready(Err(RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown).into())),
            false => answer.as_mut().poll(context),
        });
        checked.await.map(tonic::Response::into_inner).map_err(translate_status)
    }

    /// Runs a native transaction that only reads.
    pub(super) async fn read(&self, call: &Call, point: &Point, txn: v1::Txn) -> Result<v1::TxnResponse, Status> {
        let (consistency, at) = (v1::Consistency::At.into(), Some(point.position.into()));
        let options = Some(v1::ReadOptions { consistency, at, ..v1::ReadOptions::default() });
        let request = call.request(v1::TxnRequest { txn: Some(txn), options, ..v1::TxnRequest::default() });
        self.0.native.kv.txn(request).await.map(tonic::Response::into_inner).map_err(translate_status)
    }

    /// Makes the revisions below `revision` count as compacted.
    pub(super) async fn compact(&self, call: &Call, revision: i64) -> Result<ResponseHeader, Status> {
        let request = call.request(v1::CompactRevisionsRequest { revision });
        let answer = self.0.native.revisions.compact(request).await.map_err(translate_status)?;
        Ok(self.header_of_written(answer.get_ref().revision))
    }

    pub(super) async fn grant(
        &self,
        call: &Call,
        request: v1::GrantLeaseRequest,
    ) -> Result<v1::GrantLeaseResponse, Status> {
        self.revisions()?;
        self.0
            .native
            .leases
            .grant(call.request(request))
            .await
            .map(tonic::Response::into_inner)
            .map_err(translate_status)
    }

    /// Returns the TTL. An unknown lease is an error with the code `NotFound`, here and in the following calls.
    pub(super) async fn keep_alive(&self, call: &Call, lease: i64) -> Result<Duration, Status> {
        let request = call.request(v1::KeepAliveRequest { lease: lease.cast_unsigned() });
        let answer = self.0.native.leases.keep_alive(request).await.map_err(translate_status)?;
        Ok(answer.into_inner().ttl.and_then(convert::duration).unwrap_or_default())
    }

    pub(super) async fn revoke(&self, call: &Call, lease: i64) -> Result<ResponseHeader, Status> {
        self.revisions()?;
        let request = call.request(v1::RevokeLeaseRequest { request_id: Bytes::new(), lease: lease.cast_unsigned() });
        self.header_of_write(
            self.0.native.leases.revoke(request).await.map_err(translate_status)?.into_inner().position,
        )
    }

    /// A lease, and one page of its keys.
    pub(super) async fn describe(
        &self,
        call: &Call,
        request: v1::ShowLeaseRequest,
    ) -> Result<v1::ShowLeaseResponse, Status> {
        self.0
            .native
            .leases
            .show(call.request(request))
            .await
            .map(tonic::Response::into_inner)
            .map_err(translate_status)
    }

    /// One page of the leases.
    pub(super) async fn list(
        &self,
        call: &Call,
        request: v1::ListLeasesRequest,
    ) -> Result<v1::ListLeasesResponse, Status> {
        self.0
            .native
            .leases
            .list(call.request(request))
            .await
            .map(tonic::Response::into_inner)
            .map_err(translate_status)
    }
}

/// The keys that etcd's `key` and `range_end` mean. An empty end stands for the key alone, and a zero byte for no end.
pub(super) fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::single(key),
        [0] => KeyRange { start: key, end: None },
        _ => KeyRange { start: key, end: Some(range_end) },
    }
}

pub(super) fn key_value(revisions: &Revisions, Item { key, value, version, meta, .. }: Item) -> KeyValue {
    KeyValue {
        key,
        create_revision: revisions.revision(meta.created),
        mod_revision: revisions.revision(version.lsn),
        version: meta.writes.cast_signed(),
        value,
        lease: meta.lease().map_or(0, LeaseId::get).cast_signed(),
    }
}
