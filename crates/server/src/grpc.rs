//! The gRPC port of a node: sets up all services and their limits.

mod access;
mod applications;
mod backup;
mod cluster;
mod data;
mod diagnostics;
mod examination;
mod forward;
mod health;
mod kv;
mod leases;
mod peers;
mod pipeline;
mod revisions;
mod slots;
mod subscriptions;
mod two_phase;
mod txn;
mod undo;
mod usage;
mod verify;
mod watch;

use std::sync::Arc;

use futures::FutureExt;
use futures::future::OptionFuture;
use tokio::sync::watch::Receiver;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use understudy_admin::Admin;
use understudy_admin::access::Logins;
use understudy_admin::backups::Backups;
use understudy_admin::subscriptions::Subscriptions;
use understudy_admin::undo::Undos;
use understudy_admin::usage::Usage;
use understudy_api::error::DETAILS_DESCRIPTOR_SET;
use understudy_api::internal::examination_server::ExaminationServer;
use understudy_api::internal::joining_server::JoiningServer;
use understudy_api::internal::mesh_server::MeshServer;
use understudy_api::internal::own_diagnostics_server::OwnDiagnosticsServer;
use understudy_api::internal::storage_server::StorageServer;
use understudy_api::v1;
use understudy_api::v1::diagnostics_server::DiagnosticsServer;
use understudy_api::v1::subscriptions_server::SubscriptionsServer;
use understudy_api::v1::usage_server::UsageServer;
use understudy_backup::seed::SeedingService;
use understudy_database::Database;
use understudy_front::budget::{Budget, Budgeted, Limits, SMALL_BYTES_MAX, Windows};
use understudy_front::caller::CallerLayer;
use understudy_front::http2::{builder, client_builder};
use understudy_front::starting::{Front, StartingLayer, Startup};
use understudy_front::{Operating, metered, open_calls};
use understudy_member::node::{Ending, Node, NodeHandles};
use understudy_net::Listener;
use understudy_net::dial::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use understudy_net::listen::{self, PlacedLayer, Places};
use understudy_net::slots::SenderSlots;
use understudy_replication::ReplicationService;
use understudy_subscriber::{Subscriber, Workers};
use understudy_telemetry::Telemetry;
use understudy_telemetry::collect::Collector;
use understudy_types::WatchExt;
use understudy_types::limits;

use self::applications::Applications;
use self::forward::relay::{RelayLayer, Relayed};
use crate::config::{RunningConfig, ServerConfig};
use crate::http::console::Shared;
pub use health::Health;
pub(crate) use slots::slot_to_wire;
pub(crate) use two_phase::prepared_to_wire;

/// The maximum size of an operator request. A change of all settings fits.
const OPERATOR_REQUEST_BYTES_MAX: usize = 1 << 20;
/// The maximum size of a request for a backup. The SHA-256 of all files of the largest backup fit.
const BACKUP_REQUEST_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a request that needs no user. A name and the longest password fit.
const LOGIN_BYTES_MAX: usize = 4 << 10;
/// The maximum size of a health or reflection request. It has only a name, and needs neither a user nor a budget.
const PROBE_BYTES_MAX: usize = 1 << 10;
/// A member forwards the requests of all its clients over one connection. None may wait there for a place: the others may
/// be waiting for it, as for the end of a prepared transaction.
const PEER_STREAMS_MAX: u32 = (limits::COMMIT_REQUESTS_MAX + limits::OTHER_REQUESTS_MAX) as u32;
const PEER_WINDOWS: Windows = Windows { stream_bytes: STREAM_WINDOW_BYTES, connection_bytes: CONNECTION_WINDOW_BYTES };

/// The gRPC ports, bound but not served yet.
pub struct Ports {
    pub clients: Box<dyn Listener>,
    pub client_places: Arc<Places>,
    pub peers: Box<dyn Listener>,
    pub peer_places: Arc<Places>,
    /// Shares the places of clients.
    pub etcd: Option<Box<dyn Listener>>,
}

/// Stops the ports for clients before the node.
pub struct ClientPorts {
    pub all: Ending,
    /// Has ended from the start on a node without this port.
    pub etcd: Ending,
}

/// The tasks that serve the ports.
pub type Serving = [JoinHandle<Result<(), tonic::transport::Error>>; 2];

/// Starts all services in the background. The port for clients can be stopped alone; it ends when all requests have ended.
pub async fn spawn(
    node: &Node,
    ports: Ports,
    logins: Arc<Logins>,
    config: Receiver<Arc<ServerConfig>>,
    telemetry: &Telemetry,
    collector: Collector,
    stop: &CancellationToken,
) -> (Health, ClientPorts, Serving, Shared) {
    let (health, health_service) = Health::new().await;
    let handles = node.handles();
    let (view, confirmer) = (handles.view.subscribe(), handles.confirmer.clone());
    let hot_standby = config.with(|config| config.hot_standby);
    tokio::spawn(health.clone().follow(view, confirmer, hot_standby, stop.clone()));
    let max_wal_senders = handles.upstream.sender_settings_watch();
    let slots = SenderSlots::new(move || max_wal_senders.with(|settings| settings.senders_max));
    let port = Ending::with(stop);
    let etcd_port = Ending::with(&port.stop);
    let backup = backup::BackupService(Backups::new(handles, slots.clone(), port.stop.clone(), stop.clone()));
    let Applications { database, for_clients, for_members, budget: clients_budget } =
        Applications::new(handles, hot_standby, telemetry, stop, &port.stop);
    let workers = telemetry.instruments().subscriptions.clone();
    let subscriber = Arc::new(Subscriber::new(Arc::clone(handles), Arc::clone(&database), workers.clone()));
    tokio::spawn(understudy_subscriber::run(Arc::clone(&subscriber)));
    let subscriptions = Subscriptions::new(Arc::clone(handles), Arc::clone(&database), subscriber, port.stop.clone());
    let subscriptions = Arc::new(subscriptions);
    let usage = Arc::new(Usage::new(Arc::clone(handles), Arc::clone(&database)));
    let service = UsageServer::new(usage::UsageService(Arc::clone(&usage))).max_decoding_message_size(SMALL_BYTES_MAX);
    let for_clients = for_clients.add_service(Budgeted::new(service, &clients_budget, SMALL_BYTES_MAX));
    let for_members = for_members.add_service(StorageServer::new(usage::UsageService(Arc::clone(&usage))));
    let shared = Shared {
        usage,
        database: Arc::clone(&database),
        backups: backup.0.clone(),
        subscriptions: Arc::clone(&subscriptions),
    };
    let subscriptions = SubscriptionsServer::new(subscriptions::SubscriptionsService(subscriptions));
    let budget = Budget::new(Limits::for_subscriptions(&handles.config.memory), telemetry.instruments());
    let subscriptions =
        Budgeted::new(subscriptions.max_decoding_message_size(SMALL_BYTES_MAX), &budget, SMALL_BYTES_MAX);
    let operating = Operating::new(handles, logins, telemetry);
    let tracked = diagnostics::track(handles, &database, config.clone());
    let diagnostics = diagnostics::DiagnosticsService::new(handles, &shared, config.clone(), collector);
    let for_members = for_members.add_service(OwnDiagnosticsServer::new(diagnostics.clone()));
    let diagnostics = DiagnosticsServer::new(diagnostics).max_decoding_message_size(SMALL_BYTES_MAX);
    let for_clients = for_clients.add_service(Budgeted::new(diagnostics, &operating.operators, SMALL_BYTES_MAX));
    let undo = undo::UndoService(Undos::new(Arc::clone(handles), Arc::clone(&database), port.stop.clone()));
    let undo = v1::undo_server::UndoServer::new(undo).max_decoding_message_size(SMALL_BYTES_MAX);
    let undo = Budgeted::new(undo, &clients_budget, SMALL_BYTES_MAX);
    let health_service = health_service.max_decoding_message_size(PROBE_BYTES_MAX);
    let startup = Startup::begin(handles.view.subscribe(), handles.config.memory.etcd_streams, &etcd_port.stop);
    let forwards = handles.control.state().with(|applied| applied.state.settings.forward_to_primary);
    let etcd = ports.etcd.map(|listener| {
        let settings = Arc::new(RunningConfig(config.clone()));
        let parts = understudy_etcd::Parts {
            node: handles,
            database: Arc::clone(&database),
            admin: Admin::new(Arc::clone(handles), Arc::clone(&database), workers.clone(), settings),
            operating: &operating,
            budget: clients_budget,
            places: Arc::clone(&ports.client_places),
            health: Routes::new(health_service.clone()),
            telemetry,
            startup: Arc::clone(&startup),
            stop: etcd_port.stop.clone(),
        };
        understudy_etcd::serve(listener, parts)
    });
    let callers = CallerLayer::Clients(Arc::clone(&operating.logins));
    let starting = StartingLayer { startup, front: Front::Native { forwards } };
    let for_clients =
        client_services(handles, operating, backup.clone(), config, telemetry, Arc::clone(&database), for_clients)
            .add_service(subscriptions)
            .add_service(undo)
            .add_service(health_service)
            .add_service(reflection_v1().max_decoding_message_size(PROBE_BYTES_MAX))
            .add_service(reflection_v1alpha().max_decoding_message_size(PROBE_BYTES_MAX));
    let for_members = for_members.add_service(Relayed::new(handles, &starting, &for_clients, &port.stop));
    let clients = client_builder(handles.config.memory.client_window_bytes)
        .layer(metered::MeteredLayer::new(telemetry.clone()))
        .layer(tracked)
        .layer(PlacedLayer)
        .layer(starting)
        .layer(callers)
        .layer(RelayLayer::new(handles, port.stop.clone()))
        .add_routes(for_clients);
    let peers = builder()
        .max_concurrent_streams(PEER_STREAMS_MAX)
        .layer(PlacedLayer)
        .layer(peers::PeersLayer::new(handles))
        .layer(CallerLayer::Peers)
        .add_routes(peer_services(node, database, workers, for_members, backup, slots, stop));
    let tls = handles.machine.dialer.tls().cloned();
    let incoming = listen::accept(ports.clients, ports.client_places, tls.clone(), listen::PREFACE_TIMEOUT);
    let clients = clients.serve_with_incoming_shutdown(incoming, port.stop.clone().cancelled_owned());
    let ended = port.ended.clone().drop_guard();
    let etcd_ended = etcd_port.ended.clone().drop_guard();
    let etcd = OptionFuture::from(etcd).inspect(move |_| drop(etcd_ended));
    let clients = async move {
        let (clients, etcd) = tokio::join!(clients, etcd);
        drop(ended);
        clients.and(etcd.unwrap_or(Ok(())))
    };
    let incoming = listen::accept(ports.peers, ports.peer_places, tls, listen::PREFACE_TIMEOUT);
    let peers = peers.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    (health, ClientPorts { all: port, etcd: etcd_port }, [tokio::spawn(clients), tokio::spawn(peers)], shared)
}

fn client_services(
    node: &Arc<NodeHandles>,
    Operating { logins, users, operators, strangers }: Operating,
    backup: backup::BackupService,
    config: Receiver<Arc<ServerConfig>>,
    telemetry: &Telemetry,
    database: Arc<Database>,
    applications: Routes,
) -> Routes {
    let workers = telemetry.instruments().subscriptions.clone();
    let admin = Admin::new(Arc::clone(node), database, workers, Arc::new(RunningConfig(config)));
    let cluster = cluster::ClusterService { admin, backups: backup.0.clone(), view: node.view.subscribe() };
    let cluster = Arc::new(cluster);
    let sites =
        v1::sites_server::SitesServer::from_arc(Arc::clone(&cluster)).max_decoding_message_size(SMALL_BYTES_MAX);
    let members = v1::members_server::MembersServer::from_arc(Arc::clone(&cluster))
        .max_decoding_message_size(OPERATOR_REQUEST_BYTES_MAX);
    let cluster =
        v1::cluster_server::ClusterServer::from_arc(cluster).max_decoding_message_size(OPERATOR_REQUEST_BYTES_MAX);
    let backup = v1::backup_server::BackupServer::new(backup).max_decoding_message_size(BACKUP_REQUEST_BYTES_MAX);
    let access = access::AccessService { users, logins };
    let access = |budget: &Arc<Budget>, bytes_max: usize| {
        let server = v1::access_server::AccessServer::new(access.clone()).max_decoding_message_size(bytes_max);
        Budgeted::new(server, budget, bytes_max)
    };
    let (open, others) = (access(&strangers, LOGIN_BYTES_MAX), access(&operators, OPERATOR_REQUEST_BYTES_MAX));
    applications
        .add_service(open_calls::OpenCalls::new(open, others))
        .add_service(Budgeted::new(verify::for_clients(node), &operators, OPERATOR_REQUEST_BYTES_MAX))
        .add_service(Budgeted::new(sites, &operators, SMALL_BYTES_MAX))
        .add_service(Budgeted::new(members, &operators, OPERATOR_REQUEST_BYTES_MAX))
        .add_service(Budgeted::new(cluster, &operators, OPERATOR_REQUEST_BYTES_MAX))
        .add_service(Budgeted::new(backup, &operators, BACKUP_REQUEST_BYTES_MAX))
}

/// The primary starts scheduled backups on other nodes through the `Backup` service.
fn peer_services(
    node: &Node,
    database: Arc<Database>,
    workers: Workers,
    forwarded: Routes,
    backup: backup::BackupService,
    slots: SenderSlots,
    stop: &CancellationToken,
) -> Routes {
    let upstream = &node.handles().upstream;
    let sender_settings = upstream.sender_settings_watch();
    let replication = ReplicationService::new(Arc::clone(upstream), sender_settings, slots.clone(), stop.clone());
    let seed_sender = Arc::clone(&node.handles().seed_sender);
    let seeding = SeedingService::new(Arc::clone(upstream), seed_sender, slots, stop.clone());
    forwarded
        .add_service(MeshServer::new(node.mesh_service()))
        .add_service(ExaminationServer::new(examination::ExaminationService(
            Arc::clone(node.handles()),
            database,
            workers,
        )))
        .add_service(JoiningServer::new(node.join_service()))
        .add_service(node.handles().control.service())
        .add_service(replication.into_server())
        .add_service(verify::for_members(node.handles()))
        .add_service(seeding.into_server())
        .add_service(v1::backup_server::BackupServer::new(backup))
}

fn descriptors() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(DETAILS_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

fn reflection_v1()
-> tonic_reflection::server::v1::ServerReflectionServer<impl tonic_reflection::server::v1::ServerReflection> {
    descriptors().build_v1().expect("the compiled descriptors are well-formed")
}

fn reflection_v1alpha()
-> tonic_reflection::server::v1alpha::ServerReflectionServer<impl tonic_reflection::server::v1alpha::ServerReflection> {
    descriptors().build_v1alpha().expect("the compiled descriptors are well-formed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reflection_services_can_be_built() {
        reflection_v1();
        reflection_v1alpha();
    }
}
