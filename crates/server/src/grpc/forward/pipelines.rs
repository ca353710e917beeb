//! Lets the forwarded commits and transactions of each client share a pipeline to the primary.
//!
//! A stream names its client once, in its metadata. Clients with the same credentials share one.

use std::sync::Arc;

use futures::FutureExt;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use understudy_api::pipeline::Pipelined;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_net::MemberChannel;
use understudy_net::pipeline::{Pipeline, Requests};
use understudy_rules::access::{Caller, Credentials};

use super::route::Link;
use super::services::ANSWER_BYTES_MAX;
use super::{Origin, Unary, peer};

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

/// A method whose requests a pipeline can carry.
pub(super) struct WithPipeline<U>(pub U);

impl<M: Pipelined, U: Unary<M, M::Response>> Unary<M, M::Response> for WithPipeline<U> {
    fn here(&self, request: Request<M>) -> impl Future<Output = Result<Response<M::Response>, Status>> + Send {
        self.0.here(request)
    }

    fn there(
        &self,
        channel: MemberChannel,
        request: Request<M>,
    ) -> impl Future<Output = Result<Response<M::Response>, Status>> + Send {
        self.0.there(channel, request)
    }

    async fn pipelined(&self, origin: &Origin, primary: &Link, message: &M) -> Option<Result<M::Response, Status>> {
        let Some(Caller::Client(credentials)) = origin.extensions.get() else { return None };
        let open = |requests: Requests| {
            let mut request = Request::new(requests);
            peer::credentials_to_wire(primary.forwarder, credentials).insert_into(request.metadata_mut());
            let client = PipelineClient::new(primary.channel(origin.kind));
            async move { client.max_decoding_message_size(ANSWER_BYTES_MAX).run(request).await }.boxed()
        };
        let left = origin.deadline.saturating_duration_since(Instant::now());
        primary.pipelines.of(credentials)?.call(message, left, &origin.metadata, open).await
    }
}
