//! One stream of a slot, from one primary.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Request, Status, Streaming};
use tower::ServiceExt;
use understudy_api::v1;
use understudy_api::v1::slots_client::SlotsClient;

use crate::call_error::CallError;
use crate::client::{Client, with_timeout};
use crate::transport::call::{explain_unknown_call, random_bytes};
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

/// The primary sends a message about once a second. After this time without a byte, the stream counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// What a stream that is not read holds in memory, and what a distant primary can send in one round trip.
const WINDOW_BYTES: u32 = 8 << 20;

/// The stream of [`Client::consume_once`]. Dropping it releases the slot.
pub struct ConsumeStream {
    address: String,
    start: v1::ConsumeResponse,
    messages: Streaming<v1::ConsumeResponse>,
    last_byte: LastByte,
}

/// When the last byte was read. Whole messages are no measure, because a large one takes long on a slow connection.
#[derive(Clone)]
struct LastByte(Arc<Mutex<Instant>>);

impl LastByte {
    fn note(&self) {
        *self.0.lock() = Instant::now();
    }

    fn deadline(&self) -> Instant {
        *self.0.lock() + SILENCE_MAX
    }

    fn observe(self, body: Body) -> Body {
        Body::new(body.map_frame(move |frame| {
            self.note();
            frame
        }))
    }
}

impl ConsumeStream {
    async fn open(link: Link, request: Request<v1::ConsumeRequest>) -> Result<Self, Status> {
        let address = link.address().to_owned();
        let last_byte = LastByte(Arc::new(Mutex::new(Instant::now())));
        let observer = last_byte.clone();
        let link = link.map_response(move |response: http::Response<Body>| response.map(|body| observer.observe(body)));
        let mut slots = SlotsClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut messages = slots.consume(request).await.map_err(explain_unknown_call)?.into_inner();
        let start = messages.message().await?.ok_or_else(ended)?;
        Ok(Self { address, start, messages, last_byte })
    }

    /// The first message, which [`ConsumeStream::next`] does not return. It has no commits, and tells where the stream
    /// begins, the consumer, the system id and the kind of the slot.
    pub fn start(&self) -> &v1::ConsumeResponse {
        &self.start
    }

    /// Waits for the next message, which may have no commits. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// Every error ends the stream. After [`CallError::Unavailable`], a new stream can continue: the primary has
    /// failed, stepped down or fallen silent, or the login has expired.
    pub async fn next(&mut self) -> Result<v1::ConsumeResponse, CallError> {
        let status = loop {
            let deadline = self.last_byte.deadline();
            match timeout_at(deadline, self.messages.message()).await {
                Ok(Ok(Some(message))) => return Ok(message),
                Ok(Ok(None)) => break ended(),
                Ok(Err(status)) => break status,
                Err(_) if self.last_byte.deadline() > deadline => {}
                Err(_) => break Status::unavailable(format!("the primary has sent nothing for {SILENCE_MAX:?}")),
            }
        };
        Err(CallError::of_stream(&self.address, &status))
    }
}

impl Client {
    /// Opens one stream of a slot at the primary, for a caller that resumes it itself; [`Client::consume`] does so
    /// automatically. An empty `consumer` is replaced by a random one.
    pub async fn consume_once(&self, mut request: v1::ConsumeRequest) -> Result<ConsumeStream, CallError> {
        if request.consumer.is_empty() {
            // If the server chose it, a retry would find the slot in use by the attempt before.
            request.consumer = format!("{:032x}", u128::from_be_bytes(random_bytes()));
        }
        self.query(|primary, left| {
            // On a shared connection, a stream that is not read would hold up its own confirmations.
            let link = self.nodes().new_link(primary.address(), WINDOW_BYTES, 2 * WINDOW_BYTES);
            let link = link.map_err(|error| Status::invalid_argument(error.to_string()));
            let request = with_timeout(request.clone(), left);
            async move { ConsumeStream::open(link?, request).await }.boxed()
        })
        .await
    }
}

fn ended() -> Status {
    Status::unavailable("the primary ended the stream")
}
