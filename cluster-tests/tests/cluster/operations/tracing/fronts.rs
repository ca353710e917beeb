//! A write is checked, counted and traced, whichever front it comes through.

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::ports;
use cluster_tests::wait::{eventually, until};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_client::{Client, Security};
use understudy_etcd_api::etcdserverpb as etcd;
use understudy_types::WatchExt;
use understudy_types::limits::KEY_BYTES_MAX;

use super::{Span, collector, exporting, sample, spans_of, with_environment};
use crate::replication::subscriptions::site::Site;
use crate::steps;

const CLIENT_SPAN: u64 = 7;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Front {
    Unary,
    Batch,
    Pipeline,
    Txn,
    Etcd,
}

impl Front {
    async fn put(self, channel: Channel, key: &str, trace: u128) -> Result<(), Status> {
        let traceparent = format!("00-{trace:032x}-{CLIENT_SPAN:016x}-01");
        let mut head = Request::new(());
        head.metadata_mut().insert("traceparent", traceparent.parse().expect("ASCII"));
        let commit = put_request(random_request_id(), key.as_bytes(), b"v");

        match self {
            Self::Unary => KvClient::new(channel).commit(head.map(|()| commit)).await.map(drop),
            Self::Batch => {
                let batch = head.map(|()| v1::CommitBatchRequest { commits: vec![commit] });
                let mut results = KvClient::new(channel).commit_batch(batch).await?.into_inner().results;
                let Some(v1::commit_result::Result::Failed(failure)) = results.remove(0).result else { return Ok(()) };
                Err(failure.into())
            }
            Self::Pipeline => {
                let request = Some(v1::pipeline_call::Request::Commit(commit));
                let calls = vec![v1::PipelineCall { traceparent, request, ..Default::default() }];
                let messages = futures::stream::iter([v1::PipelineRequest { calls }]);
                let mut responses = PipelineClient::new(channel).run(messages).await?.into_inner();
                let answer = responses.message().await?.expect("an answer").answers.remove(0);
                let Some(v1::pipeline_answer::Result::Failed(failure)) = answer.result else { return Ok(()) };
                Err(failure.into())
            }
            Self::Txn => {
                let txn = steps::request(steps::then([steps::put(key, "v")]));
                KvClient::new(channel).txn(head.map(|()| txn)).await.map(drop)
            }
            Self::Etcd => {
                let put = etcd::PutRequest { key: key.to_owned().into(), ..Default::default() };
                etcd::kv_client::KvClient::new(channel).put(head.map(|()| put)).await.map(drop)
            }
        }
    }
}

async fn commits(certificates: &Certificates, http: &str) -> Result<f64> {
    let (cert, key) = certificates.user("admin")?;
    let mut curl = tokio::process::Command::new("curl");
    curl.args(["--silent", "--fail", "--noproxy", "*", &format!("https://{http}/metrics")]);
    curl.arg("--cacert").arg(certificates.ca_file()).arg("--cert").arg(cert).arg("--key").arg(key);
    let output = curl.output().await?;
    ensure!(output.status.success(), "{output:?}");

    let metrics = String::from_utf8(output.stdout)?;
    Ok(sample(&metrics, r#"understudy_commits_total{level="on",result="committed"}"#).unwrap_or(0.0))
}

fn named<'a>(spans: &'a [Span], name: &str) -> Vec<&'a Span> {
    spans.iter().filter(|span| span.name == name).collect()
}

/// The nodes of the spans between the only commit and the client; `None` while one is missing.
fn calls_above_commit(spans: &[Span]) -> Option<Vec<&String>> {
    let [mut span] = named(spans, "commit")[..] else { return None };
    let mut nodes = Vec::new();
    while span.parent != CLIENT_SPAN.to_be_bytes() {
        span = spans.iter().find(|other| other.id == span.parent)?;
        nodes.push(&span.node);
    }
    Some(nodes)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_through_each_front_is_checked_counted_and_traced() -> Result<()> {
    let (endpoint, mut seen) = collector().await?;
    let dir = tempfile::tempdir()?;
    let variables = exporting(&endpoint);
    let binary = with_environment(dir.path(), &variables.each_ref().map(|(name, value)| (*name, value.as_str())))?;
    let mut options = Options { binary: Some(binary), ..Options::default() }.etcd()?;
    let names = options.names.clone();
    let listeners: Vec<_> = ports::free(names.len())?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    for (name, http) in names.iter().zip(&listeners) {
        options = options.node(name, &["--http-listen", http]);
    }

    let (cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standby = names.iter().find(|name| **name != primary).context("no standby")?;
    let http = &listeners[names.iter().position(|name| *name == primary).context("no primary")?];

    let (cert, key) = certificates.user("admin")?;
    let security = Security::new().ca(certificates.ca_file()).certificate(cert, key);
    let admin = Client::connect_with(cluster.endpoints(), Default::default(), security).await?;
    for role in ["admin", "readwrite", "readonly"] {
        let roles = vec![role.to_owned()];
        admin.add_user(v1::AddUserRequest { name: role.to_owned(), roles, ..Default::default() }).await?;
    }
    admin.enable_access(true).await?;

    let channel = |user: &str, address: &str| steps::channel(&certificates.dialer(Some(user))?, address);
    eventually("access control on the primary", async || {
        ensure!(Front::Unary.put(channel("readonly", cluster.address(&primary))?, "k", 1).await.is_err());
        Ok(())
    })
    .await?;

    let fronts = [Front::Unary, Front::Batch, Front::Pipeline, Front::Txn, Front::Etcd];
    let ways = fronts.into_iter().flat_map(|front| [(front, &primary), (front, standby)]);
    for (trace, (front, node)) in (2..).zip(ways) {
        let way = format!("{front:?} at {node}");
        let address = if front == Front::Etcd { cluster.etcd_address(node) } else { cluster.address(node) };
        let writer = channel("readwrite", address)?;
        let before = commits(&certificates, http).await?;

        let denied = front.put(channel("readonly", address)?, "k", 1).await;
        assert_eq!(denied.map_err(|status| status.code()), Err(Code::PermissionDenied), "{way}");
        let too_long = front.put(writer.clone(), &"k".repeat(KEY_BYTES_MAX + 1), 1).await;
        assert_eq!(too_long.map_err(|status| status.code()), Err(Code::InvalidArgument), "{way}");

        front.put(writer, "k", trace).await.context(way.clone())?;
        assert_eq!(commits(&certificates, http).await?, before + 1.0, "{way}");

        let is_complete = |spans: &[Span]| calls_above_commit(spans).is_some() && named(spans, "append").len() == 1;
        let spans = spans_of(&mut seen, trace, is_complete).await.context(way.clone())?;
        let commit = named(&spans, "commit")[0];
        assert_eq!(commit.node, primary, "{way}");
        let mut nodes = vec![&primary, node];
        nodes.dedup();
        assert_eq!(calls_above_commit(&spans), Some(nodes), "{way}");
        assert_eq!(named(&spans, "append")[0].parent, commit.id, "{way}");
    }

    // A subscription has no client, so its commit begins a trace.
    let source = Site::start(&[]).await?;
    let subscriber = Site { cluster, client: admin };
    subscriber.subscribe(&source).await?;
    let before = commits(&certificates, http).await?;
    let began_ns = super::now_ns()?;

    source.client.put("k/1", "v").await?;
    subscriber.catch_up().await?;
    assert_eq!(commits(&certificates, http).await?, before + 1.0);
    let is_traced = |spans: &Vec<Span>| named(spans, "commit").iter().any(|span| span.began_ns >= began_ns);
    until("the span of the subscription", async || Ok(seen.with(is_traced).then_some(()))).await?;

    subscriber.finish().await?;
    source.finish().await
}
