//! Two-phase commit: for changes that span several databases.

use std::time::{Duration, SystemTime};

use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_api::{convert, v1};
use understudy_types::{DurabilityLevel, GlobalId, Position, RequestId};

use crate::client::Client;
use crate::error::{ClientError, Error};
use crate::kv::commit::CommitOutcome;
use crate::kv::read::ReadOptions;
use crate::kv::txn::{Txn, TxnOutcome};
use crate::kv::write::{Request, Write};
use crate::transport::call::{Delivery, attempts, position};
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

/// The second phase of a prepared transaction, with options; see [`Client::finish_prepared`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Finish {
    global_id: GlobalId,
    is_commit: bool,
    delivery: Delivery,
}

impl Finish {
    pub fn commit(global_id: &GlobalId) -> Self {
        Self { global_id: global_id.clone(), is_commit: true, delivery: Delivery::new() }
    }

    pub fn rollback(global_id: &GlobalId) -> Self {
        Self { is_commit: false, ..Self::commit(global_id) }
    }

    /// As [`crate::Commit::level`], but at least `on`.
    pub fn level(mut self, level: DurabilityLevel) -> Self {
        self.delivery.level = Some(level);
        self
    }

    /// Repeats a call whose outcome is unknown; see [`crate::Commit::request_id`].
    pub fn request_id(mut self, request_id: RequestId) -> Self {
        self.delivery.repeat(request_id);
        self
    }

    /// Overrides [`crate::Options::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.delivery.deadline = Some(deadline);
        self
    }
}

/// A transaction that is prepared and not finished yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Prepared {
    pub global_id: GlobalId,
    /// Empty if access control was off.
    pub user: String,
    /// Where and when it was prepared.
    pub position: Position,
    pub time: SystemTime,
    /// By the clock of the primary.
    pub age: Duration,
    /// The number of keys that it writes.
    pub writes: u64,
    /// The number of keys and ranges that it has read.
    pub reads: u64,
}

impl Prepared {
    fn from_wire(prepared: v1::PreparedTransaction) -> Result<Self, ClientError> {
        Ok(Self {
            global_id: prepared.global_id.parse().map_err(ClientError::invalid)?,
            user: prepared.user,
            position: position(prepared.position),
            time: prepared.time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH),
            age: prepared.age.and_then(convert::duration).unwrap_or_default(),
            writes: prepared.writes,
            reads: prepared.reads,
        })
    }
}

pub(crate) fn service(link: Link) -> TwoPhaseClient<Link> {
    TwoPhaseClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Client {
    /// Runs `txn`, but keeps its writes invisible, and locks the keys that it has read or written. Nothing is prepared
    /// unless [`TxnOutcome::succeeded`] is true. A prepared transaction never times out: commit it or roll it back.
    ///
    /// # Errors
    /// As [`Client::txn`]. After [`ClientError::Unknown`], repeat the call with [`Txn::request_id`].
    pub async fn prepare(&self, global_id: &GlobalId, txn: Txn) -> Result<TxnOutcome, ClientError> {
        if txn.options != ReadOptions::default() {
            return Err(ClientError::invalid("a prepared transaction takes no read options; remove them"));
        }
        let Txn { body, delivery, .. } = txn;
        let request = v1::PrepareRequest { global_id: global_id.to_string(), txn: Some(body), ..Default::default() };
        let response = self.send(Write::new(Request::Prepare(request.into()), delivery)).await?;
        Ok(TxnOutcome::from_wire(response, delivery.request_id))
    }

    /// Applies the writes of a prepared transaction, and releases its locks; see [`Client::finish_prepared`].
    pub async fn commit_prepared(&self, global_id: &GlobalId) -> Result<CommitOutcome, ClientError> {
        self.finish_prepared(Finish::commit(global_id)).await
    }

    /// Drops the writes of a prepared transaction, and releases its locks; see [`Client::finish_prepared`].
    pub async fn rollback_prepared(&self, global_id: &GlobalId) -> Result<CommitOutcome, ClientError> {
        self.finish_prepared(Finish::rollback(global_id)).await
    }

    /// Commits a prepared transaction or rolls it back.
    ///
    /// # Errors
    /// As [`Client::commit`]. [`ClientError::Aborted`] with [`crate::Reason::UnknownGlobalId`] if the transaction is
    /// finished already, or was never prepared.
    pub async fn finish_prepared(&self, finish: Finish) -> Result<CommitOutcome, ClientError> {
        let Finish { global_id, is_commit, delivery } = finish;
        let request = v1::FinishPreparedRequest {
            request_id: delivery.id_to_wire(),
            global_id: global_id.to_string(),
            durability: delivery.level_to_wire(self.options().durability),
        };
        let response = if is_commit {
            let send = attempts(request, |link, request| async move { service(link).commit_prepared(request).await });
            self.write(delivery, send).await?
        } else {
            let send = attempts(request, |link, request| async move { service(link).rollback_prepared(request).await });
            self.write(delivery, send).await?
        };
        Ok(CommitOutcome::from_wire(response, delivery.request_id))
    }

    /// The prepared transactions that this user can finish, the oldest first.
    pub async fn prepared(&self) -> Result<Vec<Prepared>, ClientError> {
        self.list_prepared().await?.transactions.into_iter().map(Prepared::from_wire).collect()
    }

    /// Like [`Client::prepared`], as the message of the API.
    pub async fn list_prepared(&self) -> Result<v1::ListPreparedResponse, Error> {
        let request = v1::ListPreparedRequest {};
        let send = attempts(request, |link, request| async move { service(link).list_prepared(request).await });
        self.ask_primary(send).await
    }
}
