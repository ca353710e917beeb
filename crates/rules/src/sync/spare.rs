//! The synchronous spare: a non-voter that commits wait for.
//!
//! A non-voter is a sync standby if the cluster has a sole voter, and `synchronous_standby_names` has its name. `*` and
//! `@other_site` match no non-voter, so nobody waits for a read replica by accident. Elections need no rule of their own: they
//! count the seal and the WAL of every non-voter, and promote none (INV-NON-VOTER).
//!
//! The spare has no vote, so the primary alone can change the setting, and with it the sync list. The spare may never learn of
//! that. It therefore cannot prove that it has every acknowledged commit, and takes over only on an operator's order.
//!
//! A swap of the roles passes through two voters. Spares count throughout, and a node that gives up its vote stays on the list if
//! it is named. So no commit of a swap is acknowledged on one disk.

use understudy_types::{NodeId, SyncMode};

use super::names::StandbyNames;
use crate::state::replay::Since;
use crate::state::{ClusterState, Settings};

impl ClusterState {
    /// Whether `node` is a non-voter, or is giving up its vote.
    pub(crate) fn is_spare(&self, node: NodeId) -> bool {
        self.is_non_voter(node) || (self.leaving == Some(node) && self.leaving_stays)
    }

    /// Whether non-voters may be on the sync list: one voter is left when the present change of the voters has ended.
    pub(crate) fn allows_sync_spares(&self) -> bool {
        let staying = self.present_and_future_voters().filter(|node| self.leaving != Some(*node));
        Since::SyncSpares.holds_in(self.version) && (self.is_swapping || staying.count() == 1)
    }

    /// Whether `node` is a spare that counts as a sync standby, whether it is on the sync list now or not.
    pub fn is_sync_spare(&self, node: NodeId) -> bool {
        self.settings.sync_mode != SyncMode::Async && self.standby_names().priority_of_spare(node, self).is_some()
    }

    /// Whether `node` is a synchronous spare, and no commit at a default level is acknowledged without the sync standbys.
    pub fn is_required_spare(&self, node: NodeId) -> bool {
        self.is_sync_spare(node) && self.settings.sync_mode == SyncMode::Required && !self.may_lose_commits()
    }

    pub fn sync_spares(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied().filter(|node| self.is_sync_spare(*node))
    }

    /// For people: what a takeover by `spare` may lose, as far as this state tells. `None` unless it is the spare of a sole voter.
    pub fn last_setting_seen(&self, spare: NodeId, is_damaged: bool) -> Option<String> {
        let primary = self.primary().filter(|_| self.is_non_voter(spare) && self.has_sole_voter())?;
        let (name, primary) = (self.name_of(spare), self.name_of(primary.node));
        let Settings { synchronous_standby_names: names, sync_mode: mode, .. } = &self.settings;

        let needs_all_listed = usize::try_from(self.sync.acks).is_ok_and(|acks| acks >= self.sync.members.len());
        let is_awaited = self.is_required_spare(spare) && self.sync.members.contains(&spare) && needs_all_listed;
        let has_all = is_awaited && !is_damaged;
        let conclusion = if has_all {
            format!(
                "unless {primary} has changed that alone, {name} has every commit that was acknowledged at level on"
            )
        } else {
            format!("{primary} may have acknowledged commits that {name} lacks")
        };
        Some(format!(
            "the last setting that {name} has seen is synchronous_standby_names='{names}' with sync_mode={mode}; {conclusion}"
        ))
    }

    /// The parsed setting. An invalid one is rejected when it is made.
    pub(crate) fn standby_names(&self) -> StandbyNames {
        StandbyNames::parse(&self.settings.synchronous_standby_names).unwrap_or(StandbyNames::empty())
    }
}

#[cfg(test)]
mod tests;
