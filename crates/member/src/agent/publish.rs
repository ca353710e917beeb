//! Sends this node's report with its beats, and logs changes of the assessment.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::time::Instant;
use understudy_rules::assess::{Assessment, Handicap};
use understudy_rules::observation::{FetchOrder, NodeReport, NodeRole};
use understudy_rules::state::ClusterState;
use understudy_types::{NodeId, WatchExt};

use super::TICK;
use crate::mesh::{BEAT_INTERVAL, Outgoing};

#[derive(Default)]
pub(super) struct Publisher {
    /// The last report that was sent, and when.
    last: Option<(Arc<NodeReport>, Instant)>,
    /// The handicaps whose beginning is in the log.
    logged: BTreeSet<(NodeId, Handicap)>,
}

impl Publisher {
    pub fn has_published(&self) -> bool {
        self.last.is_some()
    }

    /// Publishes the report with every beat, and immediately after an urgent change or with a new fetch order.
    pub fn publish(&mut self, outgoing: &watch::Sender<Outgoing>, report: Arc<NodeReport>, order: Option<FetchOrder>) {
        let is_urgent = self.last.as_ref().is_none_or(|(last, _)| report.differs_urgently_from(last))
            || outgoing.with(|outgoing| outgoing.fetch_order != order);
        // The others measure the jitter of a primary, so a tick that is a moment early must not postpone its report.
        let interval = if report.role == NodeRole::Primary { BEAT_INTERVAL - TICK / 2 } else { BEAT_INTERVAL };
        if !is_urgent && self.last.as_ref().is_some_and(|(_, at)| at.elapsed() < interval) {
            return;
        }
        outgoing.send_modify(|outgoing| {
            outgoing.report = Some(Arc::clone(&report));
            outgoing.report_seq += 1;
            outgoing.fetch_order = order;
            // An urgent change does not wait for the next round of beats.
            if is_urgent {
                outgoing.round += 1;
            }
        });
        self.last = Some((report, Instant::now()));
    }

    /// While there is no engine, the last report goes out again: the other nodes keep WAL for this one.
    pub fn repeat(&mut self, outgoing: &watch::Sender<Outgoing>) {
        if let Some((_, at)) = self.last.as_mut().filter(|(_, at)| at.elapsed() >= BEAT_INTERVAL) {
            *at = Instant::now();
            outgoing.send_modify(|outgoing| outgoing.report_seq += 1);
        }
    }

    /// Logs when a handicap of a member begins and ends.
    pub fn log_handicaps(&mut self, cluster: &ClusterState, nodes: &Assessment) {
        self.logged.retain(|(node, handicap)| {
            let Some(health) = nodes.running(*node) else { return false };
            if !health.has(*handicap) {
                tracing::info!(node = %cluster.name_of(*node), handicap = handicap.name(), "a handicap has ended");
            }
            health.has(*handicap)
        });
        for (node, health) in nodes.all_running().filter(|(node, _)| cluster.members.contains_key(node)) {
            // Seeding is part of a normal join, and has its own messages.
            let unexpected =
                health.handicaps.iter().filter(|it| !matches!(it, Handicap::OutOfService | Handicap::Damaged));
            for handicap in unexpected.filter(|handicap| self.logged.insert((node, **handicap))) {
                let (node, problem) = (cluster.name_of(node), handicap.describe(&health.report));
                tracing::warn!(%node, handicap = handicap.name(), problem, "a node is not healthy");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_fetch_order_does_not_wait_for_the_next_beat() {
        let (mut publisher, outgoing) = (Publisher::default(), watch::Sender::new(Outgoing::default()));
        let (winner, source) = (NodeId::new(2), NodeId::new(3));
        let order = Some(FetchOrder { election: TimelineId::new(2), winner, source, until: Lsn::new(9) });
        let sent = [None, None, order, order].map(|order| {
            publisher.publish(&outgoing, Arc::default(), order);
            outgoing.with(|outgoing| (outgoing.report_seq, outgoing.fetch_order))
        });
        assert_eq!(sent, [(1, None), (1, None), (2, order), (2, order)]);
    }
}
