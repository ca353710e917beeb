//! The stream of a slot's consumer.
//!
//! One task for each stream reads the visible WAL, and is at most one message ahead of the consumer. The task, not the
//! consumer, has the engine and the slot. It gives both up as soon as the stream must end, however slowly the consumer
//! reads.

use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{ChangesError, Engine, Slot, SlotAction, SlotChanges, SlotCommit};
use understudy_member::view::{NodeView, until_denied};
use understudy_rules::access::{Caller, Need};
use understudy_store::KeySet;
use understudy_types::{Lsn, Position, ReplicationName, SystemId, TimelineId, WatchExt};

use super::consumers::Hold;
use super::rights::{Rights, key_uses, owner_for};
use super::{ConsumerId, Primary, SlotAddress, bytes_of, never_written, usable_slot};
use crate::Database;
use crate::access::{Reader, RequestTarget};
use crate::condition::Condition;
use crate::quotas::{Quota, paced_bytes};
use crate::reads::threads::{StoreThreads, Turn};

pub(super) const OPERATION: &str = "the stream of a slot";
/// The WAL of one message, unless a single commit is larger.
const READ_BYTES: usize = 256 << 10;
/// After a read that has reached the end, commits gather for this long. A busy primary then sends few, large messages.
const READ_PAUSE: Duration = Duration::from_millis(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Progress past the commits of other keys comes sooner, because a client may wait until a subscriber has reached them.
const MOVED_PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A consumer that takes no message for this long loses the slot. A large message that is on its way still arrives, and the
/// consumer continues after it.
pub(super) const STALL_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMessage {
    /// Every commit up to here has been sent.
    pub position: Position,
    pub commits: Vec<SlotCommit>,
    /// The newest visible position.
    pub newest: Position,
}

type Queued = Result<SlotMessage, RpcError>;

/// The first message has no commits, and tells where the stream begins. The last item is an error. Dropping the stream
/// frees the slot.
pub struct SlotStream {
    /// As it was at the beginning.
    pub slot: Slot,
    first: Option<SlotMessage>,
    queued: Arc<Mutex<mpsc::Receiver<Queued>>>,
}

impl Stream for SlotStream {
    type Item = Queued;

    fn poll_next(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Queued>> {
        match self.first.take() {
            Some(first) => Poll::Ready(Some(Ok(first))),
            None => self.queued.lock().poll_recv(context),
        }
    }
}

impl Database {
    /// Makes `consumer` the consumer of a slot, from `after` or else from the confirmed position.
    pub async fn consume_slot(
        &self,
        caller: &Caller,
        address: &SlotAddress,
        consumer: ConsumerId,
        after: Option<Position>,
        deadline: Instant,
    ) -> Result<SlotStream, RpcError> {
        let rights = Rights::of(&self.view(), caller);
        self.guard.admit(caller, OPERATION, rights.need(), RequestTarget::Primary, 0)?;
        let Primary { engine, timeline, .. } =
            self.confirmed_primary(OPERATION, address.cluster, after, deadline).await?;
        let name = &address.name;
        let turn = self.slots.consumers.turn(OPERATION, name, timeline, deadline).await?;
        rights.check_owner(caller, OPERATION, &engine, name)?;
        turn.check_free_for(Some(&consumer))?;
        // This writes nothing. It waits for the commits of earlier calls that gave up their turn at their deadline.
        let stay = SlotAction::Advance { position: Position::default(), is_lazy: true };
        self.change_slot(OPERATION, name, stay, None, deadline).await?;
        rights.check_owner(caller, OPERATION, &engine, name)?;
        let slot = usable_slot(&engine, name)?;
        rights.check_keys(&self.guard, caller, OPERATION, &slot)?;
        let position = after.unwrap_or(slot.confirmed);
        if position.lsn < slot.confirmed.lsn {
            return Err(too_old(name, position, slot.confirmed.lsn));
        }

        // Only while access control is off does an ordinary user get here with a slot that is not its own.
        let owner = owner_for(&self.view(), caller, &slot).filter(|it| slot.owner.as_ref().is_none_or(|own| own == it));
        if let (Some(owner), None) = (&owner, &slot.owner) {
            self.change_slot(OPERATION, name, SlotAction::Adopt(owner.clone()), None, deadline).await?;
        }
        // The stream of the owner goes on when access control is turned on.
        let rights = owner.map_or(rights, Rights::Own);

        let source = Source {
            engine,
            timeline,
            name: name.clone(),
            keys: slot.keys.clone().map(Arc::new),
            subscriber: slot.subscriber,
            rights,
            reader: Reader { guard: self.guard.clone(), caller: caller.clone() },
            view: self.slots.parts.view.clone(),
            condition: self.slots.condition.clone(),
            disk_reads: self.slots.disk_reads.clone(),
        };
        if let Some(after) = after {
            source.check_subscriber_has_seen(after).await?;
        }
        let first = SlotMessage { position, commits: Vec::new(), newest: source.engine.visible().get() };
        let holder = match caller {
            // "Nobody" would read as a slot without a consumer.
            Caller::Client(from) if from.name().is_none() => format!("a client at {}", from.address),
            Caller::Client(_) | Caller::Server => caller.to_string(),
        };
        let (hold, ended) = turn.hold(consumer, holder);
        let (messages, queued) = mpsc::channel(1);
        let queued = Arc::new(Mutex::new(queued));
        tokio::spawn(source.run(position, hold, ended, Output { messages, queued: Arc::downgrade(&queued) }));
        Ok(SlotStream { slot, first: Some(first), queued })
    }
}

struct Output {
    messages: mpsc::Sender<Queued>,
    queued: Weak<Mutex<mpsc::Receiver<Queued>>>,
}

impl Output {
    /// The error takes the place of a queued message, so that ended streams keep no commits in memory.
    fn end(self, error: RpcError) {
        let Some(queued) = self.queued.upgrade() else { return };
        drop(queued.lock().try_recv());
        drop(self.messages.try_send(Err(error)));
    }
}

struct Source {
    engine: Engine,
    timeline: TimelineId,
    name: ReplicationName,
    /// `None` for a physical slot.
    keys: Option<Arc<KeySet>>,
    subscriber: Option<SystemId>,
    rights: Rights,
    reader: Reader,
    view: watch::Receiver<Arc<NodeView>>,
    condition: Condition,
    disk_reads: StoreThreads,
}

struct Cursor {
    position: Position,
    next_read: Option<Instant>,
}

impl Source {
    async fn run(self, position: Position, hold: Hold, ended: oneshot::Receiver<RpcError>, output: Output) {
        let error = tokio::select! {
            biased;
            () = output.messages.closed() => return,
            error = self.until_denied() => error,
            error = self.condition.until_stopped(&self.engine) => error,
            error = ended => error.unwrap_or_else(|_| RpcError::not_ready(OPERATION, "it has taken the slot back")),
            error = self.until_unusable() => error,
            error = self.send(position, &output.messages) => error,
        };
        tracing::debug!(slot = %self.name, %error, "the stream of a slot ends");
        // The slot is free before the consumer learns of the end.
        drop((self, hold));
        output.end(error);
    }

    async fn until_denied(&self) -> RpcError {
        let keys = key_uses(self.keys.as_deref());
        let need = if self.rights.owner().is_some() { Need::Keys(&keys) } else { Need::Replication };
        until_denied(self.view.clone(), &self.reader.caller, OPERATION, need).await
    }

    async fn until_unusable(&self) -> RpcError {
        loop {
            sleep(CHECK_INTERVAL).await;
            if let Err(error) = self.check_usable() {
                return error;
            }
        }
    }

    fn check_usable(&self) -> Result<(), RpcError> {
        if self.engine.primary_timeline() != Some(self.timeline) {
            return Err(self.view.get().refusal(OPERATION));
        }
        self.condition.check(&self.engine)?;
        usable_slot(&self.engine, &self.name).map(drop)
    }

    async fn send(&self, position: Position, messages: &mpsc::Sender<Queued>) -> RpcError {
        let mut cursor = Cursor { position, next_read: None };
        while let Ok(Ok(room)) = timeout(STALL_MAX, messages.reserve()).await {
            match self.next_commits(&mut cursor).await {
                Ok(commits) => {
                    room.send(Ok(SlotMessage {
                        position: cursor.position,
                        commits,
                        newest: self.engine.visible().get(),
                    }));
                }
                Err(error) => return error,
            }
        }
        RpcError::not_ready(OPERATION, &format!("its consumer has taken no message for {} s", STALL_MAX.as_secs()))
    }

    /// Returns no commits when progress is due.
    async fn next_commits(&self, cursor: &mut Cursor) -> Result<Vec<SlotCommit>, RpcError> {
        let Some(keys) = &self.keys else {
            sleep(PROGRESS_INTERVAL).await;
            cursor.position = self.engine.visible().get();
            return Ok(Vec::new());
        };
        let (began, mut interval) = (Instant::now(), PROGRESS_INTERVAL);
        loop {
            let quota = tokio::select! {
                biased;
                () = sleep_until(began + interval) => return Ok(Vec::new()),
                quota = self.until_readable(cursor) => quota,
            };
            let bytes_max = paced_bytes(quota.as_ref(), READ_BYTES);
            let visible = self.engine.visible().get();
            let Some(SlotChanges { commits, end, .. }) = self.read(keys, cursor.position, bytes_max).await? else {
                continue;
            };
            *cursor =
                Cursor { position: end, next_read: (end.lsn >= visible.lsn).then(|| Instant::now() + READ_PAUSE) };
            if !commits.is_empty() {
                quota
                    .iter()
                    .for_each(|quota| quota.charge(commits.iter().map(|commit| bytes_of(&commit.changes)).sum()));
                return Ok(commits);
            }
            interval = MOVED_PROGRESS_INTERVAL;
        }
    }

    async fn until_readable(&self, cursor: &Cursor) -> Option<Quota> {
        if let Some(next_read) = cursor.next_read {
            sleep_until(next_read).await;
        }
        // This cannot fail: the sender lives as long as the engine.
        drop(self.engine.visible().wait_for(|visible| visible.lsn > cursor.position.lsn).await);
        self.reader.pace().await
    }

    async fn read(
        &self,
        keys: &Arc<KeySet>,
        after: Position,
        bytes_max: usize,
    ) -> Result<Option<SlotChanges>, RpcError> {
        let (engine, keys, subscriber) = (self.engine.clone(), Arc::clone(keys), self.subscriber);
        let read = move || Ok(engine.slot_changes(&keys, subscriber, after.lsn, bytes_max));
        self.disk_reads.run(Turn::SERVER, OPERATION, after, read).await?.map_err(|error| match error {
            // The slot is not lost if its consumer has confirmed more than it has read.
            ChangesError::Removed { first } => {
                self.check_usable().err().unwrap_or_else(|| too_old(&self.name, after, first))
            }
            ChangesError::Wal(_) | ChangesError::Decode(_) => {
                RpcError::internal(format!("slot {} cannot continue after {after}: {error}", self.name))
            }
        })
    }

    /// A subscriber continues only at positions that it got from this cluster, and those are ends of records.
    async fn check_subscriber_has_seen(&self, after: Position) -> Result<(), RpcError> {
        let Some(keys) = self.keys.as_ref().filter(|_| self.subscriber.is_some()) else { return Ok(()) };
        if self.read(keys, after, 1).await?.is_some_and(|changes| changes.start < after.lsn) {
            return Err(never_written(OPERATION, after, "no record of its WAL ends there"));
        }
        Ok(())
    }
}

fn too_old(name: &ReplicationName, position: Position, first: Lsn) -> RpcError {
    let message = format!(
        "cannot continue after position {position}: slot {name} has been advanced to {first} or further; copy the data \
         again, or omit the position to skip what lies between"
    );
    RpcError::new(Reason::PositionTooOld, message).at(position).with("horizon_lsn", first.get())
}
