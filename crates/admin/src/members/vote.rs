//! A running member gains or loses its vote.

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_member::node::NodeHandles;
use understudy_rules::access::Caller;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::Command;
use understudy_types::WatchExt;
use understudy_types::text::shown;

use super::{RETRY_TIMEOUT, check_answers, check_majority_without, propose, wait_for_other_removal, wait_for_voters};
use crate::permit::Permit;
use crate::{Admin, parse_name};

const ASKED: &str = "the change of a vote";

impl Admin {
    pub async fn set_vote(
        &self,
        caller: &Caller,
        request: v1::SetVoteRequest,
    ) -> Result<v1::SetVoteResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, ASKED).await?;
        let details = format!("{} {}", shown(&request.name), if request.votes { "yes" } else { "no" });
        permit.audited(details, set_vote(&self.node, &permit, request).await)
    }
}

async fn set_vote(
    node: &NodeHandles,
    permit: &Permit,
    request: v1::SetVoteRequest,
) -> Result<v1::SetVoteResponse, RpcError> {
    let name = parse_name(&request.name)?;
    let votes = request.votes;
    let member = node.view.get().member_named(&name)?;
    wait_for_other_removal(node, Some(member)).await;
    if votes && node.view.with(|view| view.cluster.is_non_voter(member) && view.health.runs(member)) {
        check_answers(node, member, ASKED).await?;
    }

    let until = Instant::now() + RETRY_TIMEOUT;
    let begun = loop {
        let view = node.view.get();
        permit.check(&view.cluster)?;
        match (view.cluster.is_non_voter(member), votes) {
            (true, true) if !view.health.runs(member) => {
                return Err(RpcError::refused(ASKED, &format!("{name} {}", view.absence_of(member))));
            }
            (false, false) => check_majority_without(&view, member, ASKED)?,
            _ => {}
        }
        let command = Command::SetVote { generation: view.cluster.generation, node: member, votes };
        if let Some(generation) = propose(node, ASKED, command, until).await? {
            break generation;
        }
    };

    let has_ended = |cluster: &ClusterState| ![cluster.joining, cluster.leaving].contains(&Some(member));
    let Some(view) = wait_for_voters(node, begun, has_ended).await else {
        let why = format!("the vote of {name} is changing, but this has not ended yet; see understudy status");
        return Err(RpcError::internal(why));
    };
    if view.cluster.members.get(&member).is_none_or(|member| member.voter != votes) {
        return Err(RpcError::refused(ASKED, "another change of the members has cancelled it"));
    }
    Ok(v1::SetVoteResponse { voters: view.cluster.present_voters().len().try_into().unwrap_or(u32::MAX) })
}
