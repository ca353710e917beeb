//! The consumer of a slot, which continues at each new primary.

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use tokio::time::sleep;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_types::{Backoff, Position};

use super::{Confirmer, ConsumeStream};
use crate::call_error::CallError;
use crate::client::Client;
use crate::transport::call::position;

/// The pause before a new stream. It doubles while streams end before their second message.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);

/// Returns the commits of a slot in order and each once, also over failovers. A later consumer begins after the
/// confirmed position, so it gets again what this one has not confirmed. Dropping the consumer releases the slot.
pub struct Consumer {
    client: Client,
    start: v1::ConsumeResponse,
    position: Position,
    messages: BoxStream<'static, Result<v1::ConsumeResponse, CallError>>,
    confirmer: Confirmer,
}

impl Consumer {
    /// The first message; see [`ConsumeStream::start`].
    pub fn start(&self) -> &v1::ConsumeResponse {
        &self.start
    }

    /// Every commit up to here has been returned by [`Consumer::next`], and no later one.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Waits for the next message. One arrives about once a second, also without commits. Confirm those too, because the
    /// slot keeps the WAL of all keys. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// [`CallError::Unavailable`] when no primary has answered for [`crate::Options::deadline`]; the next call tries
    /// again. The error of a [`Consumer::confirm_later`] comes once. Any other error is final, and every later call
    /// returns it again.
    pub async fn next(&mut self) -> Result<v1::ConsumeResponse, CallError> {
        self.confirmer.check()?;
        self.next_message().await
    }

    /// Like [`Consumer::next`], but leaves the failures of confirmations to [`Confirmer::check`].
    pub async fn next_message(&mut self) -> Result<v1::ConsumeResponse, CallError> {
        let message = self.messages.next().await.expect("the stream has no end")?;
        self.position = position(message.position);
        Ok(message)
    }

    /// Tells the cluster that the commits up to `position` are not needed again. The future does not borrow the
    /// consumer, so it can run while [`Consumer::next`] is called.
    ///
    /// # Errors
    /// For a logical slot, a position after [`Consumer::position`] is refused, because commits would be skipped.
    pub fn confirm(&self, position: Position) -> BoxFuture<'static, Result<v1::AdvanceSlotResponse, CallError>> {
        if self.start.kind() == v1::SlotKind::Logical && position.lsn > self.position.lsn {
            let message = format!("cannot confirm {position}: the consumer has only received {}", self.position);
            return std::future::ready(Err(CallError::Refused(RpcError::invalid_argument(message)))).boxed();
        }
        let request = self.confirmer.request(position);
        let client = self.client.clone();
        async move { client.advance_slot(request).await }.boxed()
    }

    /// Confirms all that [`Consumer::next`] has returned, in the background. End with [`Consumer::close`], or a later
    /// consumer may get the last commits again.
    pub fn confirm_later(&mut self) {
        self.confirmer.store_later(self.position);
    }

    pub fn confirmer(&self) -> &Confirmer {
        &self.confirmer
    }

    /// Stores the last [`Consumer::confirm_later`], and returns when the slot is free.
    pub async fn close(self) -> Result<(), CallError> {
        self.confirmer.store_last().await?;
        drop(self.messages);
        Ok(self.confirmer.release().await?)
    }
}

/// Keeps the position between streams.
struct Follower {
    client: Client,
    /// Opens the next stream.
    request: v1::ConsumeRequest,
    /// A physical slot is confirmed independently of its stream, so each stream begins at the confirmed position.
    is_logical: bool,
    stream: Option<ConsumeStream>,
    backoff: Backoff,
    refusal: Option<CallError>,
}

impl Follower {
    async fn next(&mut self) -> Result<v1::ConsumeResponse, CallError> {
        if let Some(refusal) = &self.refusal {
            return Err(refusal.clone());
        }
        self.receive().await.inspect_err(|error| self.refusal = (!error.is_transient()).then(|| error.clone()))
    }

    async fn receive(&mut self) -> Result<v1::ConsumeResponse, CallError> {
        loop {
            let mut stream = match self.stream.take() {
                Some(stream) => stream,
                None => self.client.consume_once(self.request.clone()).await?,
            };
            match stream.next().await {
                Ok(message) => {
                    self.request.after = message.position.filter(|_| self.is_logical);
                    self.stream = Some(stream);
                    self.backoff = BACKOFF;
                    return Ok(message);
                }
                Err(error) if error.is_transient() => tracing::debug!(%error, "opening the stream of a slot again"),
                Err(error) => return Err(error),
            }
            drop(stream);
            sleep(self.backoff.next_pause()).await;
        }
    }
}

impl Client {
    /// Becomes the consumer of a slot. Only `name` must be set in the request.
    ///
    /// ```no_run
    /// # use understudy_client::v1::ConsumeRequest;
    /// # use understudy_client::{CallError, Client};
    /// # async fn example(client: Client) -> Result<(), CallError> {
    /// let mut consumer = client.consume(ConsumeRequest { name: "search".into(), ..Default::default() }).await?;
    /// loop {
    ///     for commit in consumer.next().await?.commits {
    ///         println!("{:?}", commit.changes);
    ///     }
    ///     consumer.confirm_later();
    /// }
    /// # }
    /// ```
    pub async fn consume(&self, request: v1::ConsumeRequest) -> Result<Consumer, CallError> {
        let name = request.name.clone();
        let stream = self.consume_once(request).await?;
        let start = stream.start().clone();
        let is_logical = start.kind() == v1::SlotKind::Logical;
        let request = v1::ConsumeRequest {
            name: name.clone(),
            consumer: start.consumer.clone(),
            after: start.position.filter(|_| is_logical),
            system_id: start.system_id.clone(),
        };
        let (client, stream) = (self.clone(), Some(stream));
        let follower = Follower { client, request, is_logical, stream, backoff: BACKOFF, refusal: None };
        // The stream owns the call in progress, so that cancelling `next` restarts neither a connection nor a timer.
        let messages = stream::unfold(follower, |mut follower| async move { Some((follower.next().await, follower)) });
        let position = position(start.position);
        let (consumer, system_id) = (start.consumer.clone(), start.system_id.clone());
        let confirmer =
            Confirmer::new(self.clone(), v1::AdvanceSlotRequest { name, position: None, consumer, system_id });
        Ok(Consumer { client: self.clone(), start, position, messages: messages.boxed(), confirmer })
    }
}
