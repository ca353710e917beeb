//! The `Leases` service: translates between protobuf and [`understudy_database`].

use std::sync::Arc;

use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_engine::Lease;
use understudy_front::caller::caller;
use understudy_front::deadline::deadline;
use understudy_types::limits::LEASE_TTL_MIN;
use understudy_types::{LeaseId, RequestId};

use super::kv::{READ_DEADLINE, commit_deadline, token_at};
use super::txn::ttl;

pub struct LeasesService(pub Arc<Database>);

fn lease_to_wire(lease: Lease) -> v1::Lease {
    let [ttl, remaining] = [lease.ttl, lease.remaining].map(|duration| Some(convert::duration_message(duration)));
    v1::Lease { lease: lease.id.get(), ttl, remaining, user: lease.user }
}

pub(super) fn random_request_id() -> Result<RequestId, RpcError> {
    let mut id = [0; 16];
    getrandom::fill(&mut id)
        .map_err(|error| RpcError::not_ready("the request", &format!("it has no random numbers: {error}")))?;
    Ok(RequestId::new(id))
}

#[understudy_macros::grpc_service]
impl v1::leases_server::Leases for LeasesService {
    async fn grant(&self, request: Request<v1::GrantLeaseRequest>) -> Result<Response<v1::GrantLeaseResponse>, Status> {
        let deadline = deadline(&request, commit_deadline(&self.0.view()));
        let (caller, request) = (caller(&request)?, request.into_inner());
        let request_id = convert::request_id(&request.request_id)?.map_or_else(random_request_id, Ok)?;
        let ttl = ttl(request.ttl.unwrap_or_default(), LEASE_TTL_MIN)?;
        let chosen = (request.lease != 0).then_some(LeaseId::new(request.lease));
        let (lease, position) = self.0.grant_lease(&caller, request_id, chosen, ttl, deadline).await?;
        Ok(Response::new(v1::GrantLeaseResponse { lease: lease.get(), position: Some(position.into()) }))
    }

    async fn keep_alive(
        &self,
        request: Request<v1::KeepAliveRequest>,
    ) -> Result<Response<v1::KeepAliveResponse>, Status> {
        let deadline = deadline(&request, commit_deadline(&self.0.view()));
        let ttl = self.0.keep_alive(&caller(&request)?, LeaseId::new(request.get_ref().lease), deadline).await?;
        Ok(Response::new(v1::KeepAliveResponse { ttl: Some(convert::duration_message(ttl)) }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        let view = self.0.view();
        let deadline = deadline(&request, commit_deadline(&view));
        let (caller, request) = (caller(&request)?, request.into_inner());
        let request_id = convert::request_id(&request.request_id)?;
        let commits = self.0.revoke_lease(&caller, request_id, LeaseId::new(request.lease), deadline).await?;
        let (first, position) = commits.into_inner();
        Ok(Response::new(v1::RevokeLeaseResponse {
            first_position: Some(first.into()),
            position: Some(position.into()),
            token: token_at(&view, position),
        }))
    }

    async fn show(&self, request: Request<v1::ShowLeaseRequest>) -> Result<Response<v1::ShowLeaseResponse>, Status> {
        let deadline = deadline(&request, READ_DEADLINE);
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (lease, page) = self.0.lease(&caller, LeaseId::new(request.lease), request.start, deadline).await?;
        let lease = Some(lease_to_wire(lease));
        Ok(Response::new(v1::ShowLeaseResponse { lease, keys: page.keys, next: page.next.unwrap_or_default() }))
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Result<Response<v1::ListLeasesResponse>, Status> {
        let deadline = deadline(&request, READ_DEADLINE);
        let (leases, next) = self.0.leases(&caller(&request)?, LeaseId::new(request.get_ref().start), deadline).await?;
        let leases = leases.into_iter().map(lease_to_wire).collect();
        Ok(Response::new(v1::ListLeasesResponse { leases, next: next.map_or(0, LeaseId::get) }))
    }
}
