//! Leader election: a lock whose holder publishes a value.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use understudy_api::error::Reason;
use understudy_types::Position;

use crate::client::Client;
use crate::coordination::lock::{Lock, Queue};
use crate::error::ClientError;
use crate::kv::txn::{Step, Txn};

/// An election among the application's processes. It has nothing to do with the election of the cluster's primary.
#[derive(Clone)]
pub struct Election {
    queue: Queue,
}

/// The leader of an election, as others see it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    pub value: Bytes,
    /// Its [`Lock::token`].
    pub token: u64,
}

/// Held by the leader. It is a [`Lock`], with its token, its guard and [`Lock::lost`]. Dropping it resigns.
#[derive(Debug)]
#[must_use = "dropping the leadership resigns"]
pub struct Leadership {
    lock: Lock,
}

impl Client {
    /// The election `name`. It uses the same keys as the lock of that name.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { queue: Queue { client: self.clone(), name: name.into() } }
    }
}

impl Election {
    /// Waits until this candidate is the leader, as [`Client::lock`] does. Others then see `value`, for example an address.
    pub async fn campaign(&self, value: impl Into<Bytes>, ttl: Duration) -> Result<Leadership, ClientError> {
        Ok(Leadership { lock: self.queue.acquire(value.into(), ttl).await? })
    }

    /// The current leader; `None` if there is no candidate.
    pub async fn leader(&self) -> Result<Option<Leader>, ClientError> {
        Ok(self.read().await?.0)
    }

    async fn read(&self) -> Result<(Option<Leader>, Position), ClientError> {
        let (candidates, position) = self.queue.read(true).await?;
        let first = candidates.into_iter().next();
        Ok((first.map(|first| Leader { value: first.value, token: first.created_lsn.get() }), position))
    }

    /// Follows the leader.
    pub fn observe(&self) -> LeaderStream {
        let leaders = stream::unfold((self.clone(), None), |(election, mut last)| async move {
            let next = election.next_leader(&mut last).await;
            Some((next, (election, last)))
        });
        LeaderStream { leaders: leaders.boxed() }
    }

    /// Waits for a leader that differs from `last`, which also has the position at which it was read.
    async fn next_leader(&self, last: &mut Option<(Option<Leader>, Position)>) -> Result<Option<Leader>, ClientError> {
        loop {
            if let Some((_, position)) = last {
                self.queue.changed(*position).await?;
            }
            let (leader, position) = self.read().await?;
            if last.replace((leader.clone(), position)).is_none_or(|(before, _)| before != leader) {
                return Ok(leader);
            }
        }
    }
}

/// The changes of the leader, as [`Election::observe`] reports them.
pub struct LeaderStream {
    leaders: BoxStream<'static, Result<Option<Leader>, ClientError>>,
}

impl LeaderStream {
    /// The first call returns the current leader. Each later one waits until the leader or its value differs; a leader
    /// that comes and goes in between is skipped. The stream continues after an error or a cancelled call.
    pub async fn next(&mut self) -> Result<Option<Leader>, ClientError> {
        self.leaders.next().await.expect("the stream has no end")
    }
}

impl Leadership {
    /// Changes the value that others see.
    ///
    /// # Errors
    /// [`ClientError::Aborted`] if the leadership is lost; otherwise as [`Client::txn`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        let txn = Txn::new().when(self.guard()).then(Step::put(self.key().clone(), value).keep_expiry());
        if self.client().txn(txn).await?.succeeded {
            return Ok(());
        }
        self.lease().give_up();
        let message = "not written: this candidate is no longer the leader; campaign again".to_owned();
        Err(ClientError::aborted(Reason::PreconditionFailed, "", message))
    }

    /// Lets the next candidate lead; see [`Lock::unlock`].
    pub async fn resign(self) -> Result<(), ClientError> {
        self.lock.unlock().await
    }
}

impl Deref for Leadership {
    type Target = Lock;

    fn deref(&self) -> &Lock {
        &self.lock
    }
}
