//! What all services of the etcd port share: the database, revisions, and calls that work on every node.
//!
//! A write is forwarded, whatever `forward_to_primary` is. It gets a request id on this node, and is repeated over a
//! failover. A read is answered by this node. [`Backend::range`] and [`Backend::txn`] take and return etcd's messages, and all
//! errors of this module are etcd's. Both are in [`super::kv`].
//!
//! [`Revisions`] converts between revisions and LSNs. Its base rises after a restore or an accepted loss, and with the call
//! `understudy.v1.Revisions/Raise` of the client port, by which `understudy import etcd` ends above the revision of its
//! source. All earlier revisions are compacted then, so a stream must end when [`Revisions::base`] changes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_api::v1;
use understudy_database::Database;
use understudy_database::leases::LeasePage;
use understudy_database::reads::Consistency;
use understudy_database::reads::txn::TxnAnswer;
use understudy_database::revisions::RevisionChange;
pub(crate) use understudy_database::revisions::{Point, Revisions};
use understudy_database::write::{AcknowledgedWrite, WriteRequest};
use understudy_engine::{Action, Item, Lease, LeaseKeys, Txn, at_least_on};
use understudy_etcd_api::etcdserverpb::ResponseHeader;
use understudy_etcd_api::mvccpb::KeyValue;
pub(crate) use understudy_front::call::Call;
use understudy_store::KeyRange;
use understudy_telemetry::Telemetry;
use understudy_telemetry::handle::ReadTimer;
use understudy_types::{LeaseId, Position, RequestId};

use crate::error::translate;

#[derive(Clone)]
pub(crate) struct Backend(Arc<Shared>);

struct Shared {
    database: Arc<Database>,
    telemetry: Telemetry,
    /// The highest revision that a write through this node has returned. A standby may not have applied it yet.
    written: AtomicI64,
}

impl Backend {
    pub(crate) fn new(database: Arc<Database>, telemetry: Telemetry) -> Self {
        Self(Arc::new(Shared { database, telemetry, written: AtomicI64::new(0) }))
    }

    pub(crate) fn database(&self) -> &Arc<Database> {
        &self.0.database
    }

    /// Fails on a node without data, and in mode `async`.
    pub(crate) fn revisions(&self) -> Result<Revisions, Status> {
        self.database().revisions().map_err(translate)
    }

    /// The header with the latest revision that this node knows, or with 0 if it has no data.
    pub(crate) fn header(&self) -> ResponseHeader {
        let visible = self.database().visible_revision().unwrap_or(0);
        self.header_at(visible.max(self.0.written.load(Ordering::Relaxed)))
    }

    pub(crate) fn header_at(&self, revision: i64) -> ResponseHeader {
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
    pub(crate) async fn point(&self, call: &Call, serializable: bool) -> Result<Point, Status> {
        self.point_from(call, serializable, 0).await
    }

    /// Like [`Self::point`], and at least at `revision` if that exists.
    pub(crate) async fn point_from(&self, call: &Call, serializable: bool, revision: i64) -> Result<Point, Status> {
        let enough = serializable.then(|| revision.max(self.0.written.load(Ordering::Relaxed)));
        self.database().revision_point(&call.caller, enough, call.read_deadline()).await.map_err(translate)
    }

    /// The header of a write that ends at `position`.
    pub(crate) fn written(&self, revisions: &Revisions, position: Position) -> ResponseHeader {
        self.header_of_written(revisions.revision(position.lsn))
    }

    fn header_of_written(&self, revision: i64) -> ResponseHeader {
        self.0.written.fetch_max(revision, Ordering::Relaxed);
        self.header_at(revision)
    }

    /// Runs a native transaction that can write, and whose LSNs come from `revisions`. The caller translates the error.
    pub(crate) async fn write(
        &self,
        call: &Call,
        revisions: &Revisions,
        txn: Txn,
        request_id: Option<RequestId>,
    ) -> Result<AcknowledgedWrite, RpcError> {
        let level = Some(at_least_on(self.database().view().default_durability(&call.caller)));
        let request = WriteRequest { request_id, level, ..WriteRequest::new(Action::Txn(Arc::new(txn))) };
        let mut answer = pin!(call.write(self.database(), request));

        // After an accepted loss, the LSNs mean other commits. The check comes before each step of the forwarder, so no
        // attempt reaches the new primary.
        let checked = std::future::poll_fn(|context| match revisions.is_rewound_in(&self.database().view()) {
            true => Poll::Ready(Err(RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown))),
            false => answer.as_mut().poll(context),
        });
        checked.await
    }

    pub(crate) fn time_range(&self, is_serializable: bool) -> ReadTimer {
        self.0.telemetry.read(if is_serializable { v1::Consistency::Eventual } else { v1::Consistency::Linearizable })
    }

    /// Runs a native transaction that only reads.
    pub(crate) async fn read(&self, call: &Call, point: &Point, txn: Txn) -> Result<TxnAnswer, Status> {
        let _timed = self.0.telemetry.read(v1::Consistency::At);
        let at = Consistency::At(point.position);
        self.database().read_txn(&call.caller, call.flow, txn, &at, call.read_deadline()).await.map_err(translate)
    }

    /// Makes the revisions below `revision` count as compacted.
    pub(crate) async fn compact(&self, call: &Call, revision: i64) -> Result<ResponseHeader, Status> {
        self.check_alarms(|| false)?;
        let deadline = call.within(self.database().commit_deadline());
        let current =
            self.database().change_revisions(call.origin(), RevisionChange::Compact(revision), deadline).await;
        Ok(self.header_of_written(current.map_err(translate)?))
    }

    pub(crate) async fn grant(&self, call: &Call, lease: i64, ttl: Duration) -> Result<ResponseHeader, Status> {
        self.change_lease(call, Action::Grant { lease: lease_id(lease), ttl }).await
    }

    /// Returns the TTL. An unknown lease is an error with the code `NotFound`, here and in the following calls.
    pub(crate) async fn keep_alive(&self, call: &Call, lease: i64) -> Result<Duration, Status> {
        let request = WriteRequest::new(Action::KeepAlive(lease_id(lease)));
        Ok(call.write(self.database(), request).await.map_err(translate)?.ttl.unwrap_or_default())
    }

    pub(crate) async fn revoke(&self, call: &Call, lease: i64) -> Result<ResponseHeader, Status> {
        self.change_lease(call, Action::Revoke(lease_id(lease))).await
    }

    async fn change_lease(&self, call: &Call, action: Action) -> Result<ResponseHeader, Status> {
        self.revisions()?;
        self.check_alarms(|| matches!(action, Action::Grant { .. }))?;
        let written = call.write(self.database(), WriteRequest::new(action)).await.map_err(translate)?;
        Ok(self.written(&self.revisions()?, written.committed.position))
    }

    /// A lease, and one page of its keys.
    pub(crate) async fn describe(&self, call: &Call, lease: i64, start: &Bytes) -> Result<(Lease, LeaseKeys), Status> {
        self.database().lease(call.origin(), lease_id(lease), start, call.read_deadline()).await.map_err(translate)
    }

    pub(crate) async fn list(&self, call: &Call, start: LeaseId) -> Result<LeasePage, Status> {
        self.database().leases(call.origin(), start, call.read_deadline()).await.map_err(translate)
    }
}

pub(crate) fn lease_id(id: i64) -> LeaseId {
    LeaseId::new(id.cast_unsigned())
}

/// The keys that etcd's `key` and `range_end` mean. An empty end stands for the key alone, and a zero byte for no end.
pub(crate) fn key_range(key: Bytes, range_end: Bytes) -> KeyRange {
    match &range_end[..] {
        [] => KeyRange::single(key),
        [0] => KeyRange { start: key, end: None },
        _ => KeyRange { start: key, end: Some(range_end) },
    }
}

pub(crate) fn key_value(revisions: &Revisions, Item { key, value, version, meta, .. }: Item) -> KeyValue {
    KeyValue {
        key,
        create_revision: revisions.revision(meta.created),
        mod_revision: revisions.revision(version.lsn),
        version: meta.writes.cast_signed(),
        value,
        lease: meta.lease().map_or(0, LeaseId::get).cast_signed(),
    }
}
