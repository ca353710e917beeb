//! Runs a worker for each subscription, and the sweeper, while this node is the primary and is not fenced.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::{Notify, watch};
use tokio::task::{AbortHandle, JoinSet};
use understudy_engine::Engine;
use understudy_types::{ReplicationName, WatchExt, WatchReceiverExt};

use crate::live::Worker;
use crate::worker::Task;
use crate::{Subscriber, sweeper};

/// Returns when the node stops.
pub async fn run(subscriber: Arc<Subscriber>) {
    let (mut views, stop) = (subscriber.node.view.subscribe(), &subscriber.node.stop);
    loop {
        let primary = {
            let view = views.get_and_update();
            view.engine
                .clone()
                .zip(view.primary_of)
                .filter(|(engine, _)| !engine.shutdown_requested().get() && view.fence.is_none())
        };
        let Some((engine, timeline)) = primary else {
            tokio::select! {
                _ = views.changed() => continue,
                () = stop.cancelled() => return,
            }
        };
        let mut shutdown = engine.shutdown_requested();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            _ = shutdown.wait_for(|is_requested| *is_requested) => {}
            _ = views.wait_for(|view| view.primary_of != Some(timeline) || view.fence.is_some()) => {}
            never = supervise(&subscriber, &engine) => match never {},
            never = sweeper::run(&subscriber, &engine) => match never {},
        }
        subscriber.workers.0.send_replace(BTreeMap::new());
        if stop.is_cancelled() {
            return;
        }
    }
}

/// Dropping the future aborts the workers.
async fn supervise(subscriber: &Arc<Subscriber>, engine: &Engine) -> Infallible {
    let mut catalogs = engine.catalog();
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<ReplicationName, (Arc<Worker>, AbortHandle)> = BTreeMap::new();
    loop {
        let catalog = catalogs.get_and_update();
        let mut outdated = Vec::new();
        running.retain(|name, (worker, task)| {
            let is_current = catalog.subscriptions.get(name) == Some(&worker.subscription);
            if !is_current {
                task.abort();
                outdated.push(task.clone());
            }
            is_current
        });
        // Otherwise an old worker could confirm a position after its successor has read an earlier cursor.
        while !outdated.iter().all(AbortHandle::is_finished) {
            tasks.join_next().await;
        }
        let mut is_changed = !outdated.is_empty();
        for (name, subscription) in &catalog.subscriptions {
            running.entry(name.clone()).or_insert_with(|| {
                is_changed = true;
                let worker = Arc::new(Worker {
                    cluster: subscriber.system_id(),
                    name: name.clone(),
                    subscription: subscription.clone(),
                    live: watch::Sender::new(subscriber.workers.live(name, subscription)),
                    ask: Notify::new(),
                    retry: Notify::new(),
                });
                let task =
                    Task { subscriber: Arc::clone(subscriber), engine: engine.clone(), worker: Arc::clone(&worker) };
                (worker, tasks.spawn(task.run()))
            });
        }
        if is_changed {
            let workers = running.iter().map(|(name, (worker, _))| (name.clone(), Arc::clone(worker)));
            subscriber.workers.0.send_replace(workers.collect());
        }
        tokio::select! {
            changed = catalogs.changed() => changed.expect("the engine outlives this task"),
            Some(_) = tasks.join_next() => {}
        }
    }
}
