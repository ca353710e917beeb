//! The server process.
//!
//! | module | contents |
//! |---|---|
//! | `allocator` | makes the allocator return large buffers |
//! | `bundle` | the files for a bug report, without secrets, keys or values |
//! | `code_pages` | keeps the program in memory |
//! | [`server`], `stopping`, `systemd`, [`exit`] | start and stop the process |
//! | [`config`] | the configuration from file, environment and flags |
//! | [`grpc`] | the gRPC ports, and the native services over [`understudy_database`] and [`understudy_admin`] |
//! | `hooks` | runs a command when the role of this node changes |
//! | [`http`] | the HTTP port: the console, metrics, and probes for load balancers |
//! | [`metrics`], [`probes`] | collect the answer to a scrape, and decide the answer to a probe |

mod allocator;
mod bundle;
#[cfg(target_os = "linux")]
mod code_pages;
pub mod config;
pub mod exit;
pub mod grpc;
mod hooks;
pub mod http;
pub mod metrics;
pub mod probes;
pub mod server;
mod stopping;
mod systemd;

/// For the command line.
pub use understudy_member::recover;
pub use understudy_member::users::regain;
/// For crates that do not depend on `understudy_rules`.
pub use understudy_rules::access::Name as UserName;
/// The cluster settings, for the same crates.
pub use understudy_rules::settings;
