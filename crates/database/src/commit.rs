//! Commits: checks that this node is the primary, and converts results into errors for clients.
//!
//! A failed precondition depends on this node being the primary, as a linearizable read does, and is confirmed in the
//! same way: a deposed primary must not report what its data no longer decides (INV-VISIBLE).

use tokio::time::Instant;
use understudy_api::error::{RpcError, UnknownWhy};
use understudy_engine::{Commit, CommitError, Committed, Condition, Precondition, UnknownReason};
use understudy_rules::access::Caller;
use understudy_types::{Position, WatchExt};

use crate::Database;

impl Database {
    pub async fn commit(&self, caller: &Caller, commit: Commit, deadline: Instant) -> Result<Committed, RpcError> {
        self.guard.admit_commit(caller, &commit)?;
        let (engine, timeline) = self.reads.primary("a commit")?;
        let outcome = engine.commit(commit, deadline).await;
        if outcome.as_ref().is_err_and(depends_on_data) {
            self.reads.confirm("a commit", timeline, deadline).await?;
        }
        if outcome.as_ref().is_err_and(|error| *error == CommitError::NotPrimary) {
            self.reads.wait_for_primary(deadline).await;
        }
        outcome.map_err(|error| self.commit_error(error))
    }

    /// Commits each one by itself: results come in the order of `commits`. Fails as a whole only when this node is not
    /// the primary, or the caller is unknown or at a limit.
    pub async fn commit_batch(
        &self,
        caller: &Caller,
        mut commits: Vec<Commit>,
        deadline: Instant,
    ) -> Result<Vec<Result<Committed, RpcError>>, RpcError> {
        let refusals = self.guard.admit_batch(caller, &mut commits)?;
        let (engine, timeline) = self.reads.primary("a commit")?;
        let outcomes = engine.commit_batch(commits, deadline).await;
        if outcomes.contains(&Err(CommitError::NotPrimary)) {
            self.reads.wait_for_primary(deadline).await;
        }
        // One round for all of them: they were decided before it began.
        let confirmed = match outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(depends_on_data)) {
            true => self.reads.confirm("a commit", timeline, deadline).await,
            false => Ok(()),
        };
        let mut results = outcomes.into_iter().map(|outcome| {
            outcome.map_err(|error| match &confirmed {
                Err(unconfirmed) if depends_on_data(&error) => unconfirmed.clone(),
                Ok(()) | Err(_) => self.commit_error(error),
            })
        });
        let mut next = || results.next().expect("one outcome for each commit that was handed over");
        Ok(refusals.into_iter().map(|refusal| refusal.map_or_else(&mut next, Err)).collect())
    }

    pub(crate) fn commit_error(&self, error: CommitError) -> RpcError {
        match error {
            CommitError::NotPrimary => self.reads.refuse("a commit"),
            CommitError::PreconditionFailed { precondition: Precondition { key, condition }, found } => {
                RpcError::precondition_failed(&key, &describe(&condition), &describe_found(found))
            }
            CommitError::RequestIdReused { request_id, position } => RpcError::request_id_reused(request_id, position),
            CommitError::QueueFull { bytes_max, .. } => {
                RpcError::queue_full(usize::try_from(bytes_max).unwrap_or(usize::MAX))
            }
            CommitError::NoSpace { free_bytes, needed_bytes } => {
                let view = self.reads.view().get();
                RpcError::no_space(&view.cluster.name_of(view.me), free_bytes, needed_bytes)
            }
            CommitError::Invalid(error) => error.into(),
            error @ CommitError::NotDecided { .. } => RpcError::not_ready("a commit", &error.to_string()),
            CommitError::Unknown { position, why } => {
                let why = match why {
                    UnknownReason::Deadline => UnknownWhy::Deadline,
                    UnknownReason::StepDown => UnknownWhy::StepDown,
                    UnknownReason::Stopping | UnknownReason::Failed => UnknownWhy::Stopping,
                    UnknownReason::Cancelled => UnknownWhy::Cancelled,
                };
                RpcError::commit_outcome_unknown(position, why)
            }
        }
    }
}

/// Whether the error depends on the present data, and not only on the commit itself.
fn depends_on_data(error: &CommitError) -> bool {
    matches!(error, CommitError::PreconditionFailed { .. } | CommitError::RequestIdReused { .. })
}

fn describe(condition: &Condition) -> String {
    match condition {
        Condition::Absent => "no value".to_owned(),
        Condition::Present => "a value".to_owned(),
        Condition::ValueEquals(value) => format!("a certain value of {} bytes", value.len()),
        Condition::VersionEquals(version) => format!("version {version}"),
    }
}

/// The version of the value that a precondition met; `None` when there is no value.
fn describe_found(found: Option<Position>) -> String {
    found.map_or_else(|| "no value".to_owned(), |version| format!("version {version}"))
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    #[test]
    fn a_failed_precondition_names_the_version_that_it_met() {
        assert_eq!(describe_found(None), "no value");
        let version = Position::new(TimelineId::new(2), Lsn::new(0xA0));
        assert_eq!(describe_found(Some(version)), "version 0/000000A0@2");
    }
}
