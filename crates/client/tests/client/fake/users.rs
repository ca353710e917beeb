//! The logins of a fake cluster, which has one user.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tonic::service::Interceptor;
use tonic::{Request, Response, Status};
use understudy_api::convert::duration_message;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1::{self, access_server};

#[derive(Default)]
pub struct State {
    /// The servers know the service `Access`.
    pub is_new: bool,
    pub enabled: bool,
    pub password: String,
    pub valid_for: Duration,
    /// The valid tokens.
    pub tokens: Vec<String>,
    /// The number of attempts, right or wrong.
    pub logins: usize,
    pub refused_requests: usize,
    /// This node knows neither the password nor the tokens.
    pub behind: Option<usize>,
    /// This node never answers the service `Access`.
    pub frozen: Option<usize>,
    /// The nodes do not admit the client's certificate.
    pub refuses_certificate: bool,
    /// The answers to the next changes.
    pub failures: Vec<Status>,
}

/// The state as one node sees it.
#[derive(Clone)]
pub struct Users {
    pub me: usize,
    pub state: Arc<Mutex<State>>,
}

impl Users {
    async fn state(&self) -> Result<MutexGuard<'_, State>, Status> {
        if self.state.lock().frozen == Some(self.me) {
            std::future::pending::<()>().await;
        }
        Some(self.state.lock()).filter(|state| state.is_new).ok_or_else(|| Status::unimplemented(""))
    }
}

impl Interceptor for Users {
    fn call(&mut self, request: Request<()>) -> Result<Request<()>, Status> {
        let mut state = self.state.lock();
        let token =
            request.metadata().get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let is_valid = state.behind != Some(self.me) && state.tokens.iter().any(|valid| Some(valid.as_str()) == token);
        if state.enabled && !is_valid {
            state.refused_requests += 1;
            return Err(RpcError::new(Reason::Unauthenticated, "the cluster needs a user").into());
        }
        Ok(request)
    }
}

/// Implements the service. The listed calls are refused.
macro_rules! access {
    ($($call:ident($request:ident) -> $response:ident;)*) => {
        #[tonic::async_trait]
        impl access_server::Access for Users {
            async fn login(&self, request: Request<v1::LoginRequest>) -> Result<Response<v1::LoginResponse>, Status> {
                let mut state = self.state().await?;
                state.logins += 1;
                if state.behind == Some(self.me) || request.get_ref().password != state.password {
                    return Err(RpcError::new(Reason::Unauthenticated, "the password is wrong").into());
                }
                let token = format!("token-{:p}-{}", self.state, state.logins);
                state.tokens.push(token.clone());
                Ok(Response::new(v1::LoginResponse { token, valid_for: Some(duration_message(state.valid_for)) }))
            }

            async fn who_am_i(&self, _: Request<v1::WhoAmIRequest>) -> Result<Response<v1::WhoAmIResponse>, Status> {
                let state = self.state().await?;
                if state.refuses_certificate {
                    return Err(RpcError::new(Reason::Unauthenticated, "a host rule demands a password").into());
                }
                Ok(Response::new(v1::WhoAmIResponse { enabled: state.enabled, ..Default::default() }))
            }

            $(async fn $call(&self, _: Request<v1::$request>) -> Result<Response<v1::$response>, Status> {
                let denied = || RpcError::new(Reason::PermissionDenied, "the user lacks the role admin").into();
                Err(self.state().await?.failures.pop().unwrap_or_else(denied))
            })*
        }
    };
}

access! {
    show_access(ShowAccessRequest) -> ShowAccessResponse;
    enable_access(EnableAccessRequest) -> AccessChanged;
    add_user(AddUserRequest) -> AccessChanged;
    remove_user(RemoveUserRequest) -> AccessChanged;
    set_password(SetPasswordRequest) -> AccessChanged;
    change_user(ChangeUserRequest) -> AccessChanged;
    add_role(AddRoleRequest) -> AccessChanged;
    remove_role(RemoveRoleRequest) -> AccessChanged;
    change_role(ChangeRoleRequest) -> AccessChanged;
    change_access(ChangeAccessRequest) -> AccessChanged;
    set_host_rules(SetHostRulesRequest) -> AccessChanged;
}
