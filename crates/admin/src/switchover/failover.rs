//! A failover that an operator asks for.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, Need};
use understudy_rules::failover::election::{NoSuccessor, last_resort};
use understudy_rules::state::command::{Command, Outcome};
use understudy_types::{NodeName, TimelineId, WatchExt};

use super::outcome::{ElectionResult, Goal, audit, election_max, wait_for_primary};
use super::{
    LOST_FOR_GOOD, check_other_member, check_timeline, missing_majority, next_primary, optional_timeline,
    requested_text,
};
use crate::permit::Permit;
use crate::{Admin, optional_name};

const FAILOVER: &str = "a failover";
/// The pause after a refused command.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

impl Admin {
    pub async fn failover(
        &self,
        caller: &Caller,
        request: v1::FailoverRequest,
    ) -> Result<v1::FailoverResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, FAILOVER, Need::Admin)?;
        let (from, to) = (optional_timeline(request.from_timeline), optional_name(&request.to)?);
        let details = format!("{}, allow_data_loss {}", requested_text(to.as_ref()), request.allow_data_loss);
        let outcome = fail_over(&self.node, &permit, from, to, request.allow_data_loss).await;
        audit(&permit, &details, outcome.as_ref());

        let ElectionResult { to, timeline, missed } = outcome?;
        Ok(v1::FailoverResponse {
            to: self.node.view.get().cluster.name_of(to),
            timeline: timeline.get(),
            missed_reason: missed.unwrap_or_default(),
        })
    }
}

/// Promotes `to`, or else the best node, without the help of the present primary. With `from`, it is refused on any other
/// timeline.
pub(crate) async fn fail_over(
    node: &NodeHandles,
    permit: &Permit,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    accepts_loss: bool,
) -> Result<ElectionResult, RpcError> {
    let view = node.view.get();
    check_timeline(&view, FAILOVER, from)?;
    if let Some(why) = view.not_open().filter(|_| view.is_member && view.data_fault().is_none()) {
        // Another member may be able to do it.
        return Err(RpcError::not_ready(FAILOVER, &why));
    }
    if view.cluster.primary().is_none() {
        return Err(RpcError::refused(FAILOVER, &view.no_primary_reason()));
    }
    let requested = to.map(|name| view.member_named(&name)).transpose()?;
    check_other_member(&view, FAILOVER)?;
    let replaced = view.open_primary().filter(|primary| view.health.runs(*primary));
    if let Some(primary) = replaced.filter(|primary| requested == Some(*primary)) {
        let name = view.cluster.name_of(primary);
        return Err(RpcError::invalid_argument(format!("{name} is the primary already; choose another node")));
    }
    if let Some(why) = missing_majority(&view) {
        // The others may be a majority without this node.
        return Err(RpcError::not_ready(FAILOVER, &format!("{why}; {LOST_FOR_GOOD}")));
    }
    let from = view.cluster.timeline();
    let (next, loss_accepted) = match next_primary(&view, requested, false) {
        Ok(next) => (next.winner, false),
        Err(NoSuccessor::Blocked(blocked)) if blocked.safe_override => match next_primary(&view, requested, true) {
            Ok(next) if accepts_loss => (next.winner, true),
            Ok(_) => return Err(needs_consent(&format!("{blocked}; {}", possible_loss(&view)))),
            Err(why) if requested.is_some() => return Err(RpcError::refused(FAILOVER, &why.to_string())),
            Err(why) => {
                return Err(RpcError::refused(
                    FAILOVER,
                    &format!("no node can take over; {}; {why}", last_resort(&view.cluster, &view.health)),
                ));
            }
        },
        Err(refused) => return Err(RpcError::refused(FAILOVER, &refused.to_string())),
    };
    let why = "failover requested by an operator";
    tracing::warn!(to = view.cluster.name_of(next), loss_accepted, why, "a failover begins");
    let until = Instant::now() + election_max(&view);
    let preferred = Some(next);
    loop {
        let state = node.control.state().get().state.clone();
        if state.timeline() > from {
            break;
        }
        let (generation, timeline) = (state.generation, from.next().max(state.newest_timeline()));
        let command = match &state.election {
            None => Command::BeginElection { generation, timeline, reason: why.to_owned(), preferred },
            Some(election) if election.preferred == preferred && election.loss_accepted == loss_accepted => break,
            Some(_) => Command::SteerElection { generation, timeline, preferred, loss_accepted },
        };
        permit.check(&state)?;
        let refused = match node.control.propose(command).await {
            Ok(Outcome::Applied { .. }) => continue,
            Ok(Outcome::Rejected { reason }) => reason.to_string(),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= until {
            return Err(RpcError::refused(FAILOVER, &refused));
        }
        sleep(RETRY_INTERVAL).await;
    }
    wait_for_primary(node, Goal { from, preferred: next, is_named: requested.is_some(), replaced }).await
}

fn needs_consent(loss: &str) -> RpcError {
    let advice = "to go on without them and lose their commits permanently, add --allow-data-loss";
    RpcError::data_loss(FAILOVER, loss, advice)
}

/// What is known of the commits that a failover without the missing nodes loses.
fn possible_loss(view: &NodeView) -> String {
    let counted = view.health.all_running().filter(|(node, health)| view.cluster.counts_wal_of(*node, &health.report));
    let reached = counted.map(|(_, health)| health.report.wal.end.lsn).max().unwrap_or_default();
    let last = view.cluster.primary().and_then(|last| Some((last.node, view.nodes.get(&last.node)?)));
    let Some((primary, seen)) = last.filter(|(_, seen)| seen.report.wal.end.lsn.is_valid()) else {
        return format!("what the missing nodes have is unknown, and the nodes that are left have WAL up to {reached}");
    };
    format!(
        "{} was last heard {} s ago with WAL up to {}, and the nodes that are left have WAL up to {reached}",
        view.cluster.name_of(primary),
        seen.heard_ms_ago / 1_000,
        seen.report.wal.end.lsn,
    )
}
