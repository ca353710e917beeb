//! Changes the settings of a running cluster.
//!
//! | change | situation | expected result |
//! |---|---|---|
//! | all combinations of sync rule and mode | clients write and read | writes continue, and a later failover loses nothing |
//! | an empty sync rule | a commit waits for a dead standby in mode `required` | the commit is acknowledged |
//! | an invalid setting together with a valid one | a commit waits | neither setting is changed |
//! | a sync rule that matches no node | | accepted with a warning |
//! | the server options `--no-sync` and `--failover-priority` | a standby restarts | it leaves the sync list, and rejoins it without the options |
//! | | all nodes restart | the settings are kept |

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::scenario::{SOME, Scenario};
use cluster_tests::view::{View, member};
use understudy_api::v1::MemberState;

use crate::membership::members::at;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

async fn set(cluster: &Cluster, node: &str, settings: &[(&str, &str)]) -> Result<String> {
    let client = cluster.client(node, ANSWER_TIMEOUT);
    let answer = client.set_settings(settings).await.with_context(|| format!("{settings:?} at {node}"))?;
    Ok(answer.warning)
}

async fn value(cluster: &Cluster, node: &str, name: &str) -> Result<String> {
    let shown = cluster.client(node, ANSWER_TIMEOUT).show_settings().await.context("the settings")?;
    let setting = shown.settings.into_iter().find(|setting| setting.name == name);
    Ok(setting.with_context(|| format!("no setting {name}"))?.value)
}

/// Waits until the primary reports this rule and a sync list of `members` nodes, `acks` of which must acknowledge.
async fn wait_list(cluster: &Cluster, rule: &str, acks: u32, members: usize) -> Result<()> {
    let as_wanted = |view: &View| {
        let sync = view.primary()?.sync.as_ref()?;
        let is_so = sync.synchronous_standby_names == rule && sync.acks == acks && sync.members.len() == members;
        is_so.then_some(())
    };
    cluster.wait_for(&format!("a sync list of {acks} of {members}"), WAIT_MAX, as_wanted).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rule_and_the_mode_change_while_clients_write() -> Result<()> {
    // INV-DURABLE.
    let mut scenario = Scenario::start().await?;
    let primary = scenario.cluster.wait_settled().await?;
    let standby = scenario.cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    // In mode `async`, a failover may lose commits. The long timeout prevents unnecessary failovers on a slow machine.
    set(&scenario.cluster, &standby, &[("primary_timeout", "20s")]).await?;
    for (rule, mode, acks, members) in [
        ("ANY 2 (*)", "required", 2, 2),
        ("ANY 1 (*)", "async", 0, 0),
        ("FIRST 1 (*)", "preferred", 1, 1),
        ("", "required", 0, 0),
        ("ANY 1 (*)", "preferred", 1, 2),
        ("ANY 1 (*)", "async", 0, 0),
        ("ANY 2 (*)", "required", 2, 2),
    ] {
        let change = [("synchronous_standby_names", rule), ("sync_mode", mode)];
        set(&scenario.cluster, &standby, &change).await?;
        wait_list(&scenario.cluster, rule, acks, members).await?;
        scenario.workload.wait_more(SOME, SOME, WAIT_MAX).await?;
    }
    set(&scenario.cluster, &standby, &[("primary_timeout", "1s")]).await?;
    let old = scenario.workload.progress().timeline();
    scenario.cluster.kill9(&primary)?;
    // The rule needs two standbys, but only one is left. The new primary cannot acknowledge commits until the rule is
    // changed.
    scenario.cluster.wait_for("another primary", WAIT_MAX, |view| (view.timeline() > old).then_some(())).await?;
    set(&scenario.cluster, &standby, &[("synchronous_standby_names", "ANY 1 (*)")]).await?;
    scenario.workload.wait_timeline_after(old, WAIT_MAX).await?;
    scenario.cluster.start_node(&primary)?;
    set(&scenario.cluster, &standby, &[("sync_mode", "preferred")]).await?;
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_rule_releases_waiting_commits_and_settings_survive_a_restart() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != primary).collect();
    let rule = ("synchronous_standby_names", "ANY 2 (*)");
    set(&cluster, &standbys[0], &[rule, ("sync_mode", "required"), ("commit_deadline", "50s")]).await?;
    wait_list(&cluster, "ANY 2 (*)", 2, 2).await?;
    cluster.kill9(&standbys[1])?;

    let client = cluster.client(&primary, WAIT_MAX);
    let request = put_request(random_request_id(), b"waits", b"for somebody");
    let waiting = tokio::spawn(async move { client.commit(request).await });
    let is_stuck = |view: &View| {
        let own = member(view.primary()?, &primary)?;
        (own.flush_lsn > own.safe_lsn).then_some(())
    };
    cluster.wait_for("the commit to be flushed but not safe", WAIT_MAX, is_stuck).await?;
    ensure!(!waiting.is_finished(), "the commit was acknowledged without the dead standby");

    let wrong = [("synchronous_standby_names", "ANY 0 (*)"), ("sync_mode", "async")];
    let refused = set(&cluster, &standbys[0], &wrong).await.expect_err("a refusal");
    ensure!(format!("{refused:#}").contains("no setting was changed"), "{refused:#}");
    ensure!(value(&cluster, &primary, "sync_mode").await? == "required", "an invalid change was applied partially");
    ensure!(!waiting.is_finished(), "a refused change released the commit");

    set(&cluster, &standbys[0], &[("synchronous_standby_names", "")]).await?;
    let released = tokio::time::timeout(WAIT_MAX, waiting).await.context("the commit still waits")??;
    released.context("the commit was not acknowledged")?;

    let warning = set(&cluster, &standbys[0], &[("synchronous_standby_names", "nobody")]).await?;
    ensure!(warning.starts_with("no standby can acknowledge"), "{warning}");
    let reported = |view: &View| view.primary()?.sync_problem.starts_with("no standby can acknowledge").then_some(());
    cluster.wait_for("the status to show the problem", WAIT_MAX, reported).await?;

    set(&cluster, &standbys[0], &[("synchronous_standby_names", "FIRST 2 (*)"), ("sync_mode", "preferred")]).await?;
    for name in [&primary, &standbys[0]] {
        cluster.stop_node(name).await?;
    }
    cluster.start_all()?;
    cluster.wait_settled().await?;
    for name in cluster.names() {
        ensure!(value(&cluster, &name, "synchronous_standby_names").await? == "FIRST 2 (*)", "{name} has another rule");
        ensure!(value(&cluster, &name, "commit_deadline").await? == "50s", "{name} has another deadline");
        // The segment size is fixed when the cluster is created, and is shown as the server was given it.
        ensure!(value(&cluster, &name, "wal_segment_size").await? == "1MiB", "{name} has another segment size");
    }
    ensure!(at(&cluster, &["config", "get", "commit_deadline"]).await? == "50s\n");
    let members = at(&cluster, &["members", "list"]).await?;
    ensure!(cluster.names().iter().all(|name| members.contains(cluster.peer_address(name))), "{members}");
    ensure!(at(&cluster, &["version"]).await?.starts_with(concat!("understudy ", env!("CARGO_PKG_VERSION"))));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_members_tags_follow_its_server_options() -> Result<()> {
    // INV-DURABLE: the node is removed from the sync list first.
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let before = cluster.launch(&standby).arguments.clone();
    for (given, priority, no_sync) in [(&["--no-sync=true", "--failover-priority", "0"][..], 0, true), (&[], 1, false)]
    {
        cluster.stop_node(&standby).await?;
        cluster.launch_mut(&standby).arguments = before.clone();
        cluster.launch_mut(&standby).arguments.extend(given.iter().map(|text| (*text).to_owned()));
        cluster.start_node(&standby)?;
        let is_so = |view: &View| {
            let status = view.primary()?;
            let found = member(status, &standby)?;
            let listed = status.sync.as_ref()?.members.contains(&standby);
            let tagged = (found.failover_priority, found.no_sync) == (priority, no_sync);
            (tagged && listed != no_sync && found.state() == MemberState::Streaming).then_some(())
        };
        cluster.wait_for(&format!("priority {priority}, no_sync {no_sync}"), WAIT_MAX, is_so).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_wait_for_a_standby_on_another_site() -> Result<()> {
    let options = Options { listed: Some(1), ..Options::default().sync("ANY 1 (@other_site)", "preferred") };
    let sites = [("n1", "west"), ("n2", "west"), ("n3", "east")];
    let options = sites.iter().fold(options, |options, (name, site)| options.node(name, &["--site", site]));
    let cluster = Cluster::start(&options).await?;
    for next in ["n3", "n1"] {
        let wanted = BTreeSet::from_iter(if next == "n1" { vec!["n3"] } else { vec!["n1", "n2"] });
        let is_so = |view: &View| {
            let status = view.primary().filter(|status| status.primary == next)?;
            let listed: BTreeSet<&str> = status.sync.as_ref()?.members.iter().map(String::as_str).collect();
            (listed == wanted).then_some(())
        };
        let primary = cluster.wait_settled().await?;
        if primary != next {
            cluster.client(&primary, WAIT_MAX).switchover(next).await?;
        }
        cluster.wait_for(&format!("{next} waits for {wanted:?}"), WAIT_MAX, is_so).await?;
    }
    cluster.finish().await
}
