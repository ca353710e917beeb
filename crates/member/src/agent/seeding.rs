//! Replaces the data of this node with a copy from another node (docs/seeding.md).
//!
//! ```text
//! reconcile returns Seed -> persist that the node is damaged -> try one source after another, until all data is here
//!   -> open the new store once as a check, and mark the new data as complete -> wait until no election is open
//!   -> close the engine, swap the data, open the new data (data.rs)
//! ```
//!
//! Meanwhile the node votes, seals, confirms and sends beats as usual, and the old engine answers reads. The node
//! reports that it is damaged and out of service, so no other node relies on its data (INV-DURABLE). The data is
//! swapped only while there is no election, so that the position that the node reported with its seal remains true
//! until the election ends.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_backup::seed::{SeedConfig, Seeded, SeedingStatus, receive_seed, swap};
use understudy_engine::Engine;
use understudy_rules::observation::{NodeReport, NodeRole, SeedProgress, StreamState};
use understudy_rules::state::Member;
use understudy_store::{RocksConfig, RocksStore, Store};
use understudy_types::{Lsn, NodeId, SystemId, TimelineId, WatchExt, run_blocking};
use understudy_wal::{DIVERGED_BYTES_MAX, Wal};

use super::done::Done;
use super::{Agent, AgentError};
use crate::damage::{self, damaged_dir};

/// An attempt fails after the source has sent nothing for this time.
const SOURCE_TIMEOUT_MS: u64 = 10_000;
/// The pause between two attempts. It doubles after each attempt that received nothing.
const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(15);
/// Failed attempts before another source is tried. A change of the source is expensive: the files of one node are of no
/// use with those of another.
const ATTEMPTS_PER_SOURCE: u32 = 3;
/// How long to wait for a standby that may be starting, before the primary is used as the source.
const STANDBY_GRACE: Duration = Duration::from_secs(1);
/// How long WAL is kept for a node after its last beat.
pub(super) const WAL_HOLD_TIMEOUT: Duration = Duration::from_secs(10);

/// The state from the decision to seed this node until its data is swapped.
pub struct Seeding {
    why: String,
    /// The source of the running attempt.
    source: Option<NodeId>,
    status: Option<watch::Receiver<SeedingStatus>>,
    cancel: CancellationToken,
    /// The number of failed attempts of each source.
    failures: BTreeMap<NodeId, u32>,
    /// The number of attempts since data was last received.
    failures_in_a_row: u32,
    retry_at: Instant,
    /// Until then the primary is not used if a standby may still become available.
    prefer_standby_until: Instant,
    /// Set when the new data is complete and only has to be swapped in.
    complete: Option<Seeded>,
    /// The start of the WAL that the last attempt needed; `None` until it is known.
    needed_from: Option<Lsn>,
    /// The log already says that there is no source.
    is_lack_logged: bool,
    /// Copied for people before the first attempt.
    diverged: Option<(Wal, Lsn)>,
}

impl Seeding {
    fn new(why: String, cancel: CancellationToken) -> Self {
        Self {
            why,
            source: None,
            status: None,
            cancel,
            failures: BTreeMap::new(),
            failures_in_a_row: 0,
            retry_at: Instant::now(),
            prefer_standby_until: Instant::now() + STANDBY_GRACE,
            complete: None,
            needed_from: None,
            is_lack_logged: false,
            diverged: None,
        }
    }

    fn status(&self) -> SeedingStatus {
        let under_way = self.status.as_ref().map(|status| status.get());
        self.complete.map(|complete| complete.status).or(under_way).unwrap_or_default()
    }

    pub fn progress(&self) -> SeedProgress {
        let status = self.status();
        SeedProgress {
            source: self.source,
            bytes_total: status.bytes_total,
            bytes_done: status.bytes_done(),
            bytes_reused: status.bytes_reused,
        }
    }

    /// WAL from this LSN on must be kept for this node.
    pub fn needs_from(&self) -> Option<Lsn> {
        self.status().at.map(|at| at.lsn).or(self.needed_from)
    }
}

pub struct SeedAttempt {
    source: NodeId,
    outcome: Result<Seeded, String>,
    /// Some data was received, even if the attempt failed.
    received: bool,
}

/// Returns the possible sources in the order in which to try them: those that failed least, and among these the
/// streaming standbys before the primary.
fn sources<'a>(
    reports: impl Iterator<Item = (NodeId, &'a NodeReport)>,
    timeline: TimelineId,
    failures: &BTreeMap<NodeId, u32>,
) -> Vec<NodeId> {
    let rank = |report: &NodeReport| match report.role {
        NodeRole::Standby if report.stream_state == StreamState::Streaming && !report.health.damaged => Some(0),
        NodeRole::Primary => Some(1),
        NodeRole::Standby | NodeRole::Witness => None,
    };
    let mut found: Vec<(u32, u32, NodeId)> = reports
        .filter(|(_, report)| report.timeline == timeline && report.health.stays_out.is_none())
        .filter_map(|(node, report)| {
            let failed = failures.get(&node).copied().unwrap_or(0) / ATTEMPTS_PER_SOURCE;
            Some((failed, rank(report)?, node))
        })
        .collect();
    found.sort_unstable();
    found.into_iter().map(|(_, _, node)| node).collect()
}

/// Whether a standby that is not available yet could become the source, to spare the primary the load.
fn may_use_standby(
    members: &BTreeMap<NodeId, Member>,
    me: NodeId,
    primary: NodeId,
    failures: &BTreeMap<NodeId, u32>,
) -> bool {
    let failed = |node: &NodeId| failures.get(node).is_some_and(|count| *count >= ATTEMPTS_PER_SOURCE);
    members.iter().any(|(node, member)| *node != me && *node != primary && !member.witness && !failed(node))
}

/// Opens the new store as a check, and marks the new data as complete. Blocks on IO.
fn accept(data_dir: &Path, system_id: SystemId, seeded: &Seeded) -> Result<(), String> {
    let path = swap::new_store(data_dir);
    let store = RocksStore::open(&RocksConfig::new(&path, system_id)).map_err(|error| error.to_string())?;
    let applied = store.durable_applied().map_err(|error| error.to_string())?;
    drop(store);
    if applied != seeded.at {
        return Err(format!("the new store ends at {applied}, but the source announced {}", seeded.at));
    }
    swap::mark_complete(data_dir, seeded.at).map_err(|error| error.to_string())
}

impl Agent {
    /// Persists that this node is damaged. Seeding starts only after that.
    pub(super) fn prepare_seeding(&mut self, why: String) {
        let Some(mut file) = self.promise_file.take() else { return };
        self.begin(None);
        tracing::warn!(%why, "this node needs a copy of the data of another node");
        let data_dir = self.node.config.data_dir.clone();
        self.run_blocking(move || {
            let before = file.get();
            let marked = file.mark_damaged().and_then(|()| damage::keep(&data_dir, before, file.get()));
            let outcome = marked.map_err(AgentError::from);
            Done::DamageMarked { file: Box::new(file), outcome, why }
        });
    }

    pub(super) fn start_seeding(&mut self, why: String) {
        self.stays_out = Some(format!("it is being seeded: {why}"));
        // No other node must be seeded with data that is about to be replaced.
        self.node.upstream.set_data_source(None);
        self.seeding = Some(Seeding { diverged: self.diverged(), ..Seeding::new(why, self.node.stop.child_token()) });
    }

    /// WAL that is not on the history of the cluster, and where it begins. An operator may have accepted the loss of what is in it.
    fn diverged(&self) -> Option<(Wal, Lsn)> {
        let wal = self.engine()?.wal().clone();
        let (end, position) = (wal.end(), self.cluster.timeline_history().position(wal.end()));
        let free = self.node.space.get().free_bytes.saturating_sub(self.node.space.get().needed_for_backups());
        let bytes = end.lsn.saturating_since(position).min(DIVERGED_BYTES_MAX);
        if position < end.lsn && bytes > free {
            tracing::warn!(from = %position, %end, "WAL that a failover took back is not kept, because the disk is nearly full");
            return None;
        }
        (position < end.lsn).then_some((wal, position))
    }

    /// Starts the next attempt if it is due.
    pub(super) fn continue_seeding(&mut self) {
        let now = Instant::now();
        let is_full = self.node.space.get().refuses_wal;
        let Some(segment_size) = self.data.as_ref().map(|data| data.engine.wal().segment_size()) else { return };
        let Some(seeding) = &mut self.seeding else { return };
        if is_full || seeding.source.is_some() || seeding.complete.is_some() || now < seeding.retry_at {
            return;
        }
        let members = &self.cluster.members;
        let hears = self.table.hears(Duration::from_millis(self.cluster.settings.primary_timeout_ms), now);
        let heard =
            self.table.reports().filter(|(node, _)| hears.contains(node)).map(|(node, report)| (node, &**report));
        let Some(source) = sources(heard, self.cluster.timeline(), &seeding.failures).into_iter().next() else {
            if !std::mem::replace(&mut seeding.is_lack_logged, true) {
                tracing::warn!("no other node can send its data at the moment; waiting for one");
            }
            return;
        };
        let Some(member) = members.get(&source) else { return };
        let primary = self.cluster.primary().map(|entry| entry.node);
        if primary == Some(source)
            && now < seeding.prefer_standby_until
            && may_use_standby(members, self.node.me.node_id, source, &seeding.failures)
        {
            return;
        }
        seeding.is_lack_logged = false;
        let (status_tx, status) = watch::channel(SeedingStatus::default());
        (seeding.source, seeding.status) = (Some(source), Some(status.clone()));
        tracing::info!(source = %member.name, why = %seeding.why, "asking for a seed");
        let config = SeedConfig {
            dialer: self.node.machine.dialer.clone(),
            source_address: member.address.clone(),
            system_id: self.cluster.system_id,
            segment_size,
            node: self.node.me.node_id,
            history: self.cluster.timeline_history(),
            data_dir: self.node.config.data_dir.clone(),
            own_stores: vec![damaged_dir(&self.node.config.data_dir).join("store")],
            timeout_ms: SOURCE_TIMEOUT_MS,
        };
        let (data_dir, system_id) = (self.node.config.data_dir.clone(), self.cluster.system_id);
        let (cancel, done) = (seeding.cancel.clone(), self.done_tx.clone());
        let diverged = seeding.diverged.take();
        tokio::spawn(async move {
            if let Some((wal, from)) = diverged
                && let Err(error) = run_blocking(move || wal.save_diverged(from)).await
            {
                tracing::warn!(%error, "cannot keep the WAL that a failover took back");
            }
            let outcome = match receive_seed(config, status_tx, cancel).await {
                Ok(seeded) => {
                    let accepted = tokio::task::spawn_blocking(move || accept(&data_dir, system_id, &seeded)).await;
                    accepted.unwrap_or_else(|error| Err(error.to_string())).map(|()| seeded)
                }
                Err(error) => Err(error.to_string()),
            };
            let received = status.get().bytes_received > 0;
            if done.send(Done::SeedAttempted(SeedAttempt { source, outcome, received })).await.is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }

    pub(super) fn on_seed_attempted(&mut self, attempt: SeedAttempt) {
        let SeedAttempt { source, outcome, received } = attempt;
        let name = self.cluster.name_of(source);
        let Some(seeding) = &mut self.seeding else { return };
        match outcome {
            Ok(seeded) => {
                tracing::info!(source = %name, at = %seeded.at, "received all data; it will replace the old data");
                seeding.complete = Some(seeded);
            }
            Err(why) => {
                // The next attempt may continue with the same checkpoint.
                seeding.needed_from = seeding.needs_from();
                (seeding.source, seeding.status) = (None, None);
                let failures = seeding.failures.entry(source).or_default();
                *failures = failures.saturating_add(1);
                seeding.failures_in_a_row = if received { 0 } else { seeding.failures_in_a_row.saturating_add(1) };
                let pause = RETRY_MAX.min(RETRY_MIN * 2_u32.saturating_pow(seeding.failures_in_a_row.min(10)));
                seeding.retry_at = Instant::now() + pause;
                tracing::warn!(source = %name, %why, retry_in_ms = pause.as_millis(), "the seed was interrupted; the received data is kept");
            }
        }
    }

    /// Remembers that the upstream does not have the WAL that this node needs next, until another primary is promoted.
    pub(super) fn update_wal_gone(&mut self) {
        // The primary may have what a relay has removed.
        let Some(follower) = self.follower.as_ref().filter(|follower| follower.relay.is_none()) else { return };
        let present = follower.following.timeline == self.cluster.timeline();
        if present && !self.wal_gone && follower.status.with(|status| status.wal_gone.is_some()) {
            self.wal_gone = true;
        }
    }

    /// Returns the new data if it can replace the old data now: there is no election, and no action is running.
    pub(super) fn seeded_data_to_swap(&self) -> Option<Seeded> {
        let seeded = self.seeding.as_ref()?.complete?;
        let at_rest =
            self.busy.is_none() && self.follower.is_none() && self.primary.is_none() && self.promise_file.is_some();
        if !at_rest || self.cluster.election.is_some() || self.promises.sealed > self.cluster.fence() {
            return None;
        }
        // The primary may fail while this node has no data and plans no elections. So a Raft leader first waits until
        // it has transferred leadership, which happens because it is no longer fit to lead.
        (!self.leadership.is_leader || !self.hears_another_voter()).then_some(seeded)
    }

    /// Whether the new data is complete and is about to replace the old data.
    pub(super) fn is_seeded(&self) -> bool {
        self.seeding.as_ref().is_some_and(|seeding| seeding.complete.is_some())
    }

    fn hears_another_voter(&self) -> bool {
        let heard = self.table.hears(self.primary_timeout(), Instant::now());
        self.cluster.voters().iter().any(|voter| *voter != self.node.me.node_id && heard.contains(voter))
    }

    /// The other nodes must keep WAL from this LSN on for this node.
    pub(super) fn needs_wal_from(&self) -> Option<Lsn> {
        self.seeding.as_ref().map_or(self.seeded_from, Seeding::needs_from)
    }

    /// INV-RETAIN: keeps WAL for the nodes that are being seeded, as long as they report that they need it.
    pub(super) fn hold_wal_for_seeds(&mut self, engine: &Engine) {
        if self.stream_state() == StreamState::Streaming {
            self.seeded_from = None;
        }
        let needed = self.table.needed_wal(WAL_HOLD_TIMEOUT, Instant::now());
        self.wal_holds.retain(|node, (from, _)| needed.get(node) == Some(from));
        for (node, from) in needed {
            let hold = || (from, engine.hold_wal(&format!("the seed of {}", self.cluster.name_of(node)), from));
            self.wal_holds.entry(node).or_insert_with(hold);
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::Tags;

    use super::*;

    /// A streaming standby of timeline 2, with one change.
    fn report(change: impl FnOnce(&mut NodeReport)) -> NodeReport {
        let (timeline, stream_state) = (TimelineId::new(2), StreamState::Streaming);
        let mut report = NodeReport { timeline, stream_state, ..NodeReport::default() };
        change(&mut report);
        report
    }

    #[test]
    fn the_primary_is_no_source_while_a_standby_may_become_one() {
        let member = |name: &str, witness| Member {
            name: name.parse().expect("a name"),
            address: "127.0.0.1:1".to_owned(),
            voter: true,
            witness,
            tags: Tags { failover_priority: 100, ..Tags::default() },
        };
        let [me, primary, third] = [1, 2, 3].map(NodeId::new);
        let may_use = |third_is_witness, failures: u32| {
            let members =
                [(me, member("n1", false)), (primary, member("n2", false)), (third, member("n3", third_is_witness))];
            may_use_standby(&BTreeMap::from(members), me, primary, &BTreeMap::from([(third, failures)]))
        };
        assert!(may_use(false, 0) && may_use(false, ATTEMPTS_PER_SOURCE - 1));
        assert!(!may_use(false, ATTEMPTS_PER_SOURCE), "it failed too often");
        assert!(!may_use(true, 0), "a witness has no data");
        let two = BTreeMap::from([(me, member("n1", false)), (primary, member("n2", false))]);
        assert!(!may_use_standby(&two, me, primary, &BTreeMap::new()));
    }

    #[test]
    fn streaming_standbys_come_first_and_failed_sources_last() {
        let nodes = [
            (1, report(|report| report.role = NodeRole::Primary)),
            (2, report(|_| {})),
            (3, report(|report| report.stream_state = StreamState::Catchup)),
            (4, report(|report| report.health.stays_out = Some(String::new()))),
            (5, report(|report| report.timeline = TimelineId::FIRST)),
            (6, report(|report| report.health.damaged = true)),
            (7, report(|_| {})),
            (8, report(|report| report.role = NodeRole::Witness)),
        ];
        let order = |failures: &[(u64, u32)]| {
            let failures = failures.iter().map(|(node, count)| (NodeId::new(*node), *count)).collect();
            let reports = nodes.iter().map(|(node, report)| (NodeId::new(*node), report));
            sources(reports, TimelineId::new(2), &failures).into_iter().map(NodeId::get).collect::<Vec<_>>()
        };
        assert_eq!(order(&[]), [2, 7, 1]);
        assert_eq!(
            order(&[(2, ATTEMPTS_PER_SOURCE - 1)]),
            [2, 7, 1],
            "a source is retried, because its files can be reused"
        );
        assert_eq!(order(&[(2, ATTEMPTS_PER_SOURCE)]), [7, 1, 2]);
        assert_eq!(order(&[(2, 3), (7, 3), (1, 3)]), [2, 7, 1], "all sources failed equally often");
    }
}
