//! The `Revisions` service: translates between protobuf and [`understudy_database`].

use tonic::{Request, Response, Status};
use understudy_api::v1;
use understudy_database::revisions::RevisionChange;
use understudy_front::call::Call;

use super::data::DataService;

type Answer = Result<Response<v1::RevisionsResponse>, Status>;

impl DataService {
    async fn change_revisions(&self, call: Call, change: RevisionChange) -> Answer {
        let deadline = call.within(self.database.commit_deadline());
        let revision = self.database.change_revisions(call.origin(), change, deadline).await?;
        Ok(Response::new(v1::RevisionsResponse { revision }))
    }
}

#[understudy_macros::grpc_service]
impl v1::revisions_server::Revisions for DataService {
    async fn raise(&self, request: Request<v1::RaiseRevisionsRequest>) -> Answer {
        self.change_revisions(Call::of(&request)?, RevisionChange::Raise(request.get_ref().above)).await
    }

    async fn compact(&self, request: Request<v1::CompactRevisionsRequest>) -> Answer {
        self.change_revisions(Call::of(&request)?, RevisionChange::Compact(request.get_ref().revision)).await
    }
}
