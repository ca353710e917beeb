//! The `Mesh` service: accepts the heartbeat streams of other nodes and returns the identity of this node.

use std::pin::Pin;
use std::time::Duration;

use futures::Stream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};
use understudy_api::internal::mesh_message::Kind;
use understudy_api::internal::mesh_server::Mesh;
use understudy_api::internal::{Beat, IdentifyRequest, IdentifyResponse, MeshMessage};
use understudy_net::member_channel::wrong_node;
use understudy_net::peer_identity::PeerIdentity;
use understudy_types::text::KEEP_OLD_DIRECTORY;
use understudy_types::{NodeId, SystemId, WatchExt, command_for};

use super::exchange::{Exchange, MESSAGES_QUEUED_MAX};
use super::foreign::{ADDRESS_HEADER, SENDER_HEADER};
use super::schedule::HeartbeatSchedule;
use super::{MeshEvent, MeshHandles, REMOVED_HEADER, RemovedNodes, SUCCESSOR_HEADER};

/// A stream is closed if its first heartbeat, which identifies the peer, does not arrive within this time. The heartbeat is small and
/// follows the request at once, so distance does not matter.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the current identity of this node.
pub type Identify = Box<dyn Fn() -> IdentifyResponse + Send + Sync>;

pub struct MeshService {
    handles: MeshHandles,
    identify: Identify,
    stop: CancellationToken,
}

impl MeshService {
    /// Cancelling `stop` ends all streams.
    pub fn new(handles: MeshHandles, identify: Identify, stop: CancellationToken) -> Self {
        Self { handles, identify, stop }
    }
}

fn check_not_removed(removed: &RemovedNodes, heartbeat: &Beat) -> Result<(), Status> {
    let from = NodeId::new(heartbeat.node_id);
    let is_of_predecessor = ![0, removed.cluster.get()].contains(&heartbeat.system_id);
    if !removed.nodes.contains(&from) || (is_of_predecessor && removed.is_copy) {
        return Ok(());
    }

    let mut refusal = Status::failed_precondition(format!(
        "node {from} was removed from the cluster, or replaced: stop it, and use it again only with a new data directory; \
         {KEEP_OLD_DIRECTORY}"
    ));
    refusal.metadata_mut().insert(REMOVED_HEADER, from.get().into());
    if is_of_predecessor {
        refusal.metadata_mut().insert(SUCCESSOR_HEADER, removed.cluster.get().into());
    }
    Err(refusal)
}

fn check(handles: &MeshHandles, name: &str, heartbeat: &Beat) -> Result<(), Status> {
    let voter_state = handles.voter_state.get();
    let me = handles.me.node_id;
    handles.removed.with(|removed| check_not_removed(removed, heartbeat))?;
    if heartbeat.target_node_id != me.get() {
        // A node that belongs to a cluster has lost nothing, and must not be replaced.
        if voter_state.system_id != SystemId::default() {
            return Err(wrong_node(NodeId::new(heartbeat.target_node_id), me, name));
        }
        return Err(Status::failed_precondition(format!(
            "expected node {:016x} at this address, found node {me}: the data directory was lost or moved; if it was lost, \
             run: {}",
            heartbeat.target_node_id,
            command_for(SystemId::new(heartbeat.system_id), format!("members replace {name}"))
        )));
    }
    let system_id = voter_state.system_id.get();
    if heartbeat.system_id != 0 && system_id != 0 && heartbeat.system_id != system_id {
        return Err(Status::failed_precondition(format!(
            "the heartbeat comes from cluster {:016x}, but this node belongs to cluster {system_id:016x}",
            heartbeat.system_id
        )));
    }
    Ok(())
}

/// Receives the first heartbeat, which identifies the peer.
async fn receive_first_heartbeat(inbound: &mut Streaming<MeshMessage>) -> Result<Beat, Status> {
    let late = |_| {
        Status::deadline_exceeded(format!("no heartbeat arrived within {} ms", FIRST_HEARTBEAT_TIMEOUT.as_millis()))
    };
    let first = tokio::time::timeout(FIRST_HEARTBEAT_TIMEOUT, inbound.message()).await.map_err(late)??;
    match first.and_then(|message| message.kind) {
        Some(Kind::Beat(heartbeat)) => Ok(heartbeat),
        Some(Kind::Reply(_)) | None => {
            Err(Status::invalid_argument("the first message of the stream is not a heartbeat"))
        }
    }
}

type Outbound = mpsc::Sender<Result<MeshMessage, Status>>;

/// Serves one stream until it ends. `is_stray` means that the sender has dialed another address than this node advertises.
async fn serve(
    handles: MeshHandles,
    name: String,
    is_stray: bool,
    sender_address: String,
    peer_identity: PeerIdentity,
    mut inbound: Streaming<MeshMessage>,
    outbound: Outbound,
) {
    let served = async {
        let heartbeat = receive_first_heartbeat(&mut inbound).await?;
        let from = NodeId::new(heartbeat.node_id);
        // A cluster may have added this node, which does not know that until the Raft log arrives.
        let is_unbound = handles.voter_state.with(|voter| voter.system_id == SystemId::default());
        if !is_stray && (is_unbound || heartbeat.target_node_id != handles.me.node_id.get()) {
            handles.foreign_heartbeats.record(SystemId::new(heartbeat.system_id), &sender_address);
        }
        peer_identity.check(from)?;
        check(&handles, &name, &heartbeat)?;
        let gone = |_| Status::unavailable("this node is stopping");
        handles.events.send(MeshEvent::Opened { from }).await.map_err(gone)?;
        let exchanged = exchange_with(from, heartbeat, &handles, &name, &peer_identity, &mut inbound, &outbound).await;
        handles.events.send(MeshEvent::Closed { from }).await.map_err(gone)?;
        exchanged
    };
    if let Err(status) = served.await
        && outbound.send(Err(status)).await.is_err()
    {
        tracing::debug!("the peer has closed the stream");
    }
}

async fn exchange_with(
    peer: NodeId,
    first: Beat,
    handles: &MeshHandles,
    name: &str,
    peer_identity: &PeerIdentity,
    inbound: &mut Streaming<MeshMessage>,
    outbound: &Outbound,
) -> Result<(), Status> {
    let mut exchange = Exchange::new(handles.clone(), peer, outbound.clone(), false);
    let mut schedule = HeartbeatSchedule::new(handles, peer);
    exchange.receive(MeshMessage { kind: Some(Kind::Beat(first)) }).await?;
    loop {
        tokio::select! {
            due = schedule.next() => {
                let Some(now) = due else { return Ok(()) };
                if !handles.last_replies.is_recent(peer) {
                    exchange.send_heartbeat(&now);
                }
            }
            message = inbound.message() => {
                let Some(message) = message? else { return Ok(()) };
                // This node may have learned the name of the peer since the last message.
                peer_identity.check(peer)?;
                if let Some(Kind::Beat(heartbeat)) = &message.kind {
                    check(handles, name, heartbeat)?;
                }
                exchange.receive(message).await?;
            }
        }
    }
}

#[understudy_macros::grpc_service]
impl Mesh for MeshService {
    type BeatsStream = Pin<Box<dyn Stream<Item = Result<MeshMessage, Status>> + Send>>;

    async fn beats(&self, request: Request<Streaming<MeshMessage>>) -> Result<Response<Self::BeatsStream>, Status> {
        let peer_identity = PeerIdentity::of(&request)?;
        let IdentifyResponse { name, address, .. } = (self.identify)();
        let is_stray =
            request.metadata().get(ADDRESS_HEADER).is_some_and(|dialed| dialed.as_bytes() != address.as_bytes());
        let sender_address = request.metadata().get(SENDER_HEADER).and_then(|address| address.to_str().ok());
        let sender_address = sender_address.unwrap_or_default().to_owned();
        let (outbound, queued) = mpsc::channel(MESSAGES_QUEUED_MAX);
        let (handles, stop, inbound) = (self.handles.clone(), self.stop.clone(), request.into_inner());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = serve(handles, name, is_stray, sender_address, peer_identity, inbound, outbound) => {}
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(queued))))
    }

    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<IdentifyResponse>, Status> {
        let peer_identity = PeerIdentity::of(&request)?;
        let IdentifyRequest { greeting, .. } = request.into_inner();
        let identity = (self.identify)();
        let greeting = greeting.filter(|greeting| peer_identity.check(NodeId::new(greeting.node_id)).is_ok());
        let greeting = greeting.and_then(|greeting| self.handles.peer_filter.answer(&greeting));
        Ok(Response::new(IdentifyResponse { greeting, ..identity }))
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::health::observation::NodeReport;
    use understudy_types::ClusterVersion;

    use super::super::exchange::tests::{handles, heartbeat, open_filter, voter_state};
    use super::*;

    async fn serving(handles: MeshHandles) -> String {
        let service = MeshService::new(handles, Box::new(IdentifyResponse::default), CancellationToken::new());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let server = tonic::transport::Server::builder()
            .add_service(understudy_api::internal::mesh_server::MeshServer::new(service))
            .serve_with_incoming(incoming);
        tokio::spawn(server);
        address
    }

    #[tokio::test]
    async fn a_stream_without_a_first_heartbeat_is_closed() {
        let address = serving(handles(voter_state(2)).0).await;
        let mut client = understudy_api::internal::mesh_client::MeshClient::connect(format!("http://{address}"))
            .await
            .expect("connected");
        let (silent, messages) = mpsc::channel(1);
        let mut replies = client.beats(ReceiverStream::new(messages)).await.expect("a stream").into_inner();
        let status =
            tokio::time::timeout(FIRST_HEARTBEAT_TIMEOUT * 2, replies.message()).await.expect("the stream ended");
        assert_eq!(status.expect_err("no reply").code(), tonic::Code::DeadlineExceeded);
        drop(silent);
    }

    #[tokio::test]
    async fn two_nodes_exchange_heartbeats_if_only_one_can_connect() {
        let (one, mut received_by_one) = handles(voter_state(2));
        let (mut two, mut received_by_two) = handles(voter_state(2));
        two.me.node_id = NodeId::new(2);
        two.peer_filter = open_filter(two.me);
        let outgoing = |round| super::super::OutgoingHeartbeat {
            round,
            confirm_timeline: understudy_types::TimelineId::new(2),
            voters_version: 4,
            report_seq: 1,
            report: Some(std::sync::Arc::new(NodeReport {
                newest_version: ClusterVersion::NEWEST,
                ..NodeReport::default()
            })),
            ..Default::default()
        };
        let (sent_by_one, sent_by_two) =
            (tokio::sync::watch::Sender::new(outgoing(1)), tokio::sync::watch::Sender::new(outgoing(1)));
        let one = MeshHandles { outgoing: sent_by_one.subscribe(), ..one };
        let two = MeshHandles { outgoing: sent_by_two.subscribe(), ..two };
        let address = serving(two).await;
        super::super::spawn_dialer(one, NodeId::new(2), address, CancellationToken::new());

        let reported = async |events: &mut mpsc::Receiver<MeshEvent>, by: u64| {
            loop {
                if let MeshEvent::Report { from, .. } = events.recv().await.expect("an event") {
                    assert_eq!(from, NodeId::new(by));
                    return;
                }
            }
        };
        reported(&mut received_by_two.events, 1).await;
        sent_by_two.send_modify(|outgoing| outgoing.round = 2);
        reported(&mut received_by_one.events, 2).await;
        let confirmed = received_by_two.answers.recv().await.expect("an answer");
        assert!(confirmed.confirmed && confirmed.from == NodeId::new(1), "{confirmed:?}");
        let confirmed = received_by_one.answers.recv().await.expect("an answer");
        assert!(confirmed.confirmed && confirmed.from == NodeId::new(2), "{confirmed:?}");
    }

    #[test]
    fn a_heartbeat_for_another_node_or_cluster_is_refused() {
        let (handles, _received) = handles(voter_state(2));
        assert!(check(&handles, "c", &heartbeat(2, 4)).is_ok());
        let moved = Beat { target_node_id: 7, ..heartbeat(2, 4) };
        let refusal = check(&handles, "c", &moved).expect_err("refused");
        assert!(refusal.message().contains("0000000000000007"), "{refusal}");
        assert!(!refusal.message().contains("replace"), "this member has its data: {refusal}");
        let foreign = Beat { system_id: 6, ..heartbeat(2, 4) };
        assert!(check(&handles, "c", &foreign).is_err());
        let unbound = Beat { system_id: 0, ..heartbeat(2, 4) };
        assert!(check(&handles, "c", &unbound).is_ok(), "a new node belongs to no cluster yet");
        handles.removed.send_replace(RemovedNodes { nodes: [NodeId::new(2)].into(), ..RemovedNodes::default() });
        check(&handles, "c", &heartbeat(2, 4)).expect_err("refused");
    }

    #[test]
    fn only_a_recovered_cluster_that_is_no_copy_fences_the_sender() {
        let fences = |cluster, is_copy| {
            let removed = RemovedNodes { nodes: [NodeId::new(2)].into(), cluster: SystemId::new(cluster), is_copy };
            let refusal = check_not_removed(&removed, &Beat { system_id: 5, ..heartbeat(2, 4) }).err();
            refusal.map(|refusal| refusal.metadata().contains_key(SUCCESSOR_HEADER))
        };
        assert_eq!(fences(6, false), Some(true));
        assert_eq!(fences(6, true), None);
        assert_eq!(fences(5, false), Some(false));
        assert_eq!(fences(5, true), Some(false), "a copy removes its own members");
    }

    #[test]
    fn an_empty_node_answers_a_heartbeat_for_its_predecessor_with_the_command_that_replaces_it() {
        let (handles, _received) = handles(Default::default());
        let refusal = check(&handles, "c", &Beat { target_node_id: 7, ..heartbeat(2, 4) }).expect_err("refused");
        assert!(refusal.message().contains("understudy members replace c --"), "the command is missing: {refusal}");
    }

    #[tokio::test]
    async fn a_heartbeat_for_another_node_shows_its_cluster_unless_it_is_meant_for_another_address() {
        let (handles, _received) = handles(Default::default());
        let url = format!("http://{}", serving(handles.clone()).await);
        let mut client = understudy_api::internal::mesh_client::MeshClient::connect(url).await.expect("connected");
        for (dialed, cluster) in [(Some("elsewhere:1"), 0), (None, 5)] {
            let kind = Some(Kind::Beat(Beat { target_node_id: 7, ..heartbeat(2, 4) }));
            let mut request = Request::new(tokio_stream::once(MeshMessage { kind }));
            if let Some(dialed) = dialed {
                request.metadata_mut().insert(ADDRESS_HEADER, dialed.parse().expect("ASCII"));
            }
            client.beats(request).await.expect("a stream").into_inner().message().await.expect_err("refused");
            assert_eq!(handles.foreign_heartbeats.cluster(), SystemId::new(cluster));
        }
    }
}
