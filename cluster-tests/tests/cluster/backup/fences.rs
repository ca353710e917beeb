//! A cluster that is demoted or replaced stays out, and a drill stops nobody (INV-REPLACED).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::etcd::post;
use cluster_tests::node_client::{NodeClient, put_request, random_request_id, refusal};
use cluster_tests::view::View;
use cluster_tests::wait::{eventually, until};
use serde_json::{Value, json};
use understudy_api::error::Reason;
use understudy_api::v1::{Consistency, PromoteRequest};

use super::archive::{Archive, block_backups};
use super::encryption::restored_keys;
use super::recovery::{elsewhere, understudy};
use crate::membership::members::{at, recover, refused_at};
use crate::steps;

/// Nothing is archived unless a test has that done.
pub async fn with_backup(options: &Options) -> Result<(Cluster, Archive)> {
    let cluster = Cluster::start(options).await?;
    let archive = Archive::begin(&cluster).await?;
    at(&cluster, &["put", "first", "value"]).await?;
    archive.wait_complete(&cluster).await?;
    at(&cluster, &["config", "set", "archive_timeout=1h"]).await?;
    at(&cluster, &["backup", "create"]).await?;
    Ok((cluster, archive))
}

pub fn one_node() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

async fn standby_of(url: &str) -> Result<Cluster> {
    let mut standby = elsewhere(&["--standby-of", url])?;
    standby.start_node("s")?;
    standby.wait_for("s to follow", WAIT_MAX, |view| view.answer("s")?.recovery.as_ref()?.position).await?;
    Ok(standby)
}

async fn promote(standby: &Cluster, flags: &[&str]) -> Result<Value> {
    let said = understudy(&[&["promote", "--endpoints", standby.address("s"), "-o", "json"], flags].concat()).await?;
    Ok(serde_json::from_str(&said)?)
}

async fn check_not_promoted(standby: &Cluster, why: &str) -> Result<()> {
    let outcome = promote(standby, &["--replace"]).await;
    ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains(why)), "{outcome:?}");
    Ok(())
}

fn id_of(new: &Value) -> Result<&str> {
    new["system_id"].as_str().context("a system id")
}

async fn wait_for_problem(cluster: &Cluster, node: &str, text: &str) -> Result<()> {
    let has_it =
        |view: &View| view.answer(node)?.task_problems.iter().any(|task| task.problem.contains(text)).then_some(());
    cluster.wait_for(text, WAIT_MAX, has_it).await
}

async fn check_fenced(cluster: &Cluster, node: &str, word: &str) -> Result<()> {
    cluster.wait_for(word, WAIT_MAX, |view| view.answer(node)?.fenced.contains(word).then_some(())).await?;

    let client = cluster.client(node, WAIT_MAX).forwarded();
    let put = || put_request(random_request_id(), b"late", b"value");
    for answer in [
        client.commit(put()).await.map(drop),
        client.commit_batch(vec![put()]).await.map(drop),
        client.txn(steps::request(steps::then([steps::increment("late", 1)]))).await.map(drop),
        client.grant_lease(steps::grant(Duration::from_secs(5))).await.map(drop),
        client.keep_alive(1).await.map(drop),
        client.get(b"first", Consistency::Linearizable).await.map(drop),
    ] {
        let error = answer.as_ref().err().and_then(refusal);
        ensure!(error.is_some_and(|error| error.get("fenced") == Some(word)), "{node}: {answer:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_demotion_holds_through_every_api_and_a_restart_until_it_is_taken_back() -> Result<()> {
    let (mut cluster, archive) = with_backup(&Options::default().etcd()?).await?;
    let standby = standby_of(&archive.url()).await?;
    at(&cluster, &["demote"]).await?;
    refused_at(&cluster, &["config", "set", "archive_url=file:///elsewhere"], "demoted").await?;

    cluster.kill9_all()?;
    cluster.start_all()?;
    at(&cluster, &["wal", "switch", "--timeout", "60s"]).await?;
    for name in cluster.names() {
        check_fenced(&cluster, &name, "demoted").await?;
        let put = post(cluster.etcd_address(&name), "/v3/kv/put", &json!({ "key": "bGF0ZQ==" })).await;
        ensure!(format!("{put:?}").contains("no leader"), "{put:?}");
    }
    ensure!(at(&cluster, &["get", "first", "--eventual"]).await?.contains("value"));

    archive.take_away()?;
    refused_at(&cluster, &["demote", "--cancel"], "--force").await?;
    archive.bring_back()?;
    at(&cluster, &["demote", "--cancel"]).await?;
    at(&cluster, &["put", "late", "value", "--if-absent"]).await?;
    check_not_promoted(&standby, "taken back").await?;

    at(&cluster, &["config", "set", "backup_keep=90"]).await?;
    at(&cluster, &["demote"]).await?;
    let new = promote(&standby, &[]).await?;
    ensure!(new["complete"] == true, "{new}");
    at(&standby, &["get", "late"]).await?;
    ensure!(at(&standby, &["config", "get", "backup_keep"]).await?.trim() == "90");
    standby.finish().await?;

    refused_at(&cluster, &["demote", "--cancel"], id_of(&new)?).await?;
    at(&cluster, &["unfence", id_of(&new)?]).await?;
    at(&cluster, &["put", "again", "value"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_is_fenced_after_any_of_them_has_taken_a_demotion_back() -> Result<()> {
    let (cluster, _archive) = with_backup(&Options::default()).await?;
    let clients: Vec<_> = cluster.names().iter().map(|name| cluster.client(name, WAIT_MAX)).collect();
    for asked in &clients {
        at(&cluster, &["demote"]).await?;
        asked.cancel_demotion().await?;
        for status in futures::future::try_join_all(clients.iter().map(NodeClient::status)).await? {
            ensure!(status.fenced.is_empty(), "{}: {}", status.answered_by, status.fenced);
        }
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_demotion_outranks_the_note_of_a_rejected_one() -> Result<()> {
    let (cluster, archive) = with_backup(&one_node()).await?;
    let standby = standby_of(&archive.url()).await?;
    let old = cluster.client("n1", WAIT_MAX).status().await?.system_id;
    at(&cluster, &["demote"]).await?;
    std::fs::write(archive.dir().join(old).join("fate/1000.demoted"), "")?;

    at(&cluster, &["demote"]).await?;
    let new = promote(&standby, &[]).await?;
    ensure!(new["complete"] == true, "{new}");
    standby.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_cannot_reach_the_original_repository_promises_nothing() -> Result<()> {
    let (cluster, archive) = with_backup(&one_node()).await?;
    at(&cluster, &["demote"]).await?;
    let mirror = cluster.dir().join("mirror");
    std::fs::rename(archive.dir(), &mirror)?;

    let standby = standby_of(&format!("file://{}", mirror.display())).await?;
    ensure!(promote(&standby, &[]).await.is_err(), "only a certain end needs no intent");
    let new = promote(&standby, &["--replace"]).await?;
    ensure!(new["complete"] == false, "{new}");
    ensure!(new["warnings"].to_string().contains("can still be taken back"), "{new}");
    standby.finish().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_is_only_reported_and_a_replacement_fences_the_site_that_returns() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    let url = archive.url();
    let (drill, standby) = tokio::try_join!(standby_of(&url), standby_of(&url))?;
    at(&cluster, &["config", "set", "backup_keep=90"]).await?;
    at(&cluster, &["put", "second", "value"]).await?;
    at(&cluster, &["backup", "create"]).await?;

    let copy = promote(&drill, &["--no-archive"]).await?;
    ensure!(at(&drill, &["config", "get", "backup_keep"]).await?.trim() == "90");
    drill.finish().await?;
    // Releases before 0.7.0 leave this note for a promotion without an intent.
    let forgotten = "0000000000000abc";
    shell(&cluster, &format!("cd archive/*/backups/..; mkdir -p fate; touch fate/{forgotten}.promoted"))?;
    wait_for_problem(&cluster, "n1", forgotten).await?;
    at(&cluster, &["put", "third", "value"]).await?;
    refused_at(&cluster, &["unfence", id_of(&copy)?], "knows no successor").await?;
    at(&cluster, &["unfence", forgotten]).await?;
    cluster.wait_for("no problem", WAIT_MAX, |view| view.answer("n1")?.task_problems.is_empty().then_some(())).await?;

    // The repository is lost with the site, and returns with it.
    cluster.kill9("n1")?;
    archive.take_away()?;
    let new = promote(&standby, &["--replace", "--allow-data-loss"]).await?;
    archive.bring_back()?;
    cluster.start_node("n1")?;
    check_fenced(&cluster, "n1", "replaced").await?;
    standby.finish().await?;

    cluster.wait_for_log("n1", "this cluster was replaced").await?;
    cluster.kill9("n1")?;
    archive.take_away()?;
    cluster.start_node("n1")?;
    check_fenced(&cluster, "n1", "replaced").await?;
    refused_at(&cluster, &["unfence", id_of(&new)?], "--force").await?;
    at(&cluster, &["unfence", id_of(&new)?, "--force"]).await?;
    at(&cluster, &["put", "again", "value"]).await?;
    archive.bring_back()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn members_remember_a_recovery_and_pass_it_on_until_one_of_them_lifts_the_fence() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    at(&cluster, &["put", "first", "value"]).await?;
    cluster.kill9_all()?;
    recover(&mut cluster, "n3").await?;
    let new = cluster.client("n3", WAIT_MAX).status().await?.system_id;
    let second =
        understudy(&["recover", "--yes", "--replace", "--data-dir", &cluster.data_dir("n2").to_string_lossy()]).await;
    ensure!(second.as_ref().is_err_and(|error| error.to_string().contains(&new)), "{second:?}");

    cluster.start_node("n1")?;
    cluster.wait_for_log("n1", "this cluster was replaced").await?;
    cluster.kill9("n1")?;
    cluster.kill9("n3")?;
    cluster.start_node("n1")?;
    cluster.start_node("n2")?;
    check_fenced(&cluster, "n1", "replaced").await?;
    check_fenced(&cluster, "n2", "replaced").await?;

    cluster.kill9("n1")?;
    let said = at(&cluster, &["unfence", &new]).await?;
    ensure!(said.contains("cannot be fenced without archive_url"), "{said}");
    cluster.start_node("n1")?;
    at(&cluster, &["put", "again", "value", "--timeout", "60s"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_archives_the_rest_or_says_what_is_left_and_a_restore_can_fence() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    at(&cluster, &["put", "kept", "value"]).await?;
    archive.take_away()?;
    let stopped: Value = serde_json::from_str(&at(&cluster, &["stop", "n1", "-o", "json"]).await?)?;
    ensure!(stopped["unarchived_bytes"].as_u64() > Some(0), "{stopped}");
    cluster.wait_exit("n1").await?;

    archive.bring_back()?;
    cluster.start_node("n1")?;
    at(&cluster, &["put", "last", "value", "--timeout", "60s"]).await?;
    cluster.stop_node("n1").await?;
    let dir = cluster.dir().join("restored").display().to_string();
    understudy(&["restore", "--from", &archive.url(), "--data-dir", &dir, "--replace"]).await?;
    ensure!(understudy(&["dump", "--data-dir", &dir]).await?.contains("\"last\""));

    cluster.start_node("n1")?;
    let never_writable = |view: &View| view.answer("n1").filter(|it| it.writable || !it.fenced.is_empty()).cloned();
    ensure!(!cluster.wait_for("n1 to decide", WAIT_MAX, never_writable).await?.writable);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn nobody_takes_old_data_for_the_newest_after_the_archive_has_moved() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    let standby = standby_of(&archive.url()).await?;
    let other = cluster.dir().join("other");
    let obstacle = block_backups(&cluster, &other).await?;
    let other = format!("file://{}", other.display());
    at(&cluster, &["config", "set", &format!("archive_url={other}")]).await?;
    wait_for_problem(&standby, "s", &other).await?;
    check_not_promoted(&standby, &other).await?;
    standby.finish().await?;

    wait_for_problem(&cluster, "n1", "backup has failed").await?;
    cluster.stop_node("n1").await?;
    cluster.start_node("n1")?;
    at(&cluster, &["put", "meanwhile", "value", "--timeout", "60s"]).await?;
    wait_for_problem(&cluster, "n1", "backup has failed").await?;
    at(&cluster, &["restore-point", "between"]).await?;
    std::fs::remove_file(obstacle)?;
    at(&cluster, &["backup", "create"]).await?;
    cluster.wait_for_log("n1", "the former archive is complete").await?;
    let keys = restored_keys(&archive.url(), &["--to-name", "between"]).await?;
    ensure!(keys == ["first", "meanwhile"], "{keys:?}");

    let mut new = elsewhere(&[
        "--auto-join",
        "--restore-from",
        &archive.url(),
        "--restore-intent=copy",
        "--archive-url",
        &other,
    ])?;
    let members = format!("s={}", new.peer_address("s"));
    new.launch_mut("s").set_flag("--initial-cluster", &members);
    new.start_node("s")?;
    let has_archived = |view: &View| (view.primary()?.archive.as_ref()?.reached_lsn > 0).then_some(());
    new.wait_for("s to archive", WAIT_MAX, has_archived).await?;
    new.kill9("s")?;
    new.empty("s")?;
    new.start_node("s")?;
    new.wait_for_log("s", "which was made from this data").await?;
    new.finish().await?;
    cluster.finish().await
}

async fn restore(url: &str, into: &Cluster, flags: &[&str]) -> Result<Value> {
    let dir = into.data_dir("s").display().to_string();
    let said = understudy(&[&["restore", "--from", url, "--data-dir", &dir, "-o", "json"], flags].concat()).await?;
    Ok(serde_json::from_str(&said)?)
}

pub fn shell(cluster: &Cluster, line: &str) -> Result<()> {
    let output = std::process::Command::new("sh").args(["-ec", line]).current_dir(cluster.dir()).output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_way_to_a_copy_changes_the_repository_or_the_doctor() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    let url = archive.url();
    cluster.stop_node("n1").await?;
    shell(&cluster, "cp -a archive before")?;

    let promoted = standby_of(&url).await?;
    promote(&promoted, &["--copy"]).await?;

    let mut restored = elsewhere(&[])?;
    restore(&url, &restored, &["--copy", "--then=pause"]).await?;
    ensure!(restore(&url, &restored, &["--replace"]).await.is_err());
    restore(&url, &restored, &[]).await?;
    restored.start_node("s")?;

    let mut automatic = elsewhere(&["--auto-join", "--restore-from", &url, "--restore-intent", "copy"])?;
    let members = format!("s={}", automatic.peer_address("s"));
    automatic.launch_mut("s").set_flag("--initial-cluster", &members);
    automatic.start_node("s")?;

    let mut recovered = Cluster::prepare(&one_node())?;
    let dir = recovered.data_dir("n1").display().to_string();
    shell(&cluster, &format!("cp -aT '{}' '{dir}'", cluster.data_dir("n1").display()))?;
    understudy(&["recover", "--data-dir", &dir, "--copy", "--yes"]).await?;
    recovered.start_node("n1")?;

    for (copy, node) in [(promoted, "s"), (restored, "s"), (automatic, "s"), (recovered, "n1")] {
        at(&copy, &["put", "own", "value", "--timeout", "60s"]).await?;
        at(&copy, &["wal", "switch"]).await?;
        ensure!(understudy(&["promote", "--replace", "--endpoints", copy.address(node)]).await.is_err());
        copy.finish().await?;
    }
    shell(&cluster, "diff -r archive before")?;
    cluster.start_node("n1")?;
    at(&cluster, &["put", "later", "value", "--timeout", "60s"]).await?;
    eventually("the doctor to pass", async || at(&cluster, &["doctor"]).await.map(drop)).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_from_a_mirror_says_what_it_lacks_and_fences_only_with_the_printed_command() -> Result<()> {
    let (cluster, _archive) = with_backup(&one_node()).await?;
    // The server's temporary files may vanish during a copy.
    eventually("a whole copy", async || shell(&cluster, "rm -rf mirror; cp -a archive mirror")).await?;
    at(&cluster, &["put", "second", "value"]).await?;
    at(&cluster, &["config", "set", "backup_keep=90"]).await?;
    let copy_note = "grep -q 'backup_keep\": *90' archive/*/alive/*; cp -a archive/*/alive mirror/*/";
    eventually("a sign of life", async || shell(&cluster, copy_note)).await?;

    let mirror = cluster.dir().join("mirror").display().to_string();
    let new = restore(&mirror, &elsewhere(&[])?, &["--replace", "--allow-data-loss"]).await?;
    let warnings = new["warnings"].to_string();
    for expected in ["that the new one lacks", "config set backup_keep=90 --expect", "nothing is fenced"] {
        ensure!(warnings.contains(expected), "{warnings}");
    }
    shell(&cluster, "test ! -e archive/*/fate/*.replaces")?;

    let (_, command) = warnings.trim_end_matches(['"', ']']).rsplit_once("run: understudy ").context("a command")?;
    understudy(&Vec::from_iter(command.split(' '))).await?;
    check_fenced(&cluster, "n1", "replaced").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_that_never_had_a_shared_archive_is_seen_fenced_and_unfenced() -> Result<()> {
    let (cluster, archive) = with_backup(&one_node().node("n1", &["--archive-mode", "always"])).await?;
    let wait_for_note =
        async |name: &str| eventually(name, async || shell(&cluster, &format!("ls archive/*/fate/{name}"))).await;
    eventually("a sign of life", async || shell(&cluster, "ls archive/*/alive/*.json")).await?;

    let forgotten = restore(&archive.url(), &elsewhere(&[])?, &["--archive-of", "n1", "--replace"]).await?;
    check_fenced(&cluster, "n1", "replaced").await?;

    at(&cluster, &["unfence", id_of(&forgotten)?]).await?;
    wait_for_note(&format!("{}.dismissed", id_of(&forgotten)?)).await?;

    let put = at(&cluster, &["put", "late", "value", "--timeout", "60s", "-o", "json"]).await?;
    let late = serde_json::from_str::<Value>(&put)?["position"]["lsn"].as_u64();
    let new = restore(&archive.url(), &elsewhere(&[])?, &["--archive-of", "n1", "--replace"]).await?;
    ensure!(new["complete"] == true && new["end"]["lsn"].as_u64() > late, "{new}, expected {late:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_passes_on_to_the_next_replacement() -> Result<()> {
    let (first, archive) = with_backup(&one_node()).await?;
    let second = standby_of(&archive.url()).await?;
    let forgotten = promote(&second, &["--replace"]).await?;
    check_fenced(&first, "n1", "replaced").await?;

    at(&second, &["backup", "create"]).await?;
    at(&second, &["put", "last", "value"]).await?;
    let place = elsewhere(&[])?;
    let third = restore(&archive.url(), &place, &["--replace", "--system-id", id_of(&forgotten)?]).await?;
    ensure!(third["complete"] == true, "{third}");
    ensure!(understudy(&["dump", "--data-dir", &place.data_dir("s").to_string_lossy()]).await?.contains("\"last\""));

    ensure!(at(&first, &["unfence", id_of(&forgotten)?]).await.is_err());
    refused_at(&first, &["put", "late", "value", "--timeout", "2s"], id_of(&third)?).await?;
    second.finish().await?;
    first.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_replacement_and_an_unfence_each_fence_a_cluster_that_archives_elsewhere() -> Result<()> {
    let (original, archive) = with_backup(&one_node()).await?;
    let old = original.client("n1", WAIT_MAX).status().await?.system_id;
    let first = standby_of(&archive.url()).await?;
    let earlier = promote(&first, &["--replace"]).await?;
    let own = first.dir().join("own");
    std::fs::create_dir(&own)?;
    at(&first, &["config", "set", &format!("archive_url=file://{}", own.display())]).await?;

    let mut second = elsewhere(&[])?;
    let flags = ["--replace", "--system-id", &old, "--allow-data-loss"];
    let refusal = restore(&archive.url(), &second, &flags[..3]).await.err().context("it was restored")?.to_string();
    ensure!(refusal.contains(id_of(&earlier)?), "{refusal}");
    let later = restore(&archive.url(), &second, &flags).await?;
    check_fenced(&first, "s", "replaced").await?;
    second.start_node("s")?;
    at(&second, &["put", "owner", "second", "--timeout", "60s"]).await?;

    at(&first, &["unfence", id_of(&later)?]).await?;
    at(&first, &["put", "owner", "first"]).await?;
    check_fenced(&second, "s", "replaced").await?;
    refused_at(&second, &["unfence", id_of(&earlier)?], "--force").await?;
    check_fenced(&original, "n1", "replaced").await?;
    tokio::try_join!(original.finish(), first.finish(), second.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_in_the_same_repository_is_no_rival_and_is_not_fenced() -> Result<()> {
    let (original, archive) = with_backup(&one_node()).await?;
    let old = original.client("n1", WAIT_MAX).status().await?.system_id;
    let staging = standby_of(&archive.url()).await?;
    let copy = promote(&staging, &["--copy"]).await?;
    let copy = id_of(&copy)?;
    at(&staging, &["config", "set", &format!("archive_url={}", archive.url())]).await?;
    eventually("its liveness note", async || shell(&original, &format!("ls archive/{copy}/alive/*.json"))).await?;

    let new = restore(&archive.url(), &elsewhere(&[])?, &["--replace", "--system-id", &old]).await?;
    ensure!(new["complete"] == true, "{new}");
    shell(&original, &format!("test ! -e archive/{copy}/fate/*.replaces"))?;
    tokio::try_join!(original.finish(), staging.finish()).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn beside_a_running_majority_only_a_copy_is_recovered() -> Result<()> {
    let (secure, _certificates) = Cluster::start_with_tls(&Options::default()).await?;
    for (mut cluster, is_certain) in [(secure, false), (Cluster::start(&Options::default()).await?, true)] {
        cluster.wait_settled().await?;
        cluster.kill9("n3")?;
        let dir = cluster.data_dir("n3").display().to_string();
        let recover = async |intent| understudy(&["recover", "--data-dir", &dir, "--yes", intent]).await;

        let refusal = recover("--replace").await.err().context("it was recovered")?.to_string();
        ensure!(refusal.contains("a majority of cluster"), "{refusal}");
        ensure!(refusal.contains("--allow-data-loss") != is_certain, "{refusal}");
        ensure!(refusal.contains("unidentified") != is_certain, "{refusal}");
        recover("--copy").await?;
        cluster.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_fails_after_its_claim_names_the_way_back() -> Result<()> {
    let (cluster, archive) = with_backup(&one_node()).await?;
    for key in ["second", "third"] {
        at(&cluster, &["put", key, "value"]).await?;
        at(&cluster, &["wal", "switch"]).await?;
        archive.wait_complete(&cluster).await?;
    }
    // The gap shows only when the old primary archives the rest.
    shell(&cluster, "rm $(ls archive/*/wal/*/*.zst | tail -n 1)")?;
    at(&cluster, &["put", "last", "value"]).await?;

    let place = elsewhere(&[])?;
    let error = restore(&archive.url(), &place, &["--replace"]).await.err().context("it was restored")?.to_string();
    ensure!(error.contains("the claim is written"), "{error}");
    let (_, rest) = error.split_once("give up with: understudy unfence ").context(error.clone())?;
    at(&cluster, &["unfence", &rest[..16]]).await?;
    at(&cluster, &["put", "again", "value"]).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_certificate_of_a_survivor_tells_empty_servers_from_members() -> Result<()> {
    let (mut cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    cluster.kill9("n3")?;
    let dir = &cluster.data_dir("n3").display().to_string();
    let ca = &certificates.ca_file().display().to_string();
    let cert = certificates.node_file("n3").display().to_string();
    let command = ["recover", "--yes", "--replace", "--data-dir", dir, "--tls-ca", ca, "--tls-cert", &cert];
    let refusal = understudy(&command).await.err().context("it was recovered")?.to_string();
    ensure!(refusal.contains("use that cluster"), "{refusal}");

    cluster.kill9("n1")?;
    cluster.kill9("n2")?;
    for name in ["n1", "n2"] {
        cluster.empty(name)?;
        cluster.start_node(name)?;
        cluster.wait_for_log(name, "no answer from").await?;
    }
    understudy(&command).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promotion_answers_in_time_tells_of_its_claim_and_can_be_repeated() -> Result<()> {
    let (mut cluster, archive) = with_backup(&one_node()).await?;
    let standby = standby_of(&archive.url()).await?;
    cluster.kill9("n1")?;

    let client = standby.client("s", Duration::from_secs(3));
    let request = PromoteRequest { replace: true, ..PromoteRequest::default() };
    let mut has_told = false;
    let new = until("the promotion", async || {
        let answer = client.promote(request).await;
        if let Some(error) = answer.as_ref().err().and_then(refusal) {
            ensure!(error.reason == Reason::NotReady, "{error}");
            has_told |= error.message.contains("the claim is written");
        }
        Ok(answer.ok())
    })
    .await?;
    ensure!(has_told);

    at(&standby, &["put", "new", "value", "--timeout", "60s"]).await?;
    let again = standby.client("s", WAIT_MAX).promote(request).await?;
    ensure!(again == new, "{again:?} after {new:?}");
    ensure!(new.warnings.concat().contains("fences cluster"), "{new:?}");
    ensure!(promote(&standby, &["--copy"]).await.is_err());

    cluster.start_node("n1")?;
    check_fenced(&cluster, "n1", "replaced").await?;
    let why = at(&cluster, &["why"]).await?;
    ensure!(why.contains(&new.system_id) && !why.contains("unfence"), "{why}");
    standby.finish().await?;
    cluster.finish().await
}
