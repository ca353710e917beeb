//! Stores the confirmations of a consumer. In the background, one commit covers all that have come meanwhile.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use understudy_api::v1;
use understudy_types::Position;

use crate::client::Client;
use crate::client::background::Ticket;
use crate::error::Error;
use crate::kv::write::{Request, Write};
use crate::transport::call::Delivery;

/// Confirms for a [`crate::Consumer`], also while another task waits for its next message. The caller must have processed all
/// commits up to each position that it confirms.
#[derive(Clone)]
pub struct Confirmer {
    client: Client,
    /// Has no position.
    request: Arc<v1::AdvanceSlotRequest>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    wanted: Position,
    stored: Position,
    /// Is set while `wanted` waits for the task to send it.
    unsent: Option<Ticket>,
    has_task: bool,
    error: Option<Error>,
}

impl Confirmer {
    pub(super) fn new(client: Client, request: v1::AdvanceSlotRequest) -> Self {
        Self { client, request: Arc::new(request), state: Arc::default() }
    }

    /// The same confirmer with another [`crate::Options::deadline`].
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { client: self.client.with_deadline(deadline), ..self.clone() }
    }

    pub(super) fn request(&self, position: Position) -> v1::AdvanceSlotRequest {
        v1::AdvanceSlotRequest { position: Some(position.into()), ..v1::AdvanceSlotRequest::clone(&self.request) }
    }

    pub async fn store(&self, position: Position) -> Result<(), Error> {
        self.client.send(Write::new(Request::AdvanceSlot(self.request(position).into()), Delivery::new())).await?;
        let mut state = self.state.lock();
        state.stored = state.stored.max(position);
        Ok(())
    }

    /// Stores the position in the background. [`Client::flush`] waits for that, and [`Confirmer::check`] tells of a failure.
    pub fn store_later(&self, position: Position) {
        let mut state = self.state.lock();
        state.wanted = state.wanted.max(position);
        state.unsent.get_or_insert_with(|| self.client.background().begin());
        if !std::mem::replace(&mut state.has_task, true) {
            tokio::spawn(self.clone().store_unsent());
        }
    }

    async fn store_unsent(self) {
        loop {
            let (_ticket, wanted) = {
                let mut state = self.state.lock();
                let Some(ticket) = state.unsent.take().filter(|_| state.stored < state.wanted) else {
                    state.has_task = false;
                    return;
                };
                (ticket, state.wanted)
            };
            if let Err(error) = self.store(wanted).await {
                self.state.lock().error = Some(error);
            }
        }
    }

    /// Returns the failure of a [`Confirmer::store_later`], once.
    pub fn check(&self) -> Result<(), Error> {
        self.state.lock().error.take().map_or(Ok(()), Err)
    }

    /// Stores the last position of [`Confirmer::store_later`], unless that is done.
    pub async fn store_last(&self) -> Result<(), Error> {
        let missing = {
            let mut state = self.state.lock();
            state.error = None;
            (state.stored < state.wanted).then_some(state.wanted)
        };
        match missing {
            Some(position) => self.store(position).await,
            None => Ok(()),
        }
    }

    /// Frees the slot after the consumer was dropped. Otherwise it is free as soon as the node notices the end of the stream.
    pub async fn release(&self) -> Result<(), Error> {
        let request =
            v1::ReleaseSlotRequest { name: self.request.name.clone(), consumer: self.request.consumer.clone() };
        Ok(self.client.release_slot(request).await.map(drop)?)
    }
}
