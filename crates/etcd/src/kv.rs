//! The service KV. A put or a deletion is a transaction of one operation.
//!
//! | module | what it does |
//! |---|---|
//! | [`check`] | refuses the requests that etcd refuses without looking at the data |
//! | [`range`] | reads a range, and filters and sorts its keys |
//! | [`pages`] | reads a range of any size, as its client takes it |
//! | [`large`] | sends such pages as one message |
//! | [`steps`] | turns compares and operations into those of a native transaction |
//! | [`txn`] | runs a transaction, and turns its results into etcd's |

mod check;
mod large;
mod pages;
mod range;
mod steps;
mod txn;

use std::sync::Arc;

use tonic::body::Body;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_etcd_api::etcdserverpb::kv_server::Kv;
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::response_op::Response as Outcome;
use understudy_etcd_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RangeStreamResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use understudy_front::frames::{Framer, handler, streaming, unary};
use understudy_front::services::{Handler, Services};
use understudy_net::listen::ConnectionInfo;

use self::range::Answer;
use crate::answers::Answers;
use crate::backend::{Backend, Call};
use crate::error::EtcdError;
use crate::gateway::is_grpc;

pub(crate) use range::position_of;

/// Replaces the generated code of the two calls that read ranges.
pub(crate) fn with_own_frames(services: Services, backend: &Backend) -> Services {
    let service = || Arc::new(KvService::new(backend.clone()));
    let ranges = service();
    let of_any_size = handler(move |request, framer| any_range(Arc::clone(&ranges), request, framer));
    // The gateway converts only whole messages, so their size must be limited.
    let whole = unary(service(), |kv, request| kv.range(request));
    let range: Handler = Arc::new(move |request| if is_grpc(&request) { of_any_size(request) } else { whole(request) });

    services
        .with_handler("/etcdserverpb.KV/Range", range)
        .with_handler("/etcdserverpb.KV/RangeStream", streaming(service(), |kv, request| kv.range_stream(request)))
}

async fn any_range(
    service: Arc<KvService>,
    request: Request<RangeRequest>,
    framer: Framer,
) -> Result<http::Response<Body>, Status> {
    let connection = request.extensions().get::<ConnectionInfo>().map(ConnectionInfo::outflow);
    Ok(match service.backend.range_of_any_size(&Call::of(&request)?, request.get_ref()).await? {
        Answer::Whole(answer) => framer.single(answer),
        Answer::Large(answer) => answer.into_response(framer, connection),
    })
}

pub(crate) struct KvService {
    backend: Backend,
}

impl KvService {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend }
    }

    async fn write(
        &self,
        call: &Call,
        operation: Operation,
    ) -> Result<(Option<ResponseHeader>, Option<Outcome>), Status> {
        let request = TxnRequest { success: vec![RequestOp { request: Some(operation) }], ..TxnRequest::default() };
        let mut answer = self.backend.txn(call, request).await?;
        Ok((answer.header, answer.responses.pop().and_then(|outcome| outcome.response)))
    }
}

fn wrong_result() -> Status {
    RpcError::internal("the results of the transaction do not fit its operations").into()
}

#[understudy_macros::grpc_service]
impl Kv for KvService {
    type RangeStreamStream = Answers<RangeStreamResponse>;

    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        self.backend.range(&Call::of(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn range_stream(&self, request: Request<RangeRequest>) -> Result<Response<Self::RangeStreamStream>, Status> {
        self.backend.range_stream(&Call::of(&request)?, request.get_ref()).await.map(Response::new)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (header, outcome) = self.write(&Call::of(&request)?, Operation::RequestPut(request.into_inner())).await?;
        let Some(Outcome::ResponsePut(put)) = outcome else { return Err(wrong_result()) };
        Ok(Response::new(PutResponse { header, ..put }))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let call = Call::of(&request)?;
        let (header, outcome) = self.write(&call, Operation::RequestDeleteRange(request.into_inner())).await?;
        let Some(Outcome::ResponseDeleteRange(deleted)) = outcome else { return Err(wrong_result()) };
        Ok(Response::new(DeleteRangeResponse { header, ..deleted }))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        self.backend.txn(&Call::of(&request)?, request.into_inner()).await.map(Response::new)
    }

    /// Succeeds even if `history_retention` has removed the revision already, because Kubernetes compacts that late.
    async fn compact(&self, request: Request<CompactionRequest>) -> Result<Response<CompactionResponse>, Status> {
        let (call, revision) = (Call::of(&request)?, request.get_ref().revision);
        let point = self.backend.point(&call, false).await?;
        if revision <= point.revisions.floor() {
            return Err(EtcdError::Compacted.into());
        }
        if revision > point.revision() {
            return Err(EtcdError::FutureRevision.into());
        }
        Ok(Response::new(CompactionResponse { header: Some(self.backend.compact(&call, revision).await?) }))
    }
}
