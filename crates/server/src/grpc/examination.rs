//! The `Examination` service of the peer port, which translates to [`own_status`].

use std::sync::Arc;

use tonic::{Request, Response, Status};
use understudy_admin::doctor::own_status;
use understudy_api::internal::examination_server::Examination;
use understudy_api::internal::{OwnStatusRequest, OwnStatusResponse};
use understudy_database::Database;
use understudy_front::call::caller;
use understudy_member::node::NodeHandles;
use understudy_subscriber::Workers;

pub struct ExaminationService(pub Arc<NodeHandles>, pub Arc<Database>, pub Workers);

#[understudy_macros::grpc_service]
impl Examination for ExaminationService {
    async fn own_status(&self, request: Request<OwnStatusRequest>) -> Result<Response<OwnStatusResponse>, Status> {
        Ok(Response::new(own_status(&self.0, &self.1, &self.2, &caller(&request)?, request.into_inner())?))
    }
}
