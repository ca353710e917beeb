//! The gRPC health service (`grpc.health.v1`), for load balancers and orchestrators. It reports the services `""`,
//! `kv.read`, `kv.write`, `kv.connected`, `replication` and `settled`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::{Health as HealthTrait, HealthServer};
use tonic_health::server::HealthReporter;
use understudy_database::Database;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::view::NodeView;
use understudy_types::WatchReceiverExt;

/// How often the node checks whether a majority still confirms it, if the agent hangs and publishes no views.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Serving as long as the process answers.
const PROCESS: &str = "";
/// Serving while this node answers eventual reads, unless it is a delayed standby.
const KV_READ: &str = "kv.read";
/// Serving while this node is a confirmed primary, and is not fenced. Forwarding does not change it.
const KV_WRITE: &str = "kv.write";
/// Like [`KV_READ`], unless this node is cut off from the primary or the majority.
const KV_CONNECTED: &str = "kv.connected";
/// Serving while standbys can stream from this node.
const REPLICATION: &str = "replication";
/// Serving while this node has caught up, and a majority reaches it.
const SETTLED: &str = "settled";
/// The services that depend on the state of the node.
const SERVICES: [&str; 5] = [KV_READ, KV_WRITE, KV_CONNECTED, REPLICATION, SETTLED];

/// Sets the reported states. Clones share them.
#[derive(Clone)]
pub struct Health {
    reporter: HealthReporter,
}

impl Health {
    /// At first, only the process itself is serving.
    pub async fn new() -> (Self, HealthServer<impl HealthTrait>) {
        let (reporter, service) = tonic_health::server::health_reporter();
        let health = Self { reporter };
        health.set(PROCESS, true).await;
        for service in SERVICES {
            health.set(service, false).await;
        }
        (health, service)
    }

    async fn set(&self, service: &str, serving: bool) {
        let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
        self.reporter.set_service_status(service, status).await;
    }

    /// Updates the reported states until `stop`.
    pub async fn follow(
        self,
        mut view: watch::Receiver<Arc<NodeView>>,
        confirmer: Confirmer,
        database: Arc<Database>,
        stop: CancellationToken,
    ) {
        let mut reported = BTreeMap::from(SERVICES.map(|service| (service, false)));
        loop {
            let now = view.get_and_update();
            let reads = database.not_readable().is_none() && !now.is_delayed();
            let is_primary = now.primary_of.is_some() && confirmer.is_confirmed();
            let states = [
                (KV_READ, reads),
                (KV_WRITE, is_primary && now.fence.is_none()),
                (KV_CONNECTED, reads && now.not_connected().is_none()),
                (REPLICATION, is_primary),
                (SETTLED, now.not_settled().is_none()),
            ];
            for (service, serving) in states {
                if reported.insert(service, serving) != Some(serving) {
                    self.set(service, serving).await;
                }
            }

            tokio::select! {
                () = stop.cancelled() => return,
                _ = view.changed() => {}
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Reports that the process is stopping, and ends the calls that watch it.
    pub async fn stopping(&self) {
        let mut reporter = self.reporter.clone();
        for service in SERVICES.into_iter().chain([PROCESS]) {
            self.set(service, false).await;
            reporter.clear_service_status(service).await;
        }
    }
}
