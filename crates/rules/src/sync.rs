//! The sync-standby list: which standbys must have a commit before it is acknowledged, and how the list changes.
//!
//! | file | contents |
//! |---|---|
//! | `names` | the parser for `synchronous_standby_names` (PostgreSQL's syntax) |
//! | `named` | whether the members can satisfy this setting at all |
//! | `need` | the standbys without which commits wait |
//! | [`spare`] | when a non-voter is a sync standby |
//! | `rule` | the safe LSN that results from a list and the acknowledgements |
//! | `wanted` | the list that results from the setting, the mode and the connected standbys |
//! | `applied` | the relevant part of the applied cluster state |
//! | `standbys` | what each standby has acknowledged, and which acknowledgements count |
//! | `manager` | changes the list in Raft to the wanted one, so that the list in Raft is always correct |
//! | `waiting` | which nodes a commit waits for |
//! | [`async_lag`] | which commits may be acknowledged in mode `async` |
//! | `lag` | how long acknowledgements take |
//! | `status` | the state of the above for display |
//!
//! The primary runs one [`SyncManager`] for each timeline that it opens. The manager does no IO and reads no clock.
//! Events go in through `handle_*`. The results are three positions (what is written, flushed and applied under the
//! rules) and at most one proposal to Raft.

mod applied;
pub mod async_lag;
mod lag;
mod manager;
mod named;
mod names;
mod need;
mod rule;
pub mod spare;
mod standbys;
mod status;
mod waiting;
mod wanted;

pub use lag::{Lag, LagTracker};
pub use manager::SyncManager;
pub use named::{UnsatisfiedNames, unsatisfiable_standby_names};
pub use names::{StandbyNames, StandbyNamesError, SyncMethod};
pub use need::StandbysNeeded;
pub use rule::{SyncRule, holds, safe_lsn};
pub use standbys::{AckPosition, ConnectionId, Report};
pub use status::{StandbySync, SyncState, SyncStatus, SyncWait};
pub use waiting::{TooFewConnected, WaitsFor};
pub(crate) use wanted::{SyncCandidate, list_of, wanted_list};

#[cfg(test)]
mod manager_tests;
#[cfg(test)]
mod random_tests;
