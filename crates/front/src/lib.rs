//! What the native front and the etcd front share: the layers between a connection and a gRPC service.
//!
//! | module | contents |
//! |---|---|
//! | [`http2`], [`frames`] | the settings of connections, and the framing of messages |
//! | [`metered`] | counts requests by method and status |
//! | [`tracked`] | records connections and calls for `understudy activity` |
//! | [`starting`] | holds requests until a new process has caught up with its cluster |
//! | [`caller`], [`credentials`] | find out who sends a request |
//! | [`monitors`] | lets only monitors read the metrics |
//! | [`open_calls`] | separates the calls that need no user |
//! | [`budget`] | reserves the memory of a request before it is decoded, and that of its answer |
//! | [`deadline`] | how long the client waits |
//! | [`call`] | all that a handler needs of a request besides its message |

pub mod budget;
pub mod call;
pub mod caller;
pub mod credentials;
pub mod deadline;
pub mod frames;
pub mod http2;
pub mod metered;
pub mod monitors;
pub mod open_calls;
pub mod starting;
pub mod tracked;

use std::sync::Arc;

use understudy_admin::access::{Logins, Users};
use understudy_member::node::NodeHandles;
use understudy_telemetry::Telemetry;
use understudy_types::limits::COMMIT_BYTES_MAX;

use self::budget::{Budget, Limits};

/// The maximum size of a native request: the largest commit and its protobuf overhead.
pub const REQUEST_BYTES_MAX: usize = COMMIT_BYTES_MAX + (4 << 20);

/// What the services for operators and logins share, on the client port and the etcd port.
pub struct Operating {
    pub logins: Arc<Logins>,
    pub users: Arc<Users>,
    /// Clients may exhaust their own budget, and then an operator must still be able to end the waits of commits.
    pub operators: Arc<Budget>,
    pub strangers: Arc<Budget>,
}

impl Operating {
    pub fn new(node: &Arc<NodeHandles>, logins: Arc<Logins>, telemetry: &Telemetry) -> Self {
        let [operators, strangers] = [Limits::for_operators, Limits::for_logins]
            .map(|limits| Budget::new(limits(&node.config.memory), telemetry.instruments()));
        Self { users: Arc::new(Users::new(Arc::clone(node), Arc::clone(&logins))), logins, operators, strangers }
    }
}

#[cfg(test)]
#[global_allocator]
static ALLOCATOR: understudy_testkit::heap::Counting = understudy_testkit::heap::Counting;
