//! The standbys without which a primary acknowledges no commit. Whoever asks "would commits have to wait?" asks here, and not
//! for the mode.
//!
//! | mode | other members that could be sync standbys | commits wait for |
//! |---|---|---|
//! | `required` | | as many named standbys as the setting says |
//! | `preferred` | two or more | one of them, named or not |
//! | `preferred` | fewer | none |
//! | `async`, or no names | | none |
//!
//! So a cluster that could keep every commit on two disks through the loss of a standby always does. A smaller one would stop
//! with its only standby, which is what mode `required` is for.
//!
//! A restored cluster begins with one member. The [other initial members](ClusterState::awaited_standbys) count before they join.
//! Any other [new member](ClusterState::newcomer) counts only once its join has ended, or adding it could stop the writes.

use std::collections::BTreeSet;

use understudy_types::{NodeId, SyncMode, command_for};

use crate::state::ClusterState;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StandbysNeeded {
    /// How many of `among` must have a commit. Zero if the primary goes on alone.
    pub acks: u32,
    pub among: BTreeSet<NodeId>,
}

impl StandbysNeeded {
    /// What `primary` needs, whether it is the primary now or would be the next one.
    pub fn of(state: &ClusterState, primary: NodeId) -> Self {
        let names = state.standby_names();
        match state.settings.sync_mode {
            SyncMode::Required => {
                Self { acks: names.wanted_acks(), among: names.standbys_of(primary, state).collect() }
            }
            SyncMode::Preferred if !names.is_empty() => {
                let among = state.possible_standbys(primary);
                let established = among.iter().filter(|node| state.newcomer != Some(**node)).count();
                let possible = established + state.awaited_standbys.len();
                if possible >= 2 { Self { acks: 1, among } } else { Self::default() }
            }
            SyncMode::Preferred | SyncMode::Async => Self::default(),
        }
    }

    /// How many of the standbys work, and how many commits need; `None` if they need none.
    pub fn count(&self, works: impl Fn(&NodeId) -> bool) -> Option<(usize, usize)> {
        let needed = usize::try_from(self.acks).unwrap_or(usize::MAX);
        (needed > 0).then(|| (self.among.iter().copied().filter(works).count(), needed))
    }

    /// Whether commits go on if only the standbys for which `works` holds take WAL.
    pub fn is_met(&self, works: impl Fn(&NodeId) -> bool) -> bool {
        self.count(works).is_none_or(|(working, needed)| working >= needed)
    }
}

impl ClusterState {
    /// The present and future voters that could be sync standbys of `primary`, named or not.
    fn possible_standbys(&self, primary: NodeId) -> BTreeSet<NodeId> {
        let others = self.members.iter().filter(|(node, _)| **node != primary && self.leaving != Some(**node));
        others.filter(|(_, member)| member.may_be_sync_standby()).map(|(node, _)| *node).collect()
    }

    /// The only other standby, if commits begin to need one of the two when the join of `node` ends.
    pub(crate) fn first_standby_beside(&self, node: NodeId) -> Option<NodeId> {
        let primary = self.primary().filter(|_| self.newcomer == Some(node))?;
        let possible = self.possible_standbys(primary.node);
        let follows_count = self.settings.sync_mode == SyncMode::Preferred && !self.standby_names().is_empty();
        let is_second = follows_count && possible.len() == 2 && possible.contains(&node);
        possible.into_iter().find(|other| is_second && *other != node)
    }

    /// What an operator can do while commits wait for standbys that do not come. Completes "start a standby, or ...".
    pub fn how_to_go_on_alone(&self) -> String {
        let command = command_for(self.system_id, "config set synchronous_standby_names=''");
        format!("accept that commits are on one disk only, until you set the names again: {command}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::{Scenario, id, ids, member};
    use crate::state::command::{Command, Outcome, apply};
    use crate::state::{Member, MemberKind};

    fn need(cluster: Scenario) -> StandbysNeeded {
        StandbysNeeded::of(&cluster.state, id(1))
    }

    #[test]
    fn a_default_cluster_of_three_needs_any_one_standby() {
        let one_of_both = StandbysNeeded { acks: 1, among: ids(&[2, 3]) };
        assert_eq!(need(Scenario::new(3)), one_of_both);
        assert_eq!(need(Scenario::new(3).names("FIRST 2 (n2)")), one_of_both);
    }

    #[test]
    fn a_cluster_with_one_possible_standby_or_without_names_needs_none() {
        let mut leaving = Scenario::new(3);
        leaving.state.leaving = Some(id(3));
        for cluster in [
            Scenario::new(1),
            Scenario::new(3).member(3, |n3| n3.kind = MemberKind::Witness),
            Scenario::new(3).member(3, |n3| n3.kind = MemberKind::NonVoter),
            Scenario::new(3).member(3, |n3| n3.tags.no_sync = true),
            Scenario::new(3).names(""),
            Scenario::new(3).mode(SyncMode::Async),
            leaving,
        ] {
            assert_eq!(need(cluster), StandbysNeeded::default());
        }
    }

    /// Adds a member. Returns how many acknowledgements commits need before its join ends, and afterwards.
    fn join(state: &mut ClusterState, number: u64, kind: MemberKind) -> [u32; 2] {
        let Member { name, address, tags, .. } = member(number);
        let node = id(number);
        let mut run = |command: &dyn Fn(_) -> Command| {
            let command = command(state.generation);
            assert!(matches!(apply(state, &command), Outcome::Applied { .. }), "{command}");
            StandbysNeeded::of(state, id(1)).acks
        };

        run(&|generation| {
            let (name, address, tags) = (name.clone(), address.clone(), tags.clone());
            Command::AddMember { generation, node, name, address, kind, tags }
        });
        let during = run(&|generation| Command::AddVoter { generation, node });
        [during, run(&|generation| Command::FinishJoin { generation, node })]
    }

    /// n1 has restored the data, and n2 and n3 are listed with it.
    fn restored() -> ClusterState {
        let awaited_standbys = [member(2).name, member(3).name].into();
        ClusterState { awaited_standbys, election: None, ..Scenario::new(1).state }
    }

    #[test]
    fn a_restored_cluster_of_three_needs_a_standby_before_one_has_joined() {
        let mut state = restored();
        assert_eq!(StandbysNeeded::of(&state, id(1)), StandbysNeeded { acks: 1, among: ids(&[]) });
        assert_eq!(join(&mut state, 2, MemberKind::Regular), [1, 1]);
        assert_eq!(join(&mut state, 3, MemberKind::Regular), [1, 1]);
        assert!(state.awaited_standbys.is_empty());

        let mut released = restored();
        released.settings.synchronous_standby_names.clear();
        assert_eq!(StandbysNeeded::of(&released, id(1)).acks, 0);
    }

    #[test]
    fn nobody_is_awaited_after_the_removal_of_a_voter() {
        let mut state = restored();
        state.awaited_standbys.insert(member(4).name);
        join(&mut state, 2, MemberKind::Regular);

        let removal = Command::RemoveMember { generation: state.generation, node: id(2) };
        apply(&mut state, &removal);
        let end = Command::DropMember { generation: state.generation, node: id(2) };
        apply(&mut state, &end);
        assert_eq!(StandbysNeeded::of(&state, id(1)).acks, 0);
    }

    #[test]
    fn a_listed_node_is_not_awaited_if_it_is_a_witness_or_another_one_takes_its_place() {
        assert_eq!(join(&mut restored(), 3, MemberKind::Witness), [0, 0]);

        let mut state = restored();
        join(&mut state, 2, MemberKind::Regular);
        assert_eq!(join(&mut state, 4, MemberKind::Witness), [0, 0]);
    }

    #[test]
    fn a_new_second_standby_counts_when_its_join_has_ended() {
        let with_witness = Scenario::new(3).member(3, |n3| n3.kind = MemberKind::Witness);
        let mut state = ClusterState { election: None, ..with_witness.state };
        assert_eq!(join(&mut state, 4, MemberKind::Regular), [0, 1]);
        assert_eq!(join(&mut state, 5, MemberKind::Regular), [1, 1]);
    }

    #[test]
    fn a_replacement_in_a_cluster_of_three_counts_at_once() {
        let mut state = ClusterState { election: None, ..Scenario::new(3).list(&[2], 1).state };
        let Member { address, tags, .. } = member(4);
        let command = Command::ReplaceMember { generation: state.generation, old: id(3), new: id(4), address, tags };
        apply(&mut state, &command);
        assert_eq!(StandbysNeeded::of(&state, id(1)), StandbysNeeded { acks: 1, among: ids(&[2, 4]) });
    }

    #[test]
    fn mode_required_needs_the_named_standbys() {
        let cluster = Scenario::new(5).names("ANY 2 (n2, n3)").mode(SyncMode::Required);
        assert_eq!(need(cluster), StandbysNeeded { acks: 2, among: ids(&[2, 3]) });
    }
}
