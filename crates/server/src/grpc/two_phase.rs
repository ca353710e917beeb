//! The `TwoPhase` service: translates between protobuf and [`understudy_database`].

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_engine::{Action, PreparedTxn};
use understudy_front::call::Call;
use understudy_types::{GlobalId, GlobalIdError};

use super::data::{DataService, LINEARIZABLE, write_request};
use super::forward::two_phase_client;
use super::kv::committed_to_wire;
use super::txn;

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

impl DataService {
    async fn finish(
        &self,
        request: Request<v1::FinishPreparedRequest>,
        commit: bool,
    ) -> Result<Response<v1::CommitResponse>, Status> {
        let call = Call::of(&request)?;
        let request = request.into_inner();
        let action = Action::Finish { id: global_id(&request.global_id)?, commit };

        let written =
            call.write(&self.database, write_request(action, &request.request_id, request.durability)?).await?;
        Ok(Response::new(committed_to_wire(&self.database.view(), &written)))
    }
}

#[understudy_macros::grpc_service]
impl v1::two_phase_server::TwoPhase for DataService {
    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> Result<Response<v1::TxnResponse>, Status> {
        let call = Call::of(&request)?;
        let request = request.into_inner();
        let action =
            Action::Prepare { id: global_id(&request.global_id)?, txn: Arc::new(txn::from_wire(request.txn)?) };

        let written =
            call.write(&self.database, write_request(action, &request.request_id, request.durability)?).await?;
        Ok(Response::new(txn::answer_to_wire(&self.database.view(), written.into())))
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
        let call = &Call::of(&request)?;

        let here = |limit| async move {
            let prepared = self.database.prepared(&call.caller, call.within(limit)).await?;
            let now_us = self.clock.now_us();
            let transactions = prepared.into_iter().map(|prepared| prepared_to_wire(prepared, now_us)).collect();
            Ok(v1::ListPreparedResponse { transactions })
        };
        let there = |channel, head: Request<()>| async move {
            two_phase_client(channel).list_prepared(head.map(|()| v1::ListPreparedRequest {})).await
        };
        Ok(Response::new(self.read(call, &LINEARIZABLE, here, there).await?))
    }
}
