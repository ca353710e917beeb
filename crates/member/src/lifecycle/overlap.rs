//! After a change of `archive_url`, the primary also archives to the old repository until the new one has a backup. The moments
//! before that backup can be restored only from the old one.
//!
//! Every node notices and stores the change, so the next primary continues. An old repository that fails holds no WAL back, because
//! a change of `archive_url` is the way out of that failure.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use understudy_backup::archive::{FormerArchive, WalSource};
use understudy_backup::repository::Repository;
use understudy_backup::seed::SeedHooks;
use understudy_engine::Hold;
use understudy_rules::state::ClusterState;
use understudy_types::data_dir::ARCHIVE_MOVE;
use understudy_types::{Backoff, Lsn, TimelineId, WatchExt, command_for, run_blocking};
use understudy_wal::small_file::{self, FileState};

use super::ending::{Failure, end_segment};
use super::repository::{is_own, repository_of};
use crate::facts;
use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::view::NodeView;

const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// How often the new repository is searched for a backup, unless a member reports one.
const SEARCH_INTERVAL: Duration = Duration::from_secs(600);
const BACKOFF: Backoff = Backoff::from_millis(1_000, 15_000);
const OUTAGE_MAX: Duration = Duration::from_secs(600);
const HOLDER: &str = "the former archive";

/// The latest change of `archive_url`, while the old repository needs WAL.
#[derive(Clone, Serialize, Deserialize)]
struct Move {
    /// The state before the change, without the users.
    old: ClusterState,
    to: String,
    at: Lsn,
}

/// Runs until it is dropped.
pub(super) async fn follow_moves(node: Arc<NodeHandles>) {
    let (files, path) = (Arc::clone(&node.machine.files), node.config.data_dir.join(ARCHIVE_MOVE));
    let found = run_blocking(move || small_file::read::<Option<Move>>(&*files, &path)).await;
    if matches!(found, Err(_) | Ok(FileState::Faulty(_))) {
        tracing::warn!("cannot read the file {ARCHIVE_MOVE}: make a backup if the archive has none");
    }
    let mut stored = found.ok().and_then(FileState::intact).flatten();

    let mut views = node.view.subscribe();
    let mut before = views.with(|view| Arc::clone(&view.cluster));
    let mut has_begun = false;
    let mut latest = JoinSet::<Option<()>>::new();
    while views.changed().await.is_ok() {
        if matches!(latest.try_join_next(), Some(Ok(Some(())))) {
            store(&node, None).await;
        }

        let view = views.get();
        let old = std::mem::replace(&mut before, Arc::clone(&view.cluster));
        let url = &before.settings.archive_url;
        let is_new = std::mem::replace(&mut has_begun, view.archived().is_some()) && old.settings.archive_url != *url;
        let Some(engine) = &view.engine else { continue };
        if is_new {
            let size = engine.wal().segment_size();
            stored = Some(Move {
                old: ClusterState { access: Arc::default(), managed: Default::default(), ..ClusterState::clone(&old) },
                to: url.clone(),
                at: size.start_of(size.segment_of(engine.visible().get().lsn)),
            });
        }

        // A directory may come to belong to another cluster, which inherits nothing.
        let Some(moved) = stored.take_if(|it| it.old.system_id == before.system_id && it.to == *url) else { continue };
        let Some(Ok(repository)) = node.config.archive_location(&moved.old).and_then(|place| place.repository()) else {
            continue;
        };
        let hold = view.primary_of.map(|_| engine.hold_wal(HOLDER, Lsn::INVALID));
        if is_new {
            store(&node, Some(moved.clone())).await;
        }
        let overlap = Overlap {
            node: Arc::clone(&node),
            old: moved.old,
            repository,
            moved_at: moved.at,
            must_own: (!is_new).then_some(moved.to),
            hold,
            searched: None,
            has_backup: false,
            has_earlier_backup: false,
            is_reported: false,
            reached: Lsn::INVALID,
            end: None,
        };
        latest.detach_all();
        latest.spawn(node.stop.clone().run_until_cancelled_owned(overlap.run()));
    }
}

async fn store(node: &NodeHandles, moved: Option<Move>) {
    let (files, path) = (Arc::clone(&node.machine.files), node.config.data_dir.join(ARCHIVE_MOVE));
    if let Err(error) = run_blocking(move || small_file::write(&*files, &path, &moved)).await {
        tracing::warn!(%error, "cannot write the file {ARCHIVE_MOVE}: make a backup before the next restart");
    }
}

struct Overlap {
    node: Arc<NodeHandles>,
    old: ClusterState,
    repository: Repository,
    /// The new repository has the WAL from here on.
    moved_at: Lsn,
    /// A clone has the stored move too. So after a start, the repository at this URL must accept the timeline first.
    must_own: Option<String>,
    hold: Option<Hold>,
    /// When the new repository was last searched, and how often the members had used it by then.
    searched: Option<(Instant, u64)>,
    has_backup: bool,
    /// The new repository has a backup from before the change, so the primary makes no first one.
    has_earlier_backup: bool,
    is_reported: bool,
    /// How far the old archive reaches, and how far it must. Choosing the end fills a segment, so it outlasts a failure.
    reached: Lsn,
    end: Option<Lsn>,
}

impl Overlap {
    async fn run(mut self) {
        let mut pauses = BACKOFF.within(OUTAGE_MAX);
        while self.node.view.with(|view| view.cluster.settings.archive_url != self.old.settings.archive_url) {
            let Some(timeline) = self.node.view.with(|view| self.timeline(view)) else {
                (self.hold, self.end) = (None, None);
                if self.is_covered().await {
                    return;
                }
                sleep(STEP_INTERVAL).await;
                continue;
            };

            let before = self.reached;
            let archived = self.archive(timeline).await;
            self.report(false);
            let Err(error) = archived else { return };
            self.hold = None;
            if self.reached > before {
                pauses = BACKOFF.within(OUTAGE_MAX);
            }
            let Some(pause) = pauses.next() else {
                let url = self.repository.url();
                return tracing::warn!(url, %error, "the former archive ends early: make a backup in the new one");
            };
            sleep(pause).await;
        }
    }

    /// `None` unless this node is the primary, and may continue the old archive.
    fn timeline(&self, view: &NodeView) -> Option<TimelineId> {
        let is_left = view.cluster.settings.archive_url != self.old.settings.archive_url;
        view.primary_of.filter(|own| is_left && *own == view.cluster.timeline() && view.fence.is_none())
    }

    /// Succeeds when the old repository needs nothing more.
    async fn archive(&mut self, timeline: TimelineId) -> Result<(), Failure> {
        self.repository.check_archive().await?;
        if Repository::of_state(&self.old, None)?.manifest_names().await?.is_empty() {
            return Ok(());
        }
        // A clone that was given another URL before it could reach the repository must stay out of it.
        if self.repository.check_history(&self.old.history).await? < self.old.timeline() {
            return Err("the timeline of the change was never archived there".into());
        }
        if let Some(url) = &self.must_own {
            let state = self.node.view.with(|view| Arc::clone(&view.cluster));
            let new = repository_of(&self.node, &state).ok_or("the new repository cannot be used")?;
            if state.settings.archive_url != *url || !is_own(&self.node, &new, &state).await {
                return Err("the new repository lacks the present timeline".into());
            }
        }
        self.must_own = None;

        let mut archive = FormerArchive::new(self.repository.clone());
        while self.end.is_none_or(|end| self.reached < end) {
            let own = |view: &Arc<NodeView>| (self.timeline(view) == Some(timeline)).then(|| Arc::clone(&view.cluster));
            let state = self.node.view.with(own).ok_or("this node is no longer the primary")?;
            if self.end.is_none() && self.is_covered().await {
                self.end = Some(end_segment(&self.node).await?.lsn);
            }
            self.report(self.end.is_none() && self.has_earlier_backup && state.settings.backup_schedule.is_empty());

            // A repository that hangs must not keep the data open.
            let (wal, oldest) = {
                let data = self.node.upstream.data_source().ok_or("the data is not open")?;
                self.hold = self.node.space.get().allows_backups().then(|| data.engine.hold_wal(HOLDER, self.reached));
                (WalSource::of(&data.engine, data.wal_dir), data.engine.wal().first())
            };
            let advanced = archive.advance(&wal, &state.history, oldest).await?;
            if std::mem::replace(&mut self.reached, advanced) == advanced {
                sleep(STEP_INTERVAL).await;
            }
        }
        tracing::info!(url = self.repository.url(), reached = %self.reached, "the former archive is complete");
        Ok(())
    }

    /// Acts only on changes, because a running backup reports under the same task.
    fn report(&mut self, is_endless: bool) {
        if std::mem::replace(&mut self.is_reported, is_endless) != is_endless {
            let problem = format!(
                "the former repository {} still receives WAL, because the new one has no recent backup and none is scheduled; run: {}",
                self.repository.url(),
                command_for(self.old.system_id, "backup create")
            );
            self.node.problems.update(Task::Backup, is_endless.then_some(problem));
        }
    }

    /// Whether the new repository restores all further moments, or there is none to wait for.
    async fn is_covered(&mut self) -> bool {
        let Ok(new) = self.node.view.with(|view| view.repository()) else {
            return self.node.view.with(|view| view.cluster.settings.archive_url.is_empty());
        };
        let uses =
            self.node.view.with(|view| view.nodes.values().map(|it| facts::of(&it.report).repository_uses).sum());
        if self.searched.is_none_or(|(at, known)| known != uses || at.elapsed() >= SEARCH_INTERVAL) {
            self.searched = Some((Instant::now(), uses));
            let backups = new.backups().await.unwrap_or_default().readable;
            self.has_backup |= backups.iter().any(|backup| backup.at.lsn >= self.moved_at);
            self.has_earlier_backup = backups.iter().any(|backup| backup.at.lsn < self.moved_at);
        }
        self.has_backup
    }
}
