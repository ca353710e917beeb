//! Findings about the archive and the backups. A repository that cannot be used fails many checks on many nodes, and gets one finding.

use std::collections::BTreeSet;

use understudy_api::v1::{self, ArchiveErrorKind, Finding};
use understudy_backup::problem::Problem;
use understudy_member::tasks::Task;
use understudy_types::{RepositoryUrl, command_for};

use super::{DAY_SECONDS, Kind, failure, risk, security, tasks};

const BACKUP_DAYS_MAX: i64 = 7;

/// What to do about the manifest of a backup that cannot be read.
pub const UNREADABLE_ADVICE: &str = "repair the file or the access to it, and delete it only to give up that backup; until then, \
     an expiry frees no space, because any file and any WAL may be needed";

/// The failed uses of the repository.
#[derive(Default)]
struct Failures<'a> {
    /// The first problem of each cause, and the nodes that have met that cause.
    causes: Vec<(Problem, BTreeSet<&'a str>)>,
    affected: BTreeSet<&'static str>,
}

/// A problem from two fields of a status.
fn reported(text: &str, cause: &str) -> Problem {
    Problem { text: text.to_owned(), cause: (!cause.is_empty()).then(|| cause.to_owned()) }
}

fn have_same_cause(one: &Problem, other: &Problem) -> bool {
    match (&one.cause, &other.cause) {
        (Some(one), Some(other)) => one == other,
        (None, _) | (_, None) => cause_in(&one.text) == cause_in(&other.text),
    }
}

/// The cause of a problem of which there is only a text, such as the output of a command or the stored result of a check. Each
/// task puts its own action and object before the same error.
fn cause_in(problem: &str) -> &str {
    problem.rsplit_once(": ").map_or(problem, |(_, cause)| cause)
}

impl<'a> Failures<'a> {
    fn index_of(&self, problem: &Problem) -> Option<usize> {
        self.causes.iter().position(|(known, _)| have_same_cause(known, problem))
    }

    fn add(&mut self, node: Option<&'a str>, work: &'static str, problem: Problem) {
        self.affected.insert(work);
        match self.index_of(&problem) {
            Some(index) => self.causes[index].1.extend(node),
            None => self.causes.push((problem, BTreeSet::from_iter(node))),
        }
    }

    fn problem(self) -> Option<String> {
        let mut parts: Vec<_> = self.causes.iter().map(|(problem, nodes)| tasks::on(nodes, &problem.text)).collect();
        if self.affected.len() > 1 {
            parts.push(format!("this affects {}", Vec::from_iter(self.affected).join(", ")));
        }
        (!parts.is_empty()).then(|| parts.join("; "))
    }
}

pub(super) async fn of(
    status: &v1::StatusResponse,
    nodes: &[&v1::StatusResponse],
    backups: impl Future<Output = Result<v1::ListBackupsResponse, Problem>>,
    now_ms: i64,
) -> Vec<Finding> {
    // With `archive_command`, only the operator knows where the backups are.
    let place = status.archive.as_ref().map_or("", |archive| &archive.place);
    let listed = if place.parse::<RepositoryUrl>().is_ok() { Some(backups.await) } else { None };
    let unreadable: Vec<&String> = listed.iter().flatten().flat_map(|list| &list.unreadable).collect();
    // Such a manifest has a finding of its own, so a problem that quotes it adds nothing.
    let is_of_manifest = |problem: &str| unreadable.iter().any(|why| problem.ends_with(*why));

    let mut failures = Failures::default();
    for node in nodes {
        let Some(archive) = &node.archive else { continue };
        match archive.error_kind() {
            ArchiveErrorKind::Repository | ArchiveErrorKind::Command => {
                let problem = reported(&archive.error, &archive.error_cause).context("WAL cannot be archived");
                failures.add(Some(&node.answered_by), "archiving", problem);
            }
            // A forbidden command is the problem of a task.
            ArchiveErrorKind::Unspecified | ArchiveErrorKind::CommandForbidden => {}
        }
    }
    let keeps_wal = !failures.causes.is_empty();
    let mut lacks_key = false;
    for (node, task, found) in tasks::all(nodes).filter(|(_, _, found)| !is_of_manifest(&found.problem)) {
        if let tasks::Remedy::Repository { work } = tasks::remedy(task, &status.system_id, node) {
            lacks_key |= task == Some(Task::ArchiveKey);
            failures.add(Some(node), work, reported(&found.problem, &found.cause));
        }
    }

    let health = status.repository_health().filter(|health| listed.is_some() && !is_of_manifest(&health.problem));
    let is_unexamined = health.is_some_and(|it| it.failing && it.problems == 0 && it.restorable_from.is_none());
    let is_unusable = is_unexamined && !failures.causes.is_empty();
    let mut findings = Vec::new();
    match &listed {
        Some(Err(why)) => failures.add(None, "backups", why.clone().context("the backups cannot be listed")),
        // A backup that cannot be read may be the newest one.
        Some(Ok(list)) if !is_unusable && unreadable.is_empty() => {
            findings.extend(of_backups(&status.system_id, &list.backups, now_ms))
        }
        Some(Ok(_)) | None => {}
    }
    if is_unusable
        || health.is_some_and(|health| failures.index_of(&reported(&health.problem, &health.cause)).is_some())
    {
        failures.affected.insert("restores");
    } else {
        findings.extend(health.and_then(of_health));
    }
    findings.extend(unreadable.iter().map(|why| failure(Kind::BackupUnreadable, *why, UNREADABLE_ADVICE)));
    let exposed = listed.iter().flatten().flat_map(|list| &list.exposed_directories);
    findings.extend(exposed.map(|directory| security::of_exposed(directory)));

    let check = match () {
        () if lacks_key => {
            "give each server the key of the repository in archive_key_file: see docs/operate/encryption.md"
        }
        () if listed.is_none() => {
            "run archive_command by hand as the user of the server, and change it until it succeeds"
        }
        () if place.starts_with("file:") => {
            "check that the directory of archive_url is mounted and has space, and that the user of the server may read and write all files there"
        }
        () => {
            "check the endpoint and the credentials of the servers, and their permissions on the bucket: see docs/operate/archive.md"
        }
    };
    let meanwhile = if keeps_wal { ", and keep the WAL until their disks are full" } else { "" };
    let advice = format!("{check}; the nodes try again automatically{meanwhile}");
    failures.problem().map(|problem| failure(Kind::ArchiveFails, problem, advice)).into_iter().chain(findings).collect()
}

fn of_health(health: &v1::RepositoryHealth) -> Option<Finding> {
    let problem = &health.problem;
    if health.failing {
        let advice = "the primary stores it again or makes a new backup; if this stays, check the storage of the repository, and run: \
                      understudy backup verify";
        return Some(failure(
            Kind::LatestNotRestorable,
            format!("the newest backup may not restore the latest commits: {problem}"),
            advice,
        ));
    }

    let advice = "\"understudy backup list\" shows what can be restored; this ends when the older backups expire";
    (health.problems > 0).then(|| {
        risk(Kind::EarlierNotRestorable, format!("some earlier moments cannot be restored safely: {problem}"), advice)
    })
}

pub(super) fn of_backups(cluster: &str, backups: &[v1::BackupInfo], now_ms: i64) -> Option<Finding> {
    let create = format!("run: {}; for regular backups, set backup_schedule", command_for(cluster, "backup create"));
    let Some(newest) = backups.iter().filter_map(|backup| backup.end_time).map(|time| time.seconds).max() else {
        let advice =
            format!("the primary makes the first one automatically; if it fails, remove the cause and {create}");
        return Some(failure(Kind::NoBackup, "there is no base backup, so the archive cannot be restored", advice));
    };
    let days = (now_ms / 1_000 - newest) / DAY_SECONDS;
    (days >= BACKUP_DAYS_MAX)
        .then(|| failure(Kind::OldBackup, format!("the newest base backup is {days} days old"), create))
}
