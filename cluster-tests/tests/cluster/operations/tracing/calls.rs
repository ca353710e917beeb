//! Which calls have a span, and what it shows.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::process::run;
use cluster_tests::requires::tool;
use cluster_tests::wait::until;
use tonic::Request;
use understudy_api::v1;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_net::Dialer;
use understudy_types::WatchExt;

use super::{COMMIT_CALL, Span, collector, find, spans_of, traced_options};
use crate::steps;

const GET: &str = "understudy.v1.Kv/Get";
const SCAN: &str = "understudy.v1.Kv/Scan";
const REPLICATION: &str = "understudy.v1.Cluster/Replication";

fn traceparent(trace: u128, is_sampled: bool) -> String {
    format!("00-{trace:032x}-0000000000000007-0{}", u8::from(is_sampled))
}

fn under<M>(traceparent: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("traceparent", traceparent.parse().expect("ASCII"));
    request
}

/// Whether there are spans with these names and nodes, each a child of the one before it.
fn has_path(spans: &[Span], path: &[(&str, &str)]) -> bool {
    let is = |span: &Span, (name, node): (&str, &str)| span.name == name && span.node == node;
    path.windows(2).all(|pair| {
        let mut parents = spans.iter().filter(|span| is(span, pair[0]));
        parents.any(|parent| spans.iter().any(|span| is(span, pair[1]) && span.parent == parent.id))
    })
}

fn shows_read(spans: &[Span], call: &str, node: &str) -> bool {
    ["confirm", "store"].iter().all(|step| has_path(spans, &[(call, node), (step, node)]))
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_have_spans_only_under_a_sampled_caller_and_no_span_has_a_key() -> Result<()> {
    let (endpoint, mut seen) = collector().await?;
    let dir = tempfile::tempdir()?;
    let options = traced_options(dir.path(), &endpoint, &[("OTEL_TRACES_SAMPLER", "always_on")])?;
    let cluster = Cluster::start(&options.node("n3", &["--witness"])).await?;
    let primary = &*cluster.wait_settled().await?;
    let channel = |name| steps::channel(&Dialer::default(), cluster.address(name));
    let mut kv = KvClient::new(channel("n3")?);
    let mut admin = ClusterClient::new(channel("n3")?);
    let get = || v1::GetRequest { key: "private".into(), options: None };

    kv.get(get()).await?;
    kv.get(under("malformed", get())).await?;
    kv.get(under(&traceparent(1, false), get())).await?;
    admin.status(under(&traceparent(1, true), v1::StatusRequest::default())).await?;

    // Each node exports in order, so the spans of the calls above would have arrived before these.
    kv.get(under(&traceparent(2, true), get())).await?;
    let is_forwarded =
        |spans: &[Span]| has_path(spans, &[(GET, "n3"), (GET, primary)]) && shows_read(spans, GET, primary);
    let spans = spans_of(&mut seen, 2, is_forwarded).await?;
    let call = find(&spans, GET, "n3").context("no call")?;
    let conventions = ["rpc.system", "rpc.service", "rpc.method", "rpc.grpc.status_code"];
    assert_eq!(conventions.map(|name| &call.attributes[name]), ["grpc", "understudy.v1.Kv", "Get", "0"]);
    assert_eq!(call.parent, 7_u64.to_be_bytes());
    for span in seen.get() {
        ensure!(span.trace == call.trace || span.attributes.contains_key("understudy.election"), "{span:?}");
    }

    let request = Some(v1::pipeline_call::Request::Get(get()));
    let calls = vec![v1::PipelineCall { traceparent: traceparent(3, true), request, ..Default::default() }];
    let messages = futures::stream::iter([v1::PipelineRequest { calls }]);
    PipelineClient::new(channel(primary)?).run(messages).await?.into_inner().message().await?;
    spans_of(&mut seen, 3, |spans| shows_read(spans, GET, primary)).await?;

    admin.replication(under(&traceparent(4, true), v1::ReplicationRequest::default())).await?;
    spans_of(&mut seen, 4, |spans| has_path(spans, &[(REPLICATION, "n3"), (REPLICATION, primary)])).await?;

    // A write begins a trace. The message of its refusal quotes the key.
    let condition = Some(v1::precondition::Condition::Present(Default::default()));
    let preconditions = vec![v1::Precondition { key: "private".into(), condition }];
    let commit = v1::CommitRequest { preconditions, ..put_request(random_request_id(), b"private", b"private") };
    ensure!(kv.commit(commit).await.is_err_and(|status| status.message().contains("private")));
    let path = [(COMMIT_CALL, "n3"), (COMMIT_CALL, primary), ("commit", primary)];
    until("the spans of the write", async || Ok(seen.with(|all| has_path(all, &path)).then_some(()))).await?;
    for span in seen.get() {
        ensure!(!span.text.contains("private"), "{span:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn a_read_from_python_is_followed_through_a_standby() -> Result<()> {
    const PROGRAM: &str = "
import sys, understudy
from opentelemetry.sdk.trace import TracerProvider
with understudy.Client(sys.argv[1]) as db, TracerProvider().get_tracer('shop').start_as_current_span('page') as span:
    db.get('k')
    list(db.scan(understudy.prefix('k')))
    print(span.context.trace_id, span.context.span_id)
";
    let python = tool("Python with gRPC", "UNDERSTUDY_PYTHON")?;
    let (endpoint, mut seen) = collector().await?;
    let dir = tempfile::tempdir()?;
    // As outside a network of containers, the client reaches no address that a node advertises.
    let mut options = traced_options(dir.path(), &endpoint, &[])?;
    for (name, port) in options.names.clone().iter().zip(cluster_tests::ports::free(3)?) {
        options = options.node(name, &["--advertise", &format!("127.0.0.1:{port}")]);
    }
    let cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standby = &cluster.names().into_iter().find(|name| *name != primary).context("no standby")?;

    let printed = run(Command::new(python).args(["-B", "-c", PROGRAM, cluster.address(standby)]))?;
    let (trace, parent) = printed.trim().split_once(' ').context("no ids")?;
    let is_complete = |spans: &[Span]| shows_read(spans, GET, standby) && shows_read(spans, SCAN, standby);
    let spans = spans_of(&mut seen, trace.parse()?, is_complete).await?;
    for call in [GET, SCAN] {
        let span = find(&spans, call, standby).context(call)?;
        assert_eq!(span.parent, parent.parse::<u64>()?.to_be_bytes());
        assert_eq!(span.attributes["rpc.grpc.status_code"], "0");
    }
    cluster.finish().await
}
