//! `understudy switchover`: makes another node the primary.

use chrono::{DateTime, Utc};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use understudy_api::status::is_heard;
use understudy_api::{convert, v1};
use understudy_client::Client;

use crate::args::parse_time;
use crate::output::{Report, millis_text};

#[derive(Debug, Args)]
pub struct SwitchoverArgs {
    /// Name of the next primary; a sole voter swaps its role with this spare [default: the best standby]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Do it at this time instead of now, for example "in 2 hours", or a date and time with a zone
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<DateTime<Utc>>,
    /// Cancel the scheduled switchover
    #[arg(long, conflicts_with_all = ["to", "at"])]
    pub cancel: bool,
    /// Succeed without a change if the node of --to is the primary already
    #[arg(long, requires = "to", conflicts_with_all = ["at", "cancel"])]
    pub if_needed: bool,
}

pub async fn run(client: &Client, args: SwitchoverArgs) -> anyhow::Result<Report> {
    let SwitchoverArgs { to, at, cancel, if_needed } = args;
    if at.is_some() || cancel {
        return schedule(client, to, at).await;
    }

    let status = client.preferred_status().await?;
    check_primary(&status)?;
    if if_needed && to.as_ref().is_some_and(|to| to.eq_ignore_ascii_case(&status.primary)) {
        return Ok(Report::unchanged(&format!("{} is the primary already", status.primary)));
    }

    let done = client.switchover(to.clone()).await?;
    super::verify::warn_if_doubted(&status, &done.to);

    let moved = check_moved(&done.missed_reason).and_then(|()| {
        anyhow::ensure!(done.to != done.from, "the primary has not moved; see understudy status");
        Ok(())
    });
    Ok(Report::new(outcome_text(&done), &done).fail_if(moved))
}

fn outcome_text(done: &v1::SwitchoverResponse) -> String {
    let v1::SwitchoverResponse { from, to, timeline, .. } = done;
    let paused = millis_text(done.paused.and_then(convert::duration).unwrap_or_default());
    if to == from {
        format!("{to} remains the primary, now on timeline {timeline}; commits were paused for {paused}\n")
    } else {
        let role = if done.spare == *from { "the spare" } else { "a standby" };
        format!("{to} is the primary now, on timeline {timeline}; {from} is {role}; commits were paused for {paused}\n")
    }
}

/// Fails if the move did not happen.
pub(super) fn check_moved(missed_reason: &str) -> anyhow::Result<()> {
    anyhow::ensure!(missed_reason.is_empty(), "{missed_reason}");
    Ok(())
}

/// Only a primary that runs can hand over.
fn check_primary(status: &v1::StatusResponse) -> anyhow::Result<()> {
    let runs = |member: &v1::MemberStatus| member.name == status.primary && is_heard(member);
    anyhow::ensure!(
        status.members.iter().any(runs),
        "no primary can hand over now: {}; see understudy why, and the command failover",
        status.not_writable_reason
    );
    Ok(())
}

/// Cancels the scheduled switchover if there is no time.
async fn schedule(client: &Client, to: Option<String>, at: Option<DateTime<Utc>>) -> anyhow::Result<Report> {
    let replaced = client.preferred_status().await?.scheduled;
    let scheduled = client.schedule_switchover(to, at.map(Into::into)).await?;

    let text = if scheduled.is_empty() {
        "no switchover is scheduled any more\n".to_owned()
    } else if replaced.is_empty() {
        format!("scheduled: {scheduled}\n")
    } else {
        format!("scheduled: {scheduled}, instead of {replaced}\n")
    };
    Ok(Report::new(text, v1::ScheduleSwitchoverResponse { scheduled }))
}
