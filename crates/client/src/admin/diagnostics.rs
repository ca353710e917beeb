//! What the clients of a cluster do, and the files for a bug report. Any member answers for all members.

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::Status;
use understudy_api::v1;
use understudy_api::v1::diagnostics_client::DiagnosticsClient;

use super::plan::Plan;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::classify::describe;

impl Client {
    /// The clients of all nodes, the busiest prefixes, and the latest slow calls. It needs the role `monitor`.
    pub async fn activity(&self, request: v1::ActivityRequest) -> Result<v1::ActivityResponse, ClientError> {
        let plan = self.plan_for_diagnostics().await;
        self.ask(plan, request, async |link, request| DiagnosticsClient::new(link).activity(request).await).await
    }

    /// Closes a connection that [`Self::activity`] lists, and returns whether it was still open. It needs the role `admin`.
    pub async fn end_connection(&self, node: &str, address: &str) -> Result<bool, ClientError> {
        let request = v1::EndConnectionRequest { node: node.to_owned(), address: address.to_owned() };
        let plan = self.plan_for_diagnostics().await;
        let answer = self
            .ask(plan, request, async |link, request| DiagnosticsClient::new(link).end_connection(request).await)
            .await?;
        Ok(answer.ended)
    }

    /// The files for a bug report, node by node. They contain no secret, key or value. It needs the role `admin`.
    pub async fn debug_bundle(&self) -> Result<BoxStream<'static, Result<v1::BundlePart, ClientError>>, ClientError> {
        let request = v1::BundleRequest {};
        let plan = self.plan_for_diagnostics().await;
        let parts =
            self.ask(plan, request, async |link, request| DiagnosticsClient::new(link).bundle(request).await).await?;
        Ok(parts.map_err(|status| ClientError::Unavailable { why: describe(&status) }).boxed())
    }

    async fn plan_for_diagnostics(&self) -> Plan {
        let too_old = Status::unavailable("the server is too old for this call; upgrade it");
        Plan::any_of(self.ranked_addresses().await).if_too_old(too_old)
    }
}
