//! Finds which of the commits that must stay whole can be taken back. It does no IO.
//!
//! A commit stays if one of its keys must. It then is later work for the earlier commits on all its keys, which stay too. The
//! other commits join their keys into groups, each of which the sequencer writes atomically or not at all.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use understudy_api::v1::UndoOutcome;
use understudy_types::Lsn;

use super::key_history::{KeyOutcome, Write};
use super::plan::Plan;

/// The outcomes of the keys of [`Plan::take_tied`], ordered by their groups. The `refused` keys cannot get their old state, for
/// the given reasons.
pub(super) fn key_outcomes(plan: &Plan, refused: &HashMap<Bytes, UndoOutcome>) -> Vec<KeyOutcome> {
    // Keys are known by their index. The writes to a key stay up to its floor.
    let mut floors = vec![Lsn::INVALID; plan.keys.len()];
    let mut commits: BTreeMap<Lsn, Vec<usize>> = BTreeMap::new();
    for (index, (key, history)) in plan.keys.iter().enumerate().filter(|(_, (_, it))| !it.is_past_lock()) {
        if history.is_lock || refused.contains_key(key) {
            floors[index] = Lsn::MAX;
        }
        for (lsn, write) in history.effective() {
            if !matches!(write, Write::Selected) {
                floors[index] = floors[index].max(*lsn);
            } else if plan.whole_commits.contains(lsn) {
                commits.entry(*lsn).or_default().push(index);
            }
        }
    }

    let mut groups = Groups((0..floors.len()).collect());
    for (lsn, keys) in commits.into_iter().rev() {
        let stays = plan.cut.contains(&lsn) || keys.iter().any(|key| floors[*key] >= lsn);
        for key in &keys {
            if stays {
                floors[*key] = floors[*key].max(lsn);
            } else {
                groups.join(*key, keys[0]);
            }
        }
    }

    let mut key_outcomes = Vec::with_capacity(floors.len());
    for (index, (key, history)) in plan.keys.iter().enumerate() {
        let mut key_outcome = history.key_outcome(key.clone(), groups.root(index), |lsn| lsn <= floors[index]);
        if let Some(why) = refused.get(key) {
            key_outcome.leave(*why);
        }
        key_outcomes.push(key_outcome);
    }
    key_outcomes.sort_by_key(|key_outcome| key_outcome.group);
    key_outcomes
}

/// Disjoint sets: each key names another one of its group, and the root names itself.
struct Groups(Vec<usize>);

impl Groups {
    fn root(&mut self, mut key: usize) -> usize {
        while self.0[key] != key {
            self.0[key] = self.0[self.0[key]];
            key = self.0[key];
        }
        key
    }

    fn join(&mut self, one: usize, other: usize) {
        let root = self.root(one);
        self.0[root] = self.root(other);
    }
}
