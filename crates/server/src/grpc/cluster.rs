//! The services `Cluster` and `Members`, which translate to [`Admin`].

use std::sync::Arc;

use tokio::sync::watch;
use tonic::{Request, Response, Status};
use understudy_admin::Admin;
use understudy_admin::backups::Backups;
use understudy_api::v1;
use understudy_front::call::{Call, caller};
use understudy_member::view::NodeView;
use understudy_types::WatchExt;

use super::forward::relay::PrimaryRelay;

pub struct ClusterService {
    pub admin: Admin,
    pub backups: Backups,
    /// For the default deadline of a request.
    pub view: watch::Receiver<Arc<NodeView>>,
}

#[understudy_macros::grpc_service]
impl v1::cluster_server::Cluster for ClusterService {
    async fn status(&self, request: Request<v1::StatusRequest>) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.admin.status(&caller(&request)?)?))
    }

    async fn history(&self, request: Request<v1::HistoryRequest>) -> Result<Response<v1::HistoryResponse>, Status> {
        Ok(Response::new(self.admin.history(&caller(&request)?)?))
    }

    async fn events(&self, request: Request<v1::EventsRequest>) -> Result<Response<v1::EventsResponse>, Status> {
        Ok(Response::new(self.admin.events(&caller(&request)?, request.into_inner().limit)?))
    }

    async fn explain(&self, request: Request<v1::ExplainRequest>) -> Result<Response<v1::ExplainResponse>, Status> {
        Ok(Response::new(self.admin.explain(&caller(&request)?)?))
    }

    async fn doctor(&self, request: Request<v1::DoctorRequest>) -> Result<Response<v1::DoctorResponse>, Status> {
        Ok(Response::new(self.admin.doctor(&caller(&request)?, &self.backups).await?))
    }

    async fn replication(
        &self,
        request: Request<v1::ReplicationRequest>,
    ) -> Result<Response<v1::ReplicationResponse>, Status> {
        Ok(Response::new(self.admin.replication(&caller(&request)?)?))
    }

    async fn waiting(&self, request: Request<v1::WaitingRequest>) -> Result<Response<v1::WaitingResponse>, Status> {
        Ok(Response::new(self.admin.waiting(&caller(&request)?, request.into_inner().limit)?))
    }

    async fn cancel_waiting(
        &self,
        request: Request<v1::CancelWaitingRequest>,
    ) -> Result<Response<v1::CancelWaitingResponse>, Status> {
        Ok(Response::new(self.admin.cancel_waiting(&caller(&request)?, request.get_ref())?))
    }

    async fn switchover(
        &self,
        request: Request<v1::SwitchoverRequest>,
    ) -> Result<Response<v1::SwitchoverResponse>, Status> {
        // With a target, the primary moves only once, even if a script sends the call to every node.
        if let Some(relay) = request.extensions().get::<PrimaryRelay>().cloned()
            && !request.get_ref().to.is_empty()
        {
            return Ok(Response::new(relay.switchover(request).await?));
        }
        Ok(Response::new(self.admin.switchover(&caller(&request)?, request.into_inner()).await?))
    }

    async fn schedule_switchover(
        &self,
        request: Request<v1::ScheduleSwitchoverRequest>,
    ) -> Result<Response<v1::ScheduleSwitchoverResponse>, Status> {
        Ok(Response::new(self.admin.schedule_switchover(&caller(&request)?, request.into_inner()).await?))
    }

    async fn failover(&self, request: Request<v1::FailoverRequest>) -> Result<Response<v1::FailoverResponse>, Status> {
        Ok(Response::new(self.admin.failover(&caller(&request)?, request.into_inner()).await?))
    }

    async fn promote(&self, request: Request<v1::PromoteRequest>) -> Result<Response<v1::PromoteResponse>, Status> {
        let call = Call::of(&request)?;
        Ok(Response::new(self.admin.promote(&call.caller, request.into_inner(), call.deadline).await?))
    }

    async fn stop(&self, request: Request<v1::StopRequest>) -> Result<Response<v1::StopResponse>, Status> {
        Ok(Response::new(self.admin.stop(&caller(&request)?, request.into_inner()).await?))
    }

    async fn add_member(
        &self,
        request: Request<v1::AddMemberRequest>,
    ) -> Result<Response<v1::AddMemberResponse>, Status> {
        Ok(Response::new(self.admin.add_member(&caller(&request)?, &request.into_inner().peer_address).await?))
    }

    async fn replace_member(
        &self,
        request: Request<v1::ReplaceMemberRequest>,
    ) -> Result<Response<v1::ReplaceMemberResponse>, Status> {
        Ok(Response::new(self.admin.replace_member(&caller(&request)?, request.into_inner()).await?))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        Ok(Response::new(self.admin.remove_member(&caller(&request)?, request.into_inner()).await?))
    }

    async fn set_member_address(
        &self,
        request: Request<v1::SetMemberAddressRequest>,
    ) -> Result<Response<v1::SetMemberAddressResponse>, Status> {
        Ok(Response::new(self.admin.set_member_address(&caller(&request)?, request.into_inner()).await?))
    }

    async fn show_settings(
        &self,
        request: Request<v1::ShowSettingsRequest>,
    ) -> Result<Response<v1::ShowSettingsResponse>, Status> {
        let caller = caller(&request)?;
        let v1::ShowSettingsRequest { name, check } = request.into_inner();
        if !check.is_empty() {
            self.admin.check_settings(&caller, check).await?;
        }
        Ok(Response::new(self.admin.show_settings(&caller, &name).await?))
    }

    async fn set_settings(
        &self,
        request: Request<v1::SetSettingsRequest>,
    ) -> Result<Response<v1::SetSettingsResponse>, Status> {
        Ok(Response::new(self.admin.set_settings(&caller(&request)?, request.into_inner()).await?))
    }

    async fn create_restore_point(
        &self,
        request: Request<v1::CreateRestorePointRequest>,
    ) -> Result<Response<v1::CreateRestorePointResponse>, Status> {
        let deadline = Call::of(&request)?.within(self.view.get().commit_deadline());
        Ok(Response::new(
            self.admin.create_restore_point(&caller(&request)?, &request.into_inner().name, deadline).await?,
        ))
    }

    async fn switch_segment(
        &self,
        request: Request<v1::SwitchSegmentRequest>,
    ) -> Result<Response<v1::SwitchSegmentResponse>, Status> {
        let deadline = Call::of(&request)?.within(self.view.get().commit_deadline());
        Ok(Response::new(self.admin.switch_segment(&caller(&request)?, deadline).await?))
    }
}

#[understudy_macros::grpc_service]
impl v1::members_server::Members for ClusterService {
    async fn admit(
        &self,
        request: Request<v1::AdmitMemberRequest>,
    ) -> Result<Response<v1::AdmitMemberResponse>, Status> {
        Ok(Response::new(self.admin.admit_member(&caller(&request)?, request.into_inner()).await?))
    }

    async fn set_vote(&self, request: Request<v1::SetVoteRequest>) -> Result<Response<v1::SetVoteResponse>, Status> {
        Ok(Response::new(self.admin.set_vote(&caller(&request)?, request.into_inner()).await?))
    }

    async fn finish_upgrade(
        &self,
        request: Request<v1::FinishUpgradeRequest>,
    ) -> Result<Response<v1::FinishUpgradeResponse>, Status> {
        Ok(Response::new(self.admin.finish_upgrade(&caller(&request)?).await?))
    }
}

#[understudy_macros::grpc_service]
impl v1::sites_server::Sites for ClusterService {
    async fn demote(&self, request: Request<v1::DemoteRequest>) -> Result<Response<v1::DemoteResponse>, Status> {
        Ok(Response::new(self.admin.demote(&caller(&request)?).await?))
    }

    async fn cancel_demotion(
        &self,
        request: Request<v1::CancelDemotionRequest>,
    ) -> Result<Response<v1::CancelDemotionResponse>, Status> {
        Ok(Response::new(self.admin.cancel_demotion(&caller(&request)?, request.into_inner().force).await?))
    }

    async fn unfence(&self, request: Request<v1::UnfenceRequest>) -> Result<Response<v1::UnfenceResponse>, Status> {
        Ok(Response::new(self.admin.unfence(&caller(&request)?, request.into_inner()).await?))
    }
}
