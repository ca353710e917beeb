//! Before a cluster dismisses another one of its line, it fences that one (INV-REPLACED).

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use understudy_backup::repository::lifecycle::{READ_INTERVAL, repository_of_predecessor};
use understudy_backup::repository::{Repository, RepositoryError};
use understudy_rules::lifecycle::SuccessorKind;
use understudy_types::{SystemId, WatchExt};

use crate::node::NodeHandles;

/// A primary that runs has read a claim by then. Silence is no reason to wait longer.
const ANSWER_MAX: Duration = READ_INTERVAL.saturating_add(Duration::from_secs(2));
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub enum UnfenceError {
    #[error("the repository must learn of it first: {0}")]
    Repository(#[from] RepositoryError),
    #[error("cluster {0} would accept writes beside this one, because one of the two has dismissed the other")]
    Rival(SystemId),
}

/// Fences `other`, and records in the repository that this cluster goes on in spite of it. Returns why `other` may still accept
/// writes.
pub async fn prepare(node: &NodeHandles, other: SystemId) -> Result<Option<String>, UnfenceError> {
    let state = &node.control.state().get().state;
    let key_file = node.config.archive_key_file.as_deref();
    let has_url = !state.settings.archive_url.is_empty();
    let own = has_url.then(|| Repository::of_state(state, key_file)).transpose()?;
    if let Some(own) = &own {
        // A clone must not speak for the cluster.
        own.impatiently(async { own.any_archive().await.check_history(&state.history).await }).await?;
    }

    // A cluster that archives elsewhere has read its fence beside its predecessor, and `other` reads there, too.
    let known = node.mesh.lifecycle.successors();
    let earlier = state.predecessor.as_ref().and_then(|it| repository_of_predecessor(it, key_file).ok().flatten());
    let has_told_of_other = |repository: &Repository| {
        known.all().any(|it| *it == repository.successor(other, it.successor_kind))
            && !repository.is_at(&state.settings.archive_url)
    };
    let earlier = earlier.filter(has_told_of_other).map(|repository| repository.of_other(state.system_id));
    if own.is_none() && earlier.is_none() {
        return Ok(Some(format!(
            "cluster {other} cannot be fenced without archive_url, so make sure that it is stopped"
        )));
    }

    let mut answering = None;
    for repository in own.iter().chain(&earlier) {
        if write_claims(node, repository, other).await? {
            answering = Some(repository.of_other(other));
        }
    }
    let mut warning = None;
    if let Some(repository) = answering
        && timeout(ANSWER_MAX, wait_for_answer(&repository, state.system_id)).await.is_err()
    {
        warning = Some(format!(
            "cluster {other} has not answered, and is fenced once it reads the claim; if it runs a release before 0.8.0 and \
             archives elsewhere, it never does, so stop it"
        ));
    }

    // Until the repository knows, a restore takes the end that the cluster has recorded for its last commit.
    if let Some(own) = own {
        own.impatiently(own.note_successor(other, SuccessorKind::Dismissed)).await?;
    }
    Ok(warning)
}

/// Reads the line again after each change, until nothing is left to write. Returns whether `other` may still take writes.
async fn write_claims(node: &NodeHandles, repository: &Repository, other: SystemId) -> Result<bool, UnfenceError> {
    let mut written = BTreeSet::new();
    let mut was_unfenced = false;
    loop {
        let notes = repository.impatiently(repository.lifecycle()).await?;
        // The credentials may reach only this cluster.
        let clusters = repository.impatiently(Repository::clusters(repository.url())).await.unwrap_or_default();
        let mut line = Box::pin(repository.line(&notes, &clusters)).await?;
        line.learn(node.mesh.lifecycle.successors().all());
        was_unfenced |= written.is_empty() && line.rivals().contains(&other);
        line.notes.extend(&written);

        let mut plan = line.plan_unfence(other).map_err(UnfenceError::Rival)?;
        plan.retain(|note| written.insert(*note));
        if plan.is_empty() {
            for claimant in line.fences_of(line.cluster) {
                node.mesh.lifecycle.learn([&repository.successor(claimant, SuccessorKind::Replaces)]);
            }
            return Ok(was_unfenced);
        }
        repository.put_notes(&plan).await?;
    }
}

async fn wait_for_answer(repository: &Repository, claimant: SystemId) {
    while !repository.lifecycle().await.is_ok_and(|notes| notes.answered.contains(&claimant)) {
        sleep(POLL_INTERVAL).await;
    }
}
