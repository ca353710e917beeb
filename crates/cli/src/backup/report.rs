//! The report with which `restore`, `recover` and `promote` tell of the new cluster.

use std::fmt::Display;
use std::path::Path;

use serde::Serialize;
use understudy_backup::new_cluster::NewCluster;
use understudy_backup::restore::users::is_locked;
use understudy_backup::restore::{RestoreReport, TargetAction, time_text};
use understudy_types::{SystemId, command_for, quoted};

use crate::backup::carried::{CarriedOver, RecoveryKind};
use crate::output::{bytes_text, one_line};

/// `text` as one argument of a shell command.
pub fn shell_word(text: &str) -> String {
    quoted(&one_line(text))
}

/// These flags take back what the configuration says about the old cluster.
const SERVER: &str = "understudy server --config FILE --initial-cluster= --auto-join=false --auto-replace=false";

/// What may be lost, and what has become of the old cluster.
pub fn losses(is_complete: bool, warnings: &[String]) -> String {
    let complete = "nothing is lost up to the demotion or fence of the old cluster, which stays out unless that is lifted by force\n";
    let mut text = if is_complete { complete.to_owned() } else { String::new() };
    text.extend(warnings.iter().map(|warning| format!("warning: {}\n", one_line(warning))));
    text
}

pub enum FirstNode<'a> {
    /// With this data directory.
    Stopped(&'a Path),
    /// At this peer address.
    Running(&'a str),
}

pub fn next_steps(first: FirstNode<'_>, old_archive_command: &str) -> String {
    let (start, address) = match first {
        FirstNode::Stopped(dir) => {
            let dir = shell_word(&dir.to_string_lossy());
            (format!("start the first node:\n  {SERVER} --join= --data-dir {dir}\n"), "PEER_ADDRESS_OF_THE_FIRST")
        }
        FirstNode::Running(address) => (String::new(), address),
    };
    let mut text = format!(
        "\n{start}add the other nodes:\n  {SERVER} --join {} --data-dir EMPTY_DIR\n\
         FILE has the usual settings of each node, which no backup contains: its name, addresses, TLS certificates and \
         archive_key_file\n",
        shell_word(address)
    );
    if !old_archive_command.is_empty() {
        let old = one_line(old_archive_command);
        text += &format!(
            "\narchive_command is not set any more, because both clusters would use the same file names; a new one needs \
             allow_shell_commands on the servers. It was:\n  {old}\n"
        );
    }
    text
}

/// `url` is the `archive_url` of the new cluster.
pub fn archive_note(url: &str, old_system_id: impl Display, system_id: impl Display) -> String {
    if url.is_empty() {
        return "the new cluster does not archive and makes no backups\n".to_owned();
    }
    let url = one_line(url);
    format!(
        "the new cluster will archive to {url}, in a directory of its own; to choose the old cluster there, give \
         --system-id {old_system_id}\nonce it runs, it makes its own first backup; this shows when that is complete: {}\n",
        command_for(system_id, "backup list")
    )
}

/// Who may use the data. `is_newest` is whether the old cluster is known to have no later users.
pub fn access_note(cluster: &NewCluster, is_newest: bool) -> String {
    let which = if is_newest { "the newest users" } else { "the users that are known here" };
    let (count, revision) = (cluster.access.users.len(), cluster.access.revision);
    match access_word(cluster) {
        AccessWord::Protected => {
            format!("access control is on, with {which} ({count}, revision {revision}); all must log in again\n")
        }
        AccessWord::Locked => {
            "the cluster was protected, but its users are not here, so the data admits nobody; to get in, run:\n  \
                               understudy access regain --data-dir DIR --user NAME\n"
                .to_owned()
        }
        AccessWord::Open if count == 0 => {
            "no users were found, so the cluster is open to everybody who can connect\n".to_owned()
        }
        AccessWord::Open => format!(
            "the users are kept ({count}), but access control was off, so the cluster is open to everybody who can connect\n"
        ),
    }
}

/// The field `access` in JSON.
#[derive(Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessWord {
    Open,
    Protected,
    Locked,
}

pub fn access_word(cluster: &NewCluster) -> AccessWord {
    match cluster.access.enabled {
        false => AccessWord::Open,
        true if is_locked(&cluster.access) => AccessWord::Locked,
        true => AccessWord::Protected,
    }
}

/// How far the data reaches, and why. `verb` begins the text, and `new_id` is zero unless the new cluster has its id.
fn reach(verb: &str, restored: &RestoreReport, new_id: SystemId) -> String {
    let RestoreReport {
        cluster: NewCluster { old_system_id, end, last_time_us, .. }, backup, wal_end, warnings, ..
    } = restored;
    let mut text = format!("{verb} cluster {old_system_id} up to {end}, {}\n", time_text(*last_time_us));
    if let Some((id, bytes)) = backup {
        text += &format!("from backup {id} ({}) and the WAL after it\n", bytes_text(*bytes));
    }
    if let Some((dir, taken)) = &restored.surviving_wal {
        let dir = one_line(&dir.to_string_lossy());
        text += &format!("the WAL from {} to {} comes from {dir}, which was only read\n", taken.start, taken.end);
    }
    text += &format!("the WAL ends there because {}\n", one_line(&wal_end.to_string()));
    text += &losses(restored.is_complete, warnings);
    text += &access_note(&restored.cluster, true);
    text += &restored
        .leftovers
        .as_ref()
        .map_or(CarriedOver::UNKNOWN, |found| CarriedOver::of(new_id, found))
        .text(RecoveryKind::NewCluster);
    text + &archive_note(&restored.cluster.settings.archive_url, old_system_id, new_id)
}

pub(super) fn dry_run_summary(restored: &RestoreReport, replaces: bool) -> String {
    reach("would restore", restored, SystemId::default())
        + if replaces { "" } else { "no cluster would be fenced\n" }
        + "nothing was written; the WAL was read, but only \"backup verify\" reads the files of the backup\n"
}

pub(super) fn summary(restored: &RestoreReport, then: TargetAction, data_dir: &Path) -> String {
    let NewCluster { system_id, old_system_id, old_archive_command, .. } = &restored.cluster;
    if then == TargetAction::Promote {
        return reach("restored", restored, *system_id)
            + &format!("the data now belongs to a new cluster, {system_id}\n")
            + &next_steps(FirstNode::Stopped(data_dir), old_archive_command);
    }

    format!(
        "{}\nthe data belongs to no cluster yet; look at it, with the usual flags for TLS, users and --archive-key-file:\n  \
         understudy server --name a --data-dir {} --listen 127.0.0.1:7405 --peer-listen 127.0.0.1:7505\n  \
         understudy scan --eventual --endpoints 127.0.0.1:7405\n\
         make it a copy, or with --replace instead the successor of the old cluster:\n  {}\n\
         or stop the server, and restore up to a later target into the same directory\n",
        reach("restored", restored, SystemId::default()),
        shell_word(&data_dir.to_string_lossy()),
        command_for(old_system_id, "promote --copy --endpoints 127.0.0.1:7405")
    )
}

#[cfg(test)]
mod tests {
    use understudy_backup::restore::{Leftovers, WalEnd};
    use understudy_types::{Lsn, Position, SegmentSize, SystemId, TimelineId};

    use super::*;

    fn restored() -> RestoreReport {
        let cluster = NewCluster {
            former_members: Default::default(),
            predecessor: None,
            slots_need: None,
            version: Default::default(),
            rewind: None,
            system_id: SystemId::new(8),
            old_system_id: SystemId::new(7),
            segment_size: SegmentSize::MIN,
            end: Position::new(TimelineId::FIRST, Lsn::new(256)),
            last_time_us: 0,
            history: Vec::new(),
            settings: Default::default(),
            old_archive_command: String::new(),
            reason: String::new(),
            access: Default::default(),
        };
        RestoreReport {
            cluster,
            backup: None,
            surviving_wal: None,
            wal_end: WalEnd::Target,
            warnings: Vec::new(),
            is_complete: false,
            leftovers: None,
        }
    }

    #[test]
    fn the_summary_shows_an_archive_command_that_is_not_set_any_more() {
        let mut restored = restored();
        assert!(!summary(&restored, TargetAction::Promote, Path::new("d")).contains("archive_command"));
        restored.cluster.old_archive_command = "cp %p /mnt/%f".to_owned();
        let text = summary(&restored, TargetAction::Promote, Path::new("d"));
        assert!(text.ends_with("It was:\n  cp %p /mnt/%f\n"), "{text}");
    }

    #[test]
    fn the_summary_names_the_slots_and_subscriptions_that_are_inert() {
        let mut restored = RestoreReport { leftovers: Some(Leftovers::default()), ..restored() };
        assert!(!summary(&restored, TargetAction::Promote, Path::new("d")).contains("inert"));
        let names = |name: &str| vec![name.parse().expect("a name")];
        restored.leftovers =
            Some(Leftovers { slots: names("copy"), subscriptions: names("eu"), ..Leftovers::default() });
        let expected = "\
these slots belong to the old cluster, and are inert in the new one:
  copy
keep those whose subscriber will resync from here, and drop the others: understudy slot drop NAME --expect-cluster 0000000000000008
these subscriptions belong to the old cluster, and are inert in the new one:
  eu
drop each one, or run in the new cluster: understudy subscription resync NAME --expect-cluster 0000000000000008
";
        let text = summary(&restored, TargetAction::Promote, Path::new("d"));
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn the_summary_says_who_may_use_the_data() {
        let mut restored = restored();
        assert!(dry_run_summary(&restored, false).contains("no users were found, so the cluster is open"));
        restored.cluster.access.enabled = true;
        assert!(dry_run_summary(&restored, false).contains("understudy access regain"));
        restored.cluster.access.users.insert("ann".parse().expect("a name"), Default::default());
        assert!(dry_run_summary(&restored, false).contains("access control is on"));
        restored.cluster.access.enabled = false;
        assert!(dry_run_summary(&restored, false).contains("was off, so the cluster is open"));
    }

    #[test]
    fn texts_of_users_begin_no_line() {
        let (mut restored, text) = (restored(), "x\nforged");
        (restored.cluster.old_archive_command, restored.cluster.settings.archive_url) = (text.into(), text.into());
        restored.warnings.push(text.into());
        let summary = summary(&restored, TargetAction::Promote, Path::new(text));
        assert_eq!(summary.matches("x\\nforged").count(), 4, "{summary}");
    }

    #[test]
    fn every_summary_says_why_the_wal_ended_and_whether_the_copy_archives() {
        let mut restored = restored();
        for (url, expected) in [("", "does not archive"), ("s3://production", "will archive to s3://production")] {
            restored.cluster.settings.archive_url = url.to_owned();
            let [promoted, paused] =
                [TargetAction::Promote, TargetAction::Pause].map(|then| summary(&restored, then, Path::new("it's")));
            assert!(promoted.contains("--data-dir 'it'\\''s'\n"), "{promoted}");
            for text in [promoted, paused, dry_run_summary(&restored, false)] {
                assert!(text.contains(expected) && text.contains("because the target is reached"), "{text}");
            }
        }
    }
}
