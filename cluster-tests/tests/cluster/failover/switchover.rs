//! Switchovers: the primary hands over its role.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::scenario::Scenario;
use cluster_tests::view::{View, member};
use understudy_api::convert::timestamp_from_millis;
use understudy_client::{Client, Options as ClientOptions};
use understudy_types::unix_ms;

use crate::backup::recovery::understudy;
use crate::membership::members::at;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
const SWITCHOVERS: usize = 5;

async fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::connect(cluster.endpoints(), ClientOptions::default()).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_primary_moves_again_and_again_and_no_request_fails() -> Result<()> {
    // INV-DURABLE, INV-LINEAR: see the checker.
    let scenario = Scenario::start().await?;
    let (operator, writer) = (client(&scenario.cluster).await?, client(&scenario.cluster).await?);
    let writing = async {
        for number in 0_u64.. {
            writer.put("moving", number.to_string()).await?;
        }
        anyhow::Ok(())
    };
    let moving = async {
        for _ in 0..SWITCHOVERS {
            let primary = scenario.cluster.wait_settled().await?;
            let done = operator.switchover(None).await?;
            ensure!(done.from == primary && done.to != primary, "{done:?}");
        }
        Ok(())
    };
    tokio::select! {
        outcome = writing => outcome.context("a request failed")?,
        outcome = moving => outcome?,
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_that_would_not_be_safe_is_refused_and_the_primary_goes_on() -> Result<()> {
    let options = Options::default().node("n1", &["--failover-priority", "0"]);
    let mut cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary && name != "n1").context("a standby")?;
    let ask = async |cluster: &Cluster, at: &str, to: &str| {
        let answer = cluster.client(at, ANSWER_TIMEOUT).switchover(to).await;
        answer.map(|_| String::new()).unwrap_or_else(|refused| refused.message().to_owned())
    };
    for (at, to, expected) in [
        (&primary, "n9", "n9 is not a member of the cluster; the members are n1, n2, n3".to_owned()),
        (&primary, "n 9", "n 9".to_owned()),
        (&primary, primary.as_str(), format!("{primary} is the primary already")),
        (&primary, "n1", "n1 cannot take over now: failover_priority 0".to_owned()),
        (&standby, "", format!("needs the primary, {primary} at")),
    ] {
        let refused = ask(&cluster, at, to).await;
        ensure!(refused.contains(&expected), "asked {at} to switch to {to:?}: {refused:?}");
    }
    // The frozen node confirms nothing, and may lead Raft. The commits that were queued go on.
    cluster.freeze(&standby)?;
    let done = cluster.client(&primary, ANSWER_TIMEOUT).switchover(&standby).await;
    ensure!(done.as_ref().is_ok_and(|done| done.to == primary) || done.is_err(), "a frozen node took over: {done:?}");
    client(&cluster).await?.put("after", "refusal").await?;
    cluster.thaw(&standby)?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary && name != "n1").context("a standby")?;

    let both = tokio::join!(ask(&cluster, &primary, &standby), ask(&cluster, &primary, &standby));
    ensure!(both.0.is_empty() != both.1.is_empty(), "two switchovers at once: {both:?}");
    let settled = |view: &View| view.writable_primary().filter(|name| *name == standby);
    cluster.wait_for("the switchover", WAIT_MAX, settled).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scheduled_switchover_happens_at_its_time_and_can_be_cancelled() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let next = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let after = |ms: i64| timestamp_from_millis(unix_ms() + ms).to_string();
    for (arguments, expected) in [
        (&["--at", &after(-1_000)][..], "in the past"),
        (&["--at", "3 o'clock"], "is not a time with a time zone"),
        (&["--to", "n9", "--at", &after(60_000)], "n9 is not a member"),
        (&["--cancel"], "none is scheduled"),
    ] {
        let refused = at(&cluster, &[&["switchover"], arguments].concat()).await.expect_err("refused").to_string();
        ensure!(refused.contains(expected), "{arguments:?}: {refused}");
    }
    let scheduled = at(&cluster, &["switchover", "--at", &after(3_600_000)]).await?;
    ensure!(scheduled.starts_with("scheduled: a switchover to the best standby at "), "{scheduled}");
    let status = at(&cluster, &["status"]).await?;
    ensure!(status.contains("a switchover to the best standby at "), "{status}");
    let replaced = at(&cluster, &["switchover", "--at", &after(7_200_000)]).await?;
    ensure!(replaced.contains(", instead of a switchover to the best standby at "), "{replaced}");
    ensure!(at(&cluster, &["switchover", "--cancel"]).await?.starts_with("no switchover is scheduled"));
    let status = at(&cluster, &["status"]).await?;
    ensure!(!status.contains("a switchover to"), "{status}");

    at(&cluster, &["switchover", "--to", &next, "--at", &after(3_000)]).await?;
    let has_moved = |view: &View| view.writable_primary().filter(|name| *name == next);
    cluster.wait_for("the switchover", WAIT_MAX, has_moved).await?;
    let events = at(&cluster, &["events"]).await?;
    let begins = |line: &str| line.contains(&format!("a switchover to {next} at ")) && line.ends_with(" begins");
    ensure!(events.lines().any(begins) && events.contains("has cancelled the scheduled switchover"), "{events}");

    // It cannot happen, and says so.
    at(&cluster, &["switchover", "--to", &next, "--at", &after(3_000)]).await?;
    let mut events = String::new();
    while !events.contains(&format!("{next} is the primary already")) {
        events = at(&cluster, &["events"]).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn why_names_the_next_primary_only_if_the_others_could_elect_it() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    // Standbys that have just connected may not have sent a report yet.
    let explained = async |cluster: &Cluster, expected: &str| -> Result<()> {
        let began = Instant::now();
        loop {
            let why = at(cluster, &["why"]).await?;
            if why.contains(expected) {
                return Ok(());
            }
            ensure!(began.elapsed() < WAIT_MAX, "not {expected:?}: {why}");
        }
    };
    explained(&cluster, " would take over\n").await?;
    at(&cluster, &["pause"]).await?;
    explained(&cluster, "would take over only after `understudy failover --expect-cluster").await?;
    at(&cluster, &["resume"]).await?;
    cluster.kill9(&standby)?;
    explained(&cluster, "too few voters would be left").await?;
    // Writes need both that are left.
    let refused = at(&cluster, &["stop", &primary]).await.err().context("it was stopped")?.to_string();
    ensure!(refused.contains("--force"), "{refused}");
    cluster.start_node(&standby)?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_servers_are_restarted_one_after_the_other_and_no_request_fails() -> Result<()> {
    let scenario = Scenario::start().await?;
    let writer = client(&scenario.cluster).await?;
    let writing = async {
        for number in 0_u64.. {
            writer.put("restarting", number.to_string()).await?;
        }
        anyhow::Ok(())
    };
    let endpoints = scenario.cluster.endpoints().join(",");
    let before = scenario.cluster.view().await;
    let arguments = ["--endpoints", &endpoints, "restart", "--rolling"];
    tokio::select! {
        outcome = writing => outcome.context("a request failed")?,
        outcome = understudy(&arguments) => print!("{}", outcome?),
    }
    let after = scenario.cluster.view().await;
    for name in scenario.cluster.names() {
        let incarnation = |view: &View| Some(member(view.answer(&name)?, &name)?.incarnation.clone());
        ensure!(incarnation(&before) != incarnation(&after), "{name} was not restarted");
    }
    scenario.verdict().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_without_a_successor_is_restarted_and_remains_the_primary() -> Result<()> {
    let never = &["--failover-priority", "0"];
    let cluster = Cluster::start(&Options::default().node("n2", never).node("n3", never)).await?;
    at(&cluster, &["restart", "n1"]).await?;
    ensure!(cluster.wait_settled().await? == "n1", "another primary");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_that_meets_a_failover_does_not_move_the_primary_again() -> Result<()> {
    let mut options = Options::default();
    options.arguments.extend(["--primary-timeout", "3s"].map(str::to_owned));
    let mut cluster = Cluster::start(&options).await?;
    let primary = cluster.wait_settled().await?;
    let (operator, timeline) = (client(&cluster).await?, cluster.view().await.timeline());
    cluster.freeze(&primary)?;
    let refused = operator.switchover(None).await.expect_err("the primary has changed").to_string();
    ensure!(refused.contains("was promoted meanwhile"), "{refused}");
    cluster.thaw(&primary)?;
    cluster.wait_settled().await?;
    ensure!(cluster.view().await.timeline() == timeline.next(), "the primary has moved twice");
    cluster.finish().await
}

mod long {
    use cluster_tests::network::{Delay, Network};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs root"]
    async fn ten_switchovers_reach_their_targets_at_a_round_trip_of_300_ms() -> Result<()> {
        let network = Network::for_test(&["n1", "n2", "n3"])?;
        network.start_relays()?;
        let mut options = Options::default().network(&network);
        options.arguments.extend(["--primary-timeout", "1500ms"].map(str::to_owned));
        let scenario = Scenario::start_with_full_load(&options).await?;
        let mut primary = scenario.cluster.wait_settled().await?;
        let operator = client(&scenario.cluster).await?;
        let writer = client(&scenario.cluster).await?;
        network.set_delay(Delay { each_way: Duration::from_millis(150), jitter: Duration::ZERO });

        for round in 0..10 {
            let mut standbys = scenario.cluster.names().into_iter().filter(|name| *name != primary);
            let next = standbys.nth(round / 2 % 2).context("two standbys")?;
            let done = operator.switchover(Some(next.clone())).await.with_context(|| format!("round {round}"))?;
            ensure!(done.from == primary && done.to == next, "round {round}, to {next}: {done:?}");
            println!("{done:?}");
            writer.put("moving", round.to_string()).await?;
            primary = next;
        }

        network.set_delay(Delay::default());
        scenario.verdict().await?;
        Ok(())
    }
}
