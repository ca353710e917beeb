//! A fair lock with a fencing token. [`understudy_types::lock_protocol`] describes its keys.

mod queue;

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;
use understudy_types::{Lsn, Position};

pub(crate) use self::queue::Queue;
use self::queue::wait_for_change;
use crate::client::Client;
use crate::coordination::lease::LeaseHandle;
use crate::error::{ClientError, Error};
use crate::kv::session::Session;
use crate::kv::txn::{Compare, Relation, Txn};
use crate::streams::watch::Watch;

/// The pause after a failure to observe the key of a lock that is held.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Lets a first step that takes the whole deadline report its own error, which names the cause.
const DEADLINE_MARGIN: Duration = Duration::from_millis(100);

/// A lock that is held. Dropping it releases the lock in the background; if the process ends first, the lock is released
/// after its ttl.
///
/// A process can be paused at any moment, and then no longer holds the lock without knowing it. So guard writes to the
/// cluster with [`Lock::guard`], and pass [`Lock::token`] to other systems.
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    session: Session,
    lease: LeaseHandle,
    key: Bytes,
    created_lsn: Lsn,
    revision: u64,
    /// The key is known to exist here.
    position: Position,
}

impl Lock {
    /// The fencing token. It is larger than that of every earlier holder, also across a restore, `promote`, `recover` and an
    /// accepted loss. It equals the create revision of the key in etcd's API.
    pub fn token(&self) -> u64 {
        self.revision
    }

    /// The same as [`Lock::token`], and never `None`.
    pub fn revision(&self) -> Option<u64> {
        Some(self.revision)
    }

    /// Holds exactly as long as this lock is held.
    pub fn guard(&self) -> Compare {
        Compare::created_lsn(self.key.clone(), Relation::Equal, self.created_lsn)
    }

    /// The key that stands for this holder. Deleting it breaks the lock.
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Keys with this lease are deleted when the lock is released.
    pub fn lease(&self) -> &LeaseHandle {
        &self.lease
    }

    /// False once the lease of the lock may have ended; see [`LeaseHandle::remaining`]. That someone has deleted the key
    /// is noticed only while [`Lock::lost`] is awaited.
    pub fn is_held(&self) -> bool {
        self.lease.is_alive()
    }

    /// Asks the cluster whether the lock is still held. Without an answer, [`Lock::is_held`] decides.
    pub async fn check(&self) -> Result<bool, Error> {
        let client = self.session.client();
        let deadline = self.lease.remaining().min(client.options().deadline);
        if deadline.is_zero() {
            return Ok(false);
        }

        match client.run_txn(Txn::new().when(self.guard()).deadline(deadline)).await {
            Ok(outcome) if !outcome.succeeded => self.lease.abandon(),
            Err(error) if !error.is_transient() => return Err(error),
            Ok(_) | Err(_) => {}
        }
        Ok(self.is_held())
    }

    /// Returns when the lock is lost, or may be: its lease may have ended, or someone has deleted its key. Each call
    /// starts a watch, so pin one future outside a loop with `select!`.
    pub async fn lost(&self) {
        tokio::select! {
            () = self.lease.lost() => {}
            () = self.key_deleted() => self.lease.abandon(),
        }
    }

    async fn key_deleted(&self) {
        let mut position = self.position;
        loop {
            if let Err(error) =
                wait_for_change(self.session.client(), Watch::new(self.key.clone()).after(position)).await
            {
                tracing::debug!(%error, "could not watch the key of a lock");
                sleep(RETRY_PAUSE).await;
            }
            match self.session.client().txn(Txn::new().when(self.guard())).await {
                Ok(outcome) if outcome.succeeded => position = outcome.position,
                Ok(_) => return,
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Releases the lock, and returns when the next contender can get it.
    ///
    /// # Errors
    /// As [`LeaseHandle::revoke`]. The lock is then released in the background, or else after its ttl.
    pub async fn unlock(self) -> Result<(), ClientError> {
        self.lease.revoke().await
    }

    pub(crate) fn session(&self) -> &Session {
        &self.session
    }
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lock").field("key", &self.key).field("token", &self.token()).finish_non_exhaustive()
    }
}

impl Client {
    /// Waits for the lock `name`, without a time limit. Contenders get it in the order of their arrival. Dropping the
    /// future leaves the queue. If the holder dies, the lock is released after `ttl`.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use understudy_client::{Client, ClientError, Step, Txn};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let lock = client.lock("locks/report", Duration::from_secs(10)).await?;
    /// let written = client.txn(Txn::new().when(lock.guard()).then(Step::put("report", "done"))).await?;
    /// println!("still held: {}", written.succeeded);
    /// lock.unlock().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when the cluster does not answer for [`crate::Options::deadline`]. The user must be
    /// allowed to read and write the keys that begin with `name` and a slash. [`ClientError::Aborted`] names such a key if
    /// it looks like an earlier contender, and never expires.
    pub async fn lock(&self, name: impl Into<Bytes>, ttl: Duration) -> Result<Lock, ClientError> {
        Ok(Queue::new(self.session(), name.into()).acquire(Bytes::new(), ttl).await?)
    }

    /// Like [`Client::lock`], but returns `None` if someone else holds the lock or is ahead in its queue.
    /// [`crate::Options::deadline`] covers the whole call.
    pub async fn try_lock(&self, name: impl Into<Bytes>, ttl: Duration) -> Result<Option<Lock>, ClientError> {
        self.lock_until(name, ttl, ready(())).await
    }

    /// Like [`Client::lock`], but stops waiting for other contenders when `give_up` ends, for example a timer. It returns
    /// `None` only after it has left the queue, so the process may then exit without holding up the others.
    ///
    /// # Errors
    /// Also [`ClientError::Unavailable`] if it has neither got the lock nor left the queue one
    /// [`crate::Options::deadline`] after `give_up`. It then leaves the queue in the background, or else after `ttl`.
    pub async fn lock_until(
        &self,
        name: impl Into<Bytes>,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, ClientError> {
        let queue = Queue::new(self.session(), name.into());
        Ok(queue.acquire_until(Bytes::new(), ttl, give_up, self.options().deadline + DEADLINE_MARGIN).await?)
    }
}
