//! Messages whose form in the library differs from the one that released servers use. Both run side by side during an update.

use openraft::raft::AppendError;
use serde::{Deserialize, Serialize};

use super::{AppendResult, BallotRequest, LogId, Vote};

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

/// A request for a vote. After a handover, the library names the leader that allows the election; released servers only have a flag.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Ballot {
    #[serde(flatten)]
    request: BallotRequest,
    #[serde(default)]
    leadership_transfer: bool,
}

impl From<BallotRequest> for Ballot {
    fn from(request: BallotRequest) -> Self {
        Self { leadership_transfer: request.leadership_transfer_from.is_some(), request }
    }
}

impl Ballot {
    /// A flag alone counts as the permission of the leader in the receiver's `own` vote. That is safe, because nothing is read by its lease.
    pub(crate) fn into_request(self, own: Option<Vote>) -> BallotRequest {
        let implied = own.filter(|_| self.leadership_transfer);
        BallotRequest { leadership_transfer_from: self.request.leadership_transfer_from.or(implied), ..self.request }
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

    #[test]
    fn a_handover_is_recognized_by_and_from_released_servers() {
        let [own, earlier] = [2, 1].map(|term| Some(Vote::new_committed(term, 1)));
        let request =
            |from| BallotRequest { vote: Vote::new(3, u64::MAX), last_log_id: None, leadership_transfer_from: from };
        let receive = |text| from_value::<Ballot>(text).unwrap().into_request(own);
        for (is_handover, named, implied) in [(true, earlier, own), (false, None, None)] {
            let released = json!({"vote": vote_text(), "last_log_id": null, "leadership_transfer": is_handover});
            let mut sent = to_value(Ballot::from(request(named))).unwrap();
            assert_eq!(receive(sent.clone()), request(named));
            sent.as_object_mut().unwrap().remove("leadership_transfer_from");
            assert_eq!(sent, released);
            assert_eq!(receive(released), request(implied));
        }
    }
}
