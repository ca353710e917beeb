//! Observability: a commit produces one trace across the client, the primary and the standbys, and every node serves
//! metrics and health endpoints.

mod calls;
mod elections;
mod failures;
mod fronts;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::{ports, process};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use opentelemetry::Context;
use opentelemetry::trace::{FutureExt, SpanContext, TraceContextExt, TraceFlags, TraceState};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use understudy_client::{Client, Options as ClientOptions};
use understudy_types::WatchExt;

const COMMIT_CALL: &str = "understudy.v1.Kv/Commit";

/// A span that the collector received.
#[derive(Debug, Clone)]
struct Span {
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
    name: String,
    /// Empty if the span does not come from a node.
    node: String,
    service: String,
    began_ns: u64,
    ended_ns: u64,
    attributes: BTreeMap<String, String>,
    /// The whole message, for searches.
    text: String,
}

fn attribute(attribute: KeyValue) -> Option<(String, String)> {
    match attribute.value?.value {
        Some(Value::StringValue(text)) => Some((attribute.key, text)),
        Some(Value::IntValue(number)) => Some((attribute.key, number.to_string())),
        _ => None,
    }
}

#[derive(Clone)]
struct Collector(watch::Sender<Vec<Span>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut seen = Vec::new();
        for spans in request.into_inner().resource_spans {
            let attributes = spans.resource.map(|resource| resource.attributes).unwrap_or_default();
            let text = |key: &str| {
                let found = attributes.iter().find(|attribute| attribute.key == key);
                match found.and_then(|attribute| attribute.value.as_ref()?.value.as_ref()) {
                    Some(Value::StringValue(text)) => text.clone(),
                    _ => String::new(),
                }
            };
            for span in spans.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                seen.push(Span {
                    text: format!("{span:?}"),
                    attributes: span.attributes.into_iter().filter_map(attribute).collect(),
                    trace: span.trace_id,
                    id: span.span_id,
                    parent: span.parent_span_id,
                    name: span.name,
                    node: text("understudy.node.name"),
                    service: text("service.name"),
                    began_ns: span.start_time_unix_nano,
                    ended_ns: span.end_time_unix_nano,
                });
            }
        }
        self.0.send_modify(|all| all.extend(seen));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Starts an OTLP collector on loopback. Returns its endpoint and the received spans.
async fn collector() -> Result<(String, watch::Receiver<Vec<Span>>)> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let (all, seen) = watch::channel(Vec::new());
    let incoming = futures::stream::unfold(listener, |listener| async move {
        Some((listener.accept().await.map(|(stream, _)| stream), listener))
    });
    let server = tonic::transport::Server::builder().add_service(TraceServiceServer::new(Collector(all)));
    tokio::spawn(server.serve_with_incoming(incoming));
    Ok((endpoint, seen))
}

/// The same for the protocol `http/protobuf`.
async fn http_collector() -> Result<(String, watch::Receiver<Vec<Span>>)> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let (all, seen) = watch::channel(Vec::new());
    let collector = Collector(all);
    let export = move |body: bytes::Bytes| async move {
        let request = ExportTraceServiceRequest::decode(body).expect("protobuf");
        collector.export(Request::new(request)).await.expect("the collector takes everything");
    };

    let router = axum::Router::new().route("/v1/traces", axum::routing::post(export));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = TowerToHyperService::new(router.clone());
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    Ok((endpoint, seen))
}

/// Three nodes that export to `endpoint`, with `more` variables.
fn traced_options(dir: &Path, endpoint: &str, more: &[(&str, &str)]) -> Result<Options> {
    let variables = exporting(endpoint);
    let variables = variables.each_ref().map(|(name, value)| (*name, value.as_str()));
    Ok(Options { binary: Some(with_environment(dir, &[&variables, more].concat())?), ..Options::default() })
}

fn find<'a>(spans: &'a [Span], name: &str, node: &str) -> Option<&'a Span> {
    spans.iter().find(|span| span.name == name && span.node == node)
}

/// Writes a script that starts the server binary with these environment variables.
fn with_environment(dir: &Path, variables: &[(&str, &str)]) -> Result<PathBuf> {
    let binary = process::server_binary()?;
    let exports: String = variables.iter().map(|(name, value)| format!("export {name}='{value}'\n")).collect();
    let script = dir.join("understudy");
    std::fs::write(&script, format!("#!/bin/sh\n{exports}exec '{}' \"$@\"\n", binary.display()))?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
    Ok(script)
}

/// Environment variables that make a node export its spans with little delay.
fn exporting(endpoint: &str) -> [(&'static str, String); 3] {
    // No machine could allocate a queue of this size.
    let queue = ("OTEL_BSP_MAX_QUEUE_SIZE", "99999999999999".to_owned());
    [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.to_owned()), ("OTEL_BSP_SCHEDULE_DELAY", "100".to_owned()), queue]
}

fn traced(trace: u128, span: u64, flags: TraceFlags) -> Context {
    let context = SpanContext::new(trace.into(), span.into(), flags, false, TraceState::default());
    Context::new().with_remote_span_context(context)
}

/// Waits until `complete` returns true for the spans of a trace, and returns them.
async fn spans_of(
    seen: &mut watch::Receiver<Vec<Span>>,
    trace: u128,
    complete: impl Fn(&[Span]) -> bool,
) -> Result<Vec<Span>> {
    let of =
        |all: &[Span]| -> Vec<Span> { all.iter().filter(|span| span.trace == trace.to_be_bytes()).cloned().collect() };
    let came = tokio::time::timeout(WAIT_MAX, seen.wait_for(|all| complete(&of(all)))).await.is_ok();
    ensure!(came, "some spans are missing: {:#?}", seen.with(|all| of(all)));
    Ok(seen.with(|all| of(all)))
}

/// Returns the name, node and parent of each span.
fn tree(spans: &[Span]) -> BTreeSet<(String, String, String)> {
    let parent = |span: &Span| {
        let found = spans.iter().find(|other| other.id == span.parent);
        found.map_or_else(|| "the client".to_owned(), |parent| format!("{} on {}", parent.name, parent.node))
    };
    spans.iter().map(|span| (span.name.clone(), span.node.clone(), parent(span))).collect()
}

fn expected(primary: &str, standbys: &[String]) -> BTreeSet<(String, String, String)> {
    let commit = format!("commit on {primary}");
    let mut tree: BTreeSet<(String, String, String)> = ["queue", "append", "flush", "send", "apply", "acknowledge"]
        .map(|name| (name.to_owned(), primary.to_owned(), commit.clone()))
        .into();
    tree.insert((COMMIT_CALL.to_owned(), primary.to_owned(), "the client".to_owned()));
    tree.insert(("commit".to_owned(), primary.to_owned(), format!("{COMMIT_CALL} on {primary}")));
    for standby in standbys {
        for name in ["remote flush", "apply"] {
            tree.insert((name.to_owned(), standby.clone(), format!("send on {primary}")));
        }
    }
    tree
}

fn now_ns() -> Result<u64> {
    Ok(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_nanos())?)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_commit_is_one_trace_over_all_nodes() -> Result<()> {
    let (endpoint, mut seen) = collector().await?;
    let dir = tempfile::tempdir()?;
    let options = traced_options(dir.path(), &endpoint, &[])?;
    let cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let client = Client::connect(cluster.endpoints(), ClientOptions::default()).await?;

    // The first commit opens the connection and does other one-time work.
    client.put("before", "0").await?;
    let (trace, span) = (0x1111_2222_3333_4444_5555_6666_7777_8888, 0x0a0b_0c0d_0e0f_0102);
    let began_ns = now_ns()?;
    client.put("traced", "1").with_context(traced(trace, span, TraceFlags::SAMPLED)).await?;
    let ended_ns = now_ns()?;
    // If the client does not sample a trace, no node exports spans for it.
    let unsampled = 0x9999_2222_3333_4444_5555_6666_7777_8888;
    client.put("untraced", "1").with_context(traced(unsampled, span, TraceFlags::NOT_SAMPLED)).await?;

    let wanted = expected(&primary, &standbys);
    let spans = spans_of(&mut seen, trace, |spans| tree(spans).is_superset(&wanted)).await?;
    assert_eq!(tree(&spans), wanted, "{spans:#?}");
    // There are two `send` spans, one per standby, and one span of every other kind.
    assert_eq!(spans.len(), wanted.len() + 1, "{spans:#?}");

    let mut by_name: BTreeMap<&str, Vec<&Span>> = BTreeMap::new();
    spans.iter().for_each(|span| by_name.entry(&span.name).or_default().push(span));
    let commit = by_name["commit"][0];
    assert_eq!(by_name[COMMIT_CALL][0].parent, span.to_be_bytes());
    // All processes use the same clock, which may be adjusted slightly.
    let slack_ns = 5_000_000;
    for span in &spans {
        assert_eq!(span.service, "understudy");
        assert!(span.began_ns <= span.ended_ns, "{span:?}");
        assert!(span.began_ns + slack_ns >= began_ns, "{span:?}");
        // A standby may apply the commit after the client has its response. The commit may even be sent to the second
        // standby later, because one acknowledgement is enough.
        let may_come_later = span.node != primary || span.name == "send";
        let until_ns = if may_come_later { ended_ns + 10_000_000_000 } else { ended_ns };
        assert!(span.ended_ns <= until_ns + slack_ns, "{span:?}");
    }
    assert!(by_name["send"].iter().any(|span| span.ended_ns <= ended_ns + slack_ns), "{:#?}", by_name["send"]);
    for name in ["queue", "append", "flush", "acknowledge"] {
        let span = by_name[name][0];
        assert!(span.began_ns + slack_ns >= commit.began_ns && span.ended_ns <= commit.ended_ns + slack_ns, "{span:?}");
    }
    let order = [by_name["queue"][0].ended_ns, by_name["append"][0].ended_ns, by_name["flush"][0].ended_ns];
    assert!(order.is_sorted_by(|a, b| *a <= b + slack_ns), "{order:?}");

    check_cli_trace(dir.path(), &cluster, &mut seen).await?;
    ensure!(
        !seen.with(|all| all.iter().any(|span| span.trace == u128::to_be_bytes(unsampled))),
        "an unsampled commit was traced"
    );
    cluster.finish().await
}

/// Checks that `understudy put` creates a root span, and that the primary's span is its child.
async fn check_cli_trace(dir: &Path, cluster: &Cluster, seen: &mut watch::Receiver<Vec<Span>>) -> Result<()> {
    let endpoints = cluster.endpoints().join(",");
    let command = tokio::process::Command::new(dir.join("understudy"))
        .args(["put", "by-hand", "1", "--endpoints", &endpoints])
        .output()
        .await?;
    ensure!(command.status.success(), "{}", String::from_utf8_lossy(&command.stderr));
    let root = |all: &[Span]| all.iter().find(|span| span.name == "put" && span.node.is_empty()).cloned();
    let below = |all: &[Span]| {
        let root = root(all)?;
        let commit = all.iter().find(|span| span.trace == root.trace && span.name == COMMIT_CALL)?;
        Some((root, commit.clone()))
    };
    let found = tokio::time::timeout(WAIT_MAX, seen.wait_for(|all| below(all).is_some())).await;
    let all = found.context("the trace of the command is missing")??.clone();
    let (root, commit) = below(&all).context("the trace of the command is incomplete")?;
    assert!(root.parent.is_empty(), "{root:?}");
    assert_eq!(commit.parent, root.id);
    Ok(())
}

/// Sends a request on a new connection and returns the status and the body.
pub async fn http(address: &str, request: &str) -> Result<(u16, String)> {
    let mut stream = tokio::net::TcpStream::connect(address).await?;
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    tokio::time::timeout(Duration::from_secs(30), stream.read_to_string(&mut answer)).await??;
    let (head, body) = answer.split_once("\r\n\r\n").context("no end of headers")?;
    let status = head.split_whitespace().nth(1).context("no status")?.parse()?;
    Ok((status, body.to_owned()))
}

pub async fn get(address: &str, path: &str) -> Result<(u16, String)> {
    http(address, &format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n")).await
}

/// Returns the value of a metric sample.
pub fn sample(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Returns the metrics of a node as soon as they show both standbys as streaming.
async fn metrics_with_streaming_standbys(address: &str, primary: &str) -> Result<String> {
    let streaming_standbys = async {
        loop {
            let (status, text) = get(address, "/metrics").await?;
            ensure!(status == 200, "{text}");
            let streaming = text.lines().filter(|line| line.ends_with(",state=\"streaming\"} 1"));
            if streaming.filter(|line| !line.contains(&format!("\"{primary}\""))).count() == 2 {
                return Ok(text);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, streaming_standbys)
        .await
        .context("the metrics do not show both standbys as streaming")?
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_shows_metrics_and_readiness() -> Result<()> {
    let names = ["n1", "n2", "n3"];
    let http_ports: BTreeMap<String, String> = names
        .iter()
        .zip(ports::free(names.len())?)
        .map(|(name, port)| (name.to_string(), format!("127.0.0.1:{port}")))
        .collect();
    let mut options = Options::default();
    for (name, address) in &http_ports {
        options = options.node(name, &["--http-listen", address]);
    }
    let mut cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let client = Client::connect(cluster.endpoints(), ClientOptions::default()).await?;
    for n in 0..10 {
        client.put(format!("key-{n}"), "value").await?;
    }
    client.get("key-0").await?;

    for (name, address) in &http_ports {
        assert_eq!(get(address, "/liveness").await?.0, 200);
        let (status, body) = get(address, "/readiness").await?;
        let role = if *name == primary { "primary" } else { "standby" };
        assert_eq!(status, 200, "{body}");
        assert!(body.contains(&format!("\"role\":\"{role}\"")), "{body}");
        assert!(body.contains(&format!("\"writable\":{}", *name == primary)), "{body}");
        let says_yes = async |path| anyhow::Ok(get(address, path).await?.0 == 200);
        for path in ["/primary", "/leader", "/read-write"] {
            assert_eq!(says_yes(path).await?, *name == primary, "{path}");
        }
        assert_eq!(says_yes("/replica?lag=1GB").await?, *name != primary);
        assert!(says_yes("/read-only?lag=1GB").await? && says_yes("/health").await?);
        let text = metrics_with_streaming_standbys(address, &primary).await?;
        assert_eq!(sample(&text, &format!("understudy_role{{role=\"{role}\"}}")), Some(1.0), "{text}");
        assert_eq!(sample(&text, "understudy_timeline"), Some(1.0), "{text}");
        assert_eq!(sample(&text, "understudy_writable"), Some(1.0), "{text}");
        for member in &names {
            let state = if *member == primary { "running" } else { "streaming" };
            let of = |metric: &str, label: &str| sample(&text, &format!("{metric}{{member=\"{member}\"{label}}}"));
            assert_eq!(of("understudy_member_state", &format!(",state=\"{state}\"")), Some(1.0), "{name}: {text}");
            assert_eq!(of("understudy_member_state", ",state=\"seeding\""), Some(0.0), "{name}: {text}");
            let sync = if *member == primary { 0.0 } else { 1.0 };
            assert_eq!(of("understudy_member_sync_state", ",sync_state=\"quorum\""), Some(sync), "{name}: {text}");
            assert_eq!(of("understudy_member_damaged", ""), Some(0.0), "{name}: {text}");
            let lag = of("understudy_standby_lag_bytes", ",position=\"apply\"");
            assert_eq!(lag.is_some(), *name == primary && *member != primary, "{name}: {text}");
        }
        assert!(sample(&text, "understudy_wal_kept_bytes").is_some_and(|bytes| bytes > 0.0), "{text}");
        assert!(sample(&text, "understudy_wal_oldest_bytes").is_some(), "{text}");
        assert_eq!(sample(&text, "understudy_commits_waiting"), Some(0.0), "{text}");
        assert_eq!(sample(&text, "understudy_commits_waiting_oldest_seconds"), Some(0.0), "{text}");
        assert_eq!(sample(&text, "understudy_read_lease"), Some(0.0), "{text}");
        assert_eq!(sample(&text, "understudy_grpc_connections_max{port=\"client\"}"), Some(2000.0), "{text}");
        let connections = sample(&text, "understudy_grpc_connections{port=\"peer\"}");
        assert!(connections.is_some_and(|count| count >= 2.0), "{text}");
        assert!(sample(&text, "understudy_wal_fsync_seconds_count").is_some_and(|count| count > 0.0), "{text}");
        let stage = if *name == primary { "flush" } else { "remote_flush" };
        let stage = format!("understudy_commit_stage_seconds_count{{stage=\"{stage}\"}}");
        // The second standby may not have flushed the last commits yet, so the exact count is unknown.
        assert!(sample(&text, &stage).is_some_and(|count| count > 0.0), "{stage} of {name}: {text}");
        assert_eq!(get(address, "/nothing").await?.0, 404);
    }
    let (_, text) = get(&http_ports[&primary], "/metrics").await?;
    assert_eq!(sample(&text, "understudy_commits_total{level=\"on\",result=\"committed\"}"), Some(10.0), "{text}");
    assert_eq!(sample(&text, "understudy_commit_seconds_count{level=\"on\"}"), Some(10.0), "{text}");
    assert_eq!(sample(&text, "understudy_commits_in_flight"), Some(0.0), "{text}");
    assert_eq!(sample(&text, "understudy_read_seconds_count{consistency=\"linearizable\"}"), Some(1.0), "{text}");
    let method = "understudy_grpc_requests_total{method=\"understudy.v1.Kv/Commit\",code=\"0\"}";
    assert!(sample(&text, method).is_some_and(|count| count >= 10.0), "{text}");
    for standby in cluster.names().iter().filter(|name| **name != primary) {
        let sent = sample(&text, &format!("understudy_standby_sent_bytes{{member=\"{standby}\"}}"));
        assert!(sent.is_some_and(|sent| sent > 0.0), "{standby}: {text}");
        assert_eq!(
            sample(&text, &format!("understudy_standby_connected{{member=\"{standby}\"}}")),
            Some(1.0),
            "{text}"
        );
    }
    cluster.client(&primary, WAIT_MAX).set_settings(&[("linearizable_reads", "lease")]).await?;
    let leased = async {
        loop {
            let (_, text) = get(&http_ports[&primary], "/metrics").await?;
            if sample(&text, "understudy_read_lease") == Some(1.0) {
                return Ok::<_, anyhow::Error>(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(WAIT_MAX, leased).await??;
    // The metrics show a commit that waits because both standbys are frozen.
    for standby in cluster.names().iter().filter(|name| **name != primary) {
        cluster.freeze(standby)?;
    }
    let waiting = client.put("key-0", "value");
    let seen = async {
        loop {
            let (_, text) = get(&http_ports[&primary], "/metrics").await?;
            if sample(&text, "understudy_commits_waiting_oldest_seconds").is_some_and(|age| age > 0.05) {
                return Ok::<_, anyhow::Error>(());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        seen = tokio::time::timeout(WAIT_MAX, seen) => seen??,
        acknowledged = waiting => anyhow::bail!("the commit was acknowledged: {acknowledged:?}"),
    }
    for standby in cluster.names().iter().filter(|name| **name != primary) {
        cluster.thaw(standby)?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_used_http_port_prevents_the_start_and_an_unusable_collector_does_not() -> Result<()> {
    let taken = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = taken.local_addr()?.to_string();
    let dir = tempfile::tempdir()?;
    let binary = with_environment(dir.path(), &[("OTEL_EXPORTER_OTLP_ENDPOINT", "no address")])?;
    let options = Options::default().node("n1", &["--http-listen", &address]);
    let mut cluster = Cluster::prepare(&options)?;
    cluster.start_node("n1")?;
    ensure!(!cluster.wait_exit("n1").await?.success());
    let log = cluster.log("n1");
    assert!(log.contains(&address) && log.contains("--http-listen"), "{log}");

    let options = Options { names: vec!["n1".to_owned()], binary: Some(binary), ..Options::default() };
    let other = Cluster::start(&options).await?;
    let log = other.log("n1");
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains("it is not a URL")), "{log}");
    for endpoint in ["https://127.0.0.1:1", "no address", &format!("http://{address}")] {
        let mut put = tokio::process::Command::new(cluster_tests::process::server_binary()?);
        put.args(["put", "k", "v", "--endpoints", other.address("n1")]).env("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint);
        let output = put.output().await?;
        ensure!(output.status.success() && output.stderr.starts_with(b"warning: cannot export"), "{output:?}");
    }
    cluster.finish().await?;
    other.finish().await
}
