//! WAL streaming between nodes.
//!
//! | module | contents | runs on |
//! |---|---|---|
//! | [`message`] | the messages between the two ends of a stream | both |
//! | `walsender` | the task that reads the WAL and sends it | the upstream, one per stream |
//! | [`sender`] | its decisions: a state machine without IO | the same |
//! | `walreceiver` | receives WAL, writes it and acknowledges it | the standby |
//! | [`receiver`] | its decisions: a state machine without IO | the same |
//! | [`serve`] | the gRPC service that starts the walsenders | the upstream |
//! | [`follow()`] | the task that runs the walreceiver of a standby | the standby |
//! | [`fetch()`] | the same for the winner of an election, which fetches the WAL that it lacks | the winner |
//! | [`hooks`], [`log`] | the traits through which this crate uses the rest of the node | |
//! | [`error`] | refusals and failures | |
//!
//! This crate copies WAL between nodes whose WAL agrees, and reports how far each node is. It does not decide which
//! node is the primary, which upstream a standby follows, or which LSN is safe.

mod activity;
mod apply_pace;
mod engine_log;
pub mod error;
pub mod fetch;
pub mod follow;
pub mod hooks;
pub mod log;
pub mod message;
mod padding;
pub mod receiver;
pub mod sender;
pub mod serve;
mod waits;
mod walreceiver;
mod walsender;
mod wire;

/// The size limit of a message, in both directions. It leaves room for the largest commit, which is sent as one record.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

pub use activity::Activity;
pub use fetch::{FetchError, fetch};
pub use follow::{ReceiverStatus, follow};
pub use hooks::{ServingTimeline, Source, StandbyInfo, UpstreamHooks};
pub use log::{LogError, LogSink};
pub use message::{FetchRange, WalFormat};
pub use receiver::{LogPositions, ReceiverConfig, ReceiverTiming};
pub use serve::{ReplicationService, SenderSettings};
pub use walreceiver::StreamConfig;
