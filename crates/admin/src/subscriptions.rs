//! The operator's calls about subscriptions. [`understudy_subscriber`] does the copying.
//!
//! The database is called as the server, after the check here, so that the audit log has one admission for each call.

mod changes;
mod wait;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_database::Database;
use understudy_engine::{Engine, Subscription};
use understudy_member::node::NodeHandles;
use understudy_rules::access::{self, Caller, KeyUse, Need};
use understudy_subscriber::{Subscriber, wire};
use understudy_types::limits::SUBSCRIPTION_WAITS_MAX;
use understudy_types::{ReplicationName, ReplicationNameError, WatchExt};

use crate::permit::Authorizer;

pub struct Subscriptions {
    node: Arc<NodeHandles>,
    authorizer: Authorizer,
    database: Arc<Database>,
    subscriber: Arc<Subscriber>,
    waits: Semaphore,
    /// Ends the waits.
    port_stop: CancellationToken,
}

impl Subscriptions {
    pub fn new(
        node: Arc<NodeHandles>,
        database: Arc<Database>,
        subscriber: Arc<Subscriber>,
        port_stop: CancellationToken,
    ) -> Self {
        let waits = Semaphore::new(SUBSCRIPTION_WAITS_MAX);
        Self { authorizer: Authorizer::of(&node), node, database, subscriber, waits, port_stop }
    }

    pub async fn list(&self, caller: &Caller) -> Result<v1::ListSubscriptionsResponse, RpcError> {
        const OPERATION: &str = "the list of subscriptions";
        self.authorizer.authorize(caller, OPERATION, Need::Monitor)?;
        let catalog = self.primary(OPERATION)?.catalog().get();
        let all_keys = [KeyUse::Scan { start: b"", end: None }];
        let shows_keys = access::check(self.node.view.get().access(), caller, Need::Keys(&all_keys)).is_ok();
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
        self.authorizer.authorize(caller, OPERATION, Need::Admin)?;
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
        let mut live = self.subscriber.workers.live(name, subscription);
        let progress = self.database.progress(&Caller::Server, subscription.id).await?;
        live.tally = self.database.tally(&Caller::Server, subscription.id).await?;
        let keys = subscription.keys.iter().filter(|_| shows_keys).map(wire::range).collect();
        let differing_examples = if shows_keys { live.tally.differing_examples.clone() } else { Vec::new() };
        Ok(progress.map(|progress| v1::Subscription {
            keys,
            differing_examples,
            ..wire::subscription(self.subscriber.system_id(), name, subscription, &progress, &live)
        }))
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
                let advice = "name one of them, as `understudy subscription list` shows them";
                Err(RpcError::invalid_argument(format!("this cluster has {count} subscriptions; {advice}")))
            }
            (None, _) => {
                let message = "this cluster has no subscription; send the request to the subscriber, not to the source";
                Err(RpcError::new(Reason::UnknownSubscription, message))
            }
        }
    }
}

fn parse_name(text: &str) -> Result<ReplicationName, RpcError> {
    text.parse().map_err(|error: ReplicationNameError| RpcError::invalid_argument(error.to_string()))
}
