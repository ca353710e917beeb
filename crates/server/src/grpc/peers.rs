//! Who may call what on the peer port.
//!
//! A request that is meant for another node is refused first, with and without TLS; see [`understudy_net::member_channel`].
//!
//! The handshake has shown that a connection with TLS has a member's certificate. This port compares its name with the
//! members. Where a request claims a node id, the service passes that to [`PeerIdentity::check`], which comes back here.
//!
//! A node that lags may not know the Raft leader yet, and learns of it only from that leader. So a node listens to Raft
//! messages and heartbeats of strangers, but only while it has no other leader. Strangers never get WAL, seeds or backups.

use std::sync::Arc;

use http::Request;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use understudy_front::admission::{Entry, Port};
use understudy_front::methods::{Method, Peers};
use understudy_member::exposure::Exposure;
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_net::listen::Remote;
use understudy_net::member_channel::check_target;
use understudy_net::peer_identity::{IdentityCheck, PeerIdentity};
use understudy_net::tls::{MemberNames, Subject};
use understudy_raft::Control;
use understudy_rules::access::Caller;
use understudy_rules::state::ClusterState;
use understudy_types::{NodeId, NodeName, WatchExt};

use super::forward::peer::forwarded_caller;

pub(super) fn misdirected() -> Status {
    Status::unimplemented("this is the peer port; send this call to the port for clients")
}

fn check_call(state: &ClusterState, certified: &MemberNames, peers: Peers) -> Result<(), Status> {
    let is_member = || state.members.values().any(|member| certified.contains(&member.name));
    match peers {
        Peers::Nobody => Err(Status::permission_denied(misdirected().message())),
        Peers::Forwarders | Peers::Members if !is_member() => Err(not_a_member(certified)),
        Peers::Forwarders | Peers::Members | Peers::AnyNode => Ok(()),
    }
}

/// The id of a removed member passes with its own name, so that the service can tell that member of its removal.
fn check_claim(
    state: &ClusterState,
    certified: &MemberNames,
    node: NodeId,
    has_other_leader: impl FnOnce() -> bool,
) -> Result<(), Status> {
    match state.members.get(&node).map(|member| &member.name).or_else(|| state.former_members.get(&node)) {
        Some(name) if certified.contains(name) => Ok(()),
        Some(name) => Err(Status::permission_denied(format!(
            "the request speaks for {name}, but the certificate is that of {certified}; give each member its own"
        ))),
        None if state.is_bootstrapped() && has_other_leader() => Err(not_a_member(certified)),
        None => Ok(()),
    }
}

fn not_a_member(certified: &MemberNames) -> Status {
    Status::permission_denied(format!("the sender, {certified}, is not a member as far as the receiver knows"))
}

struct Members {
    control: Control,
    me: NodeId,
    my_name: NodeName,
}

impl IdentityCheck for Members {
    fn check(&self, certified: &MemberNames, node: NodeId) -> Result<(), Status> {
        check_claim(&self.control.state().get().state, certified, node, || self.control.has_leader_other_than(node))
    }
}

#[derive(Clone)]
pub struct PeerPort {
    members: Arc<Members>,
    exposure: Exposure,
    pub view: watch::Receiver<Arc<NodeView>>,
}

impl PeerPort {
    pub fn new(node: &NodeHandles) -> Self {
        let members = Members { control: node.control.clone(), me: node.me.node_id, my_name: node.config.name.clone() };
        Self { members: Arc::new(members), exposure: node.config.exposure, view: node.view.subscribe() }
    }

    pub fn check_sender(&self, peers: Peers, request: &Request<Body>) -> Result<PeerIdentity, Status> {
        check_target(request.headers(), self.members.me, &self.members.my_name)?;

        let name = match Remote::of(request.extensions()) {
            Some(Remote { is_tls: false, .. }) => {
                let is_admitted =
                    self.exposure.check_plain_peer(&self.view.get(), &self.members.control.state().get().state);
                is_admitted.map_err(|why| Status::permission_denied(format!("{}: {why}", self.members.my_name)))?;
                return Ok(PeerIdentity::default());
            }
            Some(Remote { subject: Some(Subject::Member(name)), .. }) => name.clone(),
            Some(_) | None => return Err(Status::permission_denied("the peer port needs a member's certificate")),
        };
        check_call(&self.members.control.state().get().state, &name, peers)?;
        Ok(PeerIdentity::certified(name, self.members.clone()))
    }
}

impl Port for PeerPort {
    fn enter(&self, method: &'static Method, request: &mut Request<Body>) -> Result<Entry, Status> {
        let peer_identity = self.check_sender(method.peers, request)?;
        match method.peers {
            Peers::Nobody => Err(misdirected()),
            Peers::Forwarders => forwarded_caller(&self.view, peer_identity, method, request).map(Entry::Serve),
            Peers::Members | Peers::AnyNode => {
                request.extensions_mut().insert(peer_identity);
                Ok(Entry::Serve(Caller::Server))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{Member, MemberKind, Tags};
    use understudy_types::SystemId;

    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    /// Node 1 is the member a, and node 2 was the member b.
    fn state() -> ClusterState {
        let a = Member {
            name: name("a"),
            address: "a:1".into(),
            voter: true,
            kind: MemberKind::Regular,
            tags: Tags::default(),
        };
        let (members, former_members) = ([(NodeId::new(1), a)].into(), [(NodeId::new(2), name("b"))].into());
        ClusterState { system_id: SystemId::new(7), members, former_members, ..ClusterState::default() }
    }

    #[test]
    fn a_certificate_speaks_for_its_member_only() {
        let passes = |certified, node, has_other_leader: bool| {
            check_claim(&state(), &name(certified).into(), NodeId::new(node), || has_other_leader).is_ok()
        };
        for has_other_leader in [false, true] {
            assert!(passes("A", 1, has_other_leader) && passes("b", 2, has_other_leader));
            assert!(!passes("b", 1, has_other_leader) && !passes("x", 1, has_other_leader));
            assert!(!passes("a", 2, has_other_leader));
        }
        for stranger in ["x", "b", "a"] {
            assert!(!passes(stranger, 3, true));
            assert!(passes(stranger, 3, false), "it may be a new leader");
        }
        assert!(check_claim(&ClusterState::default(), &name("x").into(), NodeId::new(3), || true).is_ok());
    }

    #[test]
    fn a_call_needs_a_member_unless_it_is_listed() {
        let passes = |state: &ClusterState, certified, path: &str| {
            check_call(state, &name(certified).into(), Method::of(path).peers).is_ok()
        };
        let internal = ["Raft/Propose", "Raft/Recall", "Examination/OwnStatus", "Future/Call"];
        let public = ["/understudy.v1.Backup/CreateBackup", "/understudy.v1.Kv/Commit"].map(str::to_owned);
        for path in internal.map(|call| format!("/understudy.internal.v1.{call}")).into_iter().chain(public) {
            assert!(passes(&state(), "a", &path), "{path}");
            assert!(!passes(&state(), "b", &path) && !passes(&state(), "x", &path), "{path}");
            assert!(!passes(&ClusterState::default(), "a", &path), "{path}");
        }
        assert!(passes(&state(), "x", "/understudy.internal.v1.Joining/Join"));
        assert!(!passes(&state(), "a", "/understudy.v1.Backup/FetchBackup"));
    }
}
