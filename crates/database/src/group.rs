//! Independent requests of one caller that arrive together. They share work, but each has the checks and the result of a
//! single request, and none waits for a slower one.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{Commit, CommitError, Committed, Item, QueuedCommit, Refusal};
use understudy_rules::access::{Caller, KeyUse};
use understudy_types::{Position, SessionToken, TimelineId};

use crate::quotas::Quota;
use crate::reads::Consistency;
use crate::{Database, Found};

const COMMIT: &str = "a commit";
const READ: &str = "the read";
/// After cached values of this size, other tasks get their turn.
const TURN_BYTES: usize = 256 << 10;

/// A commit of [`Database::begin_commits`].
pub struct BegunCommit(Result<Begun, RpcError>);

struct Begun {
    queued: QueuedCommit,
    /// For further attempts, if a key is locked.
    commit: Commit,
    timeline: TimelineId,
}

impl Database {
    /// Queues the commits together. With [`Self::finish_commit`], this does for each what [`Self::commit`] does.
    pub fn begin_commits(&self, caller: &Caller, commits: Vec<Commit>) -> Vec<BegunCommit> {
        let primary = self.reads.primary(COMMIT);
        let admit = |commit: Commit| self.guard.admit_commit(caller, &commit).map(|()| commit);
        let admitted = commits.into_iter().map(admit);
        let (engine, timeline) = match primary {
            Ok(primary) => primary,
            Err(refusal) => return admitted.map(|commit| BegunCommit(commit.and(Err(refusal.clone())))).collect(),
        };
        let admitted: Vec<_> = admitted.collect();
        let mut queued = engine.queue_commits(admitted.iter().flatten().cloned().collect()).into_iter();
        let mut begin = |commit| Begun { queued: queued.next().expect("one for each commit"), commit, timeline };
        admitted.into_iter().map(|commit| BegunCommit(commit.map(&mut begin))).collect()
    }

    pub async fn finish_commit(&self, begun: BegunCommit, deadline: Instant) -> Result<Committed, RpcError> {
        let Begun { queued, commit, timeline } = begun.0?;
        // The rare cases are boxed, so that the future stays small.
        match queued.outcome(deadline).await {
            Ok(committed) => Ok(committed),
            Err(CommitError::Refused(Refusal::Locked { .. })) => Box::pin(self.write_commit(&commit, deadline)).await,
            Err(error) => Err(Box::pin(self.write_error(COMMIT, timeline, error, deadline)).await),
        }
    }

    /// Does for each key what [`Self::get`] does, with one confirmation for all. Passes each result to `answer` as soon as
    /// it is known. If the reads wait for a position, they count as one waiting read.
    pub async fn get_each<T>(
        &self,
        caller: &Caller,
        keys: Vec<(T, Bytes)>,
        consistency: &Consistency,
        deadline: Instant,
        answer: impl Fn(T, Result<Found, RpcError>),
    ) {
        let mut admitted = Vec::with_capacity(keys.len());
        for (tag, key) in keys {
            match self.guard.admit_read(caller, READ, KeyUse::Read(&key), consistency.answered_by()) {
                Ok(quota) => admitted.push((tag, key, quota)),
                Err(refusal) => answer(tag, Err(refusal)),
            }
        }
        if admitted.is_empty() {
            return;
        }
        let point = match self.reads.point(READ, consistency, deadline).await {
            Ok(point) => point,
            Err(error) => return admitted.into_iter().for_each(|(tag, ..)| answer(tag, Err(error.clone()))),
        };
        let found = |key_bytes: usize, quota: Option<Quota>, value: Option<Item>, position: Position| {
            if let Some(quota) = quota {
                quota.charge(key_bytes + value.as_ref().map_or(0, |item| item.value.len()));
            }
            Found { value, position, token: SessionToken { position, ..point.token } }
        };
        let (mut uncached, mut bytes) = (FuturesUnordered::new(), 0);
        for (tag, key, quota) in admitted {
            let key_bytes = key.len();
            let Some(value) = point.engine.get_cached(&key, point.position.lsn) else {
                let read = self.read_store(READ, &point, consistency, deadline, move |it, at| it.get(&key, at));
                uncached.push(async move { (tag, read.await.map(|(value, at)| found(key_bytes, quota, value, at))) });
                continue;
            };
            bytes += value.as_ref().map_or(0, |item| item.value.len());
            answer(tag, Ok(found(key_bytes, quota, value, point.position)));
            if bytes >= TURN_BYTES {
                bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        while let Some((tag, result)) = uncached.next().await {
            answer(tag, result);
        }
    }
}
