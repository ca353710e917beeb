//! Copies the tags of this server into the cluster state.
//!
//! The tags are server settings, but elections, the sync list and clients read them from the cluster state. If they
//! differ, the member proposes its own tags ([`Command::Retag`]). A member with `no_sync` that is still on the sync
//! list waits until the primary has removed it, because the member's heartbeats ask for that. The task runs until the server
//! stops, because the cluster state that a starting node knows may be outdated.

use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use understudy_raft::Control;
use understudy_rules::state::command::{Command, Outcome};
use understudy_rules::state::{ClusterState, Member, Tags};
use understudy_types::{NodeId, WatchReceiverExt};

/// The pause between two proposals for the same cluster state. A proposal fails if the state has changed or Raft has no leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the command that writes `tags` to the cluster state. `None` if they are already there, or if the command
/// would be rejected now.
fn plan(tags: &Tags, me: NodeId, state: &ClusterState) -> Option<Command> {
    let member = state.members.get(&me)?;
    let is_listed = tags.no_sync && state.sync.members.contains(&me);
    if member.tags == *tags || is_listed || prevents_promotion(tags, me, state) {
        return None;
    }
    Some(Command::Retag { generation: state.generation, node: me, tags: tags.clone() })
}

/// Whether no member could be promoted with these tags. The command would always be rejected.
fn prevents_promotion(tags: &Tags, me: NodeId, state: &ClusterState) -> bool {
    let is_eligible = |node: NodeId, member: &Member| {
        let tags = if node == me { tags } else { &member.tags };
        Member { tags: tags.clone(), ..member.clone() }.is_eligible() && state.leaving != Some(node)
    };
    !state.members.iter().any(|(node, member)| is_eligible(*node, member))
}

/// Writes the tags to the cluster state whenever they differ there, until `stop` is cancelled.
pub async fn keep(control: Control, me: NodeId, mut wanted: watch::Receiver<Tags>, stop: CancellationToken) {
    let mut states = control.state();
    let mut is_warned = false;
    loop {
        let (state, tags) = (states.get_and_update(), wanted.get_and_update());
        let prevents_promotion = prevents_promotion(&tags, me, &state.state);
        if prevents_promotion && !is_warned {
            tracing::warn!(
                failover_priority = tags.failover_priority,
                apply_delay_ms = tags.apply_delay_ms,
                "the tags of this node are not applied, because no member could be promoted with them"
            );
        }
        is_warned = prevents_promotion;
        let Some(command) = plan(&tags, me, &state.state) else {
            tokio::select! {
                () = stop.cancelled() => return,
                changed = states.changed() => if changed.is_err() { return } else { continue },
                Ok(()) = wanted.changed() => continue,
            }
        };
        match control.propose(command).await {
            Ok(Outcome::Applied { .. }) => tracing::debug!(?tags, "the cluster has applied the tags of this node"),
            Ok(Outcome::Rejected { reason }) => {
                tracing::debug!(%reason, "cannot apply the tags of this node yet; trying again")
            }
            Err(error) => tracing::debug!(%error, "cannot apply the tags of this node yet; trying again"),
        }
        // The members of a new cluster all propose at once, and only one of them wins each generation.
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(_) = states.wait_for(|now| now.state.generation != state.state.generation) => {}
            () = tokio::time::sleep(RETRY_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{Member, MemberKind};

    use super::*;

    const ME: NodeId = NodeId::new(1);

    fn state() -> ClusterState {
        let member = |name: &str| Member {
            name: name.parse().expect("a name"),
            address: format!("{name}:7400"),
            voter: true,
            kind: MemberKind::Regular,
            tags: Tags { failover_priority: 1, client_address: "c:1".to_owned(), ..Tags::default() },
        };
        let members = [(ME, member("a")), (NodeId::new(2), member("b"))].into();
        ClusterState { members, ..ClusterState::default() }
    }

    fn planned(tags: (u32, bool), state: &ClusterState) -> Option<(u32, bool)> {
        let tags =
            Tags { failover_priority: tags.0, no_sync: tags.1, client_address: "c:1".to_owned(), ..Tags::default() };
        let planned = plan(&tags, ME, state)?;
        let Command::Retag { node, tags, .. } = planned else { panic!("planned {planned:?}") };
        assert_eq!(node, ME);
        Some((tags.failover_priority, tags.no_sync))
    }

    #[test]
    fn another_address_for_clients_is_proposed() {
        let mut tags = state().members[&ME].tags.clone();
        assert_eq!(plan(&tags, ME, &state()), None);
        tags.client_address = "c:2".to_owned();
        assert!(plan(&tags, ME, &state()).is_some());
    }

    #[test]
    fn all_tags_are_proposed() {
        let state = state();
        let tags = Tags {
            site: "east".to_owned(),
            upstream: "b".parse().ok(),
            apply_delay_ms: 1,
            etcd_url: "http://a:2379".to_owned(),
            ..state.members[&ME].tags.clone()
        };
        let Some(Command::Retag { tags: proposed, .. }) = plan(&tags, ME, &state) else { panic!("not proposed") };
        assert_eq!(proposed, tags);
    }

    #[test]
    fn different_tags_are_proposed_when_the_command_can_succeed() {
        let mut state = state();
        assert_eq!(planned((1, false), &state), None);
        assert_eq!(planned((0, false), &state), Some((0, false)));
        state.sync.members.insert(ME);
        assert_eq!(planned((1, true), &state), None, "the primary first removes the node from the sync list");
        assert_eq!(planned((5, false), &state), Some((5, false)));
        state.sync.members.clear();
        assert_eq!(planned((1, true), &state), Some((1, true)));
        let election = understudy_rules::state::Election {
            timeline: state.timeline().next(),
            reason: String::new(),
            preferred: None,
            loss_accepted: false,
            rewind: None,
        };
        state.election = Some(election);
        assert_eq!(planned((1, true), &state), Some((1, true)), "the election may need them");
        assert_eq!(planned((1, true), &ClusterState::default()), None, "the node is not a member");
    }
}
