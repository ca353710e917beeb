//! `understudy status`: shows the state of the cluster.
//!
//! Every known node is asked, but the output shows the answer of a single one, so that it is consistent: a node with
//! the latest cluster state, preferably the primary, which has the acknowledgements first-hand. Below the table are the
//! nodes that did not answer, and the nodes that belong to no cluster, with the reason why they wait.

mod archive;
pub mod args;
mod members;

use std::io::{IsTerminal, stdout};
use std::time::{Duration, SystemTime};

use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior};
use understudy_api::status::{describe, is_healthy, is_heard, is_needed_spare, is_sync_spare, not_working, own_wait};
use understudy_api::{convert, v1};
use understudy_client::{Client, NodeAnswer, preferred_status};
use understudy_types::{Position, command_for};

pub use self::archive::restorable_text;
use self::archive::{archive_line, archiver_line, backup_lines, restore_line};
use self::args::StatusArgs;
use self::members::{binaries, members};
use super::reach::{unreached_text, with_waits};
use super::upgrade::version_line;
use crate::data::usage::totals_line;
use crate::exit::Exit;
use crate::output::{Printer, Report, bytes_text, fields, millis_text, one_line, or_dash, value_or_dash};

const POLL: Duration = Duration::from_millis(100);
/// Moves the cursor of the terminal to the first line and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[J";

/// Prints the status once, or repeatedly. The exit code tells whether the cluster accepts writes.
pub async fn run(client: &Client, printer: Printer, deadline: Duration, args: StatusArgs) -> anyhow::Result<Report> {
    if args.watch {
        return watch(client, printer, args).await;
    }
    if let Some(name) = &args.wait_for {
        wait_for(client, name, Instant::now() + deadline).await?;
    }
    report(client, args.wait_for.is_some()).await
}

/// Waits until the member works and votes, or until a server without a cluster answers reads.
async fn wait_for(client: &Client, name: &str, until: Instant) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let (waited, answers) = (began.elapsed(), client.try_status().await?);
        let missing = match preferred_status(&answers) {
            Ok(status) => still_missing(status, name).or_else(|| outdated(status, &answers, name, waited)),
            Err(error) => Some(error.to_string()),
        };
        let Some(why) = missing else { return Ok(()) };
        anyhow::ensure!(Instant::now() < until, "{why}");
        tokio::time::sleep(POLL).await;
    }
}

fn still_missing(status: &v1::StatusResponse, name: &str) -> Option<String> {
    if status.recovery.is_some() && status.answered_by.eq_ignore_ascii_case(name) {
        return not_working(status);
    }
    let Some(member) = status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name)) else {
        return Some(format!("{name} is not a member of the cluster yet; see its log"));
    };
    // The member looks healthy until its seed begins.
    if member.reseed_ordered && is_healthy(member) {
        return Some(format!("{name} has yet to be seeded again"));
    }
    match (is_healthy(member), member.non_voter || (member.voter && !member.joining)) {
        (true, true) => None,
        (true, false) => Some(format!("{name} has no vote yet")),
        (false, _) => Some(describe(member)),
    }
}

/// Why the report of `name` in `status` may be that of a process which has crashed, because the other nodes need a moment to
/// notice that. If the member does not answer itself, the report must be younger than the wait.
fn outdated(
    status: &v1::StatusResponse,
    answers: &[NodeAnswer<v1::StatusResponse>],
    name: &str,
    waited: Duration,
) -> Option<String> {
    let is_named = |other: &str| other.eq_ignore_ascii_case(name);
    let shown = status.members.iter().find(|member| is_named(&member.name))?;
    let mut own = answers.iter().filter_map(|node| node.answer.as_ref().ok()).filter(|it| is_named(&it.answered_by));
    let is_current = match own.next() {
        Some(own) => own.members.iter().any(|it| is_named(&it.name) && it.incarnation == shown.incarnation),
        None => shown.heard_ago.and_then(convert::duration).is_none_or(|ago| ago < waited),
    };
    (!is_current).then(|| format!("{} has no current report of {name} yet", status.answered_by))
}

/// Repeats the status until the process ends, also while no node answers.
async fn watch(client: &Client, printer: Printer, args: StatusArgs) -> anyhow::Result<Report> {
    let (before, after) = if stdout().is_terminal() { (CLEAR, "") } else { ("", "\n") };
    let mut interval = tokio::time::interval(args.interval.0);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let status = report(client, false)
            .await
            .unwrap_or_else(|error| Report::empty().text(format!("{error}\n")).json_notes([format!("error: {error}")]));
        let heading = Report::empty().bytes(before.as_bytes()).text(now_text() + "\n");
        printer.print(heading.then(status).text(after))?;
    }
}

fn now_text() -> String {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    convert::timestamp_from_millis(i64::try_from(since.as_millis()).unwrap_or(i64::MAX)).to_string()
}

/// After a wait, a server that is not meant to accept writes is no failure.
async fn report(client: &Client, has_waited: bool) -> anyhow::Result<Report> {
    let answers = client.try_status().await?;
    let status = preferred_status(&answers)?;
    let silent = silent(&answers);
    let outside = outside(&answers, status);

    let report = Report::new(
        text(&with_waits(status, &answers), &silent, &outside),
        JsonStatus { status, silent: &silent, outside: &outside },
    );
    let is_good = if has_waited { not_working(status).is_none() } else { status.writable };
    Ok(report.exit(if is_good { Exit::Done } else { Exit::Negative }))
}

/// A node that did not answer.
#[derive(Debug, Serialize)]
struct Silent<'a> {
    address: &'a str,
    why: &'a str,
}

/// A node that answered but is not a member of the cluster, usually because it lost its disk.
#[derive(Debug, Serialize)]
struct Outside<'a> {
    address: &'a str,
    name: &'a str,
    why: &'a str,
}

fn silent(answers: &[NodeAnswer<v1::StatusResponse>]) -> Vec<Silent<'_>> {
    answers
        .iter()
        .filter_map(|node| node.answer.as_ref().err().map(|why| Silent { address: &node.address, why }))
        .collect()
}

/// The nodes that wait to become members. The node whose status is `shown` is left out, because the header has its
/// reason.
fn outside<'a>(answers: &'a [NodeAnswer<v1::StatusResponse>], shown: &v1::StatusResponse) -> Vec<Outside<'a>> {
    let answered = answers.iter().filter_map(|node| Some((node.address.as_str(), node.answer.as_ref().ok()?)));
    let outside = answered.filter(|(_, status)| own_wait(status).is_some() && !std::ptr::eq(*status, shown));
    outside
        .map(|(address, status)| Outside { address, name: &status.answered_by, why: &status.not_writable_reason })
        .collect()
}

fn text(status: &v1::StatusResponse, silent: &[Silent<'_>], outside: &[Outside<'_>]) -> String {
    let mut out = match &status.recovery {
        Some(recovery) => recovery_header(status, recovery),
        None => header(status),
    };
    if !status.members.is_empty() && status.recovery.is_none() {
        out.push('\n');
        out.push_str(&members(status));
    }
    let problems = status.members.iter().filter(|member| !member.problem.is_empty() || member.damaged);
    let mut notes: Vec<String> = problems.map(problem).collect();
    let is_new = |node: &&Outside<'_>| !status.members.iter().any(|it| it.name == node.name && it.problem == node.why);
    notes.extend(outside.iter().filter(is_new).map(|node| format!("{} at {}: {}", node.name, node.address, node.why)));
    for Silent { address, why } in silent {
        match status.members.iter().find(|member| member.address == *address) {
            // Its problem says it already.
            Some(member) if !is_heard(member) && !member.problem.is_empty() => {}
            Some(member) => notes.push(unreached_text(member, why)),
            None => notes.push(format!("{address} does not answer: {why}")),
        }
    }
    if !notes.is_empty() {
        out.push('\n');
    }
    for note in notes {
        out.push_str(&format!("{}\n", one_line(&note)));
    }
    out
}

fn problem(member: &v1::MemberStatus) -> String {
    let damaged =
        if member.damaged { "its WAL may lack acknowledged commits, so it does not count in elections" } else { "" };
    let seed = seed_line(member);
    let parts: Vec<&str> =
        [damaged, member.problem.as_str(), seed.as_str()].into_iter().filter(|part| !part.is_empty()).collect();
    format!("{}: {}", member.name, parts.join("; "))
}

/// The progress of seeding; empty for a node that is not being seeded.
fn seed_line(member: &v1::MemberStatus) -> String {
    let Some(seed) = &member.seed else { return String::new() };
    let source = if seed.source.is_empty() { "no node at the moment" } else { &seed.source };
    let [total, done, reused] = [seed.bytes_total, seed.bytes_done, seed.bytes_reused].map(bytes_text);
    format!("seeding from {source}: {done} of {total} complete, {reused} of that reused")
}

/// For a server that has the data of a cluster without belonging to one.
fn recovery_header(status: &v1::StatusResponse, recovery: &v1::RecoveryStatus) -> String {
    let origin = match status.system_id.as_str() {
        "" => "a cluster".to_owned(),
        system_id => format!("cluster {system_id}"),
    };
    let way = if recovery.paused { "a paused restore from" } else { "follows the archive" };
    let data = match (recovery.position, recovery.last_commit_time) {
        (Some(position), Some(time)) => {
            let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
            let ago = now.saturating_sub(u64::try_from(time.seconds).unwrap_or_default());
            format!("of {origin}, up to {}; the last commit is from {time}, {ago} s ago", Position::from(position))
        }
        _ => "none yet".to_owned(),
    };
    let wal = if recovery.has_restore_command { ", with WAL from restore_command" } else { "" };
    let mut lines = vec![("server", format!("{}, {way} {}{wal}", status.answered_by, recovery.url)), ("data", data)];
    lines.extend(recovery.last_seen_time.map(|time| ("source", format!("last seen at {time}"))));
    if !recovery.problem.is_empty() {
        lines.push(("failing", recovery.problem.clone()));
    }
    lines.extend(status.task_problems.iter().map(|task| ("failing", task.problem.clone())));
    lines.push(("writable", format!("no: {}", or_dash(&status.not_writable_reason))));
    lines.extend(security_lines(status));
    fields(10, lines)
}

fn header(status: &v1::StatusResponse) -> String {
    let cluster = match status.system_id.is_empty() {
        true => format!("still starting or not created yet, according to {}", status.answered_by),
        false => format!("{}, generation {}, according to {}", status.system_id, status.generation, status.answered_by),
    };
    let primary = match status.primary.is_empty() {
        true => "none yet".to_owned(),
        false => format!("{} at {}, timeline {}", status.primary, status.primary_address, status.timeline),
    };
    let writable =
        if status.writable { "yes".to_owned() } else { format!("no: {}", or_dash(&status.not_writable_reason)) };
    let mut lines = vec![("cluster", cluster), ("primary", primary), ("writable", writable)];
    lines.extend(status.demotion.as_ref().map(|demotion| match demotion.end {
        Some(end) => ("demoted", format!("all commits are archived, up to {}", Position::from(end))),
        None => ("demoted", "the last commits are not archived yet".to_owned()),
    }));
    lines.extend(binaries(&status.members).map(|line| ("binary", line)));
    lines.extend(version_line(status).map(|line| ("version", line)));
    lines.extend(totals_line(status).map(|line| ("size", line)));
    if status.failover_off {
        lines.push((
            "failover",
            format!("off: a failed primary is not replaced until: {}", command_for(&status.system_id, "resume")),
        ));
    }
    if !status.scheduled.is_empty() {
        lines.push(("scheduled", status.scheduled.clone()));
    }
    if !status.voters_change.is_empty() {
        lines.push(("voters", status.voters_change.clone()));
    }
    if let Some(election) = &status.election {
        lines.push(("election", format!("for timeline {}: {}", election.timeline, election.reason)));
        if !election.blocked.is_empty() {
            lines.push(("blocked", election.blocked.clone()));
        }
    }
    if status.writable {
        lines.push(("may fail", tolerance_line(status)));
    }
    for loss in &status.site_losses {
        lines.push(("site loss", format!("without {}, {}", loss.site, loss.outcome)));
        if !loss.advice.is_empty() {
            lines.push(("", format!("-> {}", loss.advice)));
        }
    }
    if let Some(sync) = &status.sync {
        lines.push(("sync", sync_line(sync, &status.members)));
    }
    if status.waiting_commits > 0 {
        let count = status.waiting_commits;
        let noun = if count == 1 { "commit waits" } else { "commits wait" };
        let oldest = value_or_dash(status.oldest_waiting.and_then(convert::duration).map(millis_text));
        lines.push(("waiting", format!("{count} {noun}, the oldest for {oldest}: {}", or_dash(&status.waiting_for))));
    }
    if !status.sync_problem.is_empty() {
        lines.push(("", status.sync_problem.clone()));
    }
    lines.extend(status.archive.as_ref().map(|archive| ("archive", archive_line(archive, !status.primary.is_empty()))));
    lines.extend(status.archive.as_ref().and_then(archiver_line).map(|line| ("archiver", line)));
    lines.extend(restore_line(status).map(|line| ("restore", line)));
    lines.extend(backup_lines(status).map(|line| ("backup", line)));
    lines.extend(super::verify::status_lines(status));
    // The archive line may already show the problem of the repository.
    let is_new = |task: &&v1::TaskProblem| status.archive.as_ref().is_none_or(|archive| archive.error != task.problem);
    lines.extend(status.task_problems.iter().filter(is_new).map(|task| ("failing", task.problem.clone())));
    lines.extend(status.adaptive_timeout.as_ref().map(|timeout| ("timeout", timeout_line(timeout))));
    if let Some(raft) = &status.raft {
        let leader = if raft.leader.is_empty() { "no leader".to_owned() } else { format!("leader {}", raft.leader) };
        lines.push(("raft", format!("{leader}, term {}, applied index {}", raft.term, raft.last_applied_index)));
    }
    lines.extend(security_lines(status));
    fields(10, lines)
}

/// Empty if the servers are too old to report how they are protected.
fn security_lines(status: &v1::StatusResponse) -> impl Iterator<Item = (&'static str, String)> {
    let is_known = status.access_enabled || status.members.iter().any(|member| member.security.is_some());
    let access = if status.access_enabled {
        "controlled by users and roles"
    } else {
        "not controlled: whoever can connect may do everything"
    };
    let warnings =
        status.security_warnings.iter().map(|warning| ("warning", format!("{warning}; see docs/operate/security.md")));
    is_known.then(|| ("access", access.to_owned())).into_iter().chain(warnings)
}

fn tolerance_line(status: &v1::StatusResponse) -> String {
    let (writes, data) = (status.tolerates_for_writes, status.tolerates_for_data);
    let nodes = |count: u32| match count {
        0 => "no node".to_owned(),
        1 => "any 1 node".to_owned(),
        count => format!("any {count} nodes"),
    };

    let may_fail =
        |member: &&v1::MemberStatus| member.non_voter && is_heard(member) && !is_needed_spare(status, member);
    let spares = Vec::from_iter(status.members.iter().filter(may_fail).map(|member| member.name.as_str())).join(" or ");
    match writes == data {
        true if writes == 0 && !spares.is_empty() => {
            format!("only {spares} without interrupting writes or losing data")
        }
        false if writes == 0 && !spares.is_empty() => {
            format!("only {spares} without interrupting writes, {} without losing data", nodes(data))
        }
        true => format!("{} without interrupting writes or losing data", nodes(writes)),
        false => format!("{} without interrupting writes, {} without losing data", nodes(writes), nodes(data)),
    }
}

fn timeout_line(timeout: &v1::AdaptiveTimeoutStatus) -> String {
    let [current, shortest, longest] = [timeout.current, timeout.shortest, timeout.longest]
        .map(|time| value_or_dash(time.and_then(convert::duration).map(millis_text)));
    format!("the primary may be silent for {current}; this adapts between {shortest} and {longest}")
}

fn sync_line(sync: &v1::SyncStatus, members: &[v1::MemberStatus]) -> String {
    let rule = if sync.synchronous_standby_names.is_empty() { "none" } else { &sync.synchronous_standby_names };
    let list = match (sync.acks, sync.members.as_slice()) {
        (0, _) => match members.iter().find(|member| is_sync_spare(member)) {
            Some(spare) => format!("commits go on without the spare {}, so a takeover may lose them", spare.name),
            None => "commits need no standby".to_owned(),
        },
        (_, []) => "commits wait, because no standby is on the list".to_owned(),
        (acks, members) => format!("commits need {acks} of {{{}}}", members.join(", ")),
    };
    format!("{rule}, mode {}; {list}", sync.mode())
}

#[derive(Serialize)]
struct JsonStatus<'a> {
    #[serde(flatten)]
    status: &'a v1::StatusResponse,
    silent: &'a [Silent<'a>],
    outside: &'a [Outside<'a>],
}

#[cfg(test)]
mod tests;
