use std::net::SocketAddr;

use crate::metrics::CollectorParts;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use understudy_admin::tasks::BackupState;
use understudy_database::access::{hash_password, token};
use understudy_member::exposure::Exposure;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::mesh::{Answer, OutgoingHeartbeat};
use understudy_member::view::NodeView;
use understudy_net::Dialer;
use understudy_net::listen::ConnectionLimiter;
use understudy_rules::access::{Access, Change, Login, Secret, parse_host_rules};
use understudy_telemetry::Telemetry;
use understudy_types::NodeId;

use super::*;

/// The HTTP port of a node that belongs to no cluster yet.
struct Port {
    address: SocketAddr,
    telemetry: Telemetry,
    stop: CancellationToken,
    view: watch::Sender<Arc<NodeView>>,
    _answers: mpsc::Sender<Answer>,
}

async fn port() -> Port {
    port_with(Exposure::default()).await
}

async fn port_with(exposure: Exposure) -> Port {
    let listener = Dialer::default().bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let (address, stop, me) = (listener.local_address().unwrap(), CancellationToken::new(), NodeId::new(1));
    let (outgoing, _) = watch::channel(OutgoingHeartbeat::default());
    let (answers_tx, answers) = mpsc::channel(1);
    let clock = Arc::new(understudy_engine::SystemClock);
    let confirmer = Confirmer::spawn(me, outgoing, answers, watch::channel(None).0, clock, stop.clone());
    let waiting_for = Some("no cluster has been \"made\" yet".to_owned());
    let (view, view_rx) = watch::channel(Arc::new(NodeView { waiting_for, ..NodeView::starting(me) }));
    let telemetry = Telemetry::start("a", me, true);
    let limiter = [ConnectionLimiter::for_clients(64), ConnectionLimiter::for_peers()].map(Arc::new);
    let upstream = Arc::new(understudy_member::agent::upstream::Upstream::default());
    let backups = watch::channel(BackupState::default()).1;
    let logins = Arc::new(Logins::new(view.subscribe(), Arc::new(understudy_engine::SystemClock)));
    let parts = CollectorParts {
        view: view_rx,
        problems: Default::default(),
        confirmer,
        telemetry: telemetry.clone(),
        limiters: limiter,
        workers: Default::default(),
        upstream,
        backups,
        hot_standby: true,
        tls: None,
        exposure,
    };
    let console = Router::new()
        .route("/console/", axum::routing::get(async || "the page"))
        .route("/console/slow", axum::routing::get(std::future::pending::<()>));
    HttpPort::new(listener, None).serve(Collector::new("a".to_owned(), parts), logins, console, stop.clone());
    Port { address, telemetry, stop, view, _answers: answers_tx }
}

async fn send(address: SocketAddr, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut answer = Vec::new();
    // A refused connection may be reset.
    let read = tokio::time::timeout(Duration::from_secs(30), stream.read_to_end(&mut answer)).await.expect("an end");
    drop(read);
    String::from_utf8(answer).unwrap()
}

async fn get(address: SocketAddr, path: &str) -> String {
    send(address, format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await
}

#[tokio::test]
async fn a_node_without_a_cluster_is_alive_but_not_ready() {
    let port = port().await;
    assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
    let answer = get(port.address, "/readiness").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(answer.contains(r#""role":"starting""#), "{answer}");
    assert!(answer.contains(r#"no cluster has been \"made\" yet"#), "{answer}");
    let answer = get(port.address, "/metrics").await;
    assert!(answer.contains("content-type: text/plain; version=0.0.4"), "{answer}");
    assert!(answer.contains("\nunderstudy_role{role=\"starting\"} 1\n"), "{answer}");
    assert!(answer.contains("\nunderstudy_not_writable{reason=\"no_primary\"} 1\n"), "{answer}");
    assert!(get(port.address, "/").await.starts_with("HTTP/1.1 404"));
    assert!(send(port.address, b"POST /metrics HTTP/1.1\r\nhost: a\r\n\r\n").await.starts_with("HTTP/1.1 405"));
}

#[tokio::test]
async fn failed_probes_return_503_with_a_reason_for_every_method() {
    let port = port().await;
    for path in
        ["/health", "/readiness", "/primary", "/leader", "/read-write", "/replica", "/replica?lag=16MB", "/read-only"]
    {
        let answer = get(port.address, path).await;
        assert!(answer.starts_with("HTTP/1.1 503"), "{path}: {answer}");
        assert!(answer.contains(r#"no cluster has been \"made\" yet"#), "{path}: {answer}");
        // HAProxy's default request.
        let answer = send(port.address, format!("OPTIONS {path} HTTP/1.0\r\n\r\n").as_bytes()).await;
        assert!(answer.starts_with("HTTP/1.0 503"), "{path}: {answer}");
        let answer = send(port.address, format!("HEAD {path} HTTP/1.1\r\nhost: a\r\n\r\n").as_bytes()).await;
        assert!(answer.starts_with("HTTP/1.1 503") && answer.ends_with("\r\n\r\n"), "{path}: {answer}");
    }
    assert!(send(port.address, b"OPTIONS /liveness HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.0 200"));
    let answer = get(port.address, "/replica?leg=16MB").await;
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("lag=1MB"), "{answer}");
}

#[tokio::test]
async fn malformed_and_oversized_headers_are_refused() {
    let port = port().await;
    assert!(send(port.address, b"\x16\x03\x01 nonsense\r\n\r\n").await.starts_with("HTTP/1.1 400"));
    let long = format!("GET /liveness HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(2 * HEADER_BYTES_MAX));
    assert!(!send(port.address, long.as_bytes()).await.contains(" 200 "));
    let many = format!("GET /liveness HTTP/1.1\r\n{}\r\n", "x: y\r\n".repeat(HEADERS_MAX + 1));
    assert!(!send(port.address, many.as_bytes()).await.contains(" 200 "));
    assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn idle_connections_are_limited_and_time_out() {
    let port = port().await;
    let mut idle = Vec::new();
    for _ in 0..CONNECTIONS_MAX {
        idle.push(TcpStream::connect(port.address).await.unwrap());
    }
    // A further connection is closed without a response.
    assert_eq!(get(port.address, "/liveness").await, "");
    assert_eq!(port.telemetry.instruments().http_refused.get(), 1);
    // The header timeout closes the idle connections, which makes room for others.
    for stream in &mut idle {
        let mut rest = Vec::new();
        let read = tokio::time::timeout(2 * CONNECTION_TIMEOUT, stream.read_to_end(&mut rest)).await;
        assert!(read.is_ok(), "an idle connection stays open");
    }
    assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
    port.stop.cancel();
}

#[tokio::test]
async fn only_browsers_are_led_from_the_root_to_the_console() {
    let port = port().await;
    let answer = send(port.address, b"GET / HTTP/1.1\r\nhost: a\r\naccept: text/html,*/*\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 307") && answer.contains("location: /console/\r\n"), "{answer}");
    let answer = send(port.address, b"OPTIONS / HTTP/1.0\r\nconnection: keep-alive\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.0 404") && answer.contains("connection: close"), "{answer}");
}

#[tokio::test]
async fn pages_do_not_take_the_permits_of_probes() {
    let port = port().await;
    let mut pages = Vec::new();
    for _ in 0..limiter::CONSOLE_CONNECTIONS_MAX {
        let mut page = TcpStream::connect(port.address).await.unwrap();
        // The second request keeps the connection open.
        let requests = ["/console/", "/console/slow"].map(|path| format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n"));
        page.write_all(requests[0].as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        while !answer.ends_with(b"the page") {
            assert_ne!(page.read_buf(&mut answer).await.unwrap(), 0, "{}", String::from_utf8_lossy(&answer));
        }
        page.write_all(requests[1].as_bytes()).await.unwrap();
        pages.push(page);
    }
    let refused = get(port.address, "/console/").await;
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("too many pages"), "{refused}");
    assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
    assert_eq!(port.telemetry.instruments().http_refused.get(), 0);
}

#[tokio::test]
async fn beyond_loopback_an_open_cluster_answers_only_probes_without_consent() {
    for (allow_open, status) in [(false, "HTTP/1.1 403"), (true, "HTTP/1.1 200")] {
        let port = port_with(Exposure { http_port: true, allow_open, ..Exposure::default() }).await;
        for path in ["/metrics", "/console/"] {
            let answer = get(port.address, path).await;
            assert!(answer.starts_with(status), "{path}: {answer}");
        }

        assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
        let answer = get(port.address, "/readiness").await;
        assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
        assert_eq!(answer.contains("no cluster has been"), allow_open, "{answer}");
    }
}

#[tokio::test]
async fn with_access_control_only_monitors_get_metrics_and_probes_stay_open() {
    let port = port_with(Exposure { http_port: true, ..Exposure::default() }).await;
    let (key, hash) = (Secret::new("key".to_owned()), hash_password("a:b").unwrap());
    let mut access = Access::default();
    for (name, role) in [("prometheus", "monitor"), ("app", "readwrite"), ("trusted", "monitor")] {
        let (name, roles) = (name.parse().unwrap(), [role.parse().unwrap()].into());
        let add = Change::AddUser { name, password: Some(hash.clone()), roles, limits: Default::default() };
        access = access.changed(&add).unwrap();
    }
    let host_rules = parse_host_rules("host trusted all trust\nhost all all password").unwrap();
    let access = Arc::new(Access { enabled: true, host_rules, token_key: Some(key.clone()), ..access });
    port.view.send_modify(|view| {
        let view = Arc::make_mut(view);
        (view.is_member, Arc::make_mut(&mut view.cluster).access) = (true, access);
    });
    let basic = |text: &str| format!("Basic {}", BASE64_STANDARD.encode(text));
    let login = Login { user: "prometheus".parse().unwrap(), password_epoch: 1 };
    let bearer = |expires_at_ms| format!("bearer {}", token::sign(&key, &login, expires_at_ms));
    for (authorization, status) in [
        (basic("prometheus:a:b"), 200),
        (basic("trusted:"), 200),
        (bearer(u64::MAX), 200),
        (basic("app:a:b"), 403),
        (bearer(1), 401),
        ("Basic !".to_owned(), 401),
        (basic("prometheus:"), 401),
        (basic("prometheus:wrong"), 401),
    ] {
        let request = format!("GET /metrics HTTP/1.1\r\nhost: a\r\nauthorization: {authorization}\r\n\r\n");
        let answer = send(port.address, request.as_bytes()).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{authorization}: {answer}");
        assert_eq!(answer.contains("understudy_info"), status == 200);
    }
    assert!(get(port.address, "/metrics").await.contains("www-authenticate: Basic"));
    assert!(get(port.address, "/liveness").await.starts_with("HTTP/1.1 200"));
}
