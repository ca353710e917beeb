//! Separates the calls that need no user from the rest of their service. They have a budget of their own, of which one address gets
//! only a part, so that a stranger cannot keep others from logging in.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use http::{Request, Response};
use parking_lot::Mutex;
use tonic::Status;
use tonic::server::NamedService;
use tower::Service;
use understudy_admin::access::origin;
use understudy_api::error::RpcError;
use understudy_net::listen::Remote;
use understudy_types::limits::ADDRESS_LOGINS_MAX;

use crate::caller::OPEN_PATHS;

/// More than may wait for a hash, because a password that was right before needs none.
const ADDRESS_CALLS_MAX: usize = 2 * ADDRESS_LOGINS_MAX;

type InProgress = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

#[derive(Clone)]
pub struct OpenCalls<S> {
    open: S,
    others: S,
    in_progress: InProgress,
}

impl<S> OpenCalls<S> {
    pub fn new(open: S, others: S) -> Self {
        Self { open, others, in_progress: InProgress::default() }
    }
}

/// One call of an address.
struct Place(InProgress, IpAddr);

impl Place {
    fn take(in_progress: &InProgress, address: IpAddr) -> Option<Self> {
        let mut calls = in_progress.lock();
        let count = calls.entry(address).or_default();
        (*count < ADDRESS_CALLS_MAX).then(|| {
            *count += 1;
            Self(Arc::clone(in_progress), address)
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut calls = self.0.lock();
        if let Some(count) = calls.remove(&self.1).filter(|count| *count > 1) {
            calls.insert(self.1, count - 1);
        }
    }
}

impl<S: NamedService> NamedService for OpenCalls<S> {
    const NAME: &'static str = S::NAME;
}

impl<B, R, S> Service<Request<B>> for OpenCalls<S>
where
    S: Service<Request<B>, Response = Response<R>, Future: Send + 'static, Error: Send + 'static>,
    R: Default + Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        std::task::ready!(self.open.poll_ready(context))?;
        self.others.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !OPEN_PATHS.contains(&request.uri().path()) {
            return self.others.call(request).boxed();
        }
        let address = request.extensions().get::<Remote>().map(|remote| origin(remote.address.ip()));
        match address.and_then(|address| Place::take(&self.in_progress, address)) {
            Some(place) => self.open.call(request).inspect(move |_| drop(place)).boxed(),
            None => {
                let busy =
                    RpcError::node_busy("the request", ADDRESS_CALLS_MAX, "logins from this address are in progress");
                ready(Ok(Status::from(busy).into_http())).boxed()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    #[test]
    fn stalled_logins_of_one_address_do_not_block_another() {
        let stalling = tower::service_fn(|_: Request<()>| std::future::pending::<Result<Response<()>, Infallible>>());
        let mut service = OpenCalls::new(stalling, stalling);
        let mut call = |address: &str| {
            let remote = Remote { address: address.parse().unwrap(), is_tls: false, subject: None };
            service.call(Request::builder().uri(OPEN_PATHS[0]).extension(remote).body(()).unwrap())
        };
        let stalled: Vec<_> = (0..ADDRESS_CALLS_MAX).map(|_| call("10.0.0.1:1")).collect();
        assert!(call("10.0.0.1:2").now_or_never().is_some(), "it is refused at once");
        assert!(call("10.0.0.2:1").now_or_never().is_none());
        drop(stalled);
        assert!(service.in_progress.lock().is_empty());
    }
}
