//! Leases, for clients. The sequencer keeps them: see `understudy_engine`.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_engine::{Action, CommitError, Lease, LeaseKeys, Output, Refusal, Write};
use understudy_rules::access::{Caller, Need};
use understudy_store::KeyRange;
use understudy_types::lock_protocol::recognizable;
use understudy_types::{LeaseId, Position, RequestId, WatchExt};

use crate::Database;
use crate::access::writes::operation_of;
use crate::access::{RequestTarget, keys_of};
use crate::forward::{Origin, Target};
use crate::reads::Consistency;
use crate::reads::threads::Turn;
use crate::write::errors::refusal_error;
use crate::write::{AdmittedWrite, random_request_id};

const LATEST: Consistency = Consistency::Linearizable { token: None };
/// JavaScript's numbers are exact up to this size.
const ID_BITS: u32 = 53;

/// A retry gets the same lease, because its id follows from the request id.
fn lease_of(request_id: RequestId) -> LeaseId {
    let hash = blake3::hash(request_id.as_bytes());
    let number = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")) >> (u64::BITS - ID_BITS);
    recognizable(LeaseId::new(number))
}

/// Gives a grant the request id and the lease id that its client has left open.
pub(crate) fn complete_grant(write: &mut Write) -> Result<(), RpcError> {
    let Action::Grant { lease, .. } = &mut write.action else { return Ok(()) };

    let request_id = write.request_id.map_or_else(random_request_id, Ok)?;
    write.request_id = Some(request_id);
    if lease.get() == 0 {
        *lease = lease_of(request_id);
    }
    Ok(())
}

/// Some leases, and where the next page begins.
pub type LeasePage = (Vec<Lease>, Option<LeaseId>);

impl Database {
    /// Returns the TTL of the lease. Only this primary may know of the keep-alive. A later one begins after the confirmation,
    /// and gives the lease its whole TTL from then on (INV-EXPIRY).
    pub(crate) async fn confirm_keep_alive(
        &self,
        admitted: &AdmittedWrite,
        output: Output,
        deadline: Instant,
    ) -> Result<Duration, RpcError> {
        self.reads.confirm(operation_of(&admitted.write.action), admitted.timeline, deadline).await?;
        match output {
            Output::Ttl(ttl) => Ok(ttl),
            Output::None | Output::Results(_) | Output::Reverted(_) => {
                Err(RpcError::internal("the keep-alive has no TTL"))
            }
        }
    }

    /// Deletes the remaining keys of a lease that has `ended`, and returns a position at which all are gone. No error may say
    /// that nothing was written.
    pub(crate) async fn revoke_rest(
        &self,
        caller: &Caller,
        admitted: &mut AdmittedWrite,
        ended: Position,
        deadline: Instant,
    ) -> Result<Position, RpcError> {
        let operation = operation_of(&admitted.write.action);
        let unfinished = || {
            let why = if self.reads.primary(operation).is_ok() { UnknownWhy::Deadline } else { UnknownWhy::StepDown };
            RpcError::commit_outcome_unknown(Some(ended), why)
        };

        admitted.write.request_id = None;
        loop {
            self.submit_again(caller, admitted).map_err(|_| unfinished())?;
            match self.last_attempt(caller, admitted, deadline).await.map_err(|_| unfinished())? {
                Ok(executed) if executed.succeeded => return Ok(executed.committed.position),
                Ok(_) => {}
                Err(CommitError::Refused(Refusal::UnknownLease(_))) => break,
                Err(_) => return Err(unfinished()),
            }
        }

        // Expiry has deleted the rest.
        self.reads.confirm(operation, admitted.timeline, deadline).await.map_err(|_| unfinished())?;
        let (engine, _) = self.reads.primary(operation).map_err(|_| unfinished())?;
        Ok(engine.visible().get())
    }

    /// A lease, and its keys from `start` on that the caller may read.
    pub async fn lease(
        &self,
        origin: Origin<'_>,
        id: LeaseId,
        start: &Bytes,
        deadline: Instant,
    ) -> Result<(Lease, LeaseKeys), RpcError> {
        let attempt = |target| async move {
            match target {
                Target::Here => self.lease_here(origin.caller, id, start.clone(), deadline).await,
                Target::Primary(primary) => {
                    self.transport().lease(primary.hop(origin.caller, deadline), id, start.clone()).await
                }
            }
        };
        self.route_read(origin.forwarding, deadline, attempt).await
    }

    async fn lease_here(
        &self,
        caller: &Caller,
        id: LeaseId,
        start: Bytes,
        deadline: Instant,
    ) -> Result<(Lease, LeaseKeys), RpcError> {
        const OPERATION: &str = "the description of a lease";
        let author = self.guard.admit(caller, OPERATION, Need::Writer, RequestTarget::Primary, 0)?.author;
        // Only the primary knows of every keep-alive.
        self.reads.primary(OPERATION)?;
        let point = self.reads.point(OPERATION, &LATEST, deadline).await?;
        let (engine, at) = (point.engine, point.position.lsn);
        let hidden = self.guard.unreadable(caller, OPERATION)?;
        let found = self
            .store_threads
            .run(Turn::SERVER, OPERATION, point.position, move || engine.lease(id, &start, at))
            .await?;
        let (lease, mut keys) = found.ok_or_else(|| RpcError::unknown_lease(id))?;
        if !author.may_use(&lease.user, lease.user_id) {
            return Err(refusal_error(&Refusal::NotOwner { what: format!("lease {id}") }));
        }

        keys.keys.retain(|key| !hidden.contains(key));
        // The start of the next page is a key, too.
        keys.next = keys.next.and_then(|next| match hidden.first_from(&next) {
            Some(range) if range.contains(&next) => range.end.clone(),
            Some(_) | None => Some(next),
        });
        Ok((lease, keys))
    }

    /// The first leases from `start` on that the caller may use.
    pub async fn leases(&self, origin: Origin<'_>, start: LeaseId, deadline: Instant) -> Result<LeasePage, RpcError> {
        let attempt = |target| async move {
            match target {
                Target::Here => self.leases_here(origin.caller, start, deadline).await,
                Target::Primary(primary) => self.transport().leases(primary.hop(origin.caller, deadline), start).await,
            }
        };
        self.route_read(origin.forwarding, deadline, attempt).await
    }

    /// The first leases of all users from `start` on, for a copy of all keys at `position`, which must be visible on this node.
    pub async fn leases_at(&self, caller: &Caller, position: Position, start: LeaseId) -> Result<LeasePage, RpcError> {
        const OPERATION: &str = "a copy of the leases";
        self.guard.authorize(
            caller,
            OPERATION,
            Need::Keys(&[keys_of(&KeyRange::default())]),
            RequestTarget::AnyNode,
        )?;
        let engine = self.reads.engine(OPERATION)?;
        self.store_threads.run(Turn::SERVER, OPERATION, position, move || engine.leases(start, position.lsn)).await
    }

    async fn leases_here(&self, caller: &Caller, start: LeaseId, deadline: Instant) -> Result<LeasePage, RpcError> {
        const OPERATION: &str = "the list of leases";
        let author = self.guard.admit(caller, OPERATION, Need::Writer, RequestTarget::Primary, 0)?.author;
        let point = self.reads.point(OPERATION, &LATEST, deadline).await?;
        let (engine, at) = (point.engine, point.position.lsn);
        let (mut leases, next) =
            self.store_threads.run(Turn::SERVER, OPERATION, point.position, move || engine.leases(start, at)).await?;
        leases.retain(|lease| author.may_use(&lease.user, lease.user_id));
        Ok((leases, next))
    }
}
