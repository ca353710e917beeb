//! The parser for `synchronous_standby_names`, with PostgreSQL's syntax (`syncrep_gram.y`, `syncrep_scanner.l`).
//!
//! | text | meaning |
//! |---|---|
//! | (empty) | commits wait for no standby |
//! | `a, b` | `FIRST 1 (a, b)` |
//! | `2 (a, b, c)` | `FIRST 2 (a, b, c)` |
//! | `FIRST 2 (a, b, c)` | the two connected standbys that come first in the list |
//! | `ANY 2 (a, b, c)` | any two of the standbys |
//! | `ANY 1 (*)` | any standby; `*` may also follow names, as in `FIRST 1 (a, *)` |
//! | `ANY 1 (@other_site)` | any standby on another site than the primary; both sites must be known |
//! | `"node-1", "any"` | a quoted name may contain any character, and `""` for a quote |
//!
//! Keywords and names ignore ASCII case. An unquoted name consists of letters, digits, `_` and `$`, and begins with a
//! letter or `_`; a number is also a name. If a name appears twice, its first place counts. The number of standbys may
//! exceed the length of the list; in mode `required`, commits then wait. As in PostgreSQL, a quoted `"*"` means `*`.
//!
//! PostgreSQL has no `@other_site`. In contrast to PostgreSQL, a number above 2147483647 is rejected instead of
//! overflowing, and the text is limited to [`StandbyNames::BYTES_MAX`].

mod parser;

use std::fmt;
use std::str::FromStr;

use understudy_types::NodeId;

use self::parser::Parser;
use crate::state::{ClusterState, Member};

/// A parsed `synchronous_standby_names`. The printed form parses to the same value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StandbyNames {
    method: SyncMethod,
    /// Zero if and only if `names` is empty.
    acks: u32,
    names: Vec<StandbyName>,
}

/// How the sync standbys are chosen among the named standbys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncMethod {
    /// By their place in the list: PostgreSQL's priority-based method.
    First,
    /// All named standbys are equal: PostgreSQL's quorum-based method.
    Any,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum StandbyName {
    /// `*`
    Star,
    /// `@other_site`
    OtherSite,
    Named(String),
}

/// The errors of an invalid `synchronous_standby_names`. Columns count characters from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StandbyNamesError {
    #[error("synchronous_standby_names {text:?}: found {found} at column {column}, expected {expected}")]
    Unexpected { text: String, column: usize, found: String, expected: &'static str },
    #[error("synchronous_standby_names {text:?}: the quoted name at column {column} has no closing quote")]
    Unterminated { text: String, column: usize },
    #[error(
        "synchronous_standby_names {text:?}: the number of standbys at column {column} is {number}, expected 1 to 2147483647"
    )]
    Number { text: String, column: usize, number: String },
    #[error("synchronous_standby_names has {bytes} bytes, but at most {} are allowed", StandbyNames::BYTES_MAX)]
    TooLong {
        /// The length of the given text or of its printed form.
        bytes: usize,
    },
}

impl StandbyNames {
    /// The maximum length of the text.
    pub const BYTES_MAX: usize = 8 << 10;
    const ACKS_MAX: u32 = i32::MAX.unsigned_abs();

    /// The empty setting: commits wait for no standby.
    pub const fn empty() -> Self {
        Self { method: SyncMethod::First, acks: 0, names: Vec::new() }
    }

    /// Parses a setting. An error tells the position and what was expected there.
    pub fn parse(text: &str) -> Result<Self, StandbyNamesError> {
        if text.len() > Self::BYTES_MAX {
            return Err(StandbyNamesError::TooLong { bytes: text.len() });
        }
        if text.is_empty() {
            return Ok(Self::empty());
        }
        let names = Parser::new(text)?.parse()?;
        // The printed form may be longer than the text, and must be accepted as well.
        let printed_bytes = names.to_string().len();
        if printed_bytes > Self::BYTES_MAX {
            return Err(StandbyNamesError::TooLong { bytes: printed_bytes });
        }
        Ok(names)
    }

    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// How many standbys must acknowledge. Zero if and only if the setting is empty.
    pub fn wanted_acks(&self) -> u32 {
        self.acks
    }

    pub fn method(&self) -> SyncMethod {
        self.method
    }

    /// The members that are named as standbys of `primary`.
    pub fn standbys_of(&self, primary: NodeId, state: &ClusterState) -> impl Iterator<Item = NodeId> {
        let others = state.members.keys().copied().filter(move |node| *node != primary);
        others.filter(move |node| self.priority(*node, state.site_of(primary), state).is_some())
    }

    /// The priority of `node` as a standby of a primary on `site`, 1 for the highest; `None` if it is not named, or cannot be a sync
    /// standby. With `ANY`, all have priority 1, as in PostgreSQL's `pg_stat_replication.sync_priority`. Standbys that match the
    /// same `*` have the same priority.
    pub fn priority(&self, node: NodeId, site: &str, state: &ClusterState) -> Option<u32> {
        if state.is_spare(node) {
            return self.priority_of_spare(node, state);
        }
        self.priority_of(state.members.get(&node)?, site)
    }

    /// `None` also if `node` is no [spare](super::spare).
    pub(super) fn priority_of_spare(&self, node: NodeId, state: &ClusterState) -> Option<u32> {
        let member = state.members.get(&node)?;
        if !state.is_spare(node) || member.tags.no_sync || !state.allows_sync_spares() {
            return None;
        }
        let is_its_name = |name: &StandbyName| matches!(name, StandbyName::Named(text) if member.name.matches(text));
        self.names.iter().position(is_its_name).map(|place| self.priority_at(place))
    }

    /// The priority of a member that votes.
    fn priority_of(&self, member: &Member, site: &str) -> Option<u32> {
        let tags = &member.tags;
        if !member.may_be_sync_standby() {
            return None;
        }
        let place = self.names.iter().position(|name| match name {
            StandbyName::Star => true,
            StandbyName::OtherSite => {
                !site.is_empty() && !tags.site.is_empty() && !tags.site.eq_ignore_ascii_case(site)
            }
            StandbyName::Named(text) => member.name.matches(text),
        })?;
        Some(self.priority_at(place))
    }

    fn priority_at(&self, place: usize) -> u32 {
        match self.method {
            SyncMethod::First => u32::try_from(place + 1).expect("the text is at most 8 KiB long"),
            SyncMethod::Any => 1,
        }
    }
}

impl FromStr for StandbyNames {
    type Err = StandbyNamesError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

impl fmt::Display for SyncMethod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::First => "FIRST",
            Self::Any => "ANY",
        })
    }
}

impl fmt::Display for StandbyNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return Ok(());
        }
        write!(f, "{} {} (", self.method, self.acks)?;
        for (place, name) in self.names.iter().enumerate() {
            if place > 0 {
                f.write_str(", ")?;
            }
            write!(f, "{name}")?;
        }
        f.write_str(")")
    }
}

impl fmt::Display for StandbyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Star => f.write_str("*"),
            Self::OtherSite => f.write_str(OTHER_SITE),
            Self::Named(text) if is_plain(text) => f.write_str(text),
            Self::Named(text) => write!(f, "\"{}\"", text.replace('"', "\"\"")),
        }
    }
}

/// Stands for all standbys on another site than the primary.
const OTHER_SITE: &str = "@other_site";

/// Whether a name needs no quotes.
fn is_plain(text: &str) -> bool {
    let identifier = text.chars().next().is_some_and(begins_name) && text.chars().all(continues_name);
    let number = !text.is_empty() && text.chars().all(|c| c.is_ascii_digit());
    (identifier && keyword(text).is_none()) || number
}

fn begins_name(c: char) -> bool {
    c.is_ascii_alphabetic() || c == '_' || !c.is_ascii()
}

fn continues_name(c: char) -> bool {
    begins_name(c) || c.is_ascii_digit() || c == '$'
}

fn keyword(text: &str) -> Option<SyncMethod> {
    [SyncMethod::Any, SyncMethod::First].into_iter().find(|method| method.to_string().eq_ignore_ascii_case(text))
}

#[cfg(test)]
mod tests;
