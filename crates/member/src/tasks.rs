//! What is wrong with the background tasks of a server, for its log, `status`, `doctor` and the metrics.

use std::collections::BTreeMap;

use tokio::sync::watch;
use understudy_backup::problem::Problem;
use understudy_types::WatchExt;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    /// A base backup that this node is making, or that a move of the archive waits for.
    Backup,
    /// The primary reads the repository every minute, and makes and removes backups as scheduled.
    Repository,
    /// The command `on_role_change`.
    Hook,
    /// A setting gives a shell command, and this server does not allow those.
    ShellCommands,
    /// Stores the users in the repository.
    Users,
    /// The command `archive_cleanup_command`.
    ArchiveCleanup,
    /// Looks for another cluster that may be mistaken for this one.
    Identity,
    /// Checks that the key file opens the encrypted repository.
    ArchiveKey,
    /// Reports a cluster that was promoted from the data of this one, without replacing it.
    Successor,
    /// The primary of a demoted or replaced cluster archives the rest, and records the end.
    Demotion,
    /// On a standby of an archive: whether the commits of the followed cluster arrive.
    Source,
    /// A standby checks that it could continue the archive as the primary.
    RepositoryAccess,
    /// The primary looks for the claim of a cluster that replaces this one.
    Claims,
    /// Reports commits that the replaced cluster has archived, and that this one lacks.
    LostCommits,
    /// The primary shows in the repository that the cluster runs.
    LivenessNote,
}

impl Task {
    pub const ALL: [Self; 15] = [
        Self::Backup,
        Self::Repository,
        Self::Hook,
        Self::ShellCommands,
        Self::Users,
        Self::ArchiveCleanup,
        Self::Identity,
        Self::ArchiveKey,
        Self::Successor,
        Self::Demotion,
        Self::Source,
        Self::RepositoryAccess,
        Self::Claims,
        Self::LostCommits,
        Self::LivenessNote,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Repository => "repository",
            Self::Hook => "hook",
            Self::ShellCommands => "shell_commands",
            Self::Users => "users",
            Self::ArchiveCleanup => "archive_cleanup",
            Self::Identity => "identity",
            Self::ArchiveKey => "archive_key",
            Self::Successor => "successor",
            Self::Demotion => "demotion",
            Self::Source => "source",
            Self::RepositoryAccess => "repository_access",
            Self::Claims => "claims",
            Self::LostCommits => "lost_commits",
            Self::LivenessNote => "liveness_note",
        }
    }
}

/// The current problem of each task that has one. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TaskProblems(watch::Sender<BTreeMap<Task, Problem>>);

impl TaskProblems {
    /// The log has each problem once, however often it is set.
    pub fn set(&self, task: Task, problem: impl Into<Problem>) {
        let problem = problem.into();
        self.0.send_modify(|problems| {
            if problems.get(&task) != Some(&problem) {
                tracing::warn!(task = task.as_str(), problem = problem.text, "a task fails or hangs");
                problems.insert(task, problem);
            }
        });
    }

    pub fn update(&self, task: Task, problem: Option<String>) {
        match problem {
            Some(problem) => self.set(task, problem),
            None => self.clear(task),
        }
    }

    pub fn clear(&self, task: Task) {
        self.0.send_if_modified(|problems| problems.remove(&task).is_some());
    }

    pub fn all(&self) -> BTreeMap<Task, Problem> {
        self.0.get()
    }
}
