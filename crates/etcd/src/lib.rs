//! etcd's v3 API on a port of its own, over the same keys as the native API.
//!
//! ```text
//! connection   shares the places, the TLS and the orderly stop of the client port
//! gateway      JSON becomes gRPC; answers the probes and /metrics
//! metrics      counts calls under etcd's names
//! starting     holds calls until a new process has caught up with its cluster
//! admission    the caller, hasleader, and the limit of streams
//! budget       shared with the client port
//! service      kv, watch, lease, lock, election, auth, cluster, maintenance
//! backend      revisions, and calls that work on every node
//! ```

mod admission;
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
mod probes;
mod snapshot;
mod watch;

use std::sync::{Arc, LazyLock};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tower::layer::layer_fn;
use understudy_admin::Admin;
use understudy_database::Database;
use understudy_etcd_api::etcdserverpb::auth_server::AuthServer;
use understudy_etcd_api::etcdserverpb::cluster_server::ClusterServer;
use understudy_etcd_api::etcdserverpb::kv_server::KvServer;
use understudy_etcd_api::etcdserverpb::lease_server::LeaseServer;
use understudy_etcd_api::etcdserverpb::maintenance_server::MaintenanceServer;
use understudy_etcd_api::v3electionpb::election_server::ElectionServer;
use understudy_etcd_api::v3lockpb::lock_server::LockServer;
use understudy_front::Operating;
use understudy_front::budget::{Budget, Budgeted, Limits, SMALL_BYTES_MAX};
use understudy_front::http2::etcd_builder;
use understudy_front::metered::MeteredLayer;
use understudy_front::open_calls::OpenCalls;
use understudy_front::starting::{Front, StartingLayer, Startup};
use understudy_front::tracked::{Api, TrackedLayer};
use understudy_member::node::NodeHandles;
use understudy_net::Listener;
use understudy_net::listen::{self, PlacedLayer, Places};
use understudy_net::tls::Port;
use understudy_telemetry::Telemetry;
use understudy_types::limits::{COMMIT_BYTES_MAX, KEY_BYTES_MAX};

use self::admission::{Admission, Gate};
use self::backend::Backend;
use self::error::EtcdError;
use self::gateway::{Gateway, Resources};
use self::metrics::Metrics;
use self::metrics::calls::Counted;

const REQUEST_BYTES_MAX: usize = COMMIT_BYTES_MAX;
/// For locks and elections. It is more than etcd takes by default.
const LOCK_BYTES_MAX: usize = 2 << 20;
/// For each request within a stream. A watch of the longest keys fits. These are not counted: the number of streams bounds them.
const STREAM_BYTES_MAX: usize = 2 * KEY_BYTES_MAX + (1 << 10);
/// For a request that needs no user. A name and the longest password fit.
const OPEN_BYTES_MAX: usize = 8 << 10;

static API: LazyLock<Api> = LazyLock::new(|| Api::new("etcd", understudy_etcd_api::FILE_DESCRIPTOR_SET));

/// What the port shares with the client port.
pub struct Parts<'a> {
    pub node: &'a NodeHandles,
    pub database: Arc<Database>,
    pub admin: Admin,
    pub operating: &'a Operating,
    /// The budget of clients.
    pub budget: Arc<Budget>,
    pub places: Arc<Places>,
    /// Has only the health service of gRPC.
    pub health: Routes,
    pub telemetry: &'a Telemetry,
    pub startup: Arc<Startup>,
    pub stop: CancellationToken,
}

/// The result serves the port until it is stopped and all its requests have ended.
pub fn serve(listener: Box<dyn Listener>, parts: Parts<'_>) -> BoxFuture<'static, Result<(), tonic::transport::Error>> {
    let Parts { node, database, admin, operating, budget, places, health, telemetry, startup, stop } = parts;
    let Operating { logins, users, operators, strangers } = operating;
    let tracked = TrackedLayer { activity: Arc::clone(database.activity()), api: &API };
    let backend = Backend::new(database, telemetry.clone());

    macro_rules! budgeted {
        ($server:expr, $budget:expr, $bytes_max:expr) => {
            Budgeted::new($server.max_decoding_message_size($bytes_max), $budget, $bytes_max)
                .refusing_larger(|| EtcdError::RequestTooLarge.into())
        };
    }
    macro_rules! with_open_calls {
        ($server:expr) => {{
            let server = $server;
            let open = budgeted!(server.clone(), strangers, OPEN_BYTES_MAX);
            OpenCalls::new(open, budgeted!(server, operators, SMALL_BYTES_MAX))
        }};
    }
    let locks = Budget::new(Limits::for_etcd_locks(&node.config.memory), telemetry.instruments());
    let auth = auth::AuthService::new(backend.clone(), Arc::clone(logins), Arc::clone(users));
    let cluster = cluster::ClusterService::new(backend.clone(), node.config.tags.etcd_url.clone());
    let snapshots = snapshot::Snapshots::new(backend.clone(), node);
    let maintenance = maintenance::MaintenanceService::new(backend.clone(), admin, snapshots);
    let watch = watch::WatchService::new(backend.clone(), Arc::clone(telemetry.instruments()));
    let lease = lease::LeaseService::new(backend.clone());
    let election = election::ElectionService::new(backend.clone());
    let routes = health
        .add_service(budgeted!(KvServer::new(kv::KvService::new(backend.clone())), &budget, REQUEST_BYTES_MAX))
        .add_service(Budgeted::new(watch, &budget, STREAM_BYTES_MAX))
        .add_service(budgeted!(LeaseServer::new(lease), &budget, STREAM_BYTES_MAX))
        .add_service(budgeted!(LockServer::new(lock::LockService::new(backend.clone())), &locks, LOCK_BYTES_MAX))
        .add_service(budgeted!(ElectionServer::new(election), &locks, LOCK_BYTES_MAX))
        .add_service(budgeted!(MaintenanceServer::new(maintenance), operators, SMALL_BYTES_MAX))
        .add_service(with_open_calls!(AuthServer::new(auth)))
        .add_service(with_open_calls!(ClusterServer::new(cluster)));

    let (leader_changes, has_leader) = tokio::sync::watch::channel(true);
    let following = leader::follow(Arc::clone(&startup), node.view.subscribe(), leader_changes);
    tokio::spawn(stop.clone().run_until_cancelled_owned(following));
    let streams = Arc::new(Semaphore::new(node.config.memory.etcd_streams));
    let keep_alives = Arc::new(Semaphore::new(node.config.memory.etcd_streams));
    let gate =
        Arc::new(Gate { logins: Arc::clone(logins), has_leader, places: streams, keep_alives, stop: stop.clone() });
    let resources = Resources::new(budget);
    let metrics = Arc::new(Metrics::new(backend.clone(), Arc::clone(logins), telemetry.clone(), node.space.clone()));
    let scraped = Arc::clone(&metrics);
    let tls = node.machine.dialer.tls().cloned();
    let incoming = listen::accept_as(Port::Etcd, listener, places, tls, listen::PREFACE_TIMEOUT);
    etcd_builder(&node.config.memory)
        .accept_http1(true)
        .layer(layer_fn(move |inner| Gateway {
            inner,
            backend: backend.clone(),
            metrics: Arc::clone(&scraped),
            resources: Arc::clone(&resources),
        }))
        .layer(layer_fn(move |inner| Counted { inner, metrics: Arc::clone(&metrics) }))
        .layer(MeteredLayer::new(telemetry.clone()))
        .layer(tracked)
        .layer(PlacedLayer)
        .layer(StartingLayer { startup, front: Front::Etcd })
        .layer(layer_fn(move |inner| Admission { inner, gate: Arc::clone(&gate) }))
        .add_routes(routes)
        .serve_with_incoming_shutdown(incoming, stop.cancelled_owned())
        .boxed()
}

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: understudy_testkit::heap::Counting = understudy_testkit::heap::Counting;
