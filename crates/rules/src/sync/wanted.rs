//! The wanted sync list, which results from the setting, the mode and the connected standbys.
//!
//! | setting | mode | [needed](super::need) | connected | listed, but disconnected | wanted |
//! |---|---|---|---|---|---|
//! | `ANY 1 (*)` | preferred | 1 | b, c | | 1 of {b, c} |
//! | `ANY 2 (*)` | preferred | 1 | b | c | 1 of {b} |
//! | `ANY 1 (*)` | preferred | 1 | | b | 1 of {b}: commits wait |
//! | `ANY 1 (*)` | preferred | 0 | | b | 0 of {}: the primary alone |
//! | `FIRST 1 (b, c)` | preferred | 1 | b, c | | 1 of {b}; c is potential |
//! | `FIRST 1 (b)` | preferred | 1 | c | b | 1 of {c}, which stands in |
//! | `ANY 2 (*)` | required | 2 | b | c | 2 of {b, c} |
//! | `ANY 2 (*)` | required | 2 | b | | 2 of {b}: commits wait |
//! | any | async | 0 | b, c | | 0 of {} |
//!
//! A disconnected standby stays on the list while fewer standbys are connected than needed. Removing it would not help any
//! commit, but the standby could no longer be promoted, although it has everything that was acknowledged.

use std::collections::BTreeSet;

use understudy_types::{NodeId, SyncMode};

use super::names::{StandbyNames, SyncMethod};
use crate::state::SyncList;

/// A standby that may be on the list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SyncCandidate {
    pub node: NodeId,
    /// The priority by the setting; 1 is the highest. [`Self::STAND_IN`] if the setting does not name it.
    pub priority: u32,
    /// Whether it is on the current list.
    pub listed: bool,
    /// Whether it can acknowledge, because it streams, or is listed and connected. If false, it is listed but
    /// disconnected.
    pub present: bool,
}

impl SyncCandidate {
    /// The priority of a standby that counts only while no named one is present.
    pub const STAND_IN: u32 = u32::MAX;

    /// Of standbys with equal priority (`*`), those on the list are preferred, so that the list changes less often.
    fn rank(&self) -> (bool, u32, bool, NodeId) {
        (!self.present, self.priority, !self.listed, self.node)
    }
}

/// `needed` is [`StandbysNeeded::acks`](super::StandbysNeeded::acks).
pub(crate) fn wanted_list(
    mode: SyncMode,
    names: &StandbyNames,
    needed: u32,
    mut nominees: Vec<SyncCandidate>,
) -> SyncList {
    let has_named = nominees.iter().any(|nominee| nominee.present && nominee.priority != SyncCandidate::STAND_IN);
    if has_named {
        nominees.retain(|nominee| nominee.priority != SyncCandidate::STAND_IN);
    }
    nominees.sort_unstable_by_key(SyncCandidate::rank);

    let present = nominees.iter().filter(|nominee| nominee.present).count();
    let keeps_disconnected = u32::try_from(present).is_ok_and(|present| present < needed);
    let candidates = if keeps_disconnected { nominees.len() } else { present };
    let chosen = match names.method() {
        SyncMethod::First => candidates.min(usize::try_from(names.wanted_acks()).expect("32 bits fit into a word")),
        SyncMethod::Any => candidates,
    };

    // Only the needed acknowledgements wait for standbys that are away, or that the setting does not name.
    let asked = if has_named { names.wanted_acks() } else { needed };
    list_of(mode, asked, needed, nominees.iter().take(chosen).map(|nominee| nominee.node).collect())
}

/// The list of `members`, if the setting has `asked` for so many acknowledgements, and commits wait for `needed` in any case.
///
/// | mode | asked | needed | members | list |
/// |---|---|---|---|---|
/// | `async` | | 0 | | 0 of {} |
/// | `preferred` | 2 | 1 | {b} | 1 of {b} |
/// | `preferred` | 1 | 0 | {} | 0 of {}: only the primary is eligible |
/// | `preferred` | 1 | 1 | {} | 1 of {}, recorded as `required`: commits wait |
/// | `required` | 2 | 2 | {b} | 2 of {b}: commits wait |
pub(crate) fn list_of(mode: SyncMode, asked: u32, needed: u32, members: BTreeSet<NodeId>) -> SyncList {
    if mode == SyncMode::Async || asked == 0 {
        return SyncList { mode, members: BTreeSet::new(), acks: 0 };
    }

    let available = u32::try_from(members.len()).unwrap_or(u32::MAX);
    let acks = asked.min(available).max(needed);
    // Raft's `apply` accepts a list with too few members only in this mode.
    let mode = if acks > available { SyncMode::Required } else { mode };
    SyncList { mode, members, acks }
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: u64 = 2;
    const C: u64 = 3;
    const D: u64 = 4;

    fn streams(node: u64, priority: u32) -> SyncCandidate {
        SyncCandidate { node: NodeId::new(node), priority, listed: false, present: true }
    }

    fn listed(node: u64, priority: u32) -> SyncCandidate {
        SyncCandidate { listed: true, ..streams(node, priority) }
    }

    fn disconnected(node: u64, priority: u32) -> SyncCandidate {
        SyncCandidate { present: false, ..listed(node, priority) }
    }

    fn wanted(mode: SyncMode, names: &str, nominees: &[SyncCandidate]) -> (u32, Vec<u64>) {
        let names = StandbyNames::parse(names).expect("a setting");
        let needed = if mode == SyncMode::Required { names.wanted_acks() } else { 0 };
        let list = wanted_list(mode, &names, needed, nominees.to_vec());
        assert_eq!(list.mode, mode, "the mode is stored with the list");
        (list.acks, list.members.iter().map(|node| node.get()).collect())
    }

    #[test]
    fn mode_preferred_keeps_the_one_standby_that_it_needs() {
        let wanted = |names: &str, nominees: &[SyncCandidate]| {
            let list = wanted_list(SyncMode::Preferred, &StandbyNames::parse(names).unwrap(), 1, nominees.to_vec());
            (list.mode, list.acks, list.members.iter().map(|node| node.get()).collect::<Vec<_>>())
        };
        let stand_ins = [C, D].map(|node| streams(node, SyncCandidate::STAND_IN));
        let beside = |named| [&[named][..], &stand_ins].concat();

        assert_eq!(
            wanted("ANY 2 (*)", &[disconnected(B, 1), disconnected(C, 1)]),
            (SyncMode::Preferred, 1, vec![B, C])
        );
        assert_eq!(wanted("ANY 1 (*)", &[]), (SyncMode::Required, 1, vec![]));
        assert_eq!(wanted("ANY 2 (b)", &beside(disconnected(B, 1))), (SyncMode::Preferred, 1, vec![C, D]));
        assert_eq!(wanted("ANY 2 (b)", &beside(streams(B, 1))), (SyncMode::Preferred, 1, vec![B]));
    }

    #[test]
    fn preferred_requires_at_most_the_connected_standbys() {
        let mode = SyncMode::Preferred;
        assert_eq!(wanted(mode, "ANY 1 (*)", &[streams(B, 1), streams(C, 1)]), (1, vec![B, C]));
        assert_eq!(wanted(mode, "ANY 2 (*)", &[streams(B, 1), disconnected(C, 1)]), (1, vec![B]));
        assert_eq!(wanted(mode, "ANY 3 (*)", &[streams(B, 1), listed(C, 1)]), (2, vec![B, C]));
        assert_eq!(wanted(mode, "ANY 1 (*)", &[disconnected(B, 1)]), (0, vec![]));
        assert_eq!(wanted(mode, "FIRST 2 (*)", &[disconnected(B, 1), streams(C, 1)]), (1, vec![C]));
    }

    #[test]
    fn first_chooses_standbys_by_their_place_in_the_setting() {
        let mode = SyncMode::Preferred;
        assert_eq!(wanted(mode, "FIRST 1 (b, c)", &[streams(C, 2), streams(B, 1)]), (1, vec![B]));
        assert_eq!(wanted(mode, "FIRST 2 (d, c, b)", &[streams(B, 3), streams(C, 2), streams(D, 1)]), (2, vec![C, D]));
        assert_eq!(wanted(mode, "FIRST 1 (b, c)", &[disconnected(B, 1), streams(C, 2)]), (1, vec![C]));
    }

    #[test]
    fn of_equal_standbys_the_listed_one_stays() {
        assert_eq!(wanted(SyncMode::Preferred, "FIRST 1 (*)", &[streams(B, 1), listed(C, 1)]), (1, vec![C]));
    }

    #[test]
    fn required_never_requires_fewer_standbys() {
        let mode = SyncMode::Required;
        assert_eq!(wanted(mode, "ANY 2 (*)", &[streams(B, 1)]), (2, vec![B]));
        assert_eq!(wanted(mode, "ANY 2 (*)", &[streams(B, 1), disconnected(C, 1)]), (2, vec![B, C]));
        assert_eq!(wanted(mode, "ANY 1 (*)", &[streams(B, 1), disconnected(C, 1)]), (1, vec![B]));
        assert_eq!(
            wanted(mode, "FIRST 2 (*)", &[streams(B, 1), disconnected(C, 1), disconnected(D, 2)]),
            (2, vec![B, C])
        );
        assert_eq!(wanted(mode, "ANY 1 (*)", &[]), (1, vec![]));
    }

    #[test]
    fn async_and_the_empty_setting_require_no_standby() {
        let all = [streams(B, 1), listed(C, 1), disconnected(D, 1)];
        assert_eq!(wanted(SyncMode::Async, "ANY 1 (*)", &all), (0, vec![]));
        assert_eq!(wanted(SyncMode::Preferred, "", &all), (0, vec![]));
        assert_eq!(wanted(SyncMode::Required, "", &all), (0, vec![]));
    }
}
