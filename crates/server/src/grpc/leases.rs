//! The `Leases` service: translates between protobuf and [`understudy_database`].

use tonic::{Request, Response, Status};
use understudy_api::{convert, v1};
use understudy_database::write::WriteRequest;
use understudy_engine::{Action, Lease};
use understudy_front::call::Call;
use understudy_types::LeaseId;
use understudy_types::limits::LEASE_TTL_MIN;

use super::data::DataService;
use super::kv::token_at;
use super::txn::ttl;

fn lease_to_wire(lease: Lease) -> v1::Lease {
    let [ttl, remaining] = [lease.ttl, lease.remaining].map(|duration| Some(convert::duration_message(duration)));
    v1::Lease { lease: lease.id.get(), ttl, remaining, user: lease.user }
}

#[understudy_macros::grpc_service]
impl v1::leases_server::Leases for DataService {
    async fn grant(&self, request: Request<v1::GrantLeaseRequest>) -> Result<Response<v1::GrantLeaseResponse>, Status> {
        let call = Call::of(&request)?;
        let request = request.into_inner();
        let request_id = convert::request_id(&request.request_id)?;
        let ttl = ttl(request.ttl.unwrap_or_default(), LEASE_TTL_MIN)?;
        let action = Action::Grant { lease: LeaseId::new(request.lease), ttl };

        let written = call.write(&self.database, WriteRequest { request_id, ..WriteRequest::new(action) }).await?;
        Ok(Response::new(v1::GrantLeaseResponse {
            lease: written.lease.map_or(0, LeaseId::get),
            position: Some(written.committed.position.into()),
        }))
    }

    async fn keep_alive(
        &self,
        request: Request<v1::KeepAliveRequest>,
    ) -> Result<Response<v1::KeepAliveResponse>, Status> {
        let call = Call::of(&request)?;
        let action = Action::KeepAlive(LeaseId::new(request.get_ref().lease));

        let written = call.write(&self.database, WriteRequest::new(action)).await?;
        Ok(Response::new(v1::KeepAliveResponse { ttl: written.ttl.map(convert::duration_message) }))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        let call = Call::of(&request)?;
        let request_id = convert::request_id(&request.get_ref().request_id)?;
        let action = Action::Revoke(LeaseId::new(request.get_ref().lease));

        let written = call.write(&self.database, WriteRequest { request_id, ..WriteRequest::new(action) }).await?;
        Ok(Response::new(v1::RevokeLeaseResponse {
            first_position: written.first_position.map(Into::into),
            position: Some(written.committed.position.into()),
            token: token_at(&self.database.view(), written.committed.position),
        }))
    }

    async fn show(&self, request: Request<v1::ShowLeaseRequest>) -> Result<Response<v1::ShowLeaseResponse>, Status> {
        let call = Call::of(&request)?;
        let request = request.into_inner();
        let id = LeaseId::new(request.lease);

        let (lease, page) = self.database.lease(call.origin(), id, &request.start, call.read_deadline()).await?;
        let lease = Some(lease_to_wire(lease));
        Ok(Response::new(v1::ShowLeaseResponse { lease, keys: page.keys, next: page.next.unwrap_or_default() }))
    }

    async fn list(&self, request: Request<v1::ListLeasesRequest>) -> Result<Response<v1::ListLeasesResponse>, Status> {
        let call = Call::of(&request)?;
        let start = LeaseId::new(request.get_ref().start);

        let (leases, next) = self.database.leases(call.origin(), start, call.read_deadline()).await?;
        let leases = leases.into_iter().map(lease_to_wire).collect();
        Ok(Response::new(v1::ListLeasesResponse { leases, next: next.map_or(0, LeaseId::get) }))
    }
}
