//! The decisions of Understudy as pure functions: no IO, no async, no clock, no randomness.
//!
//! Everything that safety depends on is a function of plain data, with the time as an argument, so that it can be read,
//! property-tested and simulated. The callers do the IO: they pass in an event, persist the result and then send it.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`state`], [`command`] | how a committed Raft command changes the cluster state | every node, Raft state machine |
//! | [`contact`], [`progress`], [`tenure`] | what a node observes of other nodes, of its own work, and as the primary | every node |
//! | [`assess`] | which nodes run, and what is wrong with them | every node |
//! | [`silence`] | how long the primary may be silent before it is suspected | every voter |
//! | [`access`] | who may do what | every node |
//! | [`election`] | which nodes may be promoted, which one wins, F and S | the Raft leader |
//! | [`plan`] | which command to propose next, or why none | the Raft leader |
//! | [`reconcile`] | what a node does to reach its assigned role | every node |
//! | [`cascade`] | whether a standby streams from another standby | every standby |
//! | [`seeding`] | from which node a seed is requested | a node that is seeded |
//! | [`retention`] | which WAL must be kept | every node, in the checkpointer |
//! | [`archive`] | which node archives which WAL | every node |
//! | [`settings`] | which cluster settings exist and which values are valid | every node |
//! | [`sync`] | the safe LSN, and how the sync-standby list changes | the primary |
//! | [`async_lag`] | which commits may be acknowledged in mode `async` | the primary |
//! | [`feedback`] | which scans on standbys keep history | the primary |
//! | [`membership`] | how a new member becomes a voter, and how a removed one leaves | the Raft leader |
//! | [`roster`] | which process counts as a member, and whether its disk has gone back | every node |
//! | [`confirm`] | whether a majority of voters confirms the primary | the primary |
//! | [`read_lease`] | how long a voter is bound by the read leases that it granted | every voter |
//! | [`reading`] | whether a node may answer a read at a position | every node |
//! | [`service_time`] | which time counts against leases, TTLs, slots and history | every node |
//! | [`staleness`] | how old the data of a node may be | every standby |
//! | [`tolerance`] | how many nodes may fail now, and which may be stopped | every node |
//! | [`event`] | what the log of decisions says | every node, Raft state machine |
//! | [`disk`] | what is refused when a disk becomes full, and when it counts as hung | every node |
//! | [`memory`] | how much memory each cache, buffer and kind of request gets | every node |

pub mod access;
pub mod archive;
pub mod assess;
pub mod async_lag;
pub mod cascade;
pub mod command;
pub mod confirm;
pub mod contact;
pub mod disk;
pub mod election;
pub mod event;
pub mod feedback;
pub mod membership;
pub mod memory;
pub mod observation;
pub mod plan;
pub mod progress;
pub mod read_lease;
pub mod reading;
pub mod reconcile;
pub mod retention;
pub mod roster;
pub mod seeding;
pub mod service_time;
pub mod settings;
pub mod silence;
pub mod staleness;
pub mod state;
pub mod sync;
pub mod tenure;
pub mod tolerance;
