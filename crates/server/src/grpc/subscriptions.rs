//! The `Subscriptions` service, which translates to [`Subscriptions`].

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use understudy_admin::subscriptions::Subscriptions;
use understudy_api::v1;
use understudy_front::call::{Call, caller};

use super::slots::ranges_from_wire;

/// The longest time for a change or a wait, also if the caller allows more.
const DEADLINE: Duration = Duration::from_secs(60);

pub struct SubscriptionsService(pub Arc<Subscriptions>);

#[understudy_macros::grpc_service]
impl v1::subscriptions_server::Subscriptions for SubscriptionsService {
    async fn create_subscription(
        &self,
        request: Request<v1::CreateSubscriptionRequest>,
    ) -> Result<Response<v1::CreateSubscriptionResponse>, Status> {
        let (caller, deadline, mut request) =
            (caller(&request)?, Call::of(&request)?.within(DEADLINE), request.into_inner());
        let ranges = ranges_from_wire(std::mem::take(&mut request.keys))?;
        Ok(Response::new(Arc::clone(&self.0).create(&caller, request, &ranges, deadline).await?))
    }

    async fn pause_subscription(
        &self,
        request: Request<v1::PauseSubscriptionRequest>,
    ) -> Result<Response<v1::SubscriptionChanged>, Status> {
        let (caller, deadline) = (caller(&request)?, Call::of(&request)?.within(DEADLINE));
        Ok(Response::new(self.0.pause(&caller, request.into_inner(), deadline).await?))
    }

    async fn resume_subscription(
        &self,
        request: Request<v1::ResumeSubscriptionRequest>,
    ) -> Result<Response<v1::SubscriptionChanged>, Status> {
        let (caller, deadline) = (caller(&request)?, Call::of(&request)?.within(DEADLINE));
        Ok(Response::new(Arc::clone(&self.0).resume(&caller, request.into_inner(), deadline).await?))
    }

    async fn resync_subscription(
        &self,
        request: Request<v1::ResyncSubscriptionRequest>,
    ) -> Result<Response<v1::ResyncSubscriptionResponse>, Status> {
        let caller = caller(&request)?;
        let deadline = Call::of(&request)?.within(DEADLINE);
        Ok(Response::new(Arc::clone(&self.0).resync(&caller, request.into_inner(), deadline).await?))
    }

    async fn drop_subscription(
        &self,
        request: Request<v1::DropSubscriptionRequest>,
    ) -> Result<Response<v1::DropSubscriptionResponse>, Status> {
        let (caller, deadline) = (caller(&request)?, Call::of(&request)?.within(DEADLINE));
        Ok(Response::new(Arc::clone(&self.0).remove(&caller, request.into_inner(), deadline).await?))
    }

    async fn list_subscriptions(
        &self,
        request: Request<v1::ListSubscriptionsRequest>,
    ) -> Result<Response<v1::ListSubscriptionsResponse>, Status> {
        Ok(Response::new(self.0.list(&caller(&request)?).await?))
    }

    async fn wait_for_subscription(
        &self,
        request: Request<v1::WaitForSubscriptionRequest>,
    ) -> Result<Response<v1::WaitForSubscriptionResponse>, Status> {
        let (caller, deadline) = (caller(&request)?, Call::of(&request)?.within(DEADLINE));
        Ok(Response::new(self.0.wait(&caller, request.into_inner(), deadline).await?))
    }

    async fn list_conflicts(
        &self,
        request: Request<v1::ListConflictsRequest>,
    ) -> Result<Response<v1::ListConflictsResponse>, Status> {
        Ok(Response::new(self.0.conflicts(&caller(&request)?, request.into_inner()).await?))
    }
}
