//! [`Error`]: all that is known about a failed call.

use std::fmt;

use understudy_api::error::{Reason, RpcError};
use understudy_types::limits::LimitError;

use super::ClientError;
use crate::call_error::CallError;
use crate::kv::write::InDoubt;
use crate::options::EndpointError;

/// The metadata that marks a refusal which this client has made itself, with one of the values below.
const ORIGIN: &str = "client";
const TLS: &str = "tls";
const TWO_CLUSTERS: &str = "two_clusters";
const USAGE: &str = "usage";

/// What a caller can do about an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The same call would be refused again.
    Refused,
    /// The client has retried until its deadline. The same call may succeed later.
    Unavailable,
    /// The write may have taken effect, or may still do so: see [`Error::in_doubt`]. No other kind leaves that open.
    Unknown,
    /// Others kept changing what a transaction read, until its deadline.
    Conflict,
    /// The TLS settings of the client do not fit those of the server.
    Tls,
    /// The program has a mistake, such as a call on a closed client.
    Usage,
}

/// Unlike [`ClientError`], into which it converts, this error keeps the answer of the node and the write in doubt.
#[derive(Debug, Clone)]
pub struct Error(Box<Details>);

#[derive(Debug, Clone)]
struct Details {
    kind: ErrorKind,
    summary: ClientError,
    refusal: Option<RpcError>,
    cause: Option<Error>,
    in_doubt: Option<InDoubt>,
}

impl Error {
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// The reason and the metadata of the last refusal. `None` if the last attempt had no answer.
    pub fn refusal(&self) -> Option<&RpcError> {
        self.0.refusal.as_ref()
    }

    pub fn reason(&self) -> Option<Reason> {
        self.refusal().map(|refusal| refusal.reason)
    }

    /// For [`ErrorKind::Unknown`], the error of the last attempt.
    pub fn cause(&self) -> Option<&Error> {
        self.0.cause.as_ref()
    }

    /// For [`ErrorKind::Unknown`], what [`crate::Session::resolve`] sends again.
    pub fn in_doubt(&self) -> Option<&InDoubt> {
        self.0.in_doubt.as_ref()
    }

    pub(crate) fn new(kind: ErrorKind, summary: ClientError, refusal: Option<RpcError>) -> Self {
        Self(Box::new(Details { kind, summary, refusal, cause: None, in_doubt: None }))
    }

    pub(crate) fn refused(mut refusal: RpcError) -> Self {
        let kind = match refusal.metadata.remove(ORIGIN).as_deref() {
            Some(TLS) => ErrorKind::Tls,
            Some(USAGE) => ErrorKind::Usage,
            Some(TWO_CLUSTERS) => {
                refusal.reason = Reason::WrongCluster;
                ErrorKind::Refused
            }
            Some(_) | None => ErrorKind::Refused,
        };
        Self::new(kind, ClientError::refused(refusal.clone()), Some(refusal))
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::refused(RpcError::invalid_argument(message))
    }

    pub(crate) fn unavailable(why: String, last_refusal: Option<RpcError>) -> Self {
        Self::new(ErrorKind::Unavailable, ClientError::Unavailable { why }, last_refusal)
    }

    pub(crate) fn unknown(summary: ClientError, cause: Self) -> Self {
        let mut error = Self::new(ErrorKind::Unknown, summary, cause.0.refusal.clone());
        error.0.cause = Some(cause);
        error
    }

    /// Has no effect unless the outcome is unknown.
    pub(crate) fn with_doubt(mut self, in_doubt: impl FnOnce() -> InDoubt) -> Self {
        if self.kind() == ErrorKind::Unknown {
            self.0.in_doubt = Some(in_doubt());
        }
        self
    }

    /// For a write whose outcome does not matter to the caller, who has no request to repeat.
    pub(crate) fn without_doubt(self) -> Self {
        match &self.0.summary {
            ClientError::Unknown { why, .. } => Self::unavailable(why.clone(), self.0.refusal.clone()),
            ClientError::Aborted { .. }
            | ClientError::Unavailable { .. }
            | ClientError::Invalid { .. }
            | ClientError::Abandoned { .. } => self,
        }
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.kind() == ErrorKind::Unavailable
    }

    /// Whether a failover has lost the position that was asked for, or no node has the changes after it.
    pub(crate) fn is_abandoned(&self) -> bool {
        matches!(self.0.summary, ClientError::Abandoned { .. })
    }
}

pub(crate) fn tls_mismatch(message: String) -> RpcError {
    RpcError::invalid_argument(message).with(ORIGIN, TLS)
}

pub(crate) fn two_clusters(message: String) -> RpcError {
    RpcError::invalid_argument(message).with(ORIGIN, TWO_CLUSTERS)
}

pub(crate) fn misuse(message: impl Into<String>) -> RpcError {
    RpcError::invalid_argument(message).with(ORIGIN, USAGE)
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.summary.fmt(f)
    }
}

impl std::error::Error for Error {}

impl From<Error> for ClientError {
    fn from(error: Error) -> Self {
        error.0.summary
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        let Details { summary, refusal, cause, .. } = *error.0;
        let is_refused = cause.is_some_and(|cause| cause.kind() != ErrorKind::Unavailable);
        match (summary, refusal) {
            (ClientError::Unavailable { why }, _) => Self::Unavailable { why },
            (ClientError::Unknown { why, .. }, _) if !is_refused => Self::Unknown { why },
            (summary, refusal) => {
                Self::Refused(refusal.unwrap_or_else(|| RpcError::invalid_argument(summary.to_string())))
            }
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Refused(refusal) => Self::refused(refusal),
            CallError::Unavailable { .. } | CallError::Unknown { .. } => Self::unavailable(error.to_string(), None),
        }
    }
}

impl From<RpcError> for Error {
    fn from(refusal: RpcError) -> Self {
        Self::refused(refusal)
    }
}

impl From<LimitError> for Error {
    fn from(error: LimitError) -> Self {
        let message = error.to_string();
        Self::refused(RpcError { message, ..error.into() })
    }
}

impl From<EndpointError> for Error {
    fn from(error: EndpointError) -> Self {
        Self::invalid(error.to_string())
    }
}
