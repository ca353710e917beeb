//! The state of the WAL archive and of the other background tasks, for `status` and the metrics.

use understudy_api::convert::timestamp_from_millis;
use understudy_api::v1::{self, ArchiveErrorKind};
use understudy_backup::archive::COMMAND_LOCATION;
use understudy_backup::problem::Problem;
use understudy_member::directory::disk::format_mib;
use understudy_member::tasks::{Task, TaskProblems};
use understudy_member::view::{NodeSeen, NodeView};
use understudy_rules::retention::archive::ArchiveProgress;
use understudy_types::Lsn;
use understudy_types::text::without_credentials;

/// `None` if WAL is not archived. The counts and the error are those of this node.
pub fn archive_status(view: &NodeView) -> Option<v1::ArchiveStatus> {
    let time = |unix_ms: i64| (unix_ms != 0).then(|| timestamp_from_millis(unix_ms));
    let (place, archiver) = view.archive.as_ref()?;
    let gap = archiver.progress.and_then(|progress| progress.gap);
    let first = view.engine.as_ref().map(|engine| engine.wal().first());
    let waiting = first.zip(view.to_archive()).map(|(first, end)| waiting_bytes(archiver.progress, first, end));
    let place_is_command = view.cluster.settings.archive_url.is_empty();
    let error = archiver.error.as_ref();

    Some(v1::ArchiveStatus {
        place: if place_is_command { without_credentials(place) } else { place.clone() },
        place_is_command,
        encrypted: view.cluster.settings.archive_encryption && !place_is_command,
        reached_lsn: archiver.progress.map_or(0, |progress| progress.reached.lsn.get()),
        waiting_bytes: waiting.unwrap_or_default(),
        error: error.map(|error| error.text.clone()).unwrap_or_default(),
        error_kind: error.map_or(ArchiveErrorKind::Unspecified, |_| archiver.error_kind).into(),
        error_cause: error.and_then(|error| error.cause.clone()).unwrap_or_default(),
        archived_segments: archiver.archived,
        last_archived: archiver.last_archived.clone(),
        last_archived_time: time(archiver.last_archived_ms),
        failures: archiver.failed,
        last_failed_time: time(archiver.last_failed_ms),
        last_failed: archiver.last_failed.clone(),
        counted_since: time(archiver.since_ms),
        gap_from_lsn: gap.map_or(0, |gap| gap.from.get()),
        gap_until_lsn: gap.map_or(0, |gap| gap.until.get()),
    })
}

pub(super) fn task_problems(problems: &TaskProblems) -> Vec<v1::TaskProblem> {
    let to_wire = |(task, problem): (Task, Problem)| v1::TaskProblem {
        task: task.as_str().to_owned(),
        problem: problem.text,
        cause: problem.cause.unwrap_or_default(),
    };
    problems.all().into_iter().map(to_wire).collect()
}

/// Removes the text and the output of shell commands, but keeps the fact that one fails.
pub(crate) fn hide_commands(status: &mut v1::StatusResponse) {
    let hidden = |setting: &str| format!("{setting} fails or hangs (only an admin sees its output)");
    if let Some(archive) = &mut status.archive {
        if archive.place_is_command {
            COMMAND_LOCATION.clone_into(&mut archive.place);
        }

        // The error of a command stays for a moment after the place has changed.
        if archive.error_kind() == ArchiveErrorKind::Command {
            archive.error = hidden("archive_command");
            archive.error_cause.clear();
        }
    }
    if let Some(recovery) = status.recovery.as_mut().filter(|it| it.has_restore_command && !it.problem.is_empty()) {
        recovery.problem = hidden("the replay with restore_command");
    }
    for (task, setting) in [(Task::Hook, "on_role_change"), (Task::ArchiveCleanup, "archive_cleanup_command")] {
        for shown in status.task_problems.iter_mut().filter(|problem| problem.task == task.as_str()) {
            shown.problem = hidden(setting);
        }
    }
}

/// Until the archive was reached for the first time, all WAL waits.
fn waiting_bytes(progress: Option<ArchiveProgress>, oldest: Lsn, safe: Lsn) -> u64 {
    safe.saturating_since(progress.map_or(oldest, |progress| progress.reached.lsn))
}

/// How much WAL a node with a full disk keeps for the archive, as the end of a sentence. Empty if that is less than half of
/// the missing space.
pub(super) fn kept_for_archive(seen: &NodeSeen) -> String {
    let report = &seen.report;
    let waiting =
        report.archive.oldest.map_or(0, |oldest| waiting_bytes(report.archive.progress, oldest, report.wal.safe_lsn));
    let space = report.health.space;
    let missing = space.needed_for_writes().saturating_sub(space.free_bytes);
    if space.refuses_writes && waiting >= missing / 2 {
        format!("; {} of WAL are kept until they are archived", format_mib(waiting))
    } else {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use understudy_backup::archive::COMMAND_FORBIDDEN;

    use super::*;

    fn status(place: &str, error: &str) -> v1::StatusResponse {
        let mut archive = v1::ArchiveStatus { place: place.to_owned(), error: error.to_owned(), ..Default::default() };
        archive.place_is_command = place.starts_with(COMMAND_LOCATION);
        if error.contains("failed") {
            archive.set_error_kind(ArchiveErrorKind::Command);
        }
        v1::StatusResponse { archive: Some(archive), ..Default::default() }
    }

    #[test]
    fn a_failing_command_is_shown_without_its_text_and_output() {
        let problems = TaskProblems::default();
        problems.set(Task::Hook, "on_role_change has failed (exit status: 1: hunter2)".to_owned());
        problems.set(Task::ArchiveCleanup, "archive_cleanup_command has failed (hunter2)".to_owned());
        let mut shown = status("archive_command upload -p hunter2 %p", "archive_command failed for 1: hunter2");
        let problem = "the restore command failed for 1: hunter2".to_owned();
        shown.recovery = Some(v1::RecoveryStatus { has_restore_command: true, problem, ..Default::default() });
        shown.task_problems = task_problems(&problems);
        hide_commands(&mut shown);
        assert!(!format!("{shown:?}").contains("hunter2"), "{shown:?}");
        assert!(shown.archive.unwrap().error.starts_with("archive_command fails"));
        assert!(shown.task_problems[0].problem.starts_with("on_role_change fails"));

        for kept in [status("s3://bucket", "no answer"), status(COMMAND_LOCATION, COMMAND_FORBIDDEN)] {
            let mut shown = kept.clone();
            hide_commands(&mut shown);
            assert_eq!(shown, kept);
        }
    }

    #[test]
    fn a_command_is_hidden_whatever_its_words() {
        let cases = [
            v1::ArchiveStatus { place: "upload -p hunter2".to_owned(), place_is_command: true, ..Default::default() },
            v1::ArchiveStatus {
                place: "s3://bucket".to_owned(),
                error: "hunter2 is wrong".to_owned(),
                error_kind: ArchiveErrorKind::Command.into(),
                error_cause: "hunter2".to_owned(),
                ..Default::default()
            },
        ];

        for archive in cases {
            let mut shown = v1::StatusResponse { archive: Some(archive), ..Default::default() };
            hide_commands(&mut shown);
            assert!(!format!("{shown:?}").contains("hunter2"), "{shown:?}");
        }
    }
}
