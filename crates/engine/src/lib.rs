//! The database of one node: commit pipeline, visibility, reads, recovery and role changes.
//!
//! ```text
//! submit() -> queue -> sequencer thread: check, assign the LSN, append to the WAL
//!                          -> WAL writer thread: write, fdatasync  -> flush LSN
//!                          -> walsenders -> acknowledgements       -> safe LSN   (outside this crate)
//! applier thread: WAL up to min(safe, flush) -> store -> visible LSN -> waiting commits, in LSN order
//! ```
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | [`Engine`] | the handle: opening, reads, [`Engine::submit`] | any thread |
//! | `roles`, `open_timeline` | role changes (primary, standby, sealed) | the node's agent, one change at a time |
//! | `write` | a write from its submission through the queue and the sequencer to its acknowledgement | the caller's task, and the sequencer thread of one timeline |
//! | `txn` | transactions, their digests, two-phase commit and its locks | the sequencer thread, and readers |
//! | `expiry` | deadlines and leases | the sequencer thread |
//! | `logical` | slots and subscriptions; which write wins across clusters | the sequencer thread, the applier, and readers |
//! | `tables`, `revisions` | system keys; what is stored about the revisions of etcd's API | the sequencer thread, and the applier |
//! | `apply` | makes safe commits visible, flushes the store, removes old WAL and history | the applier and checkpointer threads |
//! | `read` | reads at a position, and of the committed changes in the WAL | a thread that may block |
//!
//! On every node and in every role, only the applier writes to the store, and only up to the lower of the safe LSN and
//! the node's own flush LSN. WAL that a failover may take back therefore never reaches the store (INV-VISIBLE), and
//! every node applies the same records in the same order (INV-ORDER).
//!
//! The engine makes no decisions about the cluster. Its caller sets the safe LSN, the time until which a majority
//! confirms the primary, and the role. The engine refuses calls that do not fit its current role (INV-SEALED).

mod apply;
mod clock;
mod config;
mod engine;
mod error;
mod expiry;
mod logical;
mod observe;
mod open_timeline;
mod read;
mod revisions;
mod roles;
mod shared;
mod tables;
mod threads;
mod txn;
mod unreadable;
mod write;

pub use apply::checkpointer::{Retention, RetentionSettings};
pub use apply::hold::Hold;
pub use clock::{Clock, RECORD_TIME_AHEAD_US_MAX, SystemClock};
pub use config::EngineConfig;
pub use engine::{CommitPause, Engine};
pub use error::{
    BeginTimelineError, EngineFailure, OpenError, OpenPrimaryError, ReadError, ReceiveError, RejoinError, RoleError,
    SealError, StopError,
};
pub use logical::catalog::Catalog;
pub use logical::merge::{Conflict, ConflictWrite, KeyChange, Merge};
pub use logical::resync::{LostWrites, OwnWrites, Receipt, Resync};
pub use logical::slots::{LossReason, SLOT_STEP_BYTES, Slot, SlotAction, SlotOwner};
pub use logical::subscriptions::{
    Connection, Cursor, FirstCopy, Subscription, SubscriptionAction, SubscriptionProgress, SubscriptionState,
};
pub use logical::tally::Tally;
pub use logical::{Part, SlotChanges, SlotCommit};
pub use observe::{FinishedCommit, Mark, Observer, TraceContext, TxnStats};
pub use read::changes::{Changes, ChangesError, CommitChanges};
pub use read::digests::DigestPage;
pub use read::items::Items;
pub use read::leases::{Lease, LeaseKeys};
pub use read::prepared::PreparedTxn;
pub use read::writer::{Writer, ends_lease, lock_keys};
pub use read::{ItemPage, stored_item};
pub use revisions::StoredRevisions;
pub use roles::{RejoinOutcome, Role};
pub use txn::locks::PreparedSummary;
pub use txn::{
    Compare, DeletedKeys, Item, Lifetime, PutMode, Relation, Step, StepResult, Target, Txn, TxnResult, TxnSize,
};
pub use write::async_lag::AsyncLagState;
pub use write::commit::{Commit, CommitError, CommitReceipt, Condition, Precondition, UnknownReason};
pub use write::markers::RestorePoint;
pub use write::queue::QueueSummary;
pub use write::queue_handle::QueueHandle;
pub use write::request::{Action, Author, Output, Refusal, Write, WriteOutcome, at_least_on};
pub use write::revert::{OldState, Revert, RevertOutcome, removed_leases};
pub use write::submit::{PerWrite, Ticket};
pub use write::waiting::{CancelWaiting, WAITING_COMMITS_MAX, WaitStage, WaitingCommit, WaitingCommits};
