//! The `Joining` service: a member proposes to add a new node.

use std::sync::Arc;
use std::time::Duration;

use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::internal::joining_server::Joining;
use understudy_api::internal::{IdentifyResponse, JoinRequest, JoinResponse};
use understudy_net::peer_identity::PeerIdentity;
use understudy_net::tls::MemberNames;
use understudy_rules::members::joining::{self, Applicant, JoinMode, Obstacle};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::{Command, Outcome, Rejection};
use understudy_types::text::{KEEP_OLD_DIRECTORY, shown};
use understudy_types::{ClusterVersion, Feature, NodeId, NodeName, WatchExt, WatchReceiverExt, command_for};

use crate::exposure::Unprotected;
use crate::mesh::bootstrap::{identify, kind_of, tags_of};
use crate::node::NodeHandles;

/// How often the command is proposed again because the cluster state has changed meanwhile.
const ATTEMPTS_MAX: usize = 10;
/// This node may learn of a change a little later than the Raft leader.
const NEWER_STATE_TIMEOUT: Duration = Duration::from_secs(1);

pub struct JoinService {
    node: Arc<NodeHandles>,
}

impl JoinService {
    pub fn new(node: Arc<NodeHandles>) -> Self {
        Self { node }
    }

    /// Adds the empty node at `address`. Returns its name. `is_allowed` checks the caller against each state that the command is
    /// planned on.
    pub async fn add_at(
        &self,
        address: &str,
        is_allowed: impl Fn(&ClusterState) -> Result<(), RpcError>,
    ) -> Result<String, Status> {
        let is_admitted =
            self.node.config.exposure.check_plain_peer(&self.node.view.get(), &self.node.control.state().get().state);
        is_admitted.map_err(|why| Status::invalid_argument(format!("on {}: {why}", self.node.config.name)))?;
        let identity = self.identify(address).await?;
        if identity.address != address {
            return Err(Status::invalid_argument(format!(
                "the node at {} advertises {}: give that address, or start it with --peer-advertise {}",
                shown(address),
                shown(&identity.address),
                shown(address)
            )));
        }
        let state = self.node.control.state().with(|applied| applied.state.clone());
        if is_member(&state, NodeId::new(identity.node_id))? {
            return Err(Status::invalid_argument(format!("{} is a member already", identity.name)));
        }
        self.add(&identity, address, JoinMode::Manual, |state| Ok(is_allowed(state)?)).await?;
        Ok(identity.name)
    }

    async fn identify(&self, address: &str) -> Result<IdentifyResponse, Status> {
        let name = &self.node.config.name;
        let unreachable = || {
            let address = shown(address);
            format!(
                "{name} cannot connect to the new node at {address}; check that this is its --peer-listen address, and firewalls"
            )
        };
        let identity = identify(&self.node.machine.dialer, address).await;
        identity.ok_or_else(|| Status::failed_precondition(unreachable()))
    }

    /// Adds the node that has given `identity`.
    async fn add(
        &self,
        identity: &IdentifyResponse,
        address: &str,
        mode: JoinMode,
        is_allowed: impl Fn(&ClusterState) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let (control, node) = (&self.node.control, NodeId::new(identity.node_id));
        let mut states = control.state();
        for _ in 0..ATTEMPTS_MAX {
            let state = states.get_and_update().state.clone();
            is_allowed(&state)?;
            if is_member(&state, node)? {
                return Ok(());
            }
            state.version.check(Feature::Changes).map_err(|error| Status::failed_precondition(error.to_string()))?;
            let checked = check_identity(&state, identity);
            if checked.is_err() && identity.empty {
                self.confirm_current(&state).await?;
            }

            let applicant = Applicant {
                node,
                name: checked?,
                address: address.to_owned(),
                kind: kind_of(identity),
                tags: tags_of(identity),
                mode,
            };
            let command = self.plan(&state, &applicant)?;
            let done =
                if matches!(command, Command::AddMember { .. }) { "added a member" } else { "replaced a member" };
            match control.propose(command).await {
                Ok(Outcome::Applied { .. }) => {
                    tracing::info!(name = identity.name, %node, address, "{done}");
                    return Ok(());
                }
                Ok(Outcome::Rejected { reason: Rejection::Stale { .. } }) => {
                    if tokio::time::timeout(NEWER_STATE_TIMEOUT, states.changed()).await.is_err() {
                        tracing::debug!("the cluster state has not changed");
                    }
                }
                Ok(Outcome::Rejected { reason }) => return Err(Status::failed_precondition(reason.to_string())),
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
        Err(Status::unavailable("the cluster state changes too often; try again"))
    }

    /// Fails unless `state` is the newest one. Raft rejects a rise to the present version in any case, and its reason tells that.
    async fn confirm_current(&self, state: &ClusterState) -> Result<(), Status> {
        let probe = Command::RaiseVersion { generation: state.generation, version: state.version };
        let why = match self.node.control.propose(probe).await {
            Ok(Outcome::Rejected { reason: Rejection::VersionNotHigher { .. } }) => return Ok(()),
            Ok(Outcome::Rejected { .. } | Outcome::Applied { .. }) => "it has just changed".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(Status::unavailable(format!("{} may not know the latest cluster state: {why}", self.node.config.name)))
    }

    fn plan(&self, state: &ClusterState, applicant: &Applicant) -> Result<Command, Status> {
        let health = self.node.view.with(|view| Arc::clone(&view.health));
        let planned = joining::plan(state, &health, applicant);

        // The new node asks all members in turn, and so also the primary.
        if let Err(Obstacle::Listed { node, .. }) = &planned
            && let Some(sync) = self.node.upstream.sync()
        {
            sync.on_replaced_by_empty_node(*node);
        }
        planned.map_err(|obstacle| Status::failed_precondition(obstacle.to_string()))
    }
}

/// Whether the node was added already. Fails if it can never be a member.
fn is_member(state: &ClusterState, node: NodeId) -> Result<bool, Status> {
    if !state.is_bootstrapped() {
        return Err(Status::failed_precondition("this node belongs to no cluster yet"));
    }
    if let Some(name) = state.former_members.get(&node) {
        return Err(Status::invalid_argument(format!(
            "node {node} was {name} until it was removed or replaced, and cannot come back; to join as a new node, start it with \
             an empty data directory; {KEEP_OLD_DIRECTORY}"
        )));
    }
    Ok(state.members.contains_key(&node))
}

/// A certificate lets the node that it names join once. It is still valid after a removal, which it must not undo.
fn check_certified(state: &ClusterState, certified: &MemberNames, name: &str, address: &str) -> Result<(), Status> {
    if !certified.matches(name) {
        let name = shown(name);
        return Err(Status::permission_denied(format!(
            "{certified} cannot ask for {name}; a node must ask for itself"
        )));
    }
    if state.former_members.values().any(|former| former.matches(name) && state.is_removed_name(former)) {
        return Err(Status::failed_precondition(format!(
            "{name} was a member before, so an admin must add it: {}, or: {}",
            command_for(state.system_id, format!("members add {}", shown(address))),
            command_for(state.system_id, format!("members admit {name}"))
        )));
    }
    Ok(())
}

/// Returns the name of the new node. An error ends that node if it is empty.
fn check_identity(state: &ClusterState, identity: &IdentifyResponse) -> Result<NodeName, Status> {
    let newest = ClusterVersion::new(identity.newest_version);
    if newest < state.version {
        return Err(Status::invalid_argument(format!(
            "the cluster has version {}, but the binary of the new node supports only versions up to {newest}; start a newer \
             binary",
            state.version
        )));
    }
    Unprotected::check_applicant(state, identity)
        .map_err(|unprotected| Status::invalid_argument(format!("on the new node: {unprotected}")))?;
    if !identity.empty {
        return Err(Status::invalid_argument(
            "the data directory of the new node is not empty; unless another member has just added the node, keep that directory, \
             and start the node with another, empty one",
        ));
    }
    identity.name.parse().map_err(|_| Status::invalid_argument(format!("invalid name \"{}\"", shown(&identity.name))))
}

#[understudy_macros::grpc_service]
impl Joining for JoinService {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let peer_identity = PeerIdentity::of(&request)?;
        let JoinRequest { node_id, address, auto_join, auto_replace } = request.into_inner();
        let mode = match (auto_join, auto_replace) {
            (false, _) => JoinMode::Manual,
            (true, false) => JoinMode::AutoJoin,
            (true, true) => JoinMode::AutoReplace,
        };
        let node = NodeId::new(node_id);
        let state = self.node.control.state().with(|applied| applied.state.clone());

        // A removed node keeps running, with an outdated cluster state.
        if auto_join && !self.node.view.with(|view| view.is_member) {
            return Err(Status::failed_precondition("it is not a member of a cluster"));
        }
        if auto_join && let Some(name) = state.former_members.get(&node) {
            peer_identity.check(node)?;
            joining::check_return(&state, name)
                .map_err(|obstacle| Status::failed_precondition(obstacle.to_string()))?;
            return Ok(Response::new(JoinResponse { system_id: state.system_id.get(), set_data_aside: true }));
        }

        if is_member(&state, node)? {
            peer_identity.check(node)?;
        } else {
            let name = &self.node.config.name;
            let identity = self.identify(&address).await?;
            if NodeId::new(identity.node_id) != node {
                return Err(Status::failed_precondition(format!(
                    "{name} finds another node at {}: {}; check --peer-advertise of the new node",
                    shown(&address),
                    shown(&identity.name)
                )));
            }
            // The node may have been removed while it took its time to answer.
            let is_allowed = |state: &ClusterState| {
                peer_identity
                    .names()
                    .map_or(Ok(()), |certified| check_certified(state, certified, &identity.name, &address))
            };
            self.add(&identity, &address, mode, is_allowed).await?;
        }
        Ok(Response::new(JoinResponse { system_id: state.system_id.get(), set_data_aside: false }))
    }
}
