//! Reports the outcome of a write.

use serde::Serialize;
use serde_json::{Value, json};
use understudy_client::{ClientError, CommitOutcome, Position, Reason};

use crate::output::{JsonPosition, Report};

/// The report of a write. If it has failed, the JSON says why it was aborted, or that its outcome is unknown.
pub fn write_report<T>(outcome: Result<T, ClientError>, report: impl FnOnce(T) -> Report) -> Report {
    match outcome {
        Ok(written) => report(written),
        Err(error) => match not_committed(&error) {
            Some(json) => Report::empty().json(json).fail(error),
            None => Report::empty().fail(error),
        },
    }
}

fn not_committed(error: &ClientError) -> Option<Value> {
    match error {
        ClientError::Aborted { key, precondition, found, .. } => {
            let reason = error.reason().map(|reason| reason.to_string());
            let mut object = json!({ "outcome": "aborted", "reason": reason, "key": key });
            if error.reason() == Some(Reason::PreconditionFailed) {
                (object["required"], object["found"]) = (json!(precondition), json!(found));
            }
            Some(object)
        }
        ClientError::Unknown { request_id, position, why } => Some(json!({
            "outcome": "unknown",
            "request_id": request_id.to_string(),
            "position": position.map(JsonPosition::from),
            "why": why,
        })),
        ClientError::Unavailable { .. } | ClientError::Invalid { .. } | ClientError::Abandoned { .. } => None,
    }
}

/// `done` is for example "committed". `existed` is only for deletions.
pub fn commit_report(outcome: Result<CommitOutcome, ClientError>, done: &str, existed: Option<bool>) -> Report {
    write_report(outcome, |outcome| {
        let by = match outcome.node_name.as_str() {
            "" => format!("node {}", outcome.node_id),
            name => name.to_owned(),
        };
        let text =
            format!("{done} at {}, acknowledged by {by}{}\n", outcome.position, already_text(outcome.already_done));

        let json = JsonCommit {
            position: outcome.position.into(),
            already_done: outcome.already_done,
            node_id: outcome.node_id.to_string(),
            node_name: outcome.node_name,
            request_id: outcome.request_id.to_string(),
            token: outcome.token.map(|token| token.to_string()),
            existed,
        };
        Report::new(text, json)
    })
}

/// Where the commits of a command are. A restore that is to undo the command needs `first`.
pub fn span_text(first: Position, last: Position) -> String {
    if first == last { format!("at {last}") } else { format!("from {first} to {last}") }
}

pub fn already_text(already_done: bool) -> &'static str {
    if already_done { "; it was already made by an earlier attempt" } else { "" }
}

#[derive(Serialize)]
struct JsonCommit {
    position: JsonPosition,
    already_done: bool,
    node_id: String,
    node_name: String,
    request_id: String,
    token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    existed: Option<bool>,
}
