//! What becomes of a node that asks to join without an operator (INV-SELF-REPLACE).
//!
//! | the name of the node | an empty node | a node with the data of a former member |
//! |---|---|---|
//! | was never used | is added | |
//! | was removed | waits | waits |
//! | was removed and admitted again | is added | sets its data aside, and asks as an empty node |
//! | belongs to a member | replaces the member, or waits | waits |
//!
//! A replacement excludes the old node permanently, although its disk may only be unmounted or cut off. So the cluster must not
//! need that disk: the other members must be able to elect a primary that has every acknowledged commit. The observations behind
//! this may be outdated. Safety therefore rests on the command, which Raft rejects for the primary, for a node on the sync list,
//! and during another change of the voters.

use understudy_types::{NodeId, NodeName, SystemId, command_for};

use crate::failover::election::{BlockedElection, rehearse};
use crate::health::assess::Assessment;
use crate::state::command::{Command, Outcome, Rejection, apply};
use crate::state::{ClusterState, MemberKind, Tags};

/// An empty node, as it has answered at its address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applicant {
    pub node: NodeId,
    pub name: NodeName,
    pub address: String,
    pub kind: MemberKind,
    pub tags: Tags,
    pub mode: JoinMode,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinMode {
    /// An operator adds the node, or has started it with `join` alone. It may have a removed name.
    Manual,
    /// The setting `auto_join`.
    AutoJoin,
    /// The settings `auto_join` and `auto_replace`.
    AutoReplace,
}

/// Why a node cannot join now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("{name} was removed from the cluster; to let it join again, run: {}", command_for(.cluster, format_args!("members admit {}", .name)))]
    Removed { name: NodeName, cluster: SystemId },
    #[error(
        "another node is the member {name} now; start this server with the data directory of that node, or stop it"
    )]
    Superseded { name: NodeName },
    #[error("{name} is not replaced, because it is {kind}; start the new node {}", .kind.flags())]
    OtherKind { name: NodeName, kind: MemberKind },
    #[error("{name} is not replaced while its old process answers; if that lasts, stop one of the two servers")]
    StillAnswers { name: NodeName },
    #[error(
        "{name} is not replaced, because the others could not elect a primary without it; start them, or bring back its \
         data directory ({blocked})"
    )]
    Needed { name: NodeName, blocked: BlockedElection },
    #[error("{name} is not replaced until the primary has taken it off the sync list")]
    Listed { name: NodeName, node: NodeId },
    #[error(transparent)]
    Rejected(Rejection),
}

/// The command that makes `applicant` a member. It fits `state`, because a node asks again and again, and every proposal stays in
/// the Raft log.
pub fn plan(state: &ClusterState, nodes: &Assessment, applicant: &Applicant) -> Result<Command, Obstacle> {
    let Applicant { node, name, address, kind, tags, mode } = applicant.clone();
    if mode != JoinMode::Manual && state.is_removed_name(&name) {
        return Err(Obstacle::Removed { name, cluster: state.system_id });
    }

    let generation = state.generation;
    let predecessor = state.members.iter().find(|(_, member)| member.name == name && member.address == address);
    let command = match predecessor {
        Some((old, member)) if mode == JoinMode::AutoReplace => {
            // Whether a member with data votes is up to the cluster's record.
            if member.kind.has_data() != kind.has_data() {
                return Err(Obstacle::OtherKind { name, kind: member.kind });
            }
            check_dispensable(state, nodes, *old, name)?;
            Command::ReplaceMember { generation, old: *old, new: node, address, tags }
        }
        Some(_) | None => Command::AddMember { generation, node, name, address, kind, tags },
    };

    match apply(&mut state.clone(), &command) {
        Outcome::Applied { .. } => Ok(command),
        Outcome::Rejected { reason } => Err(Obstacle::Rejected(reason)),
    }
}

fn check_dispensable(state: &ClusterState, nodes: &Assessment, old: NodeId, name: NodeName) -> Result<(), Obstacle> {
    // A replacement would cancel the removal, which only an operator may do.
    if let Some(leaving) = state.leaving
        && !state.is_non_voter(old)
    {
        return Err(Obstacle::Rejected(Rejection::leaving(state, leaving)));
    }
    if nodes.all_running().any(|(listener, _)| nodes.hears(listener, old)) {
        return Err(Obstacle::StillAnswers { name });
    }
    if let Err(blocked) = rehearse(state, &nodes.reports(), None, false, None, nodes) {
        return Err(Obstacle::Needed { name, blocked });
    }
    if state.sync.members.contains(&old) {
        return Err(Obstacle::Listed { name, node: old });
    }
    Ok(())
}

/// Whether a former member with this name may set its data aside, in order to join as a new node.
pub fn check_return(state: &ClusterState, name: &NodeName) -> Result<(), Obstacle> {
    if state.member_named(name).is_some() {
        Err(Obstacle::Superseded { name: name.clone() })
    } else if state.is_removed_name(name) {
        Err(Obstacle::Removed { name: name.clone(), cluster: state.system_id })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
