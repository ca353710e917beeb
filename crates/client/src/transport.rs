//! How a call reaches the right node.
//!
//! | module | job |
//! |---|---|
//! | `nodes` | one multiplexed connection per node |
//! | `link`, `login` | the credentials that a request carries, and the token |
//! | `detour` | reaches a member through an endpoint if its own address does not work |
//! | `pipeline` | lets frequent calls share one stream to their node |
//! | `locate` | the background task that finds the primary |
//! | `clusters` | passes over demoted and replaced clusters |
//! | `probe` | tells a node that is down from one that works on a long call |
//! | `reached` | the addresses at which members answer |
//! | `route` | one call to the primary: attempts, races and backoff until the deadline |
//! | `resend` | how long a write may be sent again |
//! | `spread` | reads that standbys may answer, too |
//! | `call` | one attempt, and the request id and the outcome of every write |
//! | `last_byte` | tells a silent stream from one with a large message on its way |
//! | `classify` | what a gRPC status means for the next attempt |
//! | `trace` | passes the caller's trace context to the server |

pub(crate) mod call;
pub(crate) mod classify;
pub(crate) mod clusters;
mod detour;
pub(crate) mod last_byte;
pub(crate) mod link;
pub(crate) mod locate;
mod login;
pub(crate) mod nodes;
pub(crate) mod pipeline;
mod probe;
mod reached;
pub(crate) mod resend;
pub(crate) mod route;
pub(crate) mod spread;
pub(crate) mod trace;
