//! `understudy promote`: makes restored data, or that of a standby of an archive, a cluster of its own.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_api::v1;
use understudy_client::Client;
use understudy_types::{Position, RevisionBump, command_for};

use crate::args::Output;
use crate::backup::RevisionArgs;
use crate::backup::carried::{CarriedOver, Life};
use crate::backup::restore::text::{archive_command_note, archive_note};
use crate::exit::Exit;
use crate::output::{print, print_json, print_note, value_or_dash};

/// The pause between two requests for the status.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Go on although the archive cannot be replayed to its end; the new cluster lacks the later commits
    #[arg(long)]
    allow_data_loss: bool,
    /// Fence the old cluster: it refuses writes as soon as it reads of the new one in its repository
    #[arg(long)]
    replace: bool,
    /// For a drill: the new cluster does not archive and makes no backups, and nothing is written to the repository
    #[arg(long, conflicts_with = "replace")]
    no_archive: bool,
    #[command(flatten)]
    revisions: RevisionArgs,
}

/// Waits at most `timeout` until the new cluster accepts writes.
pub async fn run(client: &Client, output: Output, timeout: Duration, args: PromoteArgs) -> anyhow::Result<Exit> {
    let PromoteArgs { allow_data_loss, replace, no_archive, revisions: RevisionArgs { bump_revision: bump } } = args;
    let before = client.status().await.into_iter().find_map(|node| node.answer.ok()).unwrap_or_default();
    let bump_revision = bump.map_or(0, RevisionBump::get);
    let promoted =
        client.promote_with(v1::PromoteRequest { allow_data_loss, bump_revision, replace, no_archive }).await?;
    if bump.is_some() && promoted.bump_revision != bump_revision {
        print_note("warning: --bump-revision had no effect: the server is older, or another promotion came first");
    }
    // The promotion has looked at the source again.
    let tasks = before.task_problems.iter().filter(|task| task.task != "source").map(|task| &task.problem);
    for warning in tasks.filter(|problem| !promoted.problem.contains(*problem)).chain(&promoted.warnings) {
        print_note(format!("warning: {warning}"));
    }

    let until = Instant::now() + timeout;
    let status = loop {
        let mut answers = client.status().await.into_iter().filter_map(|node| node.answer.ok());
        let is_ready = |status: &v1::StatusResponse| status.system_id == promoted.system_id && status.writable;
        if let Some(status) = answers.find(is_ready) {
            break status;
        }
        if Instant::now() >= until {
            anyhow::bail!(
                "the data belongs to the new cluster {}, which does not accept writes yet; see understudy status",
                promoted.system_id
            );
        }
        sleep(PAUSE).await;
    };
    let carried = CarriedOver::ask(client).await;
    match output {
        Output::Table => print(&text(&promoted, before.recovery.as_ref(), &status, &carried))?,
        Output::Json => print_json(&carried.json(&promoted))?,
    }
    Ok(Exit::Done)
}

fn text(
    promoted: &v1::PromoteResponse,
    before: Option<&v1::RecoveryStatus>,
    status: &v1::StatusResponse,
    carried: &CarriedOver,
) -> String {
    let v1::PromoteResponse {
        system_id, old_system_id, position, last_commit_time, problem, old_archive_command, ..
    } = promoted;
    let position: Position = position.unwrap_or_default().into();
    let time = value_or_dash(*last_commit_time);
    let mut text = format!(
        "{} is the primary of the new cluster {system_id}, with the data of cluster {old_system_id} up to {position}, {time}\n",
        status.primary
    );
    if !problem.is_empty() {
        text += &format!(
            "the archive may contain later commits or users, because a part of it could not be used: {problem}\n"
        );
    } else if promoted.complete {
        text += "nothing is lost: the old cluster was demoted before that position, and stays out\n";
    } else if let Some(before) = before {
        text += match before.paused {
            true => "the WAL ends there because the restore has paused there\n",
            false => "the WAL ends there because the archive has no later segment\n",
        };
    }
    text += match status.access_enabled {
        true if !problem.is_empty() => {
            "access control is on, but the users may be outdated: check \"understudy user list\"; all must log in again\n"
        }
        true => "access control is on, with the newest users; all must log in again\n",
        false => "access control is off, so the cluster is open to everybody who can connect\n",
    };
    text += &carried.text(Life::NewCluster);
    text += &archive_note(status.archive.as_ref().map_or("", |archive| &archive.place), old_system_id);
    if status.archive.is_some() {
        text += &format!("it needs its own backup: {}\n", command_for(system_id, "backup create"));
    }
    text += &archive_command_note(old_archive_command);
    let address = status.members.first().map_or("ADDRESS", |member| member.peer_address.as_str());
    let key =
        if status.archive.as_ref().is_some_and(|archive| archive.encrypted) { " --archive-key-file FILE" } else { "" };
    text + &format!(
        "\nadd other nodes, each with an empty directory:\n  understudy server --name b --data-dir ./b --join {address}{key}\n"
    )
}
