//! The service `Usage`, and `Storage` of the peer port, which translate to [`Usage`].

use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use tonic::{Request, Response, Status};
use understudy_admin::usage::Usage;
use understudy_api::{internal, v1};
use understudy_front::call::{Call, caller};

pub struct UsageService(pub Arc<Usage>);

#[understudy_macros::grpc_service]
impl v1::usage_server::Usage for UsageService {
    type KeyUsageStream = BoxStream<'static, Result<v1::KeyUsageResponse, Status>>;

    async fn key_usage(&self, request: Request<v1::KeyUsageRequest>) -> Result<Response<Self::KeyUsageStream>, Status> {
        let call = Call::of(&request)?;
        let messages = self.0.of_keys(&call.caller, request.into_inner(), call.read_deadline()).await?;
        Ok(Response::new(messages.map_err(Status::from).boxed()))
    }

    async fn node_usage(
        &self,
        request: Request<v1::NodeUsageRequest>,
    ) -> Result<Response<v1::NodeUsageResponse>, Status> {
        Ok(Response::new(self.0.of_nodes(&caller(&request)?).await?))
    }
}

#[understudy_macros::grpc_service]
impl internal::storage_server::Storage for UsageService {
    async fn own_usage(
        &self,
        request: Request<internal::OwnUsageRequest>,
    ) -> Result<Response<internal::OwnUsageResponse>, Status> {
        Ok(Response::new(self.0.own(&caller(&request)?).await?))
    }
}
