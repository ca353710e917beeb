//! What all gRPC ports share: the way from a connection to a handler.
//!
//! | module | contents |
//! |---|---|
//! | [`methods`] | the table with a row for each call |
//! | [`admission`] | follows that row: when a call waits, and when it is refused |
//! | [`starting`] | whether a new process has caught up with its cluster |
//! | [`budget`] | reserves the memory of a request before it is decoded, and that of its answer |
//! | [`mod@services`], [`call`] | the handlers of a port, and all that they get besides the message |
//! | [`credentials`], [`deadline`] | what a request says about its sender, and how long that waits |
//! | [`http2`], [`frames`], [`pieces`] | the settings of connections, and the framing of messages |
//! | [`monitors`] | lets only monitors read the metrics |

pub mod admission;
pub mod budget;
pub mod call;
pub mod credentials;
pub mod deadline;
pub mod frames;
pub mod http2;
pub mod methods;
pub mod monitors;
pub mod pieces;
pub mod services;
pub mod starting;

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: understudy_testkit::heap::Counting = understudy_testkit::heap::Counting;
