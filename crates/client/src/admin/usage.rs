//! What takes the space.

use std::cmp::Reverse;

use futures::TryFutureExt;
use tonic::{Code, Response, Status};
use understudy_api::status::knowledge;
use understudy_api::v1;
use understudy_api::v1::usage_client::UsageClient;

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::classify::describe;
use crate::transport::link::Link;

impl Client {
    /// Sums up the keys with a prefix by the next part of their names. An exact count has no time limit, and passes what it has
    /// counted so far to `progress`. It ends when the future is dropped.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] without a grant for the prefix.
    pub async fn key_usage(
        &self,
        request: v1::KeyUsageRequest,
        mut progress: impl FnMut(v1::DataAmount),
    ) -> Result<v1::KeyUsageResponse, ClientError> {
        let ask = |mut node: UsageClient<Link>| {
            let request = request.clone();
            async move { node.key_usage(request).await }
        };
        let mut messages = self.ask_for_usage(ask).await?;

        let why = loop {
            match messages.message().await {
                Ok(Some(message)) if message.complete => return Ok(message),
                Ok(Some(message)) => progress(message.total.unwrap_or_default()),
                Ok(None) => break "the node has stopped".to_owned(),
                Err(status) => break describe(&status),
            }
        };
        Err(ClientError::Unavailable { why: format!("the count has ended early: {why}") })
    }

    /// The data, the WAL and the free space of each member.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] without the role `monitor`.
    pub async fn node_usage(&self) -> Result<Vec<v1::MemberUsage>, ClientError> {
        let ask = |mut node: UsageClient<Link>| async move { node.node_usage(v1::NodeUsageRequest {}).await };
        Ok(self.ask_for_usage(ask).await?.nodes)
    }

    /// Asks the primary first, because a standby may be behind.
    async fn ask_for_usage<T, F>(&self, ask: impl Fn(UsageClient<Link>) -> F) -> Result<T, ClientError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut answers = self.status().await;
        answers.sort_by_key(|node| Reverse(node.answer.as_ref().ok().map(knowledge)));
        let addresses = answers.into_iter().map(|node| node.address).collect();

        let attempt = |node| ask(node).map_ok(Response::into_inner).map_err(explain_old_server);
        self.first_answer_of(addresses, |nodes, address| Ok(UsageClient::new(nodes.link(address)?)), attempt).await
    }
}

/// The error is no refusal, because another node may be upgraded already.
fn explain_old_server(status: Status) -> Status {
    if status.code() == Code::Unimplemented {
        return Status::unavailable("the server is too old to report its usage; upgrade it");
    }
    status
}
