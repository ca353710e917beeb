//! Forgets the remembered deletions that no cluster needs any more.
//!
//! A deletion must stay until every subscriber has it, and until no older write to its key can arrive. A round therefore
//! samples how far all subscribers have confirmed. What such a subscriber wrote before it got a deletion existed at that
//! instant, so it has arrived once every subscription to that key has caught up as of a later instant.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use understudy_engine::{Catalog, Engine};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_store::KeySet;
use understudy_types::{Lsn, WatchExt};

use crate::Subscriber;

/// The first round of a primary comes early, because the next promotion may come before `history_retention` has passed.
const FIRST_PAUSE_MAX: Duration = Duration::from_secs(60);

struct Sample {
    /// All subscribers had the deletions up to here at the instant `taken`, except those in `copying`.
    written: Lsn,
    taken: Instant,
    /// The keys of subscribers that may still get earlier deletions through a copy: the first one, or the resync
    /// that follows a lost slot.
    copying: KeySet,
}

/// Makes at most one round in each `history_retention`.
pub(crate) async fn run(subscriber: &Subscriber, engine: &Engine) -> Infallible {
    // No deletion up to here is left.
    let mut cleared = Lsn::INVALID;
    // An earlier sample that a subscription has held back. One that always lags by more than a round passes no other.
    let mut held: Option<Sample> = None;
    let mut pause_max = FIRST_PAUSE_MAX;
    loop {
        let latest = take_sample(engine);
        pause(subscriber, pause_max).await;
        pause_max = Duration::MAX;
        for sample in held.take().into_iter().chain([latest]) {
            if sample.written <= cleared {
                continue;
            }
            let behind = keys_behind(subscriber, &engine.catalog().get(), sample.taken);
            let kept = KeySet::new(behind.iter().chain(sample.copying.iter()));
            match subscriber.database.sweep(&Caller::Server, sample.written, &kept).await {
                Ok(false) if kept.is_empty() => cleared = sample.written,
                // Deletions whose time has not come yet also stay for a later round.
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "cannot sweep deletions now"),
            }
            if !behind.is_empty() {
                held.get_or_insert(sample);
            }
        }
    }
}

fn take_sample(engine: &Engine) -> Sample {
    let (horizon, catalog) = (engine.horizon().get(), engine.catalog().get());
    let subscribed = || catalog.slots.values().filter(|slot| slot.subscriber.is_some());
    let written =
        subscribed().filter(|slot| slot.lost.is_none()).map(|slot| slot.confirmed.lsn).fold(horizon, Lsn::min);
    let copying = subscribed().filter(|slot| slot.is_new || slot.lost.is_some()).filter_map(|slot| slot.keys.as_ref());
    Sample { written, taken: Instant::now(), copying: KeySet::new(copying.flat_map(KeySet::iter)) }
}

/// The keys of the subscriptions that have not caught up as of `since`. Paused and stopped ones count, because they continue
/// where they were, or are resynced.
fn keys_behind(subscriber: &Subscriber, catalog: &Catalog, since: Instant) -> KeySet {
    let behind = catalog.subscriptions.iter().filter(|(name, subscription)| {
        subscriber.workers.live(name, subscription).caught_up_at.is_none_or(|instant| instant <= since)
    });
    KeySet::new(behind.flat_map(|(_, subscription)| subscription.keys.iter()))
}

/// Waits for `history_retention`, which may change meanwhile, but at most for `pause_max`.
async fn pause(subscriber: &Subscriber, pause_max: Duration) {
    let (mut views, began) = (subscriber.node.view.subscribe(), Instant::now());
    let retention_of = |view: &NodeView| Duration::from_millis(view.cluster.settings.history_retention_ms);
    loop {
        let retention = views.with(|view| retention_of(view));
        tokio::select! {
            () = sleep_until(began + retention.min(pause_max)) => return,
            _ = views.wait_for(|view| retention_of(view) != retention) => {}
        }
    }
}
