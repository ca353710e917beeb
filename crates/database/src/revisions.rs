//! Revisions: the numbers by which etcd's API names positions. A revision is an LSN plus a base, which is 0 in a new cluster.
//!
//! A restore, `recover`, the promotion of a copy and an accepted loss are *rewinds*: they use LSNs again that clients may have
//! seen. Each rewind begins an *era* with a higher base, and all earlier revisions count as compacted. A key keeps the
//! revisions of the eras in which it was written.
//!
//! The eras follow from the timeline history alone, so they hold on every node before the first commit, and need no write
//! that could be missed. Restored data cannot know how far its cluster went on, or how often it was restored before. The
//! first revision of an era therefore comes from the time of the promotion, at [`REVISIONS_PER_MS`]. It is above every
//! revision of another copy, unless that copy has written more WAL than this rate on average since its own rewind.
//! An operator who needs shorter numbers gives a [`understudy_types::RevisionBump`] instead, and then answers for its size.
//!
//! The raise for an import and the compaction are system keys ([`StoredRevisions`]).

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Action, Engine, StoredRevisions};
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, KeyUse, Need};
use understudy_rules::state::HistoryEntry;
use understudy_types::{Backoff, Lsn, Position, SyncMode, SystemId, TimelineId, WatchExt};

use crate::Database;
use crate::access::RequestTarget;
use crate::activity::{Stage, stage};
use crate::forward::{Origin, RequestKind, Target};
use crate::reads::Consistency;

/// The beginning of 2025.
const EPOCH_MS: i64 = 1_735_689_600_000;
/// Keeps revisions below 2^53 until 2059, so that clients can hold them in floating-point numbers.
const REVISIONS_PER_MS: i64 = 8 << 10;
/// How many revisions an era skips if the clock is not ahead of them.
const SKIPPED: i64 = 1 << 40;
const RAISE_MAX: i64 = 1 << 52;

/// The pause of a read that has found no primary. It doubles each time, and ends early when the cluster changes.
const BACKOFF: Backoff = Backoff::from_millis(2, 100);
const OPERATION: &str = "a request of etcd's API";

/// The commits that end after `after`, up to the next era.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Era {
    after: i64,
    base: i64,
}

impl Era {
    const FIRST: Self = Self { after: 0, base: 0 };

    /// No commit of the era has this revision or a lower one.
    fn start(self) -> i64 {
        self.base.saturating_add(self.after)
    }
}

fn number(lsn: Lsn) -> i64 {
    i64::try_from(lsn.get()).unwrap_or(i64::MAX)
}

/// In ascending order. The first is [`Era::FIRST`].
fn eras_of(history: &[HistoryEntry]) -> Arc<[Era]> {
    let mut eras = vec![Era::FIRST];
    for (entry, rewind) in history.iter().filter_map(|entry| Some((entry, entry.rewind()?))) {
        let (after, last) = (number(entry.switch.switch_lsn).max(1), eras[eras.len() - 1]);
        let reached = last.base.saturating_add(after.max(last.after));
        let by_clock = entry.time_ms.saturating_sub(EPOCH_MS).saturating_mul(REVISIONS_PER_MS);
        let start = match rewind.bump {
            Some(bump) => reached.saturating_add_unsigned(bump.get()),
            None if by_clock > reached => by_clock,
            None => reached.saturating_add(SKIPPED),
        };
        eras.retain(|era| era.after < after);
        eras.push(Era { after, base: start - after });
    }
    eras.into()
}

/// Converts between revisions and LSNs, as a node knew them at one moment. It is cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revisions {
    eras: Arc<[Era]>,
    /// The last timeline that `eras` cover.
    timeline: TimelineId,
    stored: StoredRevisions,
}

/// Those of a new cluster, in which a revision is the LSN.
impl Default for Revisions {
    fn default() -> Self {
        Self { eras: [Era::FIRST].into(), timeline: TimelineId::NONE, stored: StoredRevisions::default() }
    }
}

impl Revisions {
    fn raised(&self) -> i64 {
        self.stored.raised.cast_signed()
    }

    fn era(&self, is_reached: impl Fn(&Era) -> bool) -> usize {
        self.eras.iter().rposition(is_reached).unwrap_or(0)
    }

    fn last_era(&self) -> Era {
        self.eras[self.eras.len() - 1]
    }

    /// What is added to the LSNs of new commits. When it changes, all earlier revisions are compacted.
    pub fn base(&self) -> i64 {
        self.last_era().base.saturating_add(self.raised())
    }

    /// 0 for the invalid LSN.
    pub fn revision(&self, lsn: Lsn) -> i64 {
        let lsn = number(lsn);
        let base = self.eras[self.era(|era| era.after < lsn)].base.saturating_add(self.raised());
        if lsn == 0 { 0 } else { lsn.saturating_add(base) }
    }

    /// An LSN that compares with that of each commit as `revision` does with the revision of that commit. A revision that
    /// was skipped gets an LSN at which no commit ends. The invalid LSN stands for 0 and less.
    pub fn lsn(&self, revision: i64) -> Lsn {
        if revision <= 0 {
            return Lsn::INVALID;
        }
        let revision = revision - self.raised();
        let index = self.era(|era| era.start() < revision);
        let skipped = self.eras.get(index + 1).map_or(i64::MAX, |next| next.after.saturating_add(1));
        Lsn::new(revision.saturating_sub(self.eras[index].base).clamp(1, skipped).cast_unsigned())
    }

    /// The revisions below this one count as compacted; 0 if none does. `history_retention` may have removed later ones.
    pub fn floor(&self) -> i64 {
        self.revision(self.stored.compacted.max(self.first_lsn()))
    }

    /// The first LSN after the last rewind; invalid without one.
    fn first_lsn(&self) -> Lsn {
        let after = self.last_era().after.cast_unsigned();
        if after == 0 { Lsn::INVALID } else { Lsn::new(after + 1) }
    }

    /// Whether a rewind has happened since these revisions were taken.
    pub fn is_rewound_in(&self, view: &NodeView) -> bool {
        let mut newer = view.cluster.history.iter().rev().take_while(|entry| entry.switch.timeline > self.timeline);
        newer.any(|entry| entry.rewind().is_some())
    }

    /// Whether they hold for `position`. A node may receive the WAL of a timeline before it learns why that began.
    pub fn covers(&self, position: Position) -> bool {
        position.timeline <= self.timeline
    }
}

/// The eras of the latest history, which may be long.
#[derive(Default)]
pub(crate) struct KnownEras(Mutex<(SystemId, Revisions)>);

impl KnownEras {
    fn of(&self, view: &NodeView) -> Revisions {
        let (cluster, timeline) = (&view.cluster, view.cluster.timeline());
        let mut known = self.0.lock();
        if (known.0, known.1.timeline) != (cluster.system_id, timeline) {
            *known =
                (cluster.system_id, Revisions { eras: eras_of(&cluster.history), timeline, ..Revisions::default() });
        }
        known.1.clone()
    }
}

/// Where a read of etcd's API begins.
#[derive(Debug, Clone)]
pub struct Point {
    pub position: Position,
    pub revisions: Revisions,
}

impl Point {
    pub fn revision(&self) -> i64 {
        self.revisions.revision(self.position.lsn)
    }

    /// Whether the revision can be given to a client without going back.
    fn is_settled(&self) -> bool {
        self.revisions.covers(self.position) && self.position.lsn >= self.revisions.first_lsn()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RevisionChange {
    /// Makes every revision higher than this one.
    Raise(i64),
    /// Makes the revisions below this one count as compacted.
    Compact(i64),
}

impl Database {
    /// Fails on a node without data, and in a cluster whose failovers may use revisions again.
    pub fn revisions(&self) -> Result<Revisions, RpcError> {
        let view = self.view();
        if view.cluster.settings.sync_mode == SyncMode::Async {
            let why = "with sync_mode = async, a failover would use revisions again; choose another mode";
            return Err(RpcError::refused(OPERATION, why));
        }
        let engine = match &view.engine {
            Some(engine) => engine,
            None => &self.reads.engine(OPERATION)?,
        };
        Ok(self.revisions_in(&view, engine))
    }

    fn revisions_in(&self, view: &NodeView, engine: &Engine) -> Revisions {
        Revisions { stored: engine.catalog().with(|catalog| catalog.revisions), ..self.eras.of(view) }
    }

    /// The revision of a commit that this node has acknowledged, in any `sync_mode`. `None` if the data has
    /// been closed since.
    pub(crate) fn revision_of_commit(&self, position: Position) -> Option<i64> {
        let view = self.view();
        Some(self.revisions_in(&view, view.engine.as_ref()?).revision(position.lsn))
    }

    /// The revision of what is visible on this node.
    pub fn visible_revision(&self) -> Result<i64, RpcError> {
        let visible = self.view().engine.as_ref().map(|engine| engine.visible().get().lsn);
        Ok(self.revisions()?.revision(visible.unwrap_or_default()))
    }

    /// The point of a linearizable read, on any node and whatever `forward_to_primary` is. It waits through a failover. If
    /// this node has the revision `enough`, that is the answer instead.
    pub async fn revision_point(
        &self,
        caller: &Caller,
        enough: Option<i64>,
        deadline: Instant,
    ) -> Result<Point, RpcError> {
        self.guard.authorize(caller, OPERATION, Need::User, RequestTarget::AnyNode)?;
        let _stage = stage(Stage::Position);
        if let Some(enough) = enough {
            let visible = Consistency::Eventual { max_staleness_ms: None };
            let position = self.reads.point(OPERATION, &visible, deadline).await?.position;
            let point = Point { position, revisions: self.revisions()? };
            if point.is_settled() && point.revision() >= enough {
                return Ok(point);
            }
        }
        let (mut backoff, mut waiting) = (BACKOFF, None);
        loop {
            let error = match self.reads.latest_on_any_node(OPERATION, deadline).await {
                Ok(position) => {
                    // The stored revisions are read after the position, so they include every commit up to it.
                    let point = Point { position, revisions: self.revisions()? };
                    if point.is_settled() {
                        return Ok(point);
                    }
                    RpcError::not_ready(OPERATION, "a new timeline is just beginning")
                }
                Err(error) if ends_with_failover(&error, &self.view()) => error,
                Err(error) => return Err(error),
            };
            let pause = backoff.next_pause();
            if Instant::now() + pause >= deadline {
                return Err(error);
            }
            if waiting.is_none() {
                waiting = Some(self.waiting_read(OPERATION)?);
            }
            let mut view = self.reads.view().clone();
            let before = view.with(|view| view.open_primary());
            let changed = async { view.wait_for(|view| view.open_primary() != before).await.is_ok() };
            if tokio::time::timeout(pause, changed).await == Ok(false) {
                return Err(error);
            }
        }
    }

    /// Returns the current revision.
    pub async fn change_revisions(
        &self,
        origin: Origin<'_>,
        change: RevisionChange,
        deadline: Instant,
    ) -> Result<i64, RpcError> {
        let caller = origin.caller;
        let attempt = |target| async move {
            match (target, change) {
                (Target::Here, RevisionChange::Raise(above)) => self.raise_revisions(caller, above, deadline).await,
                (Target::Here, RevisionChange::Compact(below)) => self.compact_revisions(caller, below, deadline).await,
                (Target::Primary(primary), _) => {
                    self.transport().change_revisions(primary.hop(caller, deadline), change).await
                }
            }
        };

        if !self.forwards(origin.forwarding) {
            return attempt(Target::Here).await;
        }
        self.at_primary(origin.forwarding, RequestKind::Write, deadline, attempt).await
    }

    async fn raise_revisions(&self, caller: &Caller, above: i64, deadline: Instant) -> Result<i64, RpcError> {
        self.store_revisions(caller, "raising the revisions", Need::Admin, deadline, |point| {
            if !(0..=RAISE_MAX).contains(&above) {
                return Err(RpcError::invalid_argument(format!("the revision is {above}; give one from 0 to 2^52")));
            }
            // No key may get a revision that another one had before.
            let raised = if point.revisions.raised() >= above { 0 } else { above.max(point.revision()) };
            Ok(StoredRevisions { raised: raised.cast_unsigned(), compacted: Lsn::INVALID })
        })
        .await
    }

    async fn compact_revisions(&self, caller: &Caller, revision: i64, deadline: Instant) -> Result<i64, RpcError> {
        let all_keys = Need::Keys(&[KeyUse::Clear { start: b"", end: None }]);
        self.store_revisions(caller, "a compaction", all_keys, deadline, |point| {
            let current = point.revision();
            if revision > current {
                let why = format!("revision {revision} does not exist yet; give at most {current}");
                return Err(RpcError::invalid_argument(why));
            }
            Ok(StoredRevisions { raised: 0, compacted: point.revisions.lsn(revision) })
        })
        .await
    }

    async fn store_revisions(
        &self,
        caller: &Caller,
        operation: &str,
        need: Need<'_>,
        deadline: Instant,
        wanted: impl FnOnce(&Point) -> Result<StoredRevisions, RpcError>,
    ) -> Result<i64, RpcError> {
        self.guard.admit(caller, operation, need, RequestTarget::Primary, 0)?;
        self.reads.primary(operation)?;
        let action = Action::Revisions(wanted(&self.revision_point(caller, None, deadline).await?)?);
        let written = self.write_own(action, None, deadline).await?;
        Ok(self.revisions()?.revision(written.committed.position.lsn))
    }
}

/// Whether a read may succeed when the cluster has a primary again, or when this node has caught up with it.
fn ends_with_failover(error: &RpcError, view: &NodeView) -> bool {
    let reasons = [Reason::NotPrimary, Reason::NoPrimary, Reason::NotConfirmed, Reason::PositionNotReached];
    reasons.contains(&error.reason) && view.can_forward() && !view.is_delayed()
}

#[cfg(test)]
mod tests;
