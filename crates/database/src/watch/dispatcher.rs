//! The dispatcher: one task that decodes new WAL once for all watchers of a node, and wakes those that it concerns.
//!
//! It sends nothing and never waits for a watcher. It keeps the newest pages, and notes for each watcher the range of
//! the WAL in which changes wait for it. The task runs only while there are watchers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::{CancellationToken, DropGuard};
use understudy_api::error::RpcError;
use understudy_engine::Engine;
use understudy_store::KeySet;
use understudy_types::{Lsn, Position, WatchExt, run_blocking};

use super::earlier::EarlierPages;
use super::index::Index;
use super::page::{PAGE_BYTES, Page};
use super::{OPERATION, changes_error};
use crate::condition::{Condition, given_up};

/// The watchers get their progress in turns, each once in [`TURNS`] ticks, so that it does not delay commits in bursts.
const TICK: Duration = Duration::from_millis(100);
const TURNS: u64 = 10;
/// Decoding this much WAL from memory takes less time than waking a thread.
const INLINE_BYTES_MAX: u64 = 8 << 10;

pub(super) type WatcherId = u64;

/// Dropping the last handle ends the task.
pub(super) struct Dispatcher {
    shared: Arc<Shared>,
    pages_bytes_max: usize,
    _running: DropGuard,
}

struct Shared(Mutex<State>);

struct State {
    /// Or the reason why all watches have ended. Watchers hold no engine, so a slow one cannot keep its data open.
    engine: Result<Engine, RpcError>,
    /// All changes up to here are noted in `watchers`.
    dispatched: Position,
    /// Without gaps, up to `dispatched`.
    pages: VecDeque<Arc<Page>>,
    pages_bytes: usize,
    /// They take only the room that `pages` leave.
    earlier: EarlierPages,
    index: Index,
    watchers: BTreeMap<WatcherId, Slot>,
    /// These watchers are woken by the next page, whatever its keys.
    awaiting_page: BTreeSet<WatcherId>,
    next_id: WatcherId,
}

struct Slot {
    /// Outside of this range, nothing up to the dispatched position is left for the watcher.
    unread: Option<Unread>,
    is_progress_due: bool,
    waker: Option<Waker>,
}

#[derive(Clone, Copy)]
struct Unread {
    after: Position,
    until: Lsn,
}

impl Slot {
    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// What a watcher has to do next.
pub(super) enum Work {
    /// Nothing is left for the watcher up to this position.
    Progress(Position),
    /// The next changes are in `pages`, or in the WAL after `after` if there are no pages.
    Read { after: Position, pages: Vec<Arc<Page>> },
}

pub(super) enum Readiness {
    /// [`Subscription::work`] returns at once.
    HasWork,
    /// Nothing is left for the watcher up to the cut.
    AtCut,
    Waiting,
}

impl Dispatcher {
    /// Begins at the visible position, and keeps about `pages_bytes_max` of the newest pages.
    pub fn start(engine: Engine, condition: Condition, pages_bytes_max: usize) -> Arc<Self> {
        let shared = Arc::new(Shared(Mutex::new(State {
            dispatched: engine.visible().get(),
            engine: Ok(engine.clone()),
            pages: VecDeque::new(),
            pages_bytes: 0,
            earlier: EarlierPages::default(),
            index: Index::default(),
            watchers: BTreeMap::new(),
            awaiting_page: BTreeSet::new(),
            next_id: 0,
        })));
        let (unused, of_task) = (CancellationToken::new(), Arc::clone(&shared));
        tokio::spawn(unused.clone().run_until_cancelled_owned(async move {
            let error = tokio::select! {
                biased;
                error = condition.until_stopped(&engine) => error,
                error = of_task.tick(&engine, &condition) => error,
                error = of_task.follow(&engine, pages_bytes_max) => error,
            };
            of_task.end(error);
        }));
        Arc::new(Self { shared, pages_bytes_max, _running: unused.drop_guard() })
    }

    pub fn engine(&self) -> Result<Engine, RpcError> {
        self.shared.lock().engine.clone()
    }

    /// The changes after a position that the newest pages lack; `None` if there are none yet. Blocks on IO.
    pub fn earlier_page(&self, engine: &Engine, after: Position) -> Result<Option<Arc<Page>>, RpcError> {
        if let Some(page) = self.shared.lock().earlier.find(after.lsn) {
            return Ok(Some(page));
        }

        let changes = engine.changes(after.lsn, PAGE_BYTES).map_err(|error| changes_error(after, &error))?;
        let page = changes.map(|changes| Arc::new(Page::new(after.lsn, changes)));
        if let Some(page) = &page {
            let mut state = self.shared.lock();
            let room = self.pages_bytes_max.saturating_sub(state.pages_bytes);
            state.earlier.insert(Arc::clone(page));
            state.earlier.shrink_to(room);
        }
        Ok(page)
    }

    /// Adds a watcher that wants the changes after `after`.
    pub fn subscribe(self: Arc<Self>, ranges: Arc<KeySet>, after: Position) -> Subscription {
        let mut state = self.shared.lock();
        let id = state.next_id;
        state.next_id += 1;
        ranges.iter().for_each(|range| state.index.insert(id, range));
        let unread = Some(Unread { after, until: state.dispatched.lsn });
        state.watchers.insert(id, Slot { unread, is_progress_due: false, waker: None });
        drop(state);
        Subscription { dispatcher: self, id, ranges }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Dispatches the WAL as it becomes visible.
    async fn follow(self: &Arc<Self>, engine: &Engine, pages_bytes_max: usize) -> RpcError {
        let mut visible = engine.visible();
        loop {
            engine.note_reader();
            let dispatched = self.lock().dispatched;
            if visible.wait_for(|visible| visible.lsn > dispatched.lsn).await.is_err() {
                return given_up(OPERATION);
            }
            let is_quick = visible.get().lsn.saturating_since(dispatched.lsn) <= INLINE_BYTES_MAX
                && engine.wal().is_in_memory(dispatched.lsn);
            let (shared, engine) = (Arc::clone(self), engine.clone());
            let work = move || {
                let changes = engine.changes(dispatched.lsn, PAGE_BYTES)?;
                changes
                    .into_iter()
                    .for_each(|changes| shared.dispatch(Page::new(dispatched.lsn, changes), pages_bytes_max));
                Ok(())
            };
            let outcome = if is_quick { work() } else { run_blocking(work).await };
            if let Err(error) = outcome {
                return changes_error(dispatched, &error);
            }
        }
    }

    fn dispatch(&self, page: Page, pages_bytes_max: usize) {
        let page = Arc::new(page);
        let (keys, mut wakers) = (page.keys(), Vec::new());
        let mut guard = self.lock();
        let state = &mut *guard;
        state.index.find(&keys, |id| {
            let Some(slot) = state.watchers.get_mut(&id) else { return };
            let after = slot.unread.map_or(state.dispatched, |unread| unread.after);
            slot.unread = Some(Unread { after, until: page.end.lsn });
            wakers.extend(slot.waker.take());
        });
        for id in std::mem::take(&mut state.awaiting_page) {
            wakers.extend(state.watchers.get_mut(&id).and_then(|slot| slot.waker.take()));
        }
        state.dispatched = page.end;
        while state.pages_bytes + page.memory_bytes > pages_bytes_max
            && let Some(oldest) = state.pages.pop_front()
        {
            state.pages_bytes -= oldest.memory_bytes;
        }
        state.pages_bytes += page.memory_bytes;
        state.pages.push_back(Arc::clone(&page));
        state.earlier.shrink_to(pages_bytes_max.saturating_sub(state.pages_bytes));
        drop(guard);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Lets the watchers send progress while the node may serve them.
    async fn tick(&self, engine: &Engine, condition: &Condition) -> RpcError {
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + TICK, TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            for turn in 0..TURNS {
                ticks.tick().await;
                if let Err(error) = condition.check(engine) {
                    return error;
                }
                for (_, slot) in self.lock().watchers.iter_mut().filter(|(id, _)| *id % TURNS == turn) {
                    slot.is_progress_due = true;
                    slot.wake();
                }
            }
        }
    }

    fn end(&self, error: RpcError) {
        let mut state = self.lock();
        state.engine = Err(error);
        state.pages.clear();
        state.pages_bytes = 0;
        state.earlier.shrink_to(0);
        state.watchers.values_mut().for_each(Slot::wake);
    }
}

/// A watcher's place in the dispatcher.
pub(super) struct Subscription {
    pub dispatcher: Arc<Dispatcher>,
    id: WatcherId,
    pub ranges: Arc<KeySet>,
}

impl Subscription {
    /// Waits for work, given that all changes up to `done` have been taken. Without `may_read`, only for progress.
    pub async fn work(&self, done: Position, may_read: bool) -> Result<Work, RpcError> {
        let later = |other: Position| if other.lsn > done.lsn { other } else { done };
        poll_fn(|context| {
            let mut guard = self.dispatcher.shared.lock();
            let state = &mut *guard;
            state.engine.as_ref().map_err(RpcError::clone)?;
            let slot = state.watchers.get_mut(&self.id).expect("a slot lives as long as its subscription");
            slot.unread = slot.unread.filter(|unread| unread.until > done.lsn);
            if std::mem::take(&mut slot.is_progress_due) {
                let clear = slot.unread.map_or(state.dispatched, |unread| unread.after);
                return Poll::Ready(Ok(Work::Progress(later(clear))));
            }
            let Some(unread) = slot.unread.filter(|_| may_read) else {
                slot.waker = Some(context.waker().clone());
                return Poll::Pending;
            };
            let after = later(unread.after);
            Poll::Ready(Ok(Work::Read { after, pages: pages_of(&state.pages, after.lsn, unread.until) }))
        })
        .await
    }

    /// Tells what the watcher can do, given that all changes up to `done` have been taken. If it must wait, `waker` is
    /// woken when that may have changed. `cut` must be visible.
    pub fn readiness(&self, done: Lsn, cut: Option<Lsn>, waker: &Waker) -> Readiness {
        let mut guard = self.dispatcher.shared.lock();
        let state = &mut *guard;
        if state.engine.is_err() {
            return Readiness::HasWork;
        }
        let slot = state.watchers.get_mut(&self.id).expect("a slot lives as long as its subscription");
        slot.unread = slot.unread.filter(|unread| unread.until > done);
        let clear = slot.unread.map_or(state.dispatched, |unread| unread.after).lsn.max(done);
        if cut.is_some_and(|cut| clear >= cut) {
            return Readiness::AtCut;
        }
        if slot.is_progress_due || slot.unread.is_some() {
            return Readiness::HasWork;
        }
        slot.waker = Some(waker.clone());
        if cut.is_some() {
            state.awaiting_page.insert(self.id);
        }
        Readiness::Waiting
    }

    /// Notes that all changes up to `done` have been taken, so that later changes begin a range of their own.
    pub fn took(&self, done: Lsn) {
        if let Some(slot) = self.dispatcher.shared.lock().watchers.get_mut(&self.id) {
            slot.unread = slot.unread.filter(|unread| unread.until > done);
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.dispatcher.shared.lock();
        state.watchers.remove(&self.id);
        self.ranges.iter().for_each(|range| state.index.remove(self.id, range));
    }
}

/// The first pages of a range; none if its beginning is not kept any more.
fn pages_of(pages: &VecDeque<Arc<Page>>, after: Lsn, until: Lsn) -> Vec<Arc<Page>> {
    if pages.front().is_none_or(|oldest| oldest.after > after) {
        return Vec::new();
    }
    let mut bytes = 0;
    let is_wanted = |page: &&Arc<Page>| {
        let has_room = bytes < PAGE_BYTES;
        bytes += page.memory_bytes;
        has_room && page.after < until
    };
    pages.range(pages.partition_point(|page| page.end.lsn <= after)..).take_while(is_wanted).cloned().collect()
}
