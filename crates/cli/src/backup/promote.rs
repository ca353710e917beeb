//! `understudy promote`: makes a paused restore, a standby of an archive or a spare a cluster of its own.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::anyhow;
use tokio::time::{Instant, sleep};
use understudy_api::v1;
use understudy_client::Client;
use understudy_types::{Position, RevisionBump};

use crate::backup::carried::{CarriedOver, RecoveryKind};
use crate::backup::report::{FirstNode, archive_note, losses, next_steps};
use crate::backup::{IntentArgs, RevisionArgs};
use crate::output::{Printer, Report, one_line, print_note, value_or_dash};

/// The pause between two requests for the status.
const PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    #[command(flatten)]
    intent: IntentArgs,
    #[command(flatten)]
    revisions: RevisionArgs,
}

/// Reports first, because the new cluster may need further nodes. Then waits at most `timeout` until it accepts writes.
pub async fn run(client: &Client, printer: Printer, timeout: Duration, args: PromoteArgs) -> anyhow::Result<Report> {
    let IntentArgs { allow_data_loss, replace, .. } = args.intent;
    let before = client.status().await.into_iter().find_map(|node| node.answer.ok()).unwrap_or_default();
    let bump_revision = args.revisions.bump_revision.map_or(0, RevisionBump::get);
    let request = v1::PromoteRequest { allow_data_loss, bump_revision, replace, no_archive: args.intent.is_copy() };
    let promoted = tokio::select! {
        promoted = client.promote_with(request) => promoted?,
        never = tell_of_claim(client), if replace => match never {},
    };
    let v1::PromoteResponse { system_id, problem, .. } = &promoted;

    let mut warnings = promoted.warnings.clone();
    if bump_revision != 0 && promoted.bump_revision != bump_revision {
        warnings.push("--bump-revision had no effect: the server is older, or another promotion came first".to_owned());
    }
    // The promotion has looked at the source again.
    let tasks = before.task_problems.iter().filter(|task| task.task != "source" && !promoted.complete);
    warnings.extend(tasks.map(|task| task.problem.clone()).filter(|task| !problem.contains(task)));

    let exists_already = before.system_id == *system_id;
    let warning_lines = losses(false, &warnings);
    let text = match exists_already {
        true => {
            warnings.extend((!problem.is_empty()).then(|| problem.clone()));
            let losses = losses(promoted.complete && problem.is_empty(), &warnings);
            format!("cluster {system_id} exists already\n{losses}")
        }
        false => text(&promoted, &before, &warnings),
    };
    printer.print(Report::empty().text(text).json_notes(warning_lines.lines()))?;

    let was_member = before.recovery.is_none();
    let rest = new_cluster_report(client, &promoted, was_member, timeout);
    // The text of a repeated promotion ends here, but scripts get the same fields as the first time.
    Ok(if exists_already { printer.for_json(rest).await.unwrap_or_else(Report::empty) } else { rest.await })
}

/// Whether the new cluster runs, and its commits wait for a standby in mode `required`.
fn lacks_only_standbys(status: &v1::StatusResponse) -> bool {
    let is_open = status.members.iter().any(|member| member.role() == v1::MemberRole::Primary);
    let waits =
        |sync: &v1::SyncStatus| sync.mode() == v1::SyncMode::Required && sync.acks > 0 && sync.members.is_empty();
    is_open && status.fenced.is_empty() && status.sync.as_ref().is_some_and(waits)
}

/// Waits at most `timeout` until the new cluster accepts writes. The takeover of a spare, which `was_member` of the old cluster,
/// does not wait for a standby, because the other machine is lost. Its warnings say how to release the commits.
async fn new_cluster_report(
    client: &Client,
    promoted: &v1::PromoteResponse,
    was_member: bool,
    timeout: Duration,
) -> Report {
    let system_id = &promoted.system_id;
    let is_done = |status: &v1::StatusResponse| status.writable || (was_member && lacks_only_standbys(status));
    let until = Instant::now() + timeout;
    let status = loop {
        let mut answers = client.status().await.into_iter().filter_map(|node| node.answer.ok());
        let status = answers.find(|status| status.system_id == *system_id);
        if status.as_ref().is_some_and(is_done) || Instant::now() >= until {
            break status;
        }
        sleep(PAUSE).await;
    };

    let has_ended = status.as_ref().is_some_and(is_done);
    let carried = if has_ended {
        CarriedOver::ask_new_cluster(client).await
    } else {
        CarriedOver::unreadable("no writes are accepted")
    };
    let text = status.as_ref().map(|status| new_cluster_text(promoted, status, &carried));
    let report = Report::new(text.unwrap_or_default(), carried.json(promoted));
    if has_ended {
        return report;
    }

    let why = status.map_or_else(|| "see understudy status".to_owned(), |status| status.not_writable_reason);
    report.fail(anyhow!("the data belongs to the new cluster {system_id}, which does not accept writes yet: {why}"))
}

fn new_cluster_text(promoted: &v1::PromoteResponse, status: &v1::StatusResponse, carried: &CarriedOver) -> String {
    let access = match (status.access_enabled, promoted.problem.is_empty()) {
        (true, true) => "on, with the newest users; all must log in again",
        (true, false) => "on, but the users may be outdated: check \"understudy user list\"; all must log in again",
        (false, _) => "off, so the cluster is open to everybody who can connect",
    };
    let url = status.archive.as_ref().map_or("", |archive| &archive.place);
    format!(
        "\n{} is the primary of the new cluster\naccess control is {access}\n{}{}",
        status.answered_by,
        carried.text(RecoveryKind::NewCluster),
        archive_note(url, &promoted.old_system_id, &promoted.system_id)
    )
}

/// An operator who interrupts the command must know that the old cluster is fenced.
async fn tell_of_claim(client: &Client) -> Infallible {
    loop {
        sleep(PAUSE).await;
        let recovery = client.status().await.into_iter().find_map(|node| node.answer.ok()?.recovery);
        if let Some(recovery) = recovery.filter(|recovery| !recovery.claim.is_empty()) {
            print_note(format!("the promotion goes on even without this command: {}", one_line(&recovery.claim)));
            return std::future::pending().await;
        }
    }
}

fn text(promoted: &v1::PromoteResponse, before: &v1::StatusResponse, warnings: &[String]) -> String {
    let v1::PromoteResponse { system_id, old_system_id, problem, .. } = promoted;
    let position: Position = promoted.position.unwrap_or_default().into();
    let time = value_or_dash(promoted.last_commit_time);
    let mut text =
        format!("the new cluster {system_id} has the data of cluster {old_system_id} up to {position}, {time}\n");
    if !problem.is_empty() {
        text += &format!("the archive may contain later commits or users: {problem}\n");
    } else if let Some(before) = &before.recovery {
        let why = if before.paused { "the restore has paused there" } else { "the archive has no later segment" };
        text += &format!("the WAL ends there because {why}\n");
    }

    let address = before.members.first().map_or("PEER_ADDRESS", |member| member.peer_address.as_str());
    text + &losses(promoted.complete && problem.is_empty(), warnings)
        + &next_steps(FirstNode::Running(address), &promoted.old_archive_command)
}
