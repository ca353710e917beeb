//! Leader election: a lock whose holder publishes a value.

use std::ops::Deref;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::time::{Instant, sleep_until};
use understudy_api::error::Reason;
use understudy_types::Position;

use crate::client::Client;
use crate::coordination::lock::{Lock, Queue};
use crate::error::{ClientError, Error};
use crate::kv::session::Session;
use crate::kv::txn::{Step, Txn};

/// The time for leaving the queue after [`Election::campaign_for`] has waited.
const LEAVE_TIME: Duration = Duration::from_millis(500);
/// The least time for one attempt, however short the wait is.
const ATTEMPT_TIME_MIN: Duration = Duration::from_secs(3);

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
        self.session().election(name)
    }
}

impl Session {
    /// As [`Client::election`]. Once a candidate leads, the reads of the session see all that earlier leaders wrote.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { queue: Queue::new(self.clone(), name.into()) }
    }
}

impl Election {
    /// Waits until this candidate is the leader, as [`Client::lock`] does. Others then see `value`, for example an address.
    pub async fn campaign(&self, value: impl Into<Bytes>, ttl: Duration) -> Result<Leadership, ClientError> {
        Ok(Leadership { lock: self.queue.acquire(value.into(), ttl).await? })
    }

    /// Like [`Election::campaign`], but returns `None` if others are still ahead after `wait`, where that is given. In an outage, the
    /// call ends half a second after `wait`, but one attempt always gets 3 seconds.
    pub async fn campaign_for(
        &self,
        value: Bytes,
        ttl: Duration,
        wait: Option<Duration>,
    ) -> Result<Option<Leadership>, Error> {
        let Some(wait) = wait else { return Ok(Some(Leadership { lock: self.queue.acquire(value, ttl).await? })) };

        let until = Instant::now() + wait;
        let give_up = async {
            // A timer would round up, and a watch would begin meanwhile.
            if Instant::now() < until {
                sleep_until(until).await;
            }
        };
        let grace_time = ATTEMPT_TIME_MIN.saturating_sub(wait).max(LEAVE_TIME);
        Ok(self.queue.acquire_until(value, ttl, give_up, grace_time).await?.map(|lock| Leadership { lock }))
    }

    /// The current leader; `None` if there is no candidate.
    pub async fn leader(&self) -> Result<Option<Leader>, ClientError> {
        Ok(self.read().await?.leader)
    }

    async fn read(&self) -> Result<Term, Error> {
        let (candidates, position) = self.queue.read(true).await?;
        let first = candidates.into_iter().next();
        let key = first.as_ref().map(|first| first.key.clone());
        let leader = first.map(|first| Leader { value: first.value, token: first.created_lsn.get() });
        Ok(Term { leader, key, position })
    }

    /// Follows the leader.
    pub fn observe(&self) -> LeaderStream {
        let leaders = stream::unfold((self.clone(), None), |(election, mut last)| async move {
            let next = election.next_leader(&mut last).await;
            Some((next, (election, last)))
        });
        LeaderStream { leaders: leaders.boxed() }
    }

    /// Waits for a leader that differs from `last`.
    async fn next_leader(&self, last: &mut Option<Term>) -> Result<(Option<Leader>, Position), Error> {
        loop {
            if let Some(last) = last {
                self.queue.changed(last.key.clone(), last.position).await?;
            }
            let term = self.read().await?;
            let found = (term.leader.clone(), term.position);
            if last.replace(term).is_none_or(|before| before.leader != found.0) {
                return Ok(found);
            }
        }
    }
}

/// The leader and its key, as they were read at a position.
struct Term {
    leader: Option<Leader>,
    key: Option<Bytes>,
    position: Position,
}

/// The changes of the leader, as [`Election::observe`] reports them.
pub struct LeaderStream {
    leaders: BoxStream<'static, Result<(Option<Leader>, Position), Error>>,
}

impl LeaderStream {
    /// The first call returns the current leader. Each later one waits until the leader or its value differs; a leader
    /// that comes and goes in between is skipped. The stream continues after an error or a cancelled call.
    pub async fn next(&mut self) -> Result<Option<Leader>, ClientError> {
        Ok(self.next_with_position().await?.0)
    }

    /// Like [`LeaderStream::next`], with the position at which the leader was read.
    pub async fn next_with_position(&mut self) -> Result<(Option<Leader>, Position), Error> {
        self.leaders.next().await.expect("the stream has no end")
    }
}

impl Leadership {
    /// Changes the value that others see.
    ///
    /// # Errors
    /// [`ClientError::Aborted`] if the leadership is lost; otherwise as [`Client::txn`].
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        if self.try_proclaim(value.into()).await? {
            return Ok(());
        }
        let message = "not written: this candidate is no longer the leader; campaign again".to_owned();
        Err(ClientError::aborted(Reason::PreconditionFailed, "", message))
    }

    /// Like [`Leadership::proclaim`], but returns `false` if the leadership is lost.
    pub async fn try_proclaim(&self, value: Bytes) -> Result<bool, Error> {
        let txn = Txn::new().when(self.guard()).then(Step::put(self.key().clone(), value).keep_expiry());
        let is_leader = self.session().send(txn.into_write()?).await?.succeeded;
        if !is_leader {
            self.lease().abandon();
        }
        Ok(is_leader)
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
