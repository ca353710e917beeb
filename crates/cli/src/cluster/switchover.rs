//! `understudy switchover`: makes another node the primary.

use chrono::{DateTime, Utc};
use understudy_api::{convert, v1};
use understudy_client::Client;

use crate::args::{Output, SwitchoverArgs};
use crate::exit::Exit;
use crate::output::{millis_text, print, print_json};

pub async fn run(client: &Client, output: Output, args: SwitchoverArgs) -> anyhow::Result<Exit> {
    let SwitchoverArgs { to, at, cancel } = args;
    if at.is_some() || cancel {
        return schedule(client, output, to, at).await;
    }
    check_primary(&client.preferred_status().await?)?;
    let done = client.switchover(to).await?;
    anyhow::ensure!(
        done.to != done.from,
        "the next primary failed during the switchover, so {} goes on, now on timeline {}; see understudy status",
        done.from,
        done.timeline
    );
    match output {
        Output::Table => print(&format!(
            "{} is the primary now, on timeline {}; {} is a standby; commits were paused for {}\n",
            done.to,
            done.timeline,
            done.from,
            millis_text(done.paused.and_then(convert::duration).unwrap_or_default())
        ))?,
        Output::Json => print_json(&done)?,
    }
    Ok(Exit::Done)
}

/// Only a primary that runs can hand over.
fn check_primary(status: &v1::StatusResponse) -> anyhow::Result<()> {
    let runs =
        |member: &v1::MemberStatus| member.name == status.primary && member.state() != v1::MemberState::Unreachable;
    anyhow::ensure!(
        status.members.iter().any(runs),
        "no primary can hand over now: {}; see understudy why, and understudy failover",
        status.not_writable_reason
    );
    Ok(())
}

/// Cancels the scheduled switchover if there is no time.
async fn schedule(
    client: &Client,
    output: Output,
    to: Option<String>,
    at: Option<DateTime<Utc>>,
) -> anyhow::Result<Exit> {
    let replaced = client.preferred_status().await?.scheduled;
    let scheduled = client.schedule_switchover(to, at.map(Into::into)).await?;
    match output {
        Output::Table if scheduled.is_empty() => print("no switchover is scheduled any more\n")?,
        Output::Table if replaced.is_empty() => print(&format!("scheduled: {scheduled}\n"))?,
        Output::Table => print(&format!("scheduled: {scheduled}, instead of {replaced}\n"))?,
        Output::Json => print_json(&v1::ScheduleSwitchoverResponse { scheduled })?,
    }
    Ok(Exit::Done)
}
