//! What the clients of a cluster do, and the files for a bug report. Any member answers for all members.

use std::cmp::Reverse;

use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use tonic::{Code, Response, Status};
use understudy_api::status::knowledge;
use understudy_api::v1;
use understudy_api::v1::diagnostics_client::DiagnosticsClient;

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::classify::describe;
use crate::transport::link::Link;

impl Client {
    /// The clients of all nodes, the busiest prefixes, and the latest slow calls. It needs the role `monitor`.
    pub async fn activity(&self, request: v1::ActivityRequest) -> Result<v1::ActivityResponse, ClientError> {
        self.diagnose(request, |mut node, request| async move { node.activity(request).await }).await
    }

    /// Closes a connection that [`Self::activity`] lists, and returns whether it was still open. It needs the role `admin`.
    pub async fn end_connection(&self, node: &str, address: &str) -> Result<bool, ClientError> {
        let request = v1::EndConnectionRequest { node: node.to_owned(), address: address.to_owned() };
        let answer = self.diagnose(request, |mut node, request| async move { node.end_connection(request).await });
        Ok(answer.await?.ended)
    }

    /// The files for a bug report, node by node. They contain no secret, key or value. It needs the role `admin`.
    pub async fn debug_bundle(&self) -> Result<BoxStream<'static, Result<v1::BundlePart, ClientError>>, ClientError> {
        let parts = self.diagnose(v1::BundleRequest {}, |mut node, request| async move { node.bundle(request).await });
        Ok(parts.await?.map_err(|status| ClientError::Unavailable { why: describe(&status) }).boxed())
    }

    /// Begins with the node that knows most, so that a frozen one costs no time. During an upgrade, older nodes are skipped.
    async fn diagnose<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        request: R,
        call: impl Fn(DiagnosticsClient<Link>, R) -> F,
    ) -> Result<T, ClientError> {
        let mut answers = self.status().await;
        answers.sort_by_key(|node| Reverse(node.answer.as_ref().ok().map(knowledge)));
        let addresses = answers.into_iter().map(|node| node.address).collect();

        let ask = |node| {
            let answer = call(node, request.clone());
            async move {
                match answer.await {
                    Err(status) if status.code() == Code::Unimplemented => {
                        Err(Status::unavailable("the server is too old for this call; upgrade it"))
                    }
                    answer => answer.map(Response::into_inner),
                }
            }
        };
        self.first_answer_of(addresses, |nodes, address| Ok(DiagnosticsClient::new(nodes.link(address)?)), ask).await
    }
}
