//! What takes the space.

use understudy_api::v1;
use understudy_api::v1::usage_client::UsageClient;

use super::plan::Plan;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::classify::describe;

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
        let plan = self.plan_for_usage().await;
        let mut messages =
            self.ask(plan, request, async |link, request| UsageClient::new(link).key_usage(request).await).await?;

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
        let request = v1::NodeUsageRequest {};
        let plan = self.plan_for_usage().await;
        let answer =
            self.ask(plan, request, async |link, request| UsageClient::new(link).node_usage(request).await).await?;
        Ok(answer.nodes)
    }

    /// Asks the primary first, because a standby may be behind.
    async fn plan_for_usage(&self) -> Plan {
        Plan::any_of(self.ranked_addresses().await)
    }
}
