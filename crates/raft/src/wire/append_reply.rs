//! The wire format of the answer to Raft's entries. It differs from the library's own type, and must stay as 0.6.0 sends it.

use openraft::raft::AppendError;
use serde::{Deserialize, Serialize};

use super::{AppendResult, LogId, Vote};

/// The answer to entries, or to a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    /// The follower has all entries of the request.
    Success,
    /// It lacks the entry before them.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult> for AppendReply {
    fn from(result: AppendResult) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// `previous` is the entry before those that were sent, and `last` the last of them. `None` for a conflict with no entry.
    pub(crate) fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult> {
        Some(match self {
            Self::Success => Ok(last.or(previous)),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;
    use serde_json::{Value, from_value, json, to_value};

    use super::*;
    use crate::wire::TypeConfig;

    fn vote_text() -> Value {
        json!({"leader_id": {"term": 3, "node_id": u64::MAX}, "committed": false})
    }

    #[test]
    fn answers_to_entries_keep_their_released_form() {
        let [previous, last] = [4, 6].map(|index| log_id::<TypeConfig>(2, 1, index));
        for (result, text) in [
            (Ok(Some(last)), json!("Success")),
            (Err(AppendError::Conflict { log_id: previous, hint: None }), json!("Conflict")),
            (Err(AppendError::HigherVote(Vote::new(3, u64::MAX))), json!({"HigherVote": vote_text()})),
        ] {
            assert_eq!(to_value(AppendReply::from(result.clone())).unwrap(), text);
            assert_eq!(from_value::<AppendReply>(text).unwrap().into_result(Some(previous), Some(last)), Some(result));
        }
        assert_eq!(AppendReply::Success.into_result(Some(previous), None), Some(Ok(Some(previous))));
        assert_eq!(AppendReply::Conflict.into_result(None, Some(last)), None);
    }
}
