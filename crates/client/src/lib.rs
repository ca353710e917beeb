//! The Rust client of Understudy. It finds the primary, follows it through failovers, and retries commits under the
//! same request id, so that each one takes effect once.
//!
//! ```no_run
//! use understudy_client::{Client, Commit, Options};
//!
//! # async fn example() -> Result<(), understudy_client::ClientError> {
//! let client = Client::connect(["10.0.0.1:7400", "10.0.0.2:7400"], Options::default()).await?;
//! client.put("greeting", "hello").await?;
//! let read = client.get("greeting").await?;
//! assert_eq!(read.found.expect("just written").value, "hello");
//!
//! // Applied as a whole, and only if "owner" has no value yet.
//! let commit = Commit::new().put("owner", "me").delete("greeting").if_absent("owner");
//! let done = client.commit(commit).await?;
//! println!("committed at {} by node {}", done.position, done.node_id);
//! # Ok(())
//! # }
//! ```
//!
//! The result of a commit or a [`Txn`] is one of these:
//! - `Ok`: it was made, exactly once, whatever failed in between.
//! - [`ClientError::Aborted`] or [`ClientError::Invalid`]: it was refused.
//! - [`ClientError::Unavailable`]: no node accepted it.
//! - [`ClientError::Unknown`]: it may or may not take effect. This is never reported as one of the others. To find out,
//!   send the same commit again with [`Commit::request_id`].
//!
//! | module | what it does |
//! |---|---|
//! | `client` | [`Client`] and its calls |
//! | `commit`, `scan`, `read`, `keys` | requests, options and results |
//! | `txn` | transactions that the server evaluates |
//! | `transact` | transactions that run the application's code, and retry after a conflict |
//! | `two_phase` | prepared transactions |
//! | `watch` | streams of changes that continue over failovers |
//! | `slots`, `subscriptions`, `call_error` | replication slots and their consumers, and copies between clusters |
//! | `lease`, `lock`, `election` | keys that last as long as their client, and what is built on them |
//! | `call` | the request id and the outcome of every write |
//! | `batch` | many commits in one call |
//! | `session` | reads that never return an older state |
//! | `admin` | calls for operators that only the primary answers |
//! | `restart`, `preferred` | stops and rolling restarts, and the status by which they go |
//! | `access` | users, roles and host rules |
//! | `revisions` | raises the revisions of etcd's API |
//! | `backup` | base backups |
//! | `nodes` | one multiplexed connection per node |
//! | `security`, `link`, `login` | TLS and credentials: what the caller gives, what a request carries, and the token |
//! | `pipeline` | lets frequent calls share one stream to their node |
//! | `locate` | the background task that finds the primary |
//! | `reached` | the addresses at which members answer |
//! | `route` | one call to the primary: attempts, races and backoff until the deadline |
//! | `spread` | reads that standbys may answer, too |
//! | `trace` | passes the caller's trace context to the server |
//! | `classify` | what a gRPC status means for the next attempt |

mod access;
mod admin;
mod backup;
mod batch;
mod call;
mod call_error;
mod classify;
mod client;
mod commit;
mod election;
mod error;
mod keys;
mod lease;
mod link;
mod locate;
mod lock;
mod login;
mod nodes;
mod options;
mod pipeline;
mod preferred;
mod probe;
mod reached;
mod read;
mod restart;
mod revisions;
mod route;
mod scan;
mod security;
mod session;
mod slots;
mod spread;
mod subscriptions;
mod trace;
mod transact;
mod two_phase;
mod txn;
mod watch;

pub use backup::BackupStream;
pub use call_error::CallError;
pub use client::{Client, NodeAnswer, Read, Versioned};
pub use commit::{Commit, CommitOutcome};
pub use election::{Election, Leader, LeaderStream, Leadership};
pub use error::ClientError;
pub use keys::{Item, KeyInfo, Keys};
pub use lease::{LeaseHandle, LeaseInfo, Revoked};
pub use lock::Lock;
pub use options::{EndpointError, Options, parse_endpoint};
pub use preferred::{StatusError, preferred_status};
pub use read::{Consistency, ReadOptions, ReadPreference};
pub use restart::{RestartError, Restarted, RollingRestart, Stopped};
pub use scan::{Entry, Scan, ScanStream};
pub use security::Security;
pub use session::Session;
pub use slots::{ConsumeStream, Consumer};
pub use transact::{TransactOptions, Transacted, Transaction};
pub use two_phase::{Finish, Prepared};
pub use txn::{
    Compare, Counted, DeleteRangeStep, DeleteStep, Deleted, IncrementStep, PutStep, RangeStep, Relation, Step,
    StepResult, Txn, TxnOutcome,
};
pub use understudy_api::error::{Reason, RpcError};
pub use understudy_api::v1;
pub use understudy_types::{DurabilityLevel, GlobalId, LeaseId, Lsn, Position, RequestId, SessionToken};
pub use watch::{Change, Watch, WatchEvent, WatchStream};
