//! What operators do with the role of the primary.
//!
//! **Switchover:** a healthy primary hands its role over to another node.
//!
//! ```text
//! primary     queues new commits, and waits until the others are acknowledged and on the next primary
//!             proposes an election that prefers this node
//! all nodes   seal: the election ends at once, because nobody lacks anything
//! primary     answers the queued commits, which were not written: there is another primary now
//! ```
//!
//! All that keeps the data safe belongs to the election. If the next primary fails meanwhile, the old one wins.
//!
//! **Failover:** an election without the help of the primary. Any node can propose it. If the nodes that are left may lack
//! acknowledged commits, it needs the consent of an operator, which the timeline history then shows.

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_raft::ProposeError;
use understudy_rules::assess::Liveness;
use understudy_rules::command::{Command, Outcome};
use understudy_rules::election::{NoSuccessor, Ranking, successor};
use understudy_rules::observation::StreamState;
use understudy_rules::state::majority;
use understudy_types::{Lsn, NodeId, NodeName, TimelineId, WatchExt};

use crate::node::NodeHandles;
use crate::view::{NodeSeen, NodeView};

const ASKED: &str = "a switchover";
const FAILOVER: &str = "a failover";
/// How far the next primary may be behind when commits are paused, in bytes.
const LAG_MAX: u64 = 1 << 20;
/// How long the primary waits for that, while commits go on.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);
/// How long commits are paused before the election begins.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const ELECTION_MAX: Duration = Duration::from_secs(30);
/// A node that has just started hears the others within this time.
const MAJORITY_WAIT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(1);
/// The pause after a refused command of a failover.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SwitchedOver {
    pub from: NodeId,
    /// The same node if the next primary failed meanwhile.
    pub to: NodeId,
    pub timeline: TimelineId,
    /// How long no commit was accepted.
    pub paused: Duration,
}

/// Hands the role of this node over to `to`, or else to the best node. `why` is shown in the timeline history. Continues if
/// the caller stops waiting. With `from`, it is refused on any other timeline.
pub async fn switch_over(
    node: Arc<NodeHandles>,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    why: String,
) -> Result<SwitchedOver, RpcError> {
    let task = tokio::spawn(async move {
        let Ok(_one_at_a_time) = node.switching_over.try_lock() else {
            return Err(RpcError::refused(ASKED, "another one is in progress"));
        };
        run(&node, from, to, why).await
    });
    task.await.map_err(|error| RpcError::internal(format!("the switchover was interrupted: {error}")))?
}

async fn run(
    node: &NodeHandles,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    why: String,
) -> Result<SwitchedOver, RpcError> {
    let view = node.view.get();
    check_timeline(&view, ASKED, from)?;
    let Some((engine, from)) = view.engine.clone().zip(view.primary_of) else { return Err(view.refusal(ASKED)) };
    let requested = to.map(|name| view.member_named(&name)).transpose()?;
    if requested == Some(view.me) {
        let name = view.cluster.name_of(view.me);
        return Err(RpcError::invalid_argument(format!("{name} is the primary already; choose another node")));
    }
    check_other_member(&view, ASKED)?;
    let next = next_primary(&view, requested, false).map_err(|why| RpcError::refused(ASKED, &why.to_string()))?;
    let to = next.winner;
    let name = view.cluster.name_of(to);
    tracing::info!(to = %name, why, "a switchover begins");

    let acked = || {
        if let Some(report) = node.view.get().relayed_report(to) {
            // Its acknowledgements go to its relay, so only its beats tell how far it is.
            return (report.stream_state == StreamState::Streaming).then_some(report.wal.apply_lsn);
        }
        let standbys = node.upstream.sync().map(|sync| sync.status().standbys).unwrap_or_default();
        let standby = standbys.get(&to).filter(|standby| standby.connection == Some(StreamState::Streaming))?;
        Some(standby.ack.apply)
    };
    let lag = || engine.wal().end().lsn.saturating_since(acked().unwrap_or(Lsn::INVALID));
    // A node that has just failed would interrupt writes for as long as an ordinary failover, so it must report again.
    let last = view.nodes.get(&to).map(|seen| Arc::clone(&seen.report));
    let is_heard = |seen: &NodeSeen| last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &seen.report));
    let end_at_request = engine.wal().end().lsn;
    let obstacle = || {
        let view = node.view.get();
        match acked() {
            _ if !view.nodes.get(&to).is_some_and(is_heard) => Some(format!("{name} does not answer")),
            None => Some(format!("{name} does not stream")),
            // Under load, the position in a beat always seems far behind.
            Some(acked) if lag() > LAG_MAX && (view.relayed_report(to).is_none() || acked < end_at_request) => {
                Some(format!("{name} is {} bytes behind", lag()))
            }
            Some(_) if !view.leadership.leader.is_some_and(|leader| view.health.runs(leader)) => {
                Some("the nodes have no raft leader now".to_owned())
            }
            Some(_) => None,
        }
    };
    let has_ended = || node.view.get().health.of(to).is_none_or(|health| health.liveness == Liveness::Ended);
    let is_replaced = || node.view.get().cluster.timeline() != from;
    wait_until(CATCH_UP_MAX, || obstacle().is_none() || has_ended() || is_replaced()).await;
    check_timeline(&node.view.get(), ASKED, Some(from))?;
    if let Some(obstacle) = obstacle() {
        return Err(RpcError::refused(ASKED, &obstacle));
    }
    let paused_at = Instant::now();
    let Some(pause) = engine.pause_commits() else { return Err(node.view.get().refusal(ASKED)) };
    if !wait_until(PAUSE_MAX, || pause.is_drained() && lag() == 0).await {
        let why = format!("{name} does not confirm the last commits, or others wait for standbys");
        return Err(RpcError::refused(ASKED, &why));
    }
    begin_election(node, from, to, why).await?;
    let (to, timeline) = wait_for_primary(node, from).await?;
    drop(pause);
    let done = SwitchedOver { from: view.me, to, timeline, paused: paused_at.elapsed() };
    tracing::info!(%timeline, to = %view.cluster.name_of(to), paused = ?done.paused, "switched over");
    Ok(done)
}

/// Refuses a request that was meant for the primary of another timeline.
fn check_timeline(view: &NodeView, what: &str, meant: Option<TimelineId>) -> Result<(), RpcError> {
    let (Some(meant), Some(last)) = (meant, view.cluster.primary()) else { return Ok(()) };
    let (name, present) = (view.cluster.name_of(last.node), last.switch.timeline);
    match meant.cmp(&present) {
        Ordering::Equal => Ok(()),
        Ordering::Less => {
            let why = format!(
                "{name} was promoted meanwhile, to timeline {present} ({}); see understudy status",
                last.reason
            );
            // An earlier attempt of the same request may have done this.
            Err(RpcError::new(Reason::Refused, format!("{what} from timeline {meant} comes too late: {why}")))
        }
        Ordering::Greater => Err(RpcError::not_ready(what, &format!("it does not know timeline {meant}"))),
    }
}

fn check_other_member(view: &NodeView, what: &'static str) -> Result<(), RpcError> {
    let is_alone = view.cluster.members.len() == 1;
    if is_alone { Err(RpcError::refused(what, "the cluster has no other member")) } else { Ok(()) }
}

/// The next primary after a switchover or a failover, by what this node has heard.
fn next_primary(view: &NodeView, requested: Option<NodeId>, accepts_loss: bool) -> Result<Ranking, NoSuccessor> {
    successor(&view.cluster, &view.health.reports(), requested, accepts_loss, &view.health)
}

/// What is left to do if the missing voters never come back.
pub const LOST_FOR_GOOD: &str = "if they are lost for good, a survivor can become a new cluster: understudy recover";

/// Which voters are missing if too few are left for a majority. `None` on a node that does not take part, because it may know
/// only the members of the past.
pub fn missing_majority(view: &NodeView) -> Option<String> {
    let voters = view.cluster.voters();
    let missing: Vec<String> =
        voters.iter().filter(|id| !view.health.runs(**id)).map(|id| view.cluster.name_of(*id)).collect();
    let (left, needed) = (voters.len() - missing.len(), majority(voters.len()));
    (view.waiting_for.is_none() && !voters.is_empty() && left < needed).then(|| {
        let (count, missing) = (voters.len(), missing.join(", "));
        format!(
            "{left} of {count} voters can be reached, and {needed} are needed: bring back {} of {missing}",
            needed - left
        )
    })
}

/// Fails if this node is cut off from the majority. A change that it began could then take effect at any later time.
pub async fn require_majority(mut views: watch::Receiver<Arc<NodeView>>, what: &str) -> Result<(), RpcError> {
    let is_back = timeout(MAJORITY_WAIT, views.wait_for(|view| missing_majority(view).is_none())).await.is_ok();
    let missing = missing_majority(&views.get()).filter(|_| !is_back);
    missing.map_or(Ok(()), |why| Err(RpcError::not_ready(what, &why)))
}

/// The result of a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailedOver {
    pub to: NodeId,
    pub timeline: TimelineId,
}

/// Promotes `to`, or else the best node, without the help of the present primary. With `from`, it is refused on any other
/// timeline.
pub async fn fail_over(
    node: &NodeHandles,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    accepts_loss: bool,
) -> Result<FailedOver, RpcError> {
    let view = node.view.get();
    check_timeline(&view, FAILOVER, from)?;
    if view.cluster.primary().is_none() {
        return Err(RpcError::refused(FAILOVER, &view.no_primary_reason()));
    }
    let requested = to.map(|name| view.member_named(&name)).transpose()?;
    check_other_member(&view, FAILOVER)?;
    if let Some(primary) =
        view.open_primary().filter(|primary| requested == Some(*primary) && view.health.runs(*primary))
    {
        let name = view.cluster.name_of(primary);
        return Err(RpcError::invalid_argument(format!("{name} is the primary already; choose another node")));
    }
    if let Some(why) = missing_majority(&view) {
        // The others may be a majority without this node.
        return Err(RpcError::not_ready(FAILOVER, &format!("{why}; {LOST_FOR_GOOD}")));
    }
    let from = view.cluster.timeline();
    let (preferred, loss_accepted) = match next_primary(&view, requested, false) {
        Ok(next) => (Some(next.winner), false),
        Err(NoSuccessor::Blocked(blocked)) if blocked.safe_override && accepts_loss => {
            let next = next_primary(&view, requested, true);
            (Some(next.map_err(|why| RpcError::refused(FAILOVER, &why.to_string()))?.winner), true)
        }
        Err(NoSuccessor::Blocked(blocked)) if blocked.safe_override => {
            let why = format!("{blocked}; {}", possible_loss(&view));
            return Err(RpcError::refused(FAILOVER, &why));
        }
        Err(refused) => return Err(RpcError::refused(FAILOVER, &refused.to_string())),
    };
    let why = "failover requested by an operator";
    tracing::warn!(to = ?preferred.map(|node| view.cluster.name_of(node)), loss_accepted, why, "a failover begins");
    let until = Instant::now() + ELECTION_MAX;
    loop {
        let state = node.control.state().get().state.clone();
        if state.timeline() > from {
            break;
        }
        let (generation, timeline) = (state.generation, from.next());
        let command = match &state.election {
            None => Command::BeginElection { generation, timeline, reason: why.to_owned(), preferred },
            Some(election) if election.preferred == preferred && election.loss_accepted == loss_accepted => break,
            Some(_) => Command::SteerElection { generation, timeline, preferred, loss_accepted },
        };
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
    let (to, timeline) = wait_for_primary(node, from).await?;
    Ok(FailedOver { to, timeline })
}

/// What is known of the commits that a failover without the missing nodes loses. The CLI recognizes it by the flag in the advice.
fn possible_loss(view: &NodeView) -> String {
    let advice = "to go on without them and lose their commits for good, add --allow-data-loss";
    let reached = view.health.reports().values().map(|report| report.wal.end.lsn).max().unwrap_or_default();
    let Some((primary, seen)) = view.cluster.primary().and_then(|last| Some((last.node, view.nodes.get(&last.node)?)))
    else {
        return format!(
            "what the missing nodes have is unknown, and the nodes that are left have WAL up to {reached}; {advice}"
        );
    };
    format!(
        "{} was last heard {} s ago with WAL up to {}, and the nodes that are left have WAL up to {reached}; {advice}",
        view.cluster.name_of(primary),
        seen.heard_ms_ago / 1_000,
        seen.report.wal.end.lsn,
    )
}

/// Waits for at most `limit`. Returns whether the condition became true.
async fn wait_until(limit: Duration, condition: impl Fn() -> bool) -> bool {
    let until = Instant::now() + limit;
    while !condition() {
        if Instant::now() >= until {
            return false;
        }
        sleep(POLL).await;
    }
    true
}

/// Begins the election that ends timeline `from`, unless there is one already. The cluster state may change meanwhile.
async fn begin_election(node: &NodeHandles, from: TimelineId, to: NodeId, why: String) -> Result<(), RpcError> {
    let until = Instant::now() + PAUSE_MAX;
    loop {
        let state = node.control.state().get().state.clone();
        if state.fence() > from {
            return Ok(());
        }
        let (generation, timeline) = (state.generation, from.next());
        let command = Command::BeginElection { generation, timeline, reason: why.clone(), preferred: Some(to) };
        let refused = match node.control.propose(command).await {
            Ok(Outcome::Applied { .. }) => return Ok(()),
            Ok(Outcome::Rejected { reason }) => RpcError::refused(ASKED, &reason.to_string()),
            Err(error @ ProposeError::Unknown { .. }) => {
                RpcError::internal(format!("the switchover to the next primary may still begin: {error}"))
            }
            Err(error) => RpcError::refused(ASKED, &error.to_string()),
        };
        if Instant::now() >= until {
            return Err(refused);
        }
        sleep(POLL).await;
    }
}

/// Waits until a node has opened a timeline after `from`.
async fn wait_for_primary(node: &NodeHandles, from: TimelineId) -> Result<(NodeId, TimelineId), RpcError> {
    let mut views = node.view.subscribe();
    let opened = |view: &Arc<NodeView>| view.open_primary().filter(|_| view.cluster.timeline() > from);
    match timeout(ELECTION_MAX, views.wait_for(|view| opened(view).is_some())).await {
        Ok(Ok(_)) => {}
        Ok(Err(_)) | Err(_) => {
            let why = node.view.get().no_primary_reason();
            return Err(RpcError::internal(format!("the election has begun, but has not ended yet: {why}")));
        }
    }
    let view = node.view.get();
    let to = opened(&view).ok_or_else(|| RpcError::internal("the next primary has failed already"))?;
    Ok((to, view.cluster.timeline()))
}

#[cfg(test)]
mod tests {
    use understudy_rules::assess::assess;
    use understudy_rules::observation::{Observations, Observed};
    use understudy_rules::state::{ClusterState, Member, Tags};

    use super::*;

    #[test]
    fn only_a_node_that_takes_part_knows_that_the_majority_is_missing() {
        let member = |name: &str| Member {
            name: name.parse().expect("a name"),
            address: String::new(),
            voter: true,
            witness: false,
            tags: Tags { failover_priority: 1, ..Tags::default() },
        };
        let members = [(1, "a"), (2, "b"), (3, "c")].map(|(id, name)| (NodeId::new(id), member(name)));
        let running = |view: &NodeView, count: u64| {
            let nodes = (1..=count).map(|id| (NodeId::new(id), Observed::own(Arc::default(), 0))).collect();
            Arc::new(assess(&view.cluster, &Observations { me: view.me, phase_since_ms: 0, nodes }, 0))
        };
        let mut view = NodeView::starting(NodeId::new(1));
        view.cluster = Arc::new(ClusterState { members: members.into(), ..ClusterState::default() });
        view.health = running(&view, 1);
        assert_eq!(missing_majority(&view), None, "it may have been removed");
        view.waiting_for = None;
        let missing = missing_majority(&view).expect("two of three are missing");
        assert_eq!(missing, "1 of 3 voters can be reached, and 2 are needed: bring back 1 of b, c");
        view.health = running(&view, 2);
        assert_eq!(missing_majority(&view), None);
    }
}
