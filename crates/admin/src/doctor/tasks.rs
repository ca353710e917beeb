//! Findings about the background tasks of the nodes. Each node knows only its own.

use std::collections::{BTreeMap, BTreeSet};

use understudy_api::v1::{self, Finding};
use understudy_member::tasks::Task;
use understudy_types::command_for;

use super::{Kind, failure};

pub(super) enum Remedy {
    Advice(String),
    /// The problem joins the finding about the repository, as a failure of this work.
    Repository {
        work: &'static str,
    },
}

/// The node, the task and its problem. The task is `None` if only a later release knows it.
pub(super) fn all<'a>(
    nodes: &'a [&'a v1::StatusResponse],
) -> impl Iterator<Item = (&'a str, Option<Task>, &'a v1::TaskProblem)> {
    nodes.iter().flat_map(|node| {
        node.task_problems.iter().map(|found| {
            let task = Task::ALL.into_iter().find(|task| task.as_str() == found.task);
            (node.answered_by.as_str(), task, found)
        })
    })
}

pub(super) fn on(nodes: &BTreeSet<&str>, problem: &str) -> String {
    let names = Vec::from_iter(nodes.iter().copied()).join(" and ");
    if nodes.is_empty() { problem.to_owned() } else { format!("on {names}, {problem}") }
}

/// `restarted` is the argument of `restart` for the nodes with the problem.
pub(super) fn remedy(task: Option<Task>, cluster: &str, restarted: &str) -> Remedy {
    let advice = match task {
        Some(Task::Repository) => return Remedy::Repository { work: "backups" },
        Some(Task::Users) => return Remedy::Repository { work: "the stored users" },
        Some(Task::ArchiveKey | Task::RepositoryAccess) => return Remedy::Repository { work: "archiving" },
        Some(Task::Claims) => return Remedy::Repository { work: "the fencing of this cluster" },
        Some(Task::LivenessNote) => return Remedy::Repository { work: "the liveness note" },
        Some(Task::Demotion) => return Remedy::Repository { work: "the handover of the last commits" },
        Some(Task::Hook) => &format!(
            "try the command by hand as the user of the server; when it works, run it again with: {}",
            command_for(cluster, format!("restart {restarted}"))
        ),
        Some(Task::ShellCommands) => "remove the command, or start the server with --allow-shell-commands=true",
        Some(Task::ArchiveCleanup) => {
            "try the command by hand as the user of the server; it runs again every few seconds, and the archive grows until it works"
        }
        Some(Task::Identity) => {
            "find out which cluster the clients use; see \"There are two clusters\" in docs/operate/troubleshooting.md"
        }
        Some(Task::Successor) => {
            "find out which cluster the clients use, and stop the other; see docs/operate/replace.md"
        }
        Some(Task::LostCommits) => {
            "write the commits that you need again; this finding ends three days after the first of them was archived"
        }
        Some(Task::Source) => "run understudy doctor on the followed cluster; see docs/operate/sites.md",
        Some(Task::Backup) => {
            "if a backup does not finish, check the disk of the node, and the place to which the backup goes"
        }
        None => "finish the upgrade, and run understudy doctor again for advice",
    };
    Remedy::Advice(advice.to_owned())
}

/// Nodes with the same problem share a finding.
pub(super) fn of(cluster: &str, nodes: &[&v1::StatusResponse]) -> Vec<Finding> {
    let mut groups = BTreeMap::new();
    for (node, task, found) in all(nodes) {
        // The members may have learnt of the same successor in different ways.
        let cause = if task == Some(Task::Successor) { "" } else { &found.problem };
        groups.entry((task, cause)).or_insert((found, BTreeSet::new())).1.insert(node);
    }

    let mut findings = Vec::new();
    for ((task, _), (found, names)) in groups {
        let restarted = names.first().filter(|_| names.len() == 1).unwrap_or(&"--rolling");
        if let Remedy::Advice(advice) = remedy(task, cluster, restarted) {
            findings.push(failure(Kind::Task(&found.task), on(&names, &found.problem), advice));
        }
    }
    findings
}
