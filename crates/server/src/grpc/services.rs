//! Lists the services of the client port and of the peer port. Their limits are in [`understudy_front::methods`].

use std::sync::Arc;

use tokio_util::sync::CancellationToken;
use understudy_admin::undo::Undos;
use understudy_admin::verify::Verifier;
use understudy_api::error::DETAILS_DESCRIPTOR_SET;
use understudy_api::pipeline::PIPELINE_PATH;
use understudy_api::v1::kv_server::Kv;
use understudy_api::{internal, v1};
use understudy_backup::seed::SeedingService;
use understudy_front::budget::BudgetOf;
use understudy_front::frames::{streaming, unary};
use understudy_front::services;
use understudy_front::services::Services;
use understudy_member::node::Node;
use understudy_replication::ReplicationService;

use super::access::AccessService;
use super::backup::BackupService;
use super::cluster::ClusterService;
use super::examination::ExaminationService;
use super::forward::peer::PositionService;
use super::slots::SlotsService;
use super::subscriptions::SubscriptionsService;
use super::undo::UndoService;
use super::usage::UsageService;
use super::verify::VerifyService;
use super::{Parts, pipeline, watch};

pub fn for_clients(parts: &Parts, health: Services) -> Services {
    let Parts { node, shared, .. } = parts;
    let stop = &parts.clients.all.stop;
    let access = AccessService { users: Arc::clone(&parts.users), logins: Arc::clone(&parts.logins) };
    let cluster =
        Arc::new(ClusterService { admin: parts.admin(), backups: shared.backups.clone(), view: node.view.subscribe() });
    let slots = SlotsService { database: parts.database(), clock: Arc::clone(&node.machine.clock), stop: stop.clone() };

    services!(on_both_ports(parts, health, stop);
        v1::access_server::AccessServer::new(access),
        v1::cluster_server::ClusterServer::from_arc(Arc::clone(&cluster)),
        v1::diagnostics_server::DiagnosticsServer::new(parts.diagnostics.clone()),
        v1::members_server::MembersServer::from_arc(Arc::clone(&cluster)),
        v1::sites_server::SitesServer::from_arc(cluster),
        v1::slots_server::SlotsServer::new(slots),
        v1::subscriptions_server::SubscriptionsServer::new(SubscriptionsService(Arc::clone(&shared.subscriptions))),
        v1::undo_server::UndoServer::new(UndoService(Undos::new(Arc::clone(node), parts.database(), parts.workers(), stop.clone()))),
        v1::usage_server::UsageServer::new(UsageService(Arc::clone(&shared.usage))),
        v1::verification_server::VerificationServer::new(VerifyService(Verifier::new(node))),
        descriptors().build_v1().expect("the compiled descriptors are well-formed"),
        descriptors().build_v1alpha().expect("the compiled descriptors are well-formed"),
    )
    .with_handler("/understudy.v1.Kv/Watch", watch::handler(Arc::clone(&parts.data), stop.clone()))
}

pub fn for_peers(parts: &Parts, member: &Node) -> Services {
    let Parts { node, senders, .. } = parts;
    let stop = &node.stop_serving;
    let upstream = || Arc::clone(&node.upstream);
    let replication =
        ReplicationService::new(upstream(), node.upstream.sender_settings_watch(), senders.clone(), stop.clone());
    let seeding = SeedingService::new(upstream(), Arc::clone(&node.seed_sender), senders.clone(), stop.clone());
    let workers = parts.workers();
    let examination = ExaminationService(Arc::clone(node), parts.database(), workers);

    services!(on_both_ports(parts, Services::default(), stop);
        internal::digests_server::DigestsServer::new(VerifyService(Verifier::new(node))),
        internal::examination_server::ExaminationServer::new(examination),
        internal::forwarding_server::ForwardingServer::new(PositionService(parts.database())),
        internal::joining_server::JoiningServer::new(member.join_service()),
        internal::mesh_server::MeshServer::new(member.mesh_service()),
        internal::own_diagnostics_server::OwnDiagnosticsServer::new(parts.diagnostics.clone()),
        internal::storage_server::StorageServer::new(UsageService(Arc::clone(&parts.shared.usage))),
        seeding.into_server(),
    )
    .with(node.control.service())
    .with(replication.into_server())
}

/// `stop` is that of the port.
fn on_both_ports(parts: &Parts, others: Services, stop: &CancellationToken) -> Services {
    let data = || Arc::clone(&parts.data);
    let budget = Arc::clone(parts.admission.budgets.get(BudgetOf::Clients));
    services!(others;
        v1::backup_server::BackupServer::new(BackupService(parts.shared.backups.clone())),
        v1::kv_server::KvServer::from_arc(data()),
        v1::leases_server::LeasesServer::from_arc(data()),
        v1::revisions_server::RevisionsServer::from_arc(data()),
        v1::two_phase_server::TwoPhaseServer::from_arc(data()),
    )
    .with_handler("/understudy.v1.Kv/Get", unary(data(), |data, request| data.get(request)))
    .with_handler("/understudy.v1.Kv/Scan", streaming(data(), |data, request| data.scan(request)))
    .with_handler(PIPELINE_PATH, pipeline::handler(pipeline::Port { service: data(), budget, stop: stop.clone() }))
}

fn descriptors() -> tonic_reflection::server::Builder<'static> {
    tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(v1::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(DETAILS_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}
