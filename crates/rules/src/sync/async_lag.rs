//! `max_async_lag`: how far the acknowledged commits may be ahead of what every election finds, in mode `async`.
//!
//! An election needs the seals of a majority of voters, and begins the new timeline at the highest position among them.
//! [`surviving_rule`] asks for so many standbys that every majority without the primary includes one of them. The WAL
//! that they and the primary have flushed is called *replicated* here. A [`LagGate`] lets a commit be acknowledged only
//! if it is close enough to this position:
//!
//! | limit | the acknowledged commits that are not replicated |
//! |---|---|
//! | bytes | end at most this far after the replicated position, without [padding](RecentPadding) |
//! | time | were all acknowledged within one period of this length |

mod padding;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;

use understudy_types::keyword::spells;
use understudy_types::{Lsn, NodeId, SyncMode};

pub use self::padding::RecentPadding;
use crate::settings::{format_bytes, format_ms, parse_bytes, parse_ms};
use crate::state::{ClusterState, majority};
use crate::sync::SyncRule;

const BYTES_MAX: u64 = 1 << 40;
const MS_MAX: u64 = 24 * 60 * 60 * 1_000;
/// A commit may be held back too early by this part of a time limit.
const GROUPS_PER_LIMIT: u64 = 64;
/// Only repeated changes of the limit lead to this many groups.
const GROUPS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LagLimit {
    Bytes(u64),
    Ms(u64),
}

impl LagLimit {
    pub const EXPECTED: &str = "a size up to 1TiB such as 512kB, or a time up to 1d such as 500ms or 1min";

    /// Parses the setting; the inner `None` switches it off. A number without a unit, and `5m`, could mean both kinds.
    pub fn parse(text: &str) -> Option<Option<Self>> {
        let has_unit = text.ends_with(char::is_alphabetic);
        match (parse_bytes(text), parse_ms(text)) {
            (Some(0), _) | (_, Some(0)) => Some(None),
            (Some(bytes @ ..=BYTES_MAX), None) if has_unit => Some(Some(Self::Bytes(bytes))),
            (None, Some(ms @ ..=MS_MAX)) => Some(Some(Self::Ms(ms))),
            _ => (text.is_empty() || spells(text, "off")).then_some(None),
        }
    }

    /// `None` unless the setting has a value and the mode is `async`. While the mode changes, an election may go by
    /// either one.
    pub fn in_force(state: &ClusterState) -> Option<Self> {
        let is_async = [state.settings.sync_mode, state.sync.mode].contains(&SyncMode::Async);
        Self::parse(&state.settings.max_async_lag).flatten().filter(|_| is_async)
    }
}

impl fmt::Display for LagLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&match *self {
            Self::Bytes(bytes) => format_bytes(bytes),
            Self::Ms(ms) => format_ms(ms),
        })
    }
}

/// The standbys that must have WAL, so that every election without `primary` finds it.
///
/// | voters | rule |
/// |---|---|
/// | a | 0 of {}: no other node can take over |
/// | a, b, c | 1 of {b, c} |
/// | a, b and a witness | 1 of {b} |
/// | a, b, c, d, e | 2 of {b, c, d, e}: c, d and e could elect without b |
///
/// Tags do not matter, because the winner fetches WAL also from nodes that cannot win.
pub fn surviving_rule(state: &ClusterState, primary: NodeId) -> SyncRule {
    let mut others = state.present_voters();
    let electors = majority(others.len());
    others.remove(&primary);
    let has_data = |node: &NodeId| state.members.get(node).is_some_and(|member| member.kind.has_data());
    let members: BTreeSet<NodeId> = others.iter().copied().filter(has_data).collect();
    // An election also needs at least one node with data.
    let acks = (others.len().saturating_sub(electors) + 1).min(members.len());
    SyncRule { members, acks: u32::try_from(acks).unwrap_or(u32::MAX) }
}

/// Commits that were acknowledged at about the same time.
#[derive(Debug, Clone, Copy)]
struct Group {
    first_at_ms: u64,
    end: Lsn,
}

/// Decides which commits may be acknowledged. Times are milliseconds of the caller's monotonic clock.
#[derive(Debug, Clone)]
pub struct LagGate {
    limit: LagLimit,
    replicated: Lsn,
    /// With a time limit: the acknowledged commits that are not replicated, oldest first.
    groups: VecDeque<Group>,
    /// The gate does not know when the commits up to here were acknowledged, so a time limit counts them as too old.
    undated_until: Lsn,
    padding: RecentPadding,
}

impl LagGate {
    /// Any commit up to `wal_end` may have been acknowledged already.
    pub fn new(limit: LagLimit, wal_end: Lsn) -> Self {
        Self {
            limit,
            replicated: Lsn::INVALID,
            groups: VecDeque::new(),
            undated_until: wal_end,
            padding: RecentPadding::default(),
        }
    }

    pub fn limit(&self) -> LagLimit {
        self.limit
    }

    pub fn replicated(&self) -> Lsn {
        self.replicated
    }

    pub fn set_limit(&mut self, limit: LagLimit, wal_end: Lsn) {
        if matches!(self.limit, LagLimit::Bytes(_)) {
            self.undated_until = wal_end;
        }
        self.limit = limit;
    }

    pub fn set_padding(&mut self, padding: RecentPadding) {
        self.padding = padding;
    }

    /// The position goes back when a standby loses its WAL, or the voters change.
    pub fn set_replicated(&mut self, replicated: Lsn) {
        self.replicated = replicated;
        while let Some(group) = self.groups.front().filter(|group| group.end <= replicated) {
            self.undated_until = self.undated_until.max(group.end);
            self.groups.pop_front();
        }
    }

    /// `None` if the commit that ends at `end` may be acknowledged now. Otherwise the position that must be replicated
    /// before the answer can change.
    pub fn awaited(&self, end: Lsn, now_ms: u64) -> Option<Lsn> {
        let awaited = match self.limit {
            LagLimit::Bytes(bytes) => self.padding.lowest_within(bytes, end),
            LagLimit::Ms(ms) => {
                let overdue = self.groups.iter().take_while(|group| now_ms.saturating_sub(group.first_at_ms) >= ms);
                overdue.map(|group| group.end).fold(self.undated_until, Lsn::max).min(end)
            }
        };
        (awaited > self.replicated).then_some(awaited)
    }

    /// Like [`LagGate::awaited`], and counts the commit as acknowledged if it may be.
    pub fn admit(&mut self, end: Lsn, now_ms: u64) -> Result<(), Lsn> {
        if let Some(awaited) = self.awaited(end, now_ms) {
            return Err(awaited);
        }
        let LagLimit::Ms(ms) = self.limit else { return Ok(()) };
        let is_full = self.groups.len() >= GROUPS_MAX;
        match self.groups.back_mut() {
            _ if end <= self.replicated => self.undated_until = self.undated_until.max(end),
            Some(last) if is_full || now_ms.saturating_sub(last.first_at_ms) <= ms / GROUPS_PER_LIMIT => {
                last.end = last.end.max(end);
            }
            Some(_) | None => self.groups.push_back(Group { first_at_ms: now_ms, end }),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
