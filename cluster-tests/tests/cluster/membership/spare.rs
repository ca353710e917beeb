//! Votes that move, a primary and its spare that swap their roles, and a takeover. The simulation has the first two under faults.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::{Fault, Network};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::process::server_binary;
use cluster_tests::view::{View, member};
use cluster_tests::wait::eventually;
use serde_json::Value;
use understudy_api::error::Reason;
use understudy_api::v1::{self, Consistency, SubscriptionState};
use understudy_backup::repository::{Encryption, Repository};
use understudy_rules::lifecycle::SuccessorKind;
use understudy_types::{Position, SystemId};

use super::members::{at, refused_at};
use super::non_voters::{put, recover, sole_voter, two_machines, wait_for_key};
use crate::backup::archive::Archive;
use crate::backup::encryption::restored_keys;
use crate::backup::fences::shell;
use crate::backup::recovery::understudy;
use crate::replication::subscriptions::site::{Site, expect_refusal};

async fn voters(cluster: &Cluster) -> Result<Vec<String>> {
    let primary = cluster.wait_settled().await?;
    let members = cluster.client(&primary, WAIT_MAX).status().await?.members;
    let mut names = Vec::from_iter(members.into_iter().filter(|member| member.voter).map(|member| member.name));
    names.sort();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread")]
async fn votes_move_without_a_copy_and_outrank_the_flags() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().non_voter("r1")).await?;
    cluster.start_node("r1")?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.voters().into_iter().find(|name| *name != primary).context("a standby")?;
    refused_at(&cluster, &["switchover", "--to", "r1"], "members set-vote r1 yes").await?;
    refused_at(&cluster, &["members", "set-vote", &primary, "no"], "is the primary").await?;

    at(&cluster, &["members", "set-vote", "r1", "yes"]).await?;
    at(&cluster, &["members", "set-vote", &standby, "no"]).await?;
    at(&cluster, &["restart", "--rolling"]).await?;
    let expected = Vec::from_iter(cluster.names().into_iter().filter(|name| *name != standby));
    assert_eq!(voters(&cluster).await?, expected);
    at(&cluster, &["switchover", "--to", "r1", "--if-needed"]).await?;
    for name in ["r1", &standby] {
        let log = cluster.log(name);
        ensure!(!log.contains("non_voter") && !log.contains("the seed is complete"), "{log}");
    }

    cluster.stop_node(&standby).await?;
    cluster.exclude(&standby);
    refused_at(&cluster, &["members", "set-vote", &standby, "yes"], &standby).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sole_voter_swaps_its_role_only_on_request() -> Result<()> {
    let cluster = two_machines().await?;
    refused_at(&cluster, &["switchover"], "--to b").await?;
    ensure!(
        understudy(&["promote", "--endpoints", cluster.address("b")])
            .await
            .is_err_and(|it| it.to_string().contains("--replace"))
    );
    at(&cluster, &["restart", "--rolling"]).await?;
    assert_eq!(voters(&cluster).await?, ["a"]);

    put(&cluster, "a", "before").await?;
    let said = at(&cluster, &["switchover", "--to", "b"]).await?;
    ensure!(said.contains("a is the spare"), "{said}");
    assert_eq!(voters(&cluster).await?, ["b"]);
    wait_for_key(&cluster, "b", "before", Consistency::Linearizable).await?;

    at(&cluster, &["switchover", "--to", "a", "--at", "in 1 second"]).await?;
    cluster.wait_for("the swap", WAIT_MAX, |view| view.writable_primary().filter(|name| name == "a")).await?;
    assert_eq!(voters(&cluster).await?, ["a"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_spare_takes_over_only_from_a_lost_primary_and_stays_a_spare_after_a_refusal() -> Result<()> {
    let mut cluster = two_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    put(&cluster, "a", "before").await?;
    archive.wait_complete(&cluster).await?;
    let old = cluster.client("a", WAIT_MAX).status().await?.system_id;
    let address = cluster.address("b").to_owned();
    let promote =
        async || understudy(&["promote", "--replace", "--endpoints", &address, "--timeout=60s", "-o", "json"]).await;
    let refusal = promote().await.err().context("it has taken over")?.to_string();
    ensure!(refusal.contains("a majority of cluster"), "{refusal}");

    cluster.kill9("a")?;
    cluster.exclude("a");
    let stray = archive.dir().join(&old).join("wal/00000001/0000000100000000000000F0.zst");
    std::fs::write(&stray, "later")?;
    let refusal = promote().await.err().context("it has taken over")?.to_string();
    ensure!(refusal.contains("is missing") && refusal.contains("--allow-data-loss"), "{refusal}");
    std::fs::remove_file(stray)?;

    // The spare has left when its claim is turned down.
    let repository = Repository::open(&archive.url(), old.parse()?, Encryption::default())?;
    let turning_down = eventually("the claim", async || {
        let successors = repository.lifecycle().await?.successors;
        let claimant = successors.replacement().context("no claim")?.system_id;
        Ok(repository.note_successor(claimant, SuccessorKind::Dismissed).await?)
    });
    let (outcome, turned_down) = tokio::join!(promote(), turning_down);
    turned_down?;
    ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains("is void")), "{outcome:?}");
    wait_for_key(&cluster, "b", "before", Consistency::Eventual).await?;

    let new: Value = serde_json::from_str(&promote().await?)?;
    ensure!(new["old_system_id"] == old.as_str(), "{new}");
    wait_for_key(&cluster, "b", "before", Consistency::Linearizable).await?;
    put(&cluster, "b", "after").await?;
    cluster.kill9("b")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spare_that_has_just_fallen_silent_gets_no_vote() -> Result<()> {
    let mut cluster = two_machines().await?;
    at(&cluster, &["config", "set", "primary_timeout=10s"]).await?;
    cluster.freeze("b")?;
    let client = cluster.client("a", WAIT_MAX);
    let (vote, swap) = tokio::join!(client.set_vote("b", true), client.switchover("b"));
    ensure!(vote.is_err() && swap.is_err(), "{vote:?}, {swap:?}");

    put(&cluster, "a", "alone").await?;
    cluster.thaw("b")?;
    assert_eq!(voters(&cluster).await?, ["a"]);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_says_what_a_connected_spare_lacks_and_waits_for_none_that_is_away() -> Result<()> {
    let mut cluster = two_machines().await?;
    at(&cluster, &["config", "set", "primary_timeout=3s"]).await?;
    cluster.freeze("b")?;
    put(&cluster, "a", "late").await?;
    let mut stop = tokio::process::Command::new(server_binary()?);
    let stopped = stop.args(["stop", "a", "--endpoints", cluster.address("a")]).output().await?;
    let said = String::from_utf8_lossy(&stopped.stderr);
    ensure!(stopped.status.code() == Some(3) && said.contains("b is ") && said.contains(" B behind"), "{stopped:?}");
    cluster.wait_exit("a").await?;

    cluster.kill9("b")?;
    cluster.exclude("b");
    cluster.start_node("a")?;
    put(&cluster, "a", "later").await?;
    at(&cluster, &["stop", "a"]).await?;
    cluster.wait_exit("a").await?;
    cluster.start_node("a")?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_primary_that_stops_sends_its_wal_over_a_thin_link() -> Result<()> {
    let mut cluster = two_distant_machines().await?;
    cluster.network().apply(&Fault::narrow(&["a"], 1_000))?;
    let client = cluster.client("a", WAIT_MAX);
    let mut value = vec![0; 500_000];
    getrandom::fill(&mut value).map_err(|error| anyhow::anyhow!("{error}"))?;
    client.commit(put_request(random_request_id(), b"large", &value)).await?;

    cluster.stop_node("a").await?;
    recover(&mut cluster, "b").await?;
    cluster.exclude("a");
    wait_for_key(&cluster, "b", "large", Consistency::Linearizable).await?;
    cluster.kill9("b")
}

async fn two_distant_machines() -> Result<Cluster> {
    let mut cluster = Cluster::start(&sole_voter().non_voter("b").network(&Network::for_test(&["a", "b"])?)).await?;
    cluster.start_node("b")?;
    cluster.wait_settled().await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_primary_that_is_cut_off_from_its_spare_hands_over_through_the_repository() -> Result<()> {
    let mut cluster = two_distant_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    at(&cluster, &["config", "set", "archive_timeout=1h"]).await?;
    at(&cluster, &["backup", "create"]).await?;
    cluster.wait_settled().await?;
    cluster.network().apply(&Fault::both_ways("a", "b"))?;
    put(&cluster, "a", "last").await?;
    cluster.stop_node("b").await?;

    let dir = cluster.data_dir("b").display().to_string();
    let arguments = ["recover", "--data-dir", &dir, "--replace", "--yes", "-o", "json"].map(str::to_owned);
    let (program, arguments) = cluster.network().wrap("b", server_binary()?, arguments.into());
    let output = tokio::process::Command::new(program).args(arguments).output().await?;
    let report: Value = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    ensure!(report["complete"] == true, "{report}");
    ensure!(!cluster.client("a", WAIT_MAX).status().await?.fenced.is_empty());
    cluster.kill9("a")?;

    // Until the new cluster has a backup, and for earlier moments, the old one counts.
    let new = report["system_id"].as_str().context("an id")?;
    let list = async || understudy(&["backup", "list", "--from", &archive.url(), "-o", "json"]).await;
    let old_backups = list().await?;
    assert_eq!(restored_keys(&archive.url(), &[]).await?, ["last"]);
    cluster.start_node("b")?;
    wait_for_key(&cluster, "b", "last", Consistency::Linearizable).await?;
    put(&cluster, "b", "new").await?;
    at(&cluster, &["backup", "create"]).await?;
    assert_eq!(restored_keys(&archive.url(), &[]).await?, ["last", "new"]);
    let old_backup =
        serde_json::from_str::<Value>(&old_backups)?["backups"][0]["id"].as_str().context("an id")?.to_owned();
    assert_eq!(restored_keys(&archive.url(), &["--to-backup", &old_backup]).await?, [""; 0]);
    ensure!(!list().await?.contains(&old_backup));
    for command in [&["backup", "expire", "--keep", "1"][..], &["restore", "--replace", "--dry-run"]] {
        let refused = understudy(&[command, &["--from", &archive.url()]].concat()).await;
        ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains(new)), "{refused:?}");
    }
    cluster.kill9("b")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_primary_whose_commits_wait_for_its_spare_answers_the_claim_of_that_spare() -> Result<()> {
    let mut cluster = two_distant_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    archive.wait_complete(&cluster).await?;
    at(&cluster, &["config", "set", "synchronous_standby_names=b", "sync_mode=required"]).await?;
    put(&cluster, "a", "last").await?;
    cluster.wait_rejoined("b", WAIT_MAX).await?;
    cluster.network().apply(&Fault::both_ways("a", "b"))?;
    understudy(&["put", "local", "1", "--durability=local", "--endpoints", cluster.address("a")]).await?;

    let said = understudy(&["promote", "--replace", "--endpoints", cluster.address("b"), "--timeout=60s"]).await?;
    ensure!(said.contains("at level on, and may lack those of lower levels"), "{said}");
    ensure!(!said.contains("nothing is lost"), "{said}");
    ensure!(!cluster.client("a", WAIT_MAX).status().await?.fenced.is_empty());
    wait_for_key(&cluster, "b", "last", Consistency::Linearizable).await?;
    cluster.kill9_all()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_claim_of_a_copied_disk_is_turned_down_while_its_member_runs() -> Result<()> {
    let mut cluster = two_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    archive.wait_complete(&cluster).await?;
    let status = cluster.client("a", WAIT_MAX).status().await?;
    let repository = Repository::open(&archive.url(), status.system_id.parse()?, Encryption::default())?;
    let claim = async |id: u64, name: &str| {
        let survivor = member(&status, name).context("a member")?.node_id.parse()?;
        anyhow::Ok(repository.note_successor_of(SystemId::new(id), SuccessorKind::Replaces, Some(survivor)).await?)
    };

    claim(1, "a").await?;
    claim(2, "b").await?;
    eventually("both dismissals", async || {
        let successors = repository.lifecycle().await?.successors;
        ensure!(successors.undismissed().count() == 0, "{successors:?}");
        Ok(())
    })
    .await?;
    ensure!(!cluster.log("a").contains("this cluster was replaced"));

    cluster.kill9("b")?;
    claim(3, "b").await?;
    let is_fenced = |view: &View| (!view.answer("a")?.fenced.is_empty()).then_some(());
    cluster.wait_for("the fence", WAIT_MAX, is_fenced).await?;
    cluster.kill9("a")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_that_was_cut_off_is_fenced_by_a_copy_of_its_disk_that_has_run_meanwhile() -> Result<()> {
    let mut cluster = two_machines().await?;
    let archive = Archive::begin(&cluster).await?;
    archive.wait_complete(&cluster).await?;
    let status = cluster.client("a", WAIT_MAX).status().await?;
    let repository = Repository::open(&archive.url(), status.system_id.parse()?, Encryption::default())?;

    shell(&cluster, "cp -a archive draft")?;

    // A link to itself cannot be listed, even by root.
    let notes = archive.dir().join(&status.system_id).join("fate");
    std::os::unix::fs::symlink(&notes, &notes)?;
    let is_cut_off = |view: &View| view.answer("a")?.task_problems.iter().any(|it| it.task == "claims").then_some(());
    cluster.wait_for("a to miss its notes", WAIT_MAX, is_cut_off).await?;

    let claimant = SystemId::new(1);
    repository.of_other(claimant).put_history(&repository.history(None).await?).await?;
    let draft = cluster.dir().join("draft");
    let survivor = member(&status, "a").context("a member")?.node_id.parse()?;
    Repository::open(&format!("file://{}", draft.display()), status.system_id.parse()?, Encryption::default())?
        .note_successor_of(claimant, SuccessorKind::Replaces, Some(survivor))
        .await?;
    std::os::unix::fs::symlink(draft.join(&status.system_id).join("fate"), draft.join("link"))?;
    std::fs::rename(draft.join("link"), notes)?;

    let is_fenced = |view: &View| (!view.answer("a")?.fenced.is_empty()).then_some(());
    cluster.wait_for("the fence", WAIT_MAX, is_fenced).await?;
    cluster.kill9_all()
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_and_subscribers_go_on_after_a_takeover() -> Result<()> {
    let (mut source, subscriber) = tokio::try_join!(async { Site::of(two_machines().await?).await }, Site::start(&[]))?;
    subscriber.subscribe(&source).await?;
    subscriber.catch_up().await?;
    subscriber.pause().await?;
    at(&source.cluster, &["slot", "create", "own", "--prefix", "k/"]).await?;
    let old = source.client.system_id().await?.to_string();
    for key in ["k/1", "k/2", "k/3"] {
        source.client.put(key, "old").await?;
        at(&source.cluster, &["wal", "switch"]).await?;
    }
    source.cluster.stop_node("a").await?;
    source.cluster.stop_node("b").await?;

    // The spare never learns of this timeline.
    source.cluster.start_node("a")?;
    let lost = source.client.put("k/lost", "old").await?.position;
    source.cluster.kill9("a")?;
    source.cluster.start_node("b")?;
    recover(&mut source.cluster, "b").await?;
    source.cluster.exclude("a");
    source.client.put("k/new", vec![0; 1_000]).await?;

    let consume = async |after: Option<Position>, system_id: &str| {
        let (name, consumer, system_id) = ("own".to_owned(), "test".to_owned(), system_id.to_owned());
        source.client.consume_once(v1::ConsumeRequest { name, consumer, after: after.map(Into::into), system_id }).await
    };
    for system_id in ["", &old] {
        expect_refusal(consume(Some(lost), system_id).await.map(drop), Reason::PositionAbandoned, "")?;
    }
    let mut stream = consume(None, &old).await?;
    let mut keys = Vec::new();
    while keys.len() < 4 {
        keys.extend(stream.next().await?.commits.into_iter().flat_map(|commit| commit.changes).map(|it| it.key));
    }
    assert_eq!(keys, ["k/1", "k/2", "k/3", "k/new"]);

    subscriber.resume(Some(source.source())).await?;
    source.client.put("k/1", "new").await?;
    subscriber.catch_up().await?;
    assert_eq!(subscriber.values(&["k/1", "k/3", "k/lost"]).await?, ["new", "old", ""]);
    let subscription = subscriber.await_state(SubscriptionState::Streaming, "").await?;
    ensure!(subscription.conflicts == 0, "{subscription:?}");
    subscriber.finish().await?;
    source.cluster.kill9("b")
}
