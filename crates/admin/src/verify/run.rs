//! One verification on the primary, from the choice of its position to its record in the cluster state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_engine::Hold;
use understudy_member::node::NodeHandles;
use understudy_rules::members::verification::{self, Verification};
use understudy_rules::settings::format_ms;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::{Generation, Lsn, NodeId, Position, WatchExt, millis, unix_ms};

use super::comparison::{Comparison, DifferingRange, Group};
use super::replica::MemberReplica;
use super::{OPERATION, difference};
use crate::members::propose;

/// A gentle run pauses this many times as long as it has worked, so it also slows down when the members are busy.
const PAUSE_FACTOR: u32 = 19;
/// For each MiB that a step has read. A step that has waited for a member was not work.
const PAUSE_MAX: Duration = Duration::from_secs(2);
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    /// How long a running member may take to answer.
    pub wait: Duration,
    pub is_gentle: bool,
    /// After this time, the remaining keys are compared at a newer position, so that old versions can be removed.
    pub hold_max: Duration,
}

/// A position whose history stays on all members, because they take their horizon from the primary's WAL.
struct HeldPosition {
    at: Position,
    since: Instant,
    _hold: Hold,
}

impl HeldPosition {
    fn newest(node: &NodeHandles) -> Result<Self, RpcError> {
        let view = node.view.get();
        let Some((engine, timeline)) = view.engine.as_ref().zip(view.primary_of) else {
            return Err(view.refusal(OPERATION));
        };

        let at = engine.visible().get();
        match engine.hold_history(at.lsn) {
            Some(_hold) if at.timeline == timeline => Ok(Self { at, since: Instant::now(), _hold }),
            Some(_) | None => Err(RpcError::not_ready(OPERATION, "nothing of its new timeline is visible yet")),
        }
    }
}

pub(super) struct Run {
    node: Arc<NodeHandles>,
    options: Options,
    held: HeldPosition,
    began_at: Lsn,
    comparison: Comparison<MemberReplica>,
    /// The members whose delay is too long for the wait, with that delay and [`MemberReplica::is_only_behind`]. They are
    /// compared only if they have the position already.
    delays_ms: BTreeMap<NodeId, (u64, Arc<AtomicBool>)>,
    /// The cluster state at the start.
    first_state: Arc<ClusterState>,
}

impl Run {
    pub fn begin(node: &Arc<NodeHandles>, options: Options) -> Result<Self, RpcError> {
        let held = HeldPosition::newest(node)?;
        let view = node.view.get();

        let mut replicas = BTreeMap::new();
        let mut delays_ms = BTreeMap::new();
        for (id, member) in view.cluster.members.iter().filter(|(_, member)| member.kind.has_data()) {
            let is_delayed = view.cluster.is_delayed(*id) && member.tags.apply_delay_ms >= millis(options.wait);
            let replica = MemberReplica::new(node, *id, member, if is_delayed { Duration::ZERO } else { options.wait });
            if is_delayed {
                delays_ms.insert(*id, (member.tags.apply_delay_ms, Arc::clone(&replica.is_only_behind)));
            }
            replicas.insert(*id, replica);
        }

        let own = replicas.remove_entry(&view.me).ok_or_else(|| view.refusal(OPERATION))?;
        let comparison = Comparison::new(own, replicas);
        let first_state = Arc::clone(&view.cluster);
        Ok(Self { node: Arc::clone(node), options, began_at: held.at.lsn, held, comparison, delays_ms, first_state })
    }

    /// Fails when this node stops, or is no longer the primary.
    pub async fn finish(mut self, progress: &watch::Sender<v1::VerifyResponse>) -> Result<v1::VerifyReport, RpcError> {
        let timeline = self.held.at.timeline;
        let mut views = self.node.view.subscribe();
        let mut stop_order = self.node.stop_order.subscribe();
        let deposed = async { views.wait_for(|view| view.primary_of != Some(timeline)).await.is_ok() };
        let stopping = async { stop_order.wait_for(Option::is_some).await.is_ok() };
        tokio::select! {
            biased;
            _ = deposed => return Err(RpcError::no_primary(OPERATION, "the primary has changed meanwhile")),
            _ = stopping => return Err(RpcError::not_ready(OPERATION, "this node is stopping")),
            compared = self.compare(progress) => compared?,
        }

        let not_recorded = self.record().await.err().unwrap_or_default();
        let result = self.result();
        let report = self.report(&result, not_recorded);
        for v1::WrongCount { member, counted_keys, read_keys } in &report.wrong_counts {
            tracing::error!(member, counted_keys, read_keys, "a count of keys is wrong; run understudy verify");
        }
        match &report.difference {
            Some(found) => {
                tracing::error!(problem = %found.problem, advice = %found.advice, "the members have different data")
            }
            None => {
                tracing::info!(position = %result.position, members = %report.compared.join(", "), "verified the data")
            }
        }
        Ok(report)
    }

    async fn compare(&mut self, progress: &watch::Sender<v1::VerifyResponse>) -> Result<(), RpcError> {
        loop {
            let (began, bytes_before) = (Instant::now(), self.comparison.bytes);
            self.comparison.step(self.held.at).await.map_err(RpcError::internal)?;
            progress.send_replace(v1::VerifyResponse {
                keys: self.comparison.keys,
                bytes: self.comparison.bytes,
                report: None,
            });
            if self.comparison.is_done() {
                return Ok(());
            }

            if self.options.is_gentle {
                let mib = u32::try_from((self.comparison.bytes - bytes_before) >> 20).unwrap_or(u32::MAX);
                sleep((PAUSE_MAX * mib.max(1)).min(began.elapsed() * PAUSE_FACTOR)).await;
            }
            // INV-WAY-OUT: a full disk gets its space back only if the horizon moves.
            if self.held.since.elapsed() >= self.options.hold_max || self.node.space.get().refuses_writes {
                self.held = HeldPosition::newest(&self.node)?;
            }
        }
    }

    /// The delay of a skipped member, if nothing else has kept it from the comparison.
    fn excusing_delay_ms(&self, node: NodeId) -> Option<u64> {
        let (delay_ms, is_only_behind) = self.delays_ms.get(&node)?;
        is_only_behind.load(Ordering::Relaxed).then_some(*delay_ms)
    }

    fn result(&self) -> Verification {
        Verification {
            time_ms: unix_ms(),
            position: self.held.at,
            began_at: self.began_at,
            compared: self.comparison.compared(),
            missed: self
                .comparison
                .skipped
                .keys()
                .copied()
                .filter(|node| self.excusing_delay_ms(*node).is_none())
                .collect(),
            differing: self.comparison.differences.pairs.clone(),
        }
    }

    /// Returns when the status of this node shows the result.
    async fn record(&mut self) -> Result<(), String> {
        let until = Instant::now() + RECORD_TIMEOUT;
        loop {
            let state = self.node.view.with(|view| Arc::clone(&view.cluster));
            // Every seed ends with a new damage epoch.
            for node in self.first_state.members.keys() {
                if state.damage_epochs.get(node) != self.first_state.damage_epochs.get(node) {
                    self.comparison.forget_replaced(*node);
                }
            }

            if state.verification.as_ref().is_some_and(|last| last.position > self.held.at) {
                return Err("a verification at a later position has ended first".to_owned());
            }

            let command = Command::RecordVerification { generation: state.generation, result: self.result() };
            let proposed = propose(&self.node, OPERATION, command, until).await;
            if let Some(generation) = proposed.map_err(|error| error.message)? {
                wait_until_shown(&self.node, generation, until).await;
                return Ok(());
            }
        }
    }

    fn report(&self, result: &Verification, not_recorded: String) -> v1::VerifyReport {
        let state = verification::record(&self.node.view.get().cluster, result);
        let skipped = self.comparison.skipped.iter().map(|(node, why)| {
            let delay = self
                .excusing_delay_ms(*node)
                .map(|ms| format!("is delayed by {}; a longer --wait includes it", format_ms(ms)));
            v1::SkippedMember {
                name: state.name_of(*node),
                expected: delay.is_some(),
                why: delay.unwrap_or_else(|| why.clone()),
            }
        });

        let wrong_counts = self.comparison.wrong_counts().map(|(node, count)| v1::WrongCount {
            member: state.name_of(*node),
            counted_keys: count.counted,
            read_keys: count.read,
        });

        let found = &self.comparison.differences;
        v1::VerifyReport {
            position: Some(result.position.into()),
            compared: state.names_of(&result.compared),
            skipped: skipped.collect(),
            differing_keys: found.keys,
            ranges: found.ranges.iter().map(|range| range_message(&state, range)).collect(),
            difference: difference(&state),
            not_recorded,
            wrong_counts: wrong_counts.collect(),
        }
    }
}

fn range_message(state: &ClusterState, range: &DifferingRange) -> v1::DifferingRange {
    let group = |group: &Group| v1::AgreeingMembers { members: state.names_of(&group.nodes), absent: group.is_absent };
    v1::DifferingRange {
        system: range.is_system,
        first_key: range.first.clone(),
        last_key: range.last.clone(),
        keys: range.keys,
        groups: range.groups.iter().map(group).collect(),
    }
}

/// Another node leads Raft, so this one applies a command a moment after its proposal has returned.
pub(crate) async fn wait_until_shown(node: &NodeHandles, generation: Generation, until: Instant) {
    let mut views = node.view.subscribe();
    drop(timeout_at(until, views.wait_for(|view| view.cluster.generation >= generation)).await);
}
