//! What a gRPC status means for the next attempt.
//!
//! The most important question is whether the failed attempt may have taken effect. It has not if the request never
//! left this process, or if a node refused it for a reason whose [`Reason::may_have_taken_effect`] is `false`. In all
//! other cases it may have, or may still do so.

use std::error::Error;
use std::time::Duration;

use tonic::{Code, Status};
use understudy_api::error::{FENCED, RETRY_ADVICE, Reason, RpcError};
use understudy_net::tls::HandshakeError;
use understudy_types::text::causes;
use understudy_types::{Lsn, Position, TimelineId};

use crate::error::tls_mismatch;
use crate::transport::link::NotSent;

/// A longer pause that a node asks for is cut to this.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60 * 60);

/// What to do after a failed attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Next {
    /// Give up: a retry would fail, too.
    Reject(RpcError),
    /// The node named another primary.
    Redirect { name: String, address: String },
    /// The node is not the primary, or may no longer be: search for the primary.
    Find,
    /// Retry at the same node after a pause.
    Pause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FailedAttempt {
    pub(crate) next: Next,
    /// The attempt may have taken effect, or may still do so.
    pub(crate) maybe_applied: bool,
    /// The reason in words.
    pub(crate) why: String,
    /// The position of the commit in the node's log, if the node reported it.
    pub(crate) position: Option<Position>,
    /// The pause that the node has asked for, or zero.
    pub(crate) retry_after: Duration,
    /// `None` if no node has given a reason.
    pub(crate) refusal: Option<RpcError>,
}

pub(crate) fn classify(status: &Status) -> FailedAttempt {
    let failed = match RpcError::from_status(status) {
        Some(error) => classify_refusal(error),
        None => classify_transport(status),
    };
    let is_of_login = causes(status).any(|cause| cause.is::<NotSent>());
    FailedAttempt { maybe_applied: failed.maybe_applied && !is_of_login, ..failed }
}

/// The reason if the node at `address` does not admit this client: its credentials, its permissions or its TLS settings. Waiting
/// does not help then, but another node may be ahead of this one.
pub(crate) fn denial(address: &str, status: &Status) -> Option<RpcError> {
    match RpcError::from_status(status) {
        Some(error) => matches!(error.reason, Reason::Unauthenticated | Reason::PermissionDenied).then_some(error),
        None => HandshakeError::find(status)
            .filter(|error| error.is_lasting())
            .map(|error| tls_mismatch(format!("{address}: {error}"))),
    }
}

fn classify_refusal(error: RpcError) -> FailedAttempt {
    let next = match error.reason {
        Reason::NotPrimary => match (error.get("primary"), error.get("primary_address")) {
            (Some(name), Some(address)) => Next::Redirect { name: name.to_owned(), address: address.to_owned() },
            (Some(_) | None, None) | (None, Some(_)) => Next::Find,
        },
        Reason::NoPrimary
        | Reason::NotReady
        | Reason::NotConfirmed
        | Reason::NotLeader
        | Reason::ScanExpired
        | Reason::Internal => Next::Find,
        Reason::CommitOutcomeUnknown if matches!(error.get("why"), Some("deadline" | "busy")) => Next::Pause,
        // An administrator ended the wait, so the client must not start it again by itself.
        Reason::CommitOutcomeUnknown if error.get("why") == Some("cancelled") => Next::Reject(error.clone()),
        Reason::CommitOutcomeUnknown => Next::Find,
        // Space may become free, or another node may take over, which this node then names.
        Reason::NoSpace
        | Reason::QueueFull
        | Reason::PositionNotReached
        | Reason::TooStale
        | Reason::TooManyReads
        | Reason::RateLimited
        | Reason::TooManyWatchers
        | Reason::NodeBusy => Next::Pause,
        // These end only when someone finishes a prepared transaction, and the primary has already waited for the lock.
        Reason::KeyLocked | Reason::TooManyPrepared => Next::Reject(error.clone()),
        Reason::PreconditionFailed
        | Reason::RequestIdReused
        | Reason::LimitExceeded
        | Reason::InvalidArgument
        | Reason::Refused
        | Reason::PositionAbandoned
        | Reason::PositionTooOld
        | Reason::WrongCluster
        | Reason::WalRemoved
        | Reason::WalDamaged
        | Reason::Unauthenticated
        | Reason::PermissionDenied
        | Reason::NotANumber
        | Reason::NumberOverflow
        | Reason::UnknownLease
        | Reason::GlobalIdInUse
        | Reason::UnknownGlobalId
        | Reason::UnknownSlot
        | Reason::SlotActive
        | Reason::SlotLost
        | Reason::UnknownSubscription
        | Reason::NameInUse
        | Reason::WrongNode => Next::Reject(error.clone()),
    };
    let (position, maybe_applied) = (position_of(&error), error.reason.may_have_taken_effect());
    let retry_after_ms = error.get("retry_after_ms").and_then(|ms| ms.parse().ok()).unwrap_or(0);
    let retry_after = Duration::from_millis(retry_after_ms).min(RETRY_AFTER_MAX);
    FailedAttempt {
        next,
        maybe_applied,
        why: error.message.trim_end_matches(RETRY_ADVICE).to_owned(),
        position,
        retry_after,
        refusal: Some(error),
    }
}

fn position_of(error: &RpcError) -> Option<Position> {
    let timeline = TimelineId::new(error.get("timeline")?.parse().ok()?);
    let lsn = Lsn::new(error.get("lsn")?.parse().ok()?);
    Some(Position::new(timeline, lsn))
}

fn classify_transport(status: &Status) -> FailedAttempt {
    let why = describe(status);
    let failed = |next, maybe_applied| FailedAttempt {
        next,
        maybe_applied,
        why: why.clone(),
        position: None,
        retry_after: Duration::ZERO,
        refusal: None,
    };
    if never_sent(status) {
        return failed(Next::Find, false);
    }
    match status.code() {
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::NotFound
        | Code::AlreadyExists
        | Code::FailedPrecondition => failed(Next::Reject(RpcError::invalid_argument(why.clone())), false),
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::ResourceExhausted
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => failed(Next::Find, true),
    }
}

/// Whether a node has refused because its cluster is demoted or replaced.
pub(crate) fn is_fenced(status: &Status) -> bool {
    RpcError::from_status(status).is_some_and(|error| error.get(FENCED).is_some())
}

/// Whether a server has answered, even if only to say that it does not know the call.
pub(crate) fn is_answer(status: &Status) -> bool {
    status.code() == Code::Unimplemented || RpcError::from_status(status).is_some()
}

/// Why a node did not do what was asked, for people.
pub(crate) fn describe(status: &Status) -> String {
    if status.code() == Code::Unimplemented {
        return "this server does not know the request: give the address of its --listen, not the one of its --peer-listen, or \
                start a newer binary"
            .to_owned();
    }
    understudy_net::dial::describe(status)
}

/// Whether the connection failed, so that the request never left this process.
fn never_sent(status: &Status) -> bool {
    causes(status).any(|cause| cause.is::<tonic::ConnectError>())
}

/// Whether no server for clients listens at the address: the connection was refused, or the name does not resolve. A connection
/// timeout proves nothing, because packets may have been lost.
pub(crate) fn is_unreachable(status: &Status) -> bool {
    let timed_out = |cause: &(dyn Error + 'static)| {
        cause.downcast_ref::<std::io::Error>().is_some_and(|error| error.kind() == std::io::ErrorKind::TimedOut)
    };
    status.code() == Code::Unimplemented || (never_sent(status) && !causes(status).any(timed_out))
}

/// Whether the time limit of the request has ended it, here or in the node, so that the node said nothing.
pub(crate) fn timed_out(status: &Status) -> bool {
    matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded) && RpcError::from_status(status).is_none()
}

#[cfg(test)]
mod tests {
    use understudy_api::error::UnknownWhy;

    use super::*;

    fn of(error: RpcError) -> FailedAttempt {
        classify(&Status::from(error))
    }

    #[test]
    fn a_redirect_is_followed_and_nothing_was_done() {
        let failed = of(RpcError::not_primary("a commit", "b", "h:1"));
        assert_eq!(failed.next, Next::Redirect { name: "b".to_owned(), address: "h:1".to_owned() });
        assert!(!failed.maybe_applied);
        assert_eq!(of(RpcError::not_primary("a commit", "", "")).next, Next::Find);
    }

    #[test]
    fn an_unknown_outcome_keeps_the_position() {
        let position = Position::new(TimelineId::new(2), Lsn::new(99));
        let failed = of(RpcError::commit_outcome_unknown(Some(position), UnknownWhy::Deadline));
        assert_eq!((failed.next, failed.maybe_applied, failed.position), (Next::Pause, true, Some(position)));
        let failed = of(RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown));
        assert_eq!((failed.next, failed.maybe_applied), (Next::Find, true));
        // A cancelled wait is not repeated, and the outcome stays unknown.
        let error = RpcError::commit_outcome_unknown(Some(position), UnknownWhy::Cancelled);
        let failed = of(error.clone());
        assert_eq!((failed.next, failed.maybe_applied, failed.position), (Next::Reject(error), true, Some(position)));
    }

    #[test]
    fn a_busy_node_is_asked_again_without_a_search() {
        let failed = of(RpcError::commit_outcome_unknown(None, UnknownWhy::Busy));
        assert_eq!((failed.next, failed.maybe_applied), (Next::Pause, true));
    }

    #[test]
    fn a_full_disk_is_retried_after_a_pause() {
        let failed = of(RpcError::no_space("b", 1, 2));
        assert_eq!((failed.next, failed.maybe_applied), (Next::Pause, false));
    }

    #[test]
    fn a_final_refusal_is_not_retried() {
        for error in [
            RpcError::precondition_failed(b"k", "no value", "a value"),
            RpcError::invalid_argument("no"),
            RpcError::limit_exceeded("the key", 2, 1, "bytes"),
        ] {
            let failed = of(error.clone());
            assert_eq!((failed.next, failed.maybe_applied), (Next::Reject(error), false));
        }
    }

    #[test]
    fn after_a_broken_connection_the_attempt_may_have_taken_effect() {
        for code in [Code::Unavailable, Code::Unknown, Code::Cancelled, Code::Internal, Code::DeadlineExceeded] {
            let failed = classify(&Status::new(code, "broken"));
            assert_eq!((failed.next, failed.maybe_applied), (Next::Find, true), "{code:?}");
        }
    }
}
