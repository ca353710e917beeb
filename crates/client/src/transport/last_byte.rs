//! Measures the silence of an answer in bytes. Whole messages are no measure, because a large one takes long on a thin link.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::Response;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tower::util::MapResponse;

use crate::transport::link::Link;

type Answer = Response<Body>;

/// When the last part of an answer was read.
#[derive(Clone)]
pub(crate) struct LastByte(Arc<Mutex<Instant>>);

impl LastByte {
    /// Observes the answers to the calls over the returned service.
    pub(crate) fn observe(link: Link) -> (MapResponse<Link, impl FnOnce(Answer) -> Answer + Clone>, Self) {
        let last_byte = Self(Arc::new(Mutex::new(Instant::now())));
        let observer = last_byte.clone();
        let observe = move |response: Answer| response.map(|body| observer.observe_body(body));
        (MapResponse::new(link, observe), last_byte)
    }

    fn observe_body(self, body: Body) -> Body {
        self.restart();
        Body::new(body.map_frame(move |frame| {
            self.restart();
            frame
        }))
    }

    /// Counts the silence from now on.
    pub(crate) fn restart(&self) {
        *self.0.lock() = Instant::now();
    }

    /// Waits for `message`, until no byte has arrived for `silence_max`.
    pub(crate) async fn wait<T>(&self, silence_max: Duration, message: impl Future<Output = T>) -> Result<T, Elapsed> {
        let mut message = pin!(message);
        loop {
            let since = *self.0.lock();
            let outcome = timeout_at(since + silence_max, &mut message).await;
            if outcome.is_ok() || *self.0.lock() == since {
                return outcome;
            }
        }
    }
}
