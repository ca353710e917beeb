//! Lets a client that reaches only this node call every member. The client names the member in [`MEMBER_HEADER`].
//!
//! | call | what this node does |
//! |---|---|
//! | of applications | serves it; if the named member is the primary, it forwards as for any other client |
//! | `Access`, health and reflection | serves it, so no password is passed on |
//! | any other | streams it to the peer port of the member, without decoding or repeating it |
//!
//! Some calls go to the [`primary`] even if they name no member.
//!
//! The member checks the caller and counts the request against its budget, as if the client had connected there (INV-ACCESS).

mod answer;
mod primary;
mod receiver;

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use http::{HeaderMap, Request, Response};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tower::Service;
use understudy_api::error::RpcError;
use understudy_api::forwarding::{MEMBER_HEADER, NO_FORWARD_HEADER, THE_PRIMARY};
use understudy_api::internal::Forwarder;
use understudy_front::admission::Entry;
use understudy_front::call::unknown_caller_error;
use understudy_front::methods::Method;
use understudy_member::view::NodeView;
use understudy_net::dial::{CONNECTION_WINDOW_BYTES, describe};
use understudy_net::member_channel::is_turned_away;
use understudy_net::{DialError, Dialer, MemberChannel};
use understudy_rules::access::{Caller, Need};
use understudy_rules::state::Member;
use understudy_types::text::causes;
use understudy_types::{NodeId, WatchExt};

use self::answer::Answer;
pub use self::primary::PrimaryRelay;
pub use self::receiver::RelayPort;
use super::link::TUNING;
use super::peer::credentials_to_wire;

const OPERATION: &str = "a call for another member";
/// Precedes the path on the peer port. An older server must not take the call for one that a member makes in its own name.
pub const RELAY_PREFIX: &str = "/understudy.internal.v1.Relay";
/// The number of calls that a node relays at the same time.
const CALLS_MAX: usize = 128;
/// Clients that do not read can never fill the window of a connection, so they delay no other call.
const WINDOW_BYTES: u32 = CONNECTION_WINDOW_BYTES / CALLS_MAX as u32;

#[derive(Debug, PartialEq, Eq)]
enum Route {
    Serve,
    /// Serve it, with forwarding to the primary.
    Forward,
    Relay(NodeId),
    Refuse(&'static str),
}

/// A call that can be relayed is never served by another node than the named one: it may be the order to stop.
fn route(view: &NodeView, wanted: &str, method: &Method) -> Route {
    let primary = view.primary().map(|(id, ..)| id);
    let target = match wanted {
        THE_PRIMARY => primary.filter(|_| view.forwards()).or(Some(view.me)),
        name => name.parse().ok().and_then(|name| view.cluster.member_named(&name)),
    };

    match (target, method.is_relayed) {
        (Some(id), _) if id == view.me => Route::Serve,
        (Some(_), false) if target == primary => Route::Forward,
        (_, false) => Route::Serve,
        (_, true) if !view.forwards() => Route::Refuse("only a member with forward_to_primary=on relays calls"),
        (Some(id), true) => Route::Relay(id),
        (None, true) => Route::Refuse("it knows no member of that name"),
    }
}

pub struct Relay {
    view: watch::Receiver<Arc<NodeView>>,
    dialer: Dialer,
    /// By member and peer address.
    channels: Mutex<BTreeMap<(NodeId, String), MemberChannel>>,
    calls: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Relay {
    /// `stop` is that of the client port.
    pub fn new(view: watch::Receiver<Arc<NodeView>>, dialer: Dialer, stop: CancellationToken) -> Arc<Self> {
        let dialer = dialer.with_stream_window(WINDOW_BYTES);
        Arc::new(Self { view, dialer, channels: Mutex::default(), calls: Arc::new(Semaphore::new(CALLS_MAX)), stop })
    }

    pub fn enter(
        self: &Arc<Self>,
        method: &Method,
        caller: Caller,
        request: &mut Request<Body>,
    ) -> Result<Entry, Status> {
        let Some(wanted) = request.headers().get(MEMBER_HEADER) else {
            return Ok(self.enter_unnamed(method, caller, request));
        };

        let view = self.view.get();
        match route(&view, wanted.to_str().unwrap_or_default(), method) {
            Route::Serve => {}
            Route::Forward => drop(request.headers_mut().remove(NO_FORWARD_HEADER)),
            Route::Refuse(why) => return Err(RpcError::not_ready(OPERATION, why).into()),
            Route::Relay(to) => {
                let request = peer_request(&view, &caller, std::mem::take(request))?;
                let relay = Arc::clone(self);
                return Ok(Entry::Relay(async move { relay.send(&view, to, request).await }.boxed()));
            }
        }
        Ok(Entry::Serve(caller))
    }

    async fn send(&self, view: &NodeView, to: NodeId, request: Request<Body>) -> Result<Response<Body>, Status> {
        let busy = |_| RpcError::node_busy(OPERATION, CALLS_MAX, "such calls are open");
        let permit = Arc::clone(&self.calls).try_acquire_owned().map_err(busy)?;

        let member = &view.cluster.members[&to];
        let name = &member.name;
        let not_sent = |why: String| RpcError::not_ready(OPERATION, &format!("it does not reach {name}: {why}"));
        let mut channel = self.channel(view, to, member).map_err(|error| not_sent(error.to_string()))?;

        let response = channel.call(request).await.map_err(|error| {
            let status = Status::from_error(error.into());
            if causes(&status).any(|cause| cause.is::<tonic::ConnectError>()) {
                not_sent(describe(&status)).into()
            } else {
                Status::unavailable(format!("{name} did not answer the relayed call: {}", describe(&status)))
            }
        })?;
        if let Some(why) = why_turned_away(response.headers()) {
            return Err(not_sent(why).into());
        }
        Ok(response.map(|body| Body::new(Answer::new(body, permit, self.stop.clone()))))
    }

    fn channel(&self, view: &NodeView, id: NodeId, member: &Member) -> Result<MemberChannel, DialError> {
        let mut channels = self.channels.lock();
        channels.retain(|(id, address), _| view.cluster.members.get(id).is_some_and(|it| it.address == *address));

        let key = (id, member.address.clone());
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = MemberChannel::new(&self.dialer.to_member(id, &member.name), &member.address, &TUNING)?;
        channels.insert(key, channel.clone());
        Ok(channel)
    }
}

/// Why the peer port has refused a relayed call. Its code must not reach the client, which would give up although the
/// member may accept the same call on its own port.
fn why_turned_away(headers: &HeaderMap) -> Option<String> {
    let status = Status::from_header_map(headers).filter(is_turned_away)?;
    Some(describe(&status))
}

/// Adds what this node has verified about the client. A caller without a user gets no further.
fn peer_request(view: &NodeView, caller: &Caller, request: Request<Body>) -> Result<Request<Body>, RpcError> {
    let Caller::Client(credentials) = caller else { return Err(unknown_caller_error()) };
    view.authorize(caller, OPERATION, Need::Discovery)?;

    let cluster = &view.cluster;
    let me =
        Forwarder { system_id: cluster.system_id.get(), node_id: view.me.get(), timeline: cluster.timeline().get() };
    let (head, body) = request.into_parts();
    let mut metadata = MetadataMap::from_headers(head.headers);
    credentials_to_wire(me, credentials).insert_into(&mut metadata);

    let request = Request::post(format!("{RELAY_PREFIX}{}", head.uri.path())).version(head.version).body(body);
    let mut request = request.map_err(|error| RpcError::invalid_argument(error.to_string()))?;
    *request.headers_mut() = metadata.into_headers();
    Ok(request)
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{ClusterState, HistoryEntry, MemberKind, Settings, Tags};
    use understudy_types::{Incarnation, Lsn, TimelineId, TimelineSwitch};

    use super::*;

    const STOP: &str = "/understudy.v1.Cluster/Stop";
    const COMMIT: &str = "/understudy.v1.Kv/Commit";

    /// The view of n2 in a cluster of three nodes, whose primary is n1.
    fn view(forward_to_primary: bool) -> NodeView {
        let member = |number: u64| {
            let name = format!("n{number}").parse().unwrap();
            let member =
                Member { name, address: String::new(), voter: true, kind: MemberKind::Regular, tags: Tags::default() };
            (NodeId::new(number), member)
        };
        let promotion = HistoryEntry {
            switch: TimelineSwitch {
                timeline: TimelineId::FIRST,
                parent: TimelineId::new(0),
                switch_lsn: Lsn::INVALID,
            },
            safe_lsn: Lsn::INVALID,
            node: NodeId::new(1),
            incarnation: Incarnation::default(),
            reason: String::new(),
            time_ms: 0,
            rewind: None,
        };
        let cluster = ClusterState {
            members: [1, 2, 3].map(member).into(),
            history: vec![promotion],
            settings: Settings { forward_to_primary, ..Settings::default() },
            ..ClusterState::default()
        };
        NodeView { cluster: Arc::new(cluster), is_member: true, ..NodeView::starting(NodeId::new(2)) }
    }

    #[test]
    fn an_order_for_another_member_is_never_served_here() {
        assert_eq!(route(&view(true), "n2", Method::of(STOP)), Route::Serve);
        assert_eq!(route(&view(true), "n3", Method::of(STOP)), Route::Relay(NodeId::new(3)));
        assert_eq!(route(&view(true), THE_PRIMARY, Method::of(STOP)), Route::Relay(NodeId::new(1)));
        assert!(matches!(route(&view(true), "n4", Method::of(STOP)), Route::Refuse(_)));
        assert!(matches!(route(&view(false), "n3", Method::of(STOP)), Route::Refuse(_)));
    }

    #[test]
    fn passwords_and_the_calls_of_applications_are_not_relayed() {
        assert_eq!(route(&view(true), "n1", Method::of(COMMIT)), Route::Forward);
        assert_eq!(route(&view(true), "n3", Method::of(COMMIT)), Route::Serve);
        assert!(!Method::of("/understudy.v1.Access/Login").is_relayed);
        assert!(!Method::of("/understudy.internal.v1.Raft/Propose").is_relayed);
    }

    #[test]
    fn only_the_refusals_of_the_database_reach_the_client() {
        let why = |status: Status| {
            let mut headers = HeaderMap::new();
            status.add_header(&mut headers).unwrap();
            why_turned_away(&headers)
        };
        assert_eq!(why(Status::permission_denied("not a member")).unwrap(), "not a member");
        assert_eq!(why(RpcError::refused("a stop", "the cluster needs this node").into()), None);
        assert_eq!(why_turned_away(&HeaderMap::new()), None);
    }
}
