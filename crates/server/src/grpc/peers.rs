//! Who may call what on the peer port.
//!
//! A request that is meant for another node is refused first, with and without TLS; see [`understudy_net::member_channel`].
//!
//! The handshake has shown that a connection with TLS has a member's certificate. This layer compares its name with the
//! members. Where a request claims a node id, the service passes that to [`Speaker::check`], which comes back here.
//!
//! A node that lags may not know the Raft leader yet, and learns of it only from that leader. So a node listens to Raft
//! messages and beats of strangers, but only while it has no other leader. Strangers never get WAL, seeds or backups.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{Either, Ready, ready};
use http::{Request, Response};
use tonic::Status;
use tower::{Layer, Service};
use understudy_member::node::NodeHandles;
use understudy_net::listen::Remote;
use understudy_net::member_channel::check_target;
use understudy_net::speaker::{Claims, Speaker};
use understudy_net::tls::{MemberNames, Subject};
use understudy_raft::Control;
use understudy_rules::state::ClusterState;
use understudy_types::{NodeId, NodeName, WatchExt};

const INTERNAL: &str = "/understudy.internal.v1.";
/// The public services in which members pass on the requests of their clients.
const FORWARDED: [&str; 5] = [
    "/understudy.v1.Kv/",
    "/understudy.v1.Pipeline/",
    "/understudy.v1.Leases/",
    "/understudy.v1.TwoPhase/",
    "/understudy.v1.Revisions/",
];
/// The only other public call that members make on each other, for scheduled backups.
const CREATE_BACKUP: &str = "/understudy.v1.Backup/CreateBackup";
/// The services of these calls decide about a name that is not a member's. All other calls refuse it here.
const OPEN_TO_STRANGERS: [&str; 10] = [
    "Mesh/Identify",
    "Mesh/Beats",
    "Joining/Join",
    "Raft/AppendEntries",
    "Raft/Vote",
    "Raft/PreVote",
    "Raft/InstallSnapshot",
    "Raft/TransferLeadership",
    "Replication/Stream",
    "Seeding/Seed",
];

fn check_call(state: &ClusterState, certified: &MemberNames, path: &str) -> Result<(), Status> {
    match path.strip_prefix(INTERNAL) {
        Some(call) if OPEN_TO_STRANGERS.contains(&call) => Ok(()),
        None if path != CREATE_BACKUP && !FORWARDED.iter().any(|service| path.starts_with(service)) => {
            Err(Status::permission_denied("this is the peer port; send this call to the port for clients"))
        }
        Some(_) | None if state.members.values().any(|member| certified.contains(&member.name)) => Ok(()),
        Some(_) | None => Err(not_a_member(certified)),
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

impl Claims for Members {
    fn check(&self, certified: &MemberNames, node: NodeId) -> Result<(), Status> {
        check_claim(&self.control.state().get().state, certified, node, || self.control.has_leader_other_than(node))
    }
}

/// Must lie inside of [`understudy_net::listen::PlacedLayer`].
#[derive(Clone)]
pub struct PeersLayer(Arc<Members>);

impl PeersLayer {
    pub fn new(node: &NodeHandles) -> Self {
        Self(Arc::new(Members {
            control: node.control.clone(),
            me: node.me.node_id,
            my_name: node.config.name.clone(),
        }))
    }
}

impl<S> Layer<S> for PeersLayer {
    type Service = Peers<S>;

    fn layer(&self, inner: S) -> Peers<S> {
        Peers { inner, members: Arc::clone(&self.0) }
    }
}

#[derive(Clone)]
pub struct Peers<S> {
    inner: S,
    members: Arc<Members>,
}

impl<S> Peers<S> {
    fn admit<B>(&self, request: &mut Request<B>) -> Result<(), Status> {
        check_target(request.headers(), self.members.me, &self.members.my_name)?;

        let name = match request.extensions().get::<Remote>() {
            Some(Remote { is_tls: false, .. }) => return Ok(()),
            Some(Remote { subject: Some(Subject::Member(name)), .. }) => name.clone(),
            Some(_) | None => return Err(Status::permission_denied("the peer port needs a member's certificate")),
        };
        check_call(&self.members.control.state().get().state, &name, request.uri().path())?;
        request.extensions_mut().insert(Speaker::certified(name, self.members.clone()));
        Ok(())
    }
}

impl<S, B, R> Service<Request<B>> for Peers<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        match self.admit(&mut request) {
            Ok(()) => Either::Left(self.inner.call(request)),
            Err(refusal) => Either::Right(ready(Ok(refusal.into_http()))),
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{Member, Tags};
    use understudy_types::SystemId;

    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    /// Node 1 is the member a, and node 2 was the member b.
    fn state() -> ClusterState {
        let a = Member { name: name("a"), address: "a:1".into(), voter: true, witness: false, tags: Tags::default() };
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
        let passes =
            |state: &ClusterState, certified, path: &str| check_call(state, &name(certified).into(), path).is_ok();
        let internal = ["Raft/Propose", "Raft/Recall", "Examination/OwnStatus", "Future/Call"];
        let public = [CREATE_BACKUP, "/understudy.v1.Kv/Commit"].map(str::to_owned);
        for path in internal.map(|call| format!("{INTERNAL}{call}")).into_iter().chain(public) {
            assert!(passes(&state(), "a", &path), "{path}");
            assert!(!passes(&state(), "b", &path) && !passes(&state(), "x", &path), "{path}");
            assert!(!passes(&ClusterState::default(), "a", &path), "{path}");
        }
        assert!(passes(&state(), "x", "/understudy.internal.v1.Joining/Join"));
        assert!(!passes(&state(), "a", "/understudy.v1.Backup/FetchBackup"));
    }
}
