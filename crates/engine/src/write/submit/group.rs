//! Commits that are queued together, but awaited one by one.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_types::DurabilityLevel;

use crate::engine::Engine;
use crate::observe::{ObservedCommit, TraceContext};
use crate::session::Session;
use crate::write::commit::{Commit, CommitError, Committed};
use crate::write::reply::Awaited;

/// Dropping it ends only the wait: the commit may still take effect.
pub struct QueuedCommit {
    engine: Engine,
    level: DurabilityLevel,
    trace: Option<TraceContext>,
    queued: Result<(Arc<Session>, Awaited), CommitError>,
}

impl Engine {
    /// Like [`Engine::commit`] for each commit, but the sequencer is woken once.
    pub fn queue_commits(&self, commits: Vec<Commit>) -> Vec<QueuedCommit> {
        let session = self.shared().session();
        let mut entries = Vec::with_capacity(commits.len());
        let prepare = |commit: Commit| {
            let (level, trace) = (commit.level, commit.trace);
            let queued = session.clone().ok_or(CommitError::NotPrimary).and_then(|session| {
                let (entry, awaited) = self.prepare(commit)?;
                entries.push(entry);
                Ok((session, awaited))
            });
            QueuedCommit { engine: self.clone(), level, trace, queued }
        };
        let mut group: Vec<_> = commits.into_iter().map(prepare).collect();
        let Some(session) = session else { return group };
        let pushed = session.queue.push_all(entries, self.shared().unconfirmed_bytes());
        for (commit, pushed) in group.iter_mut().filter(|commit| commit.queued.is_ok()).zip(pushed) {
            if let Err(refused) = pushed {
                commit.queued = Err(self.refusal_error(&refused));
            }
        }
        group
    }
}

impl QueuedCommit {
    pub async fn outcome(self, deadline: Instant) -> Result<Committed, CommitError> {
        let Self { engine, level, trace, queued } = self;
        let observed = engine.shared().observer().map(|observer| ObservedCommit::begin(observer, level, trace));
        let outcome = match queued {
            Ok((session, awaited)) => engine.wait_for_outcome(&session, awaited, deadline).await,
            Err(error) => Err(error),
        };
        let outcome = outcome.map(|executed| executed.committed);
        if let Some(observed) = observed {
            observed.end(&outcome);
        }
        outcome
    }
}
