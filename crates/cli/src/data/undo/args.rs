//! The arguments of `changes` and `undo`.

use clap::Args;
use clap::builder::{ArgPredicate, NonEmptyStringValueParser};
use understudy_api::v1;
use understudy_types::Position;

use crate::args::{KeyArgs, Moment, parse_moment, parse_position};
use crate::data::kv::key_of;
use crate::exit::UsageError;

#[derive(Debug, Args)]
pub struct ChangesArgs {
    /// The first commit: a position, or a time with a zone; with --key, the default is all WAL of the primary
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment, default_value = "10 minutes ago")]
    #[arg(default_value_if("key", ArgPredicate::IsPresent, None))]
    pub since: Option<Moment>,
    #[command(flatten)]
    pub filter: CommitFilter,
    /// Only commits that delete keys
    #[arg(long)]
    pub deletes: bool,
    /// Show each key with its old and its new value; --key implies this
    #[arg(long)]
    pub values: bool,
}

#[derive(Debug, Args)]
pub struct UndoArgs {
    /// The position of the commit, as changes, put and delete print it
    #[arg(value_parser = parse_position, required_unless_present = "since", conflicts_with_all = ["since", "until"])]
    pub commit: Option<Position>,
    /// Also the later commits of the same delete --prefix, load, import or undo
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
    /// Exit with 3 if a selected write stays in effect; the other keys are still taken back
    #[arg(long)]
    pub fail_if_incomplete: bool,
    /// List every key that is restored or deleted, not only the first ones
    #[arg(long)]
    pub all_keys: bool,
    /// Show the present and the old value of each listed key
    #[arg(long)]
    pub values: bool,
    /// Split no commit, not even one of a bulk command or one of which --prefix selects a part
    #[arg(long)]
    pub whole_commits: bool,
    /// Take back the other keys of a commit of which some must stay; this can split a transaction
    #[arg(long, conflicts_with = "whole_commits")]
    pub split_commits: bool,
    /// If the old state of some keys is not known any more, restore the others
    #[arg(long)]
    pub skip_unknown: bool,
    /// Also the keys of locks and elections; a lock may then have two holders
    #[arg(long)]
    pub include_locks: bool,
    /// Also the writes of subscriptions; the keys may then differ from their source
    #[arg(long)]
    pub include_subscribed: bool,
    /// Also the keys of subscriptions that are not streaming; later writes on their source may then be lost
    #[arg(long)]
    pub include_not_streaming: bool,
}

impl UndoArgs {
    pub fn options(&self) -> v1::UndoOptions {
        let Self {
            include_locks,
            include_subscribed,
            include_not_streaming,
            whole_commits,
            split_commits,
            skip_unknown,
            values,
            ..
        } = *self;
        v1::UndoOptions {
            include_locks,
            include_subscribed,
            include_not_streaming,
            whole_commits,
            split_commits,
            skip_unknown,
            values,
        }
    }
}

#[derive(Debug, Args)]
pub struct CommitFilter {
    /// The last commit: a position or a time [default: now]
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub until: Option<Moment>,
    /// Only keys that begin with this; required of a user who has grants only for some keys
    #[arg(long)]
    pub prefix: Option<String>,
    /// Only this key
    #[arg(long, conflicts_with = "prefix", value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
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
            single_key: self.key.is_some(),
            prefix: key_of(self.key.or(self.prefix).unwrap_or_default(), self.keys)?,
            user: self.by.unwrap_or_default(),
            series: false,
        })
    }
}
