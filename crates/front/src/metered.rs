//! A layer around all gRPC services that counts the answered requests by method and status.
//!
//! A failed unary call and a refused stream have their status in the response headers. A response without a status
//! there has begun successfully. Calls of unknown methods are answered with UNIMPLEMENTED and share one label, so that
//! clients cannot create series by inventing names.

use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::{Request, Response};
use tower::{Layer, Service};
use understudy_telemetry::Telemetry;

/// The gRPC status code for an unknown method.
const UNIMPLEMENTED: i32 = 12;
/// The label for all unknown methods.
const UNKNOWN_METHOD: &str = "unknown";

#[derive(Clone)]
pub struct MeteredLayer {
    telemetry: Telemetry,
}

impl MeteredLayer {
    /// Counts only if `telemetry` is enabled.
    pub fn new(telemetry: Telemetry) -> Self {
        Self { telemetry }
    }
}

impl<S> Layer<S> for MeteredLayer {
    type Service = Metered<S>;

    fn layer(&self, inner: S) -> Metered<S> {
        Metered { inner, telemetry: self.telemetry.clone() }
    }
}

/// A service whose requests are counted.
#[derive(Clone)]
pub struct Metered<S> {
    inner: S,
    telemetry: Telemetry,
}

impl<S, B, R> Service<Request<B>> for Metered<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: 'static,
    S::Future: Send + 'static,
    S::Error: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        if !self.telemetry.is_on() {
            return Either::Left(self.inner.call(request));
        }
        let uri = request.uri().clone();
        let telemetry = self.telemetry.clone();
        let answer = self.inner.call(request);
        let counted = async move {
            let response = answer.await?;
            let code = code(&response);
            let method = if code == UNIMPLEMENTED { UNKNOWN_METHOD } else { uri.path().trim_start_matches('/') };
            telemetry.instruments().requests.record(method, code);
            Ok(response)
        };
        Either::Right(counted.boxed())
    }
}

fn code<R>(response: &Response<R>) -> i32 {
    let status = response.headers().get("grpc-status");
    status.and_then(|status| status.to_str().ok()?.parse().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use understudy_telemetry::handle::Telemetry;

    use super::*;

    async fn call(telemetry: &Telemetry, path: &str, status: Option<&'static str>) {
        let inner = tower::service_fn(move |_: Request<()>| async move {
            let mut response = Response::new(());
            if let Some(status) = status {
                response.headers_mut().insert("grpc-status", http::HeaderValue::from_static(status));
            }
            Ok::<_, Infallible>(response)
        });
        let request = Request::builder().uri(path).body(()).unwrap();
        MeteredLayer::new(telemetry.clone()).layer(inner).call(request).await.unwrap();
    }

    #[tokio::test]
    async fn unknown_methods_share_one_series() {
        let telemetry = Telemetry::start("a", understudy_types::NodeId::new(1), true);
        call(&telemetry, "/understudy.v1.Kv/Get", None).await;
        call(&telemetry, "/understudy.v1.Kv/Get", Some("14")).await;
        for n in 0..1_000 {
            call(&telemetry, &format!("/understudy.v1.Kv/Made{n}"), Some("12")).await;
        }
        let mut seen = Vec::new();
        telemetry.instruments().requests.each(|method, code, count| seen.push((method.to_owned(), code, count)));
        let get = "understudy.v1.Kv/Get".to_owned();
        assert_eq!(seen, [(get.clone(), 0, 1), (get, 14, 1), ("unknown".to_owned(), 12, 1_000)]);
    }
}
