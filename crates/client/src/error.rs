//! The errors of the client.

use understudy_api::error::{Reason, RpcError};
use understudy_types::limits::LimitError;
use understudy_types::{Position, RequestId};

/// An error of a call. Only [`ClientError::Unknown`] leaves open whether a commit takes effect.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// A precondition did not hold. The commit did not take effect, and will not.
    #[error("{message}")]
    Aborted {
        /// The key of the precondition, escaped for printing.
        key: String,
        /// What the precondition requires, for example `no value`.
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
    /// failovers. A session continues after [`crate::Session::reset`].
    #[error("{message}")]
    Abandoned { message: String },
}

impl ClientError {
    pub(crate) fn invalid(message: impl ToString) -> Self {
        Self::Invalid { message: message.to_string() }
    }

    /// Converts a refusal that retries cannot change.
    pub(crate) fn refused(error: RpcError) -> Self {
        let message = error.message;
        if error.reason == Reason::PositionAbandoned { Self::Abandoned { message } } else { Self::Invalid { message } }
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
