//! The leases of a fake cluster. They never expire, and only scans know their keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::v1::{self, leases_server};
use understudy_types::{LeaseId, WatchExt};

use super::{Cluster, Node, World};

/// The number of keep-alives of each lease that exists.
pub type Leases = watch::Sender<BTreeMap<LeaseId, usize>>;

impl Cluster {
    pub fn leases(&self) -> Leases {
        self.lock().leases.clone()
    }

    pub fn shared_renewals(&self) -> Vec<usize> {
        self.lock().shared_renewals.clone()
    }
}

impl World {
    pub(super) fn has_lost_lease(&self, key: &Bytes) -> bool {
        self.leased.get(key).is_some_and(|lease| !self.leases.with(|leases| leases.contains_key(&LeaseId::new(*lease))))
    }

    /// `None` for a key without a lease.
    pub(super) fn key_info(&self, key: &Bytes) -> Option<v1::KeyInfo> {
        Some(v1::KeyInfo { lease: *self.leased.get(key)?, created_lsn: self.data[key].1.lsn, ..v1::KeyInfo::default() })
    }
}

impl Node {
    /// Lets `change` decide whether the lease is known.
    async fn change_lease(
        &self,
        lease: u64,
        change: impl FnOnce(&mut BTreeMap<LeaseId, usize>, LeaseId) -> bool,
    ) -> Result<(), Status> {
        let (world, lease) = (self.world().await, LeaseId::new(lease));
        if !world.is_primary(self.me) {
            return Err(world.refusal("a lease").into());
        }
        let is_known = world.leases.send_if_modified(|leases| change(leases, lease));
        if is_known { Ok(()) } else { Err(RpcError::unknown_lease(lease).into()) }
    }
}

#[tonic::async_trait]
impl leases_server::Leases for Node {
    async fn keep_alive_many(
        &self,
        request: Request<v1::KeepAliveManyRequest>,
    ) -> Result<Response<v1::KeepAliveManyResponse>, Status> {
        let mut results = Vec::new();
        for lease in request.into_inner().leases {
            let renewed = self.keep_alive(Request::new(v1::KeepAliveRequest { lease })).await;
            let result = renewed.ok().map(|_| v1::keep_alive_result::Result::Ttl(Default::default()));
            results.push(v1::KeepAliveResult { result });
        }
        self.world().await.shared_renewals.push(results.len());
        Ok(Response::new(v1::KeepAliveManyResponse { results }))
    }

    async fn grant(&self, request: Request<v1::GrantLeaseRequest>) -> Result<Response<v1::GrantLeaseResponse>, Status> {
        let lease = u64::from_le_bytes(request.get_ref().request_id[8..].try_into().expect("8 bytes"));
        let grant = |leases: &mut BTreeMap<_, _>, lease| {
            leases.entry(lease).or_default();
            true
        };
        self.change_lease(lease, grant).await?;
        Ok(Response::new(v1::GrantLeaseResponse { lease, position: None }))
    }

    async fn keep_alive(
        &self,
        request: Request<v1::KeepAliveRequest>,
    ) -> Result<Response<v1::KeepAliveResponse>, Status> {
        let count = |leases: &mut BTreeMap<_, usize>, lease| leases.get_mut(&lease).map(|count| *count += 1).is_some();
        self.change_lease(request.get_ref().lease, count).await?;
        Ok(Response::new(v1::KeepAliveResponse::default()))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> Result<Response<v1::RevokeLeaseResponse>, Status> {
        self.change_lease(request.get_ref().lease, |leases, lease| leases.remove(&lease).is_some()).await?;
        Ok(Response::new(v1::RevokeLeaseResponse::default()))
    }

    async fn show(&self, _: Request<v1::ShowLeaseRequest>) -> Result<Response<v1::ShowLeaseResponse>, Status> {
        Err(Status::unimplemented("the fake does not show leases"))
    }

    async fn list(&self, _: Request<v1::ListLeasesRequest>) -> Result<Response<v1::ListLeasesResponse>, Status> {
        Err(Status::unimplemented("the fake does not list leases"))
    }
}
