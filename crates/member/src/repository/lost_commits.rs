//! The primary of a replacement reports commits that the old cluster has archived, and that this one lacks.
//!
//! After a takeover, the old primary may return at any time. It is fenced then, but still archives its last commits, which its
//! clients have seen acknowledged. Only an operator can decide what to do with them.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use understudy_backup::reading::{LostCommit, LostCommitSearch, time_text};
use understudy_backup::repository::lifecycle::EndReason;
use understudy_backup::repository::{Encryption, Repository};
use understudy_rules::settings::ArchiveMode;
use understudy_rules::state::ClusterState;
use understudy_rules::state::rewind::Cause;
use understudy_types::{Position, SystemId, quoted, unix_ms};

use crate::node::NodeHandles;
use crate::tasks::Task;

/// How long lost commits are reported after the first of them was archived. That outlasts a weekend.
const REPORT_MS: i64 = 3 * 24 * 60 * 60 * 1_000;
const PAUSE_MIN: Duration = Duration::from_secs(3);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// Runs until it is dropped.
pub(crate) async fn keep_reported(node: Arc<NodeHandles>) {
    let mut views = node.view.subscribe();
    loop {
        let Ok(state) = views.wait_for(|view| view.primary_of.is_some()).await.map(|view| Arc::clone(&view.cluster))
        else {
            return;
        };
        let reporting = async {
            Box::pin(report(&node, &state)).await;
            node.problems.clear(Task::LostCommits);
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = async { drop(views.wait_for(|view| view.primary_of.is_none()).await) } => {}
            () = reporting => {}
        }
        node.problems.clear(Task::LostCommits);
    }
}

/// Returns when there will be nothing more to report.
async fn report(node: &NodeHandles, state: &ClusterState) -> Option<()> {
    let replaced = state.predecessor.as_ref().filter(|it| it.successor_kind.is_some_and(|kind| kind.fences()))?;
    let key_file = node.config.archive_key_file.as_deref().filter(|_| replaced.is_encrypted);
    let url = replaced.repositories.first()?;
    let repository = Repository::open(url, replaced.system_id, Encryption::with_key_file(key_file)).ok()?;

    let index = state.history.iter().rposition(|entry| entry.parent_cluster() == Some(replaced.system_id))?;
    let (inherited, first) = (state.history[..index].to_vec(), &state.history[index]);
    let fork = Position::new(first.switch.parent, first.switch.switch_lsn);
    let has_node_archives = state.settings.archive_mode == ArchiveMode::Always;
    let mut search = LostCommitSearch::new(repository.clone(), has_node_archives, state.segment_size?, inherited, fork);

    let lost = loop {
        let is_final = has_ended(&repository, state.system_id).await;
        match search.run().await {
            Ok(Some(lost)) => break lost,
            Ok(None) if is_final => return None,
            Ok(None) => {}
            // The repository may have been lost with its site.
            Err(error) => tracing::debug!(%error, "cannot search the archive of the replaced cluster"),
        }
        sleep(pause_since(first.time_ms)).await;
    };

    // A restore ends before the end of the archive only at a target, after which the operator wants no commit.
    if first.rewind()?.cause == Cause::Restore && lost.continued_us / 1_000 <= first.time_ms {
        return None;
    }

    let archived_ms = lost.archived_us / 1_000;
    while unix_ms() < archived_ms.saturating_add(REPORT_MS) {
        // After `unfence`, the old cluster goes on, and has its commits.
        if repository.lifecycle().await.is_ok_and(|notes| notes.successors.is_dismissed(state.system_id)) {
            return None;
        }
        node.problems.set(Task::LostCommits, describe(&repository, &lost));
        sleep(pause_since(archived_ms)).await;
    }
    None
}

/// Whether the old cluster is known to have archived its last commit for the cluster `own`.
async fn has_ended(repository: &Repository, own: SystemId) -> bool {
    let Ok(notes) = repository.lifecycle().await else { return false };
    notes.ended.contains(&EndReason::Claim(own))
        || (notes.demotion.is_some() && repository.is_demoted().await.unwrap_or(false))
}

/// A bucket charges for each request, and news gets less likely with time.
fn pause_since(time_ms: i64) -> Duration {
    let age = Duration::from_millis(u64::try_from(unix_ms().saturating_sub(time_ms)).unwrap_or(0));
    (age / 100).clamp(PAUSE_MIN, PAUSE_MAX)
}

fn describe(repository: &Repository, lost: &LostCommit) -> String {
    let old = repository.system_id();
    let archive_of = lost.archive_of.as_ref().map(|node| format!(" --archive-of {node}")).unwrap_or_default();
    let key = if repository.is_encrypted() { " --archive-key-file FILE" } else { "" };
    format!(
        "the replaced cluster {old} has archived commits that this cluster lacks, the first of {}; to list them, run: \
         understudy wal dump {} --system-id {old}{archive_of}{key} --from {} --kind commit --values",
        time_text(lost.end.time_us),
        quoted(repository.url()),
        lost.end.lsn
    )
}
