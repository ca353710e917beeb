//! Measures how long no commit could be acknowledged before a timeline was opened, and records it in the cluster's
//! history.
//!
//! The new primary measures with its own clock: from the last heartbeat or WAL of the previous primary before the election
//! began, until a majority confirms the new primary for the first time. If no majority has confirmed the previous primary for a
//! while, the outage began then. A process that was started or frozen meanwhile does not know the start, and records nothing.

use std::time::Duration;

use tokio::time::Instant;
use understudy_raft::Control;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::{Command, Outcome};
use understudy_types::{TimelineId, millis};

use crate::node::NodeHandles;

/// How long an outage is proposed to Raft, and the pause between two proposals.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// A process that has not looked at the cluster for this long was frozen.
const FREEZE_TIME: Duration = Duration::from_secs(3);
/// After a freeze, the reports that arrive within this time may be old.
const THAW_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Outage {
    /// When the previous primary was last heard before the last election; `None` if it was never heard.
    began: Option<Instant>,
    /// When a confirmed primary was last seen; `None` if that is not known.
    worked_at: Option<Instant>,
    observed_at: Option<Instant>,
    thawed_at: Option<Instant>,
    /// The last timeline whose outage is settled.
    recorded: TimelineId,
    /// The last timeline on which this process has heard another node work as the primary.
    pub heard_open: Option<TimelineId>,
}

impl Outage {
    /// The timeline or the election has changed. `heard_at` is when the previous primary was last heard.
    pub fn phase_changed(&mut self, new: &ClusterState, heard_at: Option<Instant>) {
        if new.election.is_some() {
            self.began = heard_at.min(self.worked_at);
        }
    }

    /// `works` is whether a primary runs, has opened its timeline, and is confirmed.
    pub fn observe(&mut self, works: bool, now: Instant) {
        if self.observed_at.replace(now).is_some_and(|last| now - last > FREEZE_TIME) {
            self.thawed_at = Some(now);
            self.worked_at = None;
        }
        if works && self.thawed_at.is_none_or(|at| now - at > THAW_TIME) {
            self.worked_at = Some(now);
        }
    }

    /// Records the outage after a majority has confirmed this node, once for each timeline that this process opened.
    pub fn record(&mut self, node: &NodeHandles, timeline: TimelineId) {
        if self.recorded >= timeline || !node.confirmer.is_confirmed() {
            return;
        }
        self.recorded = timeline;
        let Some(began) = self.began.take() else { return };
        let outage_ms = millis(began.elapsed());
        tracing::info!(%timeline, outage_ms, "writes are possible again");
        let command = Command::RecordOutage { timeline, outage_ms };
        tokio::spawn(node.stop.clone().run_until_cancelled_owned(propose(node.control.clone(), command)));
    }
}

/// Proposes until Raft has decided. A new primary that leads Raft gives that role away just now, and Raft accepts no commands
/// meanwhile. A repetition is harmless, because only the first outage of a timeline is recorded.
async fn propose(control: Control, command: Command) {
    let until = Instant::now() + RECORD_TIMEOUT;
    loop {
        match control.propose(command.clone()).await {
            Ok(Outcome::Applied { .. }) => return,
            Ok(Outcome::Rejected { reason }) => return tracing::debug!(%reason, "the outage is not recorded again"),
            Err(error) if Instant::now() >= until => return tracing::info!(%error, "cannot record the outage"),
            Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last second in which a primary has worked, after an observation in each of `seconds`.
    fn worked_at(seconds: impl IntoIterator<Item = u64>, works: impl Fn(u64) -> bool) -> Option<u64> {
        let start = Instant::now();
        let mut outage = Outage::default();
        for second in seconds {
            outage.observe(works(second), start + Duration::from_secs(second));
        }
        outage.worked_at.map(|at| (at - start).as_secs())
    }

    #[test]
    fn an_outage_begins_with_the_last_confirmed_primary_or_is_unknown() {
        assert_eq!(worked_at(0..40, |second| second <= 3), Some(3));
        assert_eq!(worked_at(0..40, |_| false), None, "started during the outage");
        assert_eq!(worked_at([0, 1, 37, 38], |second| second <= 37), None, "frozen, and then read old reports");
        assert_eq!(worked_at([0, 37, 38, 39], |_| true), Some(39));
    }
}
