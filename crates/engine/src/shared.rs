//! State that the threads of an engine share.
//!
//! Lock order: `role`, then `reader`, then `safe_gate`, then `open_timeline`. The applier never takes `role`,
//! and the sequencer takes only `open_timeline`, so a role change may wait for both threads while it holds `role`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use tokio::sync::watch;
use understudy_rules::resources::disk::DiskSpace;
use understudy_store::Store;
use understudy_types::{Lsn, Position, WatchExt};
use understudy_wal::observe::FlushObserver;
use understudy_wal::{Wal, WalReader};

use crate::apply::checkpointer::{Retention, RetentionSettings};
use crate::apply::contents::Contents;
use crate::apply::delay::DelaySetting;
use crate::apply::gc;
use crate::apply::gc::ages::Ages;
use crate::apply::hold::Holds;
use crate::clock::Clock;
use crate::config::EngineConfig;
use crate::error::{EngineFailure, ReadError};
use crate::logical::catalog::Catalog;
use crate::observe::{Observer, TxnStats};
use crate::open_timeline::OpenTimeline;
use crate::roles::{Role, RoleState};
use crate::unreadable::ReadFailures;
use crate::write::commit::UnknownReason;

pub(crate) struct Shared {
    pub config: EngineConfig,
    pub wal: Wal,
    pub store: Arc<dyn Store>,
    pub clock: Arc<dyn Clock>,
    /// Held for a whole role change.
    role: Mutex<RoleState>,
    /// A copy of the role for code that must not block: a role change waits for the disk, which may hang.
    published_role: watch::Sender<Role>,
    /// The position where the applier reads. The applier holds the lock while it applies, so nothing is applied while
    /// another thread holds it.
    reader: Mutex<WalReader>,
    /// `None` if this node is not the primary.
    open_timeline: RwLock<Option<Arc<OpenTimeline>>>,
    /// The applied position. Only the applier changes it.
    pub visible: watch::Sender<Position>,
    /// When the applier began its present batch, including all retries; `None` between batches.
    pub applying_since: Mutex<Option<Instant>>,
    /// When the visible LSN last moved, by the monotonic clock. The sequencer may notice that much later.
    pub visible_since: Mutex<Option<Instant>>,
    /// See [`crate::Engine::set_standby_rate`].
    pub standby_rate: Mutex<Option<u64>>,
    pub apply_delay: watch::Sender<DelaySetting>,
    /// The time of the first record that waits for the delay. Only the applier changes it.
    pub delayed_time_us: watch::Sender<Option<i64>>,
    /// Reads below it fail. Only the applier changes it.
    pub horizon: watch::Sender<Lsn>,
    /// It changes just before `visible`. Only the applier changes it.
    pub catalog: watch::Sender<Arc<Catalog>>,
    pub contents: watch::Sender<Contents>,
    /// How long the primary keeps history and request ids.
    pub history_retention: gc::HistoryRetention,
    pub ages: Ages,
    /// No failover takes back anything up to here.
    pub safe: watch::Sender<Lsn>,
    /// Whether the safe LSN may rise; false on a sealed node.
    safe_gate: Mutex<bool>,
    /// Until when a majority confirms this primary, in boot time; `None` if it is unconfirmed.
    pub confirmed_until: watch::Sender<Option<Duration>>,
    pub failure: watch::Sender<Option<Arc<EngineFailure>>>,
    pub unreadable: ReadFailures,
    pub retention_settings: watch::Sender<Option<RetentionSettings>>,
    /// Space on the disk of the data directory.
    pub space: watch::Sender<DiskSpace>,
    /// See [`crate::Engine::hold_wal`].
    pub wal_holds: Arc<watch::Sender<Holds>>,
    /// See [`crate::Engine::set_members_need`].
    pub members_need: watch::Sender<Option<Lsn>>,
    /// See [`crate::Engine::hold_history`].
    pub history_holds: Arc<watch::Sender<Holds>>,
    /// Only the checkpointer changes it.
    pub retention: watch::Sender<Retention>,
    /// See [`crate::Engine::shutdown_requested`].
    pub shutdown_requested: watch::Sender<bool>,
    /// Ends the applier and the checkpointer.
    pub stopping: watch::Sender<bool>,
    /// See [`crate::Engine::set_fenced`].
    pub fenced: AtomicBool,
    /// See [`crate::Engine::note_reader`].
    pub was_read: AtomicBool,
    pub stats: Mutex<TxnStats>,
    /// See [`crate::Engine::locks_released`].
    pub locks_released: watch::Sender<()>,
    observer: OnceLock<Arc<dyn Observer>>,
    /// Used with `progressed` by threads that wait for the visible LSN. Async code uses `visible`.
    progress: Mutex<()>,
    progressed: Condvar,
}

impl Shared {
    pub(crate) fn new(
        config: EngineConfig,
        wal: Wal,
        store: Arc<dyn Store>,
        clock: Arc<dyn Clock>,
        visible: Position,
        catalog: Catalog,
        ages: Ages,
    ) -> Self {
        let reader = wal.reader(visible.lsn);
        let horizon = store.horizon().versions_below;
        Self {
            config,
            wal,
            unreadable: ReadFailures::of(&*store),
            store,
            clock,
            role: Mutex::new(RoleState { role: Role::Standby, sequencer: None }),
            published_role: watch::Sender::new(Role::Standby),
            reader: Mutex::new(reader),
            open_timeline: RwLock::new(None),
            visible: watch::Sender::new(visible),
            was_read: AtomicBool::new(false),
            applying_since: Mutex::new(None),
            visible_since: Mutex::default(),
            standby_rate: Mutex::default(),
            apply_delay: watch::Sender::default(),
            delayed_time_us: watch::Sender::new(None),
            horizon: watch::Sender::new(horizon),
            catalog: watch::Sender::new(Arc::new(catalog)),
            contents: watch::Sender::new(Contents::at(visible.lsn)),
            history_retention: gc::HistoryRetention::default(),
            ages,
            safe: watch::Sender::new(visible.lsn),
            safe_gate: Mutex::new(true),
            confirmed_until: watch::Sender::new(None),
            failure: watch::Sender::new(None),
            retention_settings: watch::Sender::new(None),
            space: watch::Sender::new(DiskSpace::default()),
            wal_holds: Arc::default(),
            members_need: watch::Sender::new(None),
            history_holds: Arc::default(),
            retention: watch::Sender::new(Retention::default()),
            shutdown_requested: watch::Sender::new(false),
            stopping: watch::Sender::new(false),
            fenced: AtomicBool::new(false),
            stats: Mutex::default(),
            locks_released: watch::Sender::new(()),
            observer: OnceLock::new(),
            progress: Mutex::new(()),
            progressed: Condvar::new(),
        }
    }

    /// Only the first call has an effect.
    pub(crate) fn observe(&self, observer: Arc<dyn Observer>) {
        let observer = self.observer.get_or_init(|| observer);
        self.wal.observe(Arc::clone(observer) as Arc<dyn FlushObserver>);
    }

    pub(crate) fn observer(&self) -> Option<&dyn Observer> {
        self.observer.get().map(|observer| &**observer)
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.fenced.load(Ordering::SeqCst)
    }

    pub(crate) fn count(&self, change: impl FnOnce(&mut TxnStats)) {
        change(&mut self.stats.lock());
    }

    /// Blocks other role changes while the guard lives.
    pub(crate) fn role(&self) -> MutexGuard<'_, RoleState> {
        self.role.lock()
    }

    pub(crate) fn set_role(&self, state: &mut RoleState, role: Role) {
        state.role = role;
        self.published_role.send_replace(role);
    }

    /// The current role; during a role change, the previous one.
    pub(crate) fn role_now(&self) -> Role {
        self.published_role.get()
    }

    /// Pauses the applier while the guard lives.
    pub(crate) fn reader(&self) -> MutexGuard<'_, WalReader> {
        self.reader.lock()
    }

    pub(crate) fn open_timeline(&self) -> Option<Arc<OpenTimeline>> {
        self.open_timeline.read().clone()
    }

    pub(crate) fn set_open_timeline(&self, open_timeline: Option<Arc<OpenTimeline>>) -> Option<Arc<OpenTimeline>> {
        let previous = std::mem::replace(&mut *self.open_timeline.write(), open_timeline);
        self.locks_released.send_replace(());
        previous
    }

    pub(crate) fn visible_now(&self) -> Position {
        self.visible.get()
    }

    pub(crate) fn applier_stalled_for(&self) -> Duration {
        let has_work = self.safe.get().min(self.wal.flushed().get()) > self.visible_now().lsn;
        let since = self.applying_since.lock().filter(|_| has_work);
        since.map_or(Duration::ZERO, |since| self.clock.monotonic().saturating_duration_since(since))
    }

    /// Publishes the applied position and releases the commits that wait for it. The caller holds the reader, without
    /// which neither the safe LSN nor the flush LSN goes back.
    pub(crate) fn publish_visible(&self, visible: Position) {
        debug_assert!(visible.lsn > self.visible_now().lsn, "INV-ORDER: the visible LSN only rises, not to {visible}");
        debug_assert!(visible.lsn <= self.safe.get(), "INV-VISIBLE: {visible} becomes visible only when it is safe");
        debug_assert!(
            visible.lsn <= self.wal.flushed().get(),
            "INV-REDO: {visible} becomes visible only when it is flushed"
        );

        *self.visible_since.lock() = Some(self.clock.monotonic());
        self.visible.send_replace(visible);
        self.wake_threads();
        if let Some(open_timeline) = self.open_timeline() {
            open_timeline.visible.release(visible.lsn);
        }
    }

    /// Refuses a read below the horizon. Callers check before and after the read. The store raises its horizon before
    /// it drops old versions, so the second check finds versions that were dropped during the read.
    pub(crate) fn check_horizon(&self, at: Lsn) -> Result<(), ReadError> {
        let horizon = self.store.horizon().versions_below;
        if at < horizon { Err(ReadError::BelowHorizon { at, horizon }) } else { Ok(()) }
    }

    fn wake_threads(&self) {
        drop(self.progress.lock());
        self.progressed.notify_all();
    }

    /// Blocks until `lsn` is visible or the engine fails.
    pub(crate) fn wait_visible(&self, lsn: Lsn) -> Result<(), EngineFailure> {
        let mut guard = self.progress.lock();
        loop {
            if let Some(failure) = &self.failure.get() {
                return Err(EngineFailure::clone(failure));
            }
            if self.visible_now().lsn >= lsn {
                return Ok(());
            }
            self.progressed.wait(&mut guard);
        }
    }

    /// Raises the safe LSN to `lsn`, unless the node is sealed.
    pub(crate) fn advance_safe(&self, lsn: Lsn) {
        let gate = self.safe_gate.lock();
        if *gate {
            self.safe.send_if_modified(|safe| {
                let moves = lsn > *safe;
                if moves && let Some(observer) = self.observer() {
                    observer.safe(lsn, Instant::now());
                }
                *safe = lsn.max(*safe);
                moves
            });
        }
    }

    /// False while the node is sealed or opens a timeline.
    pub(crate) fn may_advance_safe(&self) -> bool {
        *self.safe_gate.lock()
    }

    /// Sets whether the safe LSN may rise.
    pub(crate) fn set_safe_gate(&self, open: bool) {
        *self.safe_gate.lock() = open;
    }

    /// Records the first failure and closes the timeline: no commit is acknowledged any more, and the process must exit.
    pub(crate) fn fail(&self, failure: EngineFailure) {
        let first = self.failure.send_if_modified(|present| {
            let first = present.is_none();
            present.get_or_insert_with(|| Arc::new(failure.clone()));
            first
        });
        if first {
            tracing::error!(error = &failure as &dyn std::error::Error, "engine failed");
        }
        if let Some(open_timeline) = self.open_timeline() {
            open_timeline.close(UnknownReason::Failed);
        }
        self.wake_threads();
    }
}
