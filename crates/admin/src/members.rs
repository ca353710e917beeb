//! Changes of the members: an empty node takes the place of a member that lost its data directory, a member leaves, it has
//! moved, or it gains or loses its vote.
//!
//! An empty node has a new id. The checks here need contact to other nodes: which node answers at the address, and
//! that no node still runs under the old id. The rules that keep the cluster safe are checked again when the command is
//! applied ([`understudy_rules::state::command`]).

mod replacement;
mod vote;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_member::mesh::bootstrap::{check_move, identify, identify_new, runs_at};
use understudy_member::mesh::join::JoinService;
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_raft::ProposeError;
use understudy_rules::access::Caller;
use understudy_rules::state::command::{Command, Outcome, Rejection, StillCounted, apply};
use understudy_rules::state::{ClusterState, HistoryEntry, majority};
use understudy_rules::sync::StandbysNeeded;
use understudy_types::text::shown;
use understudy_types::{Generation, NodeId, WatchExt, WatchReceiverExt, address};

use self::replacement::plan_replacement;
use crate::permit::Permit;
use crate::switchover::fail_over;
use crate::{Admin, parse_name};

const REPLACEMENT: &str = "the replacement of a member";
const REMOVAL: &str = "the removal of a member";
const ADMISSION: &str = "the admission of a name";
const MOVE: &str = "the new address of a member";
/// How long a call waits for a change of the voters, in which the sync list changes too. A client waits a little longer by default.
const VOTERS_CHANGE_MAX: Duration = Duration::from_secs(25);
/// How long the replacement is retried. The cluster state may change between the plan and the command, Raft may need a
/// new leader, or the primary may first have to remove the node from the sync list.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

impl Admin {
    /// Adds the empty node at `peer_address`. Its released errors have no reason, so they are not [`RpcError`]s.
    pub async fn add_member(
        &self,
        caller: &Caller,
        peer_address: &str,
    ) -> Result<v1::AddMemberResponse, tonic::Status> {
        let permit = self.authorizer.admit_change(caller, "the addition of a member").await?;
        let address = address::bare(peer_address);
        let added = JoinService::new(Arc::clone(&self.node)).add_at(address, |state| permit.check(state)).await;
        permit.audited_status(audit_details("", address), added).map(|name| v1::AddMemberResponse { name })
    }

    pub async fn replace_member(
        &self,
        caller: &Caller,
        request: v1::ReplaceMemberRequest,
    ) -> Result<v1::ReplaceMemberResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, REPLACEMENT).await?;
        permit.audited(audit_details(&request.name, &request.peer_address), replace(&self.node, &permit, request).await)
    }

    pub async fn remove_member(
        &self,
        caller: &Caller,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, REMOVAL).await?;
        permit.audited(shown(&request.name), remove(&self.node, &permit, request).await)
    }

    pub async fn admit_member(
        &self,
        caller: &Caller,
        request: v1::AdmitMemberRequest,
    ) -> Result<v1::AdmitMemberResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, ADMISSION).await?;
        permit.audited(shown(&request.name), admit(&self.node, &permit, &request.name).await)
    }

    pub async fn set_member_address(
        &self,
        caller: &Caller,
        request: v1::SetMemberAddressRequest,
    ) -> Result<v1::SetMemberAddressResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, MOVE).await?;
        let details = audit_details(&request.name, &request.peer_address);
        permit.audited(details, set_address(&self.node, &permit, request).await)
    }
}

/// A text that is not an address may be a URL with a password, so it is left out.
fn audit_details(name: &str, address: &str) -> String {
    let at = address::parse(address).map(|address| format!(" at {address}")).unwrap_or_default();
    format!("{}{at}", shown(name)).trim_start().to_owned()
}

/// `what` names the value in the error.
fn parse_address(what: &str, text: &str) -> Result<String, RpcError> {
    let refused = || RpcError::invalid_argument(address::refusal(what, &shown(text)));
    address::parse(text).map(str::to_owned).ok_or_else(refused)
}

/// Replaces the member, and returns when Raft has committed this. The new node gets its data and becomes a voter later,
/// by itself.
async fn replace(
    node: &NodeHandles,
    permit: &Permit,
    request: v1::ReplaceMemberRequest,
) -> Result<v1::ReplaceMemberResponse, RpcError> {
    wait_for_other_removal(node, None).await;
    let until = Instant::now() + RETRY_TIMEOUT;
    let (old, new, generation) = loop {
        let view = node.view.get();
        permit.check(&view.cluster)?;
        let (command, (old, new)) = plan_replacement(view, &node.machine.dialer, &request).await?;
        if let Some(generation) = propose(node, REPLACEMENT, command, until).await? {
            break (old, new, generation);
        }
    };
    tracing::info!(name = %request.name, %old, %new, "replaced a member");
    let (old_node_id, new_node_id) = (old.to_string(), new.to_string());
    Ok(v1::ReplaceMemberResponse { old_node_id, new_node_id, generation: generation.get() })
}

/// Removes the member, and returns when the cluster goes on without it.
async fn remove(
    node: &NodeHandles,
    permit: &Permit,
    request: v1::RemoveMemberRequest,
) -> Result<v1::RemoveMemberResponse, RpcError> {
    let name = parse_name(&request.name)?;
    let view = node.view.get();
    let leaves = view.member_named(&name)?;
    if leaves == view.me {
        // It would not learn how the removal ends.
        return Err(RpcError::not_ready(REMOVAL, &format!("{name} cannot remove itself")));
    }
    wait_for_other_removal(node, Some(leaves)).await;
    let (mut until, mut has_failed_over) = (Instant::now() + RETRY_TIMEOUT, false);
    let begun = loop {
        let view = node.view.get();
        permit.check(&view.cluster)?;
        check_majority_without(&view, leaves, REMOVAL)?;
        check_spare_not_needed(&view, leaves)?;
        let command = Command::RemoveMember { generation: view.cluster.generation, node: leaves };
        // The primary hands over only if nothing else is in the way. It may also have been promoted during its removal.
        let outcome = apply(&mut ClusterState::clone(&view.cluster), &command);
        let is_only_objection = match outcome {
            Outcome::Rejected { reason } => matches!(reason, Rejection::PrimaryCannotLeave { .. }),
            Outcome::Applied { .. } => view.primary().is_some_and(|(primary, ..)| primary == leaves),
        };
        if is_only_objection && !has_failed_over {
            fail_over(node, permit, Some(view.cluster.timeline()), None, false).await?.check()?;
            (until, has_failed_over) = (Instant::now() + RETRY_TIMEOUT, true);
            continue;
        }
        if let Some(generation) = propose(node, REMOVAL, command, until).await? {
            break generation;
        }
    };
    let Some(view) = wait_for_voters(node, begun, |cluster| cluster.leaving != Some(leaves)).await else {
        let why = format!("{name} is being removed, but this has not ended yet; see understudy status");
        return Err(RpcError::internal(why));
    };
    if view.cluster.members.contains_key(&leaves) {
        return Err(RpcError::refused(REMOVAL, "another change of the members has cancelled it"));
    }
    tracing::info!(%name, node = %leaves, "removed a member");
    Ok(v1::RemoveMemberResponse { node_id: leaves.to_string() })
}

/// Waits until the change of the voters that has `begun` in this generation `has_ended`; `None` if that takes too long.
pub(crate) async fn wait_for_voters(
    node: &NodeHandles,
    begun: Generation,
    has_ended: impl Fn(&ClusterState) -> bool,
) -> Option<Arc<NodeView>> {
    let mut views = node.view.subscribe();
    let ended = views.wait_for(|view| view.cluster.generation >= begun && has_ended(&view.cluster));
    Some(Arc::clone(&*timeout(VOTERS_CHANGE_MAX, ended).await.ok()?.ok()?))
}

/// A change of the members cancels an earlier removal, which may be unable to end. So it first gets some time.
async fn wait_for_other_removal(node: &NodeHandles, leaves: Option<NodeId>) {
    let mut views = node.view.subscribe();
    let has_ended = |view: &Arc<NodeView>| view.cluster.leaving.is_none() || view.cluster.leaving == leaves;
    if timeout(RETRY_TIMEOUT, views.wait_for(has_ended)).await.is_err() {
        tracing::warn!("another member is still being removed; the next change of the members cancels this");
    }
}

/// The others must be able to decide without the node.
fn check_majority_without(view: &NodeView, leaves: NodeId, asked: &str) -> Result<(), RpcError> {
    let runs = |id: &NodeId| view.health.runs(*id);
    let others: Vec<NodeId> = view.cluster.present_voters().into_iter().filter(|id| *id != leaves).collect();
    let running = others.iter().filter(|id| runs(id)).count();
    // The removal of the last voter has a refusal of its own.
    if others.is_empty() || running >= majority(others.len()) {
        return Ok(());
    }
    let (name, count) = (view.cluster.name_of(leaves), others.len());
    let silent: Vec<String> = others.iter().filter(|id| !runs(id)).map(|id| view.cluster.name_of(*id)).collect();
    let silent = silent.join(", ");
    let why = match count {
        1 => format!("without {name} no voter would run; bring back {silent} first"),
        _ => format!("without {name} only {running} of {count} voters would run; bring back or replace {silent} first"),
    };
    Err(RpcError::refused(asked, &why))
}

/// The removal of a synchronous spare must not stop the writes. If the spare is down, they have stopped already.
fn check_spare_not_needed(view: &NodeView, leaves: NodeId) -> Result<(), RpcError> {
    let cluster = &view.cluster;
    let is_working_spare = cluster.is_sync_spare(leaves) && view.health.runs(leaves);
    let is_needed = |primary: &HistoryEntry| !StandbysNeeded::of(cluster, primary.node).is_met(|node| *node != leaves);
    if !is_working_spare || !cluster.primary().is_some_and(is_needed) {
        return Ok(());
    }

    let name = cluster.name_of(leaves);
    let why = format!("commits would wait for the spare {name}; name another one, or {}", cluster.how_to_go_on_alone());
    Err(RpcError::refused(REMOVAL, &why))
}

/// Fails unless `member` answers now. It is about to become necessary, and its last heartbeat may be as old as `primary_timeout`.
pub(crate) async fn check_answers(node: &NodeHandles, member: NodeId, asked: &str) -> Result<(), RpcError> {
    let cluster = node.view.with(|view| Arc::clone(&view.cluster));
    if runs_at(&node.machine.dialer, member, &cluster.address_of(member).unwrap_or_default()).await {
        return Ok(());
    }
    Err(RpcError::refused(asked, &format!("{} does not answer; see understudy status", cluster.name_of(member))))
}

/// Asks Raft even if the name seems to need no admission, because this node may not know of its removal yet.
async fn admit(node: &NodeHandles, permit: &Permit, name: &str) -> Result<v1::AdmitMemberResponse, RpcError> {
    let name = parse_name(name)?;
    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        let cluster = node.view.with(|view| Arc::clone(&view.cluster));
        permit.check(&cluster)?;
        if !cluster.is_bootstrapped() {
            return Err(RpcError::not_ready(ADMISSION, "this node does not know the cluster state yet"));
        }

        let command = Command::AdmitName { generation: cluster.generation, name: name.clone() };
        if propose(node, ADMISSION, command, until).await?.is_some() {
            return Ok(v1::AdmitMemberResponse {});
        }
    }
}

/// Records the new address of a member, unless another process runs as that member at the old one.
async fn set_address(
    node: &NodeHandles,
    permit: &Permit,
    request: v1::SetMemberAddressRequest,
) -> Result<v1::SetMemberAddressResponse, RpcError> {
    let name = parse_name(&request.name)?;
    let address = parse_address("the new peer address", &request.peer_address)?;
    let until = Instant::now() + RETRY_TIMEOUT;
    let generation = loop {
        // A node that has moved itself does not publish the cluster state yet.
        let cluster = Arc::new(node.control.state().get().state.clone());
        permit.check(&cluster)?;
        let view = NodeView { cluster, ..NodeView::clone(&node.view.get()) };
        let id = view.member_named(&name)?;
        let known = view.cluster.members[&id].address.clone();
        if known == address {
            break view.cluster.generation;
        }

        let dialer = &node.machine.dialer;
        let at_old = identify(dialer, &known).await;
        // A member that answers already needs no time to start.
        let is_running = at_old.as_ref().is_some_and(|answer| NodeId::new(answer.node_id) == id);
        let at_new = if is_running { identify(dialer, &address).await } else { identify_new(dialer, &address).await };
        check_move(id, (&known, at_old), (&address, at_new))
            .map_err(|why| RpcError::refused(MOVE, &format!("{name} {why}")))?;

        // Raft may need the vote of the member.
        node.control.redirect(id, known, address.clone());
        let command = |generation| Command::SetAddress { generation, node: id, address: address.clone() };
        let outcome = match node.control.propose(command(view.cluster.generation)).await {
            // The node that has moved gets no newer state before its address is recorded, so it cannot check the caller against
            // that state. If it knows no users, it records only the address that its own configuration gives.
            Ok(Outcome::Rejected { reason: Rejection::Stale { present, .. } }) if id == view.me => {
                if view.cluster.access.enabled || address != node.config.address {
                    return Err(RpcError::not_ready(MOVE, "it has moved, and does not know the latest cluster state"));
                }
                node.control.propose(command(present)).await
            }
            outcome => outcome,
        };
        let with_advice = |mut error: RpcError| {
            if error.reason == Reason::NotReady {
                error.message += "; if most members have moved, start them with all new addresses in --initial-cluster";
            }
            error
        };
        if let Some(generation) = check_outcome(node, MOVE, outcome, until).await.map_err(with_advice)? {
            break generation;
        }
    };
    tracing::info!(%name, address, "a member has moved");
    Ok(v1::SetMemberAddressResponse { generation: generation.get() })
}

/// Returns `None` if the caller should plan again, because the command may be accepted a moment later.
pub(crate) async fn propose(
    node: &NodeHandles,
    asked: &str,
    command: Command,
    until: Instant,
) -> Result<Option<Generation>, RpcError> {
    check_outcome(node, asked, node.control.propose(command).await, until).await
}

async fn check_outcome(
    node: &NodeHandles,
    asked: &str,
    outcome: Result<Outcome, ProposeError>,
    until: Instant,
) -> Result<Option<Generation>, RpcError> {
    match outcome {
        Ok(Outcome::Applied { generation }) => return Ok(Some(generation)),
        Ok(Outcome::Rejected { reason }) if is_temporary(&reason) && Instant::now() < until => {
            tracing::debug!(%reason, "retrying");
        }
        Ok(Outcome::Rejected { reason }) => return Err(RpcError::refused(asked, &reason.to_string())),
        // The command may have been committed nevertheless. Proposing it again is harmless, because it contains the
        // generation.
        Err(error) if Instant::now() < until => tracing::debug!(%error, "retrying"),
        Err(error) => return Err(RpcError::not_ready(asked, &error.to_string())),
    }
    wait_for_newer_state(&node.view.subscribe()).await;
    Ok(None)
}

/// Whether the command may be accepted a moment later.
fn is_temporary(reason: &Rejection) -> bool {
    let on_the_list = matches!(reason, Rejection::StillNeeded { why: StillCounted::OnTheSyncList, .. });
    on_the_list
        || matches!(
            reason,
            Rejection::Stale { .. }
                | Rejection::Joining { .. }
                | Rejection::Leaving { .. }
                | Rejection::LosingVote { .. }
                | Rejection::Swapping
                | Rejection::ElectionOpen { .. }
        )
}

/// Waits until this node has applied a newer cluster state, or for a second, because the leader may be ahead of this
/// node.
async fn wait_for_newer_state(view: &watch::Receiver<Arc<NodeView>>) {
    let mut view = view.clone();
    let generation = view.get_and_update().cluster.generation;
    let moved = view.wait_for(|view| view.cluster.generation != generation);
    if tokio::time::timeout(Duration::from_secs(1), moved).await.is_err() {
        tracing::debug!("the cluster state has not changed");
    }
}
