//! The error of calls about slots and subscriptions, and how these calls are sent.

use std::time::Duration;

use bytes::Bytes;
use tonic::Status;
use understudy_api::error::{Reason, RpcError};

use crate::client::Client;
use crate::error::ClientError;
use crate::transport::call::{Attempt, Delivery};
use crate::transport::classify::{Next, classify};
use crate::transport::link::Link;
use crate::transport::route::{CallKind, Failure};

/// Unlike [`ClientError`], into which it converts, this error keeps the reason of every refusal.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// The same call would be refused again. Endpoints or TLS settings that do not fit have [`Reason::InvalidArgument`].
    /// An earlier attempt whose answer was lost may have made the change.
    #[error(transparent)]
    Refused(RpcError),
    /// No primary has answered before the deadline, or a stream has broken.
    #[error("{why}")]
    Unavailable { why: String },
    /// As [`CallError::Unavailable`], but the change may have been made, or may still be made.
    #[error("not known whether the change was made: {why}")]
    Unknown { why: String },
}

impl CallError {
    /// The reason of a refusal; `None` for all other errors.
    pub fn reason(&self) -> Option<Reason> {
        let Self::Refused(error) = self else { return None };
        Some(error.reason)
    }

    /// Whether the same call may succeed later, although nobody changes anything.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::Unknown { .. })
    }

    /// Why an open stream has ended.
    pub(crate) fn of_stream(address: &str, status: &Status) -> Self {
        let failed = classify(status);
        match failed.next {
            // The token may only have expired. The next request logs in again, and its answer decides.
            Next::Reject(error) if error.reason != Reason::Unauthenticated => Self::Refused(error),
            Next::Reject(_) | Next::Redirect { .. } | Next::Find | Next::Pause => {
                Self::Unavailable { why: format!("{address}: {}", failed.why) }
            }
        }
    }

    fn of_read(failure: Failure) -> Self {
        match failure.rejected {
            Some(error) => Self::Refused(error),
            None => Self::Unavailable { why: failure.why },
        }
    }

    fn of_change(failure: Failure) -> Self {
        let is_open = |error: &RpcError| error.reason.may_have_taken_effect();
        if failure.rejected.as_ref().map_or(failure.maybe_applied, is_open) {
            return Self::Unknown { why: failure.why };
        }
        Self::of_read(failure)
    }
}

impl From<CallError> for ClientError {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(error) if matches!(error.reason, Reason::SlotLost | Reason::PositionTooOld) => {
                Self::Abandoned { message: error.message }
            }
            CallError::Refused(error) => Self::refused(error),
            CallError::Unavailable { .. } | CallError::Unknown { .. } => Self::Unavailable { why: error.to_string() },
        }
    }
}

impl Client {
    /// Sends a call that changes nothing to the primary.
    pub(crate) async fn query<T>(&self, send: impl Fn(Link, Duration) -> Attempt<T>) -> Result<T, CallError> {
        self.query_within(self.options().deadline, send).await
    }

    pub(crate) async fn query_within<T>(
        &self,
        deadline: Duration,
        send: impl Fn(Link, Duration) -> Attempt<T>,
    ) -> Result<T, CallError> {
        self.at_primary(deadline, CallKind::Query, send).await.map_err(CallError::of_read)
    }

    /// Sends a change to the primary. It must carry a request id, or be harmless to repeat.
    pub(crate) async fn change<T>(&self, send: impl Fn(Link, Duration) -> Attempt<T>) -> Result<T, CallError> {
        self.at_primary(self.options().deadline, CallKind::Write(None), send).await.map_err(CallError::of_change)
    }
}

/// Chooses a request id, unless the caller has given one.
pub(crate) fn ensure_request_id(request_id: &mut Bytes) {
    if request_id.is_empty() {
        *request_id = Delivery::new().id_to_wire();
    }
}
