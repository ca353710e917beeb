//! The `Undo` service, which translates to [`Undos`].

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_admin::undo::Undos;
use understudy_api::v1;
use understudy_front::call::caller;

pub struct UndoService(pub Undos);

#[understudy_macros::grpc_service]
impl v1::undo_server::Undo for UndoService {
    type ListChangesStream = ReceiverStream<Result<v1::ListChangesResponse, Status>>;
    type UndoChangesStream = ReceiverStream<Result<v1::UndoChangesResponse, Status>>;

    async fn list_changes(
        &self,
        request: Request<v1::ListChangesRequest>,
    ) -> Result<Response<Self::ListChangesStream>, Status> {
        Ok(Response::new(self.0.list_changes(&caller(&request)?, request.into_inner()).await?.into()))
    }

    async fn undo_changes(
        &self,
        request: Request<v1::UndoChangesRequest>,
    ) -> Result<Response<Self::UndoChangesStream>, Status> {
        Ok(Response::new(self.0.undo_changes(&caller(&request)?, request.into_inner()).await?.into()))
    }

    async fn find_position(
        &self,
        request: Request<v1::FindPositionRequest>,
    ) -> Result<Response<v1::FindPositionResponse>, Status> {
        let position = self.0.find_position(&caller(&request)?, request.get_ref().time_us).await?;
        Ok(Response::new(v1::FindPositionResponse { position: Some(position.into()), reach: Some(self.0.reach()) }))
    }
}
