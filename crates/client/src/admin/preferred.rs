//! Ranks the nodes by what they know. [`knowledge`] is the only measure of that, also for the servers.

use std::cmp::Reverse;

use understudy_api::status::knowledge;
use understudy_api::v1;

use crate::client::{Client, NodeAnswer};
use crate::error::ClientError;

const CHECK_ENDPOINTS: &str =
    "; check that the servers are running, and list them in --endpoints or UNDERSTUDY_ENDPOINTS";

/// Why the answers of the nodes describe no cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum StatusError {
    #[error("{}", no_answer_text(.why, CHECK_ENDPOINTS))]
    NoAnswer {
        /// The reason for each address.
        why: String,
    },
    #[error("the nodes belong to different clusters: {which}; give endpoints of one cluster")]
    SeveralClusters {
        /// Two addresses with their clusters.
        which: String,
    },
    /// The nodes refuse the credentials or the TLS settings.
    #[error(transparent)]
    Denied(#[from] ClientError),
}

/// How the message of `RpcError::not_ready` begins.
const NOT_READY: &str = "this node cannot carry out ";

/// `why` has the reason for each address. [`NodeAnswer`] keeps only the text of an error, so that must show whether a node runs.
fn no_answer_text(why: &str, advice_if_silent: &str) -> String {
    if why.contains(NOT_READY) {
        return format!("no node is ready ({why})");
    }
    format!("no node answers ({why}){advice_if_silent}")
}

/// The text of an error for a call that found no node with a status.
pub(super) fn why_silent(answers: &[NodeAnswer<v1::StatusResponse>]) -> String {
    no_answer_text(&reason_of_each(answers), "")
}

pub(super) fn reason_of_each<T>(answers: &[NodeAnswer<T>]) -> String {
    let each = answers.iter().filter_map(|node| Some(format!("{}: {}", node.address, node.answer.as_ref().err()?)));
    each.collect::<Vec<_>>().join("; ")
}

impl StatusError {
    /// The error for a call that none of the nodes answered.
    pub fn no_answer<T>(answers: &[NodeAnswer<T>]) -> Self {
        Self::NoAnswer { why: reason_of_each(answers) }
    }
}

/// Of the answers to [`crate::Client::status`], that of the node that knows most: one with the latest cluster state, preferably the
/// primary.
///
/// # Errors
/// When no node answers, or when the nodes belong to several clusters.
pub fn preferred_status(answers: &[NodeAnswer<v1::StatusResponse>]) -> Result<&v1::StatusResponse, StatusError> {
    let answered = || answers.iter().filter_map(|node| Some((&node.address, node.answer.as_ref().ok()?)));
    let mut clusters =
        answered().map(|(address, status)| (address, &status.system_id)).filter(|(_, id)| !id.is_empty());
    if let Some((first, cluster)) = clusters.next()
        && let Some((other, other_cluster)) = clusters.find(|(_, id)| *id != cluster)
    {
        let which = format!("{first} to cluster {cluster}, {other} to cluster {other_cluster}");
        return Err(StatusError::SeveralClusters { which });
    }
    best_informed(answers).ok_or_else(|| StatusError::no_answer(answers))
}

/// The statuses of the nodes that have answered.
pub(super) fn statuses(answers: &[NodeAnswer<v1::StatusResponse>]) -> impl Iterator<Item = &v1::StatusResponse> {
    answers.iter().filter_map(|node| node.answer.as_ref().ok())
}

/// The status of a node that knows most.
pub(super) fn best_informed(answers: &[NodeAnswer<v1::StatusResponse>]) -> Option<&v1::StatusResponse> {
    statuses(answers).max_by_key(|status| knowledge(status))
}

/// The node that knows most comes first, and those without a status come last.
pub(super) fn ranked(mut answers: Vec<NodeAnswer<v1::StatusResponse>>) -> Vec<NodeAnswer<v1::StatusResponse>> {
    answers.sort_by_key(|node| Reverse(node.answer.as_ref().ok().map(knowledge)));
    answers
}

impl Client {
    /// All addresses in the order of [`ranked`], so that neither a frozen node nor one that is behind is asked first.
    pub(super) async fn ranked_addresses(&self) -> Vec<String> {
        ranked(self.status().await).into_iter().map(|node| node.address).collect()
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;
    use understudy_api::error::RpcError;

    use super::*;
    use crate::transport::classify::describe;

    #[test]
    fn a_node_that_waits_is_not_called_silent() {
        let text = |status: Status| StatusError::NoAnswer { why: describe(&status) }.to_string();
        assert!(text(RpcError::not_ready("the request", "it waits").into()).starts_with("no node is ready"));
        assert!(text(Status::unavailable("refused")).starts_with("no node answers"));
    }
}
