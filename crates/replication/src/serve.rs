//! The gRPC service that accepts standbys and starts a walsender for each stream.
//!
//! `Stream` reads the standby's `Start`, gets the served WAL from the hooks, checks the handshake with
//! [`WalSender::start`], and starts a task for the rest of the stream (`walsender.rs`).
//!
//! A node serves at most `max_wal_senders` streams and seeds at a time ([`StreamLimit`]). If a standby connects again,
//! the new stream replaces the old one, because the upstream may not have noticed yet that the old connection is
//! broken.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Request, Response, Status, Streaming};
use understudy_api::error::RpcError;
use understudy_api::internal;
use understudy_api::internal::replication_server::ReplicationServer;
use understudy_net::listen::Remote;
use understudy_net::peer_identity::PeerIdentity;
use understudy_net::stream_limit::{StreamLimit, StreamPermit};
use understudy_rules::settings::Settings;
use understudy_types::{Lsn, NodeId, TimelineHistory, WatchExt, WatchReceiverExt};
use understudy_wal::Decoder;

use crate::MESSAGE_BYTES_MAX;
use crate::error::Refusal;
use crate::hooks::{Source, StandbyInfo, UpstreamHooks};
use crate::message::{FromStandby, Start};
use crate::sender::{Upstream, WalSender};
use crate::walsender::{Registration, WalSenderTask};

/// Messages that wait for the connection, per stream. A slow standby needs only these and the buffers of HTTP/2.
const OUTBOUND_MESSAGES_MAX: usize = 4;
/// The time limit for the first message. It does not depend on `wal_sender_timeout`, which may be very long or
/// disabled, because any client can open a stream. The message is small and comes with the request, so distance does not matter.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a standby may wait here for a timeline to be served, before it is told why it gets no stream. It asks again, so a slow
/// promotion only costs another attempt.
const SERVING_WAIT: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SenderSettings {
    /// `wal_sender_timeout`: the connection is closed after this time without progress of the standby. Zero disables
    /// the timeout.
    pub timeout_ms: u64,
    /// `max_wal_senders`.
    pub senders_max: usize,
}

impl From<&Settings> for SenderSettings {
    fn from(settings: &Settings) -> Self {
        let senders_max = usize::try_from(settings.max_wal_senders).unwrap_or(usize::MAX);
        Self { timeout_ms: settings.wal_sender_timeout_ms, senders_max }
    }
}

impl Default for SenderSettings {
    fn default() -> Self {
        Self::from(&Settings::default())
    }
}

/// Implements `understudy.internal.v1.Replication`.
#[derive(Debug)]
pub struct ReplicationService<H> {
    hooks: Arc<H>,
    /// Each stream keeps the settings that were valid at its start.
    settings: watch::Receiver<SenderSettings>,
    slots: StreamLimit,
    /// The current stream of each standby.
    streams: Mutex<BTreeMap<NodeId, StreamHandle>>,
    stop: CancellationToken,
}

#[derive(Debug, Clone)]
struct StreamHandle {
    /// Cancelled to end the stream, because the standby has connected again.
    replaced: CancellationToken,
    /// Cancelled when the stream has ended.
    ended: CancellationToken,
}

/// Held by the task of a stream while it runs.
#[derive(Debug)]
pub(crate) struct SenderPermit {
    /// Cancelled when the standby has connected again.
    pub(crate) replaced: CancellationToken,
    /// `None` for a non-voter.
    _slot: Option<StreamPermit>,
    _ended: DropGuard,
}

impl<H: UpstreamHooks> ReplicationService<H> {
    /// `stop` ends all streams.
    pub fn new(
        hooks: Arc<H>,
        settings: watch::Receiver<SenderSettings>,
        slots: StreamLimit,
        stop: CancellationToken,
    ) -> Self {
        Self { hooks, settings, slots, streams: Mutex::default(), stop }
    }

    fn settings(&self) -> SenderSettings {
        self.settings.get()
    }

    /// The tonic server, with message limits that are large enough for WAL.
    pub fn into_server(self) -> ReplicationServer<Self> {
        ReplicationServer::new(self)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    async fn read_start(&self, inbound: &mut Streaming<internal::FromStandby>) -> Result<Start, Status> {
        let first = tokio::select! {
            first = tokio::time::timeout(START_TIMEOUT, inbound.message()) => first,
            () = self.stop.cancelled() => return Err(Status::unavailable("the upstream is shutting down")),
        };
        let late = |_| Status::deadline_exceeded(format!("no Start message within {} ms", START_TIMEOUT.as_millis()));
        let Some(first) = first.map_err(late)?? else {
            return Err(Status::invalid_argument("the standby ended the stream before it sent Start"));
        };
        match FromStandby::try_from(first) {
            Ok(FromStandby::Start(start)) => Ok(start),
            Ok(FromStandby::Ack(_)) => Err(Status::invalid_argument("the standby sent Ack before Start")),
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    /// Ends the previous stream of `node`, if there is one, and takes a walsender slot for the new stream.
    async fn admit(&self, node: NodeId) -> Result<SenderPermit, Status> {
        let (replaced, ended) = (CancellationToken::new(), CancellationToken::new());
        let handle = StreamHandle { replaced: replaced.clone(), ended: ended.clone() };
        let ended = ended.drop_guard();
        let previous = self.lock_streams().insert(node, handle);
        if let Some(previous) = previous {
            previous.replaced.cancel();
            previous.ended.cancelled().await;
        }
        let slot = if self.hooks.is_non_voter(node) { None } else { Some(self.slots.take()?) };
        Ok(SenderPermit { replaced, _slot: slot, _ended: ended })
    }

    fn lock_streams(&self) -> MutexGuard<'_, BTreeMap<NodeId, StreamHandle>> {
        let mut streams = self.streams.lock();
        streams.retain(|_, handle| !handle.ended.is_cancelled());
        streams
    }

    /// Standbys learn of a promotion before the winner has opened its timeline. A refusal would make them pause, while the first
    /// commits wait for them.
    async fn wait_until_serving(&self) {
        let mut begins = self.hooks.serving_begins();
        let serving = tokio::time::timeout(SERVING_WAIT, begins.wait_for(|()| self.hooks.serving().is_some()));
        self.stop.run_until_cancelled(serving).await;
    }

    /// The WAL and the history to stream, with the token that ends the stream.
    fn served_wal(&self, start: &Start) -> Result<(Source, TimelineHistory, CancellationToken), Status> {
        let no_source = || Status::unavailable("the upstream is starting, stopping or being seeded");
        let source = self.hooks.source().ok_or_else(no_source)?;
        if start.fetch.is_some() {
            return Ok((source, self.hooks.history(), CancellationToken::new()));
        }
        let serving = self
            .hooks
            .serving()
            .ok_or_else(|| Status::unavailable("the upstream is still starting, or its timeline has ended"))?;
        Ok((source, serving.history, serving.ended))
    }
}

/// The header that marks [`not_a_member`].
const NOT_A_MEMBER_HEADER: &str = "understudy-not-a-member";

pub(crate) fn not_a_member(node: NodeId) -> Status {
    let mut refusal = Status::failed_precondition(format!(
        "node {node} is not in the member list of the upstream; if this lasts, it was replaced or removed"
    ));
    refusal.metadata_mut().insert(NOT_A_MEMBER_HEADER, node.get().into());
    refusal
}

pub(crate) fn is_not_a_member(refusal: &Status) -> bool {
    refusal.metadata().contains_key(NOT_A_MEMBER_HEADER)
}

#[tonic::async_trait]
impl<H: UpstreamHooks> internal::replication_server::Replication for ReplicationService<H> {
    type StreamStream = ReceiverStream<Result<internal::FromUpstream, Status>>;

    async fn stream(
        &self,
        request: Request<Streaming<internal::FromStandby>>,
    ) -> Result<Response<Self::StreamStream>, Status> {
        let address = Remote::of(request.extensions()).map(|remote| remote.address);
        let peer_identity = PeerIdentity::of(&request)?;
        let mut inbound = request.into_inner();
        let start = self.read_start(&mut inbound).await?;
        if start.fetch.is_none() {
            self.wait_until_serving().await;
        }
        // This comes before the check of the members, because a node that has just started does not know them yet.
        let (source, history, ended) = self.served_wal(&start)?;
        if !self.hooks.is_member(start.node) {
            return Err(not_a_member(start.node));
        }
        peer_identity.check(start.node)?;
        if self.hooks.has_rival(start.node, start.incarnation) {
            return Err(Status::unavailable(format!("another process runs as {}", self.hooks.name_of(start.node))));
        }
        let served = history.latest();

        let (mut appended, mut safe) = (source.wal.appended(), source.safe.clone());
        let upstream = Upstream {
            system_id: source.system_id,
            format: source.format,
            node: source.node,
            first: source.wal.first(),
            end: end_for(&source, &history, &start, appended.get_and_update()),
            safe: safe.get_and_update(),
            sealed: self.hooks.sealed_for(),
            history,
        };
        let sender = WalSender::start(&upstream, &start, self.settings().timeout_ms, 0).map_err(|refusal| {
            tracing::warn!(standby = self.hooks.name_of(start.node), address = address.map(tracing::field::display), %refusal, "refused a standby");
            status_of(&refusal)
        })?;
        let admission = self.admit(start.node).await?;
        // Acknowledgements count only on the served timeline. A standby on an ancestor timeline receives the rest of
        // that timeline, then connects again and is registered.
        let registration = match start.fetch {
            None if start.timeline == served => Some(self.register(&start, address)?),
            None | Some(_) => None,
        };
        let (outbound, messages) = mpsc::channel(OUTBOUND_MESSAGES_MAX);
        let walsender = WalSenderTask {
            sender,
            standby: start.node,
            reader: Some(source.wal.reader(start.start_lsn)),
            first_record: Some(Decoder::new(source.system_id, source.format.segment_size, &source.wal.history())),
            registration,
            is_fetch: start.fetch.is_some(),
            hooks: Arc::clone(&self.hooks),
            wal: source.wal.clone(),
            appended,
            safe,
            admission,
            ended,
            stop: self.stop.clone(),
        };
        tokio::spawn(walsender.run(inbound, outbound));
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

impl<H: UpstreamHooks> ReplicationService<H> {
    fn register(&self, start: &Start, address: Option<std::net::SocketAddr>) -> Result<Registration<H>, Status> {
        let &Start { node, incarnation, damage_epoch, timeline, .. } = start;
        let info = StandbyInfo { node, incarnation, damage_epoch, timeline, address };
        let connection = self.hooks.connected(info).ok_or_else(|| {
            Status::failed_precondition(format!(
                "the upstream has just stopped serving timeline {timeline}: follow the current primary"
            ))
        })?;
        Ok(Registration::new(Arc::clone(&self.hooks), connection, info))
    }
}

/// The status for a refused standby. Removed WAL has its own error reason, so that the standby can ask for a seed.
fn status_of(refusal: &Refusal) -> Status {
    match refusal {
        Refusal::Removed { start_lsn, first, segment } => {
            RpcError::wal_removed(refusal.to_string(), segment, *start_lsn, *first).into()
        }
        Refusal::SystemId { .. }
        | Refusal::FormatVersion { .. }
        | Refusal::SegmentSize { .. }
        | Refusal::Itself { .. }
        | Refusal::UnknownTimeline { .. }
        | Refusal::PastFork { .. }
        | Refusal::PastEnd { .. }
        | Refusal::BeforeLog { .. }
        | Refusal::NotSealed { .. }
        | Refusal::FetchBackwards { .. }
        | Refusal::FetchPastEnd { .. } => Status::failed_precondition(refusal.to_string()),
    }
}

/// The end of the WAL for this stream. A sealed node offers only the WAL that lies on the cluster's history.
fn end_for(source: &Source, history: &TimelineHistory, start: &Start, appended: Lsn) -> Lsn {
    match start.fetch {
        Some(_) => history.position(source.wal.end()),
        None => appended,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_stranger_is_recognized_by_its_header() {
        let refusal = not_a_member(NodeId::new(7));
        let reworded = Status::with_metadata(refusal.code(), "other words", refusal.metadata().clone());

        assert!(is_not_a_member(&reworded));
        assert!(!is_not_a_member(&Status::failed_precondition("other words")));
    }
}
