//! `understudy sync`: shows which standbys acknowledge commits, and lists or cancels waiting commits.

use clap::{Args, Subcommand};
use serde_json::json;
use understudy_api::{convert, v1};
use understudy_client::Client;
use understudy_types::RequestId;

use crate::args::parse_request_id;
use crate::exit::Exit;
use crate::output::{Report, Table, bytes_text, lsn_text, millis_text, or_dash, value_or_dash};
use crate::replication::standbys::{has_reported, state_text};

#[derive(Debug, Args)]
pub struct SyncArgs {
    #[command(subcommand)]
    pub command: Option<SyncCommand>,
}

#[derive(Debug, Subcommand)]
pub enum SyncCommand {
    /// List the commits that wait for acknowledgement, oldest first, and the nodes for which they wait
    Waiting {
        /// Maximum number of commits to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// Cancel waits for acknowledgement: the outcome of these commits is then unknown to their clients
    #[command(group(clap::ArgGroup::new("which").required(true)))]
    Cancel {
        /// Only the commit with this request id
        #[arg(long, value_name = "ID", group = "which", value_parser = parse_request_id)]
        request_id: Option<RequestId>,
        /// All commits that are waiting now, except the switch of a WAL segment
        #[arg(long, group = "which")]
        all: bool,
    },
}

/// Runs the subcommand; without one, shows the sync list.
pub async fn run(client: &Client, args: SyncArgs) -> anyhow::Result<Report> {
    match args.command {
        None => list(client).await,
        Some(SyncCommand::Waiting { limit }) => waiting(client, limit).await,
        Some(SyncCommand::Cancel { request_id, .. }) => {
            let cancelled = client.cancel_waiting(request_id).await?;
            let text = format!("cancelled waits: {cancelled} (the outcome of these commits is unknown)\n");
            // The given commit was not waiting.
            let exit = if cancelled == 0 && request_id.is_some() { Exit::Negative } else { Exit::Done };
            Ok(Report::new(text, json!({ "cancelled": cancelled })).exit(exit))
        }
    }
}

async fn list(client: &Client) -> anyhow::Result<Report> {
    let replication = client.replication().await?;
    Ok(Report::new(list_text(&replication), &replication))
}

fn list_text(replication: &v1::ReplicationResponse) -> String {
    let sync = replication.sync.clone().unwrap_or_default();
    let rule = match (sync.acks, sync.members.as_slice()) {
        (0, _) => format!("only {}", replication.primary),
        (acks, members) => format!("{} and {acks} of {{{}}}", replication.primary, members.join(", ")),
    };
    let mut out = String::new();
    for (name, value) in [
        ("setting", format!("{}, mode {}", or_dash(&sync.synchronous_standby_names), sync.mode())),
        ("flush on", rule),
        ("written", lsn_text(replication.remote_write_lsn)),
        ("safe", lsn_text(replication.safe_lsn)),
        ("applied", lsn_text(replication.remote_apply_lsn)),
    ] {
        out.push_str(&format!("{name:<10}{value}\n"));
    }
    if !replication.standbys.is_empty() {
        let at = |standby: &v1::StandbyStatus, lsn: u64| value_or_dash(has_reported(standby).then(|| lsn_text(lsn)));
        let table = Table::of(&replication.standbys)
            .text("STANDBY", |standby| &standby.name)
            .text("SYNC", |standby| standby.sync_state())
            .number("PRIORITY", |standby| standby.sync_priority)
            .text("STATE", state_text)
            .text("WRITE", |standby| at(standby, standby.write_lsn))
            .text("FLUSH", |standby| at(standby, standby.flush_lsn))
            .text("APPLY", |standby| at(standby, standby.apply_lsn));
        out.push('\n');
        out.push_str(&table.render());
    }
    if !replication.sync_waits.is_empty() {
        out.push('\n');
    }
    for wait in &replication.sync_waits {
        out.push_str(&format!("{wait}\n"));
    }
    out
}

async fn waiting(client: &Client, limit: u32) -> anyhow::Result<Report> {
    let waiting = client.waiting(limit).await?;
    Ok(Report::new(waiting_text(&waiting), &waiting))
}

fn waiting_text(waiting: &v1::WaitingResponse) -> String {
    if waiting.total == 0 && waiting.unconfirmed_bytes > 0 {
        return format!(
            "no client is waiting on {}, but the last {} of its WAL are not safe yet and wait for: {}\n",
            waiting.answered_by,
            bytes_text(waiting.unconfirmed_bytes),
            waiting.unconfirmed_why
        );
    }
    if waiting.total == 0 {
        return format!("no commits are waiting on {}\n", waiting.answered_by);
    }

    let table = Table::of(&waiting.commits)
        .text("POSITION", |commit| format!("{}@{}", lsn_text(commit.lsn), commit.timeline))
        .text("LEVEL", |commit| commit.level())
        .number("WAITED", |commit| value_or_dash(commit.waited.and_then(convert::duration).map(millis_text)))
        .text("REQUEST ID", |commit| or_dash(&commit.request_id))
        .text("WAITS FOR", |commit| &commit.why);

    let shown = waiting.commits.len() as u64;
    let more = if shown < waiting.total { format!(" ({shown} shown)") } else { String::new() };
    format!(
        "{} waiting on {}, the oldest for {}{more}\n\n{}",
        waiting.total,
        waiting.answered_by,
        value_or_dash(waiting.oldest_waiting.and_then(convert::duration).map(millis_text)),
        table.render()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sync_list_is_shown_with_the_reasons_for_waiting() {
        let standby = v1::StandbyStatus {
            name: "b".to_owned(),
            connected: true,
            state: v1::MemberState::Streaming.into(),
            write_lsn: 0x0200_00A0,
            flush_lsn: 0x0200_0080,
            apply_lsn: 0x0200_0000,
            sync_state: v1::SyncState::Sync.into(),
            sync_priority: 1,
            ..v1::StandbyStatus::default()
        };
        let replication = v1::ReplicationResponse {
            primary: "a".to_owned(),
            remote_write_lsn: 0x0200_00A0,
            safe_lsn: 0x0200_0080,
            sync: Some(v1::SyncStatus {
                mode: v1::SyncMode::Preferred.into(),
                synchronous_standby_names: "FIRST 1 (b, c)".to_owned(),
                members: vec!["b".to_owned()],
                acks: 1,
            }),
            sync_waits: vec!["the new sync list waits".to_owned()],
            standbys: vec![standby],
            ..v1::ReplicationResponse::default()
        };
        let expected = "\
setting   FIRST 1 (b, c), mode preferred
flush on  a and 1 of {b}
written   0/020000A0
safe      0/02000080
applied   -

STANDBY  SYNC  PRIORITY  STATE      WRITE       FLUSH       APPLY
b        sync         1  streaming  0/020000A0  0/02000080  0/02000000

the new sync list waits
";
        assert_eq!(list_text(&replication), expected);
    }

    #[test]
    fn each_waiting_commit_has_a_row() {
        let commit = v1::WaitingCommit {
            timeline: 2,
            lsn: 0x0200_00A0,
            level: v1::Durability::On.into(),
            waited: Some(convert::duration_from_millis(1_234)),
            nodes: vec!["b".to_owned()],
            why: "b to flush it".to_owned(),
            ..v1::WaitingCommit::default()
        };
        let waiting = v1::WaitingResponse {
            total: 7,
            oldest_waiting: Some(convert::duration_from_millis(1_234)),
            commits: vec![commit],
            answered_by: "a".to_owned(),
            ..v1::WaitingResponse::default()
        };
        let expected = "\
7 waiting on a, the oldest for 1234 ms (1 shown)

POSITION      LEVEL   WAITED  REQUEST ID  WAITS FOR
0/020000A0@2  on     1234 ms  -           b to flush it
";
        assert_eq!(waiting_text(&waiting), expected);
        let none_waiting = v1::WaitingResponse { answered_by: "a".to_owned(), ..v1::WaitingResponse::default() };
        assert_eq!(waiting_text(&none_waiting), "no commits are waiting on a\n");
        let clients_have_gone =
            v1::WaitingResponse { unconfirmed_bytes: 160, unconfirmed_why: "b to flush it".to_owned(), ..none_waiting };
        assert_eq!(
            waiting_text(&clients_have_gone),
            "no client is waiting on a, but the last 160 B of its WAL are not safe yet and wait for: b to flush it\n"
        );
    }
}
