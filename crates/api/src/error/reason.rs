//! Why a request failed, for programs.

use std::fmt;

/// The reason of an error, for programs. The names do not change between versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Reason {
    /// Another node is the primary.
    NotPrimary,
    NoPrimary,
    /// The node is starting or stopping, or cannot carry out the request in its current state.
    NotReady,
    /// No majority of voters confirmed the primary in time, so it must not answer.
    NotConfirmed,
    /// A precondition of a commit does not hold. Nothing was written.
    PreconditionFailed,
    /// The request id was already used for a commit with other operations. Nothing was written.
    RequestIdReused,
    /// The commit may or may not take effect. Sending it again with the same request id reports the outcome.
    CommitOutcomeUnknown,
    /// The commit queue of the primary is full.
    QueueFull,
    NoSpace,
    /// A key, a value, a commit or a message is too large.
    LimitExceeded,
    /// The request is malformed or contradictory.
    InvalidArgument,
    /// The state of the cluster does not allow what an operator asked for. Nothing was changed.
    Refused,
    /// The request is meant for another cluster.
    WrongCluster,
    /// The request is meant for another node, or for an earlier data directory or process of this one.
    WrongNode,
    /// The position of a token or a read was lost in a failover.
    PositionAbandoned,
    /// The node did not reach the position of a token or a read before the deadline.
    PositionNotReached,
    /// The node no longer keeps the history at the requested position.
    PositionTooOld,
    /// The node's data is older than the request allows.
    TooStale,
    /// Too many reads are waiting on the node, or too many scans are in progress.
    TooManyReads,
    /// The node has reached its limit of connections, requests, or bytes of requests.
    NodeBusy,
    /// The client read nothing from a scan for too long.
    ScanExpired,
    NotLeader,
    /// The upstream has removed WAL that the standby needs, so the standby must be seeded.
    WalRemoved,
    /// The WAL that the standby needs is damaged on the upstream, so the standby must be seeded.
    WalDamaged,
    /// The request proves no user: its token or password is missing, wrong or expired.
    Unauthenticated,
    /// The user may not do this, or not from this address.
    PermissionDenied,
    /// The user has reached a limit of requests or bytes a second, or has tried too many passwords.
    RateLimited,
    /// An increment met a value that is not a decimal integer.
    NotANumber,
    /// The result of an increment does not fit into 64 bits.
    NumberOverflow,
    /// The lease has expired, was revoked, or never existed.
    UnknownLease,
    /// A prepared transaction kept a key locked until the deadline.
    KeyLocked,
    /// Another prepared transaction has this global id.
    GlobalIdInUse,
    /// No prepared transaction has this global id.
    UnknownGlobalId,
    /// The cluster has reached a limit for prepared transactions.
    TooManyPrepared,
    /// The node has reached its limit of watches.
    TooManyWatchers,
    /// No slot has this name.
    UnknownSlot,
    /// Another consumer has the slot.
    SlotActive,
    /// The cluster no longer keeps the WAL of the slot.
    SlotLost,
    /// No subscription has this name.
    UnknownSubscription,
    /// Another slot or subscription has this name, or another lease this id.
    NameInUse,
    /// An unexpected failure.
    Internal,
}

impl Reason {
    pub const ALL: [Reason; 41] = [
        Self::NotPrimary,
        Self::NoPrimary,
        Self::NotReady,
        Self::NotConfirmed,
        Self::PreconditionFailed,
        Self::RequestIdReused,
        Self::CommitOutcomeUnknown,
        Self::QueueFull,
        Self::NoSpace,
        Self::LimitExceeded,
        Self::InvalidArgument,
        Self::Refused,
        Self::WrongCluster,
        Self::WrongNode,
        Self::PositionAbandoned,
        Self::PositionNotReached,
        Self::PositionTooOld,
        Self::TooStale,
        Self::TooManyReads,
        Self::NodeBusy,
        Self::ScanExpired,
        Self::NotLeader,
        Self::WalRemoved,
        Self::WalDamaged,
        Self::Unauthenticated,
        Self::PermissionDenied,
        Self::RateLimited,
        Self::NotANumber,
        Self::NumberOverflow,
        Self::UnknownLease,
        Self::KeyLocked,
        Self::GlobalIdInUse,
        Self::UnknownGlobalId,
        Self::TooManyPrepared,
        Self::TooManyWatchers,
        Self::UnknownSlot,
        Self::SlotActive,
        Self::SlotLost,
        Self::UnknownSubscription,
        Self::NameInUse,
        Self::Internal,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NotPrimary => "NOT_PRIMARY",
            Self::NoPrimary => "NO_PRIMARY",
            Self::NotReady => "NOT_READY",
            Self::NotConfirmed => "NOT_CONFIRMED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::RequestIdReused => "REQUEST_ID_REUSED",
            Self::CommitOutcomeUnknown => "COMMIT_OUTCOME_UNKNOWN",
            Self::QueueFull => "QUEUE_FULL",
            Self::NoSpace => "NO_SPACE",
            Self::LimitExceeded => "LIMIT_EXCEEDED",
            Self::InvalidArgument => "INVALID_ARGUMENT",
            Self::Refused => "REFUSED",
            Self::WrongCluster => "WRONG_CLUSTER",
            Self::WrongNode => "WRONG_NODE",
            Self::PositionAbandoned => "POSITION_ABANDONED",
            Self::PositionNotReached => "POSITION_NOT_REACHED",
            Self::PositionTooOld => "POSITION_TOO_OLD",
            Self::TooStale => "TOO_STALE",
            Self::TooManyReads => "TOO_MANY_READS",
            Self::NodeBusy => "NODE_BUSY",
            Self::ScanExpired => "SCAN_EXPIRED",
            Self::NotLeader => "NOT_LEADER",
            Self::WalRemoved => "WAL_REMOVED",
            Self::WalDamaged => "WAL_DAMAGED",
            Self::Unauthenticated => "UNAUTHENTICATED",
            Self::PermissionDenied => "PERMISSION_DENIED",
            Self::RateLimited => "RATE_LIMITED",
            Self::NotANumber => "NOT_A_NUMBER",
            Self::NumberOverflow => "NUMBER_OVERFLOW",
            Self::UnknownLease => "UNKNOWN_LEASE",
            Self::KeyLocked => "KEY_LOCKED",
            Self::GlobalIdInUse => "GLOBAL_ID_IN_USE",
            Self::UnknownGlobalId => "UNKNOWN_GLOBAL_ID",
            Self::TooManyPrepared => "TOO_MANY_PREPARED",
            Self::TooManyWatchers => "TOO_MANY_WATCHERS",
            Self::UnknownSlot => "UNKNOWN_SLOT",
            Self::SlotActive => "SLOT_ACTIVE",
            Self::SlotLost => "SLOT_LOST",
            Self::UnknownSubscription => "UNKNOWN_SUBSCRIPTION",
            Self::NameInUse => "NAME_IN_USE",
            Self::Internal => "INTERNAL",
        }
    }

    /// Returns `None` for the name of a reason that a later version added.
    pub fn from_name(name: &str) -> Option<Reason> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }

    /// Whether the same request may succeed later or at another node. A commit may only be repeated with the same
    /// request id.
    pub const fn is_retryable(self) -> bool {
        match self {
            Self::NotPrimary
            | Self::NoPrimary
            | Self::NotReady
            | Self::NotConfirmed
            | Self::CommitOutcomeUnknown
            | Self::QueueFull
            | Self::NoSpace
            | Self::PositionNotReached
            | Self::TooStale
            | Self::TooManyReads
            | Self::NodeBusy
            | Self::ScanExpired
            | Self::NotLeader
            | Self::RateLimited
            | Self::KeyLocked
            | Self::TooManyPrepared
            | Self::TooManyWatchers
            | Self::Internal => true,
            Self::NotANumber
            | Self::NumberOverflow
            | Self::UnknownLease
            | Self::GlobalIdInUse
            | Self::UnknownGlobalId
            | Self::PositionAbandoned
            | Self::PositionTooOld
            | Self::PreconditionFailed
            | Self::RequestIdReused
            | Self::LimitExceeded
            | Self::InvalidArgument
            | Self::Refused
            | Self::WrongCluster
            | Self::WrongNode
            | Self::WalRemoved
            | Self::Unauthenticated
            | Self::PermissionDenied
            | Self::UnknownSlot
            | Self::SlotActive
            | Self::SlotLost
            | Self::UnknownSubscription
            | Self::NameInUse
            | Self::WalDamaged => false,
        }
    }

    /// Whether the request may have taken effect despite the error, or may still do so.
    pub const fn may_have_taken_effect(self) -> bool {
        match self {
            Self::CommitOutcomeUnknown | Self::Internal => true,
            Self::NotPrimary
            | Self::NoPrimary
            | Self::NotReady
            | Self::NotConfirmed
            | Self::PreconditionFailed
            | Self::RequestIdReused
            | Self::QueueFull
            | Self::NoSpace
            | Self::LimitExceeded
            | Self::InvalidArgument
            | Self::Refused
            | Self::WrongCluster
            | Self::WrongNode
            | Self::PositionAbandoned
            | Self::PositionNotReached
            | Self::PositionTooOld
            | Self::TooStale
            | Self::TooManyReads
            | Self::NodeBusy
            | Self::ScanExpired
            | Self::NotLeader
            | Self::WalRemoved
            | Self::Unauthenticated
            | Self::PermissionDenied
            | Self::RateLimited
            | Self::NotANumber
            | Self::NumberOverflow
            | Self::UnknownLease
            | Self::KeyLocked
            | Self::GlobalIdInUse
            | Self::UnknownGlobalId
            | Self::TooManyPrepared
            | Self::TooManyWatchers
            | Self::UnknownSlot
            | Self::SlotActive
            | Self::SlotLost
            | Self::UnknownSubscription
            | Self::NameInUse
            | Self::WalDamaged => false,
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// The cause of an unknown commit outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UnknownWhy {
    /// The sync standbys did not confirm the commit before the deadline of the request.
    Deadline,
    /// The primary stepped down because of an election.
    StepDown,
    Stopping,
    Cancelled,
    /// The node had no memory for the answer.
    Busy,
}

impl UnknownWhy {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Deadline => "deadline",
            Self::StepDown => "step_down",
            Self::Stopping => "stopping",
            Self::Cancelled => "cancelled",
            Self::Busy => "busy",
        }
    }
}
