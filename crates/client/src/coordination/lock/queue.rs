//! The contenders of one lock or election.
//!
//! The queue is read by a scan and not in the transaction that joins it: it lies among the deleted keys of all earlier
//! holders, and no commit should wait while the primary steps over them.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::time::{Instant, sleep};
use understudy_api::error::{Reason, RpcError};
use understudy_types::lock_protocol::{self, NAME_BYTES_MAX, is_contender};
use understudy_types::{DurabilityLevel, Lsn, Position, limits};

use super::Lock;
use crate::client::Client;
use crate::coordination::lease::LeaseHandle;
use crate::error::{ClientError, Error, ErrorKind};
use crate::kv::keys::Keys;
use crate::kv::read::ReadOptions;
use crate::kv::scan::Scan;
use crate::kv::session::Session;
use crate::kv::txn::{Compare, Relation, Step, Txn};
use crate::streams::watch::Watch;

/// Its session has seen all that the earlier holders wrote when it gets the lock.
#[derive(Clone)]
pub(crate) struct Queue {
    session: Session,
    name: Bytes,
}

pub(crate) struct Contender {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) created_lsn: Lsn,
    expires: bool,
}

/// How the wait of a contender has ended.
enum Turn {
    /// With the LSN at which its key was created, and a position at which no other key was ahead.
    First(Lsn, Position),
    GaveUp,
    /// Its key or its lease is gone.
    Lost,
    /// This key is ahead, and never expires.
    BlockedBy(Bytes),
}

impl Queue {
    pub(crate) fn new(session: Session, name: Bytes) -> Self {
        Self { session, name }
    }

    fn prefix(&self) -> Bytes {
        lock_protocol::prefix(&self.name).into()
    }

    /// The contenders in the order of their arrival, and the position at which they were read.
    pub(crate) async fn read(&self, has_values: bool) -> Result<(Vec<Contender>, Position), Error> {
        self.check_name()?;
        let prefix = self.prefix();
        let scan = Scan { keys_only: !has_values, ..Scan::prefix(prefix.clone()) };
        let mut pages = self.session.scan_with(scan, ReadOptions::linearizable()).await?;

        let mut contenders = Vec::new();
        loop {
            let page = pages.next_page().await?;
            if page.is_empty() {
                break;
            }
            for item in page {
                let rest = item.key.strip_prefix(&prefix[..]).unwrap_or_default();
                if let Some(info) = item.info.filter(|info| is_contender(rest, info.lease, info.write_count)) {
                    let expires = info.lease.is_some() || info.ttl.is_some();
                    contenders.push(Contender {
                        key: item.key,
                        value: item.value,
                        created_lsn: info.created_lsn,
                        expires,
                    });
                }
            }
        }
        contenders.sort_by_key(|contender| contender.created_lsn);
        Ok((contenders, pages.position()))
    }

    fn check_name(&self) -> Result<(), Error> {
        if self.name.is_empty() {
            return Err(Error::invalid("the name of a lock or an election is empty; give one"));
        }
        Ok(limits::at_most("the name of a lock or an election", self.name.len(), NAME_BYTES_MAX, "bytes")?)
    }

    pub(crate) async fn acquire(&self, value: Bytes, ttl: Duration) -> Result<Lock, Error> {
        Ok(self.contend(value, ttl, pending()).await?.expect("the contender never gives up"))
    }

    /// Fails if it has neither got the lock nor left the queue `grace_time` after `give_up`.
    pub(crate) async fn acquire_until(
        &self,
        value: Bytes,
        ttl: Duration,
        give_up: impl Future<Output = ()>,
        grace_time: Duration,
    ) -> Result<Option<Lock>, Error> {
        let give_up = give_up.shared();
        tokio::select! {
            biased;
            lock = self.contend(value, ttl, give_up.clone()) => lock,
            () = give_up.then(|()| sleep(grace_time)) => Err(self.session.client().timed_out("the lock was not acquired")),
        }
    }

    /// Waits for the lock. `None` if others are ahead after `give_up`, and the contender has left the queue. A contender
    /// that loses its place leaves and joins again, so that it never takes its old key for another's.
    ///
    /// Whatever becomes of a write to the queue, the caller has no request to repeat, so no outcome is unknown.
    async fn contend(
        &self,
        value: Bytes,
        ttl: Duration,
        give_up: impl Future<Output = ()> + Clone,
    ) -> Result<Option<Lock>, Error> {
        self.check_name()?;
        loop {
            let lease = self.session.hold_lease(ttl).await?;
            let key = Bytes::from(lock_protocol::key(&self.name, lease.id()));
            let join = Txn::new().then(Step::put(key.clone(), value.clone()).lease(lease.id()));
            let deadline = Instant::now() + self.session.client().options().deadline;
            let revision = match self.session.send(join.level(DurabilityLevel::On).into_write()?).await {
                Ok(joined) => joined.revision,
                // An outage that outlasts the lease ends this way, because the retry is then refused.
                Err(error) if error.kind() == ErrorKind::Unknown && Instant::now() < deadline => {
                    lease.end().await.map_err(Error::without_doubt)?;
                    continue;
                }
                Err(error) if error.reason() == Some(Reason::UnknownLease) => continue,
                Err(error) => return Err(error.without_doubt()),
            };

            let turn = self.wait_for_turn(&lease, &key, give_up.clone()).await?;
            if let Turn::First(created_lsn, position) = turn
                && lease.is_alive()
            {
                return Ok(Some(Lock { session: self.session.clone(), lease, key, created_lsn, revision, position }));
            }

            lease.end().await.map_err(Error::without_doubt)?;
            match turn {
                Turn::First(..) | Turn::Lost => {}
                Turn::GaveUp => return Ok(None),
                Turn::BlockedBy(key) => return Err(blocked_by(&key)),
            }
        }
    }

    async fn wait_for_turn(
        &self,
        lease: &LeaseHandle,
        key: &Bytes,
        give_up: impl Future<Output = ()> + Clone,
    ) -> Result<Turn, Error> {
        while lease.is_alive() {
            let (contenders, position) = self.read(false).await?;
            let Some(place) = contenders.iter().position(|contender| contender.key == key) else { break };
            let created_lsn = contenders[place].created_lsn;
            let ahead = &contenders[..place];
            if let Some(stuck) = ahead.iter().find(|other| !other.expires) {
                return Ok(Turn::BlockedBy(stuck.key.clone()));
            }
            let Some(before) = ahead.last() else { return Ok(Turn::First(created_lsn, position)) };

            let watch = Watch::new(before.key.clone()).and(key.clone()).after(position);
            drop(contenders);
            tokio::select! {
                biased;
                () = give_up.clone() => return Ok(Turn::GaveUp),
                () = lease.lost() => break,
                changed = wait_for_change(self.session.client(), watch) => changed?,
            }
            if let Some(position) = self.find_oldest(key, created_lsn).await {
                return Ok(Turn::First(created_lsn, position));
            }
        }
        Ok(Turn::Lost)
    }

    /// Returns a position at which no key under the prefix was older than `key`. The primary compares them, so a long queue is
    /// not sent to each new holder. After any error, reading the queue decides.
    async fn find_oldest(&self, key: &Bytes, created_lsn: Lsn) -> Option<Position> {
        let txn = Txn::new()
            .when(Compare::created_lsn(key.clone(), Relation::Equal, created_lsn))
            .when(Compare::created_lsn(Keys::prefix(self.prefix()), Relation::GreaterOrEqual, created_lsn));
        let outcome = self.session.client().run_txn(txn).await.ok().filter(|outcome| outcome.succeeded)?;
        self.session.note(outcome.token);
        Some(outcome.position)
    }

    /// Returns when the term of the leader with this key may have ended after `position`. Without a leader, any key may begin one.
    pub(crate) async fn changed(&self, leader: Option<Bytes>, position: Position) -> Result<(), Error> {
        let keys = leader.map_or_else(|| Keys::prefix(self.prefix()), Keys::key);
        wait_for_change(self.session.client(), Watch::new(keys).after(position)).await
    }
}

fn blocked_by(key: &[u8]) -> Error {
    let key = key.escape_ascii().to_string();
    let message = format!("the key \"{key}\" blocks the lock and never expires; delete the key, or rename the lock");
    let refusal = RpcError::new(Reason::PreconditionFailed, &message).with("key", &key);
    Error::new(ErrorKind::Refused, ClientError::aborted(Reason::PreconditionFailed, &key, message), Some(refusal))
}

/// Returns at the first change, or when changes may have been missed.
pub(super) async fn wait_for_change(client: &Client, watch: Watch) -> Result<(), Error> {
    let first = async {
        let mut stream = client.open_watch(watch).await?;
        while stream.next_message().await?.changes.is_empty() {}
        Ok(())
    };
    first.await.or_else(|error: Error| if error.is_abandoned() { Ok(()) } else { Err(error) })
}
