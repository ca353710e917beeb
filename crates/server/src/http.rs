//! The HTTP port for metrics, probes and the console.
//!
//! | path | response |
//! |---|---|
//! | `/metrics` | Prometheus' text format; with access control, only for monitors |
//! | `/liveness` | 200 as long as the process answers |
//! | `/console/...` | the page for operators, and its calls: see [`console`] |
//! | `/` | leads a browser to the console |
//! | all others | 200, or 503 with a reason: see [`crate::probes`] |
//!
//! Beyond loopback, an open cluster answers only the probes, without their reasons, unless the server has `allow_open`.
//!
//! This is a separate port, so that a firewall can hide it from clients. Each connection is cheap and short: at most
//! [`CONNECTIONS_MAX`] are open, each carries one request with at most [`HEADER_BYTES_MAX`] of headers, and everything
//! ends within [`CONNECTION_TIMEOUT`]. The connections of the console have limits of their own: see `limiter`.

pub mod console;
mod limiter;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::metrics::Collector;
use crate::probes::{self, Probe};
use axum::extract::{RawQuery, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodFilter, MethodRouter, get, on};
use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio_util::sync::CancellationToken;
use understudy_api::error::{Reason, RpcError};
use understudy_database::access::Logins;
use understudy_front::monitors::{self, monitors_only};
use understudy_net::listen::Remote;
use understudy_net::tls::{AcceptedStream, Port, ServerTls};
use understudy_net::{ByteStream, Listener};
use understudy_telemetry::exposition;

use self::limiter::{ConnectionLimiter, ConnectionPermit};

/// Further connections are closed at once.
pub const CONNECTIONS_MAX: usize = 64;
/// The size of the headers of a request. It limits the buffer of a connection.
pub const HEADER_BYTES_MAX: usize = 16 << 10;
/// The number of headers of a request.
const HEADERS_MAX: usize = 64;
/// The time within which the TLS handshake must end, and then the headers of a request must arrive.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum duration of a connection, including the response.
pub const CONNECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// By default, HAProxy sends OPTIONS. HEAD is accepted wherever GET is.
const PROBE_METHODS: MethodFilter = MethodFilter::GET.or(MethodFilter::OPTIONS);
/// After a failed accept, for example because no file descriptor is free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

const ONLY_PROBES: &str = "this port listens beyond loopback without access control, so it shows no details; \
    turn on access control (see docs/operate/security.md), or accept that with --allow-open";

/// A bound port that is not yet served. Binding comes first, so that a port in use prevents the start.
#[derive(Debug)]
pub struct HttpPort {
    listener: Box<dyn Listener>,
    tls: Option<ServerTls>,
}

impl HttpPort {
    pub fn new(listener: Box<dyn Listener>, tls: Option<ServerTls>) -> Self {
        Self { listener, tls }
    }

    /// Serves in the background until `stop`. `console` is the result of [`console::start`].
    pub fn serve(self, collector: Collector, logins: Arc<Logins>, console: Router, stop: CancellationToken) {
        let details = Router::new()
            .route("/metrics", get(metrics).route_layer(from_fn_with_state(logins, monitors_only)))
            .with_state(collector.clone())
            .merge(console)
            .route_layer(from_fn_with_state(collector.clone(), guard_details));
        let router = Router::new()
            .route("/", on(PROBE_METHODS, root))
            .route("/liveness", on(PROBE_METHODS, liveness))
            .route("/health", probe_route(Probe::Health))
            .route("/readiness", probe_route(Probe::Readiness))
            .route("/settled", probe_route(Probe::Settled))
            .route("/connected", probe_route(Probe::Connected))
            .route("/primary", probe_route(Probe::Primary))
            .route("/leader", probe_route(Probe::Primary))
            .route("/read-write", probe_route(Probe::Primary))
            .route("/replica", lag_probe_route(|lag_bytes_max| Probe::Replica { lag_bytes_max }))
            .route("/read-only", lag_probe_route(|lag_bytes_max| Probe::ReadOnly { lag_bytes_max }))
            .with_state(collector.clone())
            .merge(details);
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = accept(&self, &router, &collector, &stop) => {}
            }
        });
    }
}

async fn accept(port: &HttpPort, router: &Router, collector: &Collector, stop: &CancellationToken) {
    let limiter = ConnectionLimiter::new();
    loop {
        match port.listener.accept().await {
            Ok((stream, address)) => match limiter.take() {
                Some(permit) => {
                    let serving =
                        serve_connection(stream, address, port.tls.clone(), router.clone(), Arc::clone(&permit));
                    tokio::spawn(stop.clone().run_until_cancelled_owned(permit.limit(serving)));
                }
                None => collector.instruments().http_refused.increment(),
            },
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the http port");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_connection(
    stream: Box<dyn ByteStream>,
    address: SocketAddr,
    tls: Option<ServerTls>,
    router: Router,
    permit: Arc<ConnectionPermit>,
) {
    let AcceptedStream { stream, remote, lacks_tls } = match tls {
        None => AcceptedStream { stream, remote: Remote::plain(address), lacks_tls: false },
        Some(tls) => match tokio::time::timeout(HEADER_TIMEOUT, tls.accept(stream, address, Port::Http)).await {
            Ok(Ok(accepted)) => accepted,
            Ok(Err(_)) | Err(_) => return,
        },
    };
    let router = if lacks_tls { Router::new().fallback(needs_tls) } else { router };
    // A layer on `router` itself would be copied for each of its routes.
    let layers = (Extension(remote), from_fn_with_state(permit, limiter::assign));
    let service = Router::new().fallback_service(router).layer(layers);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(HEADERS_MAX)
        .max_buf_size(HEADER_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection to the http port failed");
    }
}

async fn needs_tls() -> Response {
    json(StatusCode::BAD_REQUEST, &serde_json::json!({ "reason": "this port requires TLS; use https://" }))
}

async fn guard_details(State(collector): State<Collector>, request: Request, next: Next) -> Response {
    if collector.serves_only_probes() {
        return monitors::refusal(&RpcError::new(Reason::PermissionDenied, ONLY_PROBES));
    }
    next.run(request).await
}

/// Only browsers are redirected. In Patroni this path is a probe for the primary, so a load balancer must not take it for a success.
async fn root(headers: HeaderMap) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|accepted| accepted.to_str().ok());
    if accepted.is_some_and(|accepted| accepted.contains("text/html")) {
        return Redirect::temporary(console::PATH).into_response();
    }
    let reason = "the console is at /console/, and the probe for the primary at /primary";
    json(StatusCode::NOT_FOUND, &serde_json::json!({ "reason": reason }))
}

async fn metrics(State(collector): State<Collector>) -> Response {
    // This reads files in /proc.
    match tokio::task::spawn_blocking(move || collector.metrics()).await {
        Ok(text) => ([(header::CONTENT_TYPE, exposition::CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn liveness() -> Response {
    json(StatusCode::OK, &serde_json::json!({ "alive": true }))
}

/// The route of a probe without parameters.
fn probe_route(probe: Probe) -> MethodRouter<Collector> {
    on(PROBE_METHODS, async move |State(collector): State<Collector>| probe_response(&collector, probe))
}

/// The route of a probe with an optional `lag` parameter.
fn lag_probe_route(probe: fn(Option<u64>) -> Probe) -> MethodRouter<Collector> {
    on(PROBE_METHODS, async move |State(collector): State<Collector>, RawQuery(query): RawQuery| {
        match probes::lag_bytes_max(query.as_deref()) {
            Ok(lag_bytes_max) => probe_response(&collector, probe(lag_bytes_max)),
            Err(reason) => json(StatusCode::BAD_REQUEST, &serde_json::json!({ "reason": reason })),
        }
    })
}

fn probe_response(collector: &Collector, probe: Probe) -> Response {
    let (role, timeline, condition) = collector.condition();
    let mut refusal = condition.refusal(probe);
    // A reason may name members, addresses and the repository.
    if refusal.is_some() && collector.serves_only_probes() {
        refusal = Some(ONLY_PROBES.to_owned());
    }

    let status = if refusal.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = serde_json::json!({
        "role": role,
        "timeline": timeline,
        "ready": condition.not_ready.is_none(),
        "writable": condition.not_writable.is_none(),
        "lag_bytes": condition.lag_bytes,
        "reason": refusal.unwrap_or_default(),
    });
    json(status, &body)
}

fn json(status: StatusCode, body: &serde_json::Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

#[cfg(test)]
mod tests;
