//! The archive: what this node archives, and the WAL that it keeps for it (INV-RETAIN).
//!
//! The rules decide with every step ([`archive_duty`]), and a task of [`understudy_backup::archive`] carries it out. Until
//! it is known how far the archive reaches, the node keeps all its WAL.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use understudy_backup::archive::{ArchiveLocation, ArchiveOrder, ArchivePlan, ArchiveStatus, Archiver, WalSource};
use understudy_engine::{Engine, Hold};
use understudy_rules::health::observation::NodeRole;
use understudy_rules::lifecycle::Fence;
use understudy_rules::retention::archive::{
    ArchiveProgress, ArchiveReport, ArchiveView, MemberWal, WalRange, archive_duty,
};
use understudy_rules::settings::ArchiveMode;
use understudy_rules::state::{ClusterState, HistoryEntry};
use understudy_types::{Feature, Lsn, NodeId, TimelineHistory, TimelineId, WatchExt, millis};

use super::Agent;
use super::seeding::WAL_HOLD_TIMEOUT;
use crate::node::{NodeConfig, NodeHandles, StopHandle};

/// The `archive_timeout` of a primary that has found its replacement at the address of a member. It answers no claim, so nothing else
/// archives its last commits before an operator stops it.
const REPLACED_TIMEOUT_MS: u64 = 3_000;

/// The archiver of this node, and what it was told last.
pub(super) struct ArchiverHandle {
    orders: watch::Sender<ArchiveOrder>,
    status: watch::Receiver<ArchiveStatus>,
    /// `None` if WAL is not archived.
    location: Option<ArchiveLocation>,
    history: Arc<Vec<HistoryEntry>>,
    timelines: TimelineHistory,
    hold: Option<(Lsn, Hold)>,
    switching: Option<SegmentSwitcher>,
    /// When each other node last reported its WAL. A node that has just started sends heartbeats, but does not know its WAL yet.
    wal_reported_at: BTreeMap<NodeId, Instant>,
}

/// Ends WAL segments of the primary after `archive_timeout`, until it is dropped.
struct SegmentSwitcher {
    timeline: TimelineId,
    timeout_ms: u64,
    _stop: DropGuard,
}

impl ArchiverHandle {
    /// Starts the archiver, which has nothing to do yet.
    pub fn start(node: &NodeHandles) -> Self {
        let (orders, status) = (watch::Sender::default(), watch::Sender::default());
        let (dir, StopHandle { stop, ended }) = (node.config.data_dir.clone(), node.archiver.clone());
        let (reported, archiver) = (status.subscribe(), Archiver::new(dir, orders.subscribe(), status, stop));
        let archiver = archiver.with_shell_commands(node.config.allow_shell_commands);
        tokio::spawn(async move {
            let _ended = ended.drop_guard();
            archiver.run().await;
        });
        Self {
            status: reported,
            location: None,
            history: Arc::default(),
            timelines: TimelineHistory::new(),
            hold: None,
            switching: None,
            wal_reported_at: BTreeMap::new(),
            orders,
        }
    }

    /// Called with every cluster state.
    pub fn learn(&mut self, cluster: &ClusterState, config: &NodeConfig) {
        self.location = config.archive_location(cluster);
        if *self.history != cluster.history {
            self.history = Arc::new(cluster.history.clone());
            self.timelines = cluster.timeline_history();
        }
    }

    /// How far the archive reaches; `None` if this is unknown, or if WAL is not archived.
    fn progress(&self) -> Option<ArchiveProgress> {
        let id = self.location.as_ref()?.id();
        self.status.with(|status| status.progress).filter(|progress| progress.archive == id)
    }

    /// Called when the data was opened, before any WAL is removed.
    pub fn open(&mut self, engine: &Engine, source: WalSource) {
        self.hold_wal(engine);
        self.orders.send_modify(|order| order.source = Some(source));
    }

    /// Called before the data is closed.
    pub fn close(&mut self) {
        self.orders.send_modify(|order| order.source = None);
        (self.hold, self.switching) = (None, None);
    }

    fn hold_wal(&mut self, engine: &Engine) {
        let size = engine.wal().segment_size();
        let from = self
            .location
            .as_ref()
            .map(|_| self.progress().map_or(Lsn::INVALID, |progress| progress.next(&self.timelines, size)));
        if self.hold.as_ref().map(|(from, _)| *from) != from {
            // The new hold begins before the old one ends.
            self.hold = from.map(|from| (from, engine.hold_wal("the archive", from)));
        }
    }

    /// For `status`: the place, and what the archiver of this node did. `None` if WAL is not archived.
    pub fn status(&self) -> Option<(String, ArchiveStatus)> {
        Some((self.location.as_ref()?.to_string(), self.status.get()))
    }
}

impl Agent {
    pub(super) fn update_archive(&mut self, engine: &Engine) {
        self.archiving.hold_wal(engine);
        self.end_segments_in_time(engine);
        self.note_reported_wal();
        let plan = self.archive_plan(engine);
        self.archiving.orders.send_if_modified(|order| {
            let is_new = order.plan != plan;
            order.plan = plan;
            is_new
        });
    }

    fn archive_plan(&self, engine: &Engine) -> ArchivePlan {
        let ArchiverHandle { location, history, timelines, .. } = &self.archiving;
        let (oldest, segment_size) = (engine.wal().first(), engine.wal().segment_size());
        let progress = self.archiving.progress();
        let Some(id) = location.as_ref().map(ArchiveLocation::id).filter(|_| !history.is_empty()) else {
            return ArchivePlan::default();
        };
        let mut view = ArchiveView {
            is_primary: true,
            oldest,
            next: progress.map(|progress| progress.next(timelines, segment_size)),
            segment_size,
            others: Vec::new(),
            primary_for_ms: 0,
        };
        let is_primary = self.role.primary().is_some_and(|primary| primary.timeline == timelines.latest());
        let mut heard = None;
        // In mode `always`, every node has an archive of its own.
        if self.cluster.settings.archive_mode == ArchiveMode::On {
            view.is_primary = is_primary;
            view.primary_for_ms = self.role.primary().map_or(0, |primary| millis(primary.opened_at.elapsed()));
            view.others = self.wal_of_others();
            let reported = self.table.reports().filter_map(|(_, report)| report.archive.progress);
            let here = reported.filter(|progress| progress.archive == id);
            heard = here.reduce(|one, other| one.furthest(other, timelines));
        }
        let (duty, history) = (archive_duty(&view), Arc::clone(history));
        let access = self.cluster.version.check(Feature::ArchivedUsers).ok().map(|()| Arc::clone(&self.cluster.access));
        ArchivePlan { location: location.clone(), duty, heard, oldest, history, is_primary, access }
    }

    fn note_reported_wal(&mut self) {
        let now = Instant::now();
        for (id, report) in self.table.reports() {
            if report.archive.oldest.is_some()
                && let Some(ago) = self.table.heard(id, now)
            {
                self.archiving.wal_reported_at.insert(id, now - ago);
            }
        }
    }

    fn wal_of_others(&self) -> Vec<MemberWal> {
        let (me, now) = (self.node.me.node_id, Instant::now());
        let others = self.cluster.members.iter().filter(|(id, member)| **id != me && member.kind.has_data());
        let wal = |id| {
            let report = self.table.recent_report(id, WAL_HOLD_TIMEOUT, now)?;
            let is_primary = report.role == NodeRole::Primary && report.timeline == self.cluster.timeline();
            Some((is_primary, WalRange { from: report.archive.oldest?, until: report.wal.flush_lsn }))
        };
        others
            .map(|(id, _)| {
                let reported_ms_ago = self.archiving.wal_reported_at.get(id).map(|at| millis(now - *at));
                let (is_primary, wal) = wal(*id).map_or((false, None), |(is_primary, wal)| (is_primary, Some(wal)));
                MemberWal { is_primary, wal, reported_ms_ago }
            })
            .collect()
    }

    pub(super) fn archive_report(&self, engine: Option<&Engine>) -> ArchiveReport {
        let Some(engine) = engine else { return ArchiveReport::default() };
        let is_shared = self.cluster.settings.archive_mode == ArchiveMode::On;
        let progress = self.archiving.progress().filter(|_| is_shared);
        // A standby archives what the primary lacks, and so also a segment that the primary cannot read.
        let unreadable = self.role.primary().and_then(|_| self.archiving.status.with(|status| status.unreadable_until));
        ArchiveReport { oldest: unreadable.max(Some(engine.wal().first())), progress }
    }

    /// What was written is archived at the latest after `archive_timeout`.
    fn end_segments_in_time(&mut self, engine: &Engine) {
        let is_replaced = self.conditions.fence.as_ref().is_some_and(Fence::ends_membership);
        let timeout_ms = if is_replaced { REPLACED_TIMEOUT_MS } else { self.cluster.settings.archive_timeout_ms };
        let is_needed = self.archiving.location.is_some() && timeout_ms > 0;
        let wanted = self.role.primary().filter(|_| is_needed).map(|primary| (primary.timeline, timeout_ms));
        let present = self.archiving.switching.as_ref().map(|it| (it.timeline, it.timeout_ms));
        if wanted == present {
            return;
        }
        self.archiving.switching = wanted.map(|(timeline, timeout_ms)| {
            let (engine, stop) = (engine.clone(), self.node.stop.child_token());
            let stopped: CancellationToken = stop.clone();
            tokio::spawn(async move {
                tokio::select! {
                    () = stopped.cancelled() => {}
                    () = engine.switch_segments_after(Duration::from_millis(timeout_ms)) => {}
                }
            });
            SegmentSwitcher { timeline, timeout_ms, _stop: stop.drop_guard() }
        });
    }
}
