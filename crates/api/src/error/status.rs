//! The conversion of errors to gRPC status and back.

use std::collections::HashMap;

use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use understudy_types::text::cut;

use super::{CAUSE, DOMAIN, Reason, RpcError, UnknownWhy};
use crate::v1;

/// The maximum length of a message, in characters. Quoted input is truncated earlier; this limit catches the rest, for
/// example messages of libraries.
pub(super) const MESSAGE_CHARS_MAX: usize = 1_000;
/// The maximum length of each metadata value, in characters. A cause may be as long as the message that contains it.
pub(super) const FACT_CHARS_MAX: usize = 512;
/// The metadata in which [`RpcError::relayed`] keeps an unknown reason and its code. Neither is sent as metadata.
const RELAYED_REASON: &str = "relayed_reason";
const RELAYED_CODE: &str = "relayed_code";
/// For clients that lack the definitions of the details.
const REASON_TRAILER: &str = "understudy-reason";
/// With a negative value, a channel does not retry, whatever its policy says about the code.
const PUSHBACK_TRAILER: &str = "grpc-retry-pushback-ms";

fn status_of(code: Code, message: String, reason: String, metadata: HashMap<String, String>) -> Status {
    let mut trailers = MetadataMap::new();
    if let Ok(reason) = reason.parse() {
        trailers.insert(REASON_TRAILER, reason);
    }
    if Reason::from_name(&reason).is_some_and(|reason| !reason.is_retryable()) {
        trailers.insert(PUSHBACK_TRAILER, MetadataValue::from_static("-1"));
    }
    let details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
    Status::with_error_details_and_metadata(code, message, details, trailers)
}

impl RpcError {
    pub fn code(&self) -> Code {
        match self.reason {
            Reason::NotPrimary
            | Reason::WrongCluster
            | Reason::WrongNode
            | Reason::PositionAbandoned
            | Reason::NotLeader
            | Reason::Refused
            | Reason::WalRemoved
            | Reason::WalDamaged => Code::FailedPrecondition,
            Reason::NoPrimary
            | Reason::NotReady
            | Reason::NotConfirmed
            | Reason::PositionNotReached
            | Reason::TooStale => Code::Unavailable,
            Reason::PositionTooOld => Code::OutOfRange,
            Reason::TooManyReads | Reason::NodeBusy | Reason::RateLimited => Code::ResourceExhausted,
            Reason::Unauthenticated => Code::Unauthenticated,
            Reason::PermissionDenied => Code::PermissionDenied,
            Reason::PreconditionFailed | Reason::ScanExpired => Code::Aborted,
            Reason::CommitOutcomeUnknown if self.get("why") == Some(UnknownWhy::Deadline.as_str()) => {
                Code::DeadlineExceeded
            }
            Reason::CommitOutcomeUnknown => Code::Unavailable,
            Reason::QueueFull | Reason::NoSpace => Code::ResourceExhausted,
            Reason::LimitExceeded | Reason::InvalidArgument | Reason::RequestIdReused => Code::InvalidArgument,
            Reason::NotANumber => Code::FailedPrecondition,
            Reason::NumberOverflow => Code::OutOfRange,
            Reason::UnknownLease | Reason::UnknownGlobalId => Code::NotFound,
            Reason::KeyLocked => Code::Aborted,
            Reason::GlobalIdInUse => Code::AlreadyExists,
            Reason::TooManyPrepared | Reason::TooManyWatchers => Code::ResourceExhausted,
            Reason::UnknownSlot | Reason::UnknownSubscription => Code::NotFound,
            Reason::SlotActive | Reason::SlotLost => Code::FailedPrecondition,
            Reason::NameInUse => Code::AlreadyExists,
            Reason::Internal => Code::Internal,
        }
    }

    /// Converts a status back. Returns `None` for a status that does not come from Understudy (but from the transport
    /// or a proxy), or whose reason this version does not know.
    pub fn from_status(status: &Status) -> Option<RpcError> {
        let info = status.get_details_error_info()?;
        let reason = Reason::from_name(&info.reason).filter(|_| info.domain == DOMAIN)?;
        Some(Self { reason, message: status.message().to_owned(), metadata: info.metadata.into_iter().collect() })
    }

    /// Like [`Self::from_status`], for a server that passes an error on. A reason of a newer version counts as
    /// [`Reason::Internal`] here, and reaches the client unchanged.
    #[doc(hidden)]
    pub fn relayed(status: &Status) -> Option<RpcError> {
        Self::from_status(status).or_else(|| {
            let info = status.get_details_error_info()?;
            let error = Self { metadata: info.metadata.into_iter().collect(), ..Self::internal(status.message()) };
            Some(error.with(RELAYED_REASON, info.reason).with(RELAYED_CODE, i32::from(status.code())))
        })
    }

    #[doc(hidden)]
    pub fn has_newer_reason(&self) -> bool {
        self.metadata.contains_key(RELAYED_REASON)
    }

    /// The code and the reason that the client gets.
    fn take_code_and_reason(&mut self) -> (Code, String) {
        let code = self.metadata.remove(RELAYED_CODE).and_then(|code| code.parse().ok()).map(Code::from_i32);
        let reason = self.metadata.remove(RELAYED_REASON);
        (code.unwrap_or_else(|| self.code()), reason.unwrap_or_else(|| self.reason.as_str().to_owned()))
    }
}

impl From<RpcError> for Status {
    fn from(mut error: RpcError) -> Status {
        let (code, reason) = error.take_code_and_reason();
        let facts = error.metadata.into_iter().map(|(key, value)| {
            let chars_max = if key == CAUSE { MESSAGE_CHARS_MAX } else { FACT_CHARS_MAX };
            (key, cut(&value, chars_max))
        });
        status_of(code, cut(&error.message, MESSAGE_CHARS_MAX), reason, facts.collect())
    }
}

impl From<RpcError> for v1::CommitFailure {
    fn from(mut error: RpcError) -> Self {
        let (code, reason) = error.take_code_and_reason();
        Self { code: code.into(), reason, message: error.message, metadata: error.metadata.into_iter().collect() }
    }
}

/// Keeps a reason that this version does not know.
impl From<Status> for v1::CommitFailure {
    fn from(status: Status) -> Self {
        let (reason, metadata) = match status.get_details_error_info() {
            Some(info) => (info.reason, info.metadata),
            None => (Reason::Internal.as_str().to_owned(), HashMap::new()),
        };
        Self { code: status.code().into(), reason, message: status.message().to_owned(), metadata }
    }
}

/// The status that a single commit would have returned.
impl From<v1::CommitFailure> for Status {
    fn from(failure: v1::CommitFailure) -> Self {
        status_of(Code::from_i32(failure.code), failure.message, failure.reason, failure.metadata)
    }
}
