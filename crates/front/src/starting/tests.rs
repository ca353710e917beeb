use std::convert::Infallible;

use understudy_member::view::NodeSeen;
use understudy_rules::health::observation::NodeReport;
use understudy_types::{Generation, NodeId};

use super::*;

const ME: NodeId = NodeId::new(1);
const GET: &str = "/understudy.v1.Kv/Get";
const RANGE: &str = "/etcdserverpb.KV/Range";
const FORWARDING: Front = Front::Native { forwards: true };

/// Has one place for a waiting request, and a service that denies everything.
struct Node {
    views: watch::Sender<Arc<NodeView>>,
    startup: Arc<Startup>,
}

impl Node {
    fn start() -> Self {
        let views = watch::Sender::new(Arc::new(NodeView::starting(ME)));
        Self { startup: Startup::begin(views.subscribe(), 1, &CancellationToken::new()), views }
    }

    fn hear(&self, node: NodeId, generation: Generation) {
        let report = Arc::new(NodeReport { generation, ..NodeReport::default() });
        self.views.send_modify(|view| {
            Arc::make_mut(view).nodes.insert(node, NodeSeen { heard_ms_ago: 0, report, problem: None });
        });
    }

    /// The code of the answer, and the time that it took.
    async fn call(&self, front: Front, request: http::request::Builder) -> (Code, Duration) {
        let deny =
            |_: Request<Body>| async { Ok::<_, Infallible>(Status::permission_denied("no").into_http::<Body>()) };
        let mut service = StartingLayer { startup: Arc::clone(&self.startup), front }.layer(tower::service_fn(deny));
        let began = Instant::now();
        let response = service.call(request.body(Body::empty()).unwrap()).await.unwrap();
        (Status::from_header_map(response.headers()).unwrap().code(), began.elapsed())
    }
}

#[tokio::test(start_paused = true)]
async fn operators_and_clients_that_choose_their_node_get_a_retryable_error_at_once() {
    let node = Node::start();
    for (front, request) in [
        (Front::Native { forwards: false }, Request::post(GET)),
        (FORWARDING, Request::post(GET).header(NO_FORWARD_HEADER, "1")),
        (FORWARDING, Request::post("/understudy.v1.Cluster/Status")),
    ] {
        assert_eq!(node.call(front, request).await, (Code::Unavailable, Duration::ZERO));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_primary_answers_after_a_while() {
    for (front, path) in [(FORWARDING, GET), (Front::Etcd, RANGE)] {
        let node = Node::start();
        node.hear(ME, Generation::default());
        assert_eq!(node.call(front, Request::post(path)).await, (Code::PermissionDenied, PRIMARY_WAIT));
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_waits_longer_for_a_state_that_another_one_has() {
    let node = Node::start();
    node.hear(ME, Generation::default());
    node.hear(NodeId::new(2), Generation::default().next());
    assert_eq!(node.call(Front::Etcd, Request::post(RANGE)).await, (Code::PermissionDenied, PRIMARY_WAIT + STATE_WAIT));
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_are_limited_in_number_and_time() {
    let node = Node::start();
    let call = || node.call(Front::Etcd, Request::post(RANGE));
    let (first, second) = futures::future::join(call(), call()).await;
    assert_eq!(first, (Code::Unavailable, HOLD_MAX));
    assert_eq!(second, (Code::Unavailable, Duration::ZERO));
    assert_eq!(call().await, (Code::Unavailable, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn the_wait_counts_against_the_timeout() {
    let node = Node::start();
    let mut headers = HeaderMap::new();
    headers.insert(TIMEOUT_HEADER, HeaderValue::from_static("4S"));
    node.startup.hold(&mut headers).await;
    assert_eq!(headers[TIMEOUT_HEADER], "2000m");
}
