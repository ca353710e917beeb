//! Opens the archives from cabef20 on, which also have users, TTLs, leases, prepared transactions, slots and subscriptions.

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::wait::{eventually, until};
use serde_json::Value;
use tokio::time::timeout;

use super::{
    MEMBERS, check_backups, check_cluster, check_dump, check_restore, continue_archive, entries, restore, scan,
};
use crate::backup::recovery::understudy;
use crate::backup::wal::understudy as json_at;
use crate::compatibility::released::fixture::{Fixture, SOURCE};
use crate::membership::members::{at, refused_at};

/// The script uses each feature three times: before a restore, before a checkpoint, and after the last checkpoint.
const STAGES: [&str; 3] = ["restored", "stored", "logged"];
const HOUR_MS: u64 = 60 * 60 * 1000;

for_releases!(the_data_directories_and_the_dump_open_whole: check_data_directories, "cabef20"..);
for_releases!(the_repository_opens_whole: check_repository, "cabef20"..);
for_releases!(the_spare_stays_without_a_vote: check_spare, "279232d"..);

#[tokio::test(flavor = "multi_thread")]
async fn what_cluster_version_9_adds_opens_whole() -> Result<()> {
    let fixture = Fixture::unpack("1eb85df")?;
    let password = fixture.path("password");
    let get_as = |user| ["get", "greeting", "--user", user, "--password-file", password.as_str(), "--timeout", "60s"];

    let secure = fixture.start(&["secure"])?;
    ensure!(at(&secure, &get_as("admin")).await? == "hello");
    refused_at(&secure, &["get", "greeting"], "needs a user").await?;
    secure.finish().await?;

    let cluster = fixture.start(&MEMBERS)?;
    ensure!(at(&cluster, &get_as("system%3Aapiserver")).await? == "hello");
    check_users_and_disable_access(&fixture, &cluster, &[]).await?;
    ensure!(json_at(&cluster, &["config", "show", "etcd_version"])?[0]["value"] == "3.5.16");
    listed(&cluster, "subscription", "name", "resynced")?;

    let status = json_at(&cluster, &["status"])?;
    ensure!(status["lenient_rights"] == false, "{status}");
    ensure!(status["reseed"] == "", "{status}");
    ensure!(status["verification"].is_object(), "{status}");

    check_changes(&fixture, &cluster).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_of_a_user_of_1aa4a8e_keeps_its_owner() -> Result<()> {
    let fixture = Fixture::unpack("1aa4a8e")?;
    let cluster = fixture.start(&["secure"])?;
    let password = fixture.path("password");

    let slots =
        json_at(&cluster, &["slot", "list", "--user", "app", "--password-file", &password, "--timeout", "60s"])?;
    ensure!(slots[0]["name"] == "owned", "{slots}");
    ensure!(slots[0]["owner"] == "app", "{slots}");
    cluster.finish().await
}

async fn check_spare(commit: &str) -> Result<()> {
    let fixture = Fixture::unpack(commit)?;
    let cluster = fixture.start(&["sole", "spare"])?;
    at(&cluster, &["put", "updated", "1", "--timeout", "60s"]).await?;

    eventually("the spare to have the old key and the new one", async || {
        for key in ["greeting", "updated"] {
            understudy(&["get", key, "--eventual", "--endpoints", cluster.address("spare")]).await?;
        }
        Ok(())
    })
    .await?;
    let status = json_at(&cluster, &["status"])?;
    let spare = status["members"].as_array().context("members")?.iter().find(|member| member["name"] == "spare");
    ensure!(spare.is_some_and(|spare| spare["non_voter"] == true), "{status}");
    cluster.finish().await
}

/// The commits still name their user.
async fn check_changes(fixture: &Fixture, cluster: &Cluster) -> Result<()> {
    let parse = |lines: String| lines.lines().map(serde_json::from_str::<Value>).collect::<Result<Value, _>>();
    let released = parse(fixture.read("changes.jsonl")?)?;
    ensure!(released[0]["user"] == "admin", "{released}");

    let since = released[0]["position"].to_string();
    let present = parse(at(cluster, &["changes", "--prefix", "order/", "--since", &since, "-o", "json"]).await?)?;
    ensure!(includes(&present, &released), "{present}");
    Ok(())
}

async fn check_data_directories(commit: &str) -> Result<()> {
    let fixture = &Fixture::unpack(commit)?;
    let verify_interval = if commit == "cabef20" { "0" } else { "1d" };
    let source = fixture.start(&["source"])?;
    let cluster = fixture.start(&MEMBERS)?;
    check_users_and_disable_access(fixture, &cluster, &STAGES).await?;
    // On a busy machine, an election must not change the roles between two commands.
    at(&cluster, &["config", "set", "adaptive_timeout=off", "primary_timeout=5s"]).await?;

    check_access_rules(fixture, &cluster)?;
    check_expiry(&cluster).await?;
    check_cluster(fixture, &cluster, verify_interval).await?;

    check_keys(&cluster, &STAGES).await?;
    check_inert(&cluster, "restored").await?;
    for stage in ["stored", "logged"] {
        check_slot(&cluster, stage).await?;
        check_subscription(&cluster, stage).await?;
    }
    at(&cluster, &["slot", "advance", "physical"]).await?;
    let updated = continue_archive(&cluster).await?;

    check_dump(fixture, &cluster).await?;
    for stage in STAGES {
        check_ttl(&cluster, &format!("loaded/ttl/{stage}"))?;
        check_ttl(&cluster, &format!("loaded/leased/{stage}"))?;
    }
    cluster.finish().await?;
    source.finish().await?;

    check_restore(fixture, "updated", &["--system-id", &fixture.read("cluster.id")?], &updated).await
}

async fn check_repository(commit: &str) -> Result<()> {
    let fixture = &Fixture::unpack(commit)?;
    let ancestor = fixture.read("ancestor.id")?;
    let descendant = fixture.read("cluster.id")?;
    check_backups(&["--system-id", &ancestor], &["ancestor"]).await?;
    check_backups(&["--system-id", &descendant], &["first", "second"]).await?;

    for (system_id, point, scanned, stages) in [
        (&ancestor, "restored", "at-restore.jsonl", &STAGES[..1]),
        (&descendant, "middle", "at-restore-point.jsonl", &STAGES[..2]),
        (&descendant, "end", "at-end.jsonl", &STAGES[..]),
    ] {
        let cluster = restore(fixture, point, &["--system-id", system_id, "--no-archive"]).await?;
        check_users_and_disable_access(fixture, &cluster, stages).await?;
        ensure!(scan(&cluster, &[]).await? == entries(fixture, scanned)?, "restore {point} has other data");

        check_keys(&cluster, stages).await?;
        for stage in stages {
            check_inert(&cluster, stage).await?;
        }
        cluster.finish().await?;
    }
    Ok(())
}

/// The other checks then need no credentials.
async fn check_users_and_disable_access(fixture: &Fixture, cluster: &Cluster, users: &[&str]) -> Result<()> {
    let password = fixture.path("password");
    let login = |user| ["--user", user, "--password-file", password.as_str(), "--timeout", "60s"];

    for &user in users {
        at(cluster, &[&login(user)[..], &["get", &format!("ttl/{user}")]].concat()).await?;
        refused_at(cluster, &[&login(user)[..], &["get", "greeting"]].concat(), "may not").await?;
    }
    refused_at(cluster, &["get", "greeting"], "needs a user").await?;

    at(cluster, &[&login("admin")[..], &["access", "disable"]].concat()).await?;
    cluster.wait_settled().await?;
    Ok(())
}

fn check_access_rules(fixture: &Fixture, cluster: &Cluster) -> Result<()> {
    let released: Value = serde_json::from_str(&fixture.read("access.json")?)?;
    let present = json_at(cluster, &["access", "show"])?;
    for field in ["users", "roles", "host_rules"] {
        ensure!(includes(&present[field], &released[field]), "the {field} differ: {present}");
    }
    Ok(())
}

/// The key `brief` had a few seconds left at the crash. Its slot shows that the key existed.
async fn check_expiry(cluster: &Cluster) -> Result<()> {
    until("a key to expire", async || Ok(scan(cluster, &["--prefix", "brief"]).await?.is_empty().then_some(())))
        .await?;

    let changes = consume(cluster, "brief").await?;
    ensure!(changes[0]["value"] == "1", "{changes:?}");
    ensure!(changes[1]["deleted"] == true, "{changes:?}");
    Ok(())
}

/// Checks the counter and the TTLs, revokes the leases, and commits the prepared transactions.
async fn check_keys(cluster: &Cluster, stages: &[&str]) -> Result<()> {
    let counter = json_at(cluster, &["get", "counter"])?;
    ensure!(counter["info"]["write_count"] == stages.len(), "{counter}");

    for stage in stages {
        check_ttl(cluster, &format!("ttl/{stage}"))?;
        check_lease(cluster, &format!("leased/{stage}")).await?;

        let prepared = listed(cluster, "prepared", "global_id", stage)?;
        ensure!(prepared["user"] == "admin", "{prepared}");
        at(cluster, &["prepared", "commit", stage]).await?;
        ensure!(at(cluster, &["get", &format!("prepared/{stage}")]).await? == "1", "{stage} wrote another value");
    }
    Ok(())
}

/// Nearly the whole day remains, however old the archive is: the cluster clock stands still while no server runs.
fn check_ttl(cluster: &Cluster, key: &str) -> Result<()> {
    let entry = json_at(cluster, &["get", key])?;
    let ttl_ms = entry["info"]["ttl_ms"].as_u64().with_context(|| format!("{key} has no TTL"))?;
    ensure!((23 * HOUR_MS..25 * HOUR_MS).contains(&ttl_ms), "{entry}");
    Ok(())
}

async fn check_lease(cluster: &Cluster, key: &str) -> Result<()> {
    check_ttl(cluster, key)?;
    let entry = json_at(cluster, &["get", key])?;
    let id = entry["info"]["lease"].as_str().with_context(|| format!("{key} has no lease"))?;
    let lease = listed(cluster, "lease", "lease", id)?;
    ensure!(lease["user"] == "admin", "{lease}");

    at(cluster, &["lease", "keep-alive", id, "--once"]).await?;
    at(cluster, &["lease", "revoke", id]).await?;
    ensure!(scan(cluster, &["--prefix", key]).await?.is_empty(), "{key} outlasts its lease");
    Ok(())
}

/// A slot and a subscription from before a restore belong to the ancestor, and can only be dropped.
async fn check_inert(cluster: &Cluster, name: &str) -> Result<()> {
    eventually("a lost slot and a stopped subscription", async || {
        let slot = listed(cluster, "slot", "name", name)?;
        ensure!(slot["invalidation_reason"] == "restored", "{slot}");
        let subscription = listed(cluster, "subscription", "name", name)?;
        ensure!(subscription["state"] == "stopped", "{subscription}");
        Ok(())
    })
    .await?;

    at(cluster, &["slot", "drop", name]).await?;
    at(cluster, &["subscription", "drop", name, "--keep-slot"]).await?;
    Ok(())
}

/// The slot delivers a commit of the released server, and then a new commit.
async fn check_slot(cluster: &Cluster, name: &str) -> Result<()> {
    at(cluster, &["put", &format!("ttl/{name}"), "2"]).await?;

    let changes = consume(cluster, name).await?;
    ensure!(changes[0]["value"] == "1", "{changes:?}");
    ensure!(changes[1]["value"] == "2", "{changes:?}");
    Ok(())
}

async fn check_subscription(cluster: &Cluster, name: &str) -> Result<()> {
    let key = format!("copied/{name}/late");
    understudy(&["put", &key, "2", "--endpoints", SOURCE, "--timeout", "60s"]).await?;
    at(cluster, &["subscription", "wait", "--name", name, "--timeout", "60s"]).await?;
    ensure!(at(cluster, &["get", &key]).await? == "2", "subscription {name} does not follow its source");

    let subscription = listed(cluster, "subscription", "name", name)?;
    ensure!(subscription["applied_commits"] == 2, "{subscription}");
    ensure!(subscription["conflicts"] == 0, "{subscription}");
    Ok(())
}

/// Returns the changes of the next two commits of a slot.
async fn consume(cluster: &Cluster, slot: &str) -> Result<Vec<Value>> {
    let arguments = ["watch", "--slot", slot, "--limit", "2", "-o", "json"];
    let output =
        timeout(WAIT_MAX, at(cluster, &arguments)).await.with_context(|| format!("slot {slot} lacks a commit"))??;

    let mut changes = Vec::new();
    for line in output.lines() {
        let commit: Value = serde_json::from_str(line)?;
        changes.extend_from_slice(commit["changes"].as_array().context("a list of changes")?);
    }
    Ok(changes)
}

/// Returns the item of `understudy COMMAND list` whose `field` has this value.
fn listed(cluster: &Cluster, command: &str, field: &str, value: &str) -> Result<Value> {
    let list = json_at(cluster, &[command, "list"])?;
    let item = list.as_array().context("a list")?.iter().find(|item| item[field] == value);
    item.cloned().with_context(|| format!("{command} list lacks {value}: {list}"))
}

/// Whether `present` has everything of `released`. Later versions may add fields, and items such as built-in roles.
fn includes(present: &Value, released: &Value) -> bool {
    match (present, released) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| includes(&present[name], value)),
        (Value::Array(items), Value::Array(old)) => old.iter().all(|old| items.iter().any(|item| includes(item, old))),
        _ => present == released,
    }
}
