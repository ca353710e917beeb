//! Cascading standbys: a standby with the tag `upstream` streams from that standby, its relay, instead of the primary.
//!
//! The tag is a preference. While the relay is of no use, the standby streams from the primary, so that a failed relay does not
//! leave other nodes behind. The primary does not see what a relayed standby acknowledges, so the tag includes `no_sync`.

use understudy_types::NodeId;

use crate::health::assess::Assessment;
use crate::health::observation::{NodeRole, StreamState};
use crate::state::ClusterState;

/// A relay has failed if it reports that it works, but there is no stream from it for this long, in milliseconds. A relay is meant to be near,
/// and the standby only turns to the primary then.
const CONNECT_MS_MAX: u64 = 3_000;
/// How long a standby streams from the primary after that.
const RETRY_MS: u64 = 30_000;

/// What a standby remembers of its relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RelayChoice {
    /// When the relay was chosen, or last had an open stream.
    worked_at_ms: u64,
    /// The last relay that failed to send WAL, and when.
    failed: Option<(NodeId, u64)>,
}

impl RelayChoice {
    /// The standby from which the observing node should stream; `None` for the primary.
    pub fn wanted(&self, state: &ClusterState, nodes: &Assessment, now_ms: u64) -> Option<NodeId> {
        let relay = relay_of(state, nodes)?;
        let has_failed =
            self.failed.is_some_and(|(node, at_ms)| node == relay && now_ms.saturating_sub(at_ms) < RETRY_MS);
        (!has_failed || !nodes.runs(state.primary()?.node)).then_some(relay)
    }

    pub fn on_started(&mut self, now_ms: u64) {
        self.worked_at_ms = now_ms;
    }

    /// Checks the stream from `relay`. `lacks_wal`: the relay has removed the WAL that comes next.
    pub fn check(&mut self, relay: NodeId, stream: StreamState, lacks_wal: bool, now_ms: u64) {
        if stream != StreamState::Startup {
            *self = Self { worked_at_ms: now_ms, failed: None };
        } else if lacks_wal || now_ms.saturating_sub(self.worked_at_ms) >= CONNECT_MS_MAX {
            self.failed = Some((relay, now_ms));
        }
    }
}

fn relay_of(state: &ClusterState, nodes: &Assessment) -> Option<NodeId> {
    let me = nodes.me;
    let primary = state.primary()?.node;
    let tagged = |node: &NodeId| {
        let name = state.members.get(node)?.tags.upstream.as_ref()?;
        state.member_named(name).filter(|upstream| *upstream != primary)
    };
    let relay = tagged(&me)?;
    // Standbys that stream from each other in a circle would never get new WAL.
    let is_circle = std::iter::successors(Some(relay), tagged).take(state.members.len()).any(|node| node == me);
    let report = &nodes.running(relay)?.report;
    let follows = report.role == NodeRole::Standby && report.timeline == state.timeline();
    // A relay that is cut off from the primary may still get WAL from the archive.
    let is_useful = report.stream_state == StreamState::Streaming || !nodes.runs(primary);
    (!is_circle && follows && is_useful).then_some(relay)
}

#[cfg(test)]
mod tests {
    use understudy_types::TimelineId;

    use super::*;
    use crate::failover::election::fixture::{Scenario, id};
    use crate::health::observation::NodeReport;

    /// n1 is the primary, and all others stream. `tags` has nodes with their upstreams.
    fn cluster(tags: &[(u64, &str)]) -> Scenario {
        let streams =
            NodeReport { timeline: TimelineId::FIRST, stream_state: StreamState::Streaming, ..NodeReport::default() };
        let reports = (1..=4).map(|number| (id(number), streams.clone())).collect();
        tags.iter().fold(Scenario { reports, ..Scenario::new(4) }, |cluster, (node, upstream)| {
            cluster.member(*node, |member| member.tags.upstream = upstream.parse().ok())
        })
    }

    fn relay(cluster: &Scenario, node: u64) -> Option<u64> {
        relay_of(&cluster.state, &cluster.clone().leader(node).assessment()).map(NodeId::get)
    }

    #[test]
    fn every_chain_ends_at_the_primary() {
        let relays = |tags| [2, 3, 4].map(|node| relay(&cluster(tags), node));
        assert_eq!(relays(&[(3, "n2"), (4, "N3")]), [None, Some(2), Some(3)]);
        assert_eq!(relays(&[(2, "n1"), (3, "n3"), (4, "n9")]), [None; 3], "the primary, itself, no member");
        assert_eq!(relays(&[(2, "n3"), (3, "n2"), (4, "n3")]), [None, None, Some(3)], "a circle");
        assert_eq!(relays(&[(1, "n3"), (2, "n1"), (3, "n2")]), [None, Some(2), None], "the primary ignores its tag");
    }

    #[test]
    fn a_relay_without_a_stream_is_used_only_if_the_primary_is_silent() {
        let mut cluster = cluster(&[(3, "n2")]).report(2, |report| report.stream_state = StreamState::Startup);
        assert_eq!(relay(&cluster, 3), None);
        cluster.reports.remove(&id(1));
        assert_eq!(relay(&cluster, 3), Some(2));
        let mut cluster = cluster.report(2, |report| report.timeline = TimelineId::NONE);
        assert_eq!(relay(&cluster, 3), None, "it has sealed");
        cluster.reports.remove(&id(2));
        assert_eq!(relay(&cluster, 3), None);
    }

    #[test]
    fn a_relay_that_sends_nothing_is_left_for_a_while() {
        let cluster = cluster(&[(3, "n2")]).leader(3);
        let mut choice = RelayChoice::default();
        let mut wanted = |stream, now_ms| {
            choice.check(id(2), stream, false, now_ms);
            choice.wanted(&cluster.state, &cluster.assessment(), now_ms)
        };
        assert_eq!(wanted(StreamState::Streaming, 1_000), Some(id(2)));
        assert_eq!([wanted(StreamState::Startup, 3_999), wanted(StreamState::Startup, 4_000)], [Some(id(2)), None]);
        let later = |now_ms| choice.wanted(&cluster.state, &cluster.assessment(), now_ms);
        assert_eq!([later(33_999), later(34_000)], [None, Some(id(2))]);
    }

    #[test]
    fn an_election_prefers_a_direct_standby() {
        let election = Scenario::new(3).list(&[3], 1).sealed(2, 500).sealed(3, 500);
        assert!(election.decide().starts_with("n2 opens"), "n3 is the Raft leader");
        let election = election.member(2, |member| member.tags.upstream = "n3".parse().ok());
        assert!(election.decide().starts_with("n3 opens"), "{}", election.decide());
    }
}
