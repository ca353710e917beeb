//! Decides which of several empty nodes creates a new cluster, and when.
//!
//! All nodes of a new cluster start with the same list of initial members. The member with the smallest name creates
//! the cluster, and only once all members have answered and all of them are empty. A member that does not answer counts
//! as in use. So a node that lost its data directory cannot create a second cluster next to the existing one, whichever
//! members it reaches. Members that have joined later are not on the list, but they call the initial members, and one such call
//! also prevents a new cluster (INV-IDENTITY). If all members have lost their data, only their backups show that a cluster has
//! existed. A member that finds those objects, and the others wait with it, unless one of them restores.
//!
//! The creating node may crash halfway. Once its log contains the membership of the Raft group, it is no longer
//! pristine: it skips this step and continues as a Raft voter.
//!
//! This module does no IO. The node asks the other members with `Mesh.Identify` and carries out the decision.

use std::collections::BTreeMap;

use understudy_types::limits::MEMBERS_MAX;
use understudy_types::{NodeId, NodeName, SystemId, command_for};

/// The answer of a node to `Mesh.Identify`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdentifyAnswer {
    pub node_id: NodeId,
    pub name: NodeName,
    /// Zero if the node belongs to no cluster.
    pub system_id: SystemId,
    /// The node has neither data nor a Raft log.
    pub empty: bool,
    /// A cluster that expects one of its members at the address of this node; zero if none has called.
    pub called_by: SystemId,
    /// Its list of initial members, as written by [`format_initial_cluster`].
    pub initial_cluster: String,
    /// Size of its WAL segments, in bytes.
    pub segment_size: u64,
    /// It would create the cluster from a repository.
    pub restores: bool,
    /// Of its cluster; empty if it does not tell.
    pub members: Vec<NodeName>,
    /// Why its repository speaks against an empty cluster. The text continues a sentence that begins with its name.
    pub objection: Option<String>,
}

/// What a node with a list of initial members does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Ask the members again later. Another node creates the cluster, or something must change first.
    Wait { why: String },
    /// Create the cluster with these members and addresses.
    Initialize { members: BTreeMap<NodeId, String> },
    /// Stop: the settings of the nodes conflict, and waiting does not help.
    Refuse { why: String },
}

/// Formats the initial members as `name=address,name=address`, sorted by name.
pub fn format_initial_cluster(initial: &BTreeMap<NodeName, String>) -> String {
    let members: Vec<String> = initial.iter().map(|(name, address)| format!("{name}={address}")).collect();
    members.join(",")
}

/// Decides what the node `me` does. `answers` contains its own answer, and `None` for each member that did not answer.
pub fn decide(
    me: &NodeName,
    initial: &BTreeMap<NodeName, String>,
    answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>,
) -> Decision {
    if let Some(why) = find_conflict(me, initial, answers) {
        return Decision::Refuse { why };
    }
    if let Some(why) = find_member_in_use(me, initial, answers).or_else(|| find_called_member(answers)) {
        return Decision::Wait { why };
    }
    let mut members = BTreeMap::new();
    let mut unanswered = Vec::new();
    for (name, address) in initial {
        match answers.get(name) {
            Some(Some(answer)) => {
                members.insert(answer.node_id, address.clone());
            }
            Some(None) | None => unanswered.push(format!("{name} ({address})")),
        }
    }
    if !unanswered.is_empty() {
        let why = format!(
            "no answer from {}; the new cluster is created when every initial member answers",
            unanswered.join(", ")
        );
        return Decision::Wait { why };
    }
    // A node that cannot restore, such as a witness, must not create an empty cluster instead.
    let restoring = answers.values().flatten().find(|answer| answer.restores).map(|answer| &answer.name);
    let objecting = answers.values().flatten().find_map(|answer| Some((&answer.name, answer.objection.as_ref()?)));
    if let (None, Some((name, objection))) = (restoring, objecting) {
        return Decision::Wait { why: format!("no new cluster is created, because {name} {objection}") };
    }
    match restoring.or(initial.keys().next()) {
        Some(first) if first == me => Decision::Initialize { members },
        Some(first) => Decision::Wait { why: format!("{first} creates the new cluster") },
        None => Decision::Refuse { why: "the list of initial members is empty".to_owned() },
    }
}

/// Whether the answers prove that a cluster exists, which a node with `auto_join` then joins.
pub fn cluster_exists(answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>) -> bool {
    let none = SystemId::default();
    answers.values().flatten().any(|answer| answer.system_id != none || answer.called_by != none)
}

/// Finds a conflict between the settings of the members that answered.
fn find_conflict(
    me: &NodeName,
    initial: &BTreeMap<NodeName, String>,
    answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>,
) -> Option<String> {
    if initial.len() > MEMBERS_MAX {
        return Some(format!("there are {} initial members, the limit is {MEMBERS_MAX}", initial.len()));
    }
    let Some(own) = answers.get(me).and_then(Option::as_ref).filter(|_| initial.contains_key(me)) else {
        return Some(format!(
            "the list of initial members {} has no {me} with the address of this node; correct the name, the address or the list, \
             unless its host name does not resolve yet",
            format_initial_cluster(initial)
        ));
    };
    let mut names: BTreeMap<NodeId, &NodeName> = BTreeMap::new();
    for (name, address) in initial {
        let Some(Some(answer)) = answers.get(name) else { continue };
        if answer.name != *name {
            return Some(format!("the node at {address} is {}, not {name}; correct the addresses", answer.name));
        }
        if let Some(other) = names.insert(answer.node_id, name) {
            return Some(format!("{other} and {name} are the same node {}; correct the addresses", answer.node_id));
        }
        // A member in use may have been started with other settings than a new one.
        if !answer.empty {
            continue;
        }
        if !answer.initial_cluster.eq_ignore_ascii_case(&own.initial_cluster) {
            return Some(format!(
                "{name} was started with the initial members {}, {me} with {}; start both with the same list",
                answer.initial_cluster, own.initial_cluster
            ));
        }
        if answer.segment_size != own.segment_size {
            return Some(format!(
                "{name} has WAL segments of {} bytes, {me} of {}; start both with the same size",
                answer.segment_size, own.segment_size
            ));
        }
    }
    None
}

/// Finds a member that is not empty, and explains why this prevents a new cluster.
fn find_member_in_use(
    me: &NodeName,
    initial: &BTreeMap<NodeName, String>,
    answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>,
) -> Option<String> {
    let used = initial.keys().filter_map(|name| answers.get(name).and_then(Option::as_ref)).find(|a| !a.empty)?;
    let name = &used.name;
    let cluster = used.system_id;
    if cluster == SystemId::default() {
        return Some(format!(
            "no new cluster is created, because {name} is not empty; if {name} is creating one with this node, just wait; \
             otherwise remove it from the list, or give it a new data directory and keep its old one"
        ));
    }

    let add = command_for(cluster, format!("members add {}", initial.get(me).map_or("ADDRESS", String::as_str)));
    let replace = format!(
        "if this node was a member and lost its data directory, restore the directory, or run: {} (with --peer-address, \
         if its address is a new one)",
        command_for(cluster, format!("members replace {me}"))
    );
    let advice = if used.members.is_empty() {
        format!("{replace}; if that cluster was restored or recovered without this node, run instead: {add}")
    } else if used.members.contains(me) {
        replace
    } else {
        format!("that cluster has no member {me}, as after a restore; to add this node, run: {add}")
    };
    Some(format!(
        "no new cluster is created, because {name} belongs to cluster {cluster}; {advice}; this node then joins automatically"
    ))
}

/// Finds a member that an existing cluster has called, and explains why this prevents a new one.
fn find_called_member(answers: &BTreeMap<NodeName, Option<IdentifyAnswer>>) -> Option<String> {
    let IdentifyAnswer { name, called_by, .. } =
        answers.values().flatten().find(|answer| answer.called_by != SystemId::default())?;
    Some(format!(
        "no new cluster is created, because cluster {called_by} has a member at the address of {name}; if {name} lost its data \
         directory, restore the directory, or run: {} --endpoints (any other node); for a new \
         cluster, stop the servers of the old one, and restart {name}",
        command_for(called_by, format!("members replace {name}"))
    ))
}

#[cfg(test)]
mod tests;
