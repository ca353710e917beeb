//! Finds out who sends a request to the client port, and for which member it is.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::RpcError;
use understudy_database::access::Logins;
use understudy_database::activity::note_caller;
use understudy_front::admission::{Entry, Port};
use understudy_front::call::unknown_caller_error;
use understudy_front::credentials::credentials;
use understudy_front::methods::Method;
use understudy_rules::access::Caller;
use understudy_types::text::shown;

use super::forward::relay::Relay;
use super::pipeline::CallerCheck;

pub struct ClientPort {
    pub logins: Arc<Logins>,
    pub relay: Arc<Relay>,
}

impl Port for ClientPort {
    fn enter(&self, method: &'static Method, request: &mut Request<Body>) -> Result<Entry, Status> {
        let caller = identify(&self.logins, method, request)?;
        if method.streams_requests {
            let logins = Arc::clone(&self.logins);
            let mut head = Request::new(());
            head.headers_mut().clone_from(request.headers());
            head.extensions_mut().clone_from(request.extensions());
            request.extensions_mut().insert::<CallerCheck>(Arc::new(move || identify(&logins, method, &head)));
        }

        request.headers_mut().remove(AUTHORIZATION);
        self.relay.enter(method, caller, request)
    }

    fn advise_relay(&self, response: &mut Response<Body>) {
        self.relay.advise(response);
    }
}

/// Refuses a caller who proves no user before the request takes any memory. The called method makes the full check.
fn identify<B>(logins: &Logins, method: &Method, request: &Request<B>) -> Result<Caller, RpcError> {
    let view = logins.view();
    let access = view.access();
    let credentials = credentials(logins, &view, request).ok_or_else(unknown_caller_error)?;
    note_caller(access, &credentials);

    // Another host rule may apply to calls that copy data.
    if access.enabled
        && method.needs_user
        && let Err(denied) = credentials.authenticate(access, false)
        && credentials.authenticate(access, true).is_err()
    {
        return Err(view.refuse(&Caller::Client(credentials), &format!("the call {}", shown(method.name)), &denied));
    }
    Ok(Caller::Client(credentials))
}

#[cfg(test)]
mod tests {
    use tokio::sync::watch;
    use understudy_api::error::Reason;
    use understudy_member::view::NodeView;
    use understudy_net::listen::Remote;
    use understudy_net::tls::Subject;
    use understudy_rules::access::{Access, User};
    use understudy_rules::state::ClusterState;
    use understudy_types::NodeId;

    use super::*;

    fn refusal(enabled: bool, path: &str, subject: Option<Subject>) -> Option<Reason> {
        let access = Access { enabled, users: [("app".parse().unwrap(), User::default())].into(), ..Access::default() };
        let cluster = Arc::new(ClusterState { access: Arc::new(access), ..ClusterState::default() });
        let view = watch::channel(Arc::new(NodeView { cluster, ..NodeView::starting(NodeId::new(1)) })).1;
        let logins = Arc::new(Logins::new(view.clone(), Arc::new(understudy_engine::SystemClock)));
        let port = ClientPort { logins, relay: Relay::new(view, Default::default(), Default::default()) };

        let remote = Remote { address: "127.0.0.1:1".parse().unwrap(), is_tls: true, subject };
        let request = Request::builder().header("authorization", "Other secret").extension(remote);
        let mut request = request.body(Body::empty()).unwrap();
        let refusal = port.enter(Method::of(path), &mut request).err();
        assert!(refusal.is_some() || request.headers().is_empty());
        Some(RpcError::from_status(&refusal?).expect("a reason").reason)
    }

    #[test]
    fn a_caller_without_a_user_is_refused() {
        const COMMIT: &str = "/understudy.v1.Kv/Commit";
        assert_eq!(refusal(true, COMMIT, None), Some(Reason::Unauthenticated));
        let member = Subject::Member("app".parse::<understudy_types::NodeName>().unwrap().into());
        assert_eq!(refusal(true, COMMIT, Some(member)), Some(Reason::Unauthenticated));
        assert_eq!(refusal(true, COMMIT, Some(Subject::User("app".to_owned()))), None);
        assert_eq!(refusal(false, COMMIT, None), None);
        for path in ["/understudy.v1.Access/Login", "/understudy.v1.Access/WhoAmI", "/grpc.health.v1.Health/Check"] {
            assert_eq!(refusal(true, path, None), None, "{path}");
        }
    }
}
