//! Any write as a value, so that one whose outcome is unknown can be stored, and sent again by another process.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use prost::Message;
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};

use crate::client::{Client, with_timeout};
use crate::coordination::lease;
use crate::error::Error;
use crate::kv::read::ReadOptions;
use crate::kv::two_phase;
use crate::kv::txn::{can_write, check_txn};
use crate::streams::slots;
use crate::transport::call::{Attempt, Delivery};
use crate::transport::link::Link;
use crate::transport::pipeline::txn_at;

/// A request that changes something, for [`crate::Session::send`].
#[derive(Debug, Clone)]
pub struct Write {
    request: Request,
    delivery: Delivery,
}

/// A write that may have taken effect, or may still do so. To store it, keep [`Write::method`], [`Write::encode`] and the time.
#[derive(Debug, Clone)]
pub struct InDoubt {
    pub write: Write,
    /// No attempt that may have taken effect was sent earlier.
    pub sent_at: SystemTime,
}

macro_rules! requests {
    ($($variant:ident($message:ident) = $method:literal,)*) => {
        #[derive(Debug, Clone)]
        pub(crate) enum Request {
            $($variant(Arc<v1::$message>),)*
        }

        impl Request {
            fn decode(method: &str, bytes: Bytes) -> Result<Self, String> {
                let malformed = |error| format!("the request of {method} is malformed: {error}");
                match method {
                    $($method => Message::decode(bytes).map(Arc::new).map(Self::$variant).map_err(malformed),)*
                    _ => Err(format!("{method:?} is not the method of a write")),
                }
            }
        }

        impl Write {
            /// The service and the method in the API, such as `Kv/Txn`.
            pub fn method(&self) -> &'static str {
                match &self.request {
                    $(Request::$variant(_) => $method,)*
                }
            }

            /// The message of [`Write::method`].
            pub fn encode(&self) -> Vec<u8> {
                match &self.request {
                    $(Request::$variant(message) => message.encode_to_vec(),)*
                }
            }
        }
    };
}

requests! {
    Txn(TxnRequest) = "Kv/Txn",
    Prepare(PrepareRequest) = "TwoPhase/Prepare",
    CommitPrepared(FinishPreparedRequest) = "TwoPhase/CommitPrepared",
    RollbackPrepared(FinishPreparedRequest) = "TwoPhase/RollbackPrepared",
    CreateSlot(CreateSlotRequest) = "Slots/CreateSlot",
    DropSlot(DropSlotRequest) = "Slots/DropSlot",
    AdvanceSlot(AdvanceSlotRequest) = "Slots/AdvanceSlot",
    RevokeLease(RevokeLeaseRequest) = "Leases/Revoke",
}

impl Request {
    /// Such a request is a bulk command, like [`Client::delete_range`].
    fn only_deletes_range(&self) -> bool {
        let Self::Txn(request) = self else { return false };
        let Some(txn) = &request.txn else { return false };
        txn.compares.is_empty() && matches!(txn.then[..], [v1::Step { step: Some(v1::step::Step::DeleteRange(_)) }])
    }

    /// The request id and the durability level, where the message has them.
    fn delivery_fields(&mut self) -> (Option<&mut Bytes>, Option<&mut i32>) {
        match self {
            Self::Txn(request) => {
                let request = Arc::make_mut(request);
                (Some(&mut request.request_id), Some(&mut request.durability))
            }
            Self::Prepare(request) => {
                let request = Arc::make_mut(request);
                (Some(&mut request.request_id), Some(&mut request.durability))
            }
            Self::CommitPrepared(request) | Self::RollbackPrepared(request) => {
                let request = Arc::make_mut(request);
                (Some(&mut request.request_id), Some(&mut request.durability))
            }
            Self::CreateSlot(request) => (Some(&mut Arc::make_mut(request).request_id), None),
            Self::DropSlot(request) => (Some(&mut Arc::make_mut(request).request_id), None),
            Self::RevokeLease(request) => (Some(&mut Arc::make_mut(request).request_id), None),
            Self::AdvanceSlot(_) => (None, None),
        }
    }

    /// Every answer takes the form of that of a transaction.
    fn attempt(&self, link: Link, left: Duration) -> Attempt<v1::TxnResponse> {
        fn timed<R: Clone>(request: &Arc<R>, left: Duration) -> tonic::Request<R> {
            with_timeout(R::clone(request), left)
        }
        let done = |position, token| v1::TxnResponse { succeeded: true, position, token, ..Default::default() };
        let finished = move |answer: tonic::Response<v1::CommitResponse>| {
            let answer = answer.into_inner();
            v1::TxnResponse { already_done: answer.already_done, ..done(answer.position, answer.token) }
        };

        match self {
            Self::Txn(request) => txn_at(link, Arc::clone(request), left),
            Self::Prepare(request) => {
                let request = timed(request, left);
                async move { Ok(two_phase::service(link).prepare(request).await?.into_inner()) }.boxed()
            }
            Self::CommitPrepared(request) => {
                let request = timed(request, left);
                async move { two_phase::service(link).commit_prepared(request).await }.map_ok(finished).boxed()
            }
            Self::RollbackPrepared(request) => {
                let request = timed(request, left);
                async move { two_phase::service(link).rollback_prepared(request).await }.map_ok(finished).boxed()
            }
            Self::CreateSlot(request) => {
                let request = timed(request, left);
                let answer = async move { slots::service(link).create_slot(request).await };
                answer.map_ok(move |answer| done(answer.into_inner().position, Bytes::new())).boxed()
            }
            Self::DropSlot(request) => {
                let request = timed(request, left);
                let answer = async move { slots::service(link).drop_slot(request).await };
                answer.map_ok(move |_| done(None, Bytes::new())).boxed()
            }
            Self::AdvanceSlot(request) => {
                let request = timed(request, left);
                let answer = async move { slots::service(link).advance_slot(request).await };
                answer.map_ok(move |answer| done(answer.into_inner().confirmed, Bytes::new())).boxed()
            }
            Self::RevokeLease(request) => {
                let request = timed(request, left);
                // Each attempt decides, because a refusal after a lost answer would otherwise be an unknown outcome.
                let is_gone = |status: &tonic::Status| {
                    RpcError::from_status(status).is_some_and(|error| error.reason == Reason::UnknownLease)
                };
                async move {
                    match lease::service(link).revoke(request).await.map(tonic::Response::into_inner) {
                        Ok(answer) => Ok(done(answer.position, answer.token)),
                        Err(status) if is_gone(&status) => Ok(done(None, Bytes::new())),
                        Err(status) => Err(status),
                    }
                }
                .boxed()
            }
        }
    }
}

impl Write {
    /// Reads the message of a method such as `Kv/Txn`. An empty request id is replaced by a new one. With any other, an earlier
    /// call may have made the write; see [`crate::Commit::request_id`].
    pub fn decode(method: &str, message: Bytes) -> Result<Self, Error> {
        let mut request = Request::decode(method, message).map_err(Error::invalid)?;
        let mut delivery = Delivery::new();
        if request.only_deletes_range() {
            delivery.request_id = delivery.request_id.marked_as_bulk();
        }
        if let Some(given) = request.delivery_fields().0
            && let Some(request_id) = convert::request_id(given)?
        {
            delivery.repeat(request_id);
        }
        Ok(Self::new(request, delivery))
    }

    pub(crate) fn new(mut request: Request, delivery: Delivery) -> Self {
        if let Some(request_id) = request.delivery_fields().0 {
            *request_id = delivery.id_to_wire();
        }
        Self { request, delivery }
    }

    /// Empty for the confirmation of a slot, which is harmless to repeat.
    pub fn request_id(&self) -> Bytes {
        if matches!(self.request, Request::AdvanceSlot(_)) { Bytes::new() } else { self.delivery.id_to_wire() }
    }

    /// Whether the write has the same effect if it is made twice.
    pub fn is_idempotent(&self) -> bool {
        matches!(self.request, Request::AdvanceSlot(_) | Request::RevokeLease(_))
    }

    /// The same write for a later call, with the deadline of that call's client.
    pub(crate) fn repeated(&self) -> Self {
        let delivery = Delivery { is_repeated: true, deadline: None, ..self.delivery };
        Self { request: self.request.clone(), delivery }
    }

    fn txn(&self) -> Option<&v1::Txn> {
        if let Request::Txn(request) = &self.request {
            return request.txn.as_ref();
        }
        let Request::Prepare(request) = &self.request else { return None };
        request.txn.as_ref()
    }
}

impl Client {
    /// A transaction that cannot write is a linearizable read, whose outcome is never unknown.
    pub(crate) async fn send(&self, mut write: Write) -> Result<v1::TxnResponse, Error> {
        write.txn().map(check_txn).transpose()?;
        if let Some(level) = write.request.delivery_fields().1.filter(|level| **level == 0) {
            *level = write.delivery.level_to_wire(self.options().durability);
        }

        let send = |link, left| write.request.attempt(link, left);
        if matches!(write.request, Request::Txn(_)) && !write.txn().is_some_and(can_write) {
            let deadline = write.delivery.deadline.unwrap_or(self.options().deadline);
            return self.read_within(deadline, ReadOptions::linearizable(), send).await;
        }

        let sent_at = SystemTime::now();
        let answer = self.write(write.delivery, send).await;
        answer.map_err(|error| error.with_doubt(|| InDoubt { write, sent_at }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Compare, Keys, Step, Txn};

    #[test]
    fn only_a_plain_range_deletion_is_marked_as_bulk() {
        let deletion = || Txn::new().then(Step::delete_range(Keys::prefix("a")));
        for (txn, is_bulk) in [
            (deletion(), true),
            (deletion().then(Step::put("b", "")), false),
            (deletion().when(Compare::absent("b")), false),
            (Txn::new().then(Step::put("b", "")), false),
        ] {
            let request = v1::TxnRequest { txn: txn.into_write().unwrap().txn().cloned(), ..Default::default() };
            let write = Write::decode("Kv/Txn", request.encode_to_vec().into()).unwrap();
            assert_eq!(write.delivery.request_id.is_bulk(), is_bulk, "{request:?}");
        }
    }
}
