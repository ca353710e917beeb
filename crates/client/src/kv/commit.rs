//! Commits: operations, preconditions and results.

use std::time::Duration;

use bytes::Bytes;
use understudy_api::convert;
use understudy_api::error::Reason;
use understudy_api::v1::{self, operation, precondition};
use understudy_types::{DurabilityLevel, NodeId, Position, RequestId, SessionToken, limits};

use crate::error::{ClientError, Error};
use crate::kv::read::parse_token;
use crate::transport::call::Delivery;
use crate::transport::route::Failure;

/// A set of operations that is applied as a whole, if all preconditions hold.
///
/// ```
/// use understudy_client::Commit;
/// let commit = Commit::new().put("a", "1").delete("b").if_present("b");
/// assert_eq!(commit.len(), 2);
/// ```
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Commit {
    operations: Vec<v1::Operation>,
    preconditions: Vec<v1::Precondition>,
    pub(crate) delivery: Delivery,
}

impl Default for Commit {
    fn default() -> Self {
        Self::new()
    }
}

impl Commit {
    /// An empty commit with a new request id.
    pub fn new() -> Self {
        Self::with_delivery(Delivery::new())
    }

    pub(crate) fn with_delivery(delivery: Delivery) -> Self {
        Self { operations: Vec::new(), preconditions: Vec::new(), delivery }
    }

    /// Sets `key` to `value`. Operations are applied in the order in which they were added.
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let put = v1::Put { key: key.into(), value: value.into() };
        self.operations.push(v1::Operation { operation: Some(operation::Operation::Put(put)) });
        self
    }

    /// Deletes `key`. Has no effect when the key does not exist.
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        let delete = v1::Delete { key: key.into() };
        self.operations.push(v1::Operation { operation: Some(operation::Operation::Delete(delete)) });
        self
    }

    /// Requires that `key` has no value.
    pub fn if_absent(self, key: impl Into<Bytes>) -> Self {
        self.require(key, precondition::Condition::Absent(precondition::Absent {}))
    }

    /// Requires that `key` has a value.
    pub fn if_present(self, key: impl Into<Bytes>) -> Self {
        self.require(key, precondition::Condition::Present(precondition::Present {}))
    }

    /// Requires that the value of `key` is `value`.
    pub fn if_value(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.require(key, precondition::Condition::ValueEquals(value.into()))
    }

    /// Requires that the value of `key` was written by the commit at `version`.
    pub fn if_version(self, key: impl Into<Bytes>, version: Position) -> Self {
        self.require(key, precondition::Condition::VersionEquals(version.into()))
    }

    fn require(mut self, key: impl Into<Bytes>, condition: precondition::Condition) -> Self {
        self.preconditions.push(v1::Precondition { key: key.into(), condition: Some(condition) });
        self
    }

    /// Determines when the commit is acknowledged. The default is [`crate::Options::durability`], or else the cluster's
    /// default.
    pub fn level(mut self, level: DurabilityLevel) -> Self {
        self.delivery.level = Some(level);
        self
    }

    /// Repeats a commit whose outcome is unknown. The servers know a request id for the cluster's `request_id_retention`,
    /// an hour by default; a commit that is repeated later may take effect twice.
    ///
    /// The operations must be the same; otherwise the commit is refused. Any other refusal, for example by a precondition,
    /// says nothing about the earlier attempts and is returned as [`ClientError::Unknown`].
    pub fn request_id(mut self, request_id: RequestId) -> Self {
        self.delivery.repeat(request_id);
        self
    }

    /// Overrides [`crate::Options::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.delivery.deadline = Some(deadline);
        self
    }

    /// The request id: a commit that is sent several times under one id takes effect once.
    pub fn id(&self) -> RequestId {
        self.delivery.request_id
    }

    pub fn len(&self) -> usize {
        self.operations.len()
    }

    /// Whether there are no operations; such a commit is refused.
    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Checks the limits without a request to the server, which checks them again.
    pub(crate) fn check(&self) -> Result<(), ClientError> {
        if self.operations.is_empty() {
            let message = "the commit has no operations; give at least one".to_owned();
            return Err(ClientError::Invalid { message });
        }
        Ok(limits::check_commit(self.entries())?)
    }

    /// The key and the value of each operation and precondition.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        convert::entries(&self.operations, &self.preconditions)
    }

    pub(crate) fn into_wire(self, default_level: Option<DurabilityLevel>) -> v1::CommitRequest {
        v1::CommitRequest {
            request_id: self.delivery.id_to_wire(),
            operations: self.operations,
            preconditions: self.preconditions,
            durability: self.delivery.level_to_wire(default_level),
        }
    }
}

/// The result of a successful commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitOutcome {
    /// The position of the commit in the log. It is also the version of the values that the commit wrote.
    pub position: Position,
    /// Whether an earlier attempt with the same request id had already made the commit.
    pub already_done: bool,
    /// The node that acknowledged the commit.
    pub node_id: NodeId,
    /// The name of that node; empty if the node did not send it.
    pub node_name: String,
    pub request_id: RequestId,
    /// A later read with this token sees the commit. `None` when the node sent no token.
    pub token: Option<SessionToken>,
}

impl CommitOutcome {
    pub(crate) fn from_wire(response: v1::CommitResponse, request_id: RequestId) -> Self {
        Self {
            position: response.position.map(Position::from).unwrap_or_default(),
            already_done: response.already_done,
            node_id: response.node_id.parse().unwrap_or_default(),
            node_name: response.node_name,
            request_id,
            token: parse_token(&response.token),
        }
    }
}

/// Converts the failure of a commit. A refusal is final only if no other attempt of the same commit may have taken
/// effect; otherwise the outcome is unknown. The exception is a request id that belongs to another commit: then no
/// attempt ever takes effect.
pub(crate) fn commit_error(failure: Failure, request_id: RequestId) -> Error {
    let Failure { rejected, why, position, .. } = &failure;
    let is_final = rejected.as_ref().is_some_and(|error| error.reason == Reason::RequestIdReused);
    if !failure.maybe_applied || is_final {
        return failure.into_error();
    }

    // A refusal concerns the last attempt only.
    let is_refused = rejected.as_ref().is_some_and(|error| !error.reason.may_have_taken_effect());
    let why = match is_refused {
        true => format!("an earlier attempt may have succeeded, the last one was refused: {why}"),
        false => why.clone(),
    };
    Error::unknown(ClientError::Unknown { request_id, position: *position, why }, failure.into_error())
}

#[cfg(test)]
mod tests {
    use understudy_api::error::RpcError;
    use understudy_types::limits::{COMMIT_OPERATIONS_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};

    use super::*;

    fn refusal(commit: &Commit) -> String {
        match commit.check() {
            Err(ClientError::Invalid { message }) => message,
            other => panic!("not refused: {other:?}"),
        }
    }

    #[test]
    fn two_commits_never_share_a_request_id() {
        assert_ne!(Commit::new().id(), Commit::new().id());
    }

    #[test]
    fn the_level_comes_from_the_commit_or_the_client_or_the_cluster() {
        let level = |commit: Commit, default| commit.put("k", "v").into_wire(default).durability();
        let (on, apply) = (DurabilityLevel::On, DurabilityLevel::RemoteApply);
        assert_eq!(level(Commit::new(), None), v1::Durability::Unspecified);
        assert_eq!(level(Commit::new(), Some(apply)), v1::Durability::RemoteApply);
        assert_eq!(level(Commit::new().level(on), Some(apply)), v1::Durability::On);
    }

    #[test]
    fn limits_are_checked_before_anything_is_sent() {
        assert_eq!(Commit::new().put("k", "v").check(), Ok(()));
        assert!(refusal(&Commit::new()).contains("at least one"));
        assert!(refusal(&Commit::new().put("", "v")).contains("key is empty"));
        assert!(refusal(&Commit::new().delete(vec![b'k'; KEY_BYTES_MAX + 1])).contains("16384"));
        assert!(refusal(&Commit::new().put("k", vec![0; VALUE_BYTES_MAX + 1])).contains("4194304"));
        assert!(refusal(&Commit::new().put("k", "v").if_absent("")).contains("key is empty"));
        let many = (0..4).fold(Commit::new(), |commit, i| commit.put(format!("k{i}"), vec![0; VALUE_BYTES_MAX]));
        assert!(refusal(&many).contains("12582912"));
        let many = (0..=COMMIT_OPERATIONS_MAX).fold(Commit::new(), |commit, _| commit.delete("k"));
        assert!(refusal(&many).contains("100001"));
    }

    #[test]
    fn a_refusal_is_unknown_if_an_earlier_attempt_may_have_taken_effect() {
        let rejected = Some(RpcError::precondition_failed(b"k", "no value", "a value"));
        let failure = |maybe_applied| Failure { rejected: rejected.clone(), maybe_applied, ..Failure::default() };
        let commit_error = |failure, id| ClientError::from(commit_error(failure, id));
        let id = Commit::new().id();
        assert!(matches!(commit_error(failure(false), id), ClientError::Aborted { .. }));
        assert!(matches!(commit_error(failure(true), id), ClientError::Unknown { .. }));
        let rejected = Some(RpcError::request_id_reused(id, Position::default()));
        let reused = Failure { rejected, ..failure(true) };
        assert!(
            matches!(commit_error(reused, id), ClientError::Invalid { message } if message.contains(&id.to_string()))
        );
    }
}
