//! The text of `understudy backup list`.

use understudy_api::v1;
use understudy_types::command_for;

use super::unreadable_text;
use crate::output::{Table, bytes_text, lsn_text, one_line, or_dash, position_text, value_or_dash};

pub fn list_text(list: &v1::ListBackupsResponse) -> String {
    let restorable = list.restorable.as_ref();
    let parts = [
        backups_text(list),
        unreadable_text(&list.unreadable),
        restorable.map(spans_text).unwrap_or_default(),
        restorable.map(restore_points_text).unwrap_or_default(),
        restorable.map(clusters_text).unwrap_or_default(),
    ];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("\n")
}

fn backups_text(list: &v1::ListBackupsResponse) -> String {
    if list.backups.is_empty() {
        let cluster = list.restorable.as_ref().map_or("", |restorable| &restorable.system_id);
        let create = command_for(cluster, "backup create");
        return format!("no backups in {}; unless a scheduled one is running, run \"{create}\"\n", one_line(&list.url));
    }

    let table = Table::of(&list.backups)
        .text("BACKUP", |backup| &backup.id)
        .text("NODE", |backup| &backup.node)
        .text("POSITION", |backup| position_text(backup.position))
        .text("LAST COMMIT", |backup| value_or_dash(backup.last_commit_time))
        .number("SIZE", |backup| bytes_text(backup.bytes))
        .number("FILES", |backup| backup.files)
        .text("END", |backup| value_or_dash(backup.end_time))
        .text("LABEL", |backup| or_dash(&backup.label));

    let flawed = list.backups.iter().filter(|backup| !backup.problem.is_empty());
    let problems: String =
        flawed.map(|it| format!("do not rely on {}: {}\n", one_line(&it.id), one_line(&it.problem))).collect();
    table.render() + &problems
}

fn spans_text(restorable: &v1::Restorable) -> String {
    let mut text = String::new();
    for span in &restorable.spans {
        let (from, until) = (value_or_dash(span.from_time), value_or_dash(span.until_time));
        let (from_lsn, until_lsn) = (lsn_text(span.from_lsn), lsn_text(span.until_lsn));
        text += &format!("restorable from {from} ({from_lsn}) to {until} ({until_lsn})\n");
        if !span.problem.is_empty() {
            text += &format!("  then {}\n", one_line(&span.problem));
        }
    }
    if !restorable.archive_of.is_empty() {
        text += &format!("with --archive-of {}\n", one_line(&restorable.archive_of));
    }
    if !restorable.problem.is_empty() {
        text += &format!("cannot find out what can be restored: {}\n", one_line(&restorable.problem));
    }
    text
}

fn restore_points_text(restorable: &v1::Restorable) -> String {
    let table = Table::of(&restorable.restore_points)
        .text("RESTORE POINT", |point| &point.name)
        .text("POSITION", |point| position_text(point.position))
        .text("TIME", |point| value_or_dash(point.time));
    let table = if restorable.restore_points.is_empty() { String::new() } else { table.render() };

    let partial =
        "only the newest WAL was searched for restore points and damage; a longer --search-time may find more\n";
    table + if restorable.partial { partial } else { "" }
}

/// Empty if there is one cluster, which began without data.
fn clusters_text(restorable: &v1::Restorable) -> String {
    if restorable.clusters.len() < 2 && restorable.clusters.iter().all(|cluster| cluster.parent_system_id.is_empty()) {
        return String::new();
    }

    let mark = |system_id: &str| if system_id == restorable.system_id { " (this one)" } else { "" };
    Table::of(&restorable.clusters)
        .text("CLUSTER", |cluster| format!("{}{}", cluster.system_id, mark(&cluster.system_id)))
        .text("DESCENDS FROM", |cluster| or_dash(&cluster.parent_system_id))
        .text("AT", |cluster| position_text(cluster.parent_position))
        .text("NEWEST BACKUP", |cluster| value_or_dash(cluster.newest_backup_time))
        .render()
}
