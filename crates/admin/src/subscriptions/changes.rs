//! Creates, pauses, resumes and drops subscriptions.
//!
//! A subscription exists in two clusters, and no commit spans both. The slot is therefore created first and dropped first:
//! after an interruption, a retry finds either a slot that nobody uses, or a subscription without a slot.

mod removal;
mod resync;

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_api::{convert, v1};
use understudy_client::{CallError, Client};
use understudy_database::slots::key_set;
use understudy_engine::{Catalog, CommitReceipt, Connection, Subscription, SubscriptionAction, SubscriptionState};
use understudy_member::directory::identity::random_u64;
use understudy_rules::access::{Caller, Need};
use understudy_store::{KeyRange, KeySet};
use understudy_subscriber::{Subscriber, cause, dropping_state, source, wire};
use understudy_types::{Position, ReplicationName, RequestId, SubscriptionId, SystemId, WatchExt};

use super::{Subscriptions, parse_name};

const CREATE: &str = "creating a subscription";
const PAUSE: &str = "pausing a subscription";
const RESUME: &str = "resuming a subscription";
const DROP: &str = "dropping a subscription";
/// Leaves room for `_` and a system id in the name of the slot.
const NAME_PART_BYTES: usize = ReplicationName::BYTES_MAX - 17;

/// What every change has.
struct Change {
    name: ReplicationName,
    request_id: Option<RequestId>,
    deadline: Instant,
}

impl Change {
    fn new(name: &str, request_id: &[u8], deadline: Instant) -> Result<Self, RpcError> {
        Ok(Self { name: parse_name(name)?, request_id: convert::request_id(request_id)?, deadline })
    }

    async fn at_source<T>(&self, call: impl Future<Output = Result<T, CallError>>) -> Result<T, CallError> {
        let late = |_| Err(CallError::Unavailable { why: "no answer before the deadline".to_owned() });
        timeout_at(self.deadline, call).await.unwrap_or_else(late)
    }

    /// The reason of the source's error is not passed on: the caller would take it for an answer of this cluster.
    fn refused(&self, done: &str, why: &str) -> RpcError {
        RpcError::new(Reason::Refused, format!("subscription {} is not {done}: {why}", self.name))
    }

    /// Some copies may have expired already, and their tombstones would win over the keys that the source still has.
    fn check_not_dropping(&self, done: &str, subscription: &Subscription) -> Result<(), RpcError> {
        if subscription.state == dropping_state() {
            return Err(self.refused(done, "its drop has begun; repeat `subscription drop`, and then create it again"));
        }
        Ok(())
    }

    /// The system id and the slots of the source.
    async fn identify(
        &self,
        source: &Client,
        connection: &Connection,
    ) -> Result<(SystemId, v1::ListSlotsResponse), String> {
        let listed = self.at_source(source.list_slots()).await;
        let listed = listed.map_err(|error| format!("cannot use the source: {}", cause(&error, connection)))?;
        Ok((listed.system_id.parse().map_err(|_| "the source has no system id")?, listed))
    }
}

impl Subscriptions {
    /// `ranges` replace the keys of the request.
    pub async fn create(
        self: Arc<Self>,
        caller: &Caller,
        request: v1::CreateSubscriptionRequest,
        ranges: &[KeyRange],
        deadline: Instant,
    ) -> Result<v1::CreateSubscriptionResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, CREATE, Need::Admin)?;
        let change = Change::new(&request.name, &request.request_id, deadline)?;
        let (keys, connection) = (key_set(ranges)?, source::connection(request.source.unwrap_or_default())?);
        let details = format!("{} from {}", change.name, connection.endpoints.join(","));
        let service = Arc::clone(&self);
        let creating = async move {
            permit.check_now()?;
            permit.audited(details, service.create_both(&change, connection, keys).await)?;
            Ok(v1::CreateSubscriptionResponse { subscription: service.changed(CREATE, &change).await?.subscription })
        };
        self.in_turn(CREATE, deadline, creating).await
    }

    pub async fn pause(
        &self,
        caller: &Caller,
        request: v1::PauseSubscriptionRequest,
        deadline: Instant,
    ) -> Result<v1::SubscriptionChanged, RpcError> {
        let permit = self.authorizer.authorize(caller, PAUSE, Need::Admin)?;
        let change = Change::new(&request.name, &[], deadline)?;
        let pausing = async {
            self.settle(&change, None).await?;
            let Subscription { id, state, .. } = self.named(PAUSE, &change.name)?;
            // A stopped subscription keeps its reason, and a paused one may be about to get that of a drop.
            if matches!(state, SubscriptionState::Paused | SubscriptionState::Stopped(_)) {
                return Ok(());
            }
            let action = SubscriptionAction::Change { id, state: SubscriptionState::Paused, connection: None };
            self.commit(&change, action).await.map(drop)
        };
        permit.audited(&change.name, pausing.await)?;
        self.changed(PAUSE, &change).await
    }

    pub async fn resume(
        self: Arc<Self>,
        caller: &Caller,
        request: v1::ResumeSubscriptionRequest,
        deadline: Instant,
    ) -> Result<v1::SubscriptionChanged, RpcError> {
        let permit = self.authorizer.authorize(caller, RESUME, Need::Admin)?;
        let change = Change::new(&request.name, &[], deadline)?;
        let connection = request.source.map(source::connection).transpose()?;
        let from = connection.as_ref().map(|it| format!(" from {}", it.endpoints.join(","))).unwrap_or_default();
        let service = Arc::clone(&self);
        let resuming = async move {
            permit.check_now()?;
            permit.audited(format!("{}{from}", change.name), service.enable(&change, connection).await)?;
            service.changed(RESUME, &change).await
        };
        self.in_turn(RESUME, deadline, resuming).await
    }

    pub async fn remove(
        self: Arc<Self>,
        caller: &Caller,
        request: v1::DropSubscriptionRequest,
        deadline: Instant,
    ) -> Result<v1::DropSubscriptionResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, DROP, Need::Admin)?;
        let change = Change::new(&request.name, &request.request_id, deadline)?;
        let service = Arc::clone(&self);
        let dropping = async move {
            permit.check_now()?;
            let kept = permit.audited(&change.name, service.drop_both(&change, request.keep_slot).await)?;
            Ok(v1::DropSubscriptionResponse { kept_slot: kept.map(|slot| slot.to_string()).unwrap_or_default() })
        };
        self.in_turn(DROP, deadline, dropping).await
    }

    /// Runs one change at a time, and finishes it even if the caller goes away.
    async fn in_turn<T: Send + 'static>(
        &self,
        operation: &str,
        deadline: Instant,
        change: impl Future<Output = Result<T, RpcError>> + Send + 'static,
    ) -> Result<T, RpcError> {
        let turn = timeout_at(deadline, Arc::clone(&self.subscriber.turn).lock_owned()).await;
        let turn =
            turn.map_err(|_| RpcError::refused(operation, "another subscription is being changed; try again"))?;
        let running = tokio::spawn(async move {
            let _turn = turn;
            change.await
        });
        running.await.unwrap_or_else(|_| Err(RpcError::internal("the change was broken off: the node stops")))
    }

    async fn commit(&self, change: &Change, action: SubscriptionAction) -> Result<CommitReceipt, RpcError> {
        self.database
            .change_subscription(&Caller::Server, &change.name, action, change.request_id, change.deadline)
            .await
    }

    async fn changed(&self, operation: &str, change: &Change) -> Result<v1::SubscriptionChanged, RpcError> {
        let subscription = self.named(operation, &change.name)?;
        Ok(v1::SubscriptionChanged { subscription: self.describe(&change.name, &subscription, true).await? })
    }

    /// Confirms this primary, and waits until an earlier change of the subscription is visible. It does so with a drop
    /// of an id that no subscription has, and returns whether `request_id` belongs to an earlier drop.
    async fn settle(&self, change: &Change, request_id: Option<RequestId>) -> Result<bool, RpcError> {
        let action = SubscriptionAction::Drop { id: SubscriptionId::default() };
        match self
            .database
            .change_subscription(&Caller::Server, &change.name, action, request_id, change.deadline)
            .await
        {
            Ok(committed) => Ok(committed.already_done),
            Err(error) if error.reason == Reason::UnknownSubscription => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The name of the slot that a subscription gets on `source`, or why it cannot have one.
    fn slot_at(&self, source: SystemId, name: &ReplicationName, catalog: &Catalog) -> Result<ReplicationName, String> {
        if source == self.subscriber.system_id() {
            return Err("the source is this cluster itself; give the endpoints of another cluster".to_owned());
        }
        let slot = slot_name(name, self.subscriber.system_id());
        match catalog.subscriptions.iter().find(|(other, it)| *other != name && it.source == source && it.slot == slot)
        {
            Some((other, _)) => Err(format!(
                "it would get the slot of {other}; use a name that differs in its first {NAME_PART_BYTES} characters"
            )),
            None => Ok(slot),
        }
    }

    async fn create_both(&self, change: &Change, connection: Connection, keys: KeySet) -> Result<(), RpcError> {
        self.settle(change, None).await?;
        if let Some(present) = self.find(CREATE, &change.name)? {
            // The engine tells a retry from another request, and writes nothing in either case.
            let subscription = Subscription { keys, ..present };
            let action = SubscriptionAction::Create { subscription, position: Position::default() };
            return self.commit(change, action).await.map(drop);
        }
        source::check_given(&connection, None, &self.node.config)?;
        let id = SubscriptionId::new(random_u64().map_err(|error| RpcError::internal(error.to_string()))?);
        let client = source::connect(&connection, &self.node.config).await?;
        let refused = |why: &str| change.refused("created", why);
        let (source, listed) = change.identify(&client, &connection).await.map_err(|why| refused(&why))?;
        let catalog = self.primary(CREATE)?.catalog().get();
        let slot = self.slot_at(source, &change.name, &catalog).map_err(|why| refused(&why))?;
        self.database.sweep_unreplicated(&Caller::Server, &keys).await?;
        let subscription =
            Subscription { id, source, state: SubscriptionState::Enabled, slot, connection, keys, resync: None };
        let is_left_over = listed.slots.iter().any(|found| found.name == subscription.slot.as_str());
        let created = change.at_source(create_slot(&self.subscriber, &client, &subscription, is_left_over)).await;
        let position = created.map_err(|error| {
            let advice = if error.is_transient() { "; try again, or drop that slot if it exists" } else { "" };
            let (slot, cause) = (&subscription.slot, cause(&error, &subscription.connection));
            refused(&format!("cannot create slot {slot} on the source: {cause}{advice}"))
        })?;
        let action = SubscriptionAction::Create { subscription: subscription.clone(), position };
        let committed = self.commit(change, action).await;
        let is_unused = match &committed {
            // The request was carried out earlier, and that subscription was dropped since.
            Ok(committed) => committed.already_done,
            // At the next primary, a retry may already have made the slot its own.
            Err(error) => !error.reason.may_have_taken_effect() && self.settle(change, None).await.is_ok(),
        };
        if is_unused && let Err(error) = drop_slot(&self.subscriber, &client, &subscription).await {
            let why = cause(&error, &subscription.connection);
            tracing::warn!(slot = %subscription.slot, why, "cannot drop an unused slot on the source; drop it there");
        }
        committed.map(drop)
    }

    async fn enable(&self, change: &Change, connection: Option<Connection>) -> Result<(), RpcError> {
        self.settle(change, None).await?;
        let present = self.named(RESUME, &change.name)?;
        change.check_not_dropping("resumed", &present)?;
        if let Some(connection) = &connection {
            source::check_given(connection, Some(&present.connection), &self.node.config)?;
        }
        if let Some(connection) = connection.as_ref().filter(|_| present.state != SubscriptionState::Restored) {
            let client = source::connect(connection, &self.node.config).await?;
            let (found, listed) =
                change.identify(&client, connection).await.map_err(|why| change.refused("resumed", &why))?;
            if found != present.source && !listed.continues.contains(&present.source.to_string()) {
                let why = format!(
                    "its source is cluster {}, but these endpoints belong to cluster {found}; to follow a restored \
                     source, use `subscription resync --from`",
                    present.source
                );
                return Err(change.refused("resumed", &why));
            }
        }
        let action = SubscriptionAction::Change { id: present.id, state: SubscriptionState::Enabled, connection };
        self.commit(change, action).await?;
        // If nothing has changed, the worker stays, and may be in a long pause.
        if let Some(worker) = self.subscriber.workers.of(&change.name, &present) {
            worker.retry.notify_one();
        }
        Ok(())
    }
}

fn slot_name(name: &ReplicationName, subscriber: SystemId) -> ReplicationName {
    format!("{name:.NAME_PART_BYTES$}_{subscriber}").parse().expect("both parts have only allowed characters")
}

/// Returns the position of the new slot.
async fn create_slot(
    subscriber: &Subscriber,
    source: &Client,
    subscription: &Subscription,
    is_left_over: bool,
) -> Result<Position, CallError> {
    let keys = |range: &KeyRange| v1::Keys { keys: Some(v1::keys::Keys::Range(wire::range(range))) };
    let request = v1::CreateSlotRequest {
        name: subscription.slot.to_string(),
        kind: v1::SlotKind::Logical.into(),
        keys: subscription.keys.iter().map(keys).collect(),
        subscriber: subscriber.system_id().to_string(),
        ..Default::default()
    };

    let replace_for = if is_left_over { subscriber.consumer(subscription) } else { String::new() };
    let created = match source.create_slot(v1::CreateSlotRequest { replace_for, ..request.clone() }).await {
        // An older source cannot replace a slot.
        Err(error) if is_left_over && error.reason() == Some(Reason::NameInUse) => {
            drop_slot(subscriber, source, subscription).await?;
            source.create_slot(request).await?
        }
        answer => answer?,
    };
    let position = created.position.map(Position::from);
    position.ok_or_else(|| CallError::Unknown { why: "the answer has no position".to_owned() })
}

/// Ends the stream of the subscription's own worker. A slot that does not exist is no error.
async fn drop_slot(subscriber: &Subscriber, source: &Client, subscription: &Subscription) -> Result<(), CallError> {
    let request = v1::DropSlotRequest {
        name: subscription.slot.to_string(),
        consumer: subscriber.consumer(subscription),
        system_id: subscription.source.to_string(),
        ..Default::default()
    };
    match source.drop_slot(request).await {
        Err(error) if error.reason() != Some(Reason::UnknownSlot) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_of_the_slot_has_the_subscriber_and_always_fits() {
        let of = |name: &str| slot_name(&name.parse().unwrap(), SystemId::new(0xab)).to_string();
        assert_eq!(of("shop"), "shop_00000000000000ab");
        assert_eq!(of(&"x".repeat(63)), format!("{}_00000000000000ab", "x".repeat(46)));
    }
}
