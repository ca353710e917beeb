//! etcd's v3 API on a port of its own, over the same keys as the native API.
//!
//! ```text
//! connection   shares the permits, the TLS and the orderly stop of the client port
//! gateway      JSON becomes gRPC; answers the probes and /metrics
//! metrics      counts calls under etcd's names
//! admission    that of all ports; `port` adds the caller, hasleader, and the limit of streams
//! service      kv, watch, lease, lock, election, auth, cluster, maintenance
//! backend      revisions, and calls that work on every node
//! ```

mod alarms;
mod answers;
mod auth;
mod backend;
mod cluster;
mod contenders;
mod election;
mod error;
mod gateway;
mod kv;
mod leader;
mod lease;
mod lock;
mod maintenance;
mod methods;
mod metrics;
mod port;
mod probes;
mod snapshot;
mod watch;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use understudy_admin::Admin;
use understudy_admin::access::Users;
use understudy_database::Database;
use understudy_database::access::Logins;
use understudy_etcd_api::etcdserverpb::auth_server::AuthServer;
use understudy_etcd_api::etcdserverpb::cluster_server::ClusterServer;
use understudy_etcd_api::etcdserverpb::kv_server::KvServer;
use understudy_etcd_api::etcdserverpb::lease_server::LeaseServer;
use understudy_etcd_api::etcdserverpb::maintenance_server::MaintenanceServer;
use understudy_etcd_api::v3electionpb::election_server::ElectionServer;
use understudy_etcd_api::v3lockpb::lock_server::LockServer;
use understudy_front::admission::{Admission, Shared, Via};
use understudy_front::budget::BudgetOf;
use understudy_front::services;
use understudy_front::services::{Handler, Services};
use understudy_member::node::NodeHandles;

use self::backend::Backend;
use self::gateway::{Gateway, Resources};
use self::metrics::Metrics;
use self::port::EtcdPort;

/// What the port shares with the client port.
pub struct Parts<'a> {
    pub node: &'a NodeHandles,
    pub database: Arc<Database>,
    pub admin: Admin,
    pub logins: &'a Arc<Logins>,
    pub users: &'a Arc<Users>,
    pub shared: &'a Arc<Shared>,
    /// Has only the health service of gRPC.
    pub health: Services,
    pub stop: CancellationToken,
}

/// Answers all requests of the port.
pub fn handler(parts: Parts<'_>) -> Handler {
    let Parts { node, database, admin, logins, users, shared, health, stop } = parts;
    let telemetry = &shared.telemetry;
    let backend = Backend::new(database, telemetry.clone());

    let snapshots = snapshot::Snapshots::new(backend.clone(), node);
    let space = node.space.clone();
    let watch = watch::WatchService::new(backend.clone(), Arc::clone(telemetry.instruments()));
    let services = services!(health;
        AuthServer::new(auth::AuthService::new(backend.clone(), Arc::clone(logins), Arc::clone(users))),
        ClusterServer::new(cluster::ClusterService::new(backend.clone(), node.config.tags.etcd_url.clone())),
        ElectionServer::new(election::ElectionService::new(backend.clone())),
        KvServer::new(kv::KvService::new(backend.clone())),
        LeaseServer::new(lease::LeaseService::new(backend.clone())),
        LockServer::new(lock::LockService::new(backend.clone())),
        MaintenanceServer::new(maintenance::MaintenanceService::new(backend.clone(), admin, snapshots, space)),
    )
    .with_handler("/etcdserverpb.Watch/Watch", watch.into_handler());
    let services = kv::with_own_frames(services, &backend);

    let (leader_changes, has_leader) = tokio::sync::watch::channel(true);
    let following = leader::follow(Arc::clone(&shared.startup), node.view.subscribe(), leader_changes);
    tokio::spawn(stop.clone().run_until_cancelled_owned(following));
    let permits = || Arc::new(Semaphore::new(node.config.memory.etcd_streams));
    let refusals = Arc::clone(backend.database().etcd_refusals());
    let port =
        EtcdPort { logins: Arc::clone(logins), has_leader, permits: permits(), keep_alives: permits(), refusals, stop };

    let gateway = Gateway {
        admission: Admission::new(Via::EtcdPort, port, services, shared),
        metrics: Arc::new(Metrics::new(backend.clone(), Arc::clone(logins), telemetry.clone(), node.space.clone())),
        resources: Resources::new(Arc::clone(shared.budgets.get(BudgetOf::Clients))),
        backend,
    };
    Arc::new(move |request| gateway.call(request))
}

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: understudy_testkit::heap::Counting = understudy_testkit::heap::Counting;
