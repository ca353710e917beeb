//! The calls of operators.
//!
//! A call that must work while there is no primary, or that concerns certain nodes, is a request and a `Plan`. The others take
//! the way of commits, through `transport::route`.
//!
//! | module | job |
//! |---|---|
//! | `plan` | which nodes a call asks, for how long, which errors end it, and whether it is repeated |
//! | `ask` | carries out a plan |
//! | `wait` | asks all nodes for their status until it shows something |
//! | `preferred` | ranks the nodes by what they know |
//! | the others | the calls of one subject each |

mod access;
pub(crate) mod any_node;
mod ask;
pub(crate) mod backup;
mod cluster;
mod diagnostics;
mod plan;
pub(crate) mod preferred;
pub(crate) mod restart;
mod revisions;
mod sites;
mod subscriptions;
pub(crate) mod undo;
mod usage;
mod verify;
mod wait;

use std::time::Duration;

/// The pause before the nodes are asked again. It does not grow, so that a call ends soon after a long election or restart.
pub(crate) const PAUSE: Duration = Duration::from_millis(100);
