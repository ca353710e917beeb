//! The database of one node: commit pipeline, visibility, reads, recovery and role changes.
//!
//! ```text
//! commit() -> queue -> sequencer thread: check, assign the LSN, append to the WAL
//!                          -> WAL writer thread: write, fdatasync  -> flush LSN
//!                          -> walsenders -> acknowledgements       -> safe LSN   (outside this crate)
//! applier thread: WAL up to min(safe, flush) -> store -> visible LSN -> waiting commits, in LSN order
//! ```
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | [`Engine`] | the handle: opening, reads, commits | any thread |
//! | `roles` | role changes (primary, standby, sealed) | the node's agent, one change at a time |
//! | `queue`, `sequencer`, `pending` | ordering of commits | the sequencer thread of one timeline |
//! | `decider`, `draft` | what a request writes, given the latest state | the sequencer thread |
//! | `txn`, `evaluate` | transactions and their meaning | the sequencer thread, and readers |
//! | `tables`, `leases`, `expiry`, `two_phase`, `locks` | system keys, and the features that they carry | the sequencer thread |
//! | `catalog`, `slots`, `subscriptions` | what is stored about replication to and from other systems | the sequencer thread, and the applier |
//! | `revisions` | what is stored about the revisions of etcd's API | the sequencer thread, and the applier |
//! | `stamps`, `merge`, `resync`, `tally` | which write wins across clusters; applying a source's commits | the sequencer thread |
//! | `read`, `logical` | reads at a position; reads for slots and subscriptions | a thread that may block |
//! | `applier`, `delay` | makes safe commits visible, on a delayed standby later | the applier thread |
//! | `changes` | reads committed changes from the WAL | any thread that may block |
//! | `checkpointer`, `retention` | flushes the store, removes old WAL | the checkpointer thread |
//! | `contents` | which WAL is padding or housekeeping | the applier and checkpointer threads |
//! | `gc` | how much history is kept | the sequencer thread |
//! | `service` | the time in which a primary has served its clients | the task that gets its confirmations |
//! | `submit` | a commit from its call to its answer | the caller's task |
//! | `markers` | restore points, and the early end of a WAL segment | the caller's task |
//! | `async_lag` | holds back acknowledgements for `max_async_lag` | the caller's task |
//! | `waiters` | commits that wait for an LSN | the caller's task; released by the thread that moves the LSN |
//! | `waiting` | lists and cancels waiting commits | the node's services |
//!
//! On every node and in every role, only the applier writes to the store, and only up to the lower of the safe LSN and
//! the node's own flush LSN. WAL that a failover may take back therefore never reaches the store (INV-VISIBLE), and
//! every node applies the same records in the same order (INV-ORDER).
//!
//! The engine makes no decisions about the cluster. Its caller sets the safe LSN, the time until which a majority
//! confirms the primary, and the role. The engine refuses calls that do not fit its current role (INV-FENCED).

mod apply;
mod clock;
mod config;
mod engine;
mod error;
mod expiry;
mod logical;
mod observe;
mod read;
mod revisions;
mod roles;
mod session;
mod shared;
mod tables;
mod threads;
mod txn;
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
pub use logical::resync::{LostWrites, Receipt, Resync};
pub use logical::slots::{Lost, SLOT_STEP_BYTES, Slot, SlotAction};
pub use logical::subscriptions::{
    Connection, Cursor, FirstCopy, Progress, Subscription, SubscriptionAction, SubscriptionState,
};
pub use logical::tally::Tally;
pub use logical::{Part, SlotChanges, SlotCommit};
pub use observe::{Finished, Mark, Observer, TraceContext, TxnStats};
pub use read::changes::{Changes, ChangesError, CommitChanges};
pub use read::{ItemPage, Lease, LeaseKeys, PreparedTxn};
pub use revisions::StoredRevisions;
pub use roles::{Rejoined, Role};
pub use txn::locks::PreparedSummary;
pub use txn::{Compare, Deleted, Item, Lifetime, PutMode, Relation, Step, StepResult, Target, Txn, TxnResult, TxnSize};
pub use write::async_lag::AsyncLagState;
pub use write::commit::{Commit, CommitError, Committed, Condition, Precondition, UnknownReason};
pub use write::markers::RestorePoint;
pub use write::request::{Action, Author, Executed, Output, Refusal, Request};
pub use write::submit::QueuedCommit;
pub use write::waiting::{CancelWaiting, WAITING_COMMITS_MAX, WaitStage, Waiting, WaitingCommit};
