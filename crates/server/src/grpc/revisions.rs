//! The `Revisions` service: translates between protobuf and [`understudy_database`].

use std::sync::Arc;

use tonic::{Request, Response, Status};
use understudy_api::v1;
use understudy_database::Database;
use understudy_front::caller::caller;
use understudy_front::deadline::deadline;

use super::kv::commit_deadline;

type Answer = Result<Response<v1::RevisionsResponse>, Status>;

pub struct RevisionsService(pub Arc<Database>);

#[understudy_macros::grpc_service]
impl v1::revisions_server::Revisions for RevisionsService {
    async fn raise(&self, request: Request<v1::RaiseRevisionsRequest>) -> Answer {
        let deadline = deadline(&request, commit_deadline(&self.0.view()));
        let revision = self.0.raise_revisions(&caller(&request)?, request.get_ref().above, deadline).await?;
        Ok(Response::new(v1::RevisionsResponse { revision }))
    }

    async fn compact(&self, request: Request<v1::CompactRevisionsRequest>) -> Answer {
        let deadline = deadline(&request, commit_deadline(&self.0.view()));
        let revision = self.0.compact_revisions(&caller(&request)?, request.get_ref().revision, deadline).await?;
        Ok(Response::new(v1::RevisionsResponse { revision }))
    }
}
