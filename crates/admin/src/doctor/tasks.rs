//! Findings about the background tasks of a node: its archiver, backups and hook.

use understudy_api::v1::{self, Finding};
use understudy_types::{RepositoryUrl, command_for};

use super::failure;

/// Whether the cluster knows where its backups are. With `archive_command`, only the operator does.
pub(super) fn has_backups(archive: &v1::ArchiveStatus) -> bool {
    archive.place.parse::<RepositoryUrl>().is_ok()
}

/// Each node knows only its own tasks. The archiver of `preferred` has a finding elsewhere.
pub(super) fn of(node: &v1::StatusResponse, preferred: &v1::StatusResponse) -> Vec<Finding> {
    let error_of =
        |node: &v1::StatusResponse| node.archive.as_ref().map(|archive| archive.error.clone()).unwrap_or_default();
    let (name, error) = (&node.answered_by, error_of(node));
    let mut findings = Vec::new();
    if !error.is_empty() && error != error_of(preferred) {
        findings.push(failure(format!("{name} cannot archive WAL: {error}"), "correct this before its disk is full"));
    }
    for v1::TaskProblem { task, problem } in node.task_problems.iter().filter(|task| task.problem != error) {
        let advice = match task.as_str() {
            "users" => format!("correct this; {name} tries again every few seconds"),
            "shell_commands" => format!("remove the command, or start {name} with --allow-shell-commands=true"),
            "hook" => {
                let restart = command_for(&node.system_id, format!("restart {name}"));
                format!("correct the command, then run it again with: {restart}")
            }
            "archive_cleanup" => {
                format!("correct the command before the archive is full; {name} runs it again every few seconds")
            }
            "identity" => {
                "find out which cluster the clients use; see \"There are two clusters\" in docs/operate/troubleshooting.md"
                    .to_owned()
            }
            "archive_key" => format!("correct this, or {name} cannot archive as the primary; see docs/operate/encryption.md"),
            // Every member reports the same.
            "successor" if *name != preferred.answered_by && preferred.task_problems.iter().any(|it| it.task == *task) => continue,
            "successor" => "find out which cluster the clients use, and stop the other; see docs/operate/sites.md".to_owned(),
            "source" => "run understudy doctor on the followed cluster; see docs/operate/sites.md".to_owned(),
            "demotion" => format!("correct this; {name} keeps trying"),
            "backup" => format!("check the disk of {name} and the place to which the backup goes"),
            _ => "correct this; the primary checks the repository every minute".to_owned(),
        };
        findings.push(failure(format!("on {name}, {problem}"), advice));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, error: &str, problems: &[&str]) -> v1::StatusResponse {
        let task = |problem: &&str| v1::TaskProblem { task: "hook".to_owned(), problem: (*problem).to_owned() };
        v1::StatusResponse {
            answered_by: name.to_owned(),
            archive: Some(v1::ArchiveStatus { error: error.to_owned(), ..v1::ArchiveStatus::default() }),
            task_problems: problems.iter().map(task).collect(),
            ..v1::StatusResponse::default()
        }
    }

    #[test]
    fn each_problem_of_each_node_is_found_once() {
        let primary = node("a", "away", &["away"]);
        assert_eq!(of(&primary, &primary), []);
        let found: Vec<_> =
            of(&node("b", "hangs", &["it failed"]), &primary).into_iter().map(|it| it.problem).collect();
        assert_eq!(found, ["b cannot archive WAL: hangs", "on b, it failed"]);
    }

    #[test]
    fn backups_are_not_looked_for_with_archive_command() {
        let at =
            |place: &str| has_backups(&v1::ArchiveStatus { place: place.to_owned(), ..v1::ArchiveStatus::default() });
        assert!(at("s3://bucket") && at("file:///mnt/backups/a") && !at("archive_command cp %p /mnt/%f"));
    }
}
