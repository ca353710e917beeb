//! The `Leases` service: translates between protobuf and [`understudy_database`].

use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};
use understudy_database::write::WriteRequest;
use understudy_engine::{Action, Lease};
use understudy_front::call::Call;
use understudy_types::LeaseId;
use understudy_types::limits::{LEASE_TTL_MIN, at_most};

use super::data::DataService;
use super::kv::token_at;
use super::txn::ttl;

const KEEP_ALIVES_MAX: usize = 1_000;
/// The keep-alive of a long lease is a commit, which may wait for a standby. It delays the others of its call by this much.
const STRAGGLER_WAIT: Duration = Duration::from_millis(100);

type Renewal = Result<Option<prost_types::Duration>, RpcError>;

impl DataService {
    async fn renew(&self, call: &Call, lease: u64) -> Renewal {
        let written = call.write(&self.database, WriteRequest::new(Action::KeepAlive(LeaseId::new(lease)))).await?;
        Ok(written.ttl.map(convert::duration_message))
    }

    /// `None` for a straggler. The wait for them begins with the first success, because a lost lease is refused sooner.
    async fn renew_all(&self, call: &Call, leases: &[u64]) -> Vec<Option<Renewal>> {
        let renew = async |(index, lease): (usize, u64)| (index, self.renew(call, lease).await);
        let mut pending = FuturesUnordered::from_iter(leases.iter().copied().enumerate().map(renew));
        let mut renewals = vec![None; leases.len()];
        let mut until = None;
        loop {
            let next = match until {
                Some(until) => timeout_at(until, pending.next()).await.ok().flatten(),
                None => pending.next().await,
            };
            let Some((index, renewal)) = next else { return renewals };
            if renewal.is_ok() {
                until.get_or_insert_with(|| Instant::now() + STRAGGLER_WAIT);
            }
            renewals[index] = Some(renewal);
        }
    }
}

fn renewal_to_wire(renewal: Option<Renewal>) -> v1::KeepAliveResult {
    use v1::keep_alive_result::Result as Wire;

    let result = renewal.map(|renewal| match renewal {
        Ok(ttl) => Wire::Ttl(ttl.unwrap_or_default()),
        Err(error) => Wire::Failed(error.into()),
    });
    v1::KeepAliveResult { result }
}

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
        Ok(Response::new(v1::KeepAliveResponse { ttl: self.renew(&call, request.get_ref().lease).await? }))
    }

    async fn keep_alive_many(
        &self,
        request: Request<v1::KeepAliveManyRequest>,
    ) -> Result<Response<v1::KeepAliveManyResponse>, Status> {
        let call = Call::of(&request)?;
        let leases = request.into_inner().leases;
        at_most("the request", leases.len(), KEEP_ALIVES_MAX, "leases").map_err(RpcError::from)?;
        let renewals = self.renew_all(&call, &leases).await;

        // The client then looks for the primary, or logs in again.
        let concerns_node = |error: &&RpcError| error.reason.is_retryable() || error.reason == Reason::Unauthenticated;
        let mut errors = renewals.iter().flatten().filter_map(|renewal| renewal.as_ref().err());
        if let Some(error) = errors.find(concerns_node)
            && !renewals.iter().flatten().any(Result::is_ok)
        {
            return Err(error.clone().into());
        }
        Ok(Response::new(v1::KeepAliveManyResponse { results: renewals.into_iter().map(renewal_to_wire).collect() }))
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
