//! The arguments of `changes` and `undo`, and the way back from a selection to a command.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use understudy_api::v1;
use understudy_types::Position;

use crate::args::{KeyArgs, Moment, parse_moment, parse_position};
use crate::data::kv::key_of;
use crate::exit::UsageError;

#[derive(Debug, Args)]
pub struct ChangesArgs {
    /// The first commit: a position, or a time with a zone
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment, default_value = "10 minutes ago")]
    pub since: Moment,
    #[command(flatten)]
    pub filter: CommitFilter,
    /// Only commits that delete keys
    #[arg(long)]
    pub deletes: bool,
}

#[derive(Debug, Args)]
pub struct UndoArgs {
    /// The position of the commit, as changes, put and delete print it
    #[arg(value_parser = parse_position, required_unless_present = "since", conflicts_with_all = ["since", "until"])]
    pub commit: Option<Position>,
    /// Also the later commits of the same delete --prefix or undo
    #[arg(long, conflicts_with = "since")]
    pub series: bool,
    /// The first commit: a position, or a time such as "10 minutes ago"
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub since: Option<Moment>,
    #[command(flatten)]
    pub filter: CommitFilter,
    /// Make the changes; without this, they are only shown
    #[arg(long)]
    pub apply: bool,
    /// List every key that is restored or deleted, not only the first ones
    #[arg(long)]
    pub all_keys: bool,
}

#[derive(Debug, Args)]
pub struct CommitFilter {
    /// The last commit: a position or a time [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub until: Option<Moment>,
    /// Only keys that begin with this; required of a user who has grants only for some keys
    #[arg(long)]
    pub prefix: Option<String>,
    /// Only the commits of this user
    #[arg(long, value_name = "USER", value_parser = NonEmptyStringValueParser::new())]
    pub by: Option<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
}

impl CommitFilter {
    pub fn selection(self, since: Option<Moment>) -> Result<v1::CommitSelection, UsageError> {
        Ok(v1::CommitSelection {
            since: since.map(Into::into),
            until: self.until.map(Into::into),
            prefix: key_of(self.prefix.unwrap_or_default(), self.keys)?,
            user: self.by.unwrap_or_default(),
            series: false,
        })
    }
}

/// The command that undoes the series that begins at `first`.
pub fn series_command(first: Position, prefix: &[u8]) -> String {
    format!("understudy undo {first} --series{} --apply", prefix_flag(prefix))
}

/// The command that undoes a selection, whenever it is run. `first` and `last` are its commits.
pub fn selection_command(selection: &v1::CommitSelection, first: Position, last: Position) -> String {
    let commits = if selection.series {
        format!("{first} --series")
    } else if first == last {
        first.to_string()
    } else {
        format!("--since {first} --until {last}")
    };
    let by = if selection.user.is_empty() { String::new() } else { format!(" --by {}", selection.user) };
    format!("understudy undo {commits}{}{by} --apply", prefix_flag(&selection.prefix))
}

/// A prefix that would need quotes is hexadecimal, which every shell passes on unchanged.
fn prefix_flag(prefix: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.:@+".contains(byte);
    if prefix.is_empty() {
        String::new()
    } else if prefix.iter().all(is_plain) && !prefix.starts_with(b"-") {
        format!(" --prefix {}", String::from_utf8_lossy(prefix))
    } else {
        format!(" --hex-key --prefix {}", Vec::from_iter(prefix.iter().map(|byte| format!("{byte:02x}"))).concat())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::command_line::{Cli, Command};

    #[test]
    fn a_printed_command_selects_the_same_prefix_and_needs_no_quotes() {
        let first = parse_position("0/010000A0@2").unwrap();
        for prefix in [&b""[..], b"shop/", b"-x", b"a b", b"$(x)'", b"\xff\n"] {
            let line = series_command(first, prefix);
            assert!(!line.contains(['$', '\'', '\n']), "{line}");

            let Command::Undo(args) = Cli::try_parse_from(line.split(' ')).unwrap().command else { panic!("{line}") };
            assert_eq!(args.commit, Some(first));
            assert_eq!(args.filter.selection(None).unwrap().prefix, prefix);
        }
    }
}
