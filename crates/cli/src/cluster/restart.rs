//! `understudy stop` and `understudy restart`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use serde_json::json;
use tokio::time::timeout;
use understudy_api::status::{is_needed_spare, present_and_future_voters};
use understudy_api::v1;
use understudy_client::{Client, RestartError, Restarted, Stopped};

use crate::exit::Exit;
use crate::output::{Printer, Report, bytes_text, millis_text, print_note};

const SWITCH_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
pub struct StopArgs {
    /// Name of the server
    pub name: String,
    /// What happens to the open requests of clients
    #[arg(long, value_enum, default_value_t = StopMode::Fast)]
    pub mode: StopMode,
    /// Stop it even if the cluster accepts no writes without it
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StopMode {
    /// Wait until they have ended
    Smart,
    /// They have a few seconds to end
    Fast,
    /// Stop at once, like a crash
    Immediate,
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("which").required(true)))]
pub struct RestartArgs {
    /// Name of the server
    #[arg(group = "which")]
    pub name: Option<String>,
    /// All servers: the standbys first, the primary last; clients that retry see no error
    #[arg(long, group = "which")]
    pub rolling: bool,
}

/// Waits until the server has stopped, or until `deadline`.
pub async fn stop(client: &Client, deadline: Duration, args: StopArgs) -> anyhow::Result<Report> {
    let mode = match args.mode {
        StopMode::Smart => v1::StopMode::Smart,
        StopMode::Fast => v1::StopMode::Fast,
        StopMode::Immediate => v1::StopMode::Immediate,
    };
    if args.force && args.mode != StopMode::Immediate {
        timeout(SWITCH_MAX, end_segment_while_possible(client)).await.ok();
    }

    let (stopped, answer) = client.stop_with_answer(&args.name, mode, args.force, deadline).await?;
    if answer.unarchived_bytes > 0 {
        print_note(format!(
            "warning: {} of WAL are not archived, so a restore or a standby of the archive may lack the last commits; to archive \
             them, start the cluster again",
            bytes_text(answer.unarchived_bytes)
        ));
    }
    let (field, text) = match stopped {
        Stopped::Ended => ("stopped", "has stopped"),
        Stopped::Draining => ("stopping", "takes no new requests, and stops when the open ones have ended"),
    };
    let json =
        json!({ field: args.name, "unarchived_bytes": answer.unarchived_bytes, "unsent_bytes": answer.unsent_bytes });
    let report = Report::new(format!("{} {text}\n", args.name), json);
    if answer.unsent_bytes == 0 {
        return Ok(report);
    }

    let behind = format!(
        "no standby has its last commits: {} is {} behind; to keep them, start {} again before another node takes over",
        answer.standby_behind,
        bytes_text(answer.unsent_bytes),
        args.name
    );
    Ok(report.notes([behind]).exit(Exit::Negative))
}

/// A forced stop may cost the majority, without which the primary cannot complete its last segment for the archive.
async fn end_segment_while_possible(client: &Client) {
    let Ok(status) = client.preferred_status().await else { return };
    if status.writable
        && present_and_future_voters(&status).count() > 1
        && status.archive.is_some_and(|archive| archive.waiting_bytes > 0)
    {
        client.switch_segment().await.ok();
    }
}

/// Restarts one server, or all of them. `timeout` is the time for each server.
pub async fn restart(
    client: &Client,
    printer: Printer,
    timeout: Option<Duration>,
    args: RestartArgs,
) -> anyhow::Result<Report> {
    if let Some(name) = &args.name {
        let status = client.preferred_status().await.map_err(RestartError::from)?;
        if let Some(warning) = spare_warning(&status, name) {
            print_note(warning);
        }
        return Ok(restarted_report(&client.restart(name, timeout).await?, 1, 1));
    }

    let mut rolling = client.rolling_restart(timeout).await?;
    if let Some(interruption) = rolling.interruption() {
        print_note(format!("warning: {interruption}"));
    }

    let count = rolling.remaining();
    while let Some(restarted) = rolling.next().await? {
        printer.print(restarted_report(&restarted, count - rolling.remaining(), count))?;
    }
    Ok(Report::empty())
}

/// `None` unless `name` is a synchronous spare that commits need.
fn spare_warning(status: &v1::StatusResponse, name: &str) -> Option<String> {
    let member = status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name))?;
    is_needed_spare(status, member).then(|| format!("warning: commits wait while the spare {} restarts", member.name))
}

fn restarted_report(restarted: &Restarted, number: usize, count: usize) -> Report {
    let Restarted { name, took, .. } = restarted;
    Report::new(
        format!("{name} is back after {}, {number} of {count}\n", millis_text(*took)),
        json!({ "restarted": name, "seconds": took.as_secs_f64() }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_restart_of_a_spare_warns_if_commits_need_it() {
        let warning = |mode: v1::SyncMode, name| {
            let primary = v1::MemberStatus { name: "a".to_owned(), ..Default::default() };
            let mut spare = v1::MemberStatus { name: "b".to_owned(), non_voter: true, ..Default::default() };
            spare.set_sync_state(v1::SyncState::Sync);
            let sync = Some(v1::SyncStatus { mode: mode.into(), acks: 1, ..Default::default() });
            spare_warning(&v1::StatusResponse { members: vec![primary, spare], sync, ..Default::default() }, name)
        };
        assert_eq!(warning(v1::SyncMode::Required, "B").unwrap(), "warning: commits wait while the spare b restarts");
        assert_eq!(warning(v1::SyncMode::Required, "a"), None);
        assert_eq!(warning(v1::SyncMode::Preferred, "b"), None);
    }
}
