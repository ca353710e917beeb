//! The `Verification` service, and the `Digests` service of the peer port. Both translate to [`Verifier`].

use std::sync::Arc;

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_admin::verify::Verifier;
use understudy_api::internal::digests_server::{Digests, DigestsServer};
use understudy_api::internal::{DigestRequest, DigestResponse};
use understudy_api::v1;
use understudy_api::v1::verification_server::{Verification, VerificationServer};
use understudy_front::caller::caller;
use understudy_member::node::NodeHandles;

use super::OPERATOR_REQUEST_BYTES_MAX;

pub struct VerifyService(Verifier);

pub fn for_clients(node: &Arc<NodeHandles>) -> VerificationServer<VerifyService> {
    VerificationServer::new(VerifyService(Verifier::new(node))).max_decoding_message_size(OPERATOR_REQUEST_BYTES_MAX)
}

pub fn for_members(node: &Arc<NodeHandles>) -> DigestsServer<VerifyService> {
    DigestsServer::new(VerifyService(Verifier::new(node)))
}

#[understudy_macros::grpc_service]
impl Verification for VerifyService {
    type VerifyStream = ReceiverStream<Result<v1::VerifyResponse, Status>>;

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> Result<Response<Self::VerifyStream>, Status> {
        Ok(Response::new(self.0.verify(&caller(&request)?, request.into_inner())?.into()))
    }

    async fn reseed(&self, request: Request<v1::ReseedRequest>) -> Result<Response<v1::ReseedResponse>, Status> {
        Ok(Response::new(self.0.reseed(&caller(&request)?, request.into_inner()).await?))
    }
}

#[understudy_macros::grpc_service]
impl Digests for VerifyService {
    async fn digest(&self, request: Request<DigestRequest>) -> Result<Response<DigestResponse>, Status> {
        Ok(Response::new(self.0.digest(&caller(&request)?, request.into_inner()).await?))
    }
}
