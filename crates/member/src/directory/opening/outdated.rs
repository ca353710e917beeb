//! Stops a sole voter that has gone back to a snapshot, before it opens a timeline (INV-NO-REVERT).
//!
//! Other members notice a revert, but a sole voter may have none that runs. Its repository is then the only evidence. If that
//! continues all that the node has, `recover` can replay the rest, and nothing is lost by stopping. A node with commits of its own
//! serves, and so does one that gets no answer, because the repository must not be needed for a start.
//!
//! A service manager restarts the stopped server again and again. The file `outdated` keeps the finding, so that the old data is
//! not served at the first start at which the repository is away.

use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use understudy_backup::reading::{Continuation, LocalWal};
use understudy_backup::repository::Repository;
use understudy_engine::Engine;
use understudy_rules::settings::ArchiveMode;
use understudy_rules::state::ClusterState;
use understudy_types::data_dir::OUTDATED;
use understudy_types::{FileError, NodeId, Position, SystemId, TimelineId, WatchExt, quoted, run_blocking};
use understudy_wal::files::RealFiles;
use understudy_wal::small_file;

use crate::directory::identity::DataDirError;
use crate::directory::moves::Note;
use crate::error::NodeError;
use crate::node::NodeHandles;

/// How long a start waits for the next answer of the repository, and for Raft to load its log.
const SILENCE_MAX: Duration = Duration::from_secs(5);

/// The content of the file. It counts only for the WAL that it was found for.
#[derive(Serialize, Deserialize)]
struct Finding {
    system_id: SystemId,
    wal_end: Position,
    found: Continuation,
}

/// Fails if the repository continues the WAL of `engine`. The node has promised to act for no timeline below `sealed`.
pub(super) async fn check(node: &NodeHandles, engine: &Engine, sealed: TimelineId) -> Result<(), NodeError> {
    let applied = node.control.state().get();
    let state = &applied.state;
    if node.is_new || state.settings.archive_url.is_empty() || !is_sole_primary(state, node.me.node_id) {
        return Ok(());
    }

    let (system_id, wal_end) = (state.system_id, engine.wal().end());
    let found = Box::pin(ask_repository(node, engine, sealed)).await;
    let dir = node.config.data_dir.clone();
    let found = run_blocking(move || {
        let path = dir.join(OUTDATED);
        if let Some(found) = found {
            let finding = Finding { system_id, wal_end, found };
            small_file::write(&RealFiles, &path, &finding).map_err(FileError::of("write", &path))?;
            return Ok(Some(finding.found));
        }

        let earlier = small_file::read::<Finding>(&RealFiles, &path).map_err(FileError::of("read", &path))?.intact();
        match earlier {
            Some(earlier) if earlier.system_id == system_id && earlier.wal_end == wal_end => Ok(Some(earlier.found)),
            Some(_) => Note::Outdated.remove(&RealFiles, &dir).map(|()| None),
            None => Ok::<_, DataDirError>(None),
        }
    });
    let Some(Continuation { what, needs_restore }) = found.await? else { return Ok(()) };
    Err(NodeError::Outdated {
        path: node.config.data_dir.clone(),
        found: format!("{} continues it with {what}", state.settings.archive_url),
        advice: advice(node, state, needs_restore),
    })
}

/// How to get the later commits.
fn advice(node: &NodeHandles, state: &ClusterState, needs_restore: bool) -> String {
    let argument = |path: &Path| quoted(&path.display().to_string());
    let mut advice = if needs_restore {
        let url = quoted(&state.settings.archive_url);
        format!("run: understudy restore --from {url} --system-id {} --data-dir NEW_DIR --replace", state.system_id)
    } else {
        format!("run: understudy recover --data-dir {} --replace", argument(&node.config.data_dir))
    };
    if let Some(key_file) = node.config.archive_key_file.as_deref().filter(|_| state.settings.archive_encryption) {
        advice += &format!(" --archive-key-file {}", argument(key_file));
    }
    if let Some(spares) = state.spares() {
        advice += &format!("; prefer a takeover by the spare {spares}, which may have more");
    }
    advice
}

fn is_sole_primary(state: &ClusterState, me: NodeId) -> bool {
    state.present_voters().into_iter().eq([me]) && state.primary().is_some_and(|primary| primary.node == me)
}

/// What the repository has after the WAL of this node; `None` if it has nothing, or does not answer.
async fn ask_repository(node: &NodeHandles, engine: &Engine, sealed: TimelineId) -> Option<Continuation> {
    let end = engine.wal().end();
    if timeout(SILENCE_MAX, is_still_sole_voter(node, end.timeline)).await != Ok(true) {
        return None;
    }

    let applied = node.control.state().get();
    let state = &applied.state;
    let repository = Repository::of_state(state, node.config.archive_key_file.as_deref()).ok()?;
    let archive = match state.settings.archive_mode {
        ArchiveMode::On => repository.clone(),
        ArchiveMode::Always => repository.clone().below(node.config.name.as_str()),
    };
    let promised = sealed.max(state.newest_timeline());
    let local = LocalWal { history: &state.history, end, promised, segment_size: engine.wal().segment_size() };

    let mut reading = pin!(local.continuation_in(&repository, &archive));
    let error = loop {
        let answers = repository.answers();
        match timeout(SILENCE_MAX, &mut reading).await {
            Ok(Ok(later)) => return later,
            Ok(Err(error)) => break error.to_string(),
            Err(_) if repository.answers() == answers => break format!("no answer within {SILENCE_MAX:?}"),
            Err(_) => {}
        }
    };
    tracing::warn!(error, "cannot check in the repository whether this node has gone back to a snapshot");
    None
}

/// Just after a start, the cluster state may be older than the Raft log and the WAL. A node that has got other voters since may
/// simply be behind them.
async fn is_still_sole_voter(node: &NodeHandles, wal_timeline: TimelineId) -> bool {
    let me = node.me.node_id;
    let mut leadership = node.control.leadership();
    let is_alone = leadership.wait_for(|it| !it.voters.is_empty()).await.is_ok_and(|it| it.voters.iter().eq([&me]));
    if !is_alone {
        return false;
    }

    let mut states = node.control.state();
    let current = states.wait_for(|applied| applied.state.timeline() >= wal_timeline).await;
    current.is_ok_and(|applied| is_sole_primary(&applied.state, me))
}
