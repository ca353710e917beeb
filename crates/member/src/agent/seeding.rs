//! Replaces the data of this node with a copy from another node (docs/internals/seeding.md).
//!
//! ```text
//! reconcile returns Seed -> persist that the node is damaged -> try one source after another, until all data is here
//!   -> open the new store once as a check, and mark the new data as complete -> wait until no election is open
//!   -> close the engine, swap the data, open the new data (data.rs)
//! ```
//!
//! Meanwhile the node votes, seals, confirms and sends heartbeats as usual, and the old engine answers reads. The node
//! reports that it is damaged and out of service, so no other node relies on its data (INV-DURABLE). The data is
//! swapped only while there is no election, so that the position that the node reported with its seal remains true
//! until the election ends.
//!
//! A delayed standby first waits for its delay ([`SeedWait`]). It is out of service during that time, but not damaged.
//! A seed that an operator has ordered does not wait, and sets the old data aside ([`moves`]).

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_backup::checkpoint::DataSource;
use understudy_backup::seed::{SeedConfig, SeedHooks, SeedReport, SeedingStatus, receive_seed};
use understudy_engine::{Engine, Hold};
use understudy_rules::health::assess::Assessment;
use understudy_rules::health::observation::{SeedProgress, StreamState};
use understudy_rules::members::seeding::{SeedAttempts, SeedStep, has_healthy_source};
use understudy_rules::members::sources::{Trust, trust};
use understudy_rules::reads::reading::is_consistent;
use understudy_rules::settings::format_ms;
use understudy_rules::state::ClusterState;
use understudy_types::data_dir::{DAMAGED, STORE};
use understudy_types::{Generation, Lsn, NodeId, SystemId, WatchExt, run_blocking};
use understudy_wal::{DIVERGED_BYTES_MAX, Wal};

use super::done::TaskResult;
use super::standby::Standby;
use super::table::Table;
use super::tasks::Tasks;
use crate::directory::moves::{self, Proof};
use crate::directory::reseed::Order;
use crate::directory::seed_wait::SeedWait;
use crate::node::NodeHandles;

/// An attempt fails after the source has sent no byte for this time, which is four of the longest round trips.
const SOURCE_TIMEOUT_MS: u64 = 10_000;
/// After this many attempts that had all files and still failed, an incomplete copy of the older WAL is accepted. Each attempt
/// copies it anew, so a bad connection would otherwise keep the node out of service.
const LATE_FAILURES_MAX: u32 = 3;
/// How long WAL is kept for a node after its last heartbeat. Heartbeats have their own connection, and distance does not spread them.
pub(super) const WAL_HOLD_TIMEOUT: Duration = Duration::from_secs(10);
const MINUTE_MS: u64 = 60_000;

/// Whether this node needs a seed, and what it keeps for the seeds of others.
pub(super) struct Repair {
    /// The primary of the current timeline does not have the WAL that comes next.
    pub is_wal_gone: bool,
    wait: SeedWait,
    /// What `status` says while a seed waits for the delay.
    pub postponed: Option<String>,
    seeding: Option<Seeding>,
    /// The last order that this node has carried out.
    reseeded: Option<Order>,
    /// The node was seeded and does not stream yet: the other nodes keep WAL from here on.
    seeded_from: Option<Lsn>,
    /// WAL that is kept here for nodes that are being seeded.
    wal_holds: BTreeMap<NodeId, (Lsn, Hold)>,
}

/// The state from the decision to seed this node until its data is swapped.
struct Seeding {
    why: String,
    order: Option<Order>,
    /// The seed only replaces unreadable data.
    is_optional: bool,
    /// The source of the running attempt.
    source: Option<NodeId>,
    status: Option<watch::Receiver<SeedingStatus>>,
    attempts: SeedAttempts,
    cancel: CancellationToken,
    /// The old data, which others may copy again if the seed is cancelled.
    data_source: Option<DataSource>,
    /// See [`LATE_FAILURES_MAX`].
    late_failures: u32,
    /// Set when the new data is complete and only has to be swapped in.
    complete: Option<SeedReport>,
    /// The start of the WAL that the last attempt needed; `None` until it is known.
    needed_from: Option<Lsn>,
    /// The log already says that there is no source.
    is_lack_logged: bool,
    /// Copied for people before the first attempt.
    diverged: Option<(Wal, Lsn)>,
}

impl Seeding {
    fn status(&self) -> SeedingStatus {
        let under_way = self.status.as_ref().map(|status| status.get());
        self.complete.map(|complete| complete.status).or(under_way).unwrap_or_default()
    }

    fn progress(&self) -> SeedProgress {
        let status = self.status();
        SeedProgress {
            source: self.source,
            bytes_total: status.bytes_total,
            bytes_done: status.bytes_done(),
            bytes_reused: status.bytes_reused,
        }
    }

    /// WAL from this LSN on must be kept for this node.
    fn needs_from(&self) -> Option<Lsn> {
        self.status().at.map(|at| at.lsn).or(self.needed_from)
    }
}

pub struct SeedAttempt {
    source: NodeId,
    outcome: Result<SeedReport, String>,
    /// Some data was received, even if the attempt failed.
    received: bool,
}

/// Opens the new store as a check, and marks the new data as complete. Blocks on IO.
fn accept(data_dir: &Path, system_id: SystemId, seeded: &SeedReport, order: Option<Order>) -> Result<(), String> {
    let proof = Proof::by_seed(data_dir, system_id, seeded)?;
    moves::begin_swap(data_dir, seeded.at, order, &proof).map_err(|error| error.to_string())
}

/// WAL that is not on the history of the cluster, and where it begins. An operator may have accepted the loss of what is in it.
fn diverged(node: &NodeHandles, wal: &Wal, cluster: &ClusterState) -> Option<(Wal, Lsn)> {
    let (end, position) = (wal.end(), cluster.timeline_history().position(wal.end()));
    let free = node.space.get().free_bytes.saturating_sub(node.space.get().needed_for_backups());
    let bytes = end.lsn.saturating_since(position).min(DIVERGED_BYTES_MAX);
    if position < end.lsn && bytes > free {
        tracing::warn!(from = %position, %end, "WAL that a failover took back is not kept, because the disk is nearly full");
        return None;
    }
    (position < end.lsn).then(|| (wal.clone(), position))
}

impl Repair {
    pub fn new(wait: SeedWait, reseeded: Option<Order>) -> Self {
        Self {
            is_wal_gone: false,
            wait,
            postponed: None,
            seeding: None,
            reseeded,
            seeded_from: None,
            wal_holds: BTreeMap::new(),
        }
    }

    /// The order in `cluster`, unless this node has carried it out. After a restart, `cluster` may show an earlier order again.
    pub fn owed_order(&self, cluster: &ClusterState, me: NodeId) -> Option<Generation> {
        let ordered_at = cluster.reseed_of(me)?.ordered_at;
        let is_done =
            self.reseeded.is_some_and(|done| done.system_id == cluster.system_id && done.ordered_at >= ordered_at);
        (!is_done).then_some(ordered_at)
    }

    /// Called at each step while a seed is needed because of `why`. Returns whether it has to wait for the delay.
    pub fn postpone_seed(&mut self, why: &str, node: &NodeHandles, engine: &Engine, now_ms: u64) -> bool {
        let left_ms = self.delay_left_ms(node, engine, now_ms);
        if left_ms == 0 {
            self.postponed = None;
            return false;
        }

        // In whole minutes, because each change is sent to the other nodes at once.
        let left = format_ms(left_ms.next_multiple_of(MINUTE_MS));
        let problem = format!(
            "it needs a seed, which replaces its delayed data within {left}: {why}; copy the old keys that you need, and then \
             lower recovery_min_apply_delay to seed it sooner"
        );
        if self.postponed.is_none() {
            tracing::warn!(problem, "this delayed standby receives no wal, and keeps its old data");
        }
        self.postponed = Some(problem);
        true
    }

    fn delay_left_ms(&mut self, node: &NodeHandles, engine: &Engine, now_ms: u64) -> u64 {
        let wal = engine.wal();
        let has_old_data = wal.end().lsn > wal.segment_size().log_start() && self.seeded_from.is_none();
        // The own setting counts, because the cluster may not know yet of a delay that was raised for a rescue.
        let delay_ms = if has_old_data { node.tags.with(|tags| tags.apply_delay_ms) } else { 0 };
        self.wait.left_ms(wal.end(), delay_ms, now_ms)
    }

    /// Gives up an incomplete seed if the delay was raised after its beginning, or if an order was given or has ended since.
    fn cancel_outdated_seed(&mut self, node: &NodeHandles, engine: &Engine, cluster: &ClusterState, now_ms: u64) {
        let Some(seeding) = &self.seeding else { return };
        let ordered_at = seeding.order.map(|order| order.ordered_at);
        let is_early = ordered_at.is_none() && self.delay_left_ms(node, engine, now_ms) > 0;
        if is_early || ordered_at != self.owed_order(cluster, node.me.node_id) {
            self.seeding.iter().for_each(|seeding| seeding.cancel.cancel());
        }
        // The running attempt has to end first. A complete seed keeps its source.
        if let Some(ended) = self.seeding.take_if(|seeding| seeding.cancel.is_cancelled() && seeding.source.is_none()) {
            node.upstream.set_data_source(ended.data_source);
        }
    }

    /// Called after the node has persisted that it is damaged.
    pub fn start_seeding(
        &mut self,
        why: String,
        order: Option<Order>,
        node: &NodeHandles,
        engine: &Engine,
        cluster: &ClusterState,
        now_ms: u64,
    ) {
        let is_on_history = is_consistent(&cluster.timeline_history(), engine.visible().get());
        let data_source = node.upstream.data_source();
        // No other node must be seeded with data that is about to be replaced.
        node.upstream.set_data_source(None);
        self.seeding = Some(Seeding {
            why,
            order,
            is_optional: engine.unreadable().is_some() && order.is_none() && !self.is_wal_gone && is_on_history,
            source: None,
            status: None,
            attempts: SeedAttempts::begin(now_ms),
            cancel: node.stop.child_token(),
            data_source,
            late_failures: 0,
            complete: None,
            needed_from: None,
            is_lack_logged: false,
            diverged: diverged(node, engine.wal(), cluster),
        });
    }

    /// Starts the next attempt if it is due.
    pub fn continue_seeding(
        &mut self,
        node: &NodeHandles,
        engine: &Engine,
        cluster: &ClusterState,
        nodes: &Assessment,
        tasks: &Tasks,
        now_ms: u64,
    ) {
        // The source may turn out to be damaged, too. The node then works with its own data again.
        if let Some(seeding) = self.seeding.as_ref().filter(|seeding| seeding.is_optional && seeding.source.is_none())
            && !has_healthy_source(cluster, nodes, node.me.node_id)
        {
            seeding.cancel.cancel();
        }
        self.cancel_outdated_seed(node, engine, cluster, now_ms);
        let Some(seeding) = &mut self.seeding else { return };
        if node.space.get().refuses_wal || seeding.source.is_some() || seeding.complete.is_some() {
            return;
        }
        let source = match seeding.attempts.next(cluster, nodes, now_ms) {
            SeedStep::Ask(source) => source,
            SeedStep::Wait => return,
            SeedStep::NoSource => {
                if !std::mem::replace(&mut seeding.is_lack_logged, true) {
                    tracing::warn!("no other node can send its data at the moment; waiting for one");
                }
                return;
            }
        };
        if trust(cluster, nodes, source) == Trust::Doubted {
            tracing::warn!(source = %cluster.name_of(source), "seeding from a member whose data is suspect");
        }
        let Some(member) = cluster.members.get(&source) else { return };
        seeding.is_lack_logged = false;
        let (status_tx, status) = watch::channel(SeedingStatus::default());
        (seeding.source, seeding.status) = (Some(source), Some(status.clone()));
        tracing::info!(source = %member.name, why = %seeding.why, "asking for a seed");
        let config = SeedConfig {
            dialer: node.machine.dialer.to_member(source, &member.name),
            source_address: member.address.clone(),
            system_id: cluster.system_id,
            segment_size: engine.wal().segment_size(),
            node: node.me.node_id,
            history: cluster.timeline_history(),
            data_dir: node.config.data_dir.clone(),
            reserve_bytes: node.space.get().reserve_bytes,
            own_stores: vec![node.config.data_dir.join(DAMAGED).join(STORE)],
            timeout_ms: SOURCE_TIMEOUT_MS,
            needs_older_wal: seeding.late_failures < LATE_FAILURES_MAX,
        };
        let (data_dir, system_id) = (node.config.data_dir.clone(), cluster.system_id);
        let cancel = seeding.cancel.child_token();
        let diverged = seeding.diverged.take();
        let span = crate::trace::seed(member.name.as_str());
        let order = seeding.order;
        tasks.spawn(async move {
            if let Some((wal, from)) = diverged
                && let Err(error) = run_blocking(move || wal.save_diverged(from)).await
            {
                tracing::warn!(%error, "cannot keep the WAL that a failover took back");
            }
            let outcome = match receive_seed(config, status_tx, cancel).await {
                Ok(seeded) => {
                    let accepted =
                        tokio::task::spawn_blocking(move || accept(&data_dir, system_id, &seeded, order)).await;
                    accepted.unwrap_or_else(|error| Err(error.to_string())).map(|()| seeded)
                }
                Err(error) => Err(error.to_string()),
            };
            let received = status.get().bytes_received > 0;
            span.record("understudy.bytes", i64::try_from(status.get().bytes_received).ok());
            crate::trace::set_outcome(&span, &outcome);
            TaskResult::SeedAttempted(SeedAttempt { source, outcome, received })
        });
    }

    pub fn on_attempted(&mut self, attempt: SeedAttempt, cluster: &ClusterState, now_ms: u64) {
        let SeedAttempt { source, outcome, received } = attempt;
        let name = cluster.name_of(source);
        let Some(seeding) = &mut self.seeding else { return };
        match outcome {
            Ok(seeded) => {
                tracing::info!(source = %name, at = %seeded.at, "received all data; it will replace the old data");
                seeding.complete = Some(seeded);
            }
            Err(why) => {
                let status = seeding.status();
                if status.bytes_total > 0 && status.bytes_done() == status.bytes_total {
                    seeding.late_failures = seeding.late_failures.saturating_add(1);
                }
                // The next attempt may continue with the same checkpoint.
                seeding.needed_from = seeding.needs_from();
                (seeding.source, seeding.status) = (None, None);
                let retry_in_ms = seeding.attempts.failed(source, received, now_ms);
                tracing::warn!(source = %name, %why, retry_in_ms, "the seed was interrupted; the received data is kept");
            }
        }
    }

    /// Remembers that the primary does not have the WAL that this node needs next, until another one is promoted. The primary may
    /// still have what a relay has removed.
    pub fn check_stream(&mut self, standby: &Standby, cluster: &ClusterState) {
        let is_from_primary = standby.relay.is_none() && standby.following.timeline == cluster.timeline();
        self.is_wal_gone |= is_from_primary && standby.is_wal_gone();
        if standby.stream_state() == StreamState::Streaming {
            self.seeded_from = None;
        }
    }

    /// The new data, once it is complete and only has to replace the old data.
    pub fn seeded(&self) -> Option<SeedReport> {
        self.seeding.as_ref()?.complete
    }

    /// The old data is being closed.
    pub fn on_swap(&mut self, seeded: &SeedReport) {
        self.is_wal_gone = false;
        self.postponed = None;
        self.reseeded = self.seeding.take().and_then(|seeding| seeding.order).or(self.reseeded);
        self.seeded_from = Some(seeded.at.lsn);
        self.release_wal();
    }

    /// The data is about to be closed.
    pub fn release_wal(&mut self) {
        self.wal_holds.clear();
    }

    /// Why the node is out of service; `None` if it is in service.
    pub fn out_of_service(&self) -> Option<String> {
        self.seeding.as_ref().map(|seeding| format!("it is being seeded: {}", seeding.why))
    }

    pub fn progress(&self) -> Option<SeedProgress> {
        self.seeding.as_ref().map(Seeding::progress)
    }

    /// The other nodes must keep WAL from this LSN on for this node.
    pub fn needs_wal_from(&self) -> Option<Lsn> {
        self.seeding.as_ref().map_or(self.seeded_from, Seeding::needs_from)
    }

    /// INV-RETAIN: keeps WAL for the nodes that are being seeded, as long as they report that they need it.
    pub fn hold_wal_for_others(&mut self, engine: &Engine, cluster: &ClusterState, table: &Table) {
        let recent = table.recent(WAL_HOLD_TIMEOUT, Instant::now());
        let needed: BTreeMap<NodeId, Lsn> =
            recent.filter_map(|(node, report)| Some((node, report.wal.needed_from?))).collect();
        self.wal_holds.retain(|node, (from, _)| needed.get(node) == Some(from));
        for (node, from) in needed {
            let hold = || (from, engine.hold_wal(&format!("the seed of {}", cluster.name_of(node)), from));
            self.wal_holds.entry(node).or_insert_with(hold);
        }
    }
}
