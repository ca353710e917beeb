//! What an election would decide if it began now.

use std::fmt;

use understudy_types::{Lsn, NodeId, command_for};

use super::blocked::BlockedElection;
use super::rank::{NotWinner, Ranking};
use super::{Decision, Patience, Reports, decide, primary_end};
use crate::health::assess::{Assessment, Handicap, Health};
use crate::health::observation::{NodeReport, Seal};
use crate::state::{ClusterState, Election};

/// Decides as if an election had begun and every node of `reports` that can seal had sealed. The other arguments are those of [`decide()`]
/// and of the election. Without the primary among the reports, WAL that no candidate can fetch is given up in the end.
pub fn rehearse(
    state: &ClusterState,
    reports: &Reports<'_>,
    preferred: Option<NodeId>,
    loss_accepted: bool,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
) -> Result<Decision, BlockedElection> {
    let mut state = state.clone();
    let timeline = state.timeline().next();
    state.election = Some(Election { timeline, reason: String::new(), preferred, loss_accepted, rewind: None });
    let sealed = |(node, report): (&NodeId, &&NodeReport)| {
        let mut report = NodeReport::clone(report);
        let can_seal = nodes.of(*node).is_some_and(|health| health.gravest(|effects| effects.no_seal).is_none());
        report.seal = Some(Seal { timeline, complete: can_seal });
        (report.wal.flush_lsn, report.lease_left_ms) = (report.wal.end.lsn, 0);
        (*node, report)
    };
    let sealed: Vec<(NodeId, NodeReport)> = reports.iter().map(sealed).collect();
    let has_primary = state.primary().is_some_and(|primary| reports.contains_key(&primary.node));
    let patience = if has_primary { Patience::Early } else { Patience::ForFetch };
    decide(&state, &sealed.iter().map(|(node, report)| (*node, report)).collect(), primary_end, nodes, patience)
}

/// Why no other node can take over from the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoSuccessor {
    Blocked(BlockedElection),
    /// Without the primary, too few voters could record and carry out an election.
    TooFewVoters {
        /// The other voters that do not run or cannot vote, by name, with the handicap if they run.
        missing: Vec<(String, Option<Handicap>)>,
    },
    /// The requested node would not win the election.
    Rejected {
        name: String,
        why: NotWinner,
    },
}

impl fmt::Display for NoSuccessor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blocked(blocked) => blocked.fmt(f),
            Self::TooFewVoters { missing } => {
                let advice = missing.iter().map(|(name, handicap)| match handicap {
                    Some(handicap) => format!("repair {name} ({})", handicap.summary()),
                    None => format!("start {name}"),
                });
                let advice =
                    if missing.is_empty() { "add a node".to_owned() } else { advice.collect::<Vec<_>>().join(", ") };
                write!(f, "too few voters would be left: {advice}")
            }
            Self::Rejected { name, why } => write!(f, "{name} cannot take over now: {why}"),
        }
    }
}

/// The node that can take over from the primary now: the requested one, or else the best one.
pub fn successor(
    state: &ClusterState,
    reports: &Reports<'_>,
    requested: Option<NodeId>,
    loss_accepted: bool,
    nodes: &Assessment,
) -> Result<Ranking, NoSuccessor> {
    // Others may fetch the WAL of the primary, but it does not win, just like a node with priority 0.
    let mut state = state.clone();
    let primary = state.primary().map(|primary| primary.node).filter(|primary| requested != Some(*primary));
    if let Some(member) = primary.and_then(|primary| state.members.get_mut(&primary)) {
        member.tags.failover_priority = 0;
    }

    let ranking = match rehearse(&state, reports, requested, loss_accepted, None, nodes) {
        Ok(decision) => decision.into_ranking(),
        Err(mut blocked) => {
            if let Some(primary) = primary {
                blocked.set_reason(&state.name_of(primary), NotWinner::HandsOver);
            }
            return Err(NoSuccessor::Blocked(blocked));
        }
    };
    match ranking.rejected.iter().find(|(node, _)| Some(*node) == requested) {
        Some((node, why)) => Err(NoSuccessor::Rejected { name: state.name_of(*node), why: why.clone() }),
        None => Ok(ranking),
    }
}

/// Fails if an election for `next` would keep the primary, which [`successor`] does not count as a candidate.
pub fn check_outranks_primary(state: &ClusterState, next: NodeId, nodes: &Assessment) -> Result<(), NoSuccessor> {
    let decision = rehearse(state, &nodes.reports(), Some(next), false, None, nodes).map_err(NoSuccessor::Blocked)?;
    match decision.into_ranking().rejected.into_iter().find(|(node, _)| *node == next) {
        Some((_, why)) => Err(NoSuccessor::Rejected { name: state.name_of(next), why }),
        None => Ok(()),
    }
}

/// What an operator can do if an election lacks only data. It names a forced failover only if that would be accepted.
pub fn last_resort(state: &ClusterState, nodes: &Assessment) -> String {
    let best_data = match (state.primary(), state.spares()) {
        // The only voter with data would end the election itself, if it still had all its commits.
        (Some(primary), Some(spares)) if !state.has_other_copy(primary.node) => format!("the spare {spares}"),
        (Some(primary), _) => format!("{}, or else on a standby", state.name_of(primary.node)),
        (None, _) => "a standby".to_owned(),
    };
    let recover = format!("stop all nodes, and run understudy recover --replace on {best_data}");
    if successor(state, &nodes.reports(), None, true, nodes).is_err() {
        return format!("if no member can return or be repaired, {recover}, or use understudy restore --replace");
    }

    let failover = command_for(state.system_id, "failover --allow-data-loss");
    if nodes.has_unusable_wal() {
        format!("if no member can return or be repaired, {recover}, or give up the last commits with {failover}")
    } else {
        format!(
            "start the missing nodes if you can, and read their logs; to go on without its last commits: {failover}"
        )
    }
}

/// The node that would take over if the primary failed now. `why` and the number of nodes that may fail promise only this.
pub fn after_failure(state: &ClusterState, nodes: &Assessment) -> Result<Ranking, NoSuccessor> {
    let primary = state.primary().map(|primary| primary.node);
    let left = state.count_voters(|voter| Some(voter) != primary && nodes.of(voter).is_some_and(Health::votes));
    if !left.is_majority() {
        let missing = left.missing.into_iter().filter(|voter| Some(*voter) != primary);
        let handicap = |node| nodes.running(node)?.gravest(|effects| effects.prevents_voting());
        let missing = missing.map(|node| (state.name_of(node), handicap(node))).collect();
        return Err(NoSuccessor::TooFewVoters { missing });
    }
    let mut reports = nodes.reports();
    reports.retain(|node, _| Some(*node) != primary);
    // Standbys always lag a little behind a primary that runs, and its report is not of the same moment as theirs.
    let end = primary_end(state, nodes).filter(|_| primary.is_none_or(|primary| !nodes.runs(primary)));
    rehearse(state, &reports, None, false, end, nodes).map(Decision::into_ranking).map_err(NoSuccessor::Blocked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failover::election::fixture::{Scenario, id};
    use crate::state::MemberKind;

    #[test]
    fn a_standby_with_a_handicap_outranks_only_a_primary_that_stops() {
        let heartbeats =
            |cluster: &Scenario| check_outranks_primary(&cluster.state, id(2), &cluster.assessment()).is_ok();
        let cluster = Scenario::new(2).sealed(1, 500).sealed(2, 500);
        assert!(heartbeats(&cluster));

        let cluster = cluster.report(2, |n2| n2.health.unreadable = Some("a block".to_owned()));
        assert!(!heartbeats(&cluster));
        assert!(heartbeats(&cluster.report(1, |n1| n1.is_stopping = true)));
    }

    #[test]
    fn a_forced_failover_is_named_only_if_a_node_would_win_it() {
        let named = |cluster: &Scenario| {
            let advice = last_resort(&cluster.state, &cluster.assessment());
            ["--allow-data-loss", "recover"].map(|command| advice.contains(command))
        };
        let cluster =
            Scenario::new(3).list(&[], 0).member(3, |n3| n3.kind = MemberKind::Witness).sealed(2, 100).sealed(3, 0);
        assert_eq!(named(&cluster), [true, false]);

        let cluster = cluster.sealed(1, 0).report(1, |n1| n1.health.stays_out = Some("no WAL".to_owned()));
        assert_eq!(named(&cluster), [true, true]);
        assert_eq!(named(&cluster.clone().report(2, |n2| n2.health.damaged = true)), [false, true]);
        assert_eq!(named(&cluster.member(2, |n2| n2.tags.failover_priority = 0)), [false, true]);
    }

    #[test]
    fn a_refusal_does_not_invent_a_priority_for_the_primary() {
        let cluster = Scenario::new(3).list(&[], 0).member(3, |n3| n3.kind = MemberKind::Witness);
        let cluster = cluster.sealed(1, 100).sealed(3, 0);
        let refusal = successor(&cluster.state, &cluster.reports(), None, false, &cluster.assessment()).unwrap_err();
        assert!(
            refusal.to_string().ends_with("n1 (the present primary), n2 (takes no part), n3 (a witness)"),
            "{refusal}"
        );
    }
}
