//! The errors of the client.

mod detailed;

use understudy_api::error::{Reason, RpcError};
use understudy_types::limits::LimitError;
use understudy_types::{Position, RequestId};

pub use self::detailed::{Error, ErrorKind};
pub(crate) use self::detailed::{misuse, tls_mismatch, two_clusters};

/// What a transaction has `found` that others have kept from its commit.
const CONFLICT: &str = "a conflict";

/// The refusals, besides a failed precondition, that depend on the data and not on the request alone.
const REASONS_OF_DATA: [Reason; 7] = [
    Reason::KeyLocked,
    Reason::NotANumber,
    Reason::NumberOverflow,
    Reason::UnknownLease,
    Reason::GlobalIdInUse,
    Reason::UnknownGlobalId,
    Reason::TooManyPrepared,
];

/// An error of a call. Only [`ClientError::Unknown`] leaves open whether a commit takes effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A precondition did not hold, or the data does not allow the request for another [`ClientError::reason`]. The
    /// commit did not take effect, and will not.
    #[error("{message}")]
    Aborted {
        /// The key of the precondition, escaped for printing; empty if the reason concerns no single key.
        key: String,
        /// What the precondition requires, for example `no value`; or else the name of the reason, for example `KEY_LOCKED`.
        precondition: String,
        /// What was found instead: `no value`, or the version of the value.
        found: Box<str>,
        message: String,
    },
    /// The commit may have taken effect, or may still do so. To find out, send the same commit again with
    /// [`crate::Commit::request_id`].
    #[error("not known whether it was written: {why}; to find out, send it again with request id {request_id}")]
    Unknown {
        request_id: RequestId,
        /// The position of the commit in the log of the last primary that reported one.
        position: Option<Position>,
        why: String,
    },
    /// No node confirmed that it carried out the request. A commit did not take effect, and will not.
    #[error("{why}; see `understudy status`")]
    Unavailable {
        /// A complete statement: what failed, with the result of the last attempts.
        why: String,
    },
    /// The request can never succeed: it exceeds a limit, has a malformed argument, or is for another cluster. Also a
    /// wrong password, a missing permission, and TLS settings that do not fit the server's.
    #[error("{message}")]
    Invalid { message: String },
    /// A failover lost the position of a token or of a read; it was never acknowledged at a level that survives
    /// failovers. A session continues after [`crate::Session::reset`]. For a watch, also: the nodes no longer keep the
    /// changes after its position.
    #[error("{message}")]
    Abandoned { message: String },
}

impl ClientError {
    /// Why the request was [`ClientError::Aborted`]; `None` for all other errors. Besides a failed precondition or a
    /// conflict ([`Reason::PreconditionFailed`]), it is one of `KeyLocked`, `NotANumber`, `NumberOverflow`,
    /// `UnknownLease`, `GlobalIdInUse`, `UnknownGlobalId` and `TooManyPrepared`.
    pub fn reason(&self) -> Option<Reason> {
        let Self::Aborted { precondition, .. } = self else { return None };
        Some(Reason::from_name(precondition).unwrap_or(Reason::PreconditionFailed))
    }

    /// Whether [`crate::Client::transact`] has met conflicts until its deadline, so that the same call may succeed later. A
    /// compare of [`crate::Transaction::require`] that does not hold is no conflict.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Aborted { found, .. } if &**found == CONFLICT)
    }

    pub(crate) fn conflict(message: String) -> Self {
        let precondition = Reason::PreconditionFailed.to_string();
        Self::Aborted { key: String::new(), precondition, found: CONFLICT.into(), message }
    }

    /// The variants are released and cannot gain a field, so `precondition` carries the stable name of the reason.
    pub(crate) fn aborted(reason: Reason, key: &str, message: String) -> Self {
        Self::Aborted { key: key.to_owned(), precondition: reason.to_string(), found: "".into(), message }
    }

    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::Invalid { message: message.to_string() }
    }

    /// Converts a refusal that retries cannot change.
    pub(crate) fn refused(error: RpcError) -> Self {
        let key = error.get("key").unwrap_or_default().to_owned();
        if error.reason == Reason::PreconditionFailed {
            let precondition = error.get("required").unwrap_or_default().to_owned();
            let found = error.get("found").unwrap_or_default().into();
            Self::Aborted { key, precondition, found, message: error.message }
        } else if REASONS_OF_DATA.contains(&error.reason) {
            Self::aborted(error.reason, &key, error.message)
        } else if error.reason == Reason::PositionAbandoned {
            Self::Abandoned { message: error.message }
        } else {
            Self::Invalid { message: error.message }
        }
    }
}

impl From<LimitError> for ClientError {
    fn from(error: LimitError) -> Self {
        Self::Invalid { message: error.to_string() }
    }
}

impl From<crate::EndpointError> for ClientError {
    fn from(error: crate::EndpointError) -> Self {
        Self::Invalid { message: error.to_string() }
    }
}
