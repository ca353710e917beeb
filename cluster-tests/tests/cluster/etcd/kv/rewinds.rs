//! Whatever uses LSNs again must not use revisions again.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::View;
use cluster_tests::{ports, wait};
use tonic::transport::Channel;
use understudy_etcd_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::request_op::Request as Operation;
use understudy_etcd_api::etcdserverpb::{Compare, RangeRequest, TxnRequest};

use super::{COMPACTED, client, ensure_out_of_range, get, put, revision, then, write};
use crate::backup::archive::Archive;
use crate::backup::recovery::{elsewhere, understudy};
use crate::membership::members::{at, recover};

/// Whether the key "a" had this mod revision. It is written if so.
async fn update(kv: &mut KvClient<Channel>, mod_revision: i64) -> Result<bool> {
    let (target, target_union) = (CompareTarget::Mod.into(), Some(TargetUnion::ModRevision(mod_revision)));
    let compare = vec![Compare { key: "a".into(), target, target_union, ..Compare::default() }];
    let txn = TxnRequest { compare, ..then([Operation::RequestPut(put("a", "updated"))]) };
    Ok(kv.txn(txn).await?.into_inner().succeeded)
}

/// The key "a" was created at `kept`, and everything up to `lost` is gone. Returns the latest revision.
async fn check_rewind(cluster: &Cluster, name: &str, kept: i64, lost: i64) -> Result<i64> {
    let mut kv = client(cluster, name);
    let found = wait::until("the first answer", async || Ok(kv.range(get("a")).await.ok())).await?.into_inner();
    let first = revision(found.header);
    ensure!(lost < first && first < 1 << 53, "{first} follows {lost}");
    assert_eq!((found.kvs[0].create_revision, found.kvs[0].mod_revision), (kept, kept));
    for revision in [kept, lost, lost + 1] {
        ensure_out_of_range(kv.range(RangeRequest { revision, ..get("a") }).await, COMPACTED)?;
    }
    ensure!(!update(&mut kv, lost).await? && update(&mut kv, kept).await?, "a compare has the wrong outcome");
    let updated = kv.range(get("a")).await?.into_inner().kvs.remove(0);
    ensure!(updated.create_revision == kept && updated.mod_revision > first, "{updated:?}");
    assert_eq!(kv.range(RangeRequest { revision: first, ..get("a") }).await?.into_inner().kvs, found.kvs);
    ensure!(update(&mut kv, updated.mod_revision).await?, "the new revision does not compare as equal");
    write(&mut kv, "a", "latest").await
}

fn one_node_elsewhere(flags: &[&str]) -> Result<Cluster> {
    let address = format!("127.0.0.1:{}", ports::free(1)?[0]);
    elsewhere(&[flags, &["--etcd-listen", &address]].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_and_the_promotion_of_a_copy_use_no_revision_again() -> Result<()> {
    let cluster = Cluster::start(&Options::default().etcd()?).await?;
    let archive = Archive::begin(&cluster).await?;
    let (url, mut kv) = (archive.url(), client(&cluster, "n1"));
    let kept = write(&mut kv, "a", "kept").await?;
    at(&cluster, &["backup", "create"]).await?;
    at(&cluster, &["restore-point", "good"]).await?;
    write(&mut kv, "b", "archived").await?;
    archive.wait_complete(&cluster).await?;

    let mut copy = one_node_elsewhere(&["--standby-of", &url])?;
    copy.start_node("s")?;
    let mut copied = client(&copy, "s");
    let stale = RangeRequest { serializable: true, ..get("a") };
    let found = wait::until("the copy", async || Ok(copied.range(stale.clone()).await.ok())).await?;
    assert_eq!(found.into_inner().kvs[0].mod_revision, kept);
    understudy(&["--endpoints", copy.address("s"), "--timeout", "60s", "promote", "--copy"]).await?;
    let mut lost = check_rewind(&copy, "s", kept, write(&mut kv, "a", "lost").await?).await?;
    copy.finish().await?;

    // These restores know nothing of the copy, or of each other.
    let system_id = cluster.wait_for("a status", WAIT_MAX, |view| Some(view.latest()?.system_id.clone())).await?;
    for _ in 0..2 {
        let mut restored = one_node_elsewhere(&[])?;
        let dir = restored.data_dir("s").display().to_string();
        understudy(&[
            "restore",
            "--from",
            &url,
            "--system-id",
            &system_id,
            "--data-dir",
            &dir,
            "--to-name",
            "good",
            "--copy",
        ])
        .await?;
        restored.start_node("s")?;
        lost = check_rewind(&restored, "s", kept, lost).await?;
        restored.finish().await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_accepted_loss_and_a_recovery_use_no_revision_again() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default().etcd()?.node("n3", &["--witness"])).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.with_data().into_iter().find(|name| *name != primary).context("a standby")?;
    let mut kv = client(&cluster, &primary);
    let kept = write(&mut kv, "a", "kept").await?;
    cluster.kill9(&standby)?;
    let is_alone = |view: &View| view.primary()?.sync.as_ref()?.members.is_empty().then_some(());
    cluster.wait_for("no standby to count", WAIT_MAX, is_alone).await?;
    let lost = write(&mut kv, "a", "lost").await?;
    cluster.kill9(&primary)?;
    cluster.exclude(&primary);
    cluster.start_node(&standby)?;
    cluster.wait_for("the election to be blocked", WAIT_MAX, |view| view.blocked().map(drop)).await?;
    at(&cluster, &["failover", "--allow-data-loss"]).await?;
    let latest = check_rewind(&cluster, &standby, kept, lost).await?;

    cluster.kill9("n3")?;
    cluster.stop_node(&standby).await?;
    recover(&mut cluster, &standby).await?;
    let mut kv = client(&cluster, &standby);
    let found = wait::until("the first answer", async || Ok(kv.range(get("a")).await.ok())).await?.into_inner();
    assert_eq!((found.kvs[0].create_revision, found.kvs[0].mod_revision), (kept, latest));
    ensure_out_of_range(kv.range(RangeRequest { revision: latest + 100_000, ..get("a") }).await, COMPACTED)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bump_keeps_revisions_short_after_each_kind_of_new_cluster() -> Result<()> {
    const BILLION: i64 = 1_000_000_000;
    let cluster = Cluster::start(&crate::etcd::port::alone()?).await?;
    let archive = Archive::begin(&cluster).await?;
    let kept = write(&mut client(&cluster, "n1"), "a", "kept").await?;
    at(&cluster, &["backup", "create"]).await?;
    archive.wait_complete(&cluster).await?;

    // A promotion keeps the bump of a paused restore, unless it has its own.
    let url = archive.url();
    for (own, billions) in [(None, 1), (Some("--bump-revision=2000000000"), 2)] {
        let mut copy = one_node_elsewhere(&[])?;
        let dir = format!("--data-dir={}", copy.data_dir("s").display());
        understudy(&["restore", "--from", &url, &dir, "--no-archive", "--then=pause", "--bump-revision=1000000000"])
            .await?;
        copy.start_node("s")?;
        let stale = RangeRequest { serializable: true, ..get("a") };
        wait::until("the copy", async || Ok(client(&copy, "s").range(stale.clone()).await.ok())).await?;
        understudy(&[&["--endpoints", copy.address("s"), "--timeout=60s", "promote"][..], own.as_slice()].concat())
            .await?;
        assert_eq!(check_rewind(&copy, "s", kept, BILLION / 2).await? / BILLION, billions);

        copy.stop_node("s").await?;
        understudy(&["recover", &dir, "--yes", "--copy", "--bump-revision=5000000000"]).await?;
        copy.start_node("s")?;
        let found = wait::until("an answer", async || Ok(client(&copy, "s").range(get("a")).await.ok())).await?;
        assert_eq!(revision(found.into_inner().header) / BILLION, billions + 5);
        copy.finish().await?;
    }
    cluster.finish().await
}
