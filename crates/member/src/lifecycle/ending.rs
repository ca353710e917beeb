//! A primary archives its last commits: after a demotion or the claim of a replacement, and when it stops without a successor.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use understudy_backup::archive::ArchiveLocation;
use understudy_backup::repository::lifecycle::{EndNote, EndReason};
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_engine::CancelWaiting;
use understudy_rules::lifecycle::{Demotion, Fence, SuccessorKind};
use understudy_rules::settings::{ArchiveMode, Settings};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::{NodeId, Position, WatchExt};

use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::users;
use crate::view::NodeView;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long a stop waits for the archive. Docker kills a container 10 seconds after its signal.
const STOP_MAX: Duration = Duration::from_secs(5);

pub(super) type Failure = Box<dyn Error + Send + Sync>;

/// The URL at which demotions are decided; `None` if no standby can follow a repository of this cluster.
pub fn deciding_url(settings: &Settings) -> Option<&str> {
    (!settings.archive_url.is_empty() && settings.archive_mode == ArchiveMode::On).then_some(&settings.archive_url)
}

pub fn deciding_repository(node: &NodeHandles, state: &ClusterState) -> Result<Option<Repository>, RepositoryError> {
    let open = |_| Repository::of_state(state, node.config.archive_key_file.as_deref());
    deciding_url(&state.settings).map(open).transpose()
}

/// A claim counts once the members know of it, so that no later primary writes after the recorded end.
fn due(view: &NodeView) -> Option<EndReason> {
    if let Some(demotion) = view.cluster.demotion {
        return demotion.end.is_none().then_some(EndReason::Demotion(demotion.number));
    }
    let Some(Fence::Replaced(claim)) = &view.fence else { return None };
    let mut running = view.health.all_running();
    let is_known =
        running.all(|(_, it)| it.report.successors.kind_of(claim.system_id) == Some(SuccessorKind::Replaces));
    (is_known && has_majority(view)).then_some(EndReason::Claim(claim.system_id))
}

fn has_majority(view: &NodeView) -> bool {
    view.cluster.has_majority(|voter| view.health.runs(voter))
}

/// Each step may be repeated, so the next primary simply begins again. Runs until it is dropped.
pub(super) async fn complete_endings(node: Arc<NodeHandles>) {
    let due = |view: &NodeView| due(view).zip(view.primary_of);
    loop {
        let present = node.view.with(|view| due(view));
        let completing = async {
            let Some((ending, _)) = present else { return std::future::pending().await };
            loop {
                match complete(&node, ending).await {
                    Ok(()) if matches!(ending, EndReason::Claim(_)) => {
                        node.problems.clear(Task::Demotion);
                        return std::future::pending().await;
                    }
                    Ok(()) => {}
                    Err(error) => {
                        let problem =
                            error.downcast_ref().map_or_else(|| error.to_string().into(), RepositoryError::problem);
                        node.problems.set(Task::Demotion, problem.context("the last commits cannot be handed over"));
                    }
                }
                sleep(RETRY_INTERVAL).await;
            }
        };
        tokio::select! {
            () = completing => {}
            () = until(&node, |view| due(view) != present) => node.problems.clear(Task::Demotion),
        }
    }
}

async fn complete(node: &NodeHandles, ending: EndReason) -> Result<(), Failure> {
    let state = node.view.with(|view| Arc::clone(&view.cluster));
    let key_file = node.config.archive_key_file.as_deref();
    let repository = match ending {
        EndReason::Demotion(_) => deciding_repository(node, &state)?,
        EndReason::Claim(_) if state.settings.archive_url.is_empty() => None,
        // A restore can also read the archive of one node.
        EndReason::Claim(_) => Some(Repository::of_state(&state, key_file)?),
    };
    if let EndReason::Claim(_) = ending {
        let Some(repository) = &repository else { return Ok(()) };
        if repository.end_of(ending).await?.is_some() {
            return Ok(());
        }
        // A clone or a deposed primary must not speak for the cluster.
        if let Some(archive) = ArchiveLocation::of(&state, &node.config.name, key_file).and_then(|it| it.repository()) {
            archive?.check_history(&state.history).await?;
        }
        node.confirmer.confirm(state.timeline()).await.map_err(|_| "no majority confirms the primary")?;
        super::store(node).await?;
    }
    if let Some(repository) = &repository {
        repository.note_begun(ending).await?;
        users::store(node, &state).await?;
    }

    // A claim whose content cannot be read is answered like that of a restore.
    let survivor = match (ending, &repository) {
        (EndReason::Claim(claimant), Some(repository)) => {
            repository.impatiently(repository.survivor_of(claimant)).await.unwrap_or_default()
        }
        (EndReason::Claim(_), None) | (EndReason::Demotion(_), _) => None,
    };
    let (mut end, is_partial) = tokio::select! {
        end = end_segment(node) => (end?, false),
        Some(end) = end_without_spare(node, survivor) => (end, true),
    };
    if !is_partial {
        until(node, |view| view.archived() >= Some(end.lsn)).await;
    }
    if let Some(repository) = &repository {
        let ended = EndNote { end, settings: state.settings.clone(), is_partial };
        // Another attempt would fill another segment.
        end = loop {
            match repository.note_end(ending, ended.clone()).await {
                Ok(first) => break first.end,
                Err(error) => node.problems.set(Task::Demotion, error.problem().context("the end cannot be recorded")),
            }
            sleep(RETRY_INTERVAL).await;
        };
    }

    let applied = node.control.state().get();
    if let EndReason::Demotion(number) = ending
        && applied.state.demotion == Some(Demotion { number, end: None })
    {
        let demotion = Some(Demotion { number, end: Some(end) });
        node.control.propose(Command::SetDemotion { generation: applied.state.generation, demotion }).await?;
    }
    Ok(())
}

/// Returns a position after all earlier commits, in a complete segment. Only a fence prevents later ones.
pub(super) async fn end_segment(node: &NodeHandles) -> Result<Position, Failure> {
    let engine = node.view.with(|view| view.engine.clone()).ok_or("the data is not open")?;
    let deadline = Instant::now() + node.view.with(|view| view.commit_deadline());
    engine.mark_time(deadline).await?;

    let end = engine.visible().get();
    engine.switch_segment(deadline).await?;
    Ok(end)
}

/// Returns once commits wait for the synchronous spare that takes over. No segment can end then, but that spare needs no archive for
/// the commits that were acknowledged at level `on`. The waiting commits end as unknown, so that none is acknowledged after the
/// returned position (INV-REPLACED). `None` if the claim has no `survivor`: a restore gets its commits only from the archive.
async fn end_without_spare(node: &NodeHandles, survivor: Option<NodeId>) -> Option<Position> {
    let survivor = survivor?;
    loop {
        let is_away = node.upstream.sync().is_some_and(|sync| sync.lacks_standbys());
        if is_away
            && node.view.with(|view| view.cluster.is_required_spare(survivor))
            && let Some(engine) = node.view.with(|view| view.engine.clone())
        {
            engine.cancel_waiting(CancelWaiting::All);
            return Some(engine.visible().get());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Returns how many bytes of WAL stay unarchived because this server stops. That is zero unless it is the last primary.
pub(super) async fn archive_before_stop(node: &NodeHandles) -> u64 {
    if !node.view.with(|view| must_archive(view)) {
        return 0;
    }

    let archiving = async {
        let Some(engine) = node.view.with(|view| view.engine.clone()) else { return };
        let has_commits = node.view.with(|view| left(view)) > 0;
        if has_commits
            && node.view.with(|view| has_majority(view))
            && let Err(error) = end_segment(node).await
        {
            tracing::info!(%error, "cannot end the last wal segment");
        }

        let size = engine.wal().segment_size();
        let complete = size.start_of(size.segment_of(engine.safe().get()));
        until(node, |view| view.archived() >= Some(complete) || left(view) == 0).await;
    };
    timeout(STOP_MAX, archiving).await.ok();

    let bytes = node.view.with(|view| left(view));
    if bytes > 0 {
        tracing::warn!(bytes, "stopping although the last wal is not archived");
    }
    bytes
}

pub(super) fn must_archive(view: &NodeView) -> bool {
    let has_ended = view.cluster.demotion.is_some_and(|demotion| demotion.end.is_some());
    view.archive.is_some() && !has_ended && view.cluster.primary().is_some_and(|primary| primary.node == view.me)
}

/// The unarchived bytes of the last primary. Commits at level `local` are acknowledged before they are safe.
fn left(view: &NodeView) -> u64 {
    let Some((engine, safe)) = view.engine.as_ref().zip(view.to_archive()).filter(|_| must_archive(view)) else {
        return 0;
    };
    let from = view.archived().unwrap_or_else(|| engine.wal().first());
    safe.saturating_since(from) + engine.wal().end().lsn.saturating_since(engine.safe().get())
}

pub(super) async fn until(node: &NodeHandles, condition: impl Fn(&NodeView) -> bool) {
    drop(node.view.subscribe().wait_for(|view| condition(view)).await);
}
