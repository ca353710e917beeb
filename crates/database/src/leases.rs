//! Leases, for clients. The sequencer keeps them: see `understudy_engine`.

use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_engine::{Action, Lease, LeaseKeys, Output, Refusal};
use understudy_rules::access::{Caller, Need};
use understudy_types::{DurabilityLevel, LeaseId, Position, RequestId, WatchExt};

use crate::Database;
use crate::access::For;
use crate::commit::refusal_error;
use crate::reads::Consistency;
use crate::txn::WriteOptions;

const LATEST: Consistency = Consistency::Linearizable { token: None };

fn with_id(request_id: Option<RequestId>) -> WriteOptions {
    WriteOptions { request_id, level: DurabilityLevel::On, trace: None }
}

/// A retry gets the same lease, because its id follows from the request id.
fn lease_of(request_id: RequestId) -> LeaseId {
    let hash = blake3::hash(request_id.as_bytes());
    LeaseId::new((u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes")) >> 1).max(1))
}

impl Database {
    /// The lease gets the id `chosen`, or a new one.
    pub async fn grant_lease(
        &self,
        caller: &Caller,
        request_id: RequestId,
        chosen: Option<LeaseId>,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<(LeaseId, Position), RpcError> {
        const OPERATION: &str = "the grant of a lease";
        let author = self.guard.admit(caller, OPERATION, Need::Writer, For::Primary, 0)?.author;
        let lease = chosen.unwrap_or_else(|| lease_of(request_id));
        let executed = self
            .execute(OPERATION, &author, &Action::Grant { lease, ttl }, with_id(Some(request_id)), deadline)
            .await?;
        Ok((lease, executed.committed.position))
    }

    /// Returns the TTL of the lease.
    pub async fn keep_alive(&self, caller: &Caller, lease: LeaseId, deadline: Instant) -> Result<Duration, RpcError> {
        const OPERATION: &str = "a keep-alive";
        let author = self.guard.authorize_keep_alive(caller, OPERATION)?;
        let (_, timeline) = self.reads.primary(OPERATION)?;
        let executed = self.execute(OPERATION, &author, &Action::KeepAlive(lease), with_id(None), deadline).await?;
        // Only this primary may know of the keep-alive. A later one begins after the confirmation, and gives the lease
        // its whole TTL from then on (INV-EXPIRY).
        self.reads.confirm(OPERATION, timeline, deadline).await?;
        match executed.output {
            Output::Ttl(ttl) => Ok(ttl),
            Output::None | Output::Results(_) => Err(RpcError::internal("the keep-alive has no TTL")),
        }
    }

    /// Returns the positions from the first commit to one at which all keys of the lease are deleted.
    pub async fn revoke_lease(
        &self,
        caller: &Caller,
        request_id: Option<RequestId>,
        lease: LeaseId,
        deadline: Instant,
    ) -> Result<RangeInclusive<Position>, RpcError> {
        const OPERATION: &str = "the revocation of a lease";
        self.guard.admit(caller, OPERATION, Need::Writer, For::Primary, 0)?;
        let author = |_| self.guard.indirect_writer(caller, OPERATION);
        let action = Action::Revoke(lease);
        let mut executed = self.execute_as(OPERATION, author, &action, with_id(request_id), deadline).await?;
        let ended = executed.committed.position;
        // The lease has ended now, so no further error may say that nothing was written.
        let unfinished = |why| RpcError::commit_outcome_unknown(Some(ended), why);
        while !executed.succeeded {
            executed = match self.execute_as(OPERATION, author, &action, with_id(None), deadline).await {
                Ok(executed) => executed,
                // Expiry has deleted the rest.
                Err(error) if error.reason == Reason::UnknownLease => {
                    let (engine, _) = self.reads.primary(OPERATION).map_err(|_| unfinished(UnknownWhy::StepDown))?;
                    return Ok(ended..=engine.visible().get());
                }
                Err(_) if self.reads.primary(OPERATION).is_err() => return Err(unfinished(UnknownWhy::StepDown)),
                Err(_) => return Err(unfinished(UnknownWhy::Deadline)),
            };
        }
        Ok(ended..=executed.committed.position)
    }

    /// A lease, and its keys from `start` on that the caller may read.
    pub async fn lease(
        &self,
        caller: &Caller,
        id: LeaseId,
        start: Bytes,
        deadline: Instant,
    ) -> Result<(Lease, LeaseKeys), RpcError> {
        const OPERATION: &str = "the description of a lease";
        let author = self.guard.admit(caller, OPERATION, Need::Writer, For::Primary, 0)?.author;
        // Only the primary knows of every keep-alive.
        self.reads.primary(OPERATION)?;
        let point = self.reads.point(OPERATION, &LATEST, deadline).await?;
        let (engine, at) = (point.engine, point.position.lsn);
        let hidden = self.guard.unreadable(caller, OPERATION)?;
        let found = self.store_reads.run(OPERATION, point.position, move || engine.lease(id, &start, at)).await?;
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

    /// The first leases from `start` on that the caller may use, and where the next page begins.
    pub async fn leases(
        &self,
        caller: &Caller,
        start: LeaseId,
        deadline: Instant,
    ) -> Result<(Vec<Lease>, Option<LeaseId>), RpcError> {
        const OPERATION: &str = "the list of leases";
        let author = self.guard.admit(caller, OPERATION, Need::Writer, For::Primary, 0)?.author;
        let point = self.reads.point(OPERATION, &LATEST, deadline).await?;
        let (engine, at) = (point.engine, point.position.lsn);
        let (mut leases, next) =
            self.store_reads.run(OPERATION, point.position, move || engine.leases(start, at)).await?;
        leases.retain(|lease| author.may_use(&lease.user, lease.user_id));
        Ok((leases, next))
    }
}
