//! The `Backup` service, which translates to [`Backups`].

use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use understudy_admin::backups::Backups;
use understudy_api::v1;
use understudy_front::call::caller;

#[derive(Clone)]
pub struct BackupService(pub Backups);

#[understudy_macros::grpc_service]
impl v1::backup_server::Backup for BackupService {
    type CreateBackupStream = ReceiverStream<Result<v1::CreateBackupResponse, Status>>;
    type FetchBackupStream = ReceiverStream<Result<v1::FetchBackupResponse, Status>>;
    type ReceiveWalStream = ReceiverStream<Result<v1::ReceiveWalResponse, Status>>;
    type VerifyBackupsStream = ReceiverStream<Result<v1::VerifyBackupsResponse, Status>>;

    async fn create_backup(
        &self,
        request: Request<v1::CreateBackupRequest>,
    ) -> Result<Response<Self::CreateBackupStream>, Status> {
        Ok(Response::new(self.0.create_backup(&caller(&request)?, request.into_inner()).await?.into()))
    }

    async fn fetch_backup(
        &self,
        request: Request<v1::FetchBackupRequest>,
    ) -> Result<Response<Self::FetchBackupStream>, Status> {
        Ok(Response::new(self.0.fetch_backup(&caller(&request)?, request.into_inner())?.into()))
    }

    async fn receive_wal(
        &self,
        request: Request<v1::ReceiveWalRequest>,
    ) -> Result<Response<Self::ReceiveWalStream>, Status> {
        Ok(Response::new(self.0.receive_wal(&caller(&request)?, request.into_inner()).await?.into()))
    }

    async fn list_backups(
        &self,
        request: Request<v1::ListBackupsRequest>,
    ) -> Result<Response<v1::ListBackupsResponse>, Status> {
        Ok(Response::new(self.0.list_backups(&caller(&request)?, request.into_inner()).await?))
    }

    async fn verify_backups(
        &self,
        request: Request<v1::VerifyBackupsRequest>,
    ) -> Result<Response<Self::VerifyBackupsStream>, Status> {
        Ok(Response::new(self.0.verify_backups(&caller(&request)?, request.into_inner()).await?.into()))
    }

    async fn expire_backups(
        &self,
        request: Request<v1::ExpireBackupsRequest>,
    ) -> Result<Response<v1::ExpireBackupsResponse>, Status> {
        Ok(Response::new(self.0.expire_backups(&caller(&request)?, request.into_inner()).await?))
    }
}
