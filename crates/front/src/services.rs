//! The handlers of a port, by the row of their call.

use std::convert::Infallible;
use std::sync::Arc;

use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

use crate::methods::Method;

/// The future of tonic's generated servers.
pub type Reply = BoxFuture<'static, Result<Response<Body>, Infallible>>;
pub type Handler = Arc<dyn Fn(Request<Body>) -> Reply + Send + Sync>;

#[derive(Clone)]
pub struct Services(Vec<Option<Handler>>);

impl Default for Services {
    fn default() -> Self {
        Self(vec![None; Method::all().len()])
    }
}

impl Services {
    /// Adds a generated server, which is always ready.
    pub fn with<S>(mut self, server: S) -> Self
    where
        S: Service<Request<Body>, Future = Reply> + NamedService + Clone + Send + Sync + 'static,
    {
        assert!(methods_of(S::NAME).next().is_some(), "{} has no rows in the table of calls", S::NAME);
        let handler: Handler = Arc::new(move |request| server.clone().call(request));
        for method in methods_of(S::NAME) {
            self.0[method.index] = Some(Arc::clone(&handler));
        }
        self
    }

    /// Serves one call without the generated code. Panics if `path` has no row.
    pub fn with_handler(mut self, path: &str, handler: Handler) -> Self {
        self.0[Method::of(path).index] = Some(handler);
        self
    }

    pub(crate) fn get(&self, method: &Method) -> Option<&Handler> {
        self.0.get(method.index)?.as_ref()
    }
}

fn methods_of(service: &str) -> impl Iterator<Item = &'static Method> {
    Method::all().iter().filter(move |method| method.service() == service)
}

/// The size of the largest request to this server.
pub fn bytes_max<S: NamedService>(_: &S) -> usize {
    methods_of(S::NAME).map(|method| method.bytes_max).max().unwrap_or_default()
}

/// Adds generated servers to [`Services`], and gives their decoders the limits of the table.
#[macro_export]
macro_rules! services {
    ($services:expr; $($server:expr),+ $(,)?) => {
        $services$(.with({
            let server = $server;
            let bytes_max = $crate::services::bytes_max(&server);
            server.max_decoding_message_size(bytes_max)
        }))+
    };
}
