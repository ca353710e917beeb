//! The exit codes of the process.

use std::io::Write;

use understudy_client::{CallError, ClientError, Reason};
use understudy_net::tls::TlsError;
use understudy_server::config::{ConfigError, ConfigErrors};
use understudy_server::server::ServerError;

/// The refusals about slots and subscriptions that are an answer rather than a failure.
const NEGATIVE_REASONS: [Reason; 5] = [
    Reason::UnknownSlot,
    Reason::UnknownSubscription,
    Reason::NameInUse,
    Reason::SlotActive,
    Reason::PositionNotReached,
];

/// An invalid argument that `clap` cannot detect.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);

/// The outcome of a write is unknown, and its command needs no request id to be repeated.
#[derive(Debug, thiserror::Error)]
#[error("not known whether it was written: {0}; run the command again")]
struct RepeatableError(String);

/// The error of a command that has no `--request-id`, because it can simply be repeated.
pub fn repeatable(error: ClientError) -> anyhow::Error {
    if let ClientError::Unknown { why, .. } = error { RepeatableError(why).into() } else { error.into() }
}

/// The exit codes, in order from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    Done,
    Failed,
    /// Invalid flags, arguments or settings. `clap` uses the same code.
    Usage,
    /// The key does not exist, a precondition did not hold, or the cluster accepts no writes.
    Negative,
    /// The outcome of a commit is unknown.
    Unknown,
    /// That of the command that `lock` has run.
    Command(u8),
}

impl Exit {
    /// The exit code for an error.
    pub fn of(error: &anyhow::Error) -> Self {
        if let Some(error) = error.downcast_ref::<ClientError>() {
            return match error {
                ClientError::Aborted { .. } => Self::Negative,
                ClientError::Unknown { .. } => Self::Unknown,
                ClientError::Unavailable { .. } | ClientError::Invalid { .. } | ClientError::Abandoned { .. } => {
                    Self::Failed
                }
            };
        }
        let call = error.downcast_ref::<CallError>();
        if call.and_then(CallError::reason).is_some_and(|reason| NEGATIVE_REASONS.contains(&reason)) {
            return Self::Negative;
        }
        if error.is::<RepeatableError>() || matches!(call, Some(CallError::Unknown { .. })) {
            return Self::Unknown;
        }
        let wrong_setting = error.is::<ConfigErrors>()
            || error.is::<UsageError>()
            || matches!(error.downcast_ref(), Some(ServerError::Filter(_)));
        if wrong_setting { Self::Usage } else { Self::Failed }
    }

    /// A supervisor does not restart a server after [`Exit::Usage`]. But a certificate may be issued or mounted later.
    pub fn of_server(error: &anyhow::Error) -> Self {
        match error.downcast_ref::<ConfigErrors>().map(|errors| &errors.0[..]) {
            Some([ConfigError::Tls(TlsError::File { .. })]) => Self::Failed,
            Some(_) | None => Self::of(error),
        }
    }

    /// Ends the process.
    pub fn now(self) -> ! {
        // Each command has reported its own errors of writing.
        std::io::stdout().flush().ok();
        understudy_server::exit::without_handlers(match self {
            Self::Done => 0,
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Negative => 3,
            Self::Unknown => 4,
            Self::Command(code) => code,
        })
    }
}
