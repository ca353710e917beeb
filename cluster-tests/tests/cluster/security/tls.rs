//! Clusters with TLS. The tests of `understudy_net::tls` cover single connections and the files.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use cluster_tests::{ports, process, requires};
use futures::stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Code, Status};
use understudy_api::internal::joining_client::JoiningClient;
use understudy_api::internal::mesh_client::MeshClient;
use understudy_api::internal::raft_client::RaftClient;
use understudy_api::internal::replication_client::ReplicationClient;
use understudy_api::internal::seeding_client::SeedingClient;
use understudy_api::v1::backup_client::BackupClient;
use understudy_api::{internal, v1};
use understudy_net::Tuning;
use understudy_net::tls::TlsMode;
use understudy_types::ClusterVersion;
use understudy_types::NodeId;

use crate::backup::recovery::understudy;

async fn connect_as(certificates: &Certificates, name: &str, address: &str) -> Result<Channel> {
    let tuning = Tuning { connect_timeout: WAIT_MAX, ping_timeout: WAIT_MAX, ..Tuning::PEER };
    Ok(certificates.member_dialer(name)?.connect(address, &tuning).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_moves_to_tls_and_to_new_certificates_under_load() -> Result<()> {
    let mut scenario = Scenario::start().await?;
    let certificates = scenario.cluster.install_certificates()?;
    let names = scenario.cluster.names();
    for mode in TlsMode::ALL {
        for name in &names {
            scenario.cluster.launch_mut(name).set_flag("--tls-mode", mode.as_str());
            scenario.cluster.stop_node(name).await?;
            scenario.cluster.start_node(name)?;
            scenario.cluster.wait_settled().await?;
            scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
        }
        if mode == TlsMode::Allow {
            scenario.cluster.set_dialer(certificates.dialer(None)?);
            scenario.workload.replace_clients(&scenario.cluster).await?;
        }
    }
    for name in &names {
        ensure!(!scenario.cluster.log(name).contains("refused because of tls"), "{name} saw a refused connection");
    }

    // The open connections have the old certificates, so the revocation ends all of them.
    let mut old = Vec::new();
    for name in &names {
        old.push(std::fs::read_to_string(certificates.node_file(name))?);
        certificates.issue_node(name)?;
        scenario.cluster.wait_for_log(name, "read the changed tls files").await?;
    }
    certificates.revoke(&old.iter().map(String::as_str).collect::<Vec<_>>())?;
    for name in &names {
        scenario.cluster.reload(name)?;
    }
    scenario.cluster.wait_for_log(&names[0], "is revoked").await?;

    let primary = scenario.cluster.wait_settled().await?;
    let before = scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    scenario.cluster.kill9(&primary)?;
    scenario.workload.wait_timeline_after(before.timeline(), WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    scenario.verdict().await?;
    Ok(())
}

/// The answers to every call of the peer port in which the caller claims to be `node`.
async fn speak_for(channel: &Channel, node: u64) -> Vec<(&'static str, Option<Status>)> {
    let message = internal::RaftMessage { source_node_id: node, ..Default::default() };
    let proposal = internal::ProposeRequest { source_node_id: node, ..Default::default() };
    let join = internal::JoinRequest { node_id: node, ..Default::default() };
    let wal = internal::from_standby::Message::Start(internal::Start {
        node_id: node,
        restores_zeros: true,
        ..Default::default()
    });
    let wal = stream::iter([internal::FromStandby { message: Some(wal) }]);
    let seed = internal::from_seeded::Message::Start(internal::SeedStart {
        node_id: node,
        newest_version: ClusterVersion::NEWEST.get(),
        ..Default::default()
    });
    let seed = stream::iter([internal::FromSeeded { message: Some(seed) }]);
    let heartbeat = internal::mesh_message::Kind::Beat(internal::Beat { node_id: node, ..Default::default() });
    let heartbeats = stream::iter([internal::MeshMessage { kind: Some(heartbeat) }]);
    let heartbeats = async { MeshClient::new(channel.clone()).beats(heartbeats).await?.into_inner().message().await };
    let mut raft = RaftClient::new(channel.clone());
    vec![
        ("append", raft.append_entries(message.clone()).await.err()),
        ("vote", raft.vote(message.clone()).await.err()),
        ("pre-vote", raft.pre_vote(message.clone()).await.err()),
        ("transfer", raft.transfer_leadership(message.clone()).await.err()),
        ("snapshot", raft.install_snapshot(stream::iter([message])).await.err()),
        ("propose", raft.propose(proposal).await.err()),
        ("beats", heartbeats.await.err()),
        ("join", JoiningClient::new(channel.clone()).join(join).await.err()),
        ("wal", ReplicationClient::new(channel.clone()).stream(wal).await.err()),
        ("seed", SeedingClient::new(channel.clone()).seed(seed).await.err()),
    ]
}

fn is_denied(status: &Option<Status>) -> bool {
    status.as_ref().is_some_and(|status| status.code() == Code::PermissionDenied)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_speaks_for_its_member_only_and_not_after_a_removal() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4"].map(str::to_owned).to_vec();
    let (mut cluster, certificates) =
        Cluster::start_with_tls(&Options { names, joining: vec!["n4".to_owned()], ..Options::default() }).await?;
    let has_joined = |name: &'static str| {
        move |view: &View| member(view.primary()?, name).filter(|member| member.voter && !member.joining).map(drop)
    };
    cluster.start_node("n4")?;
    cluster.wait_for("n4 to join", WAIT_MAX, has_joined("n4")).await?;
    let primary = cluster.wait_settled().await?;
    let other = if primary == "n2" { "n3" } else { "n2" };
    let (client, address) = (cluster.client(&primary, WAIT_MAX), cluster.peer_address(&primary).to_owned());
    client.remove_member("n4").await?;
    let is_told = |view: &View| view.answer("n4")?.not_writable_reason.contains("was removed").then_some(());
    cluster.wait_for("n4 to learn of its removal", WAIT_MAX, is_told).await?;

    let id: NodeId = member(&client.status().await?, other).context("a member")?.node_id.parse()?;
    certificates.issue_node("stranger")?;
    for name in [primary.as_str(), "n4", "stranger"] {
        let channel = connect_as(&certificates, name, &address).await?;
        for (call, status) in speak_for(&channel, id.get()).await {
            ensure!(is_denied(&status), "{call} of {name} for {other}: {status:?}");
        }
        if name != primary {
            let recall = RaftClient::new(channel.clone()).recall(internal::RecallRequest {}).await.err();
            let backup = BackupClient::new(channel).create_backup(v1::CreateBackupRequest::default()).await.err();
            ensure!(is_denied(&recall) && is_denied(&backup), "{name}: {recall:?}, {backup:?}");
        }
    }
    // A made-up id does not help while the cluster has a leader.
    let channel = connect_as(&certificates, "n4", &address).await?;
    let answers = speak_for(&channel, 1).await;
    for (call, status) in &answers {
        let is_unknown = status.as_ref().is_some_and(|status| status.code() == Code::FailedPrecondition);
        ensure!(
            if ["join", "wal", "seed"].contains(call) { is_unknown } else { is_denied(status) },
            "{call}: {status:?}"
        );
    }

    cluster.kill9("n4")?;
    cluster.empty("n4")?;
    cluster.start_node("n4")?;
    cluster.wait_for_log("n4", "an admin must add it").await?;
    client.add_member(cluster.peer_address("n4")).await?;
    cluster.wait_for("n4 to be added", WAIT_MAX, has_joined("n4")).await?;

    cluster.wait_settled().await?;
    cluster.kill9(other)?;
    cluster.empty(other)?;
    cluster.start_node(other)?;
    client.replace_member(other).await?;
    cluster.wait_for("the replacement to join", WAIT_MAX, has_joined(other)).await?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_down_follows_members_that_it_has_never_heard_of() -> Result<()> {
    let names = ["n1", "n2", "n3", "n4", "n5"].map(str::to_owned).to_vec();
    let (mut cluster, _) =
        Cluster::start_with_tls(&Options { joining: names[3..].to_vec(), names, ..Options::default() }).await?;
    cluster.stop_node("n3").await?;
    cluster.exclude("n3");
    for name in ["n4", "n5"] {
        cluster.start_node(name)?;
        let has_joined = |view: &View| member(view.primary()?, name).filter(|new| new.voter && !new.joining).map(drop);
        cluster.wait_for("a new voter", WAIT_MAX, has_joined).await?;
    }
    // Only the new members are left, and they need n3 for a majority.
    cluster.wait_settled().await?;
    for name in ["n1", "n2"] {
        cluster.kill9(name)?;
        cluster.exclude(name);
    }
    cluster.start_node("n3")?;
    cluster.wait_for("n3 to learn of n5", WAIT_MAX, |view| member(view.answer("n3")?, "n5").map(drop)).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs sslscan"]
async fn all_ports_have_strong_tls_and_a_restart_needs_usable_files() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let options = Options { names: vec!["n1".to_owned()], ..Options::default() }.node("n1", &["--http-listen", &http]);
    let (cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let client = cluster.client("n1", WAIT_MAX);
    client.commit(put_request(random_request_id(), b"a", b"1")).await?;

    let mut plain = tokio::net::TcpStream::connect(&http).await?;
    plain.write_all(b"GET /metrics HTTP/1.1\r\nhost: n1\r\n\r\n").await?;
    let mut answer = String::new();
    plain.read_to_string(&mut answer).await?;
    ensure!(answer.starts_with("HTTP/1.1 400") && answer.contains("use https://"), "{answer}");

    requires::program("sslscan", "--version")?;
    let scans = [cluster.address("n1"), cluster.peer_address("n1"), &http].map(|address| {
        let mut sslscan = Command::new("sslscan");
        sslscan.args(["--xml=-", "--no-heartbleed", address]);
        tokio::task::spawn_blocking(move || process::run(&mut sslscan))
    });
    for scan in scans {
        let report = scan.await??;
        let lines = |tag: &'static str| report.lines().filter(move |line| line.trim_start().starts_with(tag));
        let is_modern = |line: &str| ["version=\"1.2\"", "version=\"1.3\""].iter().any(|tls| line.contains(tls));
        let is_strong = |line: &str| ["GCM", "CHACHA20"].iter().any(|aead| line.contains(aead));
        ensure!(lines("<protocol ").filter(|line| line.contains("enabled=\"1\"")).all(is_modern), "{report}");
        ensure!(lines("<cipher ").count() > 0 && lines("<cipher ").all(is_strong), "{report}");
    }

    std::fs::write(certificates.node_file("n1"), "")?;
    cluster.wait_for_log("n1", "the earlier files stay in use").await?;
    let refusal = cluster.client("n1", WAIT_MAX).restart().await.err().context("the restart is refused")?;
    ensure!(refusal.message().contains("contains no certificate"), "{refusal}");
    let file = cluster.dir().join("check.toml");
    std::fs::write(
        &file,
        format!("tls_cert = {:?}\ntls_ca = {:?}\n", certificates.node_file("n1"), certificates.ca_file()),
    )?;
    let check = ["config", "check", &file.to_string_lossy()];
    ensure!(understudy(&check).await.is_err_and(|error| error.to_string().contains("contains no certificate")));
    certificates.issue_node("n1")?;
    understudy(&check).await?;
    cluster.finish().await
}
