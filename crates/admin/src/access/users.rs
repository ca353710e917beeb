//! Shows and changes users, roles and host rules.
//!
//! A change is checked against one revision of the users, and Raft applies it only to that revision. It is answered when all running
//! members have applied it, so that a new token works everywhere at once and a revocation holds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_member::facts::security_of;
use understudy_member::node::NodeHandles;
use understudy_member::users::new_token_key;
use understudy_member::view::NodeView;
use understudy_raft::ProposeError;
use understudy_rules::access::{
    self, Access, Caller, Change, ChangeError, Credentials, Login, Name, Need, RateLimits, Secret, User,
};
use understudy_rules::state::command::{Command, Outcome, Rejection};
use understudy_types::{NodeId, WatchExt, WatchReceiverExt};
use zeroize::Zeroizing;

use crate::permit::{Authorizer, Permit};
use understudy_database::access::Logins;

const CHANGE: &str = "a change of users, roles or host rules";
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long the answer waits for members that run but do not apply the change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Each change returns the members that have not applied it yet.
pub struct Users {
    node: Arc<NodeHandles>,
    authorizer: Authorizer,
    logins: Arc<Logins>,
    /// Concurrent changes would make each other stale.
    proposing: Mutex<()>,
}

#[derive(Clone, Copy)]
struct Author<'a> {
    caller: &'a Caller,
    /// The change is refused if it would lock this caller out. It grants no right.
    returning: &'a Caller,
    /// The caller has confirmed that a new user may have the name of a removed one.
    reuses_name: bool,
}

impl<'a> Author<'a> {
    fn of(caller: &'a Caller) -> Self {
        Self { caller, returning: caller, reuses_name: false }
    }
}

impl Users {
    pub fn new(node: Arc<NodeHandles>, logins: Arc<Logins>) -> Self {
        Self { authorizer: Authorizer::of(&node), node, logins, proposing: Mutex::new(()) }
    }

    /// The result contains the hashes and the key for tokens, which a front must not pass on.
    pub fn show(&self, caller: &Caller) -> Result<Arc<Access>, RpcError> {
        self.authorizer.authorize(caller, "listing the users", Need::Admin)?;
        Ok(self.node.view.with(|view| Arc::clone(&view.cluster.access)))
    }

    /// The names in `access` that a new user gets only with a confirmation.
    pub fn reserved_names(&self, access: &Access) -> Vec<String> {
        access.reserved_names(self.node.accepts_certificates()).map(Name::to_string).collect()
    }

    /// Like [`Self::show`], also for a user who asks about itself, which `is_own` tells. A front must pass on only that part.
    pub fn show_own(
        &self,
        caller: &Caller,
        is_own: impl FnOnce(&Name, &User) -> bool,
    ) -> Result<Arc<Access>, RpcError> {
        let access = self.node.view.with(|view| Arc::clone(&view.cluster.access));
        let user = access::check(&access, caller, Need::User).ok().flatten();
        if !user.is_some_and(|(name, user)| is_own(name, user)) {
            return self.show(caller);
        }
        self.authorizer.authorize(caller, "showing a user or role", Need::User)?;
        Ok(access)
    }

    /// Lets an admin leave a password alone that is right, because setting it would end the user's tokens.
    /// `None` while this node needs no user, because anybody could then guess passwords without the delays of a login.
    pub async fn has_password(
        &self,
        caller: &Caller,
        name: &str,
        password: Zeroizing<String>,
    ) -> Result<Option<bool>, RpcError> {
        let access = self.show(caller)?;
        if !self.node.view.with(|view| view.access().enabled) {
            return Ok(None);
        }

        let permit = self.authorizer.authorize(caller, "the comparison of a password", Need::Admin)?;
        let name = parse_name(name)?;
        let stored = access.users.get(&name).and_then(|user| user.password.clone());

        let matches = self.logins.passwords.matches(stored.map(|stored| stored.hash), password).await;
        permit.check_now()?;
        permit.audited(&name, matches).map(Some)
    }

    /// Turns access control on for a caller who will come back as the user `name`. etcd's clients cannot log in earlier.
    pub async fn enable_for(&self, caller: &Caller, name: &Name, user: &User) -> Result<Vec<String>, RpcError> {
        let permit = self.authorizer.admit_change(caller, CHANGE).await?;
        let returning = match caller {
            Caller::Server => Caller::Server,
            Caller::Client(from) => Caller::Client(Credentials {
                login: user.password.as_ref().map(|it| Ok(Login { user: name.clone(), password_epoch: it.epoch })),
                certified: from.is_tls.then(|| name.clone()),
                claimed: Some(name.clone()),
                ..Credentials::anonymous(from.address, from.is_tls)
            }),
        };
        self.carry_out(Author { returning: &returning, ..Author::of(caller) }, &permit, Change::Enable(true)).await
    }

    /// For changes without a password. `parse` runs after the check of the caller.
    pub async fn change(
        &self,
        caller: &Caller,
        parse: impl FnOnce() -> Result<Change, RpcError>,
    ) -> Result<Vec<String>, RpcError> {
        let permit = self.authorizer.admit_change(caller, CHANGE).await?;
        self.carry_out(Author { returning: &self.as_stored_user(caller), ..Author::of(caller) }, &permit, parse()?)
            .await
    }

    /// The initial admin, who alone gets in while the cluster is open, comes back with the password of the stored user.
    fn as_stored_user(&self, caller: &Caller) -> Caller {
        let view = self.node.view.get();
        let (Some(admin), Caller::Client(from)) = (view.only_admin(), caller) else { return caller.clone() };
        let stored = view.cluster.access.users.get(admin).and_then(|user| user.password.as_ref());
        let login = stored.map(|password| Ok(Login { user: admin.clone(), password_epoch: password.epoch }));
        Caller::Client(Credentials { login: login.filter(|_| from.login.is_some()), ..from.clone() })
    }

    pub async fn add_user(
        &self,
        caller: &Caller,
        name: &str,
        password: Option<Zeroizing<String>>,
        roles: &[String],
        limits: RateLimits,
        reuses_name: bool,
    ) -> Result<Vec<String>, RpcError> {
        let permit = self.authorizer.admit_change(caller, CHANGE).await?;
        let (name, roles) = (parse_name(name)?, parse_names(roles)?);
        let password = self.hash(password).await?;
        let author = Author { reuses_name, ..Author::of(caller) };
        self.carry_out(author, &permit, Change::AddUser { name, password, roles, limits }).await
    }

    /// Users who have logged in may set their own password. Others may not: it would outlive the revocation of their certificate.
    pub async fn set_password(
        &self,
        caller: &Caller,
        name: &str,
        password: Option<Zeroizing<String>>,
    ) -> Result<Vec<String>, RpcError> {
        const OPERATION: &str = "a change of a password";
        let is_admin = self.node.view.with(|view| access::check(view.access(), caller, Need::Admin).is_ok());
        let own_address = match caller {
            Caller::Client(from)
                if !is_admin && from.login.is_some() && from.name().map(Name::as_str) == Some(name) =>
            {
                Some(from.address)
            }
            Caller::Client(_) | Caller::Server => None,
        };
        let permit = self.authorizer.authorize(
            caller,
            OPERATION,
            if own_address.is_some() { Need::User } else { Need::Admin },
        )?;
        if let Some(address) = own_address {
            self.node.view.get().check_knows_users(OPERATION)?;
            // Every command makes the plans of an election stale, so users must not send them without a pause.
            self.logins.passwords.address_turn(address).await?;
        }
        let (name, password) = (parse_name(name)?, self.hash(password).await?);
        self.carry_out(Author::of(caller), &permit, Change::SetPassword { name, password }).await
    }

    async fn hash(&self, password: Option<Zeroizing<String>>) -> Result<Option<Secret>, RpcError> {
        match password {
            Some(password) => self.logins.passwords.hash(password).await.map(Some),
            None => Ok(None),
        }
    }

    async fn carry_out(&self, author: Author<'_>, permit: &Permit, change: Change) -> Result<Vec<String>, RpcError> {
        let revision = permit.audited(&change, self.propose(author, permit, &change).await)?;
        let mut views = self.node.view.subscribe();
        let is_everywhere =
            |view: &Arc<NodeView>| pending(view, revision).all(|id| id != view.me && !view.health.runs(id));
        if timeout(APPLY_TIMEOUT, views.wait_for(is_everywhere)).await.is_err() {
            tracing::warn!(revision, "a running member has not applied a change of the users");
        }
        let view = views.get();
        Ok(names(&view, pending(&view, revision)))
    }

    /// Returns the revision that has the change.
    async fn propose(&self, author: Author<'_>, permit: &Permit, change: &Change) -> Result<u64, RpcError> {
        if let Some(why) = self.node.view.with(|view| Some(view.recovery.as_ref()?.describe(view.cluster.system_id))) {
            return Err(RpcError::refused(CHANGE, &why));
        }
        let token_key = new_token_key().map_err(|error| RpcError::internal(error.to_string()))?;
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        let busy = |_| RpcError::not_ready(CHANGE, "earlier changes wait for a majority of the voters");
        let _turn = timeout_at(deadline, self.proposing.lock()).await.map_err(busy)?;
        let mut states = self.node.control.state();
        // The result of a proposal whose outcome is unknown.
        let mut unsure: Option<Access> = None;
        loop {
            let applied = states.get_and_update();
            let present = &applied.state.access;
            if let Some(proposed) = unsure.take_if(|proposed| proposed.revision <= present.revision) {
                if proposed.revision < present.revision {
                    return Err(outcome_unknown("other changes have followed"));
                }
                if (Access { token_key: present.token_key.clone(), ..proposed }) == **present {
                    return Ok(present.revision);
                }
            }
            permit.check(&applied.state)?;
            let next = present.changed_in(applied.state.version, change).map_err(change_error)?;
            present.check_author_remains(&next, author.returning).map_err(change_error)?;
            if !author.reuses_name {
                present.check_new_names(change, self.node.accepts_certificates()).map_err(change_error)?;
            }
            if next.enabled != present.enabled && unsure.is_none() {
                let view = self.node.view.get();
                if next.enabled { check_members_are_ready(&view) } else { check_members_may_be_open(&view) }?;
            }
            let (revision, author) = (present.revision, author.caller.to_string());
            let command =
                Command::ChangeAccess { revision, change: change.clone(), author, token_key: token_key.clone() };
            let why = match self.node.control.propose(command).await {
                Ok(Outcome::Applied { .. }) => return Ok(next.revision),
                Ok(Outcome::Rejected { reason: Rejection::Access(error) }) if error != ChangeError::Stale => {
                    return Err(change_error(error));
                }
                Ok(Outcome::Rejected { reason }) => reason.to_string(),
                Err(error @ (ProposeError::Refused { .. } | ProposeError::NotAllowedYet(_))) => {
                    return Err(RpcError::refused(CHANGE, &error.to_string()));
                }
                Err(error @ (ProposeError::NoLeader | ProposeError::NotLeader { .. })) => error.to_string(),
                Err(ProposeError::Unknown { why }) => {
                    unsure = Some(next);
                    why
                }
            };
            if Instant::now() >= deadline {
                return Err(if unsure.is_some() { outcome_unknown(&why) } else { RpcError::not_ready(CHANGE, &why) });
            }
            drop(timeout(RETRY_INTERVAL, states.changed()).await);
        }
    }
}

pub fn parse_name(text: &str) -> Result<Name, RpcError> {
    text.parse::<Name>().map_err(|error| RpcError::invalid_argument(error.to_string()))
}

pub fn parse_names(texts: &[String]) -> Result<BTreeSet<Name>, RpcError> {
    texts.iter().map(|text| parse_name(text)).collect()
}

/// Its reason makes no client send the change again, because a second attempt could fail on the result of the first.
fn outcome_unknown(why: &str) -> RpcError {
    RpcError::new(
        Reason::Internal,
        format!(
            "the change may have been made: {why}; when a majority of the voters runs, check with `understudy access show`"
        ),
    )
}

fn change_error(error: ChangeError) -> RpcError {
    let reason = match error {
        ChangeError::Stale => Reason::NotReady,
        ChangeError::NoUser(_) | ChangeError::NoRole(_) | ChangeError::BuiltIn(_) | ChangeError::EmptyGrant => {
            Reason::InvalidArgument
        }
        ChangeError::UserExists(_)
        | ChangeError::RoleExists(_)
        | ChangeError::TooMany { .. }
        | ChangeError::NoAdmin
        | ChangeError::BatchTooLarge
        | ChangeError::ReservedName(_)
        | ChangeError::LockedOut(_) => Reason::Refused,
    };
    RpcError::new(reason, error.to_string())
}

/// The members that are not known to have applied `revision`.
fn pending(view: &NodeView, revision: u64) -> impl Iterator<Item = NodeId> {
    let applied = move |id: NodeId| match id == view.me {
        true => view.cluster.access.revision,
        false => security_of(view, id).map_or(0, |security| security.access_revision),
    };
    // The view of a node that opens its data lists no members.
    let members: BTreeSet<NodeId> = view.cluster.members.keys().copied().chain([view.me]).collect();
    members.into_iter().filter(move |id| applied(*id) < revision)
}

fn names(view: &NodeView, members: impl Iterator<Item = NodeId>) -> Vec<String> {
    let mut names: Vec<String> = members.map(|id| view.cluster.name_of(id)).collect();
    names.sort_unstable();
    names
}

/// A member that needs users would not start again.
fn check_members_may_be_open(view: &NodeView) -> Result<(), RpcError> {
    const OPERATION: &str = "turning access control off";
    if view.cluster.members.is_empty() {
        return Err(RpcError::not_ready(OPERATION, &view.no_primary_reason()));
    }
    let members = || view.cluster.members.keys().copied();
    let unknown = names(view, members().filter(|id| security_of(view, *id).is_none())).join(", ");
    if !unknown.is_empty() {
        return Err(RpcError::refused(OPERATION, &format!("the ports of {unknown} are unknown; start or remove it")));
    }

    let needs_users = |id: &NodeId| security_of(view, *id).is_some_and(|ports| ports.needs_users);
    let exposed = names(view, members().filter(needs_users)).join(", ");
    if !exposed.is_empty() {
        let why = format!("other machines reach {exposed}, which may serve everybody only with --allow-open");
        return Err(RpcError::refused(OPERATION, &why));
    }
    Ok(())
}

/// A member that missed the change would stay open, and an open peer port is a way around all users.
fn check_members_are_ready(view: &NodeView) -> Result<(), RpcError> {
    const OPERATION: &str = "turning access control on";
    if view.cluster.members.is_empty() {
        return Err(RpcError::not_ready(OPERATION, &view.no_primary_reason()));
    }
    let members = || view.cluster.members.keys().copied();
    let silent = names(view, members().filter(|id| !view.health.runs(*id))).join(", ");
    if !silent.is_empty() {
        return Err(RpcError::refused(OPERATION, &format!("all members must run; start or remove {silent}")));
    }
    let is_open =
        |id: &NodeId| security_of(view, *id).is_none_or(|ports| ports.peer_port_open && !ports.allow_open_peer_port);
    let open = names(view, members().filter(is_open)).join(", ");
    if !open.is_empty() {
        let why = format!(
            "whoever reaches the peer port of {open} could act as a member; require TLS there (--tls-cert, --tls-mode require), \
             or insist with --allow-open-peer-port"
        );
        return Err(RpcError::refused(OPERATION, &why));
    }
    Ok(())
}
