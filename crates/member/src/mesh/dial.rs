//! Keeps this node's own heartbeat stream to another node open.
//!
//! Heartbeats name their target, and each stream has a new connection. A stream therefore never stays with another node.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use understudy_api::internal::mesh_client::MeshClient;
use understudy_api::internal::mesh_message::Kind;
use understudy_net::dial::describe;
use understudy_net::{DialError, Tuning};
use understudy_types::{Backoff, NodeId, SystemId, WatchExt};

use super::exchange::{Exchange, MESSAGES_QUEUED_MAX};
use super::foreign::{ADDRESS_HEADER, SENDER_HEADER};
use super::schedule::HeartbeatSchedule;
use super::{Link, MeshEvent, MeshHandles, REMOVED_HEADER, SUCCESSOR_HEADER};

/// The pause after the first failed attempt. It is short because a process that ends still accepts connections for a
/// moment, and only a refused connection shows that it has ended.
/// The longest pause is short so that a node that returns is detected quickly.
const BACKOFF: Backoff = Backoff::from_millis(5, 50);
/// Nothing waits for a non-voter, so one that stays away is dialed less and less often.
const NON_VOTER_BACKOFF: Backoff = Backoff::from_millis(90, 1_000).growing_by_half();

/// Keeps a heartbeat stream to `peer` open until `stop` is cancelled.
pub fn spawn_dialer(handles: MeshHandles, peer: NodeId, address: String, stop: CancellationToken) {
    tokio::spawn(async move {
        let mut dialer = Dialer { handles, peer, address, reported: None, is_answered: false };
        tokio::select! {
            () = stop.cancelled() => {}
            () = dialer.run() => {}
        }
    });
}

struct Dialer {
    handles: MeshHandles,
    peer: NodeId,
    address: String,
    /// The state that was last reported to the agent.
    reported: Option<Link>,
    /// A heartbeat was answered on the current stream.
    is_answered: bool,
}

impl Dialer {
    async fn run(&mut self) {
        let mut backoff = BACKOFF;
        let mut non_voter_backoff = NON_VOTER_BACKOFF;
        loop {
            self.is_answered = false;
            let link = match self.connect().await {
                Ok(channel) => match self.exchange_heartbeats(channel).await {
                    Ok(()) => Link::Down { why: "the stream ended".to_owned() },
                    Err(status) => self.take_refusal(&status),
                },
                Err(link) => link,
            };
            if let Some(observer) = &self.handles.observer {
                observer.heartbeat_failed(self.peer);
            }
            if !self.report(link).await {
                return;
            }
            // A stream that worked is opened again immediately: if the connection is refused, the planner learns at
            // once that the process has ended. A node that accepts connections but answers no heartbeat gets a pause.
            if self.is_answered {
                backoff = BACKOFF;
                non_voter_backoff = NON_VOTER_BACKOFF;
            } else {
                // Only the heartbeats to a non-voter are spaced.
                let spacing = self.spacing();
                let backoff = if spacing.is_zero() { &mut backoff } else { &mut non_voter_backoff };
                tokio::time::sleep(backoff.next_pause().max(spacing)).await;
            }
        }
    }

    fn spacing(&self) -> Duration {
        self.handles.outgoing.with(|outgoing| outgoing.spacing_to(self.peer))
    }

    /// Notes a cluster that has replaced this one, and returns why the stream has ended.
    fn take_refusal(&self, status: &tonic::Status) -> Link {
        let successor = status.metadata().get(SUCCESSOR_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let Some(system_id) = successor.map(SystemId::new) else {
            let why = describe(status);
            let is_removed = status.metadata().contains_key(REMOVED_HEADER);
            return if is_removed { Link::Removed { why } } else { Link::Down { why } };
        };

        self.handles.note_recovered(system_id, &self.address);
        Link::Down { why: format!("its server belongs to the recovered cluster {system_id}") }
    }

    /// Reports the state of the stream to the agent if it has changed. Returns false if the agent has ended.
    async fn report(&mut self, link: Link) -> bool {
        if self.reported.as_ref() == Some(&link) {
            return true;
        }
        self.reported = Some(link.clone());
        self.handles.events.send(MeshEvent::Link { to: self.peer, link }).await.is_ok()
    }

    async fn connect(&self) -> Result<Channel, Link> {
        self.handles.machine.dialer.connect(&self.address, &Tuning::PEER).await.map_err(|error| match error {
            DialError::Refused(_) => Link::Refused,
            DialError::Address(_) | DialError::Failed { .. } => Link::Down { why: error.to_string() },
        })
    }

    /// Sends and receives until the stream breaks.
    async fn exchange_heartbeats(&mut self, channel: Channel) -> Result<(), tonic::Status> {
        let (outbound, queued) = mpsc::channel(MESSAGES_QUEUED_MAX);
        let mut schedule = HeartbeatSchedule::new(&self.handles, self.peer);
        let mut exchange = Exchange::new(self.handles.clone(), self.peer, outbound, true);
        // The first heartbeat is sent with the request, because the other node answers only after it has received a heartbeat.
        exchange.send_heartbeat(&schedule.take());
        let mut request = tonic::Request::new(ReceiverStream::new(queued).map_while(Result::ok));
        if let Ok(address) = self.address.parse() {
            request.metadata_mut().insert(ADDRESS_HEADER, address);
        }
        if let Ok(address) = self.handles.address.parse() {
            request.metadata_mut().insert(SENDER_HEADER, address);
        }
        let mut client = MeshClient::new(channel);
        let mut inbound = client.beats(request).await?.into_inner();
        loop {
            tokio::select! {
                due = schedule.next() => {
                    let Some(heartbeat) = due else { return Ok(()) };
                    exchange.send_heartbeat(&heartbeat);
                }
                message = inbound.message() => {
                    let Some(message) = message? else { return Ok(()) };
                    let replied = match &message.kind {
                        Some(Kind::Reply(reply)) => Some(reply.waiting_for.clone()),
                        Some(Kind::Beat(_)) | None => None,
                    };
                    exchange.receive(message).await?;
                    if let Some(waiting_for) = replied {
                        self.is_answered = true;
                        self.handles.last_replies.record(self.peer, waiting_for, self.spacing());
                        // The link is up only now, because a node that rejects the heartbeats ends the stream with an error.
                        if !self.report(Link::Up).await {
                            return Ok(());
                        }
                    }
                }
            }
        }
    }
}
