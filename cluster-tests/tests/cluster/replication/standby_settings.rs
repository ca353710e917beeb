//! History for scans on standbys, `max_async_lag`, and the default durability of a user.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{NodeClient, put_request, random_request_id, read_options, refusal};
use cluster_tests::process::server_binary;
use cluster_tests::view::{View, member};
use cluster_tests::wait::until;
use tonic::{Status, Streaming};
use understudy_api::error::Reason;
use understudy_api::v1::kv_client::KvClient;
use understudy_api::{convert, v1};
use understudy_client::Client;
use understudy_net::{Dialer, Tuning};

use crate::steps;

/// Their values are larger than all buffers between a scan and its client.
const KEYS: usize = 60;

fn put(key: &str, bytes: usize, level: v1::Durability) -> v1::CommitRequest {
    let request = put_request(random_request_id(), key.as_bytes(), &vec![b'v'; bytes]);
    v1::CommitRequest { durability: level.into(), ..request }
}

fn other_than(cluster: &Cluster, primary: &str) -> Result<String> {
    cluster.names().into_iter().find(|name| name != primary).context("a standby")
}

async fn doctor_finds(cluster: &Cluster, node: &str, problem: &str) -> Result<()> {
    let client = Client::connect(vec![cluster.address(node).to_owned()], Default::default()).await?;
    let findings = client.doctor().await?.context("the server lacks the call")?.findings;
    ensure!(findings.iter().any(|finding| finding.problem.contains(problem)), "{findings:?}");
    Ok(())
}

/// A scan whose client has taken only the first page.
struct PausedScan {
    pages: Streaming<v1::ScanResponse>,
    first: v1::ScanResponse,
}

impl PausedScan {
    async fn begin(address: &str) -> Result<Self> {
        let tuning = Tuning { connect_timeout: WAIT_MAX, ping_timeout: WAIT_MAX, ..Tuning::PEER };
        let channel = Dialer::default().channel_with_windows(address, &tuning, 64 << 10, 64 << 10)?;
        let options = Some(read_options(v1::Consistency::Eventual));
        let request = v1::ScanRequest { start: "key/".into(), options, ..Default::default() };
        let mut pages = KvClient::new(channel).scan(request).await?.into_inner();
        let first = pages.message().await?.context("a page")?;
        Ok(Self { pages, first })
    }

    async fn has_history_on(&self, node: &NodeClient) -> Result<bool> {
        let at = v1::ReadOptions { at: self.first.read_position, ..read_options(v1::Consistency::At) };
        match node.read(b"any", at).await {
            Ok(_) => Ok(true),
            Err(status) if refusal(&status).is_some_and(|error| error.reason == Reason::PositionTooOld) => Ok(false),
            Err(status) => Err(status.into()),
        }
    }

    /// Returns the number of all entries.
    async fn finish(mut self) -> Result<usize, Status> {
        let mut entries = self.first.entries.len();
        while let Some(page) = self.pages.message().await? {
            entries += page.entries.len();
        }
        Ok(entries)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_on_a_standby_keeps_its_history_as_long_as_the_settings_say() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().sync("ANY 1 (*)", "preferred")).await?;
    let primary = cluster.wait_settled().await?;
    // The Raft leader stays, because the test needs no election.
    let leader = cluster.view().await.primary().and_then(|status| status.raft.clone()).context("a leader")?.leader;
    let standby = cluster.names().into_iter().find(|name| ![&primary, &leader].contains(&name)).context("a standby")?;
    let (writer, reader) = (cluster.client(&primary, WAIT_MAX), cluster.client(&standby, WAIT_MAX));
    let change = || writer.commit(put("changed", 1, v1::Durability::On));
    for number in 0..KEYS {
        writer.commit(put(&format!("key/{number}"), 100 << 10, v1::Durability::On)).await?;
    }
    let token = change().await?.token;
    reader.read(b"any", v1::ReadOptions { token, ..read_options(v1::Consistency::Session) }).await?;

    let scan = PausedScan::begin(cluster.address(&standby)).await?;
    let seen = |view: &View| member(view.answer(&primary)?, &standby).cloned();
    cluster.wait_for("the hold", WAIT_MAX, |view| seen(view).filter(|it| it.history_held_from_lsn > 0)).await?;
    change().await?;
    writer.set_settings(&[("history_retention", "1s")]).await?;
    cluster.freeze(&standby)?;
    // Without the hold, the history would be gone by then.
    let is_long_away = |it: &v1::MemberStatus| it.heard_ago.and_then(convert::duration) > Some(Duration::from_secs(4));
    cluster.wait_for("a long absence", WAIT_MAX, |view| seen(view).filter(is_long_away)).await?;
    ensure!(scan.has_history_on(&writer).await?, "the hold has ended with the contact");
    doctor_finds(&cluster, &primary, &format!("kept for a scan on {standby}")).await?;
    cluster.thaw(&standby)?;
    ensure!(scan.finish().await? == KEYS);

    for (setting, value, other) in [
        ("max_standby_streaming_delay", "2s", ("hot_standby_feedback", "on")),
        ("hot_standby_feedback", "off", ("max_standby_streaming_delay", "1d")),
    ] {
        let scan = PausedScan::begin(cluster.address(&standby)).await?;
        reader.set_settings(&[(setting, value), other]).await?;
        change().await?;
        until("replay to pass the scan", async || Ok((!scan.has_history_on(&reader).await?).then_some(()))).await?;
        let status = scan.finish().await.err().context("the scan has ended without its versions")?;
        let error = refusal(&status).with_context(|| status.to_string())?;
        ensure!(error.reason == Reason::PositionTooOld && error.get("setting") == Some(setting), "{error:?}");
        ensure!(error.message.contains("conflicts with replay"), "{error}");
        ensure!(error.message.contains(&format!("{setting} is {value}")), "{error}");
    }
    cluster.finish().await
}

/// The only standby is down while the primary takes writes, and it is the only node with data afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_failover_loses_no_more_than_max_async_lag() -> Result<()> {
    const LIMIT: u64 = 16 << 10;
    let mut options = Options { listed: Some(0), ..Options::default() }.sync("ANY 1 (*)", "async");
    options.arguments.extend(["--max-async-lag", "16kB"].map(str::to_owned));
    let mut cluster = Cluster::start(&options.node("n3", &["--witness"])).await?;
    let primary = cluster.wait_settled().await?;
    let standby = other_than(&cluster, &primary)?;
    let client = cluster.client(&primary, WAIT_MAX);
    let mut acknowledged = Vec::new();
    let mut write = async |number: usize| {
        let (key, level) = (format!("key/{number}"), [v1::Durability::Off, v1::Durability::On][number % 2]);
        let position = client.commit(put(&key, 1 << 10, level)).await?.position.context("a position")?;
        acknowledged.push((key, position.lsn));
        anyhow::Ok(())
    };
    // A standby that keeps up lets more than the limit through.
    for number in 0..40 {
        write(number).await?;
    }

    cluster.kill9(&standby)?;
    let writing = async {
        for number in 40..100 {
            write(number).await?;
        }
        anyhow::Ok(())
    };
    let failing = async {
        // Until its own flush, the primary names itself, too.
        let is_held = |status: &&v1::StatusResponse| {
            !status.writable && status.waiting_for.contains("max_async_lag") && !status.waiting_for.contains(&primary)
        };
        let status =
            cluster.wait_for("a held commit", WAIT_MAX, |view| view.answer(&primary).filter(is_held).cloned()).await?;
        ensure!(status.waiting_for == format!("{standby} to come within max_async_lag (16KiB)"), "{status:?}");
        ensure!(status.not_writable_reason.ends_with("needs 1 standby, has 0"), "{status:?}");
        ensure!(client.waiting().await?.commits.iter().map(|commit| &commit.nodes).eq([&vec![standby.clone()]]));
        doctor_finds(&cluster, &primary, "holds commits back").await?;
        cluster.kill9(&primary)
    };
    let (written, failed) = tokio::join!(writing, failing);
    failed?;
    ensure!(written.is_err(), "all commits were acknowledged");

    cluster.start_node(&standby)?;
    let has_opened =
        |view: &View| (member(view.answer(&standby)?, &standby)?.role() == v1::MemberRole::Primary).then_some(());
    cluster.wait_for("the promotion", WAIT_MAX, has_opened).await?;
    let client = cluster.client(&standby, WAIT_MAX);
    let (mut kept_until, mut lost) = (0, Vec::new());
    for (key, lsn) in acknowledged {
        match client.get(key.as_bytes(), v1::Consistency::Linearizable).await?.value {
            Some(_) => kept_until = lsn,
            None => lost.push(lsn),
        }
    }
    ensure!(!lost.is_empty() && lost.iter().all(|lsn| lsn - kept_until <= LIMIT), "{lost:?} after {kept_until}");

    // The new primary has no standby either, until the operator gives up the limit.
    let giving_up = async {
        until("a held commit", async || Ok((client.waiting().await?.total == 1).then_some(()))).await?;
        anyhow::Ok(client.set_settings(&[("max_async_lag", "0")]).await?)
    };
    let (committed, given_up) = tokio::join!(client.commit(put("later", 1, v1::Durability::Off)), giving_up);
    given_up?;
    committed?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_writes_without_a_level_get_the_default_of_their_user() -> Result<()> {
    let (cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    let (cert, key) = certificates.user("admin")?;
    let understudy = async |line: &str| {
        let mut command = tokio::process::Command::new(server_binary()?);
        command.args(["--endpoints", &cluster.endpoints().join(",")]).arg("--tls-ca").arg(certificates.ca_file());
        let output =
            command.arg("--tls-cert").arg(&cert).arg("--tls-key").arg(&key).args(line.split(' ')).output().await?;
        ensure!(output.status.success(), "{line}: {output:?}");
        anyhow::Ok(String::from_utf8(output.stdout)?)
    };
    understudy("user add admin --role admin --no-password").await?;
    understudy("access enable").await?;
    understudy("user durability admin remote_write").await?;
    ensure!(understudy("user list").await?.contains("remote_write"));
    ensure!(understudy("whoami").await?.contains("remote_write"));

    // From now on, every commit above level `local` waits, and the list of waiting commits shows its level.
    let primary = cluster.wait_settled().await?;
    understudy("config set sync_mode=required synchronous_standby_names=nobody").await?;
    let is_blocked = |view: &View| view.answer(&primary)?.sync.clone().filter(|sync| sync.members.is_empty());
    cluster.wait_for("an empty sync list", WAIT_MAX, is_blocked).await?;
    let standby = other_than(&cluster, &primary)?;
    let kv = KvClient::new(steps::channel(&certificates.dialer(Some("admin"))?, cluster.address(&standby))?);
    let admin = NodeClient::new(&certificates.dialer(Some("admin"))?, cluster.address(&primary), WAIT_MAX)?;
    for (change, level) in [(None, v1::Durability::RemoteWrite), (Some("--reset"), v1::Durability::On)] {
        if let Some(change) = change {
            understudy(&format!("user durability admin {change}")).await?;
        }
        let unspecified = || put("key", 1, v1::Durability::Unspecified);
        let [mut single, mut batch, mut txn] = [kv.clone(), kv.clone(), kv.clone()];
        let writing = async {
            tokio::join!(
                single.commit(unspecified()),
                batch.commit_batch(v1::CommitBatchRequest { commits: vec![unspecified()] }),
                txn.txn(steps::request(steps::then([steps::put("key", "value")]))),
            )
        };
        let have_level = until("three commits at this level", async || {
            let commits = admin.waiting().await?.commits;
            Ok((commits.iter().filter(|commit| commit.level() == level).count() == 3).then_some(()))
        });
        tokio::select! {
            answers = writing => anyhow::bail!("no standby has acknowledged, but: {answers:?}"),
            found = have_level => found?,
        }
        kv.clone().commit(put("key", 1, v1::Durability::Local)).await?;
    }
    cluster.finish().await
}
