//! The handle of an engine: opening, and the inputs from the rest of the node. Commits are in `submit`, reads in `read`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;
use understudy_store::Store;
use understudy_types::{Lsn, Position, TimelineHistory, TimelineId, WatchExt};
use understudy_wal::{Files, Recovery, Wal, WalConfig};

use crate::apply::applier::Applier;
use crate::apply::checkpointer::Checkpointer;
use crate::apply::gc::ages::Ages;
use crate::apply::hold::{self, Hold};
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::error::{
    BeginTimelineError, EngineFailure, OpenError, OpenPrimaryError, ReceiveError, RejoinError, RoleError, SealError,
    StopError,
};
use crate::logical::catalog::Catalog;
use crate::observe::{Mark, Observer, TxnStats};
use crate::open_timeline::OpenTimeline;
use crate::roles::{self, RejoinOutcome, Role};
use crate::shared::Shared;
use crate::threads;
use crate::txn::locks::PreparedSummary;
use crate::write::commit::UnknownReason;
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::pending::PendingCommits;

/// The database of one node. Clones share one engine. Dropping the last clone ends the threads without a flush, as a
/// crash does; [`Engine::stop`] shuts down cleanly.
#[derive(Clone)]
pub struct Engine {
    owner: Arc<Owner>,
}

/// Ends the threads when the last handle is dropped. The threads hold only [`Shared`], so they do not keep it alive.
struct Owner {
    shared: Arc<Shared>,
    applier: Mutex<Option<JoinHandle<()>>>,
    checkpointer: Mutex<Option<JoinHandle<()>>>,
}

impl Owner {
    fn join_threads(&self) {
        self.shared.stopping.send_replace(true);
        for thread in [&self.applier, &self.checkpointer] {
            threads::join(thread.lock().take());
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        drop(roles::end_role(&self.shared, UnknownReason::Stopping));
        self.join_threads();
    }
}

impl std::fmt::Debug for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine")
            .field("role", &self.role())
            .field("visible", &self.shared().visible_now())
            .field("wal", &self.shared().wal)
            .finish_non_exhaustive()
    }
}

impl Engine {
    /// Recovers the WAL and opens the engine as a standby without an upstream. The safe LSN starts at the store's
    /// applied position, so nothing more is applied until [`Engine::advance_safe`] is called. Blocks on IO.
    pub fn open(
        config: EngineConfig,
        files: Arc<dyn Files>,
        store: Arc<dyn Store>,
        clock: Arc<dyn Clock>,
    ) -> Result<Engine, OpenError> {
        let wal_config = WalConfig {
            ring_bytes_max: config.ring_bytes_max,
            ..WalConfig::new(config.wal_dir(), config.system_id, config.segment_size)
        };
        let durable = store.durable_applied()?.lsn;
        let (wal, recovery) = Wal::open(Arc::clone(&files), wal_config, durable)?;
        let visible = check_store(store.applied(), &recovery, config.segment_size.log_start())?;
        let catalog = Catalog::read(
            &mut TxnOverlay::new(&mut *store.snapshot(visible.lsn), &PendingCommits::default(), &|| false),
            &config,
        );
        let catalog = catalog.map_err(OverlayError::into_store_error)?;
        let ages = Ages::new(files, clock.monotonic());
        let shared = Arc::new(Shared::new(config, wal, store, clock, visible, catalog, ages));
        shared.ages.load(&shared);
        let applier = Applier::new(Arc::clone(&shared))
            .map_err(|source| EngineFailure::Thread { name: "applier", source: Arc::new(source) })?;
        let thread = threads::spawn(&shared, "applier", move || applier.run())?;
        let owner = Owner { shared, applier: Mutex::new(Some(thread)), checkpointer: Mutex::new(None) };
        // If a later step fails, dropping `engine` ends the applier thread.
        let engine = Engine { owner: Arc::new(owner) };
        engine.start_checkpointer(durable)?;
        Ok(engine)
    }

    fn start_checkpointer(&self, durable: Lsn) -> Result<(), EngineFailure> {
        let shared = self.shared();
        let checkpointer = Checkpointer::new(Arc::clone(shared), durable)
            .map_err(|source| EngineFailure::Thread { name: "checkpointer", source: Arc::new(source) })?;
        let thread = threads::spawn(shared, "checkpointer", move || checkpointer.run())?;
        *self.owner.checkpointer.lock() = Some(thread);
        Ok(())
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.owner.shared
    }

    /// The WAL, for reading and watching. Only the engine appends to it.
    pub fn wal(&self) -> &Wal {
        &self.shared().wal
    }

    /// The store, for reading. Only the engine writes to it.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.shared().store
    }

    /// The applied position: commits up to here are visible to reads.
    pub fn visible(&self) -> watch::Receiver<Position> {
        self.shared().visible.subscribe()
    }

    /// The safe LSN: no failover takes back anything up to here. It decreases only when the role changes.
    pub fn safe(&self) -> watch::Receiver<Lsn> {
        self.shared().safe.subscribe()
    }

    /// How long the applier has had safe WAL to apply without finishing a batch; zero if it has none. Never blocks.
    pub fn applier_stalled_for(&self) -> Duration {
        self.shared().applier_stalled_for()
    }

    /// The oldest LSN that this node can read at.
    pub fn horizon(&self) -> watch::Receiver<Lsn> {
        self.shared().horizon.subscribe()
    }

    /// The slots and subscriptions. They include every commit that is visible.
    pub fn catalog(&self) -> watch::Receiver<Arc<Catalog>> {
        self.shared().catalog.subscribe()
    }

    /// Sets how long old versions can be read (default 5 minutes). Only the primary uses this setting; the standbys
    /// follow it through the WAL.
    pub fn set_history_retention(&self, retention: Duration) {
        self.shared().history_retention.set_history(retention);
    }

    /// Keeps what a read at `at` sees until the hold is dropped, and for the retention time after that. The primary
    /// must learn of it: see [`Engine::set_history_needed`]. `None` if some of it may be gone already.
    pub fn hold_history(&self, at: Lsn) -> Option<Hold> {
        let is_there = at >= self.store().horizon().versions_below;
        is_there.then(|| Hold::new(&self.shared().history_holds, "a scan".into(), at))
    }

    /// The lowest position of all holds of history on this node; `None` without holds.
    pub fn held_history(&self) -> Option<Lsn> {
        self.shared().history_holds.with(hold::lowest)
    }

    /// Sets the lowest positions at which this node and the standbys are reading; `None` if there is none. The primary
    /// keeps history from there on: for its own reads at most for a day.
    pub fn set_history_needed(&self, here: Option<Lsn>, by_standbys: Option<Lsn>) {
        self.shared().history_retention.set_needed(here, by_standbys);
    }

    /// Sets how long history is kept for reads on standbys at most (default 1 day).
    pub fn set_max_standby_delay(&self, delay: Duration) {
        self.shared().history_retention.set_standby_delay(delay);
    }

    /// Sets how long a request id is remembered, so that a repeated commit takes effect only once (default 1 hour).
    pub fn set_request_id_retention(&self, retention: Duration) {
        self.shared().history_retention.set_request_ids(retention);
    }

    /// A fenced primary refuses all writes as if it were none, and lets nothing expire. It still writes markers, and no commit
    /// follows a marker that was queued after this call (INV-REPLACED).
    pub fn set_fenced(&self, is_fenced: bool) {
        if self.shared().fenced.swap(is_fenced, Ordering::SeqCst) != is_fenced {
            self.shared().locks_released.send_replace(());
        }
    }

    /// Whether commits that were taken before a fence or a pause may still be on their way into the WAL.
    pub fn is_appending(&self) -> bool {
        self.shared().open_timeline().is_some_and(|open_timeline| open_timeline.queue.is_batch_running())
    }

    /// Changes when a request that has met a lock may get another answer: a prepared transaction was finished, or the
    /// role has changed.
    pub fn locks_released(&self) -> watch::Receiver<()> {
        self.shared().locks_released.subscribe()
    }

    pub fn txn_stats(&self) -> TxnStats {
        *self.shared().stats.lock()
    }

    /// `None` if this node is not the primary. Never blocks.
    pub fn prepared_summary(&self) -> Option<PreparedSummary> {
        self.shared().open_timeline().map(|open_timeline| open_timeline.prepared.lock().clone())
    }

    /// The first fatal error; `None` while there is none. After it the process must exit.
    pub fn failure(&self) -> watch::Receiver<Option<Arc<EngineFailure>>> {
        self.shared().failure.subscribe()
    }

    /// Registers the observer of commits. Only the first call has an effect.
    pub fn observe(&self, observer: Arc<dyn Observer>) {
        self.shared().observe(observer);
    }

    /// Passes on to the observer which commits of the WAL received next are traced.
    pub fn mark(&self, marks: &[Mark]) {
        if let Some(observer) = self.shared().observer() {
            observer.marked(marks);
        }
    }

    /// The current role. Never blocks: during a role change this is still the previous role.
    pub fn role(&self) -> Role {
        self.shared().role_now()
    }

    /// The timeline that this node has open for writes; `None` if it is not the primary.
    pub fn primary_timeline(&self) -> Option<TimelineId> {
        self.shared()
            .open_timeline()
            .filter(|open_timeline| open_timeline.closed().is_none())
            .map(|open_timeline| open_timeline.timeline)
    }

    /// Raises the safe LSN. On the primary it is the result of the sync rule. On a standby it comes from the upstream
    /// and may lie beyond the end of the received WAL. A lower LSN is ignored; a sealed node ignores every LSN.
    pub fn advance_safe(&self, lsn: Lsn) {
        self.shared().advance_safe(lsn);
    }

    /// Applies the whole WAL of data that leaves its cluster, and returns its end. Blocks.
    pub fn apply_all(&self) -> Result<Position, EngineFailure> {
        let end = self.wal().end();
        self.advance_safe(end.lsn);
        self.shared().wait_visible(end.lsn).map(|()| end)
    }

    /// Sets until when a majority of voters confirms this primary, in [`Clock::boot_time`]; `None`, the initial value,
    /// means unconfirmed. Without a valid confirmation, no commit is acknowledged at any level.
    pub fn set_confirmed_until(&self, until: Option<Duration>) {
        self.shared().confirmed_until.send_replace(until);
    }

    /// Appends WAL from an upstream after checking every record of it, and returns the new end of the WAL. Does not
    /// wait for IO. Works on a standby, and on a sealed node up to the limit set by [`Engine::allow_fetch`]. After an
    /// error nothing is appended.
    pub fn receive(&self, start: Lsn, bytes: Bytes) -> Result<Lsn, ReceiveError> {
        roles::receive(self.shared(), start, bytes)
    }

    /// Switches to the latest timeline of `history`, which must begin at the end of the WAL. Works on the same nodes as
    /// [`Engine::receive`]. Blocks on IO; may be repeated.
    pub fn begin_timeline(&self, history: &TimelineHistory) -> Result<(), BeginTimelineError> {
        roles::begin_timeline(self.shared(), history)
    }

    /// Lets a sealed node receive WAL up to `until`, so that the winner of an election can fetch what it lacks. The
    /// next seal revokes this.
    pub fn allow_fetch(&self, until: Lsn) -> Result<(), RoleError> {
        roles::allow_fetch(self.shared(), until)
    }

    /// Opens the latest timeline of `history` at the end of the WAL and starts to accept commits. Blocks on IO.
    ///
    /// `safe_lsn` is the highest position that may have been acknowledged (F in the election rules). Everything up to
    /// it is visible when this returns; the WAL between it and the start of the timeline stays pending. After an error
    /// the timeline may exist in the WAL already, and then it cannot be opened again.
    pub fn open_primary(&self, history: &TimelineHistory, safe_lsn: Lsn) -> Result<(), OpenPrimaryError> {
        roles::open_primary(self.shared(), history, safe_lsn)
    }

    /// Queues new commits instead of writing them, until the result is dropped. If the node is sealed meanwhile, the queued
    /// commits end as not written. `None` if this node is not the primary.
    pub fn pause_commits(&self) -> Option<CommitPause> {
        let open_timeline = self.shared().open_timeline().filter(|open_timeline| open_timeline.closed().is_none())?;
        open_timeline.queue.set_paused(true);
        Some(CommitPause { engine: self.clone(), open_timeline })
    }

    /// Stops appending and acknowledging, in any role, then flushes the WAL and returns its end. Queued commits end as
    /// not written, waiting commits as unknown. The safe LSN no longer moves, and no WAL is received. Blocks on IO; may
    /// be repeated. After an error the process must exit.
    pub fn seal(&self) -> Result<Position, SealError> {
        roles::seal(self.shared())
    }

    /// Turns a sealed node into a standby that receives WAL again. Has no effect in other roles.
    pub fn unseal(&self) {
        roles::unseal(self.shared());
    }

    /// Truncates the WAL that does not lie on `history`, and keeps a copy of the removed part on disk. Works on a
    /// standby or a sealed node while it receives nothing. Blocks on IO; may be repeated.
    ///
    /// [`RejoinError::NeedsUndo`] means that the store has already applied some of that WAL. Nothing is changed then.
    pub fn rejoin(&self, history: &TimelineHistory) -> Result<RejoinOutcome, RejoinError> {
        roles::rejoin(self.shared(), history)
    }

    /// Becomes true when the engine stops. A task that uses the engine for longer than one request must watch this and
    /// drop its handle then, because the store may be about to be replaced.
    pub fn shutdown_requested(&self) -> watch::Receiver<bool> {
        self.shared().shutdown_requested.subscribe()
    }

    /// Shuts down cleanly: signals [`Engine::shutdown_requested`], seals, ends the threads, flushes the WAL and the
    /// store. Blocks on IO. After an error the next start recovers from the disk.
    pub fn stop(&self) -> Result<(), StopError> {
        let shared = self.shared();
        shared.shutdown_requested.send_replace(true);
        // A stream may still deliver WAL from async code, which must not wait behind this lock for the disk.
        drop(roles::end_role(shared, UnknownReason::Stopping));
        let flushed = shared.wal.flush();
        self.owner.join_threads();
        flushed?;
        shared.store.flush()?;
        shared.ages.save(shared);
        shared.wal.close()?;
        Ok(())
    }
}

/// See [`Engine::pause_commits`].
pub struct CommitPause {
    engine: Engine,
    open_timeline: Arc<OpenTimeline>,
}

impl CommitPause {
    /// Whether all earlier commits are acknowledged, and visible here.
    pub fn is_drained(&self) -> bool {
        let shared = self.engine.shared();
        !self.open_timeline.queue.is_batch_running()
            && self.engine.waiting().total == 0
            && shared.visible_now().lsn >= shared.wal.end().lsn
    }
}

impl Drop for CommitPause {
    fn drop(&mut self) {
        self.open_timeline.queue.set_paused(false);
    }
}

/// Checks that the store is a replay of this WAL: its applied position must lie within the WAL and on the same
/// timeline.
fn check_store(applied: Position, recovery: &Recovery, log_start: Lsn) -> Result<Position, OpenError> {
    let end = recovery.end;
    if !applied.lsn.is_valid() {
        return Ok(Position::new(TimelineId::NONE, log_start));
    }
    if applied.lsn > end.lsn {
        return Err(OpenError::StoreAhead { applied, end });
    }
    let last_byte = Lsn::new(applied.lsn.get() - 1);
    let written_on = recovery.history.timeline_at(last_byte).unwrap_or(TimelineId::NONE);
    if applied.lsn > log_start && written_on != applied.timeline {
        return Err(OpenError::StoreDiverged { applied, end });
    }
    Ok(applied)
}
