//! Prints the outcome of a write.

use serde::Serialize;
use serde_json::{Value, json};
use understudy_client::{ClientError, CommitOutcome, Position, Reason};

use crate::args::Output;
use crate::exit::Exit;
use crate::output::{JsonPosition, print, print_json};

/// Passes the outcome on. With JSON output, first prints why a write was aborted, or that its outcome is unknown. The error
/// message goes to standard error in any case.
pub fn reported<T>(output: Output, outcome: Result<T, ClientError>) -> anyhow::Result<T> {
    if let (Output::Json, Some(value)) = (output, outcome.as_ref().err().and_then(not_committed)) {
        print_json(&value)?;
    }
    Ok(outcome?)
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
pub fn print_commit(output: Output, outcome: CommitOutcome, done: &str, existed: Option<bool>) -> anyhow::Result<Exit> {
    match output {
        Output::Table => {
            let by = match outcome.node_name.as_str() {
                "" => format!("node {}", outcome.node_id),
                name => name.to_owned(),
            };
            print(&format!(
                "{done} at {}, acknowledged by {by}{}\n",
                outcome.position,
                already_text(outcome.already_done)
            ))?;
        }
        Output::Json => print_json(&JsonCommit {
            position: outcome.position.into(),
            already_done: outcome.already_done,
            node_id: outcome.node_id.to_string(),
            node_name: outcome.node_name,
            request_id: outcome.request_id.to_string(),
            token: outcome.token.map(|token| token.to_string()),
            existed,
        })?,
    }
    Ok(Exit::Done)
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
