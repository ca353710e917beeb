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
use understudy_database::reads::ReadParts;
use understudy_front::REQUEST_BYTES_MAX;
use understudy_front::budget::{Budget, Budgeted, Limits, SMALL_BYTES_MAX};
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_telemetry::Telemetry;
use understudy_types::WatchExt;

use super::forward::peer::{FromMember, PositionService};
use super::forward::route::{Positions, Route};
use super::forward::{Forwarder, Forwarding};
use super::kv::KvService;
use super::leases::LeasesService;
use super::pipeline::{PipelineService, Port};
use super::revisions::RevisionsService;
use super::slots::SlotsService;
use super::two_phase::TwoPhaseService;
use super::watch::WatchRoute;
use crate::etcd::Backend;

/// The services that reach the primary whatever `forward_to_primary` is.
pub struct AnyNode {
    pub kv: Forwarding<KvService>,
    pub leases: Forwarding<LeasesService>,
    pub revisions: Forwarding<RevisionsService>,
}

/// The requests of clients share one budget, whether they come directly or through a member.
pub struct Applications {
    pub database: Arc<Database>,
    pub for_clients: Routes,
    pub for_members: Routes,
    pub etcd: Backend,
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
        let follow = |is_on: fn(&NodeView) -> bool| {
            Route::follow(node.view.subscribe(), is_on, node.machine.dialer.clone(), stop)
        };

        // A request that has waited for the start may run before the routes have seen the first cluster state. It must then
        // wait for its route, and not find it off.
        let is_member = node.control.state().with(|applied| applied.state.is_bootstrapped());
        let forwarded = node.control.state().with(|applied| applied.state.settings.forward_to_primary);
        let route = if is_member && forwarded {
            follow(|view| view.forwards() || !view.cluster.is_bootstrapped())
        } else {
            follow(NodeView::forwards)
        };
        let any_route = if is_member {
            follow(|view| view.can_forward() || !view.cluster.is_bootstrapped())
        } else {
            follow(NodeView::can_forward)
        };

        let database = Arc::new(Database::new(ReadParts {
            view: node.view.subscribe(),
            history: node.upstream.history_watch(),
            confirmer: node.confirmer.clone(),
            primary: Arc::new(Positions { route: any_route.clone(), instruments: instruments() }),
            confirmed: node.mesh.confirmed.clone(),
            heard: Arc::clone(&node.mesh.heard),
            clock: Arc::clone(&node.machine.clock),
            hot_standby,
            memory: node.config.memory,
            stop: stop.clone(),
        }));
        let budget = Budget::new(Limits::for_clients(&node.config.memory), telemetry.instruments());
        macro_rules! budgeted {
            ($server:expr, $bytes_max:expr) => {
                Budgeted::new($server.max_decoding_message_size($bytes_max), &budget, $bytes_max)
            };
        }
        let kv = Arc::new(KvService::new(Arc::clone(&database), telemetry.clone()));
        let leases = Arc::new(LeasesService(Arc::clone(&database)));
        let revisions = Arc::new(RevisionsService(Arc::clone(&database)));
        let two_phase =
            Arc::new(TwoPhaseService { database: Arc::clone(&database), clock: Arc::clone(&node.machine.clock) });
        let slots = SlotsService {
            database: Arc::clone(&database),
            clock: Arc::clone(&node.machine.clock),
            stop: port_stop.clone(),
        };
        telemetry.instruments().slot_consumers.get_or_init(|| database.slot_consumers().clone());
        tokio::spawn(Arc::clone(&database).keep_slots());

        let always = Forwarder::new(any_route, Arc::clone(&database), instruments());
        let any_node = AnyNode {
            kv: Forwarding::new(&kv, &always),
            leases: Forwarding::new(&leases, &always),
            revisions: Forwarding::new(&revisions, &always),
        };
        let etcd = Backend::new(Arc::clone(&database), any_node);

        let forwarder = Forwarder::new(route, Arc::clone(&database), instruments());
        let others = KvServer::new(Forwarding::new(&kv, &forwarder)).max_decoding_message_size(REQUEST_BYTES_MAX);
        let with_watches =
            WatchRoute { kv: Arc::clone(&kv), others, instruments: instruments(), stop: port_stop.clone() };
        let pipelines = PipelineService::new(Port {
            kv: Arc::new(Forwarding::new(&kv, &forwarder)),
            forwarder: Some(forwarder.clone()),
            database: Arc::clone(&database),
            budget: Arc::clone(&budget),
            telemetry: telemetry.clone(),
            stop: port_stop.clone(),
        });
        let for_clients = Routes::new(Budgeted::new(with_watches, &budget, REQUEST_BYTES_MAX))
            .add_service(pipelines)
            .add_service(budgeted!(SlotsServer::new(slots), SMALL_BYTES_MAX))
            .add_service(budgeted!(LeasesServer::new(Forwarding::new(&leases, &forwarder)), SMALL_BYTES_MAX))
            .add_service(budgeted!(RevisionsServer::new(Forwarding::new(&revisions, &forwarder)), SMALL_BYTES_MAX))
            .add_service(budgeted!(TwoPhaseServer::new(Forwarding::new(&two_phase, &forwarder)), REQUEST_BYTES_MAX));

        let view = || node.view.subscribe();
        let pipelines = PipelineService::new(Port {
            kv: Arc::clone(&kv),
            forwarder: None,
            database: Arc::clone(&database),
            budget: Arc::clone(&budget),
            telemetry: telemetry.clone(),
            stop: stop.clone(),
        });
        let for_members = Routes::new(ForwardingServer::new(PositionService(Arc::clone(&database))))
            .add_service(FromMember { inner: pipelines, view: view() })
            .add_service(FromMember { inner: budgeted!(KvServer::from_arc(kv), REQUEST_BYTES_MAX), view: view() })
            .add_service(FromMember { inner: budgeted!(LeasesServer::from_arc(leases), SMALL_BYTES_MAX), view: view() })
            .add_service(FromMember {
                inner: budgeted!(RevisionsServer::from_arc(revisions), SMALL_BYTES_MAX),
                view: view(),
            })
            .add_service(FromMember {
                inner: budgeted!(TwoPhaseServer::from_arc(two_phase), REQUEST_BYTES_MAX),
                view: view(),
            });
        Self { database, for_clients, for_members, etcd, budget }
    }
}
