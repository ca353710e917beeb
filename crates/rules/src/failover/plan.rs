//! The planner of the Raft leader: which command to propose next, or why none.
//!
//! Only the Raft leader runs [`plan`], at every heartbeat and whenever the input changes. A plan is only a proposal. It
//! takes effect when Raft has committed it, and only if the cluster state is still the one that it was planned against.
//! So two nodes that both believe to be the leader do no harm, and a wrong suspicion costs an unnecessary failover, but
//! never data.
//!
//! In the table, S is the LSN at which the new timeline begins; see [`crate::failover::election`].
//!
//! | state | plan |
//! |---|---|
//! | the leader's own disk hangs | transfer Raft leadership, and nothing else |
//! | a member has sealed a timeline that Raft has not recorded | BeginElection above that seal |
//! | no timeline yet | BeginElection 1, when reports of a majority of voters arrive |
//! | no election, the primary has failed ([`Suspicion`]) | BeginElection |
//! | the same, but automatic failover is off | nothing; a restarted primary is promoted again |
//! | no election, the primary is healthy, the trial of an [upgrade] is over | RaiseVersion |
//! | no election, the primary is healthy | nothing, or transfer Raft leadership |
//! | an election, but a reachable node has not sealed yet | nothing for [`GRACE_MS`] |
//! | the same for a non-voter | the same only if it has WAL that no voter has |
//! | an election, but the requested node responds and has not sealed yet | nothing for `primary_timeout` |
//! | the first election, but a member has not sealed yet | nothing for [`FIRST_GRACE_MS`] |
//! | an election, the reports qualify, the winner has all WAL up to S | Promote |
//! | an election, the reports qualify, the winner is behind S | a fetch order; after `primary_timeout`, only if it is needed |
//! | an election, the reports do not qualify | nothing; [`BlockedElection`] tells what is missing |

mod leadership;
mod replace;
mod suspect;

use understudy_types::{NodeId, TimelineId};

pub use self::leadership::is_fit_to_lead;
pub use self::suspect::{OPEN_MS_MAX, Suspicion, suspect};
use crate::failover::election::{BlockedElection, Decision, Patience, Ranking, decide, is_sealed, primary_end};
use crate::failover::exchange_ms_max;
use crate::failover::outcome::passed_over;
use crate::health::assess::Assessment;
use crate::health::observation::{FetchOrder, PassedOver};
use crate::state::command::Command;
use crate::state::{ClusterState, Member, majority};
use crate::upgrade;

/// How long an election waits for reachable nodes that have not sealed yet, in milliseconds since the leader saw the
/// election. If all nodes have sealed, the best candidate is available and the new sync list is as long as possible,
/// but one slow disk must not delay the others. Distance does not matter: the election waits longer for every seal that it
/// needs, and a late standby joins the sync list afterwards.
pub const GRACE_MS: u64 = 200;
/// How long the first election of a cluster waits for all members, in milliseconds. If [`exchange_ms_max`] is longer,
/// that time applies. The members have just answered each other, but send no reports until they have created their
/// data. Without them the first commits would be on one disk only, and no failover would be possible.
pub const FIRST_GRACE_MS: u64 = 3_000;

/// The next step of the Raft leader. The leader does nothing if all fields are empty.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Plan {
    /// The command to propose to Raft.
    pub command: Option<Command>,
    /// Why the requested node has not won, if the command promotes another node.
    pub passed_over: Option<PassedOver>,
    /// Why the winner has won, if the command is a promotion.
    pub ranking: Option<Ranking>,
    /// The fetch order to send with every heartbeat, until the plan changes.
    pub fetch_order: Option<FetchOrder>,
    /// Why the current election cannot continue.
    pub blocked: Option<BlockedElection>,
    /// Why an election would begin now if automatic failover was not off.
    pub suspended: Option<Suspicion>,
    /// The node that should lead Raft instead.
    pub transfer_leadership_to: Option<NodeId>,
}

/// Plans the next step of a node that has led Raft for `leading_ms`. `unix_time_ms` is recorded in the timeline history,
/// but no decision depends on it.
pub fn plan(state: &ClusterState, nodes: &Assessment, leading_ms: u64, unix_time_ms: i64) -> Plan {
    if !state.is_bootstrapped() {
        return Plan::default();
    }

    // A hanging disk or a stray seal would block every other step.
    if let Some(to) = leadership::leader_with_working_disk(state, nodes) {
        return Plan { transfer_leadership_to: Some(to), ..Plan::default() };
    }
    if let Some(command) = overtake_stray_seal(state, nodes) {
        return Plan { command: Some(command), ..Plan::default() };
    }

    if state.election.is_some() {
        return continue_election(state, nodes, unix_time_ms);
    }
    if let Some(suspicion) = suspect(state, nodes) {
        return begin_election(state, nodes, suspicion);
    }

    // The primary is not suspected, so only housekeeping is left.
    Plan {
        command: upgrade::finish_when_due(state, nodes),
        transfer_leadership_to: leadership::better_leader(state, nodes, leading_ms),
        ..Plan::default()
    }
}

/// Plans an election because of `suspicion`, unless automatic failover is off.
fn begin_election(state: &ClusterState, nodes: &Assessment, suspicion: Suspicion) -> Plan {
    let last_primary = state.primary().map(|primary| primary.node);
    let is_failover_off = !state.settings.automatic_failover && suspicion != Suspicion::NewCluster;

    // Without automatic failover, an election begins only to promote a restarted primary again.
    let can_be_promoted = last_primary.and_then(|node| state.members.get(&node)).is_some_and(Member::can_be_promoted);
    let can_resume = matches!(suspicion, Suspicion::Restarted { .. }) && can_be_promoted;
    if is_failover_off && !can_resume {
        return Plan { suspended: Some(suspicion), ..Plan::default() };
    }

    let preferred = if let Suspicion::Handicapped { handicap, .. } = suspicion {
        replace::preferred_successor(state, nodes, handicap)
    } else if is_failover_off {
        last_primary
    } else {
        None
    };
    let command = Command::BeginElection {
        generation: state.generation,
        timeline: state.timeline().next(),
        reason: suspicion.to_string(),
        preferred,
    };
    Plan { command: Some(command), ..Plan::default() }
}

/// The command that begins an election above a stray seal, which is a seal for a timeline that Raft has not recorded.
///
/// All nodes adopt a seal that they hear of, also one from a damaged file of an earlier release, and then act for no
/// lower timeline. Only a higher election gives them a primary again. If the leader merely has not applied the election
/// of that seal yet, Raft rejects the command as stale.
fn overtake_stray_seal(state: &ClusterState, nodes: &Assessment) -> Option<Command> {
    let reports = || state.members.keys().filter_map(|node| nodes.running(*node)).map(|health| &health.report);
    let sealed = reports().filter_map(|report| report.seal).map(|seal| seal.timeline).max()?;
    if sealed <= state.newest_timeline() {
        return None;
    }

    // If a member is ahead of this state, Raft may have forgotten a real timeline. Its sync list is then out of date.
    let is_state_old =
        reports().any(|report| report.wal.end.timeline > state.timeline() || report.generation > state.generation);
    if is_state_old {
        return None;
    }

    let last_primary = state.primary().map(|primary| primary.node);
    Some(Command::BeginElection {
        generation: state.generation,
        timeline: TimelineId::new(sealed.get().checked_add(1)?),
        reason: format!("a member has sealed timeline {sealed}, for which there was no election"),
        preferred: last_primary.filter(|node| state.members.get(node).is_some_and(Member::is_eligible)),
    })
}

/// How long the open election waits for the seal of `node`, even if it could do without that seal. The time is in
/// milliseconds since the leader saw the election.
fn seal_grace_ms(state: &ClusterState, nodes: &Assessment, node: NodeId) -> u64 {
    let timeout_ms = state.settings.primary_timeout_ms;
    let preferred = state.election.as_ref().and_then(|election| election.preferred);
    match nodes.of(node) {
        Some(health) if is_sealed(state, &health.report) => 0,
        _ if state.is_non_voter(node) && !state.is_sync_spare(node) && !has_unique_wal(state, nodes, node) => 0,
        _ if state.primary().is_none() => FIRST_GRACE_MS.max(exchange_ms_max(timeout_ms)),
        Some(health) if health.is_responsive && preferred == Some(node) => GRACE_MS.max(timeout_ms),
        Some(health) if health.is_responsive => GRACE_MS,
        Some(_) | None => 0,
    }
}

/// Whether the `non_voter` has reported WAL that no running voter has. An election without its seal would lose that WAL.
fn has_unique_wal(state: &ClusterState, nodes: &Assessment, non_voter: NodeId) -> bool {
    let wal_end = |node| {
        let end = nodes.running(node).filter(|health| state.counts_wal_of(node, &health.report))?.report.wal.end;
        Some((end.timeline, end.lsn))
    };
    wal_end(non_voter) > state.present_and_future_voters().filter_map(wal_end).max()
}

/// Plans the next step of the open election: a promotion, a fetch, or nothing yet.
fn continue_election(state: &ClusterState, nodes: &Assessment, unix_time_ms: i64) -> Plan {
    let awaits_seal = state.members.keys().any(|node| nodes.phase_ms < seal_grace_ms(state, nodes, *node));
    if awaits_seal {
        return Plan::default();
    }

    let is_early = nodes.phase_ms < state.settings.primary_timeout_ms;
    let patience = if is_early { Patience::Early } else { Patience::Late };
    match decide(state, &nodes.reports(), primary_end(state, nodes), nodes, patience) {
        Ok(Decision::Promote(promotion)) => {
            let command = Command::Promote {
                generation: state.generation,
                timeline: state.newest_timeline(),
                node: promotion.node,
                incarnation: promotion.incarnation,
                switch_lsn: promotion.switch_lsn,
                safe_lsn: promotion.safe_lsn,
                sync: promotion.sync,
                time_ms: unix_time_ms,
                is_lossy: promotion.is_lossy,
            };
            Plan {
                command: Some(command),
                passed_over: passed_over(state, nodes, &promotion.ranking),
                ranking: Some(promotion.ranking),
                ..Plan::default()
            }
        }
        Ok(Decision::Fetch { order, .. }) => Plan { fetch_order: Some(order), ..Plan::default() },
        Err(blocked) => Plan { blocked: Some(blocked), ..Plan::default() },
    }
}

/// Whether `count` voters are a majority.
fn is_majority(state: &ClusterState, count: usize) -> bool {
    count >= majority(state.present_voters().len())
}

#[cfg(test)]
mod tests;
