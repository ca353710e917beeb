//! The gRPC service `understudy.internal.v1.Seeding`. It refuses nodes that cannot use the data of this node; the
//! [`SeedSender`] does the rest.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use understudy_api::internal;
use understudy_api::internal::seeding_server::{Seeding, SeedingServer};
use understudy_net::peer_identity::PeerIdentity;
use understudy_net::stream_limit::StreamLimit;
use understudy_types::{ClusterVersion, NodeId, SystemId};
use understudy_wal::segment::FORMAT_VERSION;

use super::source::{OUTBOUND_MESSAGES_MAX, SeedSender};
use crate::checkpoint::DataSource;

/// The time limit for the first message, which is small and comes with the request.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Implemented by the node.
pub trait SeedHooks: Send + Sync + 'static {
    /// The data of this node; `None` if it has none for others, for example while it is being seeded itself.
    fn data_source(&self) -> Option<DataSource>;

    fn is_member(&self, node: NodeId) -> bool;

    /// Whether `node` is a non-voter. Such seeds have a limit of their own, so that they never keep a voter waiting.
    fn is_non_voter(&self, _node: NodeId) -> bool {
        false
    }
}

pub struct SeedingService<H> {
    hooks: Arc<H>,
    seed_sender: Arc<SeedSender>,
    slots: StreamLimit,
    stop: CancellationToken,
}

impl<H: SeedHooks> SeedingService<H> {
    /// `stop` ends all streams.
    pub fn new(hooks: Arc<H>, seed_sender: Arc<SeedSender>, slots: StreamLimit, stop: CancellationToken) -> Self {
        Self { hooks, seed_sender, slots, stop }
    }

    pub fn into_server(self) -> SeedingServer<Self> {
        SeedingServer::new(self)
    }

    async fn read_start(&self, inbound: &mut Streaming<internal::FromSeeded>) -> Result<internal::SeedStart, Status> {
        let first = tokio::select! {
            first = tokio::time::timeout(START_TIMEOUT, inbound.message()) => first,
            () = self.stop.cancelled() => return Err(Status::unavailable("the source is shutting down")),
        };
        let late =
            |_| Status::deadline_exceeded(format!("no SeedStart message within {} ms", START_TIMEOUT.as_millis()));
        let Some(internal::from_seeded::Message::Start(start)) = first.map_err(late)??.and_then(|first| first.message)
        else {
            return Err(Status::invalid_argument("expected SeedStart"));
        };
        Ok(start)
    }
}

#[tonic::async_trait]
impl<H: SeedHooks> Seeding for SeedingService<H> {
    type SeedStream = ReceiverStream<Result<internal::FromSeeder, Status>>;

    async fn seed(
        &self,
        request: Request<Streaming<internal::FromSeeded>>,
    ) -> Result<Response<Self::SeedStream>, Status> {
        let (peer_identity, mut inbound) = (PeerIdentity::of(&request)?, request.into_inner());
        let start = self.read_start(&mut inbound).await?;
        let node = NodeId::new(start.node_id);
        if !self.hooks.is_member(node) {
            return Err(Status::failed_precondition(format!(
                "node {node} is not in the member list of the source; if this lasts, it was replaced or removed"
            )));
        }
        peer_identity.check(node)?;
        let Some(source) = self.hooks.data_source() else {
            return Err(Status::unavailable("the source has no data yet that it could send"));
        };
        check_start(&source, &start)?;
        let (outbound, messages) = mpsc::channel(OUTBOUND_MESSAGES_MAX);
        let seed_sender = Arc::clone(&self.seed_sender);
        tokio::spawn(seed_sender.run(
            source,
            start,
            inbound,
            outbound,
            (!self.hooks.is_non_voter(node)).then(|| self.slots.clone()),
            self.stop.clone(),
        ));
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

/// Checks that the node can use the data of `source`.
fn check_start(source: &DataSource, start: &internal::SeedStart) -> Result<(), Status> {
    let wal = source.engine.wal();
    let (theirs, ours) = (SystemId::new(start.system_id), wal.system_id());
    if theirs != ours {
        return Err(Status::failed_precondition(format!(
            "the node has the data directory of another cluster: it belongs to cluster {theirs}, the source to {ours}"
        )));
    }
    let (theirs, ours) = (start.wal_format_version, FORMAT_VERSION);
    if theirs != ours {
        return Err(Status::failed_precondition(format!(
            "the node's WAL format is version {theirs}, the source's is version {ours}: run the same release on both"
        )));
    }
    let release = ClusterVersion::new(start.newest_version).check_peer(|| "the node".to_owned());
    release.map_err(|old| Status::failed_precondition(old.to_string()))?;
    let (theirs, ours) = (start.segment_size, wal.segment_size().get());
    if theirs != ours {
        return Err(Status::failed_precondition(format!(
            "the node's WAL segments have {theirs} bytes, the source's {ours}: all nodes need the same segment size"
        )));
    }
    if start.node_id == source.node.get() {
        return Err(Status::failed_precondition(format!("node {} requested a seed from itself", source.node)));
    }
    Ok(())
}
