//! Lets the forwarded commits and transactions of each client share a pipeline to the primary.
//!
//! A stream names its client once, in its metadata. Clients with the same credentials share one, and each call names its connection.

use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use understudy_api::pipeline::Pipelined;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_database::forward::Hop;
use understudy_database::write::TraceParent;
use understudy_net::pipeline::{Pipeline, Requests};
use understudy_rules::access::{Caller, Credentials};

use super::link::{Link, trace_metadata};
use super::{ANSWER_BYTES_MAX, peer};

/// The requests of further clients are unary calls.
const CLIENTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Pipelines(Mutex<Vec<(Credentials, Arc<Pipeline>)>>);

impl Pipelines {
    fn of(&self, client: &Credentials) -> Option<Arc<Pipeline>> {
        let mut all = self.0.lock();
        if let Some((_, pipeline)) = all.iter().find(|(known, _)| known == client) {
            return Some(Arc::clone(pipeline));
        }
        all.retain(|(_, pipeline)| !pipeline.is_idle());
        (all.len() < CLIENTS_MAX).then(|| {
            let pipeline = Arc::new(Pipeline::new(Handle::current()));
            all.push((client.clone(), Arc::clone(&pipeline)));
            pipeline
        })
    }
}

impl Link {
    /// `None` if no pipeline has carried the request out.
    pub async fn pipelined<M: Pipelined>(
        &self,
        hop: Hop<'_>,
        trace: Option<&TraceParent>,
        message: &M,
    ) -> Option<Result<Response<M::Response>, Status>> {
        let Caller::Client(credentials) = hop.caller else { return None };
        let open = |requests: Requests| {
            let mut request = Request::new(requests);
            peer::credentials_to_wire(self.forwarder, credentials).insert_into(request.metadata_mut());
            let client = PipelineClient::new(self.writes.clone());
            async move { client.max_decoding_message_size(ANSWER_BYTES_MAX).run(request).await }.boxed()
        };

        let left = hop.deadline.saturating_duration_since(Instant::now());
        let answer = self
            .pipelines
            .of(credentials)?
            .call_for(hop.flow.port(), message, left, &trace_metadata(trace), open)
            .await?;
        Some(answer.map(Response::new))
    }
}
