//! The results of a transaction.

use bytes::Bytes;
use understudy_api::v1::{self, step_result};
use understudy_types::{Position, RequestId, SessionToken};

use crate::kv::keys::Item;
use crate::kv::read::parse_token;
use crate::transport::call::position;

/// The result of a transaction that ran, in either branch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TxnOutcome {
    /// Whether the compares held, so that the steps of `then` ran.
    pub succeeded: bool,
    /// One for each step that ran.
    pub results: Vec<StepResult>,
    /// The transaction was repeated after the cluster's `history_retention`, so `results` is empty. It has taken effect,
    /// and the other fields are right.
    pub results_expired: bool,
    /// The position of the commit, or of the read if no step can write.
    pub position: Position,
    /// A later read with this token sees at least `position`.
    pub token: Option<SessionToken>,
    /// Whether an earlier attempt with the same request id had already made the commit.
    pub already_done: bool,
    pub request_id: RequestId,
}

impl TxnOutcome {
    pub(crate) fn from_wire(response: v1::TxnResponse, request_id: RequestId) -> Self {
        Self {
            succeeded: response.succeeded,
            results: results(response.results),
            results_expired: !response.no_results_reason.is_empty(),
            position: position(response.position),
            token: parse_token(&response.token),
            already_done: response.already_done,
            request_id,
        }
    }
}

/// The result of one [`crate::Step`]. `previous` is empty unless the step asked for it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum StepResult {
    /// `None` if the key does not exist.
    Get(Option<Item>),
    #[non_exhaustive]
    Range {
        items: Vec<Item>,
        /// The number of items, also for [`crate::Step::count`].
        count: u64,
        /// Whether the range has more keys than the limit.
        more: bool,
    },
    #[non_exhaustive]
    Put { previous: Option<Item> },
    /// The result of deleting a key or a range.
    #[non_exhaustive]
    Delete {
        /// The number of keys that existed.
        deleted: u64,
        previous: Vec<Item>,
        /// The first key that remains because of the limit.
        next: Option<Bytes>,
    },
    /// The new value.
    Increment(i64),
    #[non_exhaustive]
    Txn { succeeded: bool, results: Vec<StepResult> },
}

impl StepResult {
    /// The items that the step read, or the previous ones that it asked for.
    pub fn items(&self) -> &[Item] {
        match self {
            Self::Get(item) | Self::Put { previous: item } => item.as_slice(),
            Self::Range { items, .. } | Self::Delete { previous: items, .. } => items,
            Self::Increment(_) | Self::Txn { .. } => &[],
        }
    }

    fn from_wire(result: step_result::Result) -> Self {
        use step_result::Result as Wire;
        let items = |entries: Vec<v1::Entry>| entries.into_iter().map(Item::from_wire).collect();
        match result {
            Wire::Get(get) => Self::Get(get.entry.map(Item::from_wire)),
            Wire::Range(range) => Self::Range { items: items(range.entries), count: range.count, more: range.more },
            Wire::Put(put) => Self::Put { previous: put.previous.map(Item::from_wire) },
            Wire::Delete(v1::DeleteResult { deleted, previous, next })
            | Wire::DeleteRange(v1::DeleteResult { deleted, previous, next }) => {
                Self::Delete { deleted, previous: items(previous), next: Some(next).filter(|next| !next.is_empty()) }
            }
            Wire::Increment(increment) => Self::Increment(increment.value),
            Wire::Txn(txn) => Self::Txn { succeeded: txn.succeeded, results: results(txn.results) },
        }
    }
}

fn results(results: Vec<v1::StepResult>) -> Vec<StepResult> {
    results.into_iter().filter_map(|result| result.result.map(StepResult::from_wire)).collect()
}
