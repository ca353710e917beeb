//! The one model of a write: an action, and how and by whom it is made.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use understudy_rules::writes::Flow;
use understudy_store::KeySet;
use understudy_types::limits::{LimitError, SUBSCRIPTIONS_MAX};
use understudy_types::{DurabilityLevel, GlobalId, LeaseId, Lsn, ReplicationName, RequestId, SegmentSize};
use understudy_wal::Op;

use crate::logical::merge::Merge;
use crate::logical::slots::{LossReason, SlotAction};
use crate::logical::subscriptions::SubscriptionAction;
use crate::observe::TraceContext;
use crate::revisions::StoredRevisions;
use crate::txn::{Txn, TxnResult, TxnSize};
use crate::write::commit::{Commit, CommitReceipt};
use crate::write::revert::{Revert, RevertOutcome};

/// What [`crate::Engine::submit`] takes. Clones share the keys and values.
#[derive(Debug, Clone)]
pub struct Write {
    /// Makes the request take effect only once, however often it is sent.
    pub request_id: Option<RequestId>,
    pub action: Action,
    pub author: Author,
    /// Raised to `on`, except for a plain commit and for a transaction whose answer tells nothing about the data.
    pub level: DurabilityLevel,
    pub trace: Option<TraceContext>,
    /// The writes of a flow keep their order, except that urgent ones go first.
    pub flow: Flow,
    /// If it is still queued at its deadline, the later writes of its list are refused too, so that a retry keeps the order.
    pub is_ordered: bool,
}

/// Every action but `Commit` needs a cluster version that allows transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Commit(Arc<Commit>),
    Txn(Arc<Txn>),
    Grant {
        lease: LeaseId,
        ttl: Duration,
    },
    /// May write nothing. The caller must then have this node confirmed as the primary before it answers.
    KeepAlive(LeaseId),
    /// Succeeds if the lease is gone. Otherwise it had too many keys for one commit: it has ended, and the rest of its
    /// keys go with further requests, or automatically.
    Revoke(LeaseId),
    /// Prepares nothing unless the compares hold. The outermost `otherwise` must not write, and no put may name a lease.
    Prepare {
        id: GlobalId,
        txn: Arc<Txn>,
    },
    Finish {
        id: GlobalId,
        commit: bool,
    },
    Slot(ReplicationName, Arc<SlotAction>),
    Subscription(ReplicationName, Arc<SubscriptionAction>),
    Merge(Arc<Merge>),
    /// May write nothing.
    Revert(Arc<Revert>),
    /// Forgets the deletions of these keys that were written up to `written`. The caller must know that no older write to
    /// them can still arrive, and that every subscriber has them. May write nothing.
    Sweep {
        keys: Arc<[Bytes]>,
        written: Lsn,
    },
    /// Stores each of the numbers that is higher than the stored one. May write nothing.
    Revisions(StoredRevisions),
}

impl Action {
    /// A commit without preconditions.
    pub fn commit(ops: Vec<Op>) -> Self {
        Self::Commit(Arc::new(Commit { ops, preconditions: Vec::new() }))
    }

    pub fn txn(&self) -> Option<&Arc<Txn>> {
        match self {
            Self::Txn(txn) | Self::Prepare { txn, .. } => Some(txn),
            Self::Commit(_)
            | Self::Grant { .. }
            | Self::KeepAlive(_)
            | Self::Revoke(_)
            | Self::Finish { .. }
            | Self::Slot(..)
            | Self::Subscription(..)
            | Self::Merge(_)
            | Self::Revert(_)
            | Self::Sweep { .. }
            | Self::Revisions(_) => None,
        }
    }

    /// Whether it can add data. The others release keys or WAL, or keep a client from losing keys.
    pub(crate) fn needs_space(&self) -> bool {
        match self {
            Self::Commit(_) | Self::Txn(_) | Self::Grant { .. } | Self::Prepare { .. } | Self::Merge(_) => true,
            Self::Revert(revert) => !revert.is_dry_run,
            Self::Slot(_, action) => matches!(**action, SlotAction::Create { .. } | SlotAction::CreateOwn { .. }),
            Self::Subscription(_, action) => {
                matches!(**action, SubscriptionAction::Create { .. } | SubscriptionAction::Expire { .. })
            }
            Self::KeepAlive(_) | Self::Revoke(_) | Self::Finish { .. } | Self::Sweep { .. } | Self::Revisions(_) => {
                false
            }
        }
    }

    /// Whether it leaves no record if it has nothing to write.
    pub(crate) fn may_be_unwritten(&self) -> bool {
        matches!(self, Self::KeepAlive(_) | Self::Slot(..) | Self::Sweep { .. } | Self::Revisions(_) | Self::Revert(_))
    }

    /// Whether it goes first, and is never paced. A flood of commits must neither end a lease or a slot, nor keep locks held.
    pub(crate) fn is_urgent(&self) -> bool {
        matches!(self, Self::KeepAlive(_) | Self::Finish { .. } | Self::Slot(..))
    }
}

impl Write {
    /// An untraced write with all rights and without a request id.
    pub fn new(action: Action, level: DurabilityLevel) -> Self {
        Self {
            request_id: None,
            action,
            author: Author::ANYONE,
            level,
            trace: None,
            flow: Flow::Server,
            is_ordered: false,
        }
    }

    /// Checks the limits that do not depend on the data, and returns the size.
    pub(crate) fn check(&self, segment_size: SegmentSize) -> Result<TxnSize, LimitError> {
        if let Action::Commit(commit) = &self.action {
            return commit.check(self.request_id, segment_size);
        }
        if let Action::Merge(merge) = &self.action {
            return Ok(TxnSize { bytes: merge.check()?, parts: merge.changes.len() });
        }
        if let Action::Revert(revert) = &self.action {
            return Ok(revert.size());
        }
        self.action.txn().map_or(Ok(TxnSize::default()), |txn| txn.check())
    }

    pub(crate) fn effective_level(&self) -> DurabilityLevel {
        let is_plain = matches!(self.action, Action::Commit(_));
        let is_blind = matches!(&self.action, Action::Txn(txn) if !txn.tells_of_data());
        if is_plain || is_blind { self.level } else { at_least_on(self.level) }
    }
}

/// The weakest level that includes `level`, and that no failover can undo.
pub fn at_least_on(level: DurabilityLevel) -> DurabilityLevel {
    match level {
        DurabilityLevel::RemoteApply => DurabilityLevel::RemoteApply,
        DurabilityLevel::Off | DurabilityLevel::Local | DurabilityLevel::RemoteWrite | DurabilityLevel::On => {
            DurabilityLevel::On
        }
    }
}

/// Who makes a request. Leases and prepared transactions belong to their author.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Author {
    /// Empty while access control is off.
    pub user: String,
    /// Tells the user from earlier ones of its name (INV-RIGHTS). Zero if it was added before cluster version 9.
    pub user_id: u64,
    pub is_admin: bool,
    /// What the author may not write by revoking a lease or finishing a prepared transaction. Only the sequencer knows the keys
    /// of these requests (INV-RIGHTS). Those of all others are checked before.
    pub unwritable: KeySet,
}

impl Author {
    /// The author of every request while access control is off.
    pub const ANYONE: Self = Self { user: String::new(), user_id: 0, is_admin: true, unwritable: KeySet::EMPTY };

    /// What has no owner stays usable when access control is turned on.
    pub fn may_use(&self, owner: &str, owner_id: u64) -> bool {
        self.is_admin || owner.is_empty() || (owner == self.user && owner_id == self.user_id)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteOutcome {
    /// For a request that wrote nothing, the position that was visible afterwards.
    pub committed: CommitReceipt,
    /// Whether the compares held; see also [`Action::Revoke`].
    pub succeeded: bool,
    pub output: Output,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// For a transaction: its results are large, or it was done earlier. [`crate::Engine::replay`] gives them.
    None,
    Results(TxnResult),
    /// Of the lease that was kept alive.
    Ttl(Duration),
    /// In the order of the keys.
    Reverted(Vec<RevertOutcome>),
}

/// Why the present data does not allow a request. Nothing was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    TooLarge(#[from] LimitError),
    /// The evaluation ended at the limit, so the whole size is not known.
    #[error("the transaction has more than {max} {unit}")]
    TooMuch { max: usize, unit: &'static str },
    #[error("a put needs a key that does not exist")]
    MissingKey { key: Bytes },
    #[error("the value of an incremented key is not a number")]
    NotANumber { key: Bytes },
    #[error("{value} + {by} exceeds 64 bits")]
    Overflow { key: Bytes, value: i64, by: i64 },
    #[error("there is no lease {0}")]
    UnknownLease(LeaseId),
    #[error("lease {0} exists already")]
    LeaseExists(LeaseId),
    /// `what` is for example `lease 00000000000000a1`.
    #[error("{what} belongs to another user")]
    NotOwner { what: String },
    #[error("{what} has a key that the user may not write")]
    NotGranted { what: String },
    #[error("the prepared transaction \"{holder}\" locks a key")]
    Locked { key: Bytes, holder: GlobalId },
    #[error("a transaction \"{0}\" is prepared already")]
    GlobalIdInUse(GlobalId),
    #[error("no transaction \"{0}\" is prepared")]
    UnknownGlobalId(GlobalId),
    #[error("the limit is {limit} {unit}")]
    TooManyPrepared { limit: usize, unit: &'static str },
    #[error("a {kind} {name} exists already")]
    NameInUse { kind: &'static str, name: ReplicationName },
    #[error("there is no slot {0}")]
    UnknownSlot(ReplicationName),
    #[error("slot {name} is lost")]
    SlotLost { name: ReplicationName, why: LossReason },
    #[error("max_replication_slots is {0}")]
    TooManySlots(usize),
    #[error("users without the role replication have their {0} slots, which is half of max_replication_slots")]
    TooManyOwnedSlots(usize),
    #[error("there is no subscription {0}")]
    UnknownSubscription(ReplicationName),
    #[error("the limit is {SUBSCRIPTIONS_MAX} subscriptions")]
    TooManySubscriptions,
    #[error("subscription {0} belongs to the cluster from whose data this one was restored")]
    RestoredSubscription(ReplicationName),
    /// Also for every step that was queued behind a refused one.
    #[error("subscription {0} is not enabled, or is at another position")]
    CursorMoved(ReplicationName),
    #[error("the history after {0} is not complete any more")]
    HistoryGone(Lsn),
}
