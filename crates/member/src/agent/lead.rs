//! The work of the agent on the Raft leader: it proposes commands, transfers the leadership, and changes the members.
//!
//! In each of its steps, the agent calls [`Leader::lead`], which carries out what [`plan`] and [`next_step`] decide. A
//! call to Raft may take long, so each one runs as a task beside the agent. Nothing is queued: a call that cannot start
//! or that fails is planned again in a later step, against the cluster state of that moment.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_raft::{Control, ProposeError};
use understudy_rules::failover::election::{BlockedElection, last_resort};
use understudy_rules::failover::exchange_ms_max;
use understudy_rules::failover::plan::{Plan, plan};
use understudy_rules::health::assess::Assessment;
use understudy_rules::health::observation::{FetchOrder, PassedOver};
use understudy_rules::members::membership::{MembershipStep, next_step};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::{Command, Outcome};
use understudy_types::{NodeId, command_for, millis, unix_ms};

use super::done::TaskResult;
use super::election_trace::promotion;
use super::tasks::{RETRY_INTERVAL, Tasks};

/// The pause after a failed transfer of leadership. During a transfer Raft accepts no commands, so the pause must
/// leave time for commands: three round trips at the greatest supported distance.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A kind of call to Raft. At most one call of each kind is in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderStep {
    Proposal,
    Transfer,
    Membership,
}

/// The state that the agent has only while this node leads Raft.
#[derive(Debug)]
pub(super) struct Leader {
    /// When this node became the leader.
    pub since: Instant,
    in_progress: Vec<LeaderStep>,
    /// Whether a transfer of the leadership has ended before, so that the next one is a retry.
    has_tried_transfer: bool,
    /// The fetch order of the last plan, which this node's heartbeats carry to the winner of the election.
    pub order: Option<FetchOrder>,
    /// Why the open election cannot end yet, or why no election begins.
    pub blocked: Option<String>,
}

impl Leader {
    pub fn new() -> Self {
        Self { since: Instant::now(), in_progress: Vec::new(), has_tried_transfer: false, order: None, blocked: None }
    }

    /// The task of `step` has ended, so the next one of its kind may start.
    pub fn on_done(&mut self, step: LeaderStep) {
        self.in_progress.retain(|other| *other != step);
        self.has_tried_transfer |= step == LeaderStep::Transfer;
    }

    /// Runs the planner and carries out its plan. Each proposed promotion replaces `passed_over`, which tells why the
    /// requested node has not won.
    pub fn lead(
        &mut self,
        control: &Control,
        cluster: &ClusterState,
        nodes: &Assessment,
        tasks: &Tasks,
        passed_over: &mut Option<PassedOver>,
    ) {
        if let Some(step) = next_step(cluster, &control.members(), nodes) {
            debug_assert_one_change_of_voters(cluster, &step);
            self.start(LeaderStep::Membership, tasks, change_members(control.clone(), step));
        }

        let plan = plan(cluster, nodes, millis(self.since.elapsed()), unix_ms());
        self.order = plan.fetch_order;

        // The same reason is logged only once in a row.
        let blocked = why_blocked(&plan, cluster, nodes);
        if let Some(why) = &blocked
            && blocked != self.blocked
        {
            tracing::warn!(timeline = %cluster.newest_timeline(), %why, "no node can be promoted yet");
        }
        self.blocked = blocked;

        if let Some(command) = plan.command {
            if matches!(command, Command::Promote { .. }) && !self.is_in_progress(LeaderStep::Proposal) {
                *passed_over = plan.passed_over;
            }
            let proposal = promotion(cluster, plan.ranking, propose(control.clone(), command));
            self.start(LeaderStep::Proposal, tasks, proposal);
        }

        // Raft accepts no commands during a transfer, so a proposal goes first.
        if let Some(to) = plan.transfer_leadership_to
            && !self.is_in_progress(LeaderStep::Proposal)
        {
            let transfer = transfer_leadership(control.clone(), to, cluster.name_of(to), self.has_tried_transfer);
            self.start(LeaderStep::Transfer, tasks, transfer);
        }
    }

    fn is_in_progress(&self, step: LeaderStep) -> bool {
        self.in_progress.contains(&step)
    }

    /// Runs `work` as a task, or drops it if a step of the same kind is in progress.
    fn start(&mut self, step: LeaderStep, tasks: &Tasks, work: impl Future<Output = ()> + Send + 'static) {
        if self.is_in_progress(step) {
            return;
        }

        self.in_progress.push(step);
        tasks.spawn(async move {
            work.await;
            TaskResult::Led(step)
        });
    }
}

/// Checks that `step` changes the voters only by the one node that `cluster` names as joining or leaving. Majorities of
/// voter sets that are two changes apart need not share a node.
fn debug_assert_one_change_of_voters(cluster: &ClusterState, step: &MembershipStep) {
    let MembershipStep::Propose(command) = step else { return };
    debug_assert!(cluster.election.is_none(), "INV-LINEAR: the voters do not change during an election");

    if let Command::AddVoter { node, .. } = **command {
        debug_assert_eq!(cluster.joining, Some(node), "INV-LINEAR: only the joining node becomes a voter");
        debug_assert_eq!(cluster.leaving, None, "INV-LINEAR: no voter is added while another one leaves");
    }
    if let Command::DropMember { node, .. } = **command {
        debug_assert_eq!(cluster.leaving, Some(node), "INV-LINEAR: only the leaving node stops being a voter");
    }
}

/// Tells an operator why no node can be promoted; `None` if nothing is in the way.
fn why_blocked(plan: &Plan, cluster: &ClusterState, nodes: &Assessment) -> Option<String> {
    // Early in a switchover, the seals of distant nodes are still on their way, which deserves no warning.
    let is_switchover = cluster.election.as_ref().is_some_and(|election| election.preferred.is_some());
    let is_on_time = is_switchover && nodes.phase_ms < exchange_ms_max(cluster.settings.primary_timeout_ms);
    if let Some(blocked) = &plan.blocked
        && !is_on_time
    {
        return Some(describe_blocked_election(blocked, cluster, nodes));
    }

    let why = plan.suspended.as_ref()?;
    let failover = command_for(cluster.system_id, "failover");
    let resume = command_for(cluster.system_id, "resume");
    Some(format!("{why}, but automatic failover is off: run {failover} to promote another node, or {resume}"))
}

/// Describes a blocked election. If waiting may not end the election, the text adds the operator's last resort.
fn describe_blocked_election(blocked: &BlockedElection, cluster: &ClusterState, nodes: &Assessment) -> String {
    // While the old primary runs and the WAL of every running node counts, the election only waits for seals.
    let is_primary_down = cluster.primary().is_some_and(|primary| !nodes.runs(primary.node));
    let is_stuck = is_primary_down || nodes.has_unusable_wal();

    if blocked.safe_override && is_stuck {
        format!("{blocked}; {}", last_resort(cluster, nodes))
    } else {
        blocked.to_string()
    }
}

/// Proposes `command` once. After a failure, this function pauses, which delays the next proposal.
async fn propose(control: Control, command: Command) {
    tracing::debug!(?command, "proposing");
    match control.propose(command).await {
        Ok(Outcome::Applied { generation }) => {
            tracing::debug!(%generation, "a command was applied");
            return;
        }
        Ok(Outcome::Rejected { reason }) => tracing::info!(%reason, "a command was rejected"),
        // The Raft leader accepts commands only while a majority answers it. A refusal is normal just after the
        // leader's election, and when the other nodes are being stopped.
        Err(error @ (ProposeError::NoLeader | ProposeError::NotLeader { .. })) => {
            tracing::debug!(%error, "cannot propose a command yet");
        }
        Err(error) => tracing::warn!(%error, "cannot propose a command"),
    }

    sleep(RETRY_INTERVAL).await;
}

/// Transfers the Raft leadership to the node `to`, whose name is `name`. After a failure, this function pauses.
async fn transfer_leadership(control: Control, to: NodeId, name: String, is_retry: bool) {
    tracing::info!(to = %name, "transferring raft leadership");
    if let Err(error) = control.transfer_leadership(to).await {
        if is_retry {
            tracing::warn!(to = %name, %error, "cannot transfer raft leadership");
        } else {
            // A first failure is no warning: the other node may be a primary that has just handed the leadership to
            // this node in order to stop.
            tracing::info!(to = %name, %error, "cannot transfer raft leadership");
        }
        sleep(TRANSFER_RETRY_INTERVAL).await;
    }
}

/// Carries out one step of a change of the members.
async fn change_members(control: Control, step: MembershipStep) {
    tracing::debug!(?step, "changing the members");
    let outcome = match step {
        MembershipStep::AddLearner { node, address } => {
            control.add_learner(node, address).await.map_err(|error| error.to_string())
        }
        MembershipStep::SetVoters(voters) => control.set_voters(voters).await.map_err(|error| error.to_string()),
        MembershipStep::Forget(nodes) => control.forget(nodes).await.map_err(|error| error.to_string()),
        MembershipStep::Propose(command) => {
            control.propose(*command).await.map(drop).map_err(|error| error.to_string())
        }
    };
    if let Err(why) = outcome {
        tracing::warn!(%why, "cannot change the members yet; trying again");
    }

    // The pause follows a success too, because the cluster state with the result may arrive a moment later.
    sleep(RETRY_INTERVAL).await;
}
