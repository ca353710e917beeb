//! What anybody may ask: to log in, and who the server takes them for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::Clock;
use understudy_member::audit;
use understudy_member::view::{NodeView, denial};
use understudy_rules::access::{Caller, Credentials, Login, Method, Name, Secret, TokenProblem, check_login};
use understudy_types::WatchExt;
use understudy_types::limits::PASSWORD_BYTES_MAX;
use zeroize::Zeroizing;

use super::passwords::Passwords;
use super::token;

const LOGIN: &str = "the login";

/// All ports of a node share one, so that they share its limits.
pub struct Logins {
    view: watch::Receiver<Arc<NodeView>>,
    clock: Arc<dyn Clock>,
    pub passwords: Passwords,
    tokens: token::Verifier,
}

/// A user whom a request has proved.
pub struct Identity {
    pub user: Name,
    pub roles: BTreeSet<Name>,
    pub method: Method,
}

impl Logins {
    pub fn new(view: watch::Receiver<Arc<NodeView>>, clock: Arc<dyn Clock>) -> Self {
        Self { view, clock, passwords: Passwords::new(), tokens: token::Verifier::default() }
    }

    pub fn view(&self) -> Arc<NodeView> {
        self.view.get()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.clock.now_us() / 1_000).unwrap_or_default()
    }

    pub fn verify_token(&self, view: &NodeView, token: &str) -> Result<Login, TokenProblem> {
        let key = view.access().token_key.as_ref().ok_or(TokenProblem::Invalid)?;
        self.tokens.verify(key, token, self.now_ms())
    }

    /// Verifies a token on the etcd port, where `etcd_extend_tokens` applies.
    pub fn use_etcd_token(&self, view: &NodeView, token: &str) -> Result<Login, TokenProblem> {
        let settings = &view.cluster.settings;
        if !settings.etcd_extend_tokens {
            return self.verify_token(view, token);
        }
        let key = view.access().token_key.as_ref().ok_or(TokenProblem::Invalid)?;
        self.tokens.verify_and_extend(key, token, self.now_ms(), settings.token_lifetime_ms)
    }

    /// Whether access control is on. Fails if this node cannot know that it is off.
    pub fn are_needed(&self) -> Result<bool, RpcError> {
        let view = self.view();
        if view.access().enabled { Ok(true) } else { view.check_knows_users(LOGIN).map(|()| false) }
    }

    /// Returns a token and how long it is valid.
    pub async fn log_in(
        &self,
        from: &Credentials,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<(Secret, Duration), RpcError> {
        let login = self.prove(from, user, password).await;
        let token = login.and_then(|login| {
            let view = self.view();
            let no_key = || RpcError::not_ready(LOGIN, "it has no key for tokens");
            let (key, lifetime_ms) =
                (view.access().token_key.as_ref().ok_or_else(no_key)?, view.cluster.settings.token_lifetime_ms);
            let token = token::sign(key, &login, self.now_ms().saturating_add(lifetime_ms));
            Ok((Secret::new(token), Duration::from_millis(lifetime_ms)))
        });
        audit::login(&claiming(from, user), &token);
        token
    }

    /// For fronts whose every request carries the password. Only failures are logged.
    pub async fn check_password(
        &self,
        from: &Credentials,
        user: &str,
        password: Zeroizing<String>,
    ) -> Result<Login, RpcError> {
        let login = self.prove(from, user, password).await;
        if login.is_err() {
            audit::login(&claiming(from, user), &login);
        }
        login
    }

    async fn prove(&self, from: &Credentials, user: &str, password: Zeroizing<String>) -> Result<Login, RpcError> {
        let wrong =
            || RpcError::new(Reason::Unauthenticated, format!("{LOGIN} is refused: the user or password is wrong"));
        let view = self.view();
        let (access, ready) = (Arc::clone(view.access()), view.check_knows_users(LOGIN));
        // A view holds the engine, which a seed may have to replace while this waits.
        drop(view);
        // Without the present users, a right password could look wrong.
        let wrong_or_early = || ready.clone().err().unwrap_or_else(wrong);
        let user: Name = user.parse().map_err(|_| wrong())?;
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            return Err(wrong());
        }
        if access.is_unused() {
            return Err(wrong_or_early());
        }
        let stored = check_login(&access, &user, from).map_err(|denied| denial(LOGIN, &denied))?;
        let is_right = self.passwords.verify(from.address, &user, stored.map(|stored| &stored.hash), password).await?;
        let stored = stored.filter(|_| is_right).ok_or_else(wrong_or_early)?;
        Ok(Login { user, password_epoch: stored.epoch })
    }

    /// `None` for a caller that names nobody. A proof that does not hold is an error, unless access control is off.
    pub fn identify(&self, from: &Credentials) -> Result<Option<Identity>, RpcError> {
        const OPERATION: &str = "the request";
        let view = self.view();
        let access = view.access();
        match from.authenticate(access, false) {
            Ok((name, user, method)) => Ok(Some(Identity { user: name.clone(), roles: user.roles.clone(), method })),
            Err(_) if !access.enabled || (from.login.is_none() && from.name().is_none()) => Ok(None),
            Err(denied) => Err(view.refuse(&Caller::Client(from.clone()), OPERATION, &denied)),
        }
    }
}

/// For the audit log. Text that is no name is left out, because it may be a password in the wrong field.
fn claiming(from: &Credentials, user: &str) -> Caller {
    Caller::Client(Credentials { claimed: user.parse().ok(), ..Credentials::anonymous(from.address, from.is_tls) })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use understudy_engine::SystemClock;
    use understudy_rules::access::{Access, Change};
    use understudy_rules::state::ClusterState;
    use understudy_types::NodeId;

    use super::*;
    use crate::access::hash_password;

    fn logins(access: Access, is_member: bool) -> Logins {
        let cluster = Arc::new(ClusterState { access: Arc::new(access), ..ClusterState::default() });
        let view = NodeView { cluster, is_member, ..NodeView::starting(NodeId::new(1)) };
        Logins::new(watch::channel(Arc::new(view)).1, Arc::new(SystemClock))
    }

    async fn log_in(logins: &Logins, from: Ipv4Addr, user: &str, password: &str) -> Result<Secret, RpcError> {
        let from = Credentials::anonymous(from.into(), false);
        Ok(logins.log_in(&from, user, Zeroizing::new(password.to_owned())).await?.0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_password_buys_a_token_and_a_failure_does_not_tell_whether_the_user_exists() {
        let (name, roles): (Name, _) = ("ann".parse().unwrap(), ["admin".parse().unwrap()].into());
        let password = Some(hash_password("right").unwrap());
        let add = Change::AddUser { name: name.clone(), password, roles, limits: Default::default() };
        let token_key = Some(Secret::new("key".to_owned()));
        let logins = logins(Access { enabled: true, token_key, ..Access::default().changed(&add).unwrap() }, true);
        let here = Ipv4Addr::LOCALHOST;

        let token = log_in(&logins, here, "ann", "right").await.unwrap();
        let login = Some(logins.verify_token(&logins.view(), token.expose()));
        let identity = logins.identify(&Credentials { login, ..Credentials::anonymous(here.into(), false) });
        assert_eq!(identity.unwrap().map(|identity| (identity.user, identity.method)), Some((name, Method::Password)));

        let wrong = log_in(&logins, here, "ann", "wrong").await.unwrap_err();
        assert_eq!(wrong.reason, Reason::Unauthenticated);
        for (user, password) in [("bob", "right"), ("no name", "right"), ("ann", "")] {
            assert_eq!(log_in(&logins, here, user, password).await.unwrap_err(), wrong);
        }
        let without_tls = log_in(&logins, Ipv4Addr::new(192, 0, 2, 1), "ann", "right").await;
        assert_eq!(without_tls.unwrap_err().reason, Reason::PermissionDenied);
    }

    #[tokio::test]
    async fn a_node_that_waits_to_join_calls_no_password_wrong() {
        let error = log_in(&logins(Access::default(), false), Ipv4Addr::LOCALHOST, "ann", "right").await.unwrap_err();
        assert_eq!(error.reason, Reason::NotReady);
    }
}
