//! Forgets the remembered deletions that no cluster needs any more.
//!
//! A deletion must stay until every subscriber has it, and until no older write to its key can arrive. A round therefore
//! samples how far all subscribers have confirmed. What such a subscriber wrote before it got a deletion existed at that
//! instant, so it has arrived once every subscription here has caught up as of a later instant.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use understudy_engine::{Catalog, Engine, SubscriptionState};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_types::{Lsn, WatchExt};

use super::Subscriptions;

#[derive(Clone, Copy)]
struct Sample {
    /// All subscribers had the deletions up to here at the instant `taken`.
    written: Lsn,
    taken: Instant,
}

/// Makes at most one round in each `history_retention`.
pub(super) async fn run(service: &Subscriptions, engine: &Engine) -> Infallible {
    // No deletion up to here is left.
    let mut cleared = Lsn::INVALID;
    let mut sample = take_sample(engine);
    loop {
        pause(service).await;
        if sample.written > cleared {
            if !has_caught_up(service, &engine.catalog().get(), sample.taken) {
                continue;
            }
            match service.database.sweep(&Caller::Server, sample.written).await {
                // Deletions whose time has not come yet stay for a later round.
                Ok(true) => {}
                Ok(false) => cleared = sample.written,
                Err(error) => tracing::debug!(%error, "cannot sweep deletions now"),
            }
        }
        sample = take_sample(engine);
    }
}

fn take_sample(engine: &Engine) -> Sample {
    let (horizon, catalog) = (engine.horizon().get(), engine.catalog().get());
    let subscribed = catalog.slots.values().filter(|slot| slot.subscriber.is_some() && slot.lost.is_none());
    let written = subscribed.map(|slot| slot.confirmed.lsn).fold(horizon, Lsn::min);
    Sample { written, taken: Instant::now() }
}

/// A paused subscription holds the sweep back, because it continues where it was.
fn has_caught_up(service: &Subscriptions, catalog: &Catalog, since: Instant) -> bool {
    catalog.subscriptions.iter().all(|(name, subscription)| match subscription.state {
        SubscriptionState::Enabled | SubscriptionState::Paused => {
            service.workers.live(name, subscription).caught_up_at.is_some_and(|instant| instant > since)
        }
        SubscriptionState::Stopped(_) | SubscriptionState::Restored => true,
    })
}

/// Waits for `history_retention`, which may change meanwhile.
async fn pause(service: &Subscriptions) {
    let (mut views, began) = (service.node.view.subscribe(), Instant::now());
    let retention_of = |view: &NodeView| Duration::from_millis(view.cluster.settings.history_retention_ms);
    loop {
        let retention = views.with(|view| retention_of(view));
        tokio::select! {
            () = sleep_until(began + retention) => return,
            _ = views.wait_for(|view| retention_of(view) != retention) => {}
        }
    }
}
