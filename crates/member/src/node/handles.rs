//! What the tasks of a node share, and how it is told to stop.

use std::sync::Arc;

use tokio::sync::{Mutex, RwLock, watch};
use tokio_util::sync::CancellationToken;
use understudy_api::internal::IdentifyResponse;
use understudy_backup::checkpoint::Checkpoints;
use understudy_backup::seed::SeedSender;
use understudy_engine::Engine;
use understudy_raft::Control;
use understudy_raft::bootstrap::format_initial_cluster;
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::state::Tags;
use understudy_rules::state::rewind::Cause;
use understudy_types::text::with_causes;
use understudy_types::{ClusterVersion, SegmentSize, SystemId, WatchExt};

use super::{NodeConfig, NodeObserver};
use crate::agent::upstream::Upstream;
use crate::directory::trial::Trial;
use crate::directory::vanish::WatchedPaths;
use crate::lifecycle::last_wal::LeftBehind;
use crate::machine::Machine;
use crate::mesh::admission::PeerFilter;
use crate::mesh::confirmer::Confirmer;
use crate::mesh::{LocalNode, MeshHandles, OutgoingHeartbeat, VoterState};
use crate::restored::Promoter;
use crate::tasks::TaskProblems;
use crate::view::NodeView;

/// What the tasks of a node share.
pub struct NodeHandles {
    pub config: NodeConfig,
    /// Initially the tags of `config`; reloading the configuration changes them.
    pub tags: watch::Sender<Tags>,
    pub me: LocalNode,
    /// The data directory was new when this process started.
    pub is_new: bool,
    /// See [`crate::mesh::bootstrap::objection`].
    pub(crate) objection: watch::Sender<Option<String>>,
    pub machine: Machine,
    pub control: Control,
    pub peer_filter: Arc<PeerFilter>,
    pub confirmer: Confirmer,
    pub upstream: Arc<Upstream>,
    pub seed_sender: Arc<SeedSender>,
    pub checkpoints: Arc<Checkpoints>,
    pub(crate) trial: Arc<Trial>,
    pub space: watch::Receiver<DiskSpace>,
    pub view: watch::Sender<Arc<NodeView>>,
    pub outgoing: watch::Sender<OutgoingHeartbeat>,
    pub voter_state: watch::Sender<VoterState>,
    pub mesh: MeshHandles,
    pub observer: Arc<dyn NodeObserver>,
    pub promoter: Promoter,
    /// Set when the server begins to stop.
    pub stop_order: watch::Sender<Option<StopOrder>>,
    /// Set when the stopping server has sent and archived what it can.
    pub left_behind: watch::Sender<Option<LeftBehind>>,
    /// Locked for writing until an order to stop is accepted or refused. Meanwhile this node tells others that it stops.
    pub checking_stop: RwLock<()>,
    /// Locked during a switchover.
    pub switching_over: Mutex<()>,
    /// What failed for good in the WAL or the store.
    pub(crate) failure: watch::Sender<Option<String>>,
    pub(crate) paths: WatchedPaths,
    /// Ends the agent.
    pub stop: CancellationToken,
    /// Cancelled later: ends what answers the other nodes.
    pub stop_serving: CancellationToken,
    /// The archiver, which finishes the present file.
    pub archiver: StopHandle,
    pub problems: TaskProblems,
    /// The [facts](crate::facts) that only the server around this node knows.
    pub server_facts: watch::Sender<understudy_api::v1::MemberStatus>,
}

impl NodeHandles {
    /// Sets why the node does not take part yet.
    pub fn set_waiting_for(&self, why: Option<String>) {
        self.mesh.waiting_for.send_replace(why.clone());
        self.view.send_modify(|view| Arc::make_mut(view).waiting_for = why);
    }

    /// Sets why the node belongs to no cluster yet, and logs a reason that is new.
    pub(crate) fn report_waiting_to_join(&self, why: String) {
        if self.view.with(|view| view.waiting_for.as_ref() != Some(&why)) {
            tracing::info!(reason = %why, "waiting to join a cluster");
            self.set_waiting_for(Some(why));
        }
    }

    /// Ends the node when the WAL or the store of `engine` fails.
    pub(crate) fn watch_for_failure(&self, engine: &Engine) {
        let (mut wal, mut engine, failed) = (engine.wal().failure(), engine.failure(), self.failure.clone());
        tokio::spawn(async move {
            let why = tokio::select! {
                why = first_failure(&mut wal) => why,
                why = first_failure(&mut engine) => why,
            };
            if why.is_some() {
                failed.send_replace(why);
            }
        });
    }

    /// What this node says to others that ask who it is.
    pub(super) fn identity(&self, segment_size: SegmentSize, known_system_id: SystemId) -> IdentifyResponse {
        let state = &self.control.state().get().state;
        let mut rewinds = state.history.iter().filter_map(|entry| entry.rewind()).chain(state.pending_rewind());
        let is_recovered = rewinds.rfind(|it| it.parent.is_some()).is_some_and(|it| it.cause == Cause::Recovery);
        let fenced = state.predecessor.as_ref().filter(|it| is_recovered && it.successor_kind.is_some());
        let in_raft = state.system_id;
        let system_id = if in_raft == SystemId::default() { known_system_id } else { in_raft };
        let tags = self.tags.get();
        IdentifyResponse {
            node_id: self.me.node_id.get(),
            incarnation: self.me.incarnation.get(),
            name: self.config.name.to_string(),
            address: self.config.address.clone(),
            system_id: system_id.get(),
            empty: system_id == SystemId::default()
                && self.control.is_pristine()
                && self.view.with(|view| view.recovery.is_none()),
            initial_cluster: format_initial_cluster(&self.config.initial_cluster),
            witness: !self.config.kind.has_data(),
            non_voter: !self.config.kind.gets_vote(),
            restores: self.config.restore().is_some(),
            initial_admin: self.config.initial_admin.as_ref().map(|admin| admin.name.to_string()).unwrap_or_default(),
            failover_priority: tags.failover_priority,
            no_sync: tags.no_sync,
            apply_delay_ms: tags.apply_delay_ms,
            client_address: tags.client_address,
            segment_size: segment_size.get(),
            newest_version: ClusterVersion::NEWEST.get(),
            // In this order, because the lock is released after the order is set.
            stopping: self.checking_stop.try_read().is_err() || self.stop_order.get().is_some(),
            greeting: None,
            members: state.members.values().map(|member| member.name.to_string()).collect(),
            recovered_from: fenced.map_or(0, |it| it.system_id.get()),
            called_by: self.mesh.foreign_heartbeats.cluster().get(),
            refuses_access: self.config.exposure.needs_peer_tls(),
            needs_users: self.config.exposure.needs_users(),
            admits_only_admin: self.config.exposure.admits_only_admin(),
            objection: self.objection.get().unwrap_or_default(),
        }
    }
}

/// A part of the server that needs a moment to end.
#[derive(Debug, Clone)]
pub struct StopHandle {
    pub stop: CancellationToken,
    /// Cancelled when it has ended.
    pub ended: CancellationToken,
}

impl StopHandle {
    /// `stop` ends it, too.
    pub fn with(stop: &CancellationToken) -> Self {
        Self { stop: stop.child_token(), ended: CancellationToken::new() }
    }
}

/// How a server stops; as in PostgreSQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// After the open requests of clients.
    Smart,
    /// Open requests have a few seconds.
    Fast,
    /// Like a crash.
    Immediate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopOrder {
    pub mode: StopMode,
    pub restart: bool,
}

/// Waits for a failure that ends the node; `None` when nothing can fail any more.
pub(super) async fn first_failure<E: std::error::Error + 'static>(
    failure: &mut watch::Receiver<Option<Arc<E>>>,
) -> Option<String> {
    let found = failure.wait_for(Option::is_some).await.ok()?;
    found.as_ref().map(|error| with_causes(&**error))
}
