//! Drops a subscription, and gives the copies of expiring keys their remaining time.
//!
//! A copy has no expiry while it follows its source, whose deletion arrives instead. So a drop pauses the subscription, and
//! reads the keys of the source at the applied position. It checks that it can do so, stores the [`dropping_state`], drops
//! the slot, sets the times, and removes the subscription. A refusal up to the slot changes nothing. After a later interruption,
//! the only way on is to repeat the drop, which then skips the checks.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use understudy_api::convert::escape;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_client::{Client, ClientError, Item, ReadOptions, Scan, ScanStream};
use understudy_engine::{Catalog, Subscription, SubscriptionAction, SubscriptionState};
use understudy_rules::access::Caller;
use understudy_store::{KeyRange, KeySet};
use understudy_subscriber::{cause, dropping_state, source};
use understudy_types::text::one_line;
use understudy_types::{Position, ReplicationName, WatchExt};

use super::{Change, DROP, drop_slot, slot_name};
use crate::subscriptions::Subscriptions;

const DONE: &str = "dropped";
const WITHOUT_SOURCE: &str = "add --keep-slot, with which no copied key ever expires";
const COMMIT_KEYS_MAX: usize = 1_000;
const KEY_CHARS_MAX: usize = 60;

/// The drop of a subscription whose source answers.
struct Removal<'a> {
    service: &'a Subscriptions,
    name: &'a ReplicationName,
    subscription: &'a Subscription,
    source: Client,
    /// The time for each step. Reading the keys has no limit, as long as the source sends them.
    step_time: Duration,
}

impl Subscriptions {
    /// Returns the slot that may remain on the source.
    pub(super) async fn drop_both(
        &self,
        change: &Change,
        keep_slot: bool,
    ) -> Result<Option<ReplicationName>, RpcError> {
        let step_time = change.deadline.saturating_duration_since(Instant::now());
        if self.settle(change, change.request_id).await? {
            return Ok(keep_slot.then(|| slot_name(&change.name, self.subscriber.system_id())));
        }

        let subscription = self.named(DROP, &change.name)?;
        if !keep_slot {
            let source = self.source_of(change, &subscription).await.map_err(|why| unusable(change, &why))?;
            Removal { service: self, name: &change.name, subscription: &subscription, source, step_time }.run().await?;
        }

        let last = Change { name: change.name.clone(), deadline: Instant::now() + step_time, ..*change };
        self.commit(&last, SubscriptionAction::Drop { id: subscription.id }).await?;
        Ok((has_slot(&subscription) && keep_slot).then_some(subscription.slot))
    }

    async fn source_of(&self, change: &Change, subscription: &Subscription) -> Result<Client, String> {
        let connection = &subscription.connection;
        let client = source::connect(connection, &self.node.config).await.map_err(|error| error.message)?;
        let (found, listed) = change.identify(&client, connection).await?;
        if found != subscription.source && !listed.continues.contains(&subscription.source.to_string()) {
            return Err(format!("its source is cluster {}, but cluster {found} answers", subscription.source));
        }
        Ok(client)
    }
}

impl Removal<'_> {
    async fn run(&self) -> Result<(), RpcError> {
        let before = &self.subscription.state;
        if *before == SubscriptionState::Enabled {
            self.set_state(SubscriptionState::Paused).await?;
        }

        match self.leave_source().await {
            Ok(applied) => self.set_expiry(applied).await,
            Err(refusal) => {
                self.set_state(before.clone()).await?;
                Err(refusal)
            }
        }
    }

    /// Drops the slot, unless the expiry cannot be carried over. Returns the applied position.
    async fn leave_source(&self) -> Result<Option<Position>, RpcError> {
        let applied = self.applied().await?;
        if self.subscription.state != dropping_state() {
            self.check_chain().await?;
            self.check(applied).await?;
            self.set_state(dropping_state()).await?;
        }

        if has_slot(self.subscription) {
            let Subscription { slot, connection, .. } = self.subscription;
            let step = self.step();
            let dropped = step.at_source(drop_slot(&self.service.subscriber, &self.source, self.subscription)).await;
            dropped.map_err(|error| {
                unusable(&step, &format!("cannot drop slot {slot} on the source: {}", cause(&error, connection)))
            })?;
        }
        Ok(applied)
    }

    /// `None` during a copy, whose keys are no state of the source. The newest state then has to do.
    async fn applied(&self) -> Result<Option<Position>, RpcError> {
        let progress = self.service.database.progress(&Caller::Server, self.subscription.id).await?;
        let progress = progress.ok_or_else(|| RpcError::unknown_subscription(self.name))?;
        let cursor = progress.cursor.clone();

        let mut live = self.service.subscriber.workers.live(self.name, self.subscription);
        live.progress = Some(progress);
        live.note_applied(cursor.clone(), cursor.position);
        Ok(live.consistent())
    }

    /// A source that follows a third cluster does not know which of its own copies expire.
    async fn check_chain(&self) -> Result<(), RpcError> {
        if !self.service.database.tally(&Caller::Server, self.subscription.id).await?.has_relayed_writes() {
            return Ok(());
        }

        let step = self.step();
        let listed = step.at_source(self.source.list_subscriptions()).await.map_err(|error| {
            let why = format!(
                "some keys come from a third cluster, and the source does not say whether it still follows that one: {}; give \
                 the user the role monitor there, or {WITHOUT_SOURCE}",
                cause(&error, &self.subscription.connection)
            );
            step.refused(DONE, &why)
        })?;

        let catalog = self.service.primary(DROP)?.catalog().get();
        let sources = catalog.subscriptions.values().map(|it| it.source);
        let known = Vec::from_iter(sources.chain([self.service.subscriber.system_id()]).map(|id| id.to_string()));
        let hides_expiry =
            |it: &&v1::Subscription| !known.contains(&it.source_system_id) && may_overlap(it, &self.subscription.keys);
        let Some(upstream) = listed.subscriptions.iter().find(hides_expiry) else { return Ok(()) };

        let why = format!(
            "the source copies keys from cluster {}, and does not know which of them expire; first drop its subscription {}, or \
             subscribe to that cluster directly; otherwise {WITHOUT_SOURCE}",
            one_line(&upstream.source_system_id),
            one_line(&upstream.name)
        );
        Err(step.refused(DONE, &why))
    }

    /// The source may keep a lease alive for longer than its remaining time. If the expiry of the copy can travel to the source,
    /// it would delete a key that is in use there.
    async fn check(&self, applied: Option<Position>) -> Result<(), RpcError> {
        let catalog = self.service.primary(DROP)?.catalog().get();
        let shared = shared_keys(&catalog, self.subscription);
        let unreadable = |error: ClientError| self.unreadable(&error, "if the copy lags, resume or resync it first");

        for range in self.subscription.keys.iter() {
            // Without shared keys, it is enough that the source answers.
            let limit = u64::from(shared.is_empty());
            let mut scan = self.scan(range, applied, limit).await.map_err(unreadable)?;
            while let Some(Item { key, info, .. }) = scan.next_item().await.transpose().map_err(unreadable)? {
                if info.is_some_and(|info| info.lease.is_some()) && shared.contains(&key) {
                    let why = format!(
                        "the key \"{}\" has a lease on the source, and this cluster still shares it with others; end that \
                         lease, or {WITHOUT_SOURCE}",
                        escape(&key, KEY_CHARS_MAX)
                    );
                    return Err(self.step().refused(DONE, &why));
                }
            }
        }
        Ok(())
    }

    async fn set_expiry(&self, applied: Option<Position>) -> Result<(), RpcError> {
        let catalog = self.service.primary(DROP)?.catalog().get();
        let shared = shared_keys(&catalog, self.subscription);
        let unreadable = |error: ClientError| self.unreadable(&error, "repeat the drop");

        let mut keys = Vec::new();
        for range in self.subscription.keys.iter() {
            let at = self.readable_position(range, applied).await;
            let mut scan = self.scan(range, at, 0).await.map_err(unreadable)?;
            while let Some(Item { key, info, .. }) = scan.next_item().await.transpose().map_err(unreadable)? {
                // The check may be from before this lease, or from before the key was shared.
                if let Some(info) = info
                    && let Some(ttl) = info.ttl
                    && (info.lease.is_none() || !shared.contains(&key))
                {
                    // A slice would keep its whole page in memory.
                    keys.push((Bytes::copy_from_slice(&key), ttl));
                }
                if keys.len() == COMMIT_KEYS_MAX {
                    self.commit_expiry(std::mem::take(&mut keys)).await?;
                }
            }
        }
        if keys.is_empty() { Ok(()) } else { self.commit_expiry(keys).await }
    }

    async fn commit_expiry(&self, keys: Vec<(Bytes, Duration)>) -> Result<(), RpcError> {
        self.service.database.expire_copies(&Caller::Server, self.name, self.subscription.id, keys).await
    }

    /// `applied`, or `None` if the source can never be read there again. Without the slot, the copy cannot catch up, so the newest
    /// state has to do.
    async fn readable_position(&self, range: &KeyRange, applied: Option<Position>) -> Option<Position> {
        let position = applied?;
        let first = async { self.scan(range, applied, 1).await?.next_item().await.transpose() };
        let Err(error @ (ClientError::Invalid { .. } | ClientError::Abandoned { .. })) = first.await else {
            return applied;
        };
        tracing::warn!(
            subscription = %self.name,
            %position,
            %error,
            "the drop uses the newest state of the source, so copies of keys that have expired there meanwhile stay"
        );
        None
    }

    async fn scan(&self, range: &KeyRange, applied: Option<Position>, limit: u64) -> Result<ScanStream, ClientError> {
        let options = applied.map_or_else(ReadOptions::linearizable, ReadOptions::at);
        let scan = Scan::range(range.start.clone(), range.end.clone().unwrap_or_default());
        self.source.scan(scan.keys_only().limit(limit).read(options)).await
    }

    fn unreadable(&self, error: &ClientError, advice: &str) -> RpcError {
        let text = one_line(&error.to_string());
        // The advice of the source is meant for a client.
        let cause = text.split("; ").next().unwrap_or_default();
        let advice = format!("{advice}; otherwise {WITHOUT_SOURCE}");
        self.step().refused(DONE, &format!("cannot read which keys expire on the source: {cause}; {advice}"))
    }

    /// The state of a restored subscription cannot change.
    async fn set_state(&self, state: SubscriptionState) -> Result<(), RpcError> {
        if self.subscription.state == SubscriptionState::Restored {
            return Ok(());
        }
        let action = SubscriptionAction::Change { id: self.subscription.id, state, connection: None };
        self.service.commit(&self.step(), action).await.map(drop)
    }

    /// The request id belongs to the last commit of the drop.
    fn step(&self) -> Change {
        Change { name: self.name.clone(), request_id: None, deadline: Instant::now() + self.step_time }
    }
}

fn unusable(change: &Change, why: &str) -> RpcError {
    change.refused(DONE, &format!("{why}; if the source is gone, {WITHOUT_SOURCE}"))
}

/// The slot of a restored subscription belongs to the original cluster, which may still use it.
fn has_slot(subscription: &Subscription) -> bool {
    subscription.state != SubscriptionState::Restored
}

/// A source shows the ranges of its subscriptions only to a user who may read all keys.
fn may_overlap(upstream: &v1::Subscription, keys: &KeySet) -> bool {
    let overlaps = |range: &v1::keys::Range| {
        keys.first_from(&range.start).is_some_and(|ours| range.end.is_empty() || ours.start < range.end)
    };
    upstream.keys.is_empty() || upstream.keys.iter().any(overlaps)
}

/// The keys that this cluster sends to a subscriber, or gets from another source.
fn shared_keys(catalog: &Catalog, subscription: &Subscription) -> KeySet {
    let slots = catalog.slots.values().filter(|slot| slot.subscriber.is_some() && slot.lost.is_none());
    let others = catalog.subscriptions.values().filter(|other| other.source != subscription.source);
    let sets = slots.filter_map(|slot| slot.keys.as_ref()).chain(others.map(|other| &other.keys));
    KeySet::new(sets.flat_map(KeySet::iter))
}
