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
//! All that keeps the data safe belongs to the election. If the next primary fails meanwhile, the old one wins, unless it stops.
//!
//! A sole voter [swaps](swap) its role with a spare.
//!
//! **Failover:** an election without the help of the primary. Any node can propose it. If the nodes that are left may lack
//! acknowledged commits, it needs the consent of an operator, which the timeline history then shows.

mod failover;
mod majority;
mod outcome;
mod swap;

use std::cmp::Ordering;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};
use understudy_engine::Engine;
use understudy_member::node::NodeHandles;
use understudy_member::view::{NodeSeen, NodeView};
use understudy_raft::ProposeError;
use understudy_rules::access::{Caller, Need};
use understudy_rules::failover::election::{NoSuccessor, Ranking, check_outranks_primary, successor};
use understudy_rules::failover::exchange_ms_max;
use understudy_rules::health::assess::Liveness;
use understudy_rules::health::observation::StreamState;
use understudy_rules::state::command::{Command, Outcome};
use understudy_types::{Lsn, NodeId, NodeName, TimelineId, WatchExt};

pub(crate) use self::failover::fail_over;
pub(crate) use self::majority::{LOST_FOR_GOOD, missing_majority, require_majority, voter_of_raft_only};
use self::outcome::{ElectionResult, Goal, audit, wait_for_primary};
pub use self::swap::end_swaps;
use crate::permit::{Authorizer, Permit};
use crate::{Admin, optional_name};

const ASKED: &str = "a switchover";
/// Commits are paused when the next primary is at most this many bytes behind, or at most one [exchange](exchange_max).
const LAG_MAX: u64 = 1 << 20;
/// How long the primary waits for that, while commits go on. A standby that needs longer is only refused, and the caller should
/// learn that before its deadline.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);
/// How long commits are paused before the election: the standby flushes the last ones, and the primary applies them.
const PAUSE_EXCHANGES: u32 = 2;
/// How long the election is proposed again. Raft leadership may just be moving, which takes three exchanges at most.
const PROPOSE_EXCHANGES: u32 = 3;
/// How long a primary that stops may take to hand over: the last commits, the proposal, the seals, the promotion and the opening.
const HAND_OVER_EXCHANGES: u32 = 5;
const POLL: Duration = Duration::from_millis(1);

impl Admin {
    pub async fn switchover(
        &self,
        caller: &Caller,
        request: v1::SwitchoverRequest,
    ) -> Result<v1::SwitchoverResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, ASKED, Need::Admin)?;
        let (from, to) = (optional_timeline(request.from_timeline), optional_name(&request.to)?);
        let why = "switchover requested by an operator".to_owned();
        let done = switch_over(Arc::clone(&self.node), permit, from, to, why).await?;
        let view = self.node.view.get();
        Ok(v1::SwitchoverResponse {
            from: view.cluster.name_of(done.from),
            to: view.cluster.name_of(done.elected.to),
            timeline: done.elected.timeline.get(),
            missed_reason: done.elected.missed.unwrap_or_default(),
            paused: Some(convert::duration_message(done.paused)),
            spare: done.spare.map_or_else(String::new, |spare| view.cluster.name_of(spare)),
        })
    }
}

fn optional_timeline(number: u32) -> Option<TimelineId> {
    (number > 0).then(|| TimelineId::new(number))
}

/// The next primary that an operator has asked for, for the audit log.
fn requested_text(to: Option<&NodeName>) -> String {
    to.map_or_else(|| "to the best standby".to_owned(), |name| format!("to {name}"))
}

/// Hands the role over before this server stops, if it is the primary and another node can take over.
///
/// Returns the timeline if that took long. A second call does not try the timeline `given_up` again, which would double the pause.
pub async fn hand_over(node: &Arc<NodeHandles>, given_up: Option<TimelineId>) -> Option<TimelineId> {
    let view = node.view.get();
    if view.primary_of.is_none() || view.primary_of == given_up || view.cluster.has_sole_voter() {
        return None;
    }

    let began = Instant::now();
    let why = format!("primary {} is being stopped", view.cluster.name_of(view.me));
    let permit = Authorizer::of(node).server(ASKED);
    let handing_over = async { switch_over(Arc::clone(node), permit, None, None, why).await?.elected.check() };
    let mut views = node.view.subscribe();
    let is_alone = async { views.wait_for(|view| missing_majority(view).is_some()).await.is_ok() };
    tokio::select! {
        biased;
        outcome = timeout(exchange_max(&view) * HAND_OVER_EXCHANGES, handing_over) => match outcome {
            Ok(Ok(())) => {}
            Ok(Err(refused)) => tracing::info!(why = %refused, "stopping without a successor"),
            Err(_) => tracing::warn!("stopping without a successor, because the switchover takes too long"),
        },
        true = is_alone => tracing::info!("stopping without a successor, because too few voters run"),
    }
    view.primary_of.filter(|_| began.elapsed() >= exchange_max(&view))
}

/// The result of a switchover.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SwitchoverResult {
    pub from: NodeId,
    pub elected: ElectionResult,
    /// How long no commit was accepted.
    pub paused: Duration,
    /// The node that is left without a vote after a swap.
    pub spare: Option<NodeId>,
}

/// Hands the role of this node over to `to`, or else to the best node. `why` is shown in the timeline history. Continues if
/// the caller stops waiting. With `from`, it is refused on any other timeline.
pub(crate) async fn switch_over(
    node: Arc<NodeHandles>,
    permit: Permit,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    why: String,
) -> Result<SwitchoverResult, RpcError> {
    let task = tokio::spawn(async move {
        let details = requested_text(to.as_ref());
        let outcome = run(&node, &permit, from, to, why).await;
        audit(&permit, &details, outcome.as_ref().map(|done| &done.elected));
        outcome
    });
    task.await.map_err(|error| RpcError::internal(format!("the switchover was interrupted: {error}")))?
}

async fn run(
    node: &NodeHandles,
    permit: &Permit,
    from: Option<TimelineId>,
    to: Option<NodeName>,
    why: String,
) -> Result<SwitchoverResult, RpcError> {
    let Ok(one_at_a_time) = node.switching_over.try_lock() else {
        return Err(RpcError::refused(ASKED, "another one is in progress"));
    };
    let view = node.view.get();
    check_timeline(&view, ASKED, from)?;
    let Some(from) = view.primary_of else { return Err(view.refusal(ASKED)) };
    let requested = to.map(|name| view.member_named(&name)).transpose()?;
    if requested == Some(view.me) {
        let name = view.cluster.name_of(view.me);
        return Err(RpcError::invalid_argument(format!("{name} is the primary already; choose another node")));
    }
    check_other_member(&view, ASKED)?;

    let handing_over = hand_role_over(node, permit, from, requested, why);
    match swap::spare_of(&view.cluster, requested)? {
        Some(spare) => swap::around(node, permit, one_at_a_time, (from, spare), handing_over).await,
        None => handing_over.await,
    }
}

/// Ends timeline `from`, whose primary this node is, with an election that prefers a voter.
async fn hand_role_over(
    node: &NodeHandles,
    permit: &Permit,
    from: TimelineId,
    requested: Option<NodeId>,
    why: String,
) -> Result<SwitchoverResult, RpcError> {
    let view = node.view.get();
    let Some(engine) = view.engine.clone() else { return Err(view.refusal(ASKED)) };
    let next = next_primary(&view, requested, false).map_err(|why| RpcError::refused(ASKED, &why.to_string()))?;
    let to = next.winner;
    let name = view.cluster.name_of(to);
    tracing::info!(to = %name, why, "a switchover begins");

    // The flush is enough if little is left to apply, which the standby does during the election. A delayed standby applies
    // its WAL only when it has been promoted.
    let is_delayed = view.cluster.is_delayed(to);
    let reached =
        |flush: Lsn, apply| if is_delayed || flush.saturating_since(apply) <= LAG_MAX { flush } else { apply };
    let acked = || {
        if let Some(report) = node.view.get().relayed_report(to) {
            // Its acknowledgements go to its relay, so only its heartbeats tell how far it is.
            return (report.stream_state == StreamState::Streaming)
                .then_some(reached(report.wal.flush_lsn, report.wal.apply_lsn));
        }
        let standbys = node.upstream.sync().map(|sync| sync.status().standbys).unwrap_or_default();
        let standby = standbys.get(&to).filter(|standby| standby.connection == Some(StreamState::Streaming))?;
        Some(reached(standby.ack.flush, standby.ack.apply))
    };
    let lag = || engine.wal().end().lsn.saturating_since(acked().unwrap_or(Lsn::INVALID));
    // A node that has just failed would interrupt writes for as long as an ordinary failover, so it must report again.
    let last = view.nodes.get(&to).map(|seen| Arc::clone(&seen.report));
    let is_heard = |seen: &NodeSeen| last.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &seen.report));
    let obstacle = |recent_end: Lsn| {
        let view = node.view.get();
        match acked() {
            _ if !view.nodes.get(&to).is_some_and(is_heard) => Some(format!("{name} does not answer")),
            None => Some(format!("{name} does not stream")),
            // Under load, a distant or cascading standby is always many bytes behind.
            Some(acked) if lag() > LAG_MAX && acked < recent_end => Some(format!("{name} is {} bytes behind", lag())),
            Some(_) if !view.leadership.leader.is_some_and(|leader| view.health.runs(leader)) => {
                Some("the nodes have no raft leader now".to_owned())
            }
            Some(_) => check_outranks_primary(&view.cluster, to, &view.health).err().map(|why| why.to_string()),
        }
    };
    wait_for_successor(node, &engine, from, to, obstacle).await?;

    permit.check_now()?;
    let paused_at = Instant::now();
    let Some(pause) = engine.pause_commits() else { return Err(node.view.get().refusal(ASKED)) };
    if !wait_until(exchange_max(&view) * PAUSE_EXCHANGES, || pause.is_drained() && lag() == 0).await {
        let why = format!("{name} does not confirm the last commits, or others wait for standbys");
        return Err(RpcError::refused(ASKED, &why));
    }
    begin_election(node, permit, from, to, why).await?;
    let goal = Goal { from, preferred: to, is_named: requested.is_some(), replaced: Some(view.me) };
    let elected = wait_for_primary(node, goal).await?;
    drop(pause);

    let paused = paused_at.elapsed();
    if let ElectionResult { to, timeline, missed: None } = elected {
        tracing::info!(%timeline, to = %view.cluster.name_of(to), paused_ms = paused.as_millis(), "switched over");
    }
    Ok(SwitchoverResult { from: view.me, elected, paused, spare: None })
}

/// Waits while there is an obstacle that may pass. `obstacle` gets the end that the WAL had at most one exchange ago.
async fn wait_for_successor(
    node: &NodeHandles,
    engine: &Engine,
    from: TimelineId,
    to: NodeId,
    obstacle: impl Fn(Lsn) -> Option<String>,
) -> Result<(), RpcError> {
    let began = Instant::now();
    let mut noted_at = began;
    let mut recent_end = engine.wal().end().lsn;
    loop {
        let view = node.view.get();
        check_timeline(&view, ASKED, Some(from))?;
        let Some(why) = obstacle(recent_end) else { return Ok(()) };
        let is_leaving =
            view.health.of(to).is_none_or(|health| health.liveness == Liveness::Ended || health.report.is_stopping);
        if is_leaving || began.elapsed() >= CATCH_UP_MAX {
            return Err(RpcError::refused(ASKED, &why));
        }

        if noted_at.elapsed() >= exchange_max(&view) {
            noted_at = Instant::now();
            recent_end = engine.wal().end().lsn;
        }
        sleep(POLL).await;
    }
}

/// See [`exchange_ms_max`].
fn exchange_max(view: &NodeView) -> Duration {
    Duration::from_millis(exchange_ms_max(view.cluster.settings.primary_timeout_ms))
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
async fn begin_election(
    node: &NodeHandles,
    permit: &Permit,
    from: TimelineId,
    to: NodeId,
    why: String,
) -> Result<(), RpcError> {
    let until = Instant::now() + exchange_max(&node.view.get()) * PROPOSE_EXCHANGES;
    let mut unknown = None;
    loop {
        let state = node.control.state().get().state.clone();
        if state.newest_timeline() > from {
            return Ok(());
        }
        permit.check(&state)?;
        let (generation, timeline) = (state.generation, from.next());
        let command = Command::BeginElection { generation, timeline, reason: why.clone(), preferred: Some(to) };
        let refused = match node.control.propose(command).await {
            Ok(Outcome::Applied { .. }) => return Ok(()),
            Ok(Outcome::Rejected { reason }) => RpcError::refused(ASKED, &reason.to_string()),
            Err(error @ ProposeError::Unknown { .. }) => {
                let why = format!("the switchover to the next primary may still begin: {error}");
                unknown.insert(RpcError::internal(why)).clone()
            }
            Err(error) => RpcError::refused(ASKED, &error.to_string()),
        };
        if Instant::now() >= until {
            // A later refusal does not take back an earlier proposal.
            return Err(unknown.unwrap_or(refused));
        }
        sleep(POLL).await;
    }
}
