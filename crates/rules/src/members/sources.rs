//! Whose data is trusted: the one ranking of members as sources for elections, switchovers, seeds, backups and dumps, and the
//! backups that a difference makes suspect.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use understudy_types::{Generation, Lsn, NodeId, NodeName};

use super::verification::{Verdict, Verification};
use crate::health::assess::{Assessment, Handicap};
use crate::state::ClusterState;
use crate::state::replay::Since;

/// The primary copies each suspicion into the repository at once, so older ones matter only while that is away.
const PERIODS_MAX: usize = 16;

/// The best source comes first. A later one is used only if no other can serve, or if an operator names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Trust {
    Sound,
    /// Copying its data may fail, but gives nothing wrong.
    Unreadable,
    /// A majority has other data, or an operator wants its data replaced.
    Doubted,
}

pub fn trust(state: &ClusterState, nodes: &Assessment, node: NodeId) -> Trust {
    let is_outvoted = |verdict: Verdict| !verdict.majority.is_empty() && verdict.suspects.contains(&node);
    if state.reseed_of(node).is_some() || Verdict::of(state).is_some_and(is_outvoted) {
        Trust::Doubted
    } else if nodes.of(node).is_some_and(|health| health.has(Handicap::Unreadable)) {
        Trust::Unreadable
    } else {
        Trust::Sound
    }
}

/// Whether a backup that `node` begins now is suspect. Without a majority, that holds for all members that differ.
pub fn is_new_backup_suspect(state: &ClusterState, node: NodeId) -> bool {
    state.reseed_of(node).is_some() || Verdict::of(state).is_some_and(|verdict| verdict.suspects.contains(&node))
}

/// The backups that were made before their member became suspect. The suspicion outlasts the member's repair and its removal.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SuspectBackups {
    /// Where the last verification began in which a member agreed with the others.
    clean: BTreeMap<NodeId, Lsn>,
    /// The oldest first.
    #[serde(rename = "doubts")]
    periods: Vec<SuspectPeriod>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SuspectPeriod {
    member: NodeName,
    from: Lsn,
    /// A backup that begins at a later generation sees the suspicion itself, or has repaired data.
    until: Generation,
}

impl SuspectBackups {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the backup of `member` that began at `generation` and ends at `at` is suspect.
    pub fn cover(&self, member: &NodeName, at: Lsn, generation: Generation) -> bool {
        self.periods.iter().any(|period| period.member == *member && period.from <= at && generation <= period.until)
    }

    /// Changes whenever another backup may have become suspect.
    pub fn revision(&self) -> Option<Generation> {
        self.periods.last().map(|period| period.until)
    }
}

/// `state` already has `result`, but still the generation before it.
pub(super) fn note_verification(state: &mut ClusterState, result: &Verification) {
    if !Since::BackupChecks.holds_in(state.version) {
        return;
    }

    let suspects = Verdict::of(state).map(|verdict| verdict.suspects).unwrap_or_default();
    for node in &suspects {
        suspect_new_backups(state, *node);
    }

    let clean = &mut state.suspect_backups.clean;
    if result.compared.len() > 1 {
        clean.extend(result.compared.difference(&suspects).map(|node| (*node, result.began_at)));
    }
    clean.retain(|node, _| state.members.contains_key(node));
}

/// An operator who replaces the data of a member of the majority has decided that the majority is wrong.
pub(crate) fn note_reseed(state: &mut ClusterState, node: NodeId) {
    let is_overruled = Verdict::of(state).is_some_and(|verdict| verdict.majority.contains(&node));
    if is_overruled && Since::BackupChecks.holds_in(state.version) {
        // The verification that the majority has won does not count as a clean one.
        state.suspect_backups.clean.remove(&node);
        suspect_new_backups(state, node);
    }
}

fn suspect_new_backups(state: &mut ClusterState, node: NodeId) {
    let Some(member) = state.members.get(&node).map(|member| member.name.clone()) else { return };
    let SuspectBackups { clean, periods } = &mut state.suspect_backups;
    let from = clean.get(&node).copied().unwrap_or(Lsn::INVALID);

    periods.retain(|period| period.member != member || period.from < from);
    periods.push(SuspectPeriod { member, from, until: state.generation });
    periods.drain(..periods.len().saturating_sub(PERIODS_MAX));
}

#[cfg(test)]
mod tests {
    use understudy_types::ClusterVersion;

    use super::*;
    use crate::failover::election::fixture::{id, ids, new_cluster};
    use crate::members::verification::{pair, record};

    /// All three members are compared from `lsn` on.
    fn verified(state: &ClusterState, lsn: u64, outvoted: Option<u64>) -> ClusterState {
        let pairs = |bad: u64| (1..=3).filter(move |other| *other != bad).map(move |other| pair(id(bad), id(other)));
        let result = Verification {
            began_at: Lsn::new(lsn),
            compared: ids(&[1, 2, 3]),
            differing: outvoted.into_iter().flat_map(pairs).collect(),
            ..Verification::default()
        };
        ClusterState { generation: state.generation.next(), ..record(state, &result) }
    }

    fn cluster() -> ClusterState {
        ClusterState { version: ClusterVersion::NEWEST, ..new_cluster(3) }
    }

    fn is_suspect(state: &ClusterState, node: u64, lsn: u64, generation: Generation) -> bool {
        state.suspect_backups.cover(&state.members[&id(node)].name, Lsn::new(lsn), generation)
    }

    #[test]
    fn a_difference_marks_the_backups_of_its_member_since_the_last_clean_verification() {
        let clean = verified(&cluster(), 100, None);
        let found = verified(&clean, 200, Some(3));
        assert!(is_suspect(&found, 3, 150, clean.generation));
        assert!(!is_suspect(&found, 3, 99, clean.generation));
        assert!(!is_suspect(&found, 2, 150, clean.generation));
        assert!(is_new_backup_suspect(&found, id(3)));
        assert!(!is_new_backup_suspect(&found, id(2)));

        let repaired = verified(&found, 200, None);
        assert!(is_suspect(&repaired, 3, 150, clean.generation), "the repair does not change a backup");
        assert!(!is_suspect(&repaired, 3, 150, repaired.generation), "an idle cluster stays at its position");
        assert!(!is_new_backup_suspect(&repaired, id(3)));
    }

    #[test]
    fn an_operator_who_overrules_the_majority_marks_its_backups() {
        let mut state = verified(&cluster(), 200, Some(3));
        note_reseed(&mut state, id(1));
        assert!(is_suspect(&state, 1, 150, Generation::default()));
    }

    #[test]
    fn nothing_is_recorded_while_a_member_may_run_an_earlier_release() {
        let old = ClusterState { version: ClusterVersion::new(9), ..cluster() };
        assert!(verified(&old, 200, Some(3)).suspect_backups.is_empty());
    }

    #[test]
    fn the_record_is_bounded() {
        let flap =
            |state: ClusterState, round: u64| verified(&verified(&state, round * 10, None), round * 10 + 5, Some(3));
        assert_eq!((1..100).fold(cluster(), flap).suspect_backups.periods.len(), PERIODS_MAX);
    }
}
