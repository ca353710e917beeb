//! When a request to a bucket is repeated. `object_store` does that, with jitter, after throttling, an error of the server and a
//! lost connection. But it counts its time from the start of the request, which a long transfer has used up when its connection
//! breaks. [`Store::repeat`] then begins the object again.

use std::time::Duration;

use http::StatusCode;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use object_store::{BackoffConfig, ClientOptions, ObjectStoreExt, RetryConfig};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use understudy_types::Backoff;
use understudy_types::text::causes;

use super::Store;
use super::explain::is_not_implemented;
use crate::repository::RepositoryError;

const PAUSE_MS_MIN: u64 = 200;
const PAUSE_MS_MAX: u64 = 3_000;
/// With the last pause, this stays below [`super::REQUEST_TIMEOUT`], so that the error has the answer of the server.
pub(super) const RETRY_MAX: Duration = Duration::from_secs(25);
/// An endpoint that has never answered is probably mistyped.
const FIRST_CONTACT_MAX: Duration = Duration::from_millis(500);
/// How often the transfer of one object is begun.
const TRANSFERS_MAX: usize = 5;
/// After a request without an answer, the bucket has this long to show that only one connection was dead.
const SILENCE_MAX: Duration = Duration::from_secs(3);

pub(super) const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(PAUSE_MS_MIN),
        max_backoff: Duration::from_millis(PAUSE_MS_MAX),
        base: 3.0,
    },
    max_retries: 100,
    retry_timeout: RETRY_MAX,
};
/// For the answers that `object_store` takes as final: a conflict, and throttling inside a batch.
pub(super) const BACKOFF: Backoff = Backoff::from_millis(PAUSE_MS_MIN, PAUSE_MS_MAX);

/// A failed attempt to transfer an object.
#[derive(Debug)]
pub(in crate::repository) struct Failure {
    pub(super) error: RepositoryError,
    pub(super) cause: Cause,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Cause {
    BrokenConnection,
    Silence,
    /// The server lacks a feature that the request needs.
    NotImplemented,
    /// Another attempt would fail in the same way.
    Lasting,
}

impl Cause {
    pub fn of(error: &object_store::Error) -> Self {
        if is_not_implemented(error) {
            return Self::NotImplemented;
        }

        // The circuit breaker wraps the original error.
        match causes(error).filter_map(|cause| cause.downcast_ref::<HttpError>()).last().map(HttpError::kind) {
            None | Some(HttpErrorKind::Connect) => Self::Lasting,
            Some(HttpErrorKind::Timeout) => Self::Silence,
            Some(_) => Self::BrokenConnection,
        }
    }
}

impl Failure {
    /// For an error after the server has begun to send an object.
    pub fn of_body(error: RepositoryError) -> Self {
        let is_interrupted = matches!(error, RepositoryError::Store { .. });
        Self { error, cause: if is_interrupted { Cause::BrokenConnection } else { Cause::Lasting } }
    }
}

impl From<RepositoryError> for Failure {
    fn from(error: RepositoryError) -> Self {
        Self { error, cause: Cause::Lasting }
    }
}

impl From<Failure> for RepositoryError {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl Store {
    /// Runs `transfer`, and again from its start if it loses its connection to the bucket.
    pub async fn repeat<T, F>(&self, path: &str, transfer: impl Fn() -> F) -> Result<T, RepositoryError>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let mut backoff = BACKOFF;
        let mut was_silent = false;
        for _ in 1..if self.is_bucket() { TRANSFERS_MAX } else { 1 } {
            let Failure { error, cause } = match Box::pin(transfer()).await {
                Ok(done) => return Ok(done),
                Err(failure) => failure,
            };
            match cause {
                Cause::BrokenConnection => {}
                Cause::Silence if !was_silent && self.is_answering(path).await => was_silent = true,
                Cause::Silence | Cause::NotImplemented | Cause::Lasting => return Err(error),
            }

            tracing::debug!(%error, "repeating a transfer");
            sleep(backoff.next_pause()).await;
        }
        Ok(Box::pin(transfer()).await?)
    }

    async fn is_answering(&self, path: &str) -> bool {
        let location = self.path(path);
        timeout(SILENCE_MAX.min(self.timeout), self.inner.head(&location)).await.is_ok()
    }
}

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(CircuitBreaker { client, outage: Mutex::new((None, FIRST_CONTACT_MAX)) }))
    }
}

/// Lets requests wait only for the beginning of an outage, so that a bucket which was lost with its site delays no promotion.
#[derive(Debug)]
struct CircuitBreaker {
    client: HttpClient,
    /// The first failure since the last answer, and for how long after it requests are repeated.
    outage: Mutex<(Option<Instant>, Duration)>,
}

/// The body of an answer with status 501.
#[derive(Debug, thiserror::Error)]
#[error("the server answers 501 Not Implemented: {0}")]
struct NotImplemented(String);

#[tonic::async_trait]
impl HttpService for CircuitBreaker {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let answer = self.send(request).await?;
        if answer.status() != StatusCode::NOT_IMPLEMENTED {
            return Ok(answer);
        }

        // `object_store` would repeat the request as after any error of the server, for longer than an operator waits.
        let body = answer.into_body().bytes().await.unwrap_or_default();
        Err(HttpError::new(HttpErrorKind::Unknown, NotImplemented(String::from_utf8_lossy(&body).into_owned())))
    }
}

impl CircuitBreaker {
    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sent_at = Instant::now();
        let answer = self.client.execute(request).await;
        let (began, time_limit) = &mut *self.outage.lock();
        if answer.is_ok() {
            (*began, *time_limit) = (None, RETRY_MAX);
        } else if began.get_or_insert_with(Instant::now).elapsed() > *time_limit {
            // `object_store` does not repeat this kind.
            return answer.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error));
        }

        match answer {
            // `object_store` repeats this kind for every method. All our writes may be repeated, also the conditional ones.
            Err(error) if error.kind() == HttpErrorKind::Interrupted => {
                Err(HttpError::new(HttpErrorKind::Request, error))
            }
            // This is how a proxy reports that its own connection broke, and `object_store` has no time left for a retry.
            Ok(answer) if answer.status().is_server_error() && sent_at.elapsed() >= RETRY_MAX => {
                let why = std::io::Error::other(format!("the transfer has ended with {}", answer.status()));
                Err(HttpError::new(HttpErrorKind::Interrupted, why))
            }
            answer => answer,
        }
    }
}
