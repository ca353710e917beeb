//! The released error types. The test of `released/errors.txt` calls the constructors of [`RpcError`].

use std::collections::BTreeMap;

use tonic::{Code, Status};
use understudy_client::{CallError, ClientError, Reason, RestartError, RpcError, StatusError};

use super::{POSITION, SECOND, is};

/// This is a list and no match, because later versions add reasons.
const REASONS: &[Reason] = &[
    Reason::NotPrimary,
    Reason::NoPrimary,
    Reason::NotReady,
    Reason::NotConfirmed,
    Reason::PreconditionFailed,
    Reason::RequestIdReused,
    Reason::CommitOutcomeUnknown,
    Reason::QueueFull,
    Reason::NoSpace,
    Reason::LimitExceeded,
    Reason::InvalidArgument,
    Reason::Refused,
    Reason::WrongCluster,
    Reason::WrongNode,
    Reason::PositionAbandoned,
    Reason::PositionNotReached,
    Reason::PositionTooOld,
    Reason::TooStale,
    Reason::TooManyReads,
    Reason::NodeBusy,
    Reason::ScanExpired,
    Reason::NotLeader,
    Reason::WalRemoved,
    Reason::WalDamaged,
    Reason::Unauthenticated,
    Reason::PermissionDenied,
    Reason::RateLimited,
    Reason::NotANumber,
    Reason::NumberOverflow,
    Reason::UnknownLease,
    Reason::KeyLocked,
    Reason::GlobalIdInUse,
    Reason::UnknownGlobalId,
    Reason::TooManyPrepared,
    Reason::TooManyWatchers,
    Reason::UnknownSlot,
    Reason::SlotActive,
    Reason::SlotLost,
    Reason::UnknownSubscription,
    Reason::NameInUse,
    Reason::Internal,
];

fn traits() {
    is::copy::<Reason>();
    is::error::<RpcError>();
    is::error::<CallError>();
    is::error::<StatusError>();
    is::error::<RestartError>();

    is::from::<Status, RpcError>();
    is::from::<ClientError, CallError>();
    is::from::<StatusError, ClientError>();
    is::from::<RestartError, ClientError>();
    is::from::<RestartError, StatusError>();
}

fn reasons(reason: Reason, error: &ClientError) -> Option<Reason> {
    let _: &[Reason] = &Reason::ALL;
    let _: Option<Reason> = Reason::from_name(reason.as_str());
    let _: [bool; 2] = [reason.is_retryable(), reason.may_have_taken_effect()];
    error.reason()
}

fn rpc_errors(reason: Reason, status: &Status) -> RpcError {
    let error: RpcError = RpcError::new(reason, "message").with("limit", 1).at(POSITION);
    let _: Option<&str> = error.get("limit");
    let _: Code = error.code();
    let _: Option<RpcError> = RpcError::from_status(status);

    RpcError { reason, message: String::new(), metadata: BTreeMap::<String, String>::new() }
}

fn call_errors(error: &CallError, refusal: RpcError) -> [CallError; 3] {
    let _: Option<Reason> = error.reason();
    let _: bool = error.is_transient();

    [
        CallError::Refused(refusal),
        CallError::Unavailable { why: String::new() },
        CallError::Unknown { why: String::new() },
    ]
}

fn status_errors(error: ClientError) -> [StatusError; 3] {
    [
        StatusError::NoAnswer { why: String::new() },
        StatusError::SeveralClusters { which: String::new() },
        StatusError::Denied(error),
    ]
}

fn restart_errors(order: ClientError, status: StatusError) -> [RestartError; 6] {
    [
        RestartError::Order(order),
        RestartError::Status(status),
        RestartError::NoMember { name: String::new() },
        RestartError::Unhealthy { why: String::new() },
        RestartError::NotBack { name: String::new(), timeout: SECOND },
        RestartError::StillStopping { name: String::new() },
    ]
}
