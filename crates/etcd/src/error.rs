//! The errors of etcd. Its clients recognize an error by the code and the exact text.
//!
//! An error of Understudy that etcd does not have keeps its own code and message.

use tonic::{Code, Status};
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_types::limits::{COMMIT_BYTES_MAX, KEY_BYTES_MAX, TXN_DEPTH_MAX, TXN_STEPS_MAX, VALUE_BYTES_MAX};

/// In the metadata of an error. Its limit may equal that of a request's size, and the port translates each status once more.
const OF_RANGE_DELETION: &str = "range_deletion";

macro_rules! errors {
    ($($name:ident: $code:ident, $text:literal;)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
        pub enum EtcdError {
            $(#[error($text)] $name,)*
        }

        impl EtcdError {
            pub fn code(self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                }
            }
        }
    };
}

errors! {
    EmptyKey: InvalidArgument, "etcdserver: key is not provided";
    KeyNotFound: InvalidArgument, "etcdserver: key not found";
    ValueProvided: InvalidArgument, "etcdserver: value is provided";
    LeaseProvided: InvalidArgument, "etcdserver: lease is provided";
    TooManyOps: InvalidArgument, "etcdserver: too many operations in txn request";
    DuplicateKey: InvalidArgument, "etcdserver: duplicate key given in txn request";
    InvalidSortOption: InvalidArgument, "etcdserver: invalid sort option";
    Compacted: OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    FutureRevision: OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    NoSpace: ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    Corrupt: DataLoss, "etcdserver: corrupt cluster";

    LeaseNotFound: NotFound, "etcdserver: requested lease not found";
    LeaseExists: FailedPrecondition, "etcdserver: lease already exists";
    LeaseTtlTooLarge: OutOfRange, "etcdserver: too large lease TTL";

    RequestTooLarge: InvalidArgument, "etcdserver: request is too large";
    TooManyRequests: ResourceExhausted, "etcdserver: too many requests";

    RootUserMissing: FailedPrecondition, "etcdserver: root user does not exist";
    RootRoleMissing: FailedPrecondition, "etcdserver: root user does not have root role";
    UserExists: FailedPrecondition, "etcdserver: user name already exists";
    UserEmpty: InvalidArgument, "etcdserver: user name is empty";
    UserNotFound: FailedPrecondition, "etcdserver: user name not found";
    RoleExists: FailedPrecondition, "etcdserver: role name already exists";
    RoleNotFound: FailedPrecondition, "etcdserver: role name not found";
    RoleEmpty: InvalidArgument, "etcdserver: role name is empty";
    AuthFailed: InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    PermissionNotGiven: InvalidArgument, "etcdserver: permission not given";
    PermissionDenied: PermissionDenied, "etcdserver: permission denied";
    RoleNotGranted: FailedPrecondition, "etcdserver: role is not granted to the user";
    PermissionNotGranted: FailedPrecondition, "etcdserver: permission is not granted to the role";
    AuthNotEnabled: FailedPrecondition, "etcdserver: authentication is not enabled";
    InvalidAuthToken: Unauthenticated, "etcdserver: invalid auth token";
    InvalidAuthManagement: InvalidArgument, "etcdserver: invalid auth management";

    NoLeader: Unavailable, "etcdserver: no leader";
    NotLeader: FailedPrecondition, "etcdserver: not leader";
    Stopped: Unavailable, "etcdserver: server stopped";
    Timeout: Unavailable, "etcdserver: request timed out";
    TimeoutAfterLeaderFailure: Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    BadLeaderTransferee: FailedPrecondition, "etcdserver: bad leader transferee";

    ElectionNotLeader: Unknown, "election: not leader";
    ElectionNoLeader: Unknown, "election: no leader";
    SessionExpired: Unknown, "mutex: session is expired";
    MissingLeaderKey: Unknown, "\"leader\" field must be provided";
}

impl EtcdError {
    pub fn is(self, status: &Status) -> bool {
        status.code() == self.code() && status.message() == self.to_string()
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        Status::new(error.code(), error.to_string())
    }
}

/// For a call whose job is done in another way. `what` is for example "add members".
pub fn refused(what: &str, instead: &str) -> Status {
    Status::unimplemented(format!("Understudy does not {what} through etcd's API; {instead}"))
}

/// The status that etcd would send in the same situation.
pub fn translate(error: RpcError) -> Status {
    if error.reason == Reason::KeyLocked {
        return error.with_advice("try again later, or end it with `understudy prepared`").into();
    }
    if error.reason == Reason::ScanExpired {
        return error.with_advice("read the range again").into();
    }
    counterpart(&error).map_or_else(|| error.into(), Status::from)
}

/// [`translate`] for a request that deletes a range. etcd has no limit for that, and its API cannot delete in pages.
pub fn translate_for_range_deletion(error: RpcError) -> Status {
    let limit = error.get("limit").and_then(|limit| limit.parse::<usize>().ok());
    let is_about_request = matches!(limit, Some(KEY_BYTES_MAX | VALUE_BYTES_MAX | TXN_STEPS_MAX | TXN_DEPTH_MAX));
    if error.reason != Reason::LimitExceeded || is_about_request {
        return translate(error);
    }
    let advice = "delete smaller ranges, or use Understudy's `delete --prefix`, which uses several commits";
    error.with_advice(advice).with(OF_RANGE_DELETION, true).into()
}

/// [`translate`] for an error that is a status already, such as the answer of the primary. Any other status stays as it is.
pub fn translate_status(status: Status) -> Status {
    RpcError::from_status(&status).as_ref().and_then(counterpart).map_or(status, Status::from)
}

/// The error in a translated status, if it is about a limit that etcd does not have. Those that etcd has are in its words by then.
pub fn own_limit(status: &Status) -> Option<RpcError> {
    RpcError::from_status(status)
        .filter(|error| matches!(error.reason, Reason::LimitExceeded | Reason::TooManyWatchers))
}

fn counterpart(error: &RpcError) -> Option<EtcdError> {
    Some(match error.reason {
        Reason::NotPrimary | Reason::NoPrimary | Reason::NotConfirmed | Reason::NotLeader => EtcdError::NoLeader,
        Reason::CommitOutcomeUnknown if error.get("why") == Some(UnknownWhy::StepDown.as_str()) => {
            EtcdError::TimeoutAfterLeaderFailure
        }
        Reason::CommitOutcomeUnknown | Reason::PositionNotReached | Reason::TooStale => EtcdError::Timeout,
        Reason::QueueFull | Reason::TooManyReads | Reason::NodeBusy | Reason::RateLimited => EtcdError::TooManyRequests,
        Reason::NoSpace => EtcdError::NoSpace,
        Reason::PositionTooOld | Reason::PositionAbandoned => EtcdError::Compacted,
        Reason::PreconditionFailed => EtcdError::KeyNotFound,
        Reason::UnknownLease => EtcdError::LeaseNotFound,
        Reason::NameInUse if error.get("lease").is_some() => EtcdError::LeaseExists,
        Reason::Unauthenticated => EtcdError::InvalidAuthToken,
        Reason::PermissionDenied => EtcdError::PermissionDenied,
        Reason::LimitExceeded if error.get(OF_RANGE_DELETION).is_some() => return None,
        Reason::LimitExceeded => return exceeded(error.get("limit")?.parse().ok()?),
        Reason::NotReady
        | Reason::RequestIdReused
        | Reason::InvalidArgument
        | Reason::Refused
        | Reason::WrongCluster
        | Reason::WrongNode
        | Reason::ScanExpired
        | Reason::WalRemoved
        | Reason::WalDamaged
        | Reason::NotANumber
        | Reason::NumberOverflow
        | Reason::KeyLocked
        | Reason::GlobalIdInUse
        | Reason::UnknownGlobalId
        | Reason::TooManyPrepared
        | Reason::TooManyWatchers
        | Reason::UnknownSlot
        | Reason::SlotActive
        | Reason::SlotLost
        | Reason::UnknownSubscription
        | Reason::NameInUse
        | Reason::Internal => return None,
    })
}

/// etcd limits only the size of a request and its operations. For our other limits, such as the length of a key, its texts would
/// mislead.
fn exceeded(limit: usize) -> Option<EtcdError> {
    match limit {
        VALUE_BYTES_MAX | COMMIT_BYTES_MAX => Some(EtcdError::RequestTooLarge),
        TXN_STEPS_MAX | TXN_DEPTH_MAX => Some(EtcdError::TooManyOps),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::limits::{COMMIT_OPERATIONS_MAX, TXN_KEYS_MAX, TXN_PAGES_MAX, TXN_RESULT_BYTES_MAX};

    use super::*;

    #[test]
    fn a_deletion_of_too_much_names_the_command_that_works() {
        let refusal = |limit: usize| {
            translate_status(translate_for_range_deletion(RpcError::limit_exceeded("it", limit + 1, limit, "x")))
        };
        for limit in [TXN_KEYS_MAX, TXN_PAGES_MAX, TXN_RESULT_BYTES_MAX, COMMIT_OPERATIONS_MAX] {
            let advice = format!("{limit}; delete smaller ranges, or use Understudy's `delete --prefix`");
            assert!(refusal(limit).message().contains(&advice), "{limit}");
            assert!(own_limit(&refusal(limit)).is_some(), "{limit}");
        }
        assert!(EtcdError::RequestTooLarge.is(&refusal(VALUE_BYTES_MAX)));
    }

    #[test]
    fn the_advice_for_native_clients_is_replaced() {
        let locked = RpcError::key_locked(b"a; b", &"t1".parse().unwrap());
        let expired = RpcError::scan_expired(std::time::Duration::from_secs(1));
        let cases = [
            (
                locked,
                "not written: the prepared transaction \"t1\" locks key \"a; b\"; try again later, or end it with \
                 `understudy prepared`",
            ),
            (expired, "the scan has ended, because the client read nothing for 1000 ms; read the range again"),
        ];

        for (error, expected) in cases {
            let of_old_primary = RpcError::new(error.reason, error.message.clone());
            assert_eq!(translate(of_old_primary).message(), expected);
            assert_eq!(translate(error).message(), expected);
        }
    }
}
