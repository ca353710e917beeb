//! A fair lock with a fencing token. [`lock_protocol`] describes its keys.
//!
//! The queue is read by a scan and not in the transaction that joins it: it lies among the deleted keys of all earlier
//! holders, and no commit should wait while the primary steps over them.

use std::future::{pending, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::{Instant, sleep};
use understudy_api::error::Reason;
use understudy_types::lock_protocol::{self, NAME_BYTES_MAX, is_contender};
use understudy_types::{DurabilityLevel, Lsn, Position, limits};

use crate::client::Client;
use crate::coordination::lease::LeaseHandle;
use crate::error::ClientError;
use crate::kv::keys::Keys;
use crate::kv::scan::Scan;
use crate::kv::txn::{Compare, Relation, Step, Txn};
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
    client: Client,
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

    /// Returns when the lock is lost, or may be: its lease may have ended, or someone has deleted its key. Each call
    /// starts a watch, so pin one future outside a loop with `select!`.
    pub async fn lost(&self) {
        tokio::select! {
            () = self.lease.lost() => {}
            () = self.key_deleted() => self.lease.give_up(),
        }
    }

    async fn key_deleted(&self) {
        let mut position = self.position;
        loop {
            if let Err(error) = wait_for_change(&self.client, Watch::new(self.key.clone()).after(position)).await {
                tracing::debug!(%error, "could not watch the key of a lock");
                sleep(RETRY_PAUSE).await;
            }
            match self.client.txn(Txn::new().when(self.guard())).await {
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

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }
}

impl std::fmt::Debug for Lock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Lock").field("key", &self.key).field("token", &self.token()).finish_non_exhaustive()
    }
}

/// The contenders of one lock or election.
#[derive(Clone)]
pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) name: Bytes,
}

pub(crate) struct Contender {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) created_lsn: Lsn,
    expires: bool,
}

/// The place of a contender in the queue.
enum QueuePosition {
    First(Lsn),
    /// The key before its own.
    Behind(Bytes),
    Gone,
}

impl Queue {
    pub(crate) fn prefix(&self) -> Bytes {
        lock_protocol::prefix(&self.name).into()
    }

    /// The contenders in the order of their arrival, and the position at which they were read.
    pub(crate) async fn read(&self, has_values: bool) -> Result<(Vec<Contender>, Position), ClientError> {
        self.check_name()?;
        let prefix = self.prefix();
        let scan = Scan { keys_only: !has_values, ..Scan::prefix(prefix.clone()) };
        let (mut items, mut contenders) = (self.client.scan(scan).await?, Vec::new());
        while let Some(item) = items.next_item().await.transpose()? {
            let rest = item.key.strip_prefix(&prefix[..]).unwrap_or_default();
            if let Some(info) = item.info.filter(|info| is_contender(rest, info.lease, info.write_count)) {
                let expires = info.lease.is_some() || info.ttl.is_some();
                contenders.push(Contender { key: item.key, value: item.value, created_lsn: info.created_lsn, expires });
            }
        }
        contenders.sort_by_key(|contender| contender.created_lsn);
        Ok((contenders, items.position()))
    }

    fn check_name(&self) -> Result<(), ClientError> {
        if self.name.is_empty() {
            return Err(ClientError::invalid("the name of a lock or an election is empty; give one"));
        }
        Ok(limits::at_most("the name of a lock or an election", self.name.len(), NAME_BYTES_MAX, "bytes")?)
    }

    pub(crate) async fn acquire(&self, value: Bytes, ttl: Duration) -> Result<Lock, ClientError> {
        Ok(self.contend(value, ttl, pending()).await?.expect("the contender never gives up"))
    }

    /// Waits for the lock. `None` if others are ahead after `give_up`, and the contender has left the queue. A contender
    /// that loses its place leaves and joins again, so that it never takes its old key for another's.
    async fn contend(
        &self,
        value: Bytes,
        ttl: Duration,
        give_up: impl Future<Output = ()> + Clone,
    ) -> Result<Option<Lock>, ClientError> {
        self.check_name()?;
        loop {
            let lease = self.client.hold_lease(ttl).await?;
            let key = Bytes::from(lock_protocol::key(&self.name, lease.id()));
            let join = Txn::new().then(Step::put(key.clone(), value.clone()).lease(lease.id()));
            let deadline = Instant::now() + self.client.options().deadline;
            let revision = match self.client.send_txn(join.level(DurabilityLevel::On)).await {
                Ok(joined) => joined.revision,
                // An outage that outlasts the lease ends this way, because the retry is then refused.
                Err(ClientError::Unknown { .. }) if Instant::now() < deadline => {
                    lease.revoke().await.map_err(not_acquired)?;
                    continue;
                }
                Err(error) if error.reason() == Some(Reason::UnknownLease) => continue,
                Err(error) => return Err(not_acquired(error)),
            };

            while lease.is_alive() {
                let (contenders, position) = self.read(false).await?;
                if let Some(stuck) = contenders.iter().take_while(|other| other.key != key).find(|other| !other.expires)
                {
                    lease.revoke().await.map_err(not_acquired)?;
                    return Err(blocked_by(&stuck.key));
                }

                let watch = match place(&contenders, &key) {
                    QueuePosition::First(created_lsn) if lease.is_alive() => {
                        let client = self.client.clone();
                        return Ok(Some(Lock { client, lease, key, created_lsn, revision, position }));
                    }
                    QueuePosition::Behind(ahead) => Watch::new(ahead).and(key.clone()).after(position),
                    QueuePosition::First(_) | QueuePosition::Gone => break,
                };
                tokio::select! {
                    biased;
                    () = give_up.clone() => return lease.revoke().await.map(|()| None).map_err(not_acquired),
                    () = lease.lost() => {}
                    changed = wait_for_change(&self.client, watch) => changed?,
                }
            }
            lease.revoke().await.map_err(not_acquired)?;
        }
    }

    /// Returns when the queue may have changed after `position`.
    pub(crate) async fn changed(&self, position: Position) -> Result<(), ClientError> {
        wait_for_change(&self.client, Watch::new(Keys::prefix(self.prefix())).after(position)).await
    }
}

fn blocked_by(key: &[u8]) -> ClientError {
    let key = key.escape_ascii().to_string();
    let message = format!("the key \"{key}\" blocks the lock and never expires; delete the key, or rename the lock");
    ClientError::aborted(Reason::PreconditionFailed, &key, message)
}

/// Whatever became of a write to the queue, the caller does not hold the lock, and has no request to repeat.
fn not_acquired(error: ClientError) -> ClientError {
    if let ClientError::Unknown { why, .. } = error { ClientError::Unavailable { why } } else { error }
}

fn place(contenders: &[Contender], key: &Bytes) -> QueuePosition {
    match contenders.iter().position(|contender| contender.key == key) {
        None => QueuePosition::Gone,
        Some(0) => QueuePosition::First(contenders[0].created_lsn),
        Some(index) => QueuePosition::Behind(contenders[index - 1].key.clone()),
    }
}

/// Returns at the first change, or when changes may have been missed.
async fn wait_for_change(client: &Client, watch: Watch) -> Result<(), ClientError> {
    let first = async { client.watch(watch).await?.next().await.transpose() };
    match first.await {
        Ok(_) | Err(ClientError::Abandoned { .. }) => Ok(()),
        Err(error) => Err(error),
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
        Queue { client: self.clone(), name: name.into() }.acquire(Bytes::new(), ttl).await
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
        let queue = Queue { client: self.clone(), name: name.into() };
        let give_up = give_up.shared();
        tokio::select! {
            biased;
            lock = queue.contend(Bytes::new(), ttl, give_up.clone()) => lock,
            () = give_up.then(|()| sleep(self.options().deadline + DEADLINE_MARGIN)) => {
                let why = "the lock was not acquired: the cluster did not answer in time".to_owned();
                Err(ClientError::Unavailable { why })
            }
        }
    }
}
