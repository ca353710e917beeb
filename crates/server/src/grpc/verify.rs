//! The `Verification` service, and the `Digests` service of the peer port. Both translate to [`Verifier`].

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_admin::verify::Verifier;
use understudy_api::internal::digests_server::Digests;
use understudy_api::internal::{DigestRequest, DigestResponse};
use understudy_api::v1;
use understudy_api::v1::verification_server::Verification;
use understudy_front::call::caller;

pub struct VerifyService(pub Verifier);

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
