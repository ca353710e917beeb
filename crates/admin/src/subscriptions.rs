//! Subscriptions: the calls about them, and the tasks on the primary that copy from the sources.
//!
//! | module | contents |
//! |---|---|
//! | `changes`, `wait` | the calls that change a subscription, and the wait for a position of its source |
//! | `supervisor` | runs a worker for each subscription, and the sweeper, while this node is the primary |
//! | `worker`, `pipeline` | receive from a source, commit here, and confirm to the slot |
//! | `trouble` | whether a worker waits or stops after an error, and what it tells the operator |
//! | `source` | checks the addresses and files of a source, and connects to it |
//! | `live` | what only the running workers know |
//! | `sweeper` | forgets the deletions that no cluster needs any more |
//! | `wire` | conversions from and to protobuf |
//!
//! The database is called as the server, after the check here, so that the audit log has one admission for each call.

mod changes;
mod live;
mod pipeline;
mod source;
pub(crate) mod supervisor;
mod sweeper;
mod trouble;
mod wait;
mod wire;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_database::Database;
use understudy_engine::{Engine, Subscription};
use understudy_member::node::NodeHandles;
use understudy_rules::access::{self, Caller, KeyUse, Need};
use understudy_types::limits::SUBSCRIPTION_WAITS_MAX;
use understudy_types::{ReplicationName, ReplicationNameError, WatchExt};

pub use self::live::Workers;
use crate::permit::Door;

pub struct Subscriptions {
    node: Arc<NodeHandles>,
    door: Door,
    database: Arc<Database>,
    workers: Workers,
    /// Held during a change that depends on the slot at the source.
    turn: Arc<Mutex<()>>,
    waits: Semaphore,
    /// Ends the waits.
    port_stop: CancellationToken,
}

impl Subscriptions {
    /// Nothing is copied unless [`crate::tasks::run_subscriptions`] runs.
    pub fn new(
        node: Arc<NodeHandles>,
        database: Arc<Database>,
        workers: Workers,
        port_stop: CancellationToken,
    ) -> Self {
        let waits = Semaphore::new(SUBSCRIPTION_WAITS_MAX);
        Self { door: Door::of(&node), node, database, workers, turn: Arc::default(), waits, port_stop }
    }

    /// The text with which this cluster uses the slot of a subscription. The next primary has the same one, and so replaces
    /// the stream at once. A copy of this primary's disk has another one, so the source refuses it while the stream is open.
    fn consumer(&self, subscription: &Subscription) -> String {
        let process = self.node.view.with(|view| view.cluster.last_restarted_primary());
        format!("{}_{:x}", subscription.id, process.map_or(0, |process| process.get()))
    }

    pub async fn list(&self, caller: &Caller) -> Result<v1::ListSubscriptionsResponse, RpcError> {
        const OPERATION: &str = "the list of subscriptions";
        self.door.admit(caller, OPERATION, Need::Monitor)?;
        let catalog = self.primary(OPERATION)?.catalog().get();
        let all_keys = [KeyUse::Scan { start: b"", end: None }];
        let shows_keys = access::check(&self.node.view.get().cluster.access, caller, Need::Keys(&all_keys)).is_ok();
        let mut subscriptions = Vec::with_capacity(catalog.subscriptions.len());
        for (name, subscription) in &catalog.subscriptions {
            subscriptions.extend(self.describe(name, subscription, shows_keys).await?);
        }
        Ok(v1::ListSubscriptionsResponse { subscriptions })
    }

    pub async fn conflicts(
        &self,
        caller: &Caller,
        request: v1::ListConflictsRequest,
    ) -> Result<v1::ListConflictsResponse, RpcError> {
        const OPERATION: &str = "the list of conflicts";
        self.door.admit(caller, OPERATION, Need::Admin)?;
        let (_, subscription) = self.named_or_only(OPERATION, &request.name)?;
        let before = if request.before == 0 { u64::MAX } else { request.before };
        let (page, total) = self.database.conflicts(&Caller::Server, subscription.id, before).await?;
        let conflicts = page.items.into_iter().map(wire::conflict).collect();
        Ok(v1::ListConflictsResponse { conflicts, next: page.next.unwrap_or(0), total })
    }

    /// `None` if the subscription has just been dropped.
    async fn describe(
        &self,
        name: &ReplicationName,
        subscription: &Subscription,
        shows_keys: bool,
    ) -> Result<Option<v1::Subscription>, RpcError> {
        // In this order, the counters include everything up to the applied position.
        let mut live = self.workers.live(name, subscription);
        let progress = self.database.progress(&Caller::Server, subscription.id).await?;
        live.tally = self.database.tally(&Caller::Server, subscription.id).await?;
        let keys = subscription.keys.iter().filter(|_| shows_keys).map(wire::range).collect();
        Ok(progress
            .map(|progress| v1::Subscription { keys, ..wire::subscription(name, subscription, &progress, &live) }))
    }

    fn primary(&self, operation: &str) -> Result<Engine, RpcError> {
        let view = self.node.view.get();
        view.engine.clone().filter(|engine| engine.primary_timeline().is_some()).ok_or_else(|| view.refusal(operation))
    }

    fn find(&self, operation: &str, name: &ReplicationName) -> Result<Option<Subscription>, RpcError> {
        Ok(self.primary(operation)?.catalog().get().subscriptions.get(name).cloned())
    }

    fn named(&self, operation: &str, name: &ReplicationName) -> Result<Subscription, RpcError> {
        self.find(operation, name)?.ok_or_else(|| RpcError::unknown_subscription(name))
    }

    /// An empty `name` stands for the only subscription.
    fn named_or_only(&self, operation: &str, name: &str) -> Result<(ReplicationName, Subscription), RpcError> {
        if !name.is_empty() {
            let name = parse_name(name)?;
            return self.named(operation, &name).map(|subscription| (name, subscription));
        }
        let catalog = self.primary(operation)?.catalog().get();
        match (catalog.subscriptions.first_key_value(), catalog.subscriptions.len()) {
            (Some((name, subscription)), 1) => Ok((name.clone(), subscription.clone())),
            (Some(_), count) => {
                Err(RpcError::invalid_argument(format!("this cluster has {count} subscriptions; name one of them")))
            }
            (None, _) => {
                let message = "this cluster has no subscription; send the request to the subscriber, not to the source";
                Err(RpcError::new(Reason::UnknownSubscription, message))
            }
        }
    }

    fn commit_deadline(&self) -> Instant {
        Instant::now() + Duration::from_millis(self.node.view.with(|view| view.cluster.settings.commit_deadline_ms))
    }
}

fn parse_name(text: &str) -> Result<ReplicationName, RpcError> {
    text.parse().map_err(|error: ReplicationNameError| RpcError::invalid_argument(error.to_string()))
}
