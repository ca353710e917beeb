//! The arguments of every command that reads keys.

use clap::{Args, ValueEnum};
use understudy_client::{ReadOptions, ReadPreference};
use understudy_types::SessionToken;

use super::moment::{Moment, parse_moment};
use super::values::{Span, parse_token};
use crate::output::print_note;

/// Options of reads.
#[derive(Debug, Clone, Args)]
pub struct ReadArgs {
    /// What the read is guaranteed to see [default: session with --token, eventual with --max-staleness, else
    /// linearizable]
    #[arg(long, value_enum, value_name = "LEVEL")]
    pub consistency: Option<ReadLevel>,
    /// See at least everything up to this token, which put and get print with -o json
    #[arg(long, value_name = "HEX", value_parser = parse_token)]
    pub token: Option<SessionToken>,
    /// Read exactly at this position, as other commands print it: LSN@TIMELINE, or an LSN of the present history; or at
    /// a time, such as "2 minutes ago"
    #[arg(long, value_name = "POSITION", value_parser = parse_moment, conflicts_with_all = ["consistency", "token", "max_staleness"])]
    pub at: Option<Moment>,
    /// Maximum age of the data
    #[arg(long, value_name = "DURATION")]
    pub max_staleness: Option<Span>,
    /// Which nodes may answer a read that is not linearizable [default: any; for a dump prefer-standby]
    #[arg(long, value_enum, value_name = "WHO")]
    pub read_from: Option<ReadFrom>,
    /// Short for --consistency eventual --read-from endpoints: read what the given endpoint has applied
    #[arg(long, conflicts_with_all = ["consistency", "token", "at", "read_from"])]
    pub eventual: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadLevel {
    /// Every commit acknowledged at level on or remote_apply before the read; it needs the primary
    Linearizable,
    /// Everything up to the token
    Session,
    /// Whatever the answering node has applied
    Eventual,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadFrom {
    /// The primary and all streaming standbys
    Any,
    /// The primary, or a standby while the primary does not answer
    Primary,
    /// Streaming standbys, or the primary if none answers
    #[value(alias = "prefer_standby")]
    PreferStandby,
    /// The given endpoints, whatever their role
    Endpoints,
}

impl ReadArgs {
    fn level(&self) -> ReadLevel {
        self.consistency.unwrap_or(match (self.eventual, self.token, self.max_staleness) {
            (false, Some(_), _) => ReadLevel::Session,
            (true, _, _) | (false, None, Some(_)) => ReadLevel::Eventual,
            (false, None, None) => ReadLevel::Linearizable,
        })
    }

    /// Whether the read must see every acknowledged commit.
    pub fn is_linearizable(&self) -> bool {
        self.at.is_none() && self.level() == ReadLevel::Linearizable
    }

    pub fn warn_if_read_from_is_ignored(&self) {
        if self.is_linearizable() && matches!(self.read_from, Some(ReadFrom::Endpoints | ReadFrom::PreferStandby)) {
            print_note(
                "warning: the primary answers a linearizable read, whatever --read-from says; to read what an endpoint has, \
                 use --eventual instead",
            );
        }
    }

    pub fn options(&self) -> ReadOptions {
        let mut options = match (self.at, self.level()) {
            (Some(Moment::Position(position)), _) => ReadOptions::at(position),
            (Some(Moment::Time(_)), _) => unreachable!("a command resolves the time when it connects"),
            (None, ReadLevel::Linearizable) => ReadOptions::linearizable(),
            (None, ReadLevel::Session) => ReadOptions::session(None),
            (None, ReadLevel::Eventual) => ReadOptions::eventual(),
        };
        if let Some(token) = self.token {
            options = options.token(token);
        }
        if let Some(Span(age)) = self.max_staleness {
            options = options.max_staleness(age);
        }
        options.preference(match (self.eventual, self.read_from.unwrap_or(ReadFrom::Any)) {
            (true, _) | (false, ReadFrom::Endpoints) => ReadPreference::Endpoints,
            (false, ReadFrom::Any) => ReadPreference::Any,
            (false, ReadFrom::Primary) => ReadPreference::Primary,
            (false, ReadFrom::PreferStandby) => ReadPreference::PreferStandby,
        })
    }
}
