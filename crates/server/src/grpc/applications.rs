//! Sets up the services for applications: `Kv`, `Pipeline`, `Leases`, `TwoPhase` and `Revisions` on both ports, and `Slots`
//! on the port for clients.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use understudy_api::internal::forwarding_server::ForwardingServer;
use understudy_api::v1::kv_server::KvServer;
use understudy_api::v1::leases_server::LeasesServer;
use understudy_api::v1::revisions_server::RevisionsServer;
use understudy_api::v1::slots_server::SlotsServer;
use understudy_api::v1::two_phase_server::TwoPhaseServer;
use understudy_database::Database;
use understudy_database::forward::{Forwarder, Forwarding};
use understudy_database::reads::ReadParts;
use understudy_front::REQUEST_BYTES_MAX;
use understudy_front::budget::{Budget, Budgeted, Limits, SMALL_BYTES_MAX};
use understudy_member::node::NodeHandles;
use understudy_telemetry::Telemetry;
use understudy_types::WatchExt;

use super::data::DataService;
use super::forward::Links;
use super::forward::peer::{FromMember, PositionService};
use super::pipeline::{PipelineService, Port};
use super::slots::SlotsService;
use super::watch::WatchRoute;

/// The requests of clients share one budget, whether they come directly or through a member.
pub struct Applications {
    pub database: Arc<Database>,
    pub for_clients: Routes,
    pub for_members: Routes,
    pub budget: Arc<Budget>,
}

impl Applications {
    /// `port_stop` is cancelled when the port for clients takes no more requests, which may be before `stop`.
    pub fn new(
        node: &NodeHandles,
        hot_standby: bool,
        telemetry: &Telemetry,
        stop: &CancellationToken,
        port_stop: &CancellationToken,
    ) -> Self {
        let instruments = || Arc::clone(telemetry.instruments());
        let links = Arc::new(Links::new(node.view.with(|view| view.me), node.machine.dialer.clone(), instruments()));
        let forwarder =
            Arc::new(Forwarder { view: node.view.subscribe(), transport: links.clone(), stop: stop.clone() });
        let parts = ReadParts {
            view: node.view.subscribe(),
            history: node.upstream.history_watch(),
            confirmer: node.confirmer.clone(),
            primary: forwarder.clone(),
            confirmed: node.mesh.confirmed.clone(),
            heard: Arc::clone(&node.mesh.heard),
            clock: Arc::clone(&node.machine.clock),
            hot_standby,
            memory: node.config.memory,
            stop: stop.clone(),
        };
        let database = Arc::new(Database::new(parts, forwarder, telemetry.write_tracer()));

        let budget = Budget::new(Limits::for_clients(&node.config.memory), telemetry.instruments());
        macro_rules! budgeted {
            ($server:expr, $bytes_max:expr) => {
                Budgeted::new($server.max_decoding_message_size($bytes_max), &budget, $bytes_max)
            };
        }
        let slots = SlotsService {
            database: Arc::clone(&database),
            clock: Arc::clone(&node.machine.clock),
            stop: port_stop.clone(),
        };
        telemetry.instruments().slot_consumers.get_or_init(|| database.slot_consumers().clone());
        tokio::spawn(Arc::clone(&database).keep_slots());

        let service = |forwarding| {
            Arc::new(DataService {
                database: Arc::clone(&database),
                links: Arc::clone(&links),
                forwarding,
                telemetry: telemetry.clone(),
                clock: Arc::clone(&node.machine.clock),
            })
        };
        let pipelines = |service: &Arc<DataService>, stop: &CancellationToken| {
            PipelineService::new(Port { service: Arc::clone(service), budget: Arc::clone(&budget), stop: stop.clone() })
        };

        let data = service(Forwarding::IfEnabled);
        let others = KvServer::from_arc(data.clone()).max_decoding_message_size(REQUEST_BYTES_MAX);
        let with_watches = WatchRoute { kv: data.clone(), others, instruments: instruments(), stop: port_stop.clone() };
        let for_clients = Routes::new(Budgeted::new(with_watches, &budget, REQUEST_BYTES_MAX))
            .add_service(pipelines(&data, port_stop))
            .add_service(budgeted!(SlotsServer::new(slots), SMALL_BYTES_MAX))
            .add_service(budgeted!(LeasesServer::from_arc(data.clone()), SMALL_BYTES_MAX))
            .add_service(budgeted!(RevisionsServer::from_arc(data.clone()), SMALL_BYTES_MAX))
            .add_service(budgeted!(TwoPhaseServer::from_arc(data), REQUEST_BYTES_MAX));

        let data = service(Forwarding::Never);
        let for_members = Routes::new(ForwardingServer::new(PositionService(Arc::clone(&database))))
            .add_service(from_member(node, pipelines(&data, stop)))
            .add_service(from_member(node, budgeted!(KvServer::from_arc(data.clone()), REQUEST_BYTES_MAX)))
            .add_service(from_member(node, budgeted!(LeasesServer::from_arc(data.clone()), SMALL_BYTES_MAX)))
            .add_service(from_member(node, budgeted!(RevisionsServer::from_arc(data.clone()), SMALL_BYTES_MAX)))
            .add_service(from_member(node, budgeted!(TwoPhaseServer::from_arc(data), REQUEST_BYTES_MAX)));

        Self { database, for_clients, for_members, budget }
    }
}

fn from_member<S>(node: &NodeHandles, inner: S) -> FromMember<S> {
    FromMember { inner, view: node.view.subscribe() }
}
