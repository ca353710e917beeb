//! `understudy doctor`: finds what is failing or could be safer, and says what to do about it. Only failures count for the
//! exit code, so that a script can tell them from advice about how the cluster is set up.

mod tasks;

use std::collections::BTreeSet;

use serde::Serialize;
use understudy_api::{convert, v1};
use understudy_client::{Client, NodeAnswer};
use understudy_types::unix_ms;

use crate::args::Output;
use crate::exit::Exit;
use crate::health::{describe, is_healthy, not_working};
use crate::output::{bytes_text, one_line, print, print_json};
use crate::status::preferred;

/// Clocks may differ by this much, in milliseconds.
const CLOCK_MS_MAX: i64 = 1_000;
/// A standby that is further behind is reported, in bytes.
const LAG_MAX: u64 = 64 << 20;
/// A disk is slow if most of its last flushes took longer, in milliseconds.
const FLUSH_MS_MAX: u128 = 100;
const BACKUP_DAYS_MAX: i64 = 7;
const DAY_SECONDS: i64 = 86_400;

/// A problem, and what to do about it.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Finding {
    /// Something fails or is missing now. Otherwise, it works as it was set up.
    failing: bool,
    problem: String,
    advice: String,
}

fn failure(problem: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { failing: true, problem: problem.into(), advice: advice.into() }
}

fn risk(problem: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { failing: false, ..failure(problem, advice) }
}

pub async fn run(client: &Client, output: Output) -> anyhow::Result<Exit> {
    let answers = client.status().await;
    let status = preferred(&answers)?;
    let now_ms = unix_ms();
    let mut findings = Vec::new();
    if let Some(problem) = not_working(status) {
        let advice = match () {
            () if status.recovery.is_some() => Some("check the archive, and see the log of the server".to_owned()),
            () if has_primary(status) => None,
            () => client.explain().await.ok().map(|why| why.summary),
        };
        let advice = advice.unwrap_or_else(|| "see the other problems, and the log of the primary".to_owned());
        findings.push(failure(problem, advice));
    }
    findings.extend(of_nodes(status));
    // The settings of a server without a cluster are those of the cluster whose data it has.
    if status.recovery.is_none() {
        findings.extend(of_settings(status));
    }
    findings.extend(answers.iter().filter_map(|node| of_disk(node.answer.as_ref().ok()?)));
    findings.extend(of_clocks(&answers, now_ms));
    findings
        .extend(answers.iter().filter_map(|node| node.answer.as_ref().ok()).flat_map(|node| tasks::of(node, status)));
    if status.archive.as_ref().is_some_and(tasks::has_backups) {
        let backups = client.list_backups().await.map_err(|error| error.to_string());
        findings.extend(of_backups(backups.as_ref().map(|list| list.backups.as_slice()), now_ms));
        let unreadable = backups.into_iter().flat_map(|list| list.unreadable);
        findings.extend(unreadable.map(|why| failure(why, crate::backup::UNREADABLE_ADVICE)));
    }
    findings.sort_by_key(|finding| !finding.failing);
    match output {
        Output::Json => print_json(&findings)?,
        Output::Table => print(&text(&findings))?,
    }
    Ok(if findings.iter().any(|finding| finding.failing) { Exit::Negative } else { Exit::Done })
}

/// `findings` begin with the failures.
fn text(findings: &[Finding]) -> String {
    let each = findings
        .iter()
        .map(|Finding { problem, advice, .. }| format!("{}\n  -> {}\n", one_line(problem), one_line(advice)));
    let each = each.collect::<String>();
    match findings.first() {
        None => "no problems found\n".to_owned(),
        Some(first) if first.failing => each,
        Some(_) => format!("nothing is failing; what could be safer:\n\n{each}"),
    }
}

/// Whether a node has opened the last timeline.
fn has_primary(status: &v1::StatusResponse) -> bool {
    let is_primary = |member: &v1::MemberStatus| {
        member.role() == v1::MemberRole::Primary && member.state() == v1::MemberState::Running
    };
    status.members.iter().any(is_primary)
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn of_nodes(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let voters = status.members.iter().filter(|member| member.voter).count();
    match voters {
        0 => {}
        1 => findings.push(risk(
            "there is one voter, so no other node can take over",
            "add two nodes: understudy server --name NAME --data-dir DIR --join ADDRESS",
        )),
        2 => findings.push(risk(
            "there are two voters, so the loss of either one stops writes",
            "add a third node, or a witness: understudy server --name NAME --data-dir DIR --join ADDRESS --witness",
        )),
        _ => {}
    }
    let hosts: BTreeSet<&str> = status.members.iter().map(|member| host(&member.peer_address)).collect();
    if let (1, Some(host), true) = (hosts.len(), hosts.first(), voters > 1) {
        findings.push(risk(
            format!("all nodes run on {host}, so its failure stops all of them"),
            "run each node on a machine of its own",
        ));
    }
    let sites: BTreeSet<String> = status.members.iter().map(|member| member.site.to_ascii_lowercase()).collect();
    let on_site = |site: &str| {
        let is_there = |member: &&v1::MemberStatus| member.voter && member.site.eq_ignore_ascii_case(site);
        status.members.iter().filter(is_there).count()
    };
    let largest = sites.iter().filter(|site| !site.is_empty()).max_by_key(|site| on_site(site));
    if let Some(site) = largest.filter(|site| voters > 2 && sites.len() > 1 && 2 * on_site(site) >= voters) {
        findings.push(risk(
            format!("{} of {voters} voters are on site {site}, so its failure stops writes", on_site(site)),
            "distribute the nodes, or add a witness elsewhere, so that no site has half of the voters",
        ));
    }
    for member in &status.members {
        let name = &member.name;
        findings.extend(of_health(status, member));
        let has_relay = !member.upstream.is_empty() && !member.upstream.eq_ignore_ascii_case(&status.primary);
        if has_relay && !member.relayed && member.state() == v1::MemberState::Streaming {
            findings.push(risk(
                format!("{name} streams from the primary, although its upstream is {}", member.upstream),
                "the upstream must be a standby that streams, and upstreams must not form a circle; see the log of the node",
            ));
        }
        if member.lag_bytes > LAG_MAX && member.role() == v1::MemberRole::Standby {
            findings.push(failure(
                format!("{name} is {} behind the primary", bytes_text(member.lag_bytes)),
                "compare its disk and network with those of the primary; see understudy replication",
            ));
        }
        // These two warn before the handicap begins.
        let has = |handicap: &str| member.handicaps.iter().any(|found| found.name == handicap);
        if let Some(free) =
            member.disk_free_bytes.filter(|free| *free < 2 * member.disk_reserve_bytes && !has("disk_full"))
        {
            findings.push(failure(
                format!("the disk of {name} has only {} free", bytes_text(free)),
                "free some space or enlarge the disk; below the reserve, writes are refused",
            ));
        }
        if member.flush_stuck.is_some_and(|stuck| stuck.seconds > 0) && !has("disk_hangs") {
            findings.push(failure(format!("the disk of {name} does not finish its writes"), "check the disk"));
        }
        if member.newest_version != 0 && member.newest_version < status.newest_version {
            findings.push(failure(
                format!("the program of {name} is older than that of {}", status.answered_by),
                "install the new one there, and run: understudy restart NAME",
            ));
        }
    }
    findings
}

/// The handicaps of a member, or else a state in which it does not do its work.
fn of_health(status: &v1::StatusResponse, member: &v1::MemberStatus) -> Vec<Finding> {
    let name = &member.name;
    let handicap = |handicap: &v1::Handicap| failure(format!("{name}: {}", handicap.problem), &handicap.advice);
    let is_unreachable = member.state() == v1::MemberState::Unreachable;
    if !member.handicaps.is_empty() && !is_unreachable {
        return member.handicaps.iter().map(handicap).collect();
    }
    // Without a primary, no standby streams.
    let is_consequence = !has_primary(status)
        && matches!(member.state(), v1::MemberState::Startup | v1::MemberState::Sealed)
        && member.problem.is_empty();
    if is_healthy(member) || is_consequence {
        return Vec::new();
    }
    // Without a majority, nothing can be replaced, and the others may be the last ones with data.
    let advice = if is_unreachable && status.writable {
        format!(
            "start it; if its data is lost for good, start its server with an empty directory, and run: \
             understudy members replace {name}"
        )
    } else {
        "see its log".to_owned()
    };
    vec![failure(describe(member), advice)]
}

fn of_settings(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !status.sync_problem.is_empty() {
        findings.push(failure(
            status.sync_problem.clone(),
            "change synchronous_standby_names, or add nodes; @other_site needs the setting site on every server",
        ));
    }
    let is_alone = status.sync.as_ref().is_some_and(|sync| sync.acks == 0 && sync.mode() != v1::SyncMode::Async);
    if status.writable && status.members.len() > 1 && is_alone {
        findings.push(risk(
            "commits wait for no standby, so if the primary fails, no other node can take over without a loss",
            "see understudy sync; synchronous_standby_names names the standbys",
        ));
    }
    if status.sync.as_ref().is_some_and(|sync| sync.mode() == v1::SyncMode::Async) {
        findings.push(risk(
            "sync_mode is async, so a failover may lose acknowledged commits",
            "if that matters, run: understudy config set sync_mode=preferred",
        ));
    }
    let voters = status.members.iter().filter(|member| member.voter).count();
    if status.writable && voters > 2 && status.tolerates_for_writes == 0 && !is_alone && !status.failover_off {
        findings
            .push(risk("the failure of one more node could stop writes", "see understudy why and understudy status"));
    }
    if status.failover_off {
        findings.push(failure("automatic failover is off", "after the maintenance, run: understudy resume"));
    }
    match &status.archive {
        None => findings.push(risk(
            "WAL is not archived, so the loss of all nodes loses everything",
            "set archive_url to a bucket or a directory that all nodes can reach: see docs/backup.md",
        )),
        Some(archive) if !archive.error.is_empty() => findings.push(failure(
            format!("WAL cannot be archived: {}", archive.error),
            "the nodes keep it meanwhile; correct this before their disks are full",
        )),
        Some(_) => {}
    }
    findings
}

/// Each node knows only the speed of its own disk.
fn of_disk(status: &v1::StatusResponse) -> Option<Finding> {
    let flush_ms = convert::duration(status.flush_time?)?.as_millis();
    (flush_ms > FLUSH_MS_MAX).then(|| {
        risk(
            format!("the disk of {} is slow: a flush takes {flush_ms} ms", status.answered_by),
            "commits wait for flushes; check the disk, and what else uses it",
        )
    })
}

/// The answers arrive within a fraction of a second, so every clock is compared with the one here.
fn of_clocks(answers: &[NodeAnswer<v1::StatusResponse>], now_ms: i64) -> Option<Finding> {
    let time = |status: &v1::StatusResponse| {
        Some((convert::millis(status.time?).saturating_sub(now_ms), status.answered_by.clone()))
    };
    let clocks: Vec<(i64, String)> = answers.iter().filter_map(|node| time(node.answer.as_ref().ok()?)).collect();
    let (slowest, fastest) = (clocks.iter().min()?, clocks.iter().max()?);
    let apart_ms = fastest.0.saturating_sub(slowest.0);
    (apart_ms > CLOCK_MS_MAX).then(|| {
        let (fast, slow, seconds) = (&fastest.1, &slowest.1, apart_ms / 1_000);
        failure(
            format!("the clock of {fast} is {seconds} s ahead of that of {slow}"),
            "synchronize the clocks, for example with chrony: times in logs and restores depend on them",
        )
    })
}

fn of_backups(backups: Result<&[v1::BackupInfo], &String>, now_ms: i64) -> Option<Finding> {
    let create = "run: understudy backup create; for regular backups, set backup_schedule";
    let backups = match backups {
        Ok(backups) => backups,
        Err(why) => return Some(failure(format!("the backups cannot be listed: {why}"), "check archive_url")),
    };
    let Some(newest) = backups.iter().filter_map(|backup| backup.end_time).map(|time| time.seconds).max() else {
        return Some(failure("there is no base backup, so the archive cannot be restored", create));
    };
    let days = (now_ms / 1_000 - newest) / DAY_SECONDS;
    (days >= BACKUP_DAYS_MAX).then(|| failure(format!("the newest base backup is {days} days old"), create))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, host: &str) -> v1::MemberStatus {
        v1::MemberStatus {
            name: name.to_owned(),
            peer_address: format!("{host}:7500"),
            voter: true,
            state: v1::MemberState::Streaming.into(),
            role: v1::MemberRole::Standby.into(),
            ..v1::MemberStatus::default()
        }
    }

    fn healthy() -> v1::StatusResponse {
        v1::StatusResponse {
            writable: true,
            tolerates_for_writes: 1,
            answered_by: "a".to_owned(),
            members: vec![member("a", "h1"), member("b", "h2"), member("c", "h3")],
            archive: Some(v1::ArchiveStatus::default()),
            ..v1::StatusResponse::default()
        }
    }

    /// The problems that are found after a change.
    fn found(change: impl FnOnce(&mut v1::StatusResponse)) -> String {
        let mut status = healthy();
        change(&mut status);
        let findings = of_nodes(&status).into_iter().chain(of_settings(&status)).chain(of_disk(&status));
        findings.map(|finding| finding.problem).collect::<Vec<_>>().join("; ")
    }

    #[test]
    fn each_problem_is_found_and_a_healthy_cluster_has_none() {
        assert_eq!(found(|_| {}), "");
        assert!(found(|status| status.members.truncate(1)).starts_with("there is one voter"));
        assert!(found(|status| status.members.truncate(2)).starts_with("there are two voters"));
        let one_host = |status: &mut v1::StatusResponse| {
            status.members = vec![member("a", "h"), member("b", "h"), member("c", "h")]
        };
        assert_eq!(found(one_host), "all nodes run on h, so its failure stops all of them");
        let sites = |status: &mut v1::StatusResponse, sites: [&str; 3]| {
            status.members.iter_mut().zip(sites).for_each(|(member, site)| site.clone_into(&mut member.site));
        };
        assert_eq!(found(|status| sites(status, ["east", "west", "north"])), "");
        let two_sites = found(|status| sites(status, ["east", "west", "west"]));
        assert_eq!(two_sites, "2 of 3 voters are on site west, so its failure stops writes");
        assert_eq!(found(|status| status.members[1].state = v1::MemberState::Unreachable.into()), "b is unreachable");
        assert_eq!(found(|status| status.members[1].lag_bytes = 65 << 20), "b is 65 MiB behind the primary");
        let small = |status: &mut v1::StatusResponse| {
            (status.members[2].disk_free_bytes, status.members[2].disk_reserve_bytes) = (Some(1 << 30), 1 << 30);
        };
        assert_eq!(found(small), "the disk of c has only 1024 MiB free");
        let ms = |ms| Some(convert::duration_from_millis(ms));
        assert_eq!(found(|status| status.flush_time = ms(100)), "");
        assert_eq!(found(|status| status.flush_time = ms(250)), "the disk of a is slow: a flush takes 250 ms");
        assert_eq!(found(|status| status.members[1].flush_stuck = ms(900)), "");
        let stuck = found(|status| status.members[1].flush_stuck = ms(1_000));
        assert_eq!(stuck, "the disk of b does not finish its writes");
        assert_eq!(found(|status| status.sync_problem.push_str("too few standbys")), "too few standbys");
        let stalled = v1::Handicap { problem: "its applier is stalled".to_owned(), ..v1::Handicap::default() };
        assert_eq!(found(|status| status.members[1].handicaps.push(stalled)), "b: its applier is stalled");
        assert_eq!(found(|status| status.tolerates_for_writes = 0), "the failure of one more node could stop writes");
        assert_eq!(found(|status| status.failover_off = true), "automatic failover is off");
        assert!(found(|status| status.archive = None).starts_with("WAL is not archived"));
    }

    #[test]
    fn advice_alone_is_not_a_failure() {
        assert_eq!(text(&[]), "no problems found\n");
        assert_eq!(text(&[risk("a", "b")]), "nothing is failing; what could be safer:\n\na\n  -> b\n");
        assert_eq!(text(&[failure("c", "d"), risk("a", "b")]), "c\n  -> d\na\n  -> b\n");
    }

    #[test]
    fn clocks_are_compared_with_each_other() {
        let at = |name: &str, ms: i64| NodeAnswer {
            address: name.to_owned(),
            answer: Ok(v1::StatusResponse {
                answered_by: name.to_owned(),
                time: Some(convert::timestamp_from_millis(ms)),
                ..v1::StatusResponse::default()
            }),
        };
        assert_eq!(of_clocks(&[at("a", 10_000), at("b", 10_900)], 0), None);
        let found = of_clocks(&[at("a", 10_000), at("b", 14_000)], 0).expect("a finding");
        assert_eq!(found.problem, "the clock of b is 4 s ahead of that of a");
    }

    #[test]
    fn old_or_missing_backups_are_reported() {
        let now_ms = 100 * DAY_SECONDS * 1_000;
        let backup = |days: i64| v1::BackupInfo {
            end_time: Some(convert::timestamp_from_millis((100 - days) * DAY_SECONDS * 1_000)),
            ..v1::BackupInfo::default()
        };
        assert!(of_backups(Ok(&[]), now_ms).is_some());
        assert_eq!(of_backups(Ok(&[backup(9), backup(6)]), now_ms), None);
        assert_eq!(of_backups(Ok(&[backup(9)]), now_ms).expect("old").problem, "the newest base backup is 9 days old");
    }
}
