//! Expiry: the commits by which the primary deletes keys and leases whose deadline has passed.
//!
//! Reads never look at a clock, so all nodes agree, and watchers see a deletion. The sequencer walks through the table of
//! deadlines between its batches. Each step is small, and waits until the previous one is visible, so that expiry
//! neither delays other commits nor fills the queue while a standby is missing. A step takes no longer than a batch of
//! commits. On a slow disk, it has its keys [read ahead](crate::write::read_ahead) like any write.
//!
//! While anything can expire, a step also stores the cluster clock from time to time. A failover delays every deadline
//! by the time since then.

pub(crate) mod leases;
pub(crate) mod service;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use understudy_store::{Space, Values};
use understudy_types::{GlobalId, LeaseId, Lsn};
use understudy_wal::{CommitRecord, Op};

use crate::expiry::leases::{LeaseEnd, Timers};
use crate::tables::{self, DeadlineTarget};
use crate::txn::locks::Locks;
use crate::write::overlay::{OverlayError, TxnOverlay, Visit};

/// The least time between steps, unless there is a backlog. It gathers deadlines into fewer commits.
const STEP_INTERVAL_MS: u64 = 10;
/// How often to look whether the last step is visible.
const VISIBLE_POLL: Duration = Duration::from_millis(2);
/// The clock is stored this many times until the next deadline, or since the promotion if that is shorter.
const TICKS: u64 = 60;
const TICK_MS: (u64, u64) = (1_000, 60_000);
/// Entries that the first page of a step reads, unless there is a backlog.
const FIRST_PAGE_ENTRIES: usize = 32;
/// A step that is late still handles this many deadlines, because the next one waits for a round trip.
const STEP_ENTRIES_MIN: usize = 32;

#[derive(Debug)]
pub(crate) struct Expirer {
    /// The table of deadlines has nothing before this key, apart from `blocked`; `None` if it has nothing at all.
    next: Option<Bytes>,
    /// The first entry that was passed over because of each prepared transaction.
    blocked: HashMap<GlobalId, Option<Bytes>>,
    has_backlog: bool,
    stepped_ms: u64,
    clock_stored_ms: u64,
    /// The end of the last commit of expiry.
    last_commit: Lsn,
    /// The leases whose deadline the last commit has moved, and that had no other pending change.
    extended: HashSet<LeaseId>,
}

/// How a step ends.
#[derive(Debug)]
pub(crate) enum ExpiryStep<T> {
    Done(T),
    /// These keys are due but not cached. The step has no effect, and is repeated when they are read.
    CacheMiss(Vec<Bytes>),
}

/// What a step needs to know besides the data.
pub(crate) struct StepContext<'a> {
    pub timers: &'a Timers,
    pub locks: &'a Locks,
    pub now_ms: u64,
    pub has_space: bool,
    /// Whether the step has used up its time.
    pub is_late: &'a dyn Fn() -> bool,
}

/// What a step has deleted.
#[derive(Debug, Default)]
pub(crate) struct ExpiryCounts {
    pub leases: u64,
}

impl Expirer {
    pub(crate) fn new(timers: &Timers) -> Self {
        let began_ms = timers.began_ms();
        Self {
            next: Some(tables::first_deadline_key()),
            blocked: HashMap::new(),
            has_backlog: false,
            stepped_ms: began_ms,
            clock_stored_ms: began_ms,
            last_commit: Lsn::INVALID,
            extended: HashSet::new(),
        }
    }

    /// Must see every commit that is appended.
    pub(crate) fn note(&mut self, commit: &CommitRecord, now_ms: u64) {
        for op in &commit.system {
            match op {
                Op::Put { key, .. } if *key == tables::CLOCK_KEY => self.clock_stored_ms = now_ms,
                Op::Put { key, .. } if tables::deadline_of(key).is_some() => lower(&mut self.next, key),
                Op::Put { .. } => {}
                Op::Delete { key } => {
                    if let Some(blocked) = tables::global_id_of(key).and_then(|id| self.blocked.remove(&id)?) {
                        lower(&mut self.next, &blocked);
                    }
                }
            }
        }
    }

    /// After a failed step, whose deadlines are still due.
    pub(crate) fn rewind(&mut self) {
        self.next = Some(tables::first_deadline_key());
    }

    pub(crate) fn appended(&mut self, end: Lsn) {
        self.last_commit = end;
    }

    /// Whether `pending` is the last commit of expiry, and all that it and the other pending commits do to `lease` is to store a
    /// later deadline. No keep-alive depends on that.
    pub(crate) fn only_extends(&self, lease: LeaseId, pending: Lsn) -> bool {
        pending == self.last_commit && self.extended.contains(&lease)
    }

    /// The time until the next step; `None` if nothing can expire.
    pub(crate) fn wait(&self, timers: &Timers, now_ms: u64, visible: Lsn) -> Option<Duration> {
        let deadline_ms = self.next.as_ref().and_then(tables::deadline_of)?;
        let due_ms = deadline_ms.saturating_add(1).min(self.tick_due_ms(timers, deadline_ms));
        let earliest_ms = if self.has_backlog { 0 } else { self.stepped_ms + STEP_INTERVAL_MS };
        let wait = Duration::from_millis(due_ms.max(earliest_ms).saturating_sub(now_ms));
        Some(if visible < self.last_commit { wait.max(VISIBLE_POLL) } else { wait })
    }

    fn tick_due_ms(&self, timers: &Timers, deadline_ms: u64) -> u64 {
        let stored_ms = self.clock_stored_ms;
        let span_ms = deadline_ms.saturating_sub(stored_ms).min(stored_ms - timers.began_ms());
        stored_ms + (span_ms / TICKS).clamp(TICK_MS.0, TICK_MS.1)
    }

    /// Writes into the overlay what is due. On a full disk, the clock alone is not worth a commit.
    pub(crate) fn step(
        &mut self,
        overlay: &mut TxnOverlay<'_>,
        context: &StepContext<'_>,
    ) -> Result<ExpiryStep<ExpiryCounts>, OverlayError> {
        let &StepContext { timers, now_ms, has_space, is_late, .. } = context;
        let mut expired = ExpiryCounts::default();
        self.extended.clear();
        let Some(start) = self.next.clone() else { return Ok(ExpiryStep::Done(expired)) };
        let is_tick = tables::deadline_of(&start).is_some_and(|next_ms| now_ms >= self.tick_due_ms(timers, next_ms));
        let is_due = |entry: &Bytes| tables::deadline_of(entry).is_some_and(|deadline_ms| deadline_ms < now_ms);
        let range = tables::rest_of_table(start.clone());
        let expected = if self.has_backlog { usize::MAX } else { FIRST_PAGE_ENTRIES };
        let (due, next) =
            leases::first_keys(overlay, &Visit { expected, ..Visit::system(&range, Values::Omit) }, is_due)?;
        self.next = next;
        let mut missed = Vec::new();
        for (index, entry) in due.into_iter().enumerate() {
            let has_room = !leases::is_full(overlay) && missed.len() < leases::EXPIRED_KEYS_MAX;
            if !has_room || (index >= STEP_ENTRIES_MIN && is_late()) {
                self.next = Some(entry);
                break;
            }
            match self.expire(overlay, context, &entry, &mut expired) {
                Ok(true) => {}
                Ok(false) => {
                    self.next = Some(entry);
                    break;
                }
                Err(OverlayError::CacheMiss) => add_due_keys(overlay, &entry, &mut missed)?,
                Err(error) => return Err(error),
            }
        }
        if !missed.is_empty() {
            self.next = Some(start);
            self.extended.clear();
            return Ok(ExpiryStep::CacheMiss(missed));
        }

        (self.stepped_ms, self.has_backlog) = (now_ms, self.next.as_ref().is_some_and(is_due));
        if is_tick {
            self.clock_stored_ms = now_ms;
        }
        if overlay.written().0 > 0 {
            // Even a clock that has not moved is written, because it tells this commit from a client's deletion.
            let clock_ms = overlay.clock_ms()?.max(now_ms);
            overlay.set_system(tables::CLOCK_KEY, Some(Bytes::copy_from_slice(&clock_ms.to_le_bytes())));
        } else if is_tick && has_space && self.next.is_some() {
            overlay.store_clock(now_ms)?;
        }
        Ok(ExpiryStep::Done(expired))
    }

    /// Returns false if the entry needs a further step.
    fn expire(
        &mut self,
        overlay: &mut TxnOverlay<'_>,
        &StepContext { timers, locks, now_ms, .. }: &StepContext<'_>,
        entry: &Bytes,
        expired: &mut ExpiryCounts,
    ) -> Result<bool, OverlayError> {
        match DeadlineTarget::decode(entry).ok_or_else(|| OverlayError::malformed("a deadline"))? {
            DeadlineTarget::Key(key, expiry) => {
                match (locks.against_write(&key, overlay), overlay.get(Space::User, &key, Values::Omit)?) {
                    (Some(holder), _) => lower(self.blocked.entry(holder).or_default(), entry),
                    (None, Some(found)) if found.meta.expiry == expiry => overlay.set(&key, Some(found.meta), None),
                    (None, Some(_) | None) => overlay.set_system(entry.clone(), None),
                }
            }
            DeadlineTarget::Lease(id) => {
                let lease =
                    leases::read(overlay, id)?.ok_or_else(|| OverlayError::malformed("the deadline of a lease"))?;
                let deadline_ms = timers.deadline_ms(id, &lease);
                if lease.ending.is_none() && deadline_ms >= now_ms {
                    if !overlay.is_pending(Space::System, &tables::lease_key(id)) {
                        self.extended.insert(id);
                    }
                    leases::store_deadline(overlay, id, &lease, deadline_ms);
                    return Ok(true);
                }
                expired.leases += u64::from(lease.ending.is_none());
                match leases::end(overlay, locks, id, &lease, now_ms)? {
                    LeaseEnd::Gone => {}
                    LeaseEnd::Partly => return Ok(false),
                    LeaseEnd::Locked(_, holder) => lower(self.blocked.entry(holder).or_default(), entry),
                }
            }
        }
        Ok(true)
    }
}

/// Adds the users' keys that end with the `entry` of the table of deadlines.
fn add_due_keys(overlay: &mut TxnOverlay<'_>, entry: &Bytes, keys: &mut Vec<Bytes>) -> Result<(), OverlayError> {
    match DeadlineTarget::decode(entry).ok_or_else(|| OverlayError::malformed("a deadline"))? {
        DeadlineTarget::Key(key, _) => keys.push(key),
        DeadlineTarget::Lease(id) => {
            let ending = leases::read(overlay, id)?.and_then(|lease| lease.ending).unwrap_or_default();
            let range = tables::attached_from(id, &ending);
            let (entries, _) = leases::first_keys(overlay, &Visit::system(&range, Values::Omit), |_| true)?;
            for entry in entries {
                keys.push(leases::attached_key(&entry)?);
            }
        }
    }
    Ok(())
}

fn lower(bound: &mut Option<Bytes>, key: &Bytes) {
    if bound.as_ref().is_none_or(|bound| key < bound) {
        *bound = Some(key.clone());
    }
}
