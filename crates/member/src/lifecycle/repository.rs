//! The primary reads the lifecycle notes of its cluster in the repository, and keeps them current there. No election waits for that.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use understudy_backup::new_cluster;
use understudy_backup::repository::lifecycle::{
    LifecycleNotes, LivenessNote, Outcome, READ_INTERVAL, SEEN_INTERVAL, announce, rivals,
};
use understudy_backup::repository::liveness::LivenessWriter;
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_rules::lifecycle::{Fence, Successor, SuccessorKind};
use understudy_rules::settings::{ArchiveMode, Settings};
use understudy_rules::state::ClusterState;
use understudy_types::{SystemId, WatchExt, WatchReceiverExt, command_for, unix_ms};

use super::{claims, ending, overlap};
use crate::mesh::foreign::is_self_or_ancestor;
use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::view::NodeView;

/// How long after a start writes wait for the first answer of the repository.
const FIRST_READ_MAX: Duration = Duration::from_secs(2);
const FIRST_NOTE_INTERVAL: Duration = Duration::from_millis(100);
/// Writes of the notes that fail for this long are a failing task.
const UNWRITTEN_MAX: Duration = Duration::from_secs(10);
/// How long a primary tries to tell the old repository that the archive has moved.
const MOVE_NOTE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// A successor without a liveness note for this long was probably a drill. Clocks may differ.
const SILENCE_MS_MAX: i64 = 30 * 60 * 1_000;

pub(super) fn spawn(node: &Arc<NodeHandles>) {
    let stop = || node.stop.clone();
    let state = &node.control.state().get().state;
    let own = repository_of(node, state).filter(|_| !node.is_new);
    if own.is_some() || state.predecessor.as_ref().is_some_and(|it| !it.repositories.is_empty()) {
        node.mesh.lifecycle.own_fence.send_replace(Some(Fence::Starting));
        tokio::spawn(read_first(Arc::clone(node), own));
    }
    tokio::spawn(stop().run_until_cancelled_owned(keep_current(Arc::clone(node))));
    tokio::spawn(stop().run_until_cancelled_owned(tell_predecessor(Arc::clone(node))));
    if state.predecessor.is_some() {
        tokio::spawn(stop().run_until_cancelled_owned(read_claims_beside_predecessor(Arc::clone(node))));
    }
    tokio::spawn(stop().run_until_cancelled_owned(report_rivals(Arc::clone(node))));
    tokio::spawn(stop().run_until_cancelled_owned(overlap::follow_moves(Arc::clone(node))));
    tokio::spawn(stop().run_until_cancelled_owned(ending::complete_endings(Arc::clone(node))));
}

/// The archiver reports a URL that cannot be used.
pub(super) fn repository_of(node: &NodeHandles, state: &ClusterState) -> Option<Repository> {
    Repository::of_state(state, node.config.archive_key_file.as_deref()).ok()
}

/// A site that returns should not accept a single write, and neither should a new cluster that was replaced before its first start.
async fn read_first(node: Arc<NodeHandles>, own: Option<Repository>) {
    let reading_own = async {
        if let Some(repository) = own
            && let Ok(lifecycle) = repository.lifecycle().await
        {
            node.mesh.lifecycle.learn(lifecycle.successors.all());
        }
    };
    timeout(FIRST_READ_MAX, futures::future::join(reading_own, read_predecessor(&node))).await.ok();
    node.mesh.lifecycle.own_fence.send_modify(|fence| drop(fence.take_if(|fence| *fence == Fence::Starting)));
}

/// Learns what the directory of the predecessor says about this cluster, and returns it; `None` if that is not known.
async fn read_predecessor(node: &NodeHandles) -> Option<Vec<Successor>> {
    let state = &node.control.state().get().state;
    let predecessor = state.predecessor.as_ref().filter(|it| it.successor_kind.is_some())?;
    let reading = rivals(predecessor, state.system_id, node.config.archive_key_file.as_deref());
    let found = timeout(READ_INTERVAL, reading).await.ok()?.ok()?;
    node.mesh.lifecycle.learn(&found);
    Some(found)
}

/// Reads the claims that cannot reach the cluster's own directory, because that is elsewhere, or may not exist yet.
async fn read_claims_beside_predecessor(node: Arc<NodeHandles>) {
    let began = Instant::now();
    loop {
        sleep(READ_INTERVAL).await;
        let is_due = |view: &NodeView| {
            let shared = view.cluster.predecessor.as_ref().and_then(|it| it.repositories.first());
            let archives_there = shared == Some(&view.cluster.settings.archive_url) && began.elapsed() > SEEN_INTERVAL;
            view.primary_of.is_some() && !archives_there
        };
        if node.view.with(|view| is_due(view)) {
            read_predecessor(&node).await;
        }
    }
}

/// Tells the predecessor of this cluster, whose repository may have been away with its site.
async fn tell_predecessor(node: Arc<NodeHandles>) {
    let applied = node.control.state().get();
    let Some(predecessor) = applied.state.predecessor.as_ref() else { return };
    let own = applied.state.system_id;
    let key_file = node.config.archive_key_file.as_deref();

    let began = Instant::now();
    while let Err(error) = announce(predecessor, own, key_file).await {
        tracing::debug!(%error, "cannot tell the old cluster of this one");
        sleep((began.elapsed() / 10).clamp(READ_INTERVAL, SEEN_INTERVAL)).await;
    }
}

/// Reports the clusters that may accept writes beside this one.
async fn report_rivals(node: Arc<NodeHandles>) {
    let mut known = node.mesh.lifecycle.successors.subscribe();
    let mut declared = Vec::new();
    loop {
        let state = &node.control.state().get().state;
        declared = read_predecessor(&node).await.unwrap_or(declared);

        let mut problems = Vec::new();
        let mut silent = Vec::new();
        let successors = known.get_and_update();
        for Successor { system_id, source, .. } in
            successors.all().filter(|it| it.successor_kind == SuccessorKind::Promoted)
        {
            if declared.iter().all(|rival| rival.system_id != *system_id)
                && let Some(repository) = repository_of(&node, state)
                && let Ok(Some(seen_ms)) = repository.impatiently(repository.last_seen_ms(*system_id)).await
                && unix_ms().saturating_sub(seen_ms) > SILENCE_MS_MAX
            {
                silent.push(*system_id);
                continue;
            }
            problems.push(format!(
                "cluster {system_id} continues the same data, according to {source}, so both may accept writes; to \
                 fence that one, run: {}",
                command_for(state.system_id, format!("unfence {system_id}"))
            ));
        }
        node.mesh.lifecycle.silent.send_replace(silent);
        node.problems.update(Task::Successor, (!problems.is_empty()).then(|| problems.join("; ")));
        timeout(SEEN_INTERVAL, known.changed()).await.ok();
    }
}

/// Those that continue a dismissed successor take its place. `successor_kind` is the one that it had.
pub async fn learn_heirs(
    node: &NodeHandles,
    dismissed: SystemId,
    successor_kind: SuccessorKind,
) -> Result<(), RepositoryError> {
    let state = &node.control.state().get().state;
    let Some(repository) = repository_of(node, state) else { return Ok(()) };
    let (last, its_successors) = repository.end_of_chain(dismissed).await?;

    let reported = its_successors.undismissed().map(|it| (it.system_id, SuccessorKind::Promoted));
    for (heir, successor_kind) in reported.chain([(last, successor_kind.min(SuccessorKind::Replaces))]) {
        if !is_self_or_ancestor(state, heir) {
            node.mesh.lifecycle.learn([&repository.successor(heir, successor_kind)]);
        }
    }
    Ok(())
}

async fn keep_current(node: Arc<NodeHandles>) {
    let subject = |view: &NodeView| {
        let settings = &view.cluster.settings;
        (view.primary_of, settings.archive_url.clone(), settings.archive_encryption)
    };
    let mut views = node.view.subscribe();
    loop {
        let (before, state) = views.with(|view| (subject(view), Arc::clone(&view.cluster)));
        let repository = before.0.and_then(|_| repository_of(&node, &state));
        let exchanging = async {
            let Some(repository) = &repository else { return std::future::pending().await };
            let mut last = LastExchange::default();
            let began = Instant::now();
            let mut read_at = began;
            loop {
                if let Some(lifecycle) = claims::read(&node, repository, &mut read_at).await {
                    let outcome = write_news(&node, repository, &lifecycle, &mut last).await;
                    report_write(&node, outcome, &mut last.failing_since);
                }
                // Until its first liveness note, a copy that begins to archive looks like a rival of its original.
                let is_urgent = is_copy(&state) && last.seen.is_none() && began.elapsed() < READ_INTERVAL;
                sleep(if is_urgent { FIRST_NOTE_INTERVAL } else { READ_INTERVAL }).await;
            }
        };
        tokio::select! {
            () = exchanging => {}
            () = async { drop(views.wait_for(|view| subject(view) != before).await) } => {}
        }

        node.problems.clear(Task::Claims);
        node.problems.clear(Task::LivenessNote);
        let seen = views.with(|view| liveness_note(view)).filter(|seen| seen.archive_url != before.1);
        if let Some((left, seen)) = repository.zip(seen) {
            tokio::spawn(timeout(MOVE_NOTE_MAX, note_move(Arc::clone(&node), left, state, seen)));
        }
    }
}

/// The liveness note is the last write of [`write_news`], so every failure there holds it back.
fn report_write(node: &NodeHandles, outcome: Result<(), RepositoryError>, failing_since: &mut Option<Instant>) {
    const CONTEXT: &str = "the primary cannot store its liveness note, so other sites take the cluster for down";
    let Err(error) = outcome else {
        *failing_since = None;
        node.problems.clear(Task::LivenessNote);
        return;
    };

    tracing::debug!(%error, "cannot write the fate of the cluster");
    if failing_since.get_or_insert_with(Instant::now).elapsed() >= UNWRITTEN_MAX {
        node.problems.set(Task::LivenessNote, error.problem().context(CONTEXT));
    }
}

/// Without this note, standbys report only that the cluster is silent.
async fn note_move(node: Arc<NodeHandles>, left: Repository, state: Arc<ClusterState>, seen: LivenessNote) {
    let moved = LivenessNote { has_moved: true, ..seen };
    let is_back = || node.view.with(|view| view.cluster.settings.archive_url == state.settings.archive_url);
    while !is_back() {
        let version = node.view.with(|view| view.cluster.version);
        if is_own(&node, &left, &state).await && left.note_move(&moved, version).await.is_ok() {
            return;
        }
        sleep(SEEN_INTERVAL).await;
    }
}

/// A clone or a deposed primary must not speak for the cluster.
pub(super) async fn is_own(node: &NodeHandles, repository: &Repository, state: &ClusterState) -> bool {
    let archive = match state.settings.archive_mode {
        ArchiveMode::On => repository.clone(),
        ArchiveMode::Always => repository.clone().below(node.config.name.as_str()),
    };
    archive.check_history(&state.history).await.is_ok_and(|stored| stored == state.timeline())
}

fn is_copy(state: &ClusterState) -> bool {
    state.predecessor.as_ref().is_some_and(|predecessor| predecessor.successor_kind.is_none())
}

fn liveness_note(view: &NodeView) -> Option<LivenessNote> {
    let settings = &view.cluster.settings;
    Some(LivenessNote {
        time_ms: unix_ms(),
        written: view.to_archive()?,
        archive_timeout_ms: settings.archive_timeout_ms,
        archive_url: settings.archive_url.clone(),
        has_moved: false,
        settings: Some(new_cluster::settings(settings, false)),
        is_copy: is_copy(&view.cluster),
    })
}

#[derive(Default)]
struct LastExchange {
    seen: Option<(Instant, Settings)>,
    writer: LivenessWriter,
    failing_since: Option<Instant>,
    /// Open in the repository, but not in the cluster state.
    stray_demotion: Option<u64>,
}

/// Tells the repository what its notes in `lifecycle` lack.
async fn write_news(
    node: &NodeHandles,
    repository: &Repository,
    lifecycle: &LifecycleNotes,
    last: &mut LastExchange,
) -> Result<(), RepositoryError> {
    let applied = node.control.state().get();
    let state = &applied.state;
    // A demotion is noted before it is proposed, for a generation that is at most its number.
    let stray = lifecycle.open_demotion().filter(|_| state.demotion.is_none());
    let taken_back = stray.filter(|number| state.generation.get() > *number || stray == last.stray_demotion);
    last.stray_demotion = stray;

    let known = node.mesh.lifecycle.successors();
    let news: Vec<_> =
        known.all().filter(|it| lifecycle.successors.kind_of(it.system_id) < Some(it.successor_kind)).collect();
    let is_due =
        last.seen.as_ref().is_none_or(|(at, settings)| at.elapsed() >= SEEN_INTERVAL || *settings != state.settings);
    let seen = node.view.with(|view| liveness_note(view)).filter(|_| is_due);

    let has_work = taken_back.is_some() || !news.is_empty() || seen.is_some();
    if !has_work || !is_own(node, repository, state).await {
        return Ok(());
    }
    if !matches!(timeout(READ_INTERVAL, node.confirmer.confirm(state.timeline())).await, Ok(Ok(()))) {
        return Ok(());
    }

    // An operator has forced this while the repository was away, or the proposal has failed.
    if let Some(demotion) = taken_back {
        repository.decide(demotion, Outcome::Cancelled { time_ms: unix_ms() }).await?;
    }
    for successor in news {
        // The repository may have been away at `unfence`. A server may have rights only to its own cluster.
        if let (SuccessorKind::Dismissed, Some(before)) =
            (successor.successor_kind, lifecycle.successors.kind_of(successor.system_id))
        {
            learn_heirs(node, successor.system_id, before).await.ok();
        }
        repository.note_successor(successor.system_id, successor.successor_kind).await?;
    }
    if let Some(seen) = seen {
        last.writer.write(repository, &seen, state.version).await?;
        last.seen = Some((Instant::now(), state.settings.clone()));
    }
    Ok(())
}
