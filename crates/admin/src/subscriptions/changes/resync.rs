//! Begins a resync: finds out what has become of the source, replaces the slot, and resets the cursor. The worker then copies.
//!
//! After an interruption between the last two steps, the subscription stops at the gap, and the call can be repeated. A
//! restored source then lacks its inherited slot, so the repetition needs `lost_writes`.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_client::Client;
use understudy_engine::{Catalog, Connection, LostWrites, OwnWrites, Subscription, SubscriptionAction};
use understudy_rules::access::{Caller, Need};
use understudy_store::KeySet;
use understudy_subscriber::{cause, source};
use understudy_types::{SystemId, WatchExt};

use super::{Change, create_slot};
use crate::subscriptions::Subscriptions;

const RESYNC: &str = "resyncing a subscription";
const DONE: &str = "resynced";

impl Subscriptions {
    pub async fn resync(
        self: Arc<Self>,
        caller: &Caller,
        request: v1::ResyncSubscriptionRequest,
        deadline: Instant,
    ) -> Result<v1::ResyncSubscriptionResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, RESYNC, Need::Admin)?;
        let change = Change::new(&request.name, &[], deadline)?;
        let connection = request.source.map(source::connection).transpose()?;
        let (lost_writes, choice) = match v1::LostWrites::try_from(request.lost_writes) {
            Ok(v1::LostWrites::Unspecified) => (None, ""),
            Ok(v1::LostWrites::Keep) => (Some(LostWrites::Keep), ", keeping lost writes"),
            Ok(v1::LostWrites::Discard) => (Some(LostWrites::Discard), ", discarding lost writes"),
            Err(_) => return Err(RpcError::invalid_argument("lost_writes has an unknown value; use 0 to 2")),
        };
        let source_wins = request.source_wins;
        if source_wins && lost_writes == Some(LostWrites::Keep) {
            return Err(RpcError::invalid_argument(
                "the source cannot win while lost writes are kept; choose one of the two",
            ));
        }
        let choice = if source_wins { ", discarding own and lost writes" } else { choice };
        let from = connection.as_ref().map(|it| format!(" from {}", it.endpoints.join(","))).unwrap_or_default();

        let service = Arc::clone(&self);
        let resyncing = async move {
            permit.check_now()?;
            let begun = service.begin_resync(&change, connection, lost_writes, source_wins).await;
            let answer = permit.audited(format!("{}{from}{choice}", change.name), begun)?;
            let subscription = service.changed(RESYNC, &change).await?.subscription;
            Ok(v1::ResyncSubscriptionResponse { subscription, ..answer })
        };
        self.in_turn(RESYNC, deadline, resyncing).await
    }

    async fn begin_resync(
        &self,
        change: &Change,
        connection: Option<Connection>,
        asked: Option<LostWrites>,
        source_wins: bool,
    ) -> Result<v1::ResyncSubscriptionResponse, RpcError> {
        self.settle(change, None).await?;
        let own_writes = if source_wins { OwnWrites::Discard } else { OwnWrites::KeepAndReport };

        let present = self.named(RESYNC, &change.name)?;
        change.check_not_dropping(DONE, &present)?;
        let catalog = self.primary(RESYNC)?.catalog().get();
        let refused = |why: String| change.refused(DONE, &why);

        let connection = connection.unwrap_or_else(|| present.connection.clone());
        source::check_given(&connection, Some(&present.connection), &self.node.config)?;
        let client = source::connect(&connection, &self.node.config).await?;
        let (source, listed) = change.identify(&client, &connection).await.map_err(refused)?;
        let slot = self.slot_at(source, &change.name, &catalog).map_err(refused)?;
        let is_left_over = listed.slots.iter().any(|it| it.name == slot.as_str());
        let is_inherited = |it: &v1::Slot| {
            it.name == present.slot.as_str() && it.invalidation_reason() == v1::InvalidationReason::Restored
        };
        // A wrong address, or an empty cluster in the place of the source, must not empty this one (INV-REPAIR).
        let descends = listed.continues.contains(&present.source.to_string()) || listed.slots.iter().any(is_inherited);
        if source != present.source && !descends && asked.is_none() {
            return Err(refused(format!(
                "cluster {source} is not its source, and lacks the slot that a restored source would have; check --from, \
                 or follow it with `--lost-writes keep`, or with `discard` to remove the copied keys that it lacks"
            )));
        }

        let subscription = Subscription { source, slot, connection, ..present.clone() };
        let source_went_back =
            source != present.source || self.has_lost_commits(change, &client, &subscription).await?;
        // Both ways, this cluster is no mere copy: the source gets its lost writes back from here.
        // Its slot here may have been dropped, or its backup may be older than its subscription.
        let own = self.subscriber.system_id().to_string();
        let ways_back = listed.sources.iter().filter(|it| **it == own).count();
        let is_both_ways = ways_back > 0 || sends_to(&catalog, present.source, &present);
        let lost_writes = if source_wins {
            check_mere_copy(&catalog, &present, source, ways_back).map_err(refused)?;
            Some(LostWrites::Discard)
        } else {
            asked.or((source_went_back && is_both_ways).then_some(LostWrites::Keep))
        };

        let creating = create_slot(&self.subscriber, &client, &subscription, is_left_over);
        let position = change.at_source(creating).await.map_err(|error| {
            let cause = cause(&error, &subscription.connection);
            refused(format!("cannot create slot {} on the source: {cause}", subscription.slot))
        })?;
        let committed =
            self.commit(change, SubscriptionAction::Resync { subscription, position, lost_writes, own_writes }).await?;
        Ok(v1::ResyncSubscriptionResponse {
            subscription: None,
            source_went_back,
            keeps_lost_writes: lost_writes == Some(LostWrites::Keep),
            position: Some(committed.position.into()),
        })
    }

    /// Confirms the stored position. The source checks it against its history before it looks at the slot.
    async fn has_lost_commits(
        &self,
        change: &Change,
        source: &Client,
        subscription: &Subscription,
    ) -> Result<bool, RpcError> {
        let progress = self.database.progress(&Caller::Server, subscription.id).await?;
        let progress = progress.ok_or_else(|| RpcError::unknown_subscription(&change.name))?;
        let request = v1::AdvanceSlotRequest {
            name: subscription.slot.to_string(),
            position: Some(progress.cursor.position.into()),
            consumer: self.subscriber.consumer(subscription),
            system_id: subscription.source.to_string(),
        };

        let Err(error) = change.at_source(source.advance_slot(request)).await else { return Ok(false) };
        match error.reason() {
            Some(Reason::PositionAbandoned) => Ok(true),
            Some(Reason::UnknownSlot | Reason::SlotLost) => Ok(false),
            Some(_) | None => {
                let cause = cause(&error, &subscription.connection);
                Err(change.refused(DONE, &format!("cannot use the source: {cause}")))
            }
        }
    }
}

/// Whether `cluster` has a slot here, lost or not, for any key of the subscription.
fn sends_to(catalog: &Catalog, cluster: SystemId, subscription: &Subscription) -> bool {
    let slots = catalog.slots.values().filter(|slot| slot.subscriber == Some(cluster));
    slots.filter_map(|slot| slot.keys.as_ref()).any(|keys| overlap(keys, &subscription.keys))
}

/// The source may win only where nobody else is meant to write. `ways_back` counts its subscriptions to this cluster.
fn check_mere_copy(
    catalog: &Catalog,
    present: &Subscription,
    source: SystemId,
    ways_back: usize,
) -> Result<(), String> {
    // Only their slots tell which keys they copy, and a slot may have been dropped.
    let slots = catalog.slots.values().filter(|slot| slot.subscriber == Some(source)).count();
    if slots < ways_back || [source, present.source].iter().any(|it| sends_to(catalog, *it, present)) {
        return Err(
            "--source-wins is for one direction, but the source also subscribes to this cluster; put the right \
             values instead"
                .to_owned(),
        );
    }

    match catalog.subscriptions.iter().find(|(_, it)| it.id != present.id && overlap(&it.keys, &present.keys)) {
        Some((name, _)) => Err(format!(
            "--source-wins would remove what subscription {name} has copied into the same range; put the right values instead"
        )),
        None => Ok(()),
    }
}

fn overlap(these: &KeySet, those: &KeySet) -> bool {
    these.iter().any(|one| those.iter().any(|other| one.contains(&other.start) || other.contains(&one.start)))
}
