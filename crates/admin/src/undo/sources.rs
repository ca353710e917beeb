//! The subscriptions that write the same keys as an undo.
//!
//! The undo's write gets the newest stamp, so it would win in every cluster over later work that has not arrived here. A subscription
//! must therefore have applied all that its source had when the undo began. Its state alone is no proof: a cut link is noticed late.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_engine::{Engine, Subscription, SubscriptionState};
use understudy_store::KeySet;
use understudy_subscriber::Workers;
use understudy_types::{ReplicationName, WatchExt};

use super::key_history::KeyOutcome;

const CATCH_UP_MAX: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Sources {
    pub engine: Engine,
    pub workers: Workers,
    pub began: Instant,
}

impl Sources {
    /// Gives these subscriptions a moment to catch up. The sequencer notices what they write meanwhile.
    pub async fn wait_for(&self, names: &[ReplicationName]) {
        let mut awaited = self.behind();
        awaited.retain(|(name, subscription)| names.contains(name) && subscription.state == SubscriptionState::Enabled);
        for worker in awaited.iter().filter_map(|(name, subscription)| self.workers.of(name, subscription)) {
            worker.ask.notify_one();
        }

        let deadline = Instant::now() + CATCH_UP_MAX;
        while Instant::now() < deadline && self.behind().iter().any(|behind| awaited.contains(behind)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The keys for which a source may have a write that has not arrived.
    pub fn keys_behind(&self) -> KeySet {
        KeySet::new(self.behind().iter().flat_map(|(_, subscription)| subscription.keys.iter()))
    }

    fn behind(&self) -> Vec<(ReplicationName, Subscription)> {
        let catalog = self.engine.catalog().get();
        let behind = catalog.subscriptions.iter().filter(|(name, subscription)| {
            let live = self.workers.live(name, subscription);
            let is_streaming = subscription.state == SubscriptionState::Enabled && live.problem.is_none();
            !is_streaming || live.caught_up_at < Some(self.began)
        });
        behind.map(|(name, subscription)| (name.clone(), subscription.clone())).collect()
    }
}

/// The subscriptions to keys that the undo may write. The keys from `unplanned` on have no outcome yet.
pub(super) fn overlapping<'a>(
    engine: &Engine,
    key_outcomes: &(impl Iterator<Item = &'a KeyOutcome> + Clone),
    unplanned: Option<&[u8]>,
) -> Vec<ReplicationName> {
    let catalog = engine.catalog().get();
    let found = catalog.subscriptions.iter().filter(|(_, Subscription { keys, .. })| {
        let is_written =
            key_outcomes.clone().any(|key_outcome| key_outcome.outcome.is_none() && keys.contains(&key_outcome.key));
        is_written || unplanned.is_some_and(|start| keys.first_from(start).is_some())
    });
    found.map(|(name, _)| name.clone()).collect()
}

pub(super) fn warning(names: &[ReplicationName], include_not_streaming: bool) -> Option<String> {
    let names = Vec::from_iter(names.iter().map(ReplicationName::as_str)).join(", ");
    let which = if include_not_streaming { "have not arrived" } else { "are made while it runs" };
    (!names.is_empty()).then(|| {
        format!(
            "subscription {names} also writes these keys: the undo can win over writes of the source that {which}; a \
             restored copy has no TTL or lease, also where it is carried back"
        )
    })
}
