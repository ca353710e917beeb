//! The `TwoPhase` service: translates between protobuf and [`understudy_database`].

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_engine::{Clock, PreparedTxn};
use understudy_front::caller::caller;
use understudy_front::deadline::deadline;
use understudy_types::{GlobalId, GlobalIdError};

use super::kv::{READ_DEADLINE, commit_deadline, committed_to_wire};
use super::txn;

pub struct TwoPhaseService {
    pub database: Arc<Database>,
    pub clock: Arc<dyn Clock>,
}

fn global_id(text: &str) -> Result<GlobalId, RpcError> {
    text.parse().map_err(|error: GlobalIdError| RpcError::invalid_argument(error.to_string()))
}

pub(crate) fn prepared_to_wire(prepared: PreparedTxn, now_us: i64) -> v1::PreparedTransaction {
    let age = Duration::from_micros(u64::try_from(now_us.saturating_sub(prepared.time_us)).unwrap_or(0));
    v1::PreparedTransaction {
        global_id: prepared.id.to_string(),
        user: prepared.user,
        position: Some(prepared.position.into()),
        time: Some(convert::timestamp_from_micros(prepared.time_us)),
        age: Some(convert::duration_message(age)),
        writes: prepared.writes as u64,
        reads: prepared.reads as u64,
    }
}

impl TwoPhaseService {
    async fn finish(
        &self,
        request: Request<v1::FinishPreparedRequest>,
        commit: bool,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        let view = self.database.view();
        let deadline = deadline(&request, commit_deadline(&view));
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (id, options) = (
            global_id(&request.global_id)?,
            txn::write_options(&view, &caller, &request.request_id, request.durability)?,
        );
        let committed = self.database.finish_prepared(&caller, id, commit, options, deadline).await?;
        Ok(Response::new(committed_to_wire(&view, committed)))
    }
}

#[understudy_macros::grpc_service]
impl v1::two_phase_server::TwoPhase for TwoPhaseService {
    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let view = self.database.view();
        let deadline = deadline(&request, commit_deadline(&view));
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (id, options) = (
            global_id(&request.global_id)?,
            txn::write_options(&view, &caller, &request.request_id, request.durability)?,
        );
        let answer = self.database.prepare(&caller, id, txn::from_wire(request.txn)?, options, deadline).await?;
        Ok(Response::new(txn::answer_to_wire(&view, answer)))
    }

    async fn commit_prepared(
        &self,
        request: Request<v1::FinishPreparedRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.finish(request, true).await
    }

    async fn rollback_prepared(
        &self,
        request: Request<v1::FinishPreparedRequest>,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        self.finish(request, false).await
    }

    async fn list_prepared(
        &self,
        request: Request<v1::ListPreparedRequest>,
    ) -> Result<Response<v1::ListPreparedResponse>, Status> {
        let prepared = self.database.prepared(&caller(&request)?, deadline(&request, READ_DEADLINE)).await?;
        let now_us = self.clock.now_us();
        let transactions = prepared.into_iter().map(|prepared| prepared_to_wire(prepared, now_us)).collect();
        Ok(Response::new(v1::ListPreparedResponse { transactions }))
    }
}
