use std::time::Duration;

use bytes::Bytes;
use futures::future::{pending, ready};
use futures::{FutureExt, StreamExt};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_member::view::{NodeSeen, NodeView};
use understudy_net::Dialer;
use understudy_net::listen::{self, ConnectionLimiter, Remote};
use understudy_rules::access::Credentials;
use understudy_rules::health::observation::NodeReport;
use understudy_rules::resources::memory::MemoryPlan;
use understudy_types::limits::ADDRESS_LOGINS_MAX;
use understudy_types::{Generation, NodeId};

use super::*;
use crate::http2;
use crate::starting::{HOLD_MAX, PRIMARY_WAIT, STATE_WAIT};

const ME: NodeId = NodeId::new(1);
const GET: &str = "/understudy.v1.Kv/Get";
const RANGE: &str = "/etcdserverpb.KV/Range";

/// Lets everybody in. Streams of etcd's API end when the token is cancelled.
#[derive(Default)]
struct Open(CancellationToken);

impl Port for Open {
    fn enter(&self, method: &'static Method, _: &mut Request<Body>) -> Result<Entry, Status> {
        let caller = Caller::Client(Credentials::anonymous([127, 0, 0, 1].into(), false));
        let end = self.0.clone().cancelled_owned().map(|()| Status::aborted(""));
        Ok(if method.is_etcd_stream { Entry::ServeUntil(caller, end.boxed()) } else { Entry::Serve(caller) })
    }
}

fn everywhere(handler: fn(Request<Body>) -> Reply) -> Services {
    let add = |services: Services, method: &Method| services.with_handler(method.path, Arc::new(handler));
    Method::all().iter().fold(Services::default(), add)
}

fn deny(_: Request<Body>) -> Reply {
    ready(Ok(Status::permission_denied("no").into_http())).boxed()
}

fn code(headers: &HeaderMap) -> Code {
    Status::from_header_map(headers).unwrap().code()
}

fn send(admission: &Arc<Admission>, request: http::request::Builder) -> Reply {
    let request = request.body(Body::empty()).unwrap();
    admission.call(admission.method(request.uri().path()), request)
}

/// A starting node with one place for a waiting request.
pub(crate) struct Node {
    views: watch::Sender<Arc<NodeView>>,
    shared: Arc<Shared>,
}

impl Node {
    pub fn with(budgets: Budgets, forwards: bool) -> Self {
        let views = watch::Sender::new(Arc::new(NodeView::starting(ME)));
        let startup = Startup::begin(views.subscribe(), forwards, 1, &CancellationToken::new());
        let telemetry = Telemetry::start("a", ME, true);
        Self { views, shared: Arc::new(Shared { startup, budgets, activity: Arc::default(), telemetry }) }
    }

    fn start(forwards: bool) -> Self {
        Self::with(Budgets::new(&MemoryPlan::new(0), &Arc::default()), forwards)
    }

    /// Returns the URL of the port.
    pub async fn serve(&self, services: Services, max_connections: usize) -> String {
        let listener = Dialer::default().bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let url = format!("http://{}", listener.local_address().unwrap());
        let places = Arc::new(ConnectionLimiter::for_clients(max_connections));
        let incoming = listen::accept(listener, places, None, listen::PREFACE_TIMEOUT).boxed();

        let admission = Admission::new(Via::ClientPort, Open::default(), services, &self.shared);
        let handler = move |request: Request<Body>| admission.call(admission.method(request.uri().path()), request);
        tokio::spawn(http2::serve(http2::peer_builder(), incoming, CancellationToken::new(), Arc::new(handler)));
        url
    }

    fn hear(&self, node: NodeId, generation: Generation) {
        let report = Arc::new(NodeReport { generation, ..NodeReport::default() });
        self.views.send_modify(|view| {
            Arc::make_mut(view).nodes.insert(node, NodeSeen { heard_ms_ago: 0, report, problem: None });
        });
    }

    /// The code of the answer of a service that denies everything, and the time that it took.
    async fn call(&self, via: Via, request: http::request::Builder) -> (Code, Duration) {
        let began = Instant::now();
        let Ok(response) = send(&Admission::new(via, Open::default(), everywhere(deny), &self.shared), request).await;
        (code(response.headers()), began.elapsed())
    }
}

#[tokio::test(start_paused = true)]
async fn operators_and_clients_that_choose_their_node_get_a_retryable_error_at_once() {
    for (forwards, request) in [
        (false, Request::post(GET)),
        (true, Request::post(GET).header(NO_FORWARD_HEADER, "1")),
        (true, Request::post("/understudy.v1.Cluster/Status")),
    ] {
        assert_eq!(Node::start(forwards).call(Via::ClientPort, request).await, (Code::Unavailable, Duration::ZERO));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_primary_answers_after_a_while() {
    for (via, path, wait) in [
        (Via::ClientPort, GET, PRIMARY_WAIT),
        (Via::EtcdPort, RANGE, PRIMARY_WAIT),
        (Via::PeerPort, GET, Duration::ZERO),
    ] {
        let node = Node::start(true);
        node.hear(ME, Generation::default());
        assert_eq!(node.call(via, Request::post(path)).await, (Code::PermissionDenied, wait));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_longer_for_a_state_that_another_one_has() {
    let node = Node::start(false);
    node.hear(ME, Generation::default());
    node.hear(NodeId::new(2), Generation::default().next());
    assert_eq!(
        node.call(Via::EtcdPort, Request::post(RANGE)).await,
        (Code::PermissionDenied, PRIMARY_WAIT + STATE_WAIT)
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_limited_in_number_and_time() {
    let node = Node::start(false);
    let call = || node.call(Via::EtcdPort, Request::post(RANGE));
    let (first, second) = futures::future::join(call(), call()).await;
    assert_eq!(first, (Code::Unavailable, HOLD_MAX));
    assert_eq!(second, (Code::Unavailable, Duration::ZERO));
    assert_eq!(call().await, (Code::Unavailable, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn the_wait_counts_against_the_timeout() {
    let node = Node::start(true);
    let tell_deadline = everywhere(|request| {
        let deadline = Call::of(&tonic::Request::from_http(request)).unwrap().deadline.unwrap();
        ready(Ok(Response::builder().extension(deadline - Instant::now()).body(Body::empty()).unwrap())).boxed()
    });

    let admission = Admission::new(Via::ClientPort, Open::default(), tell_deadline, &node.shared);
    let Ok(response) = send(&admission, Request::post(GET).header("grpc-timeout", "4S")).await;
    assert_eq!(response.extensions().get(), Some(&Duration::from_millis(1_750)));
}

#[test]
fn a_request_that_was_not_admitted_fails() {
    assert!(Call::of(&tonic::Request::new(())).is_err());
}

#[tokio::test]
async fn unknown_methods_share_one_series() {
    let node = Node::start(false);
    node.call(Via::ClientPort, Request::post(GET)).await;
    node.call(Via::PeerPort, Request::post(GET)).await;
    for number in 0..10 {
        node.call(Via::ClientPort, Request::post(format!("{GET}{number}"))).await;
    }

    let mut seen = Vec::new();
    node.shared
        .telemetry
        .instruments()
        .requests
        .each(|method, code, count| seen.push(format!("{method} {code} {count}")));
    assert_eq!(seen, ["understudy.v1.Kv/Get 14 1", "unknown 12 10"]);
}

#[tokio::test]
async fn stalled_logins_of_one_address_do_not_block_another() {
    let node = Node::start(false);
    let admission = Admission::new(Via::ClientPort, Open::default(), everywhere(|_| pending().boxed()), &node.shared);
    let stall = |address: &str| {
        let remote = Remote::plain(address.parse().unwrap());
        let mut login = send(&admission, Request::post("/understudy.v1.Access/Login").extension(remote));
        (&mut login).now_or_never().is_none().then_some(login)
    };

    let stalled: Vec<_> = (0..2 * ADDRESS_LOGINS_MAX).map(|_| stall("10.0.0.1:1").unwrap()).collect();
    assert!(stall("10.0.0.1:2").is_none(), "it is refused at once");
    assert!(stall("10.0.0.2:1").is_some());

    drop(stalled);
    assert!(stall("10.0.0.1:2").is_some());
}

#[tokio::test(start_paused = true)]
async fn a_port_ends_streams_and_waiting_calls() {
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    let node = Node::start(false);
    node.hear(ME, Generation::default());
    let silent = everywhere(|request| {
        let body = Body::new(axum::body::Body::from_stream(futures::stream::pending::<Result<Bytes, Status>>()));
        if request.uri().path() == LOCK { pending().boxed() } else { ready(Ok(Response::new(body))).boxed() }
    });
    let stop = CancellationToken::new();
    let admission = Admission::new(Via::EtcdPort, Open(stop.clone()), silent, &node.shared);

    let mut watch = send(&admission, Request::post("/etcdserverpb.Watch/Watch")).await.unwrap().into_body();
    let mut frame =
        std::future::poll_fn(|context| hyper::body::Body::poll_frame(std::pin::Pin::new(&mut watch), context));
    let mut lock = send(&admission, Request::post(LOCK));
    assert!(futures::poll!(&mut frame).is_pending());
    assert!(futures::poll!(&mut lock).is_pending());

    stop.cancel();
    assert_eq!(code(frame.await.unwrap().unwrap().trailers_ref().unwrap()), Code::Aborted);
    assert_eq!(code(lock.await.unwrap().headers()), Code::Aborted);
}

#[tokio::test(start_paused = true)]
async fn a_port_ends_a_stream_only_between_messages() {
    const PIECES: [&[u8]; 4] = [b"\0\0\0\0\x01a\0\0\0\0\x08b", b"cccccc", b"d", b"\0\0\0\0\x01e"];
    let node = Node::start(false);
    node.hear(ME, Generation::default());
    let in_pieces = everywhere(|_| {
        let pieces = futures::stream::iter(PIECES.map(|piece| Ok::<_, Status>(Bytes::from_static(piece))));
        ready(Ok(Response::new(Body::new(axum::body::Body::from_stream(pieces))))).boxed()
    });
    let stop = CancellationToken::new();
    let admission = Admission::new(Via::EtcdPort, Open(stop.clone()), in_pieces, &node.shared);

    let mut body = send(&admission, Request::post("/etcdserverpb.KV/RangeStream")).await.unwrap().into_body();
    let mut frames =
        futures::stream::poll_fn(|context| hyper::body::Body::poll_frame(std::pin::Pin::new(&mut body), context));
    for piece in &PIECES[..3] {
        assert_eq!(frames.next().await.unwrap().unwrap().into_data().unwrap(), *piece);
        stop.cancel();
    }
    assert_eq!(code(frames.next().await.unwrap().unwrap().trailers_ref().unwrap()), Code::Aborted);
}

#[tokio::test]
async fn the_reserve_serves_an_incident_and_no_consumer() {
    let node = Node::start(false);
    let url = node.serve(everywhere(|_| ready(Ok(Status::ok("").into_http())).boxed()), 0).await;
    let channel = tonic::transport::Endpoint::from_shared(url).unwrap().connect().await.unwrap();

    for (calls, expected) in [
        (
            ["Undo/UndoChanges", "Usage/KeyUsage", "Slots/DropSlot", "TwoPhase/RollbackPrepared", "Leases/KeepAlive"],
            Code::Ok,
        ),
        (["Kv/Get", "Kv/Watch", "Pipeline/Run", "Slots/Consume", "Backup/ReceiveWal"], Code::ResourceExhausted),
    ] {
        for call in calls {
            let request = Request::post(format!("/understudy.v1.{call}")).body(Body::empty()).unwrap();
            let response = tower::ServiceExt::oneshot(channel.clone(), request).await.unwrap();
            assert_eq!(code(response.headers()), expected, "{call}");
        }
    }
}
