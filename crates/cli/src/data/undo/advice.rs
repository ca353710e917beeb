//! The commands that apply an undo or take a command back, and for how long they work.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::time::timeout;
use understudy_api::v1;
use understudy_client::{Client, ClientError};
use understudy_types::text::bytes_text;
use understudy_types::{Position, command_for};

use crate::output::duration_text;

/// How long a command that has finished waits for its advice.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// For a command that has stopped after some commits, and will probably be repeated.
pub const SEPARATE_ATTEMPTS: &str =
    "note: each attempt has its own undo, so keep this one; to get all old values back, run them all, the newest first";

#[derive(Debug)]
pub struct UndoAdvice {
    reach: v1::UndoReach,
    /// No commit of this command is older.
    began: Instant,
}

impl UndoAdvice {
    pub async fn ask(client: &Client) -> Result<Self, ClientError> {
        let began = Instant::now();
        Ok(Self { reach: client.undo_reach().await?.unwrap_or_default(), began })
    }

    /// Asks at once, because the cluster may be gone when a long command ends.
    pub fn ask_in_background(client: &Client) -> impl Future<Output = Option<Self>> + use<> {
        let client = client.clone();
        let task = tokio::spawn(async move { Self::ask(&client).await });
        async move { timeout(WAIT_MAX, task).await.ok()?.ok()?.ok() }
    }

    /// The command that undoes the series that begins at `first`.
    pub fn series_command(&self, first: Position, prefix: &[u8]) -> String {
        let prefix = Bytes::copy_from_slice(prefix);
        let selection = v1::CommitSelection { prefix, series: true, ..Default::default() };
        self.command(&selection, v1::UndoOptions::default(), first, first)
    }

    /// The command that undoes a selection, whenever it is run. `first` and `last` are its commits.
    pub fn command(
        &self,
        selection: &v1::CommitSelection,
        options: v1::UndoOptions,
        first: Position,
        last: Position,
    ) -> String {
        let mut words = if selection.series {
            format!("undo {first} --series")
        } else if first == last {
            format!("undo {first}")
        } else {
            format!("undo --since {first} --until {last}")
        };
        words += &key_flag(if selection.single_key { "--key" } else { "--prefix" }, &selection.prefix);
        if !selection.user.is_empty() {
            words += &format!(" --by {}", selection.user);
        }

        let v1::UndoOptions {
            include_locks,
            include_subscribed,
            include_not_streaming,
            whole_commits,
            split_commits,
            skip_unknown,
            values: _,
        } = options;
        words.extend(include_locks.then_some(" --include-locks"));
        words.extend(include_subscribed.then_some(" --include-subscribed"));
        words.extend(include_not_streaming.then_some(" --include-not-streaming"));
        words.extend(whole_commits.then_some(" --whole-commits"));
        words.extend(split_commits.then_some(" --split-commits"));
        words.extend(skip_unknown.then_some(" --skip-unknown"));
        command_for(&self.reach.system_id, words + " --apply --fail-if-incomplete")
    }

    /// The lines that offer `command`.
    pub fn text(&self, command: &str) -> String {
        format!("to undo this: {command}\n{}\n", self.validity())
    }

    pub fn validity(&self) -> String {
        let reach = &self.reach;
        let retention = Duration::from_millis(reach.history_retention_ms);
        let time = duration_text(retention);
        if self.began.elapsed() >= retention {
            return format!(
                "the first commit is older than history_retention ({time}), so that may need an admin and a backup"
            );
        }
        format!(
            "that is sure to work for {time} (history_retention) and {} of WAL (wal_keep_size) after the first commit",
            bytes_text(reach.wal_keep_size_bytes)
        )
    }
}

/// A key that would need quotes is hexadecimal, which every shell passes on unchanged.
fn key_flag(flag: &str, key: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.:@+".contains(byte);
    if key.is_empty() {
        String::new()
    } else if key.iter().all(is_plain) && !key.starts_with(b"-") {
        format!(" {flag} {}", String::from_utf8_lossy(key))
    } else {
        format!(" --hex-key {flag} {}", hex::encode(key))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use understudy_types::SystemId;

    use super::*;
    use crate::args::parse_position;
    use crate::command_line::{Cli, Command};

    #[test]
    fn a_printed_command_has_the_same_cluster_keys_and_options_and_needs_no_quotes() {
        let first = parse_position("0/010000A0@2").unwrap();
        let cluster = SystemId::new(7);
        let reach = v1::UndoReach { system_id: cluster.to_string(), ..Default::default() };
        let advice = UndoAdvice { reach, began: Instant::now() };
        for (index, prefix) in [&b""[..], b"shop/", b"-x", b"a b", b"$(x)'", b"\xff\n"].into_iter().enumerate() {
            let selection =
                v1::CommitSelection { prefix: prefix.into(), single_key: index % 2 == 1, ..Default::default() };
            let options = v1::UndoOptions {
                include_locks: index == 0,
                include_subscribed: index == 1,
                whole_commits: index == 2,
                split_commits: index == 1,
                skip_unknown: index == 3,
                include_not_streaming: index == 4,
                values: false,
            };
            let line = advice.command(&selection, options, first, first);
            assert!(!line.contains(['$', '\'', '\n']), "{line}");

            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            assert_eq!(cli.global.expect_cluster, Some(cluster));
            let Command::Undo(args) = cli.command else { panic!("{line}") };
            assert_eq!(args.commit, Some(first));
            assert!(args.fail_if_incomplete);
            assert_eq!(args.options(), options);
            assert_eq!(args.filter.selection(None).unwrap(), selection);
        }
    }
}
