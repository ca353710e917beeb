//! What the clients of a cluster do, and the files for a bug report. Any member answers for all members.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use understudy_api::v1;
use understudy_api::v1::diagnostics_client::DiagnosticsClient;

use super::plan::Plan;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::classify::describe;

impl Client {
    /// The clients of all nodes, the busiest prefixes, and the latest slow calls. It needs the role `monitor`.
    pub async fn activity(&self, request: v1::ActivityRequest) -> Result<v1::ActivityResponse, ClientError> {
        let plan = Plan::any_of(self.ranked_addresses().await);
        self.ask(plan, request, async |link, request| DiagnosticsClient::new(link).activity(request).await).await
    }

    /// Closes a connection that [`Self::activity`] lists, and returns whether it was still open. It needs the role `admin`.
    pub async fn end_connection(&self, node: &str, address: &str) -> Result<bool, ClientError> {
        let request = v1::EndConnectionRequest { node: node.to_owned(), address: address.to_owned() };
        let plan = Plan::any_of(self.ranked_addresses().await);
        let answer = self
            .ask(plan, request, async |link, request| DiagnosticsClient::new(link).end_connection(request).await)
            .await?;
        Ok(answer.ended)
    }

    /// The files for a bug report, node by node. They contain no secret, key or value. It needs the role `admin`.
    pub async fn debug_bundle(&self) -> Result<BoxStream<'static, Result<v1::BundlePart, ClientError>>, ClientError> {
        let request = v1::BundleRequest {};
        let plan = Plan::any_of(self.ranked_addresses().await);
        let parts =
            self.ask(plan, request, async |link, request| DiagnosticsClient::new(link).bundle(request).await).await?;
        Ok(parts.map_err(|status| ClientError::Unavailable { why: describe(&status) }).boxed())
    }
}
