//! Raft leadership as this node knows it, and the rule that only fit nodes lead.
//!
//! [`Leadership`] is derived from the metrics of the library. The metrics change with every message, [`Leadership`]
//! only when one of its fields changes. The task [`keep_leader_fit`] keeps leadership away from unfit nodes: those that
//! cannot reach a majority of the voters, or have no data open.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::Fatal;
use openraft::{Instant as _, ServerState};
use tokio::sync::watch;
use tokio::time::Instant;
use understudy_types::{NodeId, WatchExt, WatchReceiverExt};

use crate::control::{Control, Core};
use crate::error::ControlError;
use crate::timing;
use crate::wire::{Metrics, WatchedMetrics};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// The winner of the last election that this node knows of; `None` during an election. It may be dead by now.
    pub leader: Option<NodeId>,
    /// The term of the last vote that this node knows.
    pub term: u64,
    /// Whether this node leads. Another node may have been elected without its knowledge: only a committed command
    /// proves that it leads.
    pub is_leader: bool,
    /// The log index of the last applied entry; zero before the first.
    pub last_applied: u64,
    /// During a joint membership change these are the old and the new voters.
    pub voters: BTreeSet<NodeId>,
}

impl Leadership {
    pub(crate) fn of(metrics: &Metrics) -> Self {
        let membership = &metrics.membership_config;
        Self {
            leader: metrics.current_leader.map(NodeId::new),
            term: metrics.current_term,
            is_leader: metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id),
            last_applied: metrics.last_applied.map_or(0, |log_id| log_id.index),
            voters: membership.membership().voter_ids().map(NodeId::new).collect(),
        }
    }
}

impl Control {
    /// Whether this node has just heard from a leader that is not `node`, or leads with the answers of a majority.
    pub fn has_leader_other_than(&self, node: NodeId) -> bool {
        let (leader, acknowledged) = {
            let metrics = self.core.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.current_leader.map(NodeId::new), metrics.last_quorum_acked)
        };
        let silence = match leader.filter(|leader| *leader != node) {
            Some(leader) if leader == self.core.me => acknowledged.map(|at| at.elapsed()),
            Some(_) => Some(self.core.last_leader_contact.get().elapsed()),
            None => None,
        };
        silence.is_some_and(|silence| silence < timing::ELECTION_TIMEOUT_MIN)
    }
}

/// Publishes leadership and failures, derived from the metrics of the library.
pub(crate) struct MetricsWatcher {
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) failure: watch::Sender<Option<Arc<ControlError>>>,
    /// Set by a requested shutdown, so that the end of Raft does not count as a failure.
    pub(crate) stopping: Arc<AtomicBool>,
}

impl MetricsWatcher {
    fn fail(&self, why: String) {
        if self.stopping.load(Ordering::SeqCst) {
            return;
        }
        tracing::error!(why, "raft stopped unexpectedly");
        self.failure.send_replace(Some(Arc::new(ControlError::Stopped { why })));
    }

    /// Runs until Raft ends.
    pub(crate) async fn run(self, mut metrics: WatchedMetrics) {
        loop {
            let now = metrics.borrow_and_update().clone();
            let next = Leadership::of(&now);
            self.leadership.send_if_modified(|present| {
                let changed = *present != next;
                *present = next;
                changed
            });
            if let Err(fatal) = &now.running_state {
                let why = match fatal {
                    Fatal::StorageError(error) => error.to_string(),
                    Fatal::Panicked => "its task panicked".to_owned(),
                    Fatal::Stopped => "its task ended".to_owned(),
                };
                return self.fail(why);
            }
            if metrics.changed().await.is_err() {
                return self.fail("its task has ended".to_owned());
            }
        }
    }
}

/// Leaves leadership to nodes that are fit to lead. Runs until Raft ends.
///
/// After a long time without a leader, an unfit node stands for election as well, because it may be the only one with
/// the complete log. It transfers leadership as soon as a fit node has the log, too. It cannot disturb a leader,
/// because the other nodes refuse its pre-vote.
pub(crate) async fn keep_leader_fit(core: Arc<Core>, mut leaderships: watch::Receiver<Leadership>) {
    let mut is_fit = core.is_fit_to_lead.subscribe();
    let mut next_attempt = Instant::now();
    while core.raft.metrics().borrow_watched().running_state.is_ok() {
        let may_lead = is_fit.get_and_update();
        let leadership = leaderships.get_and_update();
        let is_alone = leadership.voters.len() == 1;
        let has_no_leader = core.last_leader_contact.get().elapsed() > timing::UNFIT_CANDIDATE_DELAY;
        // A node that receives a lost log again may pass a time when it was the only voter, and would need no other vote.
        let has_log = core.stored.get().last >= core.network.required_log();
        core.raft.runtime_config().elect(has_log && (may_lead || is_alone || has_no_leader));
        if leadership.is_leader && !may_lead && !is_alone && Instant::now() >= next_attempt {
            core.give_up_leadership().await;
            next_attempt = Instant::now() + timing::HANDOVER_RETRY_INTERVAL;
        }
        tokio::select! {
            changed = is_fit.changed() => if changed.is_err() { return },
            changed = leaderships.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(timing::FITNESS_CHECK_INTERVAL), if !may_lead => {}
        }
    }
}
