//! The last report of every other node and the connections to it. The agent updates this table from the events of the
//! mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use understudy_rules::observation::{NodeReport, Observed};
use understudy_rules::state::ClusterState;
use understudy_types::{Lsn, NodeId, TimelineId};

use crate::mesh::{BEAT_INTERVAL, Link, MeshEvent};
use crate::view::NodeSeen;

/// Without beats for this long, a node was cut off, frozen or restarted.
const PAUSE_MIN: Duration = BEAT_INTERVAL.saturating_mul(10);

#[derive(Debug)]
struct Peer {
    heard_at: Option<Instant>,
    /// The first beat after the last pause.
    heard_since: Option<Instant>,
    report: Option<Arc<NodeReport>>,
    /// The open beat streams from the peer. There can be several until a broken one is detected.
    streams_in: u32,
    /// The beat stream to the peer.
    link: Option<Link>,
    /// The beat stream to the peer has been open at least once.
    was_up: bool,
    /// Since when the peer cannot be reached: connections are refused or not answered.
    lost_since: Option<Instant>,
}

#[derive(Debug, Default)]
pub struct Table {
    peers: BTreeMap<NodeId, Peer>,
}

/// Whether an event needs a reaction before the next tick.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Routine,
    /// A node's seal, role, incarnation or health has changed, or a connection was opened or lost.
    Urgent,
}

impl Peer {
    fn new() -> Self {
        Self {
            heard_at: None,
            heard_since: None,
            report: None,
            streams_in: 0,
            link: None,
            was_up: false,
            lost_since: None,
        }
    }

    /// The peer was connected, both streams are gone, and new connections are refused.
    fn is_refused(&self) -> bool {
        self.was_up && self.streams_in == 0 && self.link == Some(Link::Refused)
    }

    /// A peer that was never connected in either direction may not have started yet, so it is not lost.
    fn update_lost(&mut self) {
        let has_started = self.was_up || self.streams_in > 0;
        let is_lost = has_started && self.link.as_ref().is_some_and(|link| *link != Link::Up);
        self.lost_since = is_lost.then(|| self.lost_since.unwrap_or_else(Instant::now));
    }

    fn is_lost(&self, patience: Duration, now: Instant) -> bool {
        let lasts = |since: Instant| now.saturating_duration_since(since) >= patience;
        self.is_refused() || self.lost_since.is_some_and(lasts)
    }
}

/// Whether two reports of a node differ in something that other nodes may be waiting for.
pub fn differ_urgently(old: &NodeReport, new: &NodeReport) -> bool {
    old.incarnation != new.incarnation
        || old.role != new.role
        || old.timeline != new.timeline
        || old.seal != new.seal
        || old.health.damaged != new.health.damaged
        || old.peers.primary_refused != new.peers.primary_refused
        || old.peers.lost != new.peers.lost
        || old.confirmed != new.confirmed
        || old.health.failed_to_open != new.health.failed_to_open
        || old.health.without_standbys != new.health.without_standbys
        || old.health.could_not_fetch != new.health.could_not_fetch
        || old.health.stays_out != new.health.stays_out
        || old.wal.needed_from != new.wal.needed_from
        || old.peers.raft_leader != new.peers.raft_leader
        || (old.lease_left_ms == 0) != (new.lease_left_ms == 0)
        || (new.seal.is_some_and(|seal| seal.complete) && old.wal.end != new.wal.end)
}

impl Table {
    /// Updates the table. The agent itself handles fetch orders.
    pub fn handle(&mut self, event: &MeshEvent) -> Change {
        match event {
            MeshEvent::Report { from, report, at, .. } => {
                let peer = self.peers.entry(*from).or_insert_with(Peer::new);
                let is_back = peer.heard_at.is_none_or(|last| at.saturating_duration_since(last) >= PAUSE_MIN);
                peer.heard_since = if is_back { Some(*at) } else { peer.heard_since };
                peer.heard_at = Some(*at);
                let urgent = peer.report.as_ref().is_none_or(|old| differ_urgently(old, report));
                peer.report = Some(Arc::new((**report).clone()));
                if urgent { Change::Urgent } else { Change::Routine }
            }
            MeshEvent::Opened { from } => {
                let peer = self.peers.entry(*from).or_insert_with(Peer::new);
                peer.streams_in += 1;
                peer.update_lost();
                Change::Routine
            }
            MeshEvent::Closed { from } => {
                let peer = self.peers.entry(*from).or_insert_with(Peer::new);
                peer.streams_in = peer.streams_in.saturating_sub(1);
                Change::Urgent
            }
            MeshEvent::Link { to, link } => {
                let peer = self.peers.entry(*to).or_insert_with(Peer::new);
                peer.was_up |= *link == Link::Up;
                peer.link = Some(link.clone());
                peer.update_lost();
                Change::Urgent
            }
        }
    }

    /// The time since the last beat of `node`; `None` if there was none.
    pub fn heard(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.peers.get(&node)?.heard_at.map(|at| now.saturating_duration_since(at))
    }

    /// How long the beats of `node` have arrived without a pause.
    pub fn heard_for(&self, node: NodeId, now: Instant) -> Duration {
        let since = self.peers.get(&node).and_then(|peer| peer.heard_since);
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// The nodes to which this node has lost its connection and cannot reconnect.
    ///
    /// A node counts immediately if it refuses connections and its own stream has ended too. In all other cases it
    /// counts after `patience`. If its own stream is still open, the node is alive, but requests do not reach it, for
    /// example because of a firewall.
    pub fn lost(&self, patience: Duration, now: Instant) -> BTreeSet<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.is_lost(patience, now)).map(|(id, _)| *id).collect()
    }

    /// The nodes whose beats arrived within `timeout`.
    pub fn hears(&self, timeout: Duration, now: Instant) -> BTreeSet<NodeId> {
        self.recent(timeout, now).map(|(id, _)| id).collect()
    }

    fn recent(&self, timeout: Duration, now: Instant) -> impl Iterator<Item = (NodeId, &Peer)> {
        let is_recent = move |peer: &Peer| peer.heard_at.is_some_and(|at| now.saturating_duration_since(at) < timeout);
        self.peers.iter().filter(move |(_, peer)| is_recent(peer)).map(|(id, peer)| (*id, peer))
    }

    /// The highest timeline that another member has reported as sealed.
    pub fn highest_seal(&self, cluster: &ClusterState) -> TimelineId {
        let members = self.reports().filter(|(node, _)| cluster.members.contains_key(node));
        let seals = members.filter_map(|(_, report)| report.seal).map(|seal| seal.timeline);
        seals.max().unwrap_or(TimelineId::NONE)
    }

    /// The start of the WAL that each node needs for its seed, for the nodes whose beats arrived within `timeout`.
    pub fn needed_wal(&self, timeout: Duration, now: Instant) -> BTreeMap<NodeId, Lsn> {
        let needed = |(node, peer): (NodeId, &Peer)| Some((node, peer.report.as_ref()?.wal.needed_from?));
        self.recent(timeout, now).filter_map(needed).collect()
    }

    /// The lowest position of the scans on the nodes whose beats arrived within `timeout`.
    pub fn scans_from(&self, timeout: Duration, now: Instant) -> Option<Lsn> {
        self.recent(timeout, now).filter_map(|(_, peer)| peer.report.as_ref()?.wal.scans_from).min()
    }

    /// The last report of `node`; `None` if its last beat is older than `timeout`.
    pub fn recent_report(&self, node: NodeId, timeout: Duration, now: Instant) -> Option<&Arc<NodeReport>> {
        let is_recent = self.heard(node, now).is_some_and(|ago| ago < timeout);
        self.peers.get(&node).filter(|_| is_recent)?.report.as_ref()
    }

    /// The last report of every node that has ever sent one.
    pub fn reports(&self) -> impl Iterator<Item = (NodeId, &Arc<NodeReport>)> {
        self.peers.iter().filter_map(|(id, peer)| Some((*id, peer.report.as_ref()?)))
    }

    /// The input of the planner. `to_ms` converts an instant to the planner's clock.
    pub fn observed(&self, to_ms: impl Fn(Instant) -> u64) -> BTreeMap<NodeId, Observed> {
        let observed = |peer: &Peer| {
            Some(Observed {
                heard_at_ms: to_ms(peer.heard_at?),
                connected: peer.link == Some(Link::Up),
                refused: peer.is_refused(),
                report: (**peer.report.as_ref()?).clone(),
            })
        };
        self.peers.iter().filter_map(|(id, peer)| Some((*id, observed(peer)?))).collect()
    }

    pub fn seen(&self, now: Instant) -> BTreeMap<NodeId, NodeSeen> {
        let seen = |peer: &Peer| {
            let heard_ms_ago =
                u64::try_from(now.saturating_duration_since(peer.heard_at?).as_millis()).unwrap_or(u64::MAX);
            let problem = match &peer.link {
                Some(Link::Up) | None => None,
                Some(Link::Refused) => Some("connection refused: no server is listening at its address".to_owned()),
                Some(Link::Down { why }) => Some(why.clone()),
            };
            Some(NodeSeen {
                heard_ms_ago,
                refused: peer.is_refused(),
                report: Arc::clone(peer.report.as_ref()?),
                problem,
            })
        };
        self.peers.iter().filter_map(|(id, peer)| Some((*id, seen(peer)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId::new(2);

    fn table(events: &[MeshEvent]) -> Table {
        let mut table = Table::default();
        for event in events {
            table.handle(event);
        }
        table
    }

    fn link(link: Link) -> MeshEvent {
        MeshEvent::Link { to: PEER, link }
    }

    /// Whether the peer counts as lost immediately, without `patience`.
    fn is_lost_now(table: &Table) -> bool {
        !table.lost(Duration::from_secs(3_600), Instant::now()).is_empty()
    }

    #[test]
    fn a_node_is_lost_immediately_only_if_it_was_connected_and_both_streams_are_gone() {
        assert!(!is_lost_now(&table(&[link(Link::Refused)])), "it may not have started yet");
        let lost = [link(Link::Up), MeshEvent::Opened { from: PEER }, link(Link::Refused)];
        assert!(!is_lost_now(&table(&lost)), "its own stream is still open");
        let dead =
            [link(Link::Up), MeshEvent::Opened { from: PEER }, MeshEvent::Closed { from: PEER }, link(Link::Refused)];
        assert!(is_lost_now(&table(&dead)));
        let silent = [link(Link::Up), link(Link::Down { why: "timed out".to_owned() })];
        assert!(!is_lost_now(&table(&silent)), "a timeout is not a refusal");
        let back = [link(Link::Up), link(Link::Refused), link(Link::Up)];
        assert!(!is_lost_now(&table(&back)));
    }

    #[test]
    fn a_node_that_sends_beats_but_cannot_be_reached_is_lost_after_the_timeout() {
        let patience = Duration::from_secs(1);
        let later = |table: &Table| !table.lost(patience, Instant::now() + patience).is_empty();
        let opened = || MeshEvent::Opened { from: PEER };
        let firewalled = table(&[link(Link::Up), opened(), link(Link::Refused)]);
        assert!(firewalled.lost(patience, Instant::now()).is_empty());
        assert!(later(&firewalled));
        assert!(later(&table(&[opened(), link(Link::Refused)])), "this node started after the firewall");
        assert!(!later(&table(&[link(Link::Up), opened(), link(Link::Refused), link(Link::Up)])));
        let timed_out = || link(Link::Down { why: "timed out".to_owned() });
        assert!(
            later(&table(&[link(Link::Up), opened(), timed_out()])),
            "its beats arrive, but requests do not reach it"
        );
        assert!(later(&table(&[link(Link::Up), opened(), link(Link::Refused), timed_out()])));
        assert!(later(&table(&[timed_out(), opened()])));
        assert!(!later(&table(&[timed_out()])), "it may not have started yet");
        assert!(!later(&table(&[link(Link::Up), opened(), timed_out(), link(Link::Up)])));
    }

    #[test]
    fn a_pause_begins_the_time_anew_for_which_a_node_is_heard() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let beat = |ms| MeshEvent::Report { from: PEER, report: Box::default(), fetch_order: None, at: at(ms) };
        let heard_for = |beats: [u64; 3]| table(&beats.map(beat)).heard_for(PEER, at(2_000)).as_millis();
        assert_eq!(heard_for([0, 900, 1_800]), 2_000);
        assert_eq!(heard_for([0, 900, 1_900]), 100);
        assert_eq!(Table::default().heard_for(PEER, begin), Duration::ZERO);
    }
}
