//! Batches: many commits in one call. Each commit takes effect once or not at all, and has its own result.
//!
//! Commits that were not accepted, or whose outcome is unknown, are sent again in a smaller batch with the same request
//! ids, until the deadline, but at most for five minutes after an unknown outcome. Commits that were made or finally
//! refused are not. A batch that is interrupted by a failover therefore has the same results as single commits.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use tokio::time::{Instant, sleep};
use tonic::Status;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_types::{Backoff, Position, RequestId, limits};

use crate::client::{Client, with_timeout};
use crate::error::ClientError;
use crate::kv::commit::{Commit, CommitOutcome, commit_error};
use crate::transport::call::Attempt;
use crate::transport::classify::{Next, classify};
use crate::transport::link::Link;
use crate::transport::nodes::kv;
use crate::transport::resend::SentAt;
use crate::transport::route::{CallKind, Failure, retries_end};

/// The pauses before unsettled commits are sent again.
const BACKOFF: Backoff = Backoff::from_millis(10, 500).growing_by_half();

type Outcome = Result<CommitOutcome, ClientError>;

/// What follows from the result of one commit.
enum Settled {
    Done(usize, Outcome),
    /// The commit must be sent again.
    Again(Open),
}

/// A commit that has no final result yet.
struct Open {
    index: usize,
    request_id: RequestId,
    request: v1::CommitRequest,
    /// An attempt may have taken effect, or may still do so.
    maybe_applied: bool,
    position: Option<Position>,
    why: String,
    /// The pause that the node has asked for.
    retry_after: Duration,
}

impl Open {
    fn give_up(self, rejected: Option<RpcError>) -> (usize, Outcome) {
        let Self { index, request_id, maybe_applied, position, why, .. } = self;
        let failure = Failure { rejected, maybe_applied, why, position, ..Failure::default() };
        (index, Err(commit_error(failure, request_id).into()))
    }

    /// Evaluates the result of an attempt.
    fn settle(mut self, result: v1::CommitResult) -> Settled {
        let failure = match result.result {
            Some(v1::commit_result::Result::Committed(response)) if response.position.is_some() => {
                return Settled::Done(self.index, Ok(CommitOutcome::from_wire(response, self.request_id)));
            }
            Some(v1::commit_result::Result::Failed(failure)) => Status::from(failure),
            Some(v1::commit_result::Result::Committed(_)) | None => {
                Status::internal("the node returned no result for a commit of the batch")
            }
        };
        let failed = classify(&failure);
        self.maybe_applied |= failed.maybe_applied;
        self.position = failed.position.or(self.position);
        (self.why, self.retry_after) = (failed.why, failed.retry_after);
        match failed.next {
            Next::Reject(error) => {
                let (index, outcome) = self.give_up(Some(error));
                Settled::Done(index, outcome)
            }
            Next::Redirect { .. } | Next::Find | Next::Pause => Settled::Again(self),
        }
    }
}

impl Client {
    /// Makes up to 1,000 independent commits in one call, and retries until [`crate::Options::deadline`]; deadlines of
    /// single commits are ignored. The commits share appends and flushes on the primary. The results are in the order
    /// of `commits`; see [`Client::commit`].
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError, Commit};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let results = client.commit_batch(vec![Commit::new().put("a", "1"), Commit::new().put("b", "2")]).await?;
    /// assert_eq!(results.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ClientError::Invalid`] when the batch exceeds a limit; nothing was sent then.
    pub async fn commit_batch(&self, commits: Vec<Commit>) -> Result<Vec<Outcome>, ClientError> {
        limits::check_batch(commits.iter().map(Commit::entries))?;
        let began = Instant::now();
        let deadline = began + self.options().deadline;
        let mut outcomes: Vec<Option<Outcome>> = commits.iter().map(|_| None).collect();
        let mut open = Vec::with_capacity(commits.len());
        for (index, commit) in commits.into_iter().enumerate() {
            if let Err(error) = commit.check() {
                outcomes[index] = Some(Err(error));
                continue;
            }
            let (request_id, maybe_applied) = (commit.id(), commit.delivery.is_repeated);
            let request = commit.into_wire(self.options().durability);
            open.push(Open {
                index,
                request_id,
                request,
                maybe_applied,
                position: None,
                why: String::new(),
                retry_after: Duration::ZERO,
            });
        }
        // An earlier call may have made them.
        let mut in_doubt_since = open.iter().any(|commit| commit.maybe_applied).then(SentAt::now);
        let mut backoff = BACKOFF;
        while !open.is_empty() {
            let sent = Arc::new(OnceLock::new());
            let (settled, again) = self.attempt(open, deadline, in_doubt_since, &sent).await;
            for (index, outcome) in settled {
                outcomes[index] = Some(outcome);
            }
            open = again;
            if open.iter().any(|commit| commit.maybe_applied) {
                in_doubt_since = in_doubt_since.or(sent.get().copied());
            }
            let end = retries_end(began, deadline);
            let send_until = in_doubt_since.map_or(end, |sent_at| sent_at.resend_until().min(end));

            let pause = open.iter().map(|commit| commit.retry_after).fold(backoff.next_pause(), Duration::max);
            if !open.is_empty() && Instant::now() + pause >= send_until {
                for (index, outcome) in open.drain(..).map(|commit| commit.give_up(None)) {
                    outcomes[index] = Some(outcome);
                }
            } else if !open.is_empty() {
                sleep(pause).await;
            }
        }
        Ok(outcomes.into_iter().flatten().collect())
    }

    /// Sends the commits once to the primary, and notes when. Returns the final results, and the commits that must be sent again.
    async fn attempt(
        &self,
        open: Vec<Open>,
        deadline: Instant,
        in_doubt_since: Option<SentAt>,
        sent: &Arc<OnceLock<SentAt>>,
    ) -> (Vec<(usize, Outcome)>, Vec<Open>) {
        let request = v1::CommitBatchRequest { commits: open.iter().map(|commit| commit.request.clone()).collect() };
        let left = deadline.saturating_duration_since(Instant::now());
        let mut settled = Vec::new();
        let mut again = Vec::new();
        let sent = Arc::clone(sent);
        let send = move |link: Link, left: Duration| {
            sent.get_or_init(SentAt::now);
            batch_at(link, request.clone(), left)
        };
        match self.at_primary(left, CallKind::Write(in_doubt_since), send).await {
            Ok(response) => {
                let mut results = response.results.into_iter();
                for commit in open {
                    match commit.settle(results.next().unwrap_or_default()) {
                        Settled::Done(index, outcome) => settled.push((index, outcome)),
                        Settled::Again(commit) => again.push(commit),
                    }
                }
            }
            Err(failure) => {
                for mut commit in open {
                    commit.maybe_applied |= failure.maybe_applied;
                    commit.why.clone_from(&failure.why);
                    settled.push(commit.give_up(failure.rejected.clone()));
                }
            }
        }
        (settled, again)
    }
}

fn batch_at(link: Link, request: v1::CommitBatchRequest, left: Duration) -> Attempt<v1::CommitBatchResponse> {
    async move { Ok(kv(link).commit_batch(with_timeout(request, left)).await?.into_inner()) }.boxed()
}

#[cfg(test)]
mod tests {
    use understudy_api::error::UnknownWhy;

    use super::*;

    fn open() -> Open {
        let commit = Commit::new().put("k", "v");
        let (request_id, request) = (commit.id(), commit.into_wire(None));
        Open {
            index: 3,
            request_id,
            request,
            maybe_applied: false,
            position: None,
            why: String::new(),
            retry_after: Duration::ZERO,
        }
    }

    fn failed(error: RpcError) -> v1::CommitResult {
        v1::CommitResult { result: Some(v1::commit_result::Result::Failed(error.into())) }
    }

    #[test]
    fn each_result_is_evaluated_by_its_own_reason() {
        let refused = failed(RpcError::precondition_failed(b"k", "no value", "version 0/000000A0@1"));
        let Settled::Done(3, Err(ClientError::Aborted { found, .. })) = open().settle(refused.clone()) else {
            panic!("a failed precondition is final")
        };
        assert_eq!(&*found, "version 0/000000A0@1");
        let unknown = failed(RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown));
        let Settled::Again(retried) = open().settle(unknown) else { panic!("an unknown outcome is retried") };
        // The second attempt was refused, perhaps because of what the first one wrote.
        assert!(matches!(retried.settle(refused), Settled::Done(3, Err(ClientError::Unknown { .. }))));
        let Settled::Again(full) = open().settle(failed(RpcError::queue_full(1))) else {
            panic!("a full queue is retried")
        };
        assert!(matches!(full.give_up(None), (3, Err(ClientError::Unavailable { .. }))));
        // A missing result leaves the outcome open.
        let Settled::Again(missing) = open().settle(v1::CommitResult::default()) else {
            panic!("a missing result is retried")
        };
        assert!(matches!(missing.give_up(None), (3, Err(ClientError::Unknown { .. }))));
    }
}
