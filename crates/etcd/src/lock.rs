//! The service Lock. [`super::contenders`] describes its keys.

use bytes::Bytes;
use tonic::{Request, Response, Status};
use understudy_etcd_api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server};

use crate::backend::{Backend, Call};
use crate::contenders::{delete, txn, win};

pub(crate) struct LockService(Backend);

impl LockService {
    pub(crate) fn new(backend: Backend) -> Self {
        Self(backend)
    }
}

#[understudy_macros::grpc_service]
impl lock_server::Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (call, LockRequest { name, lease }) = (Call::of(&request)?, request.into_inner());
        let (header, own) = win(&self.0, &call, &name, lease, Bytes::new()).await?;
        Ok(Response::new(LockResponse { header, key: own.key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let answer = self.0.txn(&Call::of(&request)?, txn(None, [delete(&request.get_ref().key)])).await?;
        Ok(Response::new(UnlockResponse { header: answer.header }))
    }
}
