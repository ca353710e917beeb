//! The public services with the forwarder in front of them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::v1::commit_result::Result as CommitResult;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::kv_server::Kv;
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::v1::leases_server::Leases;
use understudy_api::v1::revisions_client::RevisionsClient;
use understudy_api::v1::revisions_server::Revisions;
use understudy_api::v1::two_phase_client::TwoPhaseClient;
use understudy_api::v1::two_phase_server::TwoPhase;
use understudy_api::v1::{self, step::Step};
use understudy_net::MemberChannel;
use understudy_types::limits::BATCH_COMMITS_MAX;

use super::attempts::Attempts;
use super::pipelines::WithPipeline;
use super::{Forwarder, Kind, Write, Written, scan};

/// More than the largest answer of a primary, whose own limits bound it.
pub(super) const ANSWER_BYTES_MAX: usize = 64 << 20;

type Answer<A> = Result<Response<A>, Status>;

/// A plain service whose requests reach the primary from every node.
pub struct Forwarding<S> {
    plain: Arc<S>,
    forwarder: Forwarder,
}

impl<S> Forwarding<S> {
    pub fn new(plain: &Arc<S>, forwarder: &Forwarder) -> Self {
        Self { plain: Arc::clone(plain), forwarder: forwarder.clone() }
    }
}

/// The method of the plain service and of the generated client, as a [`super::Unary`].
macro_rules! method {
    ($service:expr, $client:ident :: $method:ident) => {
        (
            |request| $service.plain.$method(request),
            |channel: MemberChannel, request| async move {
                $client::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX).$method(request).await
            },
        )
    };
}

macro_rules! writes {
    ($($request:ident),*) => {$(
        impl Write for v1::$request {
            fn request_id(&mut self) -> &mut Bytes {
                &mut self.request_id
            }
        }
    )*};
}

writes!(CommitRequest, TxnRequest, GrantLeaseRequest, RevokeLeaseRequest, PrepareRequest, FinishPreparedRequest);

impl Written for v1::GrantLeaseResponse {}

impl Written for v1::RevokeLeaseResponse {}

impl Written for v1::CommitResponse {
    fn clear_already_done(&mut self) {
        self.already_done = false;
    }
}

impl Written for v1::TxnResponse {
    fn clear_already_done(&mut self) {
        self.already_done = false;
    }
}

/// The plain service refuses an unknown level.
fn is_linearizable(options: Option<&v1::ReadOptions>) -> bool {
    let levels = [v1::Consistency::Unspecified, v1::Consistency::Linearizable].map(i32::from);
    options.is_none_or(|options| levels.contains(&options.consistency))
}

/// The decoder limits the depth.
fn can_write(txn: &v1::Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).filter_map(|step| step.step.as_ref()).any(|step| match step {
        Step::Get(_) | Step::Range(_) => false,
        Step::Put(_) | Step::Delete(_) | Step::DeleteRange(_) | Step::Increment(_) => true,
        Step::Txn(nested) => can_write(nested),
    })
}

impl<S: Kv> Forwarding<S> {
    /// Each commit has its own attempts, and only those without a result are sent again.
    async fn forward_batch(&self, request: Request<v1::CommitBatchRequest>) -> Answer<v1::CommitBatchResponse> {
        let (origin, mut batch) = self.forwarder.split(Kind::Write, request);
        let visible = self.forwarder.visible();
        let parts = batch.commits.iter_mut().map(|commit| Attempts::of_write(&mut commit.request_id, visible));
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        let own_ids: Vec<bool> = parts.iter().map(Attempts::has_own_id).collect();
        let (origin, call, is_answered) = (&origin, &method!(self, KvClient::commit_batch), &AtomicBool::new(false));
        let attempt = |target, open: Vec<usize>| {
            let commits = open.into_iter().map(|part| batch.commits[part].clone()).collect();
            async move {
                let answer: v1::CommitBatchResponse =
                    origin.send(target, v1::CommitBatchRequest { commits }, call).await?;
                is_answered.store(true, Ordering::Relaxed);
                Ok(answer.results.into_iter().map(result_from_wire).collect())
            }
        };
        let results = self.forwarder.run(origin, parts, attempt).await;
        // Without an answer, all commits have the same error. An unknown outcome is still told for each, with its id.
        if let (false, Some(Err(status))) = (is_answered.load(Ordering::Relaxed), results.first())
            && RpcError::from_status(status).is_none_or(|error| !error.reason.may_have_taken_effect())
        {
            return Err(status.clone());
        }
        let results = results.into_iter().zip(own_ids).map(|(result, has_own_id)| match result {
            Ok(done) => {
                CommitResult::Committed(v1::CommitResponse { already_done: done.already_done && !has_own_id, ..done })
            }
            Err(status) => CommitResult::Failed(status.into()),
        });
        let results = results.map(|result| v1::CommitResult { result: Some(result) }).collect();
        Ok(Response::new(v1::CommitBatchResponse { results }))
    }
}

fn result_from_wire(result: v1::CommitResult) -> Result<v1::CommitResponse, Status> {
    match result.result {
        Some(CommitResult::Committed(committed)) => Ok(committed),
        Some(CommitResult::Failed(failure)) => Err(failure.into()),
        None => Err(RpcError::internal("the primary gave no result for the commit").into()),
    }
}

#[understudy_macros::grpc_service]
impl<S: Kv> Kv for Forwarding<S> {
    type ScanStream = scan::Pages;
    type WatchStream = S::WatchStream;

    async fn get(&self, request: Request<v1::GetRequest>) -> Answer<v1::GetResponse> {
        if !is_linearizable(request.get_ref().options.as_ref()) {
            return self.plain.get(request).await;
        }
        self.forwarder.read(request, method!(self, KvClient::get)).await
    }

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Answer<scan::Pages> {
        if !is_linearizable(request.get_ref().options.as_ref()) || !self.forwarder.takes_read(&request)? {
            return Ok(self.plain.scan(request).await?.map(|pages| Box::pin(pages) as scan::Pages));
        }
        scan::scan(&self.forwarder, &self.plain, request).await.map(Response::new)
    }

    async fn count(&self, request: Request<v1::CountRequest>) -> Answer<v1::CountResponse> {
        if !is_linearizable(request.get_ref().options.as_ref()) {
            return self.plain.count(request).await;
        }
        self.forwarder.read(request, method!(self, KvClient::count)).await
    }

    async fn commit(&self, request: Request<v1::CommitRequest>) -> Answer<v1::CommitResponse> {
        self.forwarder.write(request, WithPipeline(method!(self, KvClient::commit))).await
    }

    async fn commit_batch(&self, request: Request<v1::CommitBatchRequest>) -> Answer<v1::CommitBatchResponse> {
        // Every node refuses a batch of another size.
        if !self.forwarder.takes(&request) || !(1..=BATCH_COMMITS_MAX).contains(&request.get_ref().commits.len()) {
            return self.plain.commit_batch(request).await;
        }
        self.forward_batch(request).await
    }

    async fn txn(&self, request: Request<v1::TxnRequest>) -> Answer<v1::TxnResponse> {
        if request.get_ref().txn.as_ref().is_some_and(can_write) {
            self.forwarder.write(request, WithPipeline(method!(self, KvClient::txn))).await
        } else if is_linearizable(request.get_ref().options.as_ref()) {
            self.forwarder.read(request, method!(self, KvClient::txn)).await
        } else {
            self.plain.txn(request).await
        }
    }

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Answer<Self::WatchStream> {
        self.plain.watch(request).await
    }
}

#[understudy_macros::grpc_service]
impl<S: Leases> Leases for Forwarding<S> {
    async fn grant(&self, request: Request<v1::GrantLeaseRequest>) -> Answer<v1::GrantLeaseResponse> {
        self.forwarder.write(request, method!(self, LeasesClient::grant)).await
    }

    async fn keep_alive(&self, request: Request<v1::KeepAliveRequest>) -> Answer<v1::KeepAliveResponse> {
        self.forwarder.repeatable(request, method!(self, LeasesClient::keep_alive)).await
    }

    async fn revoke(&self, request: Request<v1::RevokeLeaseRequest>) -> Answer<v1::RevokeLeaseResponse> {
        self.forwarder.write(request, method!(self, LeasesClient::revoke)).await
    }

    async fn show(&self, request: Request<v1::ShowLeaseRequest>) -> Answer<v1::ShowLeaseResponse> {
        self.forwarder.read(request, method!(self, LeasesClient::show)).await
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Answer<v1::ListLeasesResponse> {
        self.forwarder.read(request, method!(self, LeasesClient::list)).await
    }
}

#[understudy_macros::grpc_service]
impl<S: Revisions> Revisions for Forwarding<S> {
    async fn raise(&self, request: Request<v1::RaiseRevisionsRequest>) -> Answer<v1::RevisionsResponse> {
        self.forwarder.repeatable(request, method!(self, RevisionsClient::raise)).await
    }

    async fn compact(&self, request: Request<v1::CompactRevisionsRequest>) -> Answer<v1::RevisionsResponse> {
        self.forwarder.repeatable(request, method!(self, RevisionsClient::compact)).await
    }
}

#[understudy_macros::grpc_service]
impl<S: TwoPhase> TwoPhase for Forwarding<S> {
    async fn prepare(&self, request: Request<v1::PrepareRequest>) -> Answer<v1::TxnResponse> {
        self.forwarder.write(request, method!(self, TwoPhaseClient::prepare)).await
    }

    async fn commit_prepared(&self, request: Request<v1::FinishPreparedRequest>) -> Answer<v1::CommitResponse> {
        self.forwarder.write(request, method!(self, TwoPhaseClient::commit_prepared)).await
    }

    async fn rollback_prepared(&self, request: Request<v1::FinishPreparedRequest>) -> Answer<v1::CommitResponse> {
        self.forwarder.write(request, method!(self, TwoPhaseClient::rollback_prepared)).await
    }

    async fn list_prepared(&self, request: Request<v1::ListPreparedRequest>) -> Answer<v1::ListPreparedResponse> {
        self.forwarder.read(request, method!(self, TwoPhaseClient::list_prepared)).await
    }
}
