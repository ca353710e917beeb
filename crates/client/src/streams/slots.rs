//! Replication slots: positions that the cluster remembers for a consumer. The calls take and return the messages of
//! `slot.proto`, go to the primary, and are retried until the deadline. An empty `request_id` is replaced by a new one.

mod confirmer;
mod consumer;
mod stream;

use understudy_api::v1;
use understudy_api::v1::slots_client::SlotsClient;

pub use self::confirmer::Confirmer;
pub use self::consumer::Consumer;
pub use self::stream::ConsumeStream;
use crate::call_error::{CallError, ensure_request_id};
use crate::client::Client;
use crate::transport::call::attempts;
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

pub(crate) fn service(link: Link) -> SlotsClient<Link> {
    SlotsClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Client {
    /// Creates a slot, which keeps the commits after the returned position until they are confirmed.
    pub async fn create_slot(&self, mut request: v1::CreateSlotRequest) -> Result<v1::CreateSlotResponse, CallError> {
        ensure_request_id(&mut request.request_id);
        self.change(attempts(request, |link, request| async move { service(link).create_slot(request).await })).await
    }

    /// Drops a slot, unless another consumer has it.
    pub async fn drop_slot(&self, mut request: v1::DropSlotRequest) -> Result<v1::DropSlotResponse, CallError> {
        ensure_request_id(&mut request.request_id);
        self.change(attempts(request, |link, request| async move { service(link).drop_slot(request).await })).await
    }

    pub async fn list_slots(&self) -> Result<v1::ListSlotsResponse, CallError> {
        let request = v1::ListSlotsRequest {};
        self.query(attempts(request, |link, request| async move { service(link).list_slots(request).await })).await
    }

    /// Confirms a position, which releases the WAL before it. A [`Consumer`] uses [`Consumer::confirm`].
    pub async fn advance_slot(&self, request: v1::AdvanceSlotRequest) -> Result<v1::AdvanceSlotResponse, CallError> {
        self.change(attempts(request, |link, request| async move { service(link).advance_slot(request).await })).await
    }

    async fn release_slot(&self, request: v1::ReleaseSlotRequest) -> Result<v1::ReleaseSlotResponse, CallError> {
        self.query(attempts(request, |link, request| async move { service(link).release_slot(request).await })).await
    }

    /// Reads one page of the keys of a logical slot.
    pub async fn copy_slot(&self, request: v1::CopySlotRequest) -> Result<v1::CopySlotResponse, CallError> {
        self.query(attempts(request, |link, request| async move { service(link).copy_slot(request).await })).await
    }
}
