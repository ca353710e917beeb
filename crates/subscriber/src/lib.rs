//! The subscriber: the tasks on the primary that copy keys from other clusters. The operator's calls are in `understudy_admin`.
//!
//! | module | contents |
//! |---|---|
//! | `supervisor` | runs a worker for each subscription, and the sweeper, while this node is the primary |
//! | `worker`, `pipeline` | receive from a source, commit here, and confirm to the slot |
//! | `worker_error` | whether a worker waits or stops after an error, and what it tells the operator |
//! | `source` | checks the addresses and files of a source, and connects to it |
//! | `live` | what only the running workers know |
//! | `sweeper` | forgets the deletions that no cluster needs any more |
//! | `wire` | conversions from and to protobuf |

mod live;
mod pipeline;
pub mod source;
mod supervisor;
mod sweeper;
pub mod wire;
mod worker;
mod worker_error;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use understudy_database::Database;
use understudy_engine::{Subscription, SubscriptionState};
use understudy_member::node::NodeHandles;
use understudy_types::{SystemId, WatchExt};

pub use self::live::{Worker, WorkerStatus, Workers};
pub use self::supervisor::run;
pub use self::worker_error::cause;

/// The state of a subscription whose drop may have given copies a TTL, so that it must not follow its source again. It is stored
/// as a stop, which every release can read, and so its text must never change.
pub fn dropping_state() -> SubscriptionState {
    SubscriptionState::Stopped("its drop has begun".to_owned())
}

/// What the workers of one node share with each other and with the operator's calls. Nothing is copied without [`run`].
pub struct Subscriber {
    node: Arc<NodeHandles>,
    database: Arc<Database>,
    pub workers: Workers,
    /// Held during a change that depends on the slot at the source.
    pub turn: Arc<Mutex<()>>,
}

impl Subscriber {
    pub fn new(node: Arc<NodeHandles>, database: Arc<Database>, workers: Workers) -> Self {
        Self { node, database, workers, turn: Arc::default() }
    }

    pub fn system_id(&self) -> SystemId {
        self.node.view.with(|view| view.cluster.system_id)
    }

    /// The text with which this cluster uses the slot of a subscription. The next primary has the same one, and so replaces
    /// the stream at once. A copy of this primary's disk has another one, so the source refuses it while the stream is open.
    pub fn consumer(&self, subscription: &Subscription) -> String {
        let process = self.node.view.with(|view| view.cluster.last_restarted_primary());
        format!("{}_{:x}", subscription.id, process.map_or(0, |process| process.get()))
    }

    fn commit_deadline(&self) -> Instant {
        Instant::now() + Duration::from_millis(self.node.view.with(|view| view.cluster.settings.commit_deadline_ms))
    }
}
