//! Many calls on one stream: by a plain stub, by the Rust client, and between a standby and the primary.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::ports;
use cluster_tests::wait::until;
use futures::TryStreamExt;
use futures::future::try_join_all;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use understudy_api::error::Reason;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_api::v1::{self, pipeline_answer::Result as Answer, pipeline_call::Request as Call};
use understudy_client::{Client, Commit, Scan, Security};
use understudy_net::Dialer;
use understudy_types::WatchExt;
use understudy_types::limits::{PIPELINE_CALLS_MAX, PIPELINE_MESSAGE_BYTES_MAX, SMALL_REQUEST_BYTES_MAX};

use crate::steps::{self, expect_refusal};

struct Stream {
    requests: mpsc::UnboundedSender<v1::PipelineRequest>,
    responses: Streaming<v1::PipelineResponse>,
    answers: BTreeMap<u64, Answer>,
    sent: u64,
}

impl Stream {
    async fn open(channel: Channel, token: Option<&str>) -> Result<Self> {
        let (requests, mut queued) = mpsc::unbounded_channel();
        let mut request = Request::new(futures::stream::poll_fn(move |context| queued.poll_recv(context)));
        if let Some(token) = token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse()?);
        }
        let responses = PipelineClient::new(channel).run(request).await?.into_inner();
        Ok(Self { requests, responses, answers: BTreeMap::new(), sent: 0 })
    }

    /// Sends one message, and returns the ids of its calls.
    fn send(&mut self, timeout_ms: u64, requests: impl IntoIterator<Item = Call>) -> Result<Vec<u64>> {
        let call = |(id, request)| v1::PipelineCall { id, timeout_ms, request: Some(request), ..Default::default() };
        let calls: Vec<_> = (self.sent..).zip(requests).map(call).collect();
        let ids: Vec<_> = calls.iter().map(|call| call.id).collect();
        self.sent += ids.len() as u64;
        self.requests.send(v1::PipelineRequest { calls })?;
        Ok(ids)
    }

    async fn answer(&mut self, id: u64) -> Result<Result<Answer, Status>> {
        loop {
            if let Some(answer) = self.answers.remove(&id) {
                return Ok(if let Answer::Failed(failure) = answer { Err(failure.into()) } else { Ok(answer) });
            }
            let message = timeout(WAIT_MAX, self.responses.message()).await??.context("the stream has ended")?;
            self.answers.extend(message.answers.into_iter().filter_map(|answer| Some((answer.id, answer.result?))));
        }
    }

    async fn call(&mut self, timeout_ms: u64, request: Call) -> Result<Result<Answer, Status>> {
        let id = self.send(timeout_ms, [request])?[0];
        self.answer(id).await
    }

    async fn expect_end(mut self, reason: Reason) -> Result<()> {
        expect_refusal("the end of the stream", timeout(WAIT_MAX, self.responses.message()).await?, reason)
    }
}

fn put(key: &str, value: &[u8]) -> Call {
    Call::Commit(put_request(random_request_id(), key.as_bytes(), value))
}

fn get(key: &str) -> Call {
    Call::Get(v1::GetRequest { key: key.to_owned().into(), options: None })
}

fn get_at(lsn: u64) -> Call {
    let at = Some(v1::Position { timeline: 1, lsn });
    let options = v1::ReadOptions { consistency: v1::Consistency::At.into(), at, ..Default::default() };
    Call::Get(v1::GetRequest { key: "k".into(), options: Some(options) })
}

/// The sum of the series that contain all `words`.
async fn metric(http: &str, words: &[&str]) -> Result<u64> {
    let mut curl = tokio::process::Command::new("curl");
    let metrics = curl.args(["--silent", "--noproxy", "*", &format!("http://{http}/metrics")]).output().await?.stdout;
    let metrics = String::from_utf8(metrics)?;
    let series = metrics.lines().filter(|line| words.iter().all(|word| line.contains(word)));
    Ok(series.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum())
}

/// The node has the keys k, locked and n.
async fn check_scans_and_counts(cluster: &Cluster, stream: &mut Stream, channel: Channel) -> Result<()> {
    let client = Client::connect(cluster.endpoints(), Default::default()).await?;
    let large = vec![0; 200 << 10];
    client
        .commit(Commit::new().put("x1", large.clone()).put("x2", large).delete("n").put("n", "again").delete("none"))
        .await?;
    let all = v1::Keys { keys: Some(v1::keys::Keys::Prefix("".into())) };
    let counted = KvClient::new(channel).count(v1::CountRequest { keys: Some(all), options: None }).await?;
    assert_eq!(counted.get_ref().count, 5);

    let scan = |limit| Call::Scan(v1::ScanRequest { limit, ..Default::default() });
    ensure!(matches!(stream.call(0, scan(3)).await??, Answer::Scan(page) if page.entries.len() == 3));
    expect_refusal("a scan of two pages", stream.call(0, scan(5)).await?, Reason::LimitExceeded)?;

    // The first scans open the client's pipeline, which declines the last one.
    let short = [(Scan::range("a", "o").reverse(), 3), (Scan::prefix("none"), 0)];
    for (scan, expected) in short.into_iter().cycle().take(40).chain([(Scan::all(), 5)]) {
        let entries: Vec<_> = client.scan(scan.limit(9)).await?.into_stream().try_collect().await?;
        assert_eq!(entries.len(), expected);
    }

    // Nothing is cached between large values, so the first page ends among the deleted keys.
    let jobs = || (0..700).map(|number| format!("x1/{number:03}"));
    client.commit(jobs().fold(Commit::new(), |commit, job| commit.put(job, "job"))).await?;
    client.commit(jobs().take(699).fold(Commit::new(), |commit, job| commit.delete(job))).await?;
    let head = Call::Scan(v1::ScanRequest { start: "x1/".into(), limit: 1, ..Default::default() });
    let Answer::Scan(page) = stream.call(0, head).await?? else { bail!("no scan") };
    ensure!(
        page.entries.len() == 1 && page.entries.last_key()? == Some("x1/699".into()) && page.read_position.is_some()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_call_has_its_own_result_and_waits_for_no_other() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let options = Options { names: vec!["n1".to_owned()], ..Options::default() }.node("n1", &["--http-listen", &http]);
    let mut cluster = Cluster::start(&options).await?;
    cluster.wait_settled().await?;
    let (node, channel) = (cluster.client("n1", WAIT_MAX), steps::channel(&Dialer::default(), cluster.address("n1"))?);
    node.prepare(steps::prepare("holder", steps::then([steps::put("locked", "1")]))).await?;
    let commits = async || metric(&http, &["understudy_commits_total", "\"committed\""]).await;
    let commits_before = commits().await?;
    let mut stream = Stream::open(channel.clone(), None).await?;

    let increment = Call::Txn(steps::request(steps::then([steps::increment("n", 1)])));
    let malformed = [get(""), Call::Commit(Default::default()), put("k", &[0; SMALL_REQUEST_BYTES_MAX])];
    let ids = stream.send(0, [put("locked", b"2"), put("k", b"v"), increment].into_iter().chain(malformed))?;
    let Answer::Commit(committed) = stream.answer(ids[1]).await?? else { bail!("no commit") };
    ensure!(matches!(stream.answer(ids[2]).await??, Answer::Txn(txn) if txn.succeeded));
    for (id, reason) in ids[3..].iter().zip([Reason::InvalidArgument, Reason::InvalidArgument, Reason::LimitExceeded]) {
        expect_refusal("a malformed call", stream.answer(*id).await?, reason)?;
    }
    assert_eq!(commits().await? - commits_before, 2);
    let future = committed.position.context("a position")?.lsn + (1 << 30);
    expect_refusal("a late read", stream.call(50, get_at(future)).await?, Reason::PositionNotReached)?;
    expect_refusal("a locked key", stream.call(2_000, put("locked", b"3")).await?, Reason::KeyLocked)?;

    // More calls than the server takes at once.
    let reads = [(); 3].map(|()| stream.send(0, vec![get("k"); PIPELINE_CALLS_MAX / 2]));
    for id in reads.into_iter().collect::<Result<Vec<_>>>()?.concat() {
        ensure!(matches!(stream.answer(id).await??, Answer::Get(found) if found.version == committed.position));
    }
    assert_eq!(metric(&http, &["Kv/Get", "code=\"0\""]).await?, 3 * PIPELINE_CALLS_MAX as u64 / 2);
    ensure!(stream.answers.is_empty(), "the first commit still waits");
    node.finish_prepared(steps::finish("holder"), true).await?;
    stream.answer(ids[0]).await??;
    check_scans_and_counts(&cluster, &mut stream, channel.clone()).await?;

    for calls in [vec![get("k"); PIPELINE_CALLS_MAX + 1], vec![put("k", &vec![0; PIPELINE_MESSAGE_BYTES_MAX])]] {
        let mut other = Stream::open(channel.clone(), None).await?;
        other.send(0, calls)?;
        other.expect_end(Reason::LimitExceeded).await?;
    }

    // A stop waits for the call that has begun, but not for the client to close its streams.
    let idle = Stream::open(channel.clone(), None).await?;
    let ids = stream.send(1_000, [get_at(future), get("k")])?;
    stream.answer(ids[1]).await??;
    let stop = v1::StopRequest { mode: v1::StopMode::Smart.into(), restart: false, force: true };
    v1::cluster_client::ClusterClient::new(channel).stop(stop).await?;
    expect_refusal("a read during the stop", stream.answer(ids[0]).await?, Reason::PositionNotReached)?;
    stream.expect_end(Reason::NotReady).await?;
    idle.expect_end(Reason::NotReady).await?;
    ensure!(cluster.wait_exit("n1").await?.success());
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_with_its_token_and_the_client_opens_another() -> Result<()> {
    let (cluster, certificates) =
        Cluster::start_with_tls(&Options { names: vec!["n1".to_owned()], ..Options::default() }).await?;
    let connect = |security: Security| {
        Client::connect_with(cluster.endpoints(), Default::default(), security.ca(certificates.ca_file()))
    };
    let (cert, key) = certificates.user("admin")?;
    let admin = connect(Security::new().certificate(cert, key)).await?;
    for (name, role) in [("admin", "admin"), ("app", "readwrite"), ("gone", "readwrite")] {
        let (name, password, roles) = (name.to_owned(), "the password".to_owned(), vec![role.to_owned()]);
        admin.add_user(v1::AddUserRequest { name, password, roles, ..Default::default() }).await?;
    }
    admin.enable_access(true).await?;
    let channel = steps::channel(&certificates.dialer(None)?, cluster.address("n1"))?;

    let mut revoked = Stream::open(channel.clone(), Some(&admin.login("gone", "the password").await?.token)).await?;
    revoked.call(0, put("k", b"v")).await??;
    admin.remove_user("gone").await?;
    let refused = until("the revocation", async || Ok(revoked.call(0, get("k")).await?.err())).await?;
    expect_refusal("a revoked token", Err::<(), _>(refused), Reason::Unauthenticated)?;
    revoked.expect_end(Reason::Unauthenticated).await?;

    let setting =
        v1::SetSettingsRequest { settings: [("token_lifetime".into(), "3s".into())].into(), ..Default::default() };
    admin.set_settings(setting).await?;
    let app = connect(Security::new().password("app", "the password")).await?;
    app.get("k").await?;
    // The first token of the client is older than this one.
    let mut expiring = Stream::open(channel, Some(&admin.login("app", "the password").await?.token)).await?;
    let expiry = async {
        loop {
            app.put("k", "v").await?;
            if let Err(refused) = expiring.call(0, get("k")).await? {
                return expect_refusal("an expired token", Err::<(), _>(refused), Reason::Unauthenticated);
            }
        }
    };
    timeout(WAIT_MAX, expiry).await??;
    expiring.expect_end(Reason::Unauthenticated).await?;
    app.put("k", "v").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writes_take_effect_once_over_a_switchover_and_a_crash() -> Result<()> {
    const WRITERS: usize = 16;
    const STEP: usize = 600;
    let ports = ports::free(3)?;
    let http = |name: &str| format!("127.0.0.1:{}", ports[usize::from(name.as_bytes()[1] - b'1')]);
    let options = Options::default();
    let options = ["n1", "n2", "n3"].iter().fold(options, |all, name| all.node(name, &["--http-listen", &http(name)]));
    let mut cluster = Cluster::start(&options).await?;
    let first = cluster.wait_settled().await?;
    let others: Vec<_> = cluster.names().into_iter().filter(|name| *name != first).collect();
    let client = Client::connect(cluster.endpoints(), Default::default()).await?;
    let forwarder = steps::channel(&Dialer::default(), cluster.address(&others[1]))?;
    let mut through_standby = Stream::open(forwarder.clone(), None).await?;
    through_standby.call(0, put("k", b"v")).await??;
    ensure!(matches!(through_standby.call(0, get("k")).await??, Answer::Get(found) if found.value.is_some()));

    let (done, is_over) = (watch::Sender::new(0), watch::Sender::new(false));
    let write = async |writer: usize| {
        while !is_over.get() {
            if writer.is_multiple_of(2) {
                client.increment("n", 1).await?;
                let own = client.put(format!("k{writer}"), "v").await?.position;
                ensure!(client.get(format!("k{writer}")).await?.found.is_some_and(|found| found.version == own));
            } else {
                let increment = steps::request(steps::then([steps::increment("n", 1)]));
                KvClient::new(forwarder.clone()).txn(increment).await?;
            }
            done.send_modify(|done| *done += 1);
        }
        anyhow::Ok(())
    };
    let progress = async || {
        let goal = done.get() + STEP;
        timeout(Duration::from_secs(60), done.subscribe().wait_for(|done| *done >= goal)).await?.map(drop)?;
        anyhow::Ok(())
    };
    let disturb = async {
        progress().await?;
        ensure!(metric(&http(&first), &["Pipeline/Run", "code=\"0\""]).await? > 0, "the client has opened a pipeline");
        cluster.client(&first, WAIT_MAX).switchover(&others[0]).await?;
        progress().await?;
        assert_eq!(cluster.wait_settled().await?, others[0]);
        cluster.kill9(&others[0])?;
        progress().await?;
        is_over.send_replace(true);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all((0..WRITERS).map(write)), disturb)?;
    assert_eq!(client.increment("n", 0).await?, i64::try_from(done.get())?);
    cluster.start_node(&others[0])?;
    cluster.wait_settled().await?;
    cluster.finish().await
}
