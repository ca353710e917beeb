//! This port's step of the [admission](understudy_front::admission).
//!
//! A call gets its [`Caller`], or is refused before its request takes any memory. A stream, or a call that waits for a lock,
//! holds one of a limited number of permits, and ends when the port stops. With the metadata `hasleader`, a call is refused and
//! a stream ends while this node has no [leader](super::leader), so that its client turns to another node.

use std::future::pending;
use std::sync::Arc;

use futures::FutureExt;
use http::header::AUTHORIZATION;
use http::{Request, Response};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;
use understudy_api::error::{Reason, RpcError};
use understudy_database::access::Logins;
use understudy_database::activity::note_caller;
use understudy_database::refusals::EtcdRefusals;
use understudy_front::admission::{Entry, Port};
use understudy_front::budget::{Kind, TooLarge};
use understudy_front::credentials::{authorization, credentials};
use understudy_front::methods::Method;
use understudy_member::view::NodeView;
use understudy_rules::access::{self, AccessDenial, Caller, Need, Secret};
use understudy_types::WatchExt;

use crate::error::{EtcdError, own_limit, translate, translate_status};
use crate::methods::is_etcds;

pub(crate) const TOKEN: &str = "token";
pub(crate) const HAS_LEADER: &str = "hasleader";

pub(crate) struct EtcdPort {
    pub logins: Arc<Logins>,
    pub has_leader: watch::Receiver<bool>,
    /// One permit for each stream and waiting call.
    pub permits: Arc<Semaphore>,
    /// The streams of keep-alives have permits of their own.
    pub keep_alives: Arc<Semaphore>,
    pub refusals: Arc<EtcdRefusals>,
    pub stop: CancellationToken,
}

/// The token with which a stream began. What runs on the stream outlives the token, but nothing new begins (INV-RIGHTS).
#[derive(Clone)]
pub(crate) struct StreamToken {
    logins: Arc<Logins>,
    token: Secret,
}

impl StreamToken {
    /// Counts as a use of the token. An expired one stays expired.
    pub fn extend(&self) {
        self.logins.use_etcd_token(&self.logins.view(), self.token.expose()).ok();
    }

    /// The caller of the stream, as if it sent the token now.
    pub fn present(&self, caller: &Caller) -> Caller {
        let mut caller = caller.clone();
        if let Caller::Client(credentials) = &mut caller {
            credentials.login = Some(self.logins.use_etcd_token(&self.logins.view(), self.token.expose()));
        }
        caller
    }
}

impl Port for EtcdPort {
    fn enter(&self, method: &'static Method, request: &mut Request<Body>) -> Result<Entry, Status> {
        let view = self.logins.view();
        let caller = self.caller(&view, method, request)?;
        if method.needs_user {
            check_user(&view, &caller, method)?;
        }

        let needs_leader = is_etcds(method) && request.headers().get(HAS_LEADER).is_some_and(|value| value == "true");
        if needs_leader && !self.has_leader.get() {
            return Err(EtcdError::NoLeader.into());
        }
        if !method.is_etcd_stream {
            return Ok(Entry::Serve(caller));
        }

        let permits = if method.kind == Kind::KeepAlive { &self.keep_alives } else { &self.permits };
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
            let why = "this node is at its limit of streams and waiting calls, which grows with a memory of up to 2GiB";
            self.refusals.note(&RpcError::new(Reason::NodeBusy, why));
            return Err(EtcdError::TooManyRequests.into());
        };
        let has_leader = (needs_leader && method.streams_answers).then(|| self.has_leader.clone());
        Ok(Entry::ServeUntil(caller, end(permit, self.stop.child_token(), has_leader).boxed()))
    }

    fn note_unadmitted(&self, why: &RpcError) {
        if why.reason == Reason::NodeBusy {
            let message = "this node is at its limit of connections; raise the setting max_connections".to_owned();
            self.refusals.note(&RpcError { message, ..why.clone() });
        }
    }

    fn translate(&self, response: Response<Body>) -> Response<Body> {
        let Some(status) = Status::from_header_map(response.headers()).map(translate_status) else { return response };
        if let Some(error) = own_limit(&status) {
            self.refusals.note(&error);
        }
        status.into_http()
    }

    fn too_large(&self) -> TooLarge {
        |_, _| EtcdError::RequestTooLarge.into()
    }
}

impl EtcdPort {
    fn caller(&self, view: &NodeView, method: &Method, request: &mut Request<Body>) -> Result<Caller, Status> {
        let unknown = || RpcError::internal("the connection of the request is unknown");
        let mut credentials = credentials(&self.logins, view, request).ok_or_else(unknown)?;
        let token = token_of(request);
        if let Some(token) = token {
            credentials.login = Some(self.logins.use_etcd_token(view, token));
        }

        if method.streams_answers
            && let Some(token) = token
        {
            let token = StreamToken { logins: Arc::clone(&self.logins), token: Secret::new(token.to_owned()) };
            request.extensions_mut().insert(token);
        }
        request.headers_mut().remove(TOKEN);
        request.headers_mut().remove(AUTHORIZATION);
        note_caller(view.access(), &credentials);
        Ok(Caller::Client(credentials))
    }
}

/// gRPC clients send their token as `token`, and those of the gateway as `authorization` without a scheme.
pub(crate) fn token_of<B>(request: &Request<B>) -> Option<&str> {
    let given = [request.headers().get(TOKEN), request.headers().get(AUTHORIZATION)];
    let mut texts = given.into_iter().flatten().filter_map(|value| value.to_str().ok());
    texts.find(|text| !text.is_empty() && !text.contains(' ')).or_else(|| authorization(request, "Bearer"))
}

/// The called method makes the full check. After the errors for a missing or an invalid token, clients log in again.
fn check_user(view: &NodeView, caller: &Caller, method: &Method) -> Result<(), Status> {
    let Err(denied) = access::check(view.access(), caller, Need::User) else { return Ok(()) };
    let refusal = view.refuse(caller, &format!("the call {}", &method.path[1..]), &denied);
    Err(match denied {
        AccessDenial::Anonymous => EtcdError::UserEmpty.into(),
        AccessDenial::UnknownUser(_) | AccessDenial::Unproved { .. } => EtcdError::PermissionDenied.into(),
        AccessDenial::Token(_)
        | AccessDenial::NoHostRule { .. }
        | AccessDenial::Role { .. }
        | AccessDenial::Keys { .. } => translate(refusal),
    })
}

/// Holds the permit of a call, and is ready when the call must end.
async fn end(
    _permit: OwnedSemaphorePermit,
    stop: CancellationToken,
    has_leader: Option<watch::Receiver<bool>>,
) -> Status {
    let leader_lost = async {
        match has_leader {
            Some(mut has_leader) => drop(has_leader.wait_for(|has_leader| !has_leader).await),
            None => pending().await,
        }
    };
    tokio::select! {
        biased;
        () = stop.cancelled() => EtcdError::Stopped.into(),
        () = leader_lost => EtcdError::NoLeader.into(),
    }
}

#[cfg(test)]
mod tests {
    use understudy_net::listen::Remote;
    use understudy_types::NodeId;
    use understudy_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

    use super::*;

    const WATCH: &str = "/etcdserverpb.Watch/Watch";
    const LOCK: &str = "/v3lockpb.Lock/Lock";
    const RANGE: &str = "/etcdserverpb.KV/Range";

    fn port(has_leader: &watch::Sender<bool>) -> Arc<EtcdPort> {
        let view = watch::channel(Arc::new(NodeView::starting(NodeId::new(1)))).1;
        Arc::new(EtcdPort {
            logins: Arc::new(Logins::new(view, Arc::new(understudy_engine::SystemClock))),
            has_leader: has_leader.subscribe(),
            permits: Arc::new(Semaphore::new(2)),
            keep_alives: Arc::new(Semaphore::new(1)),
            refusals: Arc::default(),
            stop: CancellationToken::new(),
        })
    }

    fn call(port: &EtcdPort, path: &str, needs_leader: bool) -> Result<Entry, Status> {
        let request = Request::post(path).header(HAS_LEADER, needs_leader.to_string());
        let request = request.extension(Remote::plain("127.0.0.1:1".parse().unwrap()));
        port.enter(Method::of(path), &mut request.body(Body::empty()).unwrap())
    }

    /// `None` while the call goes on.
    fn error(entry: &mut Result<Entry, Status>) -> Option<String> {
        match entry {
            Ok(Entry::ServeUntil(_, end)) => Some(end.now_or_never()?.message().to_owned()),
            Ok(Entry::Serve(_) | Entry::Relay(_)) => None,
            Err(status) => Some(status.message().to_owned()),
        }
    }

    #[tokio::test]
    async fn streams_and_waiting_calls_are_limited_and_end_with_the_port() {
        let port = port(&watch::Sender::new(true));
        let (first, mut lock) = (call(&port, WATCH, false), call(&port, LOCK, false));
        assert_eq!(error(&mut call(&port, WATCH, false)), Some(EtcdError::TooManyRequests.to_string()));
        assert_eq!(error(&mut call(&port, RANGE, false)), None);
        assert_eq!(error(&mut call(&port, "/etcdserverpb.Lease/LeaseKeepAlive", false)), None);
        assert_eq!(port.refusals.recent().len(), 1);
        drop(first);
        let mut second = call(&port, WATCH, false);
        assert_eq!(error(&mut second), None);
        port.stop.cancel();
        assert_eq!([error(&mut second), error(&mut lock)], [(); 2].map(|()| Some(EtcdError::Stopped.to_string())));
        assert_eq!(port.permits.available_permits(), 2);
    }

    #[tokio::test]
    async fn only_calls_that_need_a_leader_fail_without_one() {
        let has_leader = watch::Sender::new(true);
        let port = port(&has_leader);
        let (mut needing, mut other) = (call(&port, WATCH, true), call(&port, WATCH, false));
        assert_eq!(error(&mut needing), None);
        has_leader.send_replace(false);
        let no_leader = Some(EtcdError::NoLeader.to_string());
        assert_eq!([error(&mut needing), error(&mut other)], [no_leader.clone(), None]);
        assert_eq!(error(&mut call(&port, RANGE, true)), no_leader);
        assert_eq!(error(&mut call(&port, RANGE, false)), None);
    }

    #[tokio::test]
    async fn only_refusals_for_limits_that_etcd_lacks_are_noted() {
        let port = port(&watch::Sender::new(true));
        for (limit, noted) in [(VALUE_BYTES_MAX, 0), (KEY_BYTES_MAX, 1)] {
            port.translate(Status::from(RpcError::limit_exceeded("it", limit + 1, limit, "bytes")).into_http());
            assert_eq!(port.refusals.recent().len(), noted);
        }
    }
}
