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
//! The bindings for other languages use the calls of [`Session`] that return an [`Error`]. That type also has the reason and the
//! metadata of the node, and a write in doubt that can be stored.
//!
//! | module | what it does |
//! |---|---|
//! | `client` | [`Client`] and its calls |
//! | `options`, `security` | deadlines, endpoints, TLS and credentials |
//! | `error`, `call_error` | the errors of calls |
//! | `kv` | reads, commits, transactions and sessions |
//! | `coordination` | leases, locks and leader elections |
//! | `streams` | watches, and the consumers of replication slots |
//! | `admin` | calls for operators: the cluster, users, backups and subscriptions |
//! | `transport` | connections, the search for the primary, and retries |

mod admin;
mod call_error;
mod client;
mod coordination;
mod error;
mod kv;
mod moment;
mod options;
mod security;
mod streams;
mod transport;
pub mod tuples;

pub use admin::any_node::FailoverAttempt;
pub use admin::backup::BackupStream;
pub use admin::preferred::{StatusError, preferred_status};
pub use admin::restart::{RestartError, Restarted, RollingRestart, Stopped};
pub use admin::undo::UndoStream;
pub use call_error::CallError;
pub use client::{Builder, Client, NodeAnswer, Read, Versioned};
pub use coordination::election::{Election, Leader, LeaderStream, Leadership};
pub use coordination::lease::{LeaseHandle, LeaseInfo, Revoked};
pub use coordination::lock::Lock;
pub use error::{ClientError, Error, ErrorKind};
pub use kv::bulk::BulkAttempts;
pub use kv::commit::{Commit, CommitOutcome};
pub use kv::keys::{Item, KeyInfo, Keys};
pub use kv::read::{Consistency, ReadOptions, ReadPreference};
pub use kv::scan::{Entry, Scan, ScanStream};
pub use kv::series::Series;
pub use kv::session::Session;
pub use kv::transact::{Run, Runs, TransactOptions, Transacted, Transaction};
pub use kv::two_phase::{Finish, Prepared};
pub use kv::txn::{
    Compare, Counted, DeleteRangeStep, DeleteStep, Deleted, IncrementStep, ManyValues, PutStep, RangeStep, Relation,
    Step, StepResult, Txn, TxnOutcome,
};
pub use kv::write::{InDoubt, Write};
pub use options::{EndpointError, Options, parse_endpoint};
pub use security::{Security, read_password};
pub use streams::slots::{Confirmer, ConsumeStream, Consumer};
pub use streams::watch::{Change, Watch, WatchEvent, WatchStream};
pub use understudy_api::error::{Reason, RpcError};
pub use understudy_api::v1;
pub use understudy_types::{DurabilityLevel, GlobalId, LeaseId, Lsn, Position, RequestId, SessionToken};
