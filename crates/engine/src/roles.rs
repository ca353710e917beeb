//! Role changes: they decide what may be appended to this node's WAL.
//!
//! ```text
//!              unseal                    open_primary (a timeline, once)
//!   Standby <---------- Sealed --------------------------------> Primary
//!      |                ^    ^                                      |
//!      +----- seal -----+    +---------------- seal ----------------+
//! ```
//!
//! | role | appends | safe LSN |
//! |---|---|---|
//! | standby | WAL from its upstream | follows the upstream |
//! | sealed | nothing; the winner of an election fetches missing WAL up to a given LSN | does not move |
//! | primary | commits from its sequencer | follows the acknowledgements |
//!
//! All functions here block on IO or on the threads of the engine, so they must run in a blocking context. They exclude
//! one another. The node's agent persists the seal and the mark `damaged` before it calls them.
//!
//! Invariants that this module keeps:
//!
//! - INV-SEALED: a seal closes the timeline before it returns, and a closed timeline acknowledges nothing.
//! - INV-ONE-PRIMARY: a timeline that exists in the WAL is never opened again.
//! - INV-VISIBLE: a truncation resets the safe LSN to the visible LSN while the applier is paused.

use std::fmt;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::{Bytes, BytesMut};
use parking_lot::MutexGuard;
use understudy_types::{Lsn, Position, TimelineHistory, TimelineId, WatchExt};
use understudy_wal::{Appender, Decoder, Record};

use crate::clock::next_record_time;
use crate::error::{
    BeginTimelineError, EngineFailure, OpenPrimaryError, ReceiveError, RejoinError, RoleError, SealError,
};
use crate::expiry::leases::Timers;
use crate::expiry::service::Service;
use crate::logical::catalog::Catalog;
use crate::open_timeline::OpenTimeline;
use crate::shared::Shared;
use crate::threads;
use crate::txn::locks::Locks;
use crate::txn::two_phase;
use crate::write::commit::UnknownReason;
use crate::write::decider::Decider;
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::pending::PendingCommits;
use crate::write::sequencer::Sequencer;

/// WAL that is read at once when the pending commits are rebuilt, in bytes.
const REBUILD_BYTES_MAX: usize = 1 << 20;

/// Decides what may be appended to the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Appends WAL from an upstream.
    Standby,
    /// Appends nothing, except WAL that the winner of an election fetches.
    Sealed {
        /// The end of this fetch; `None` if the node fetches nothing.
        fetch_until: Option<Lsn>,
    },
    /// Appends commits.
    Primary { timeline: TimelineId },
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Standby => "standby",
            Role::Sealed { .. } => "sealed",
            Role::Primary { .. } => "primary",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RejoinOutcome {
    /// The new end of the WAL.
    pub end: Position,
    /// Size of the WAL that was removed and kept aside.
    pub truncated_bytes: u64,
}

pub(crate) struct RoleState {
    pub role: Role,
    pub sequencer: Option<JoinHandle<()>>,
}

/// Closes the open timeline, if there is one, and seals the node. When this returns, nothing is appended or acknowledged any
/// more.
pub(crate) fn end_role(shared: &Shared, why: UnknownReason) -> MutexGuard<'_, RoleState> {
    let mut state = shared.role();
    shared.set_safe_gate(false);
    if let Some(open_timeline) = shared.set_open_timeline(None) {
        open_timeline.close(why);
    }
    threads::join(state.sequencer.take());
    shared.set_role(&mut state, Role::Sealed { fetch_until: None });
    state
}

pub(crate) fn seal(shared: &Shared) -> Result<Position, SealError> {
    let _state = end_role(shared, UnknownReason::StepDown);
    let flushed = shared.wal.flush()?;
    let end = shared.wal.end();
    debug_assert_eq!(flushed, end.lsn, "INV-SEALED: nothing is appended after a seal");
    Ok(end)
}

pub(crate) fn unseal(shared: &Shared) {
    let mut state = shared.role();
    if let Role::Sealed { .. } = state.role {
        shared.set_role(&mut state, Role::Standby);
        // A safe LSN from an earlier timeline may be wrong for the WAL that follows. The next upstream sends a new one.
        let reader = shared.reader();
        shared.safe.send_replace(shared.visible_now().lsn);
        shared.apply_delay.send_modify(|setting| setting.is_suspended = false);
        drop(reader);
        shared.set_safe_gate(true);
    }
}

pub(crate) fn allow_fetch(shared: &Shared, until: Lsn) -> Result<(), RoleError> {
    let mut state = shared.role();
    match state.role {
        Role::Sealed { .. } => shared.set_role(&mut state, Role::Sealed { fetch_until: Some(until) }),
        role @ (Role::Standby | Role::Primary { .. }) => {
            return Err(RoleError { action: "fetch WAL for an election", role });
        }
    }
    Ok(())
}

/// The LSN up to which a node in this role may receive WAL.
fn receive_limit(role: Role) -> Result<Lsn, RoleError> {
    match role {
        Role::Standby => Ok(Lsn::MAX),
        Role::Sealed { fetch_until: Some(until) } => Ok(until),
        Role::Sealed { fetch_until: None } | Role::Primary { .. } => Err(RoleError { action: "receive WAL", role }),
    }
}

pub(crate) fn receive(shared: &Shared, start: Lsn, bytes: Bytes) -> Result<Lsn, ReceiveError> {
    let state = shared.role();
    let until = receive_limit(state.role)?;
    debug_assert!(shared.open_timeline().is_none(), "INV-ONE-PRIMARY: a node with an open timeline receives no WAL");
    let end = shared.wal.end().lsn;
    if start != end {
        return Err(ReceiveError::NotAtEnd { start, end });
    }
    let config = &shared.config;
    let decoder = Decoder::new(config.system_id, config.segment_size, &shared.wal.history());
    let mut end = start;
    for record in decoder.decode(start, &bytes) {
        end = record?.end;
    }
    if end > until {
        return Err(ReceiveError::BeyondFetch { end, until });
    }
    let Some(observer) = shared.observer() else { return Ok(shared.wal.append(start, bytes)?) };
    // Observed before the append: the applier may apply the WAL before this thread continues.
    observer.received(start, end, Instant::now());
    Ok(shared.wal.append(start, bytes)?)
}

pub(crate) fn begin_timeline(shared: &Shared, history: &TimelineHistory) -> Result<(), BeginTimelineError> {
    let state = shared.role();
    receive_limit(state.role)?;
    Ok(shared.wal.begin_timeline(history)?)
}

pub(crate) fn rejoin(shared: &Shared, history: &TimelineHistory) -> Result<RejoinOutcome, RejoinError> {
    let state = shared.role();
    match state.role {
        Role::Standby | Role::Sealed { .. } => {}
        role @ Role::Primary { .. } => return Err(RoleError { action: "rejoin", role }.into()),
    }
    let end = shared.wal.end();
    let position = history.position(end);
    let mut reader = shared.reader();
    let applied = shared.visible_now();
    if applied.lsn > position {
        return Err(RejoinError::NeedsUndo { applied, position });
    }
    if position == end.lsn {
        // The safe LSN may come from an upstream on an abandoned branch, and be too high for this one.
        shared.safe.send_if_modified(|safe| {
            let moves = *safe > position;
            *safe = position.min(*safe);
            moves
        });
        return Ok(RejoinOutcome { end, truncated_bytes: 0 });
    }
    shared.safe.send_replace(applied.lsn);
    shared.wal.truncate(position)?;
    debug_assert!(shared.wal.end().lsn >= applied.lsn, "INV-REDO: a truncation keeps the WAL that is applied");
    *reader = shared.wal.reader(applied.lsn);
    let truncated_bytes = end.lsn.saturating_since(position);
    tracing::info!(%end, %position, truncated_bytes, "truncated the WAL to the history of the cluster");
    Ok(RejoinOutcome { end: shared.wal.end(), truncated_bytes })
}

pub(crate) fn open_primary(
    shared: &Arc<Shared>,
    history: &TimelineHistory,
    safe_lsn: Lsn,
) -> Result<(), OpenPrimaryError> {
    let mut state = shared.role();
    let before = check_switch(shared, state.role, history, safe_lsn)?;
    assert!(state.sequencer.is_none(), "INV-ONE-PRIMARY: the sequencer of the previous timeline has ended");
    debug_assert!(shared.open_timeline().is_none(), "INV-ONE-PRIMARY: a node has one open timeline at a time");
    // The safe LSN must not move during the change: values for the old role do not hold for the new one.
    shared.set_safe_gate(false);
    let opened = open_timeline(shared, history, before, safe_lsn);
    let (open_timeline, sequencer) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            shared.set_safe_gate(state.role == Role::Standby);
            if let OpenPrimaryError::Failed(failure) = &error
                && failure.is_file_fault()
            {
                // Damage ends the engine, even if the caller ignores this error.
                shared.fail(failure.clone());
            }
            return Err(error);
        }
    };
    let timeline = open_timeline.timeline;
    state.sequencer = Some(threads::spawn(shared, "sequencer", move || sequencer.run())?);
    shared.set_role(&mut state, Role::Primary { timeline });
    shared.set_open_timeline(Some(Arc::clone(&open_timeline)));
    if shared.failure.get().is_some() {
        // The engine failed before the open timeline was published, so the failure did not close it.
        open_timeline.close(UnknownReason::Failed);
    }
    // The applier may have reached these LSNs before it could see the open timeline.
    open_timeline.visible.release(shared.visible_now().lsn);
    open_timeline.flushed.release(shared.wal.flushed().get());
    shared.set_safe_gate(true);
    tracing::info!(%timeline, begin = %before.lsn, safe = %safe_lsn, "opened a timeline");
    Ok(())
}

/// Checks that the latest timeline of `history` may be opened here, and returns the end of the WAL.
fn check_switch(
    shared: &Shared,
    role: Role,
    history: &TimelineHistory,
    safe: Lsn,
) -> Result<Position, OpenPrimaryError> {
    match role {
        Role::Standby | Role::Sealed { .. } => {}
        Role::Primary { .. } => return Err(RoleError { action: "open a timeline", role }.into()),
    }
    let timeline = history.latest();
    let switch = history.switch_to(timeline).ok_or(OpenPrimaryError::NoTimeline)?.switch_lsn;
    let (present, end) = (shared.wal.history().latest(), shared.wal.end());
    if present >= timeline {
        return Err(OpenPrimaryError::NotNew { timeline, present });
    }
    if end.lsn != switch || history.position(end) != switch {
        return Err(OpenPrimaryError::NotAtSwitch { timeline, switch, end });
    }
    if safe > switch {
        return Err(OpenPrimaryError::SafeBeyondSwitch { timeline, safe, switch });
    }
    Ok(end)
}

fn open_timeline(
    shared: &Arc<Shared>,
    history: &TimelineHistory,
    before: Position,
    safe_lsn: Lsn,
) -> Result<(Arc<OpenTimeline>, Sequencer), OpenPrimaryError> {
    let (config, timeline) = (&shared.config, history.latest());
    let safe_lsn = {
        let _applier_paused = shared.reader();
        let safe_lsn = safe_lsn.max(shared.visible_now().lsn);
        debug_assert!(safe_lsn <= before.lsn, "INV-VISIBLE: a timeline begins at or above the safe LSN {safe_lsn}");
        shared.safe.send_replace(safe_lsn);
        shared.apply_delay.send_modify(|setting| setting.is_suspended = true);
        safe_lsn
    };
    shared.wal.begin_timeline(history)?;
    let mut appender = Appender::new(config.system_id, config.segment_size, timeline, before.lsn);
    let mut bytes = BytesMut::new();
    let record = Record::EndOfRecovery { previous: before.timeline };
    let time_us = time_after_wal(shared)?;
    appender.append(&mut bytes, &record, time_us).expect("an end-of-recovery record fits into a segment");
    let end = shared.wal.append(before.lsn, bytes.freeze())?;
    let first_record_end = if before.timeline == TimelineId::NONE { Lsn::INVALID } else { end };
    shared.wal.flush()?;
    // Every commit that may have been acknowledged must be visible before the first read.
    shared.wait_visible(safe_lsn)?;
    let visible = shared.visible_now().lsn;
    let pending = rebuild_pending(shared, visible)?;
    let (clock_ms, locks, catalog) =
        read_tables(shared, visible, &pending).map_err(|halt| EngineFailure::from(halt.into_store_error()))?;
    let timers = Timers::new(clock_ms, Service::begin(Arc::clone(&shared.clock)));
    let open_timeline = Arc::new(OpenTimeline::new(timeline, first_record_end, config.queue_bytes_max, timers));
    let decider = Decider::new(Arc::clone(shared), Arc::clone(&open_timeline), pending, locks, catalog);
    let sequencer = Sequencer::new(Arc::clone(shared), Arc::clone(&open_timeline), appender, decider, time_us);
    Ok((open_timeline, sequencer))
}

/// The time of the first record of a timeline. The last one in the WAL may come from a node with another clock.
fn time_after_wal(shared: &Shared) -> Result<i64, EngineFailure> {
    // The WAL knows the time of records that were appended or recovered. All others are applied.
    let last = shared.wal.last_time_us().max(shared.store.last_time_us()?);
    Ok(next_record_time(last.unwrap_or(i64::MIN), shared.clock.now_us()))
}

/// Collects the commits in the WAL that are not visible. Earlier primaries appended them, and they may still become
/// safe.
fn rebuild_pending(shared: &Shared, visible: Lsn) -> Result<PendingCommits, EngineFailure> {
    let config = &shared.config;
    let decoder = Decoder::new(config.system_id, config.segment_size, &shared.wal.history());
    let mut reader = shared.wal.reader(visible);
    let mut pending = PendingCommits::default();
    while let Some(chunk) = reader.read(Lsn::MAX, REBUILD_BYTES_MAX)? {
        for decoded in decoder.decode(chunk.start, &chunk.bytes) {
            let decoded =
                decoded.map_err(|source| EngineFailure::Damaged { lsn: chunk.start, source: Arc::new(source) })?;
            match &decoded.record {
                Record::Commit(commit) => pending.add(decoded.position(), decoded.time_us, commit),
                Record::EndOfRecovery { .. }
                | Record::Filler
                | Record::Noop
                | Record::GcHorizon(_)
                | Record::RestorePoint(_) => {}
            }
        }
    }
    Ok(pending)
}

/// The cluster clock, the locks and the catalog at the end of the WAL.
fn read_tables(shared: &Shared, visible: Lsn, pending: &PendingCommits) -> Result<(u64, Locks, Catalog), OverlayError> {
    let mut snapshot = shared.store.snapshot(visible);
    let mut overlay = TxnOverlay::new(&mut *snapshot, pending, &|| false);
    let mut locks = Locks::default();
    two_phase::visit_all(&mut overlay, |id, position, prepared, bytes| locks.add(id, position.lsn, prepared, bytes))?;
    Ok((overlay.clock_ms()?, locks, Catalog::read(&mut overlay, &shared.config)?))
}
