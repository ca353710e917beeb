//! What all writes share, and how one attempt of a call is made.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::{Request, Response, Status};
use understudy_api::v1;
use understudy_types::{DurabilityLevel, Position, RequestId, unix_ms};

use crate::client::{Client, with_timeout};
use crate::error::Error;
use crate::kv::commit::commit_error;
use crate::transport::link::Link;
use crate::transport::resend::SentAt;
use crate::transport::route::{CallKind, Failure};

/// One attempt of a call at one node.
pub(crate) type Attempt<T> = BoxFuture<'static, Result<T, Status>>;

/// How a write is sent, whatever it writes. The defaults come from [`crate::Options`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Delivery {
    pub(crate) request_id: RequestId,
    /// The caller gave the request id: an earlier call may have taken effect, or may still do so.
    pub(crate) is_repeated: bool,
    pub(crate) level: Option<DurabilityLevel>,
    pub(crate) deadline: Option<Duration>,
}

impl Delivery {
    /// With a new request id: the time, and 80 random bits. Servers store ascending ids faster than random ones.
    pub(crate) fn new() -> Self {
        let mut id = random_bytes::<16>();
        id[..6].copy_from_slice(&unix_ms().to_be_bytes()[2..]);
        Self::with_id(RequestId::new(id))
    }

    /// For the first attempt with this id.
    pub(crate) fn with_id(request_id: RequestId) -> Self {
        Self { request_id, is_repeated: false, level: None, deadline: None }
    }

    pub(crate) fn repeat(&mut self, request_id: RequestId) {
        (self.request_id, self.is_repeated) = (request_id, true);
    }

    pub(crate) fn id_to_wire(&self) -> Bytes {
        Bytes::copy_from_slice(self.request_id.as_bytes())
    }

    pub(crate) fn level_to_wire(&self, default: Option<DurabilityLevel>) -> i32 {
        self.level.or(default).map_or(v1::Durability::Unspecified, v1::Durability::from).into()
    }
}

pub(crate) fn random_bytes<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).expect("the operating system provides random bytes");
    bytes
}

impl Client {
    /// Sends a request that carries the request id of `delivery` to the primary, until its outcome is known or the
    /// deadline has passed.
    pub(crate) async fn write<T>(
        &self,
        delivery: Delivery,
        send: impl Fn(Link, Duration) -> Attempt<T>,
    ) -> Result<T, Error> {
        let kind = CallKind::Write(delivery.is_repeated.then(SentAt::now));
        let deadline = delivery.deadline.unwrap_or(self.options().deadline);
        self.at_primary(deadline, kind, send).await.map_err(|failure| {
            let maybe_applied = failure.maybe_applied || delivery.is_repeated;
            commit_error(Failure { maybe_applied, ..failure }, delivery.request_id)
        })
    }
}

/// Makes the attempts of a call. Each one passes a copy of `request` to `call`.
pub(crate) fn attempts<R, T, F>(
    request: R,
    call: fn(Link, Request<R>) -> F,
) -> impl Fn(Link, Duration) -> Attempt<T> + Send + Sync
where
    R: Clone + Send + Sync,
    F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
{
    move |link, left| {
        let answer = call(link, with_timeout(request.clone(), left));
        async move { answer.await.map(Response::into_inner) }.boxed()
    }
}

/// The position in an answer; zero when the node did not send one.
pub(crate) fn position(message: Option<v1::Position>) -> Position {
    message.map(Position::from).unwrap_or_default()
}
