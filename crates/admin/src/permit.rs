//! The check of a caller, at the start of a call and again while it runs (INV-ACCESS).
//!
//! The users that a node knows may be outdated. A node that joins replays the Raft log from the time when access control was
//! off, and a user may lose a role while a call waits. A call therefore checks its [`Permit`] against the state whose generation
//! it proposes. Every change of the users raises the generation, so Raft rejects a command that was allowed by outdated users.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;
use understudy_api::error::RpcError;
use understudy_member::audit;
use understudy_member::node::NodeHandles;
use understudy_member::view::{NodeView, until_denied};
use understudy_raft::AppliedState;
use understudy_rules::access::{self, Access, Caller, Need};
use understudy_rules::state::ClusterState;
use understudy_types::WatchExt;

/// A member begins to take part when it has met the others, or has given up on them.
const START_WAIT: Duration = Duration::from_secs(5);

/// Checks the rights of callers. The agent publishes no view while it opens the data, so the state in Raft is checked, too.
#[derive(Clone)]
pub(crate) struct Authorizer {
    pub view: watch::Receiver<Arc<NodeView>>,
    pub applied: watch::Receiver<Arc<AppliedState>>,
}

impl Authorizer {
    pub fn of(node: &NodeHandles) -> Self {
        Self { view: node.view.subscribe(), applied: node.control.state() }
    }

    /// `operation` is for example "a switchover".
    pub fn authorize(&self, caller: &Caller, operation: &'static str, need: Need<'static>) -> Result<Permit, RpcError> {
        self.view.get().authorize(caller, operation, need)?;
        self.permit(caller, operation, need)
    }

    /// For changes through Raft, which wait a moment for a member that is still starting.
    pub async fn admit_change(&self, caller: &Caller, operation: &'static str) -> Result<Permit, RpcError> {
        if self.is_listed() {
            let mut views = self.view.clone();
            drop(timeout(START_WAIT, views.wait_for(|view| view.knows_users())).await);
        }
        self.authorize(caller, operation, Need::Admin)
    }

    /// Whether the state in Raft has this node as a member. A new node that replays the log has not come so far.
    fn is_listed(&self) -> bool {
        let me = self.view.with(|view| view.me);
        self.applied.with(|applied| applied.state.members.contains_key(&me))
    }

    /// For what must work on a node that does not know the users of its cluster, as while it waits to join, or was replaced.
    pub fn authorize_by_last_known(&self, caller: &Caller, operation: &'static str) -> Result<Permit, RpcError> {
        self.view.get().authorize_by_last_known(caller, operation, Need::Admin)?;
        self.permit(caller, operation, Need::Admin)
    }

    fn permit(&self, caller: &Caller, operation: &'static str, need: Need<'static>) -> Result<Permit, RpcError> {
        let permit = Permit { authorizer: self.clone(), caller: caller.clone(), operation, need };
        permit.check(&self.applied.get().state)?;
        Ok(permit)
    }

    /// The permit for what the server does itself.
    pub fn server(self, operation: &'static str) -> Permit {
        Permit { authorizer: self, caller: Caller::Server, operation, need: Need::Admin }
    }

    /// Whether the caller may have password hashes. While access control is off, nobody has proved to be an admin.
    pub fn shows_hashes(&self, caller: &Caller) -> bool {
        self.holds_in_both(|access| matches!(access::check(access, caller, Need::Admin), Ok(Some(_))))
    }

    /// Whether the caller may see the prepared transactions and the addresses of other clients.
    pub fn shows_clients(&self, caller: &Caller) -> bool {
        self.holds_in_both(|access| access::check(access, caller, Need::Monitor).is_ok())
    }

    /// Whether the caller may see shell commands and their output, which may contain passwords. A node that still replays the Raft
    /// log shows them to nobody.
    pub fn shows_commands(&self, caller: &Caller) -> bool {
        let (view, applied) = (self.view.get(), self.applied.get());
        let is_replaying = applied.state.is_bootstrapped() && !view.knows_users() && !self.is_listed();
        !is_replaying && self.holds_in_both(|access| access::check(access, caller, Need::Admin).is_ok())
    }

    /// The later one of the two states that each check consults.
    pub fn newest_access(&self) -> Arc<Access> {
        let viewed = self.view.with(|view| Arc::clone(view.access()));
        let applied = self.applied.with(|applied| Arc::clone(&applied.state.access));
        std::cmp::max_by_key(viewed, applied, |access| access.revision)
    }

    fn holds_in_both(&self, holds: impl Fn(&Access) -> bool) -> bool {
        holds(self.view.get().access()) && holds(&self.applied.get().state.access)
    }
}

/// A caller who was admitted to one operation.
#[derive(Clone)]
pub(crate) struct Permit {
    authorizer: Authorizer,
    caller: Caller,
    operation: &'static str,
    need: Need<'static>,
}

impl Permit {
    /// Call this with the state whose generation is about to be proposed.
    pub fn check(&self, state: &ClusterState) -> Result<(), RpcError> {
        self.check_against(&state.access)
    }

    fn check_against(&self, access: &Access) -> Result<(), RpcError> {
        let checked = access::check(access, &self.caller, self.need).map(drop);
        checked.map_err(|denied| self.authorizer.view.get().refuse(&self.caller, self.operation, &denied))
    }

    /// Call this after a wait, before an action that does not go through Raft.
    pub fn check_now(&self) -> Result<(), RpcError> {
        self.check_against(self.authorizer.view.get().access())?;
        self.check(&self.authorizer.applied.get().state)
    }

    /// Runs `work`, and drops it when the caller loses the right.
    pub async fn while_valid<T>(&self, work: impl Future<Output = T>) -> Result<T, RpcError> {
        self.check_now()?;
        tokio::select! {
            biased;
            denied = until_denied(self.authorizer.view.clone(), &self.caller, self.operation, self.need) => Err(denied),
            done = work => Ok(done),
        }
    }

    /// Writes `result` to the audit log, and returns it. `details` must not contain a secret.
    pub fn audited<T>(&self, details: impl Display, result: Result<T, RpcError>) -> Result<T, RpcError> {
        audit::outcome(&self.caller, self.operation, details, &result);
        result
    }

    /// Like [`Self::audited`], for the calls whose released errors include some without a reason.
    pub fn audited_status<T>(
        &self,
        details: impl Display,
        result: Result<T, tonic::Status>,
    ) -> Result<T, tonic::Status> {
        let with_reason = |status: &tonic::Status| {
            RpcError::from_status(status).unwrap_or_else(|| RpcError::refused(self.operation, status.message()))
        };
        audit::outcome(&self.caller, self.operation, details, &result.as_ref().map_err(with_reason));
        result
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv4Addr;

    use understudy_api::error::Reason;
    use understudy_rules::access::{Access, Credentials};
    use understudy_types::{NodeId, SystemId};

    use super::*;

    pub fn stranger() -> Caller {
        Caller::Client(Credentials::anonymous(Ipv4Addr::LOCALHOST.into(), false))
    }

    pub fn with_access_control(state: &ClusterState) -> ClusterState {
        ClusterState { access: Arc::new(Access { enabled: true, revision: 1, ..Access::default() }), ..state.clone() }
    }

    fn authorizer() -> (Authorizer, watch::Sender<Arc<NodeView>>, watch::Sender<Arc<AppliedState>>) {
        let (views, view) =
            watch::channel(Arc::new(NodeView { is_member: true, ..NodeView::starting(NodeId::new(1)) }));
        let (states, applied) = watch::channel(Arc::default());
        (Authorizer { view, applied }, views, states)
    }

    #[test]
    fn a_view_that_lags_behind_raft_admits_no_stranger() {
        let (authorizer, _views, states) = authorizer();
        let permit = authorizer.authorize(&stranger(), "a stop", Need::Admin).expect("access control is off");
        assert!(authorizer.shows_commands(&stranger()));
        let state = with_access_control(&ClusterState::default());
        assert_eq!(permit.check(&state).unwrap_err().reason, Reason::Unauthenticated);

        states.send_replace(Arc::new(AppliedState { state, ..AppliedState::default() }));
        assert!(permit.check_now().is_err());
        assert!(authorizer.authorize(&stranger(), "a stop", Need::Admin).is_err());
        assert!(!authorizer.shows_commands(&stranger()));
        assert_eq!(authorizer.server("a stop").check_now(), Ok(()));
    }

    #[test]
    fn a_node_that_replays_the_log_neither_changes_the_cluster_nor_shows_its_commands() {
        let (authorizer, views, states) = authorizer();
        views.send_modify(|view| Arc::make_mut(view).is_member = false);
        assert!(authorizer.shows_commands(&stranger()), "it has only its own settings");
        states.send_modify(|applied| Arc::make_mut(applied).state.system_id = SystemId::new(7));
        assert!(!authorizer.shows_commands(&stranger()));
        assert!(authorizer.authorize(&stranger(), "a failover", Need::Admin).is_err());
    }

    #[tokio::test]
    async fn work_ends_when_its_caller_loses_the_right() {
        let (authorizer, views, _states) = authorizer();
        let permit = authorizer.authorize(&stranger(), "a backup", Need::Replication).expect("access control is off");
        let endless = async {
            views.send_modify(|view| Arc::make_mut(view).cluster = Arc::new(with_access_control(&view.cluster)));
            std::future::pending::<()>().await;
        };
        assert_eq!(permit.while_valid(endless).await.unwrap_err().reason, Reason::Unauthenticated);
    }
}
