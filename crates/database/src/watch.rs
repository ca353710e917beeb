//! Watches: the committed changes of some keys, in order, on any node.
//!
//! ```text
//! visible WAL -> dispatcher: decodes a page once, finds the watchers of its keys in the index, wakes them
//!                   -> the newest pages, shared and limited in size
//!                         -> a watcher takes its changes when its caller asks for them
//! older WAL   ------------------^ if the pages that it needs are gone
//! ```
//!
//! A watcher has no queue and no task. Between two calls it holds only its keys and its position, however far it is
//! behind. It reads the WAL itself until it reaches the kept pages again, and leaves what it has read to other late watchers.
//!
//! Every position that a watch reports is visible, and comes after all changes up to it. A failover takes none of them
//! back (INV-VISIBLE), so a new watch after that position continues on any node without a hole or a repeat. Where a
//! failover may lose data, the position is then refused as abandoned.

mod dispatcher;
mod earlier;
mod group;
mod index;
mod page;
mod quiet;

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{ChangesError, Engine, Item};
use understudy_rules::access::{Caller, KeyUse, Need};
use understudy_store::{KeyRange, KeySet};
use understudy_types::limits::{self, WATCH_KEY_BYTES_PER_SLOT, WATCH_KEYS_MAX, WATCHES_MAX};
use understudy_types::{Lsn, Position};
use understudy_wal::Op;

use crate::Database;
use crate::access::{Reader, RequestTarget, keys_of};
use crate::activity::{WatchGuard, note_watch};
use crate::condition::Condition;
use crate::memory::MemoryReservation;
use crate::quotas::paced_bytes;
use crate::reads::threads::{StoreThreads, Turn, read_error};
use crate::reads::{Consistency, ReadParts};
use dispatcher::{Dispatcher, Subscription, Work};
pub use group::{WatchGroup, WatchStep};
use page::{Batch, PAGE_BYTES, Page};

const OPERATION: &str = "the watch";
/// What a range needs in the index and in its watcher, besides its keys.
const RANGE_BYTES: usize = 256;
/// A batch with more previous entries is read on a thread that may block, even if they are in the caches.
const CACHED_READS_MAX: usize = 16;
/// Progress is never rarer than this much WAL, so that every node still has the WAL after the position that the client knows.
const PROGRESS_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, Clone, Default)]
pub struct WatchRequest {
    /// They may overlap.
    pub ranges: Vec<KeyRange>,
    /// `None` to begin at the visible position of this node.
    pub after: Option<Position>,
    pub with_previous: bool,
}

#[derive(Debug, Clone)]
pub enum Event {
    /// All changes up to this position have been returned.
    Progress(Position),
    /// The changes of one commit: at least one, and each key once.
    Commit { position: Position, time_us: i64, changes: Vec<Change> },
}

impl Event {
    pub fn position(&self) -> Position {
        let (Self::Progress(position) | Self::Commit { position, .. }) = self;
        *position
    }
}

#[derive(Debug, Clone)]
pub struct Change {
    pub op: Op,
    pub previous: Previous,
}

/// What a key had before a commit.
#[derive(Debug, Clone)]
pub enum Previous {
    /// It was not asked for, or the key did not exist.
    None,
    Entry(Box<Item>),
    /// The previous entries of the commit have reached their limit.
    Omitted,
}

/// The watches of one node.
pub(crate) struct Watches {
    slots: Arc<Semaphore>,
    condition: Condition,
    dispatcher: Mutex<Weak<Dispatcher>>,
    pages_bytes_max: usize,
    /// Apart from those of reads, which would otherwise wait behind thousands of watchers.
    disk_reads: StoreThreads,
}

impl Watches {
    pub(crate) fn new(parts: ReadParts) -> Self {
        Self {
            slots: Arc::new(Semaphore::new(WATCHES_MAX)),
            dispatcher: Mutex::default(),
            pages_bytes_max: parts.memory.wal_ring_bytes,
            disk_reads: StoreThreads::new(parts.memory.store_reads.div_ceil(4).max(2)),
            condition: Condition::new(OPERATION, parts),
        }
    }

    fn slot(&self, ranges: &KeySet) -> Result<OwnedSemaphorePermit, RpcError> {
        let bytes = RANGE_BYTES * ranges.iter().len() + ranges.key_bytes();
        let count = u32::try_from(1 + bytes / WATCH_KEY_BYTES_PER_SLOT).unwrap_or(u32::MAX);
        Arc::clone(&self.slots).try_acquire_many_owned(count).map_err(|_| RpcError::too_many_watchers(WATCHES_MAX))
    }

    /// The running dispatcher, or a new one. A node opens an engine only after the last one has shut down, so a
    /// dispatcher that passes the check belongs to `engine` if that passes it afterwards.
    fn dispatcher(&self, engine: &Engine) -> Result<Arc<Dispatcher>, RpcError> {
        let mut present = self.dispatcher.lock();
        let is_running =
            |dispatcher: &Arc<Dispatcher>| dispatcher.engine().is_ok_and(|its| self.condition.check(&its).is_ok());
        let running = present.upgrade().filter(is_running);
        self.condition.check(engine)?;
        let dispatcher =
            running.unwrap_or_else(|| Dispatcher::start(engine.clone(), self.condition.clone(), self.pages_bytes_max));
        *present = Arc::downgrade(&dispatcher);
        Ok(dispatcher)
    }
}

impl Database {
    /// Begins a watch. If its position is not visible on this node yet, waits for it until `deadline`.
    pub async fn watch(&self, caller: &Caller, request: WatchRequest, deadline: Instant) -> Result<Watch, RpcError> {
        let WatchRequest { ranges, after, with_previous } = request;
        let access_revision = self.guard.access_revision();

        check_request(&ranges)?;
        let keys: Vec<KeyUse<'_>> = ranges.iter().map(keys_of).collect();
        self.guard.admit(caller, OPERATION, Need::Keys(&keys), RequestTarget::AnyNode, 0)?;
        let ranges = Arc::new(KeySet::new(&ranges));
        let slot = self.watches.slot(&ranges)?;
        let consistency = after.map_or(Consistency::Eventual { max_staleness_ms: None }, Consistency::At);
        let point = self.reads.point(OPERATION, &consistency, deadline).await?;
        let position = point.position;
        point.engine.check_changes_kept(position.lsn).map_err(|error| changes_error(position, &error))?;
        Ok(Watch {
            subscription: self.watches.dispatcher(&point.engine)?.subscribe(ranges, position),
            position,
            has_begun: false,
            progress_interval: Duration::ZERO,
            with_previous,
            reader: Reader { guard: self.guard.clone(), caller: caller.clone() },
            access_revision,
            disk_reads: self.watches.disk_reads.clone(),
            reservation: MemoryReservation::default(),
            _slot: slot,
            _listed: note_watch(),
        })
    }
}

fn check_request(ranges: &[KeyRange]) -> Result<(), RpcError> {
    if ranges.is_empty() {
        return Err(RpcError::invalid_argument("the watch has no keys; give a key, a prefix or a range"));
    }
    limits::at_most(OPERATION, ranges.len(), WATCH_KEYS_MAX, "keys, prefixes and ranges")?;
    Ok(())
}

/// An open watch. Dropping it ends it.
pub struct Watch {
    subscription: Subscription,
    /// All changes up to here have been returned.
    position: Position,
    has_begun: bool,
    progress_interval: Duration,
    with_previous: bool,
    reader: Reader,
    /// The revision of the users and roles that last allowed this watch.
    access_revision: u64,
    disk_reads: StoreThreads,
    reservation: MemoryReservation,
    _slot: OwnedSemaphorePermit,
    _listed: Option<WatchGuard>,
}

impl Watch {
    /// Lets each batch wait for its memory, which the caller then takes from `reservation`.
    pub fn within(self, reservation: MemoryReservation) -> Self {
        Self { reservation, ..self }
    }

    /// Makes progress rarer than once a second.
    pub fn with_progress_after(self, progress_interval: Duration) -> Self {
        Self { progress_interval, ..self }
    }

    /// Waits for the next events: at least one. The first event is progress with the position at which the watch
    /// begins, and further progress comes about once a second. After an error the watch is over.
    ///
    /// Dropping the future loses no change. It must not be left pending, because it may hold a turn to read the disk.
    pub async fn next(&mut self) -> Result<Vec<Event>, RpcError> {
        if !std::mem::replace(&mut self.has_begun, true) {
            return Ok(vec![Event::Progress(self.position)]);
        }
        let reported = self.position;
        let due = Instant::now() + self.progress_interval;
        loop {
            let events = self.take(None).await?;
            let is_early = matches!(events[..], [Event::Progress(_)])
                && Instant::now() < due
                && self.position.timeline == reported.timeline
                && self.position.lsn.saturating_since(reported.lsn) < PROGRESS_BYTES_MAX;
            if !events.is_empty() && !is_early {
                return Ok(events);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Waits for work and does one part of it, which may bring no events. Events after `cut` are left for a later call.
    async fn take(&mut self, cut: Option<Position>) -> Result<Vec<Event>, RpcError> {
        let Batch { mut events, mut position, .. } = self.next_batch().await?;
        if let Some(cut) = cut.filter(|cut| cut.lsn < position.lsn) {
            events.retain(|event| event.position().lsn <= cut.lsn);
            position = cut;
        }
        if !events.is_empty() {
            self.check_access()?;
        }
        self.position = position;
        self.subscription.took(position.lsn);
        Ok(events)
    }

    async fn next_batch(&self) -> Result<Batch, RpcError> {
        // A user who is at the limit of bytes still gets progress.
        let paced = self.reader.pace().now_or_never();
        let work = match paced {
            Some(_) => self.subscription.work(self.position, true).await?,
            None => tokio::select! {
                biased;
                progress = self.subscription.work(self.position, false) => progress?,
                _ = self.reader.pace() => return Ok(Batch::new(self.position, 0)),
            },
        };
        let (after, pages) = match work {
            Work::Progress(position) => return Ok(Batch::progress(position)),
            Work::Read { after, pages } => (after, pages),
        };
        let quota = paced.flatten();
        let bytes_max = paced_bytes(quota.as_ref(), PAGE_BYTES);
        // Watchers that wait for memory or for the disk do not keep pages beyond the limit of the dispatcher.
        let pages: Vec<Weak<Page>> = pages.into_iter().map(|page| Arc::downgrade(&page)).collect();
        let batch = self.reservation.read(|| self.read(after, bytes_max, &pages), Batch::memory_bytes).await?;
        if let Some(quota) = quota {
            quota.charge(batch.bytes);
        }
        Ok(batch)
    }

    /// Fills a batch from `pages`, or from the WAL if there are none.
    async fn read(&self, after: Position, bytes_max: usize, pages: &[Weak<Page>]) -> Result<Batch, RpcError> {
        if let Some(batch) = self.read_cached(Batch::new(after, bytes_max), pages) {
            return Ok(batch);
        }
        let with_previous = self.with_previous;
        let (dispatcher, ranges) = (Arc::clone(&self.subscription.dispatcher), Arc::clone(&self.subscription.ranges));
        let pages = pages.to_vec();
        let read = move || {
            let engine = dispatcher.engine()?;
            let mut pages: Vec<Arc<Page>> = pages.iter().map_while(Weak::upgrade).collect();
            if pages.is_empty() {
                pages.extend(dispatcher.earlier_page(&engine, after)?);
            }
            let previous = with_previous.then_some(|key: &[u8], at: Lsn| engine.get(key, at));
            let batch = Batch::new(after, bytes_max).fill(pages.iter().map(|page| &**page), &ranges, previous);
            batch.map_err(|error| read_error("a watch with previous values", after, &error))
        };
        self.disk_reads.run(Turn::SERVER, OPERATION, after, move || Ok(read())).await?
    }

    /// `None` if the pages are gone, or the previous entries are many or not in the caches. Reading a few takes less time than
    /// waking a thread.
    fn read_cached(&self, batch: Batch, pages: &[Weak<Page>]) -> Option<Batch> {
        let pages: Vec<Arc<Page>> = pages.iter().map_while(Weak::upgrade).collect();
        if pages.is_empty() {
            return None;
        }

        let Subscription { dispatcher, ranges, .. } = &self.subscription;
        let mut reads_left = CACHED_READS_MAX;
        let previous = self.with_previous.then_some(|key: &[u8], at: Lsn| -> Result<Option<Item>, ()> {
            reads_left = reads_left.checked_sub(1).ok_or(())?;
            dispatcher.engine().ok().and_then(|engine| engine.get_cached(key, at)).ok_or(())
        });
        batch.fill(pages.iter().map(|page| &**page), ranges, previous).ok()
    }

    /// Runs before anything is returned, so at least once a second. Waiting for changes of the view instead would wake
    /// every watcher at each heartbeat.
    fn check_access(&mut self) -> Result<(), RpcError> {
        let revision = self.reader.guard.access_revision();
        if revision != self.access_revision {
            let keys: Vec<KeyUse<'_>> = self.subscription.ranges.iter().map(keys_of).collect();
            self.reader.guard.authorize(
                &self.reader.caller,
                "the rest of the watch",
                Need::Keys(&keys),
                RequestTarget::AnyNode,
            )?;
            self.access_revision = revision;
        }
        Ok(())
    }
}

fn changes_error(after: Position, error: &ChangesError) -> RpcError {
    match error {
        ChangesError::Removed { first } => RpcError::changes_removed(after, *first),
        ChangesError::Wal(_) | ChangesError::Decode(_) => {
            RpcError::internal(format!("the watch cannot continue after {after}: {error}; ask another node"))
        }
    }
}

#[cfg(test)]
mod tests;
