//! An election is one trace over all nodes, and seeds and backups have a span, whatever the ratio of sampling is.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::Cluster;
use cluster_tests::wait::until;
use understudy_types::WatchExt;

use super::{Span, collector, find, http_collector, spans_of, traced_options};
use crate::backup::wal::understudy;

const NO_SAMPLES: [(&str, &str); 2] = [("OTEL_TRACES_SAMPLER", "traceidratio"), ("OTEL_TRACES_SAMPLER_ARG", "0")];

/// The manual shows this output.
fn print(root: &Span, spans: &[Span]) {
    let mut spans = spans.to_vec();
    spans.sort_by_key(|span| span.began_ns);
    for span in spans {
        let [began, ended] = [span.began_ns, span.ended_ns].map(|ns| ns.saturating_sub(root.began_ns) / 1_000_000);
        println!("{:9} {} {began:4} to {ended:4} ms {:?}", span.name, span.node, span.attributes);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failover_is_one_trace_with_a_root_and_spans_of_both_survivors() -> Result<()> {
    let (endpoint, mut seen) = collector().await?;
    let dir = tempfile::tempdir()?;
    let mut cluster = Cluster::start(&traced_options(dir.path(), &endpoint, &NO_SAMPLES)?).await?;
    let old = cluster.wait_settled().await?;
    understudy(&cluster, &["put", "k", "v"])?;

    cluster.kill9(&old)?;
    understudy(&cluster, &["put", "k", "w", "--timeout", "60s"])?;
    let history = understudy(&cluster, &["history"])?;
    let entry = history.as_array().and_then(|entries| entries.last()).context("no timeline")?;
    let [id, winner, reason] = ["trace_id", "node", "reason"].map(|field| entry[field].as_str().unwrap_or_default());
    let standby = &cluster.names().into_iter().find(|name| *name != old && name != winner).context("no standby")?;

    let wanted = [("election", winner), ("seal", winner), ("open", winner), ("seal", standby), ("follow", standby)];
    let promotion = |spans: &[Span]| spans.iter().rfind(|span| span.name == "promote").cloned();
    let is_complete = |spans: &[Span]| {
        wanted.iter().all(|(name, node)| find(spans, name, node).is_some()) && promotion(spans).is_some()
    };
    let trace = u128::from_str_radix(id, 16)?;
    let spans = spans_of(&mut seen, trace, is_complete).await?;
    let root = find(&spans, "election", winner).context("no root")?;
    print(root, &spans);

    assert!(root.parent.is_empty());
    assert_eq!(root.attributes["understudy.reason"], reason);
    assert!(root.began_ns < find(&spans, "open", winner).context("no opening")?.began_ns);
    let promotion = promotion(&spans).context("no promotion")?;
    assert_eq!(promotion.attributes["understudy.winner"], winner);
    assert!(promotion.attributes["understudy.why"].contains(standby), "{promotion:?}");
    cluster.wait_for_log(standby, &format!("trace_id={id}")).await?;

    cluster.start_node(&old)?;
    let spans = spans_of(&mut seen, trace, |spans| find(spans, "follow", &old).is_some()).await?;
    assert_eq!(spans.iter().filter(|span| span.parent != root.id).count(), 1, "{spans:#?}");
    ensure!(seen.with(|all| all.iter().all(|span| span.attributes.contains_key("understudy.election"))));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_a_seed_and_a_blocked_election_are_exported_over_http() -> Result<()> {
    let (endpoint, seen) = http_collector().await?;
    let dir = tempfile::tempdir()?;
    let variables = [NO_SAMPLES[0], NO_SAMPLES[1], ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")];
    let never = ["--failover-priority", "0"];
    let mut options = traced_options(dir.path(), &endpoint, &variables)?.node("n2", &never).node("n3", &never);
    options.listed = Some(0);
    let mut cluster = Cluster::start(&options).await?;
    let span_with = async |name: &str, attribute: &str, text: &str| {
        let fits =
            |span: &Span| span.name == name && span.attributes.get(attribute).is_some_and(|it| it.contains(text));
        until(name, async || Ok(seen.with(|all| all.iter().any(fits)).then_some(()))).await
    };

    let repository = tempfile::tempdir()?;
    understudy(&cluster, &["config", "set", &format!("archive_url=file://{}", repository.path().display())])?;
    understudy(&cluster, &["backup", "create"])?;
    span_with("backup", "understudy.backup", "").await?;

    understudy(&cluster, &["members", "reseed", "n3", "--from", "n1"])?;
    span_with("seed", "understudy.source", "n1").await?;
    cluster.wait_settled().await?;

    cluster.kill9("n1")?;
    span_with("blocked", "understudy.why", "n1").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collector_that_hangs_holds_up_neither_commits_nor_a_failover() -> Result<()> {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", silent.local_addr()?);
    let dir = tempfile::tempdir()?;
    let variables = [("OTEL_EXPORTER_OTLP_TIMEOUT", "3600000"), ("OTEL_BSP_MAX_QUEUE_SIZE", "1")];
    let mut cluster = Cluster::start(&traced_options(dir.path(), &endpoint, &variables)?).await?;
    let old = cluster.wait_settled().await?;
    understudy(&cluster, &["put", "k", "v"])?;

    ensure!(cluster.stop_node(&old).await?.success());
    understudy(&cluster, &["put", "k", "w", "--timeout", "60s"])?;
    cluster.finish().await
}
