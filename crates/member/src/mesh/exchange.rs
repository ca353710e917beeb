//! One end of a heartbeat stream: sends heartbeats, answers received heartbeats, and passes on their content.
//!
//! The node that opened the stream sends a heartbeat whenever [`OutgoingHeartbeat`] changes. The other node sends heartbeats on this
//! stream only while its own stream in the other direction does not work. So two nodes still exchange heartbeats if a
//! firewall allows connections in one direction only.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;
use understudy_api::internal::mesh_message::Kind;
use understudy_api::internal::{Beat, BeatReply, Greeting, MeshMessage};
use understudy_rules::members::roster::Route;
use understudy_rules::reads::confirm::confirms;
use understudy_types::{ClusterVersion, Incarnation, NodeId, TimelineId, WatchExt};

use super::{Answer, MeshEvent, MeshHandles, OutgoingHeartbeat, VoterState};
use crate::mesh::convert;

/// The number of messages that wait to be sent. If the connection is stuck, further messages are dropped, because they
/// would be outdated when they are sent.
pub(super) const MESSAGES_QUEUED_MAX: usize = 16;

/// The pause before the heartbeat of an old release is refused. Its first heartbeat has no report and is answered, so it would
/// otherwise open the next stream at once.
const OLD_RELEASE_PAUSE: Duration = Duration::from_millis(500);

/// A heartbeat that was sent and not answered yet.
struct Sent {
    round: u64,
    /// The timeline for which the heartbeat asked confirmation.
    timeline: TimelineId,
    /// When the heartbeat was sent, by the boot-time clock.
    at_ms: u64,
}

pub(super) struct Exchange {
    handles: MeshHandles,
    peer: NodeId,
    outbound: mpsc::Sender<Result<MeshMessage, Status>>,
    route: Route,
    /// The number of the last report that was sent; `None` before the first heartbeat.
    report_seq: Option<u64>,
    /// The last report was not sent, because the other node has not had the chance to object to this process.
    owes_report: bool,
    /// Heartbeats that are not answered yet, oldest first.
    sent: Vec<Sent>,
}

impl Exchange {
    /// The number of unanswered heartbeats that are remembered. Older ones no longer matter: newer rounds are confirmed
    /// first.
    const UNANSWERED_MAX: usize = 64;

    /// `is_dialed`: this node has opened the stream.
    pub(super) fn new(
        handles: MeshHandles,
        peer: NodeId,
        outbound: mpsc::Sender<Result<MeshMessage, Status>>,
        is_dialed: bool,
    ) -> Self {
        let route = Route { is_at_address: is_dialed, stream: Some(handles.peer_filter.begin_stream()) };
        Self { handles, peer, outbound, route, report_seq: None, owes_report: false, sent: Vec::new() }
    }

    /// Returns false if the connection is stuck or closed. If it is closed, receiving ends the exchange.
    fn send(&self, kind: Kind) -> bool {
        self.outbound.try_send(Ok(MeshMessage { kind: Some(kind) })).is_ok()
    }

    pub(super) fn send_heartbeat(&mut self, now: &OutgoingHeartbeat) {
        let at_ms = self.handles.boot_ms();
        let system_id = self.handles.voter_state.get().system_id;
        let is_due = self.owes_report || Some(now.report_seq) > self.report_seq;
        let with_report = is_due && self.handles.peer_filter.may_report_to(self.peer);
        let heartbeat = Beat {
            system_id: system_id.get(),
            node_id: self.handles.me.node_id.get(),
            incarnation: self.handles.me.incarnation.get(),
            target_node_id: self.peer.get(),
            round: now.round,
            voters_version: now.voters_version,
            confirm_timeline: now.confirm_timeline.get(),
            lease_ms: now.lease_ms,
            report: now.report.as_deref().filter(|_| with_report).map(convert::report_to_wire),
            fetch_order: now.fetch_order.as_ref().map(convert::fetch_order_to_wire),
            greeting: is_due.then(|| self.handles.peer_filter.greeting(self.peer)).flatten(),
        };
        if self.send(Kind::Beat(heartbeat)) {
            (self.report_seq, self.owes_report) = (Some(now.report_seq), is_due && !with_report);
            let sent = Sent { round: now.round, timeline: now.confirm_timeline, at_ms };
            remember(&mut self.sent, sent, Self::UNANSWERED_MAX);
        }
    }

    /// Handles a message from the other node. Fails if the message is invalid.
    pub(super) async fn receive(&mut self, message: MeshMessage) -> Result<(), Status> {
        match message.kind {
            Some(Kind::Beat(heartbeat)) => self.receive_heartbeat(heartbeat).await,
            Some(Kind::Reply(reply)) => {
                self.meet(reply.incarnation, reply.greeting.as_ref(), true)?;
                if reply.greeting.as_ref().is_some_and(|greeting| self.handles.peer_filter.is_refused_by(greeting)) {
                    return Err(Status::already_exists("it hears another process of this member"));
                }
                self.receive_reply(&reply);
                if self.owes_report && self.handles.peer_filter.may_report_to(self.peer) {
                    self.send_heartbeat(&self.handles.outgoing.get());
                }
                Ok(())
            }
            None => Err(Status::invalid_argument("the message is neither a heartbeat nor a reply")),
        }
    }

    /// Fails if another process runs as the peer (INV-ONE-PROCESS).
    fn meet(&self, incarnation: u64, greeting: Option<&Greeting>, is_answer: bool) -> Result<(), Status> {
        let counts =
            self.handles.peer_filter.meet(self.peer, Incarnation::new(incarnation), greeting, self.route, is_answer);
        counts.then_some(()).ok_or_else(|| Status::already_exists(format!("two processes run as node {}", self.peer)))
    }

    async fn receive_heartbeat(&self, mut heartbeat: Beat) -> Result<(), Status> {
        if heartbeat.node_id != self.peer.get() {
            let (node, peer) = (NodeId::new(heartbeat.node_id), self.peer);
            return Err(Status::invalid_argument(format!(
                "received a heartbeat of node {node} on the stream of node {peer}"
            )));
        }
        if let Some(report) = &heartbeat.report
            && let Err(old) = ClusterVersion::new(report.newest_version).check_peer(|| format!("node {}", self.peer))
        {
            tokio::time::sleep(OLD_RELEASE_PAUSE).await;
            return Err(Status::failed_precondition(old.to_string()));
        }
        let met = self.meet(heartbeat.incarnation, heartbeat.greeting.as_ref(), false);
        let greeting = heartbeat.greeting.and_then(|_| self.handles.peer_filter.greeting(self.peer));
        if let Err(refusal) = met {
            if greeting.is_some() {
                let incarnation = self.handles.me.incarnation.get();
                self.send(Kind::Reply(BeatReply { incarnation, greeting, ..BeatReply::default() }));
            }
            return Err(refusal);
        }
        self.send(Kind::Reply(BeatReply { greeting, ..answer(&self.handles, &heartbeat) }));
        let Some(report) = heartbeat.report.take() else { return Ok(()) };
        let report = convert::report_from_wire(&heartbeat, report)?;
        let fetch_order = heartbeat.fetch_order.as_ref().map(convert::fetch_order_from_wire);
        let event = MeshEvent::Report {
            from: self.peer,
            report: Box::new(report),
            fetch_order,
            at: Instant::now(),
            is_inbound: !self.route.is_at_address,
        };
        self.handles.events.send(event).await.map_err(|_| Status::unavailable("this node is stopping"))
    }

    fn receive_reply(&mut self, reply: &BeatReply) {
        // Several heartbeats can belong to one round. The answer counts for the oldest one, which is the safe choice.
        let Some(at) = self.sent.iter().position(|sent| sent.round == reply.round) else { return };
        let Sent { round, timeline, at_ms } = self.sent[at];
        self.sent.drain(..=at);
        if let Some(observer) = &self.handles.observer {
            observer.heartbeat_answered(self.peer, self.handles.boot_ms().saturating_sub(at_ms));
        }
        if let Some(claim) = &reply.freshness {
            self.handles.heard.hear(claim, at_ms);
        }
        let answer = Answer {
            from: self.peer,
            round,
            timeline,
            confirmed: reply.confirmed,
            sent_at_ms: at_ms,
            lease_ms: reply.lease_ms,
        };
        // If the queue is full, the answer is dropped. The next round replaces it.
        if self.handles.answers.try_send(answer).is_err() {
            tracing::debug!(peer = %self.peer, round, "dropped an answer to a heartbeat");
        }
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        if let Some(stream) = self.route.stream {
            self.handles.peer_filter.end_stream(self.peer, stream);
        }
    }
}

/// Adds a heartbeat to the unanswered ones, at most `max`. An answer counts from the first heartbeat of its round. So if the
/// first heartbeat has to be dropped, the whole round is dropped; otherwise a lease would be counted from a later heartbeat
/// (INV-LINEAR).
fn remember(sent: &mut Vec<Sent>, heartbeat: Sent, max: usize) {
    if sent.len() < max {
        sent.push(heartbeat);
        return;
    }
    let dropped = sent[0].round;
    sent.retain(|heartbeat| heartbeat.round != dropped);
    if heartbeat.round != dropped {
        sent.push(heartbeat);
    }
}

/// Returns the answer to a heartbeat: whether this node confirms the sender as the primary, and the lease that it grants.
///
/// The seal is checked and the lease is recorded in one atomic step (INV-LINEAR). If the node seals before this step,
/// it grants nothing. If it seals afterwards, the report of the seal includes the lease.
fn answer(handles: &MeshHandles, heartbeat: &Beat) -> BeatReply {
    let asked = TimelineId::new(heartbeat.confirm_timeline);
    let is_admitted = handles.peer_filter.is_open();
    let (mut confirmed, mut lease_ms) = (false, 0);
    let mut voter_state = VoterState::default();
    handles.voter_state.send_if_modified(|present| {
        confirmed =
            is_admitted && confirms(present.sealed, asked) && present.voters_version == Some(heartbeat.voters_version);
        if confirmed {
            lease_ms = present.grants.grant(heartbeat.lease_ms, handles.boot_ms());
        }
        voter_state = *present;
        // No task needs to be woken.
        false
    });
    let freshness = handles.confirmed.get().map(|confirmed| confirmed.claim(handles.boot_ms()));
    let waiting_for = match handles.outgoing.with(|outgoing| outgoing.report.is_some()) {
        true => String::new(),
        false => handles.waiting_for.get().unwrap_or_else(|| "it starts, and opens its data".to_owned()),
    };
    BeatReply {
        node_id: handles.me.node_id.get(),
        incarnation: handles.me.incarnation.get(),
        round: heartbeat.round,
        confirmed,
        sealed_timeline: voter_state.sealed.get(),
        freshness,
        lease_ms,
        greeting: None,
        waiting_for,
    }
}

#[cfg(test)]
pub(super) mod tests;
