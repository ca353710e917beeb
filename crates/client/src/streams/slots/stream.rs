//! One stream or page of a slot, from one primary.

use std::time::Duration;

use futures::FutureExt;
use http::uri::PathAndQuery;
use tonic::client::Grpc;
use tonic::{Request, Status, Streaming};
use understudy_api::codec::Codec;
use understudy_api::v1;
use understudy_api::v1::slots_client::SlotsClient;

use crate::call_error::CallError;
use crate::client::{Client, with_timeout};
use crate::transport::call::random_bytes;
use crate::transport::last_byte::LastByte;
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

/// The primary sends a message about once a second. After this time without a byte, the stream counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// What a stream that is not read holds in memory, and what a distant primary can send in one round trip.
const WINDOW_BYTES: u32 = 8 << 20;
const COPY_PATH: &str = "/understudy.v1.Slots/CopySlot";

/// The stream of [`Client::consume_once`]. Dropping it releases the slot.
pub struct ConsumeStream {
    address: String,
    start: v1::ConsumeResponse,
    messages: Streaming<v1::ConsumeResponse>,
    last_byte: LastByte,
}

impl ConsumeStream {
    async fn open(link: Link, request: Request<v1::ConsumeRequest>) -> Result<Self, Status> {
        let address = link.address().to_owned();
        let (link, last_byte) = LastByte::observe(link);
        let mut slots = SlotsClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut messages = slots.consume(request).await?.into_inner();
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
        let status = match self.last_byte.wait(SILENCE_MAX, self.messages.message()).await {
            Ok(Ok(Some(message))) => return Ok(message),
            Ok(Ok(None)) => ended(),
            Ok(Err(status)) => status,
            Err(_) => silent(),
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

    /// Like [`Client::copy_slot`], for a caller that repeats the call itself. The deadline ends when the page begins to arrive, so a
    /// large page also crosses a thin link.
    pub async fn copy_slot_once(&self, request: v1::CopySlotRequest) -> Result<v1::CopySlotResponse, CallError> {
        let begun = self.query(|primary, left| {
            // Other calls must not wait behind the page.
            let link = self.nodes().watch_link(primary.address());
            let link = link.map_err(|error| Status::invalid_argument(error.to_string()));
            let request = with_timeout(request.clone(), left);
            async move {
                let link = link?;
                let (observed, last_byte) = LastByte::observe(Link::clone(&link));
                let mut grpc = Grpc::new(observed).max_decoding_message_size(ANSWER_BYTES_MAX);
                // A unary call is the same on the wire, but would return only with the whole answer.
                let answer =
                    grpc.server_streaming(request, PathAndQuery::from_static(COPY_PATH), Codec::default()).await;
                Ok((link, last_byte, answer?.into_inner()))
            }
            .boxed()
        });
        let (link, last_byte, mut answer) = begun.await?;

        let page = async {
            let page = answer.message().await?.ok_or_else(ended)?;
            answer.trailers().await.map(|_| page)
        };
        let page = last_byte.wait(SILENCE_MAX, page).await.map_err(|_| silent()).flatten();
        page.map_err(|status| CallError::of_stream(link.address(), &status))
    }
}

fn silent() -> Status {
    Status::unavailable(format!("the primary has sent nothing for {SILENCE_MAX:?}"))
}

fn ended() -> Status {
    Status::unavailable("the primary ended the stream")
}
