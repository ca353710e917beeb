//! What the watches of one client share, so that thousands of them cost little.
//!
//! A node sends each watch a sign of life about once a second. Beyond [`LOUD_WATCHES_MAX`] at one node, further watches are
//! *quiet*: they ask for that sign only once a minute, and one [`Pulse`] checks the node for all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};
use understudy_api::v1;
use understudy_types::WatchExt;

use crate::client::Client;
use crate::transport::classify::is_answer;

pub(super) const LOUD_WATCHES_MAX: usize = 128;
/// Watches that open at once. After a failover, thousands would make each other overdue, and begin again.
const OPENINGS_MAX: usize = 128;
const PULSE_INTERVAL: Duration = Duration::from_secs(1);
/// The quiet watches leave a node that does not answer within this time.
const PULSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Watches {
    pub(super) openings: Semaphore,
    /// By address.
    pulses: Mutex<BTreeMap<String, Weak<Pulse>>>,
}

impl Default for Watches {
    fn default() -> Self {
        Self { openings: Semaphore::new(OPENINGS_MAX), pulses: Mutex::default() }
    }
}

/// Checks one node for as long as a watch holds it.
pub(super) struct Pulse {
    has_stopped: watch::Receiver<bool>,
}

impl Pulse {
    pub(super) fn of(client: &Client, address: &str) -> Arc<Self> {
        let mut pulses = client.watches().pulses.lock();
        if let Some(pulse) = pulses.get(address).and_then(Weak::upgrade).filter(|pulse| !pulse.has_stopped.get()) {
            return pulse;
        }

        let (stop, has_stopped) = watch::channel(false);
        let pulse = Arc::new(Self { has_stopped });
        pulses.retain(|_, pulse| pulse.strong_count() > 0);
        pulses.insert(address.to_owned(), Arc::downgrade(&pulse));

        let (client, address) = (client.clone(), address.to_owned());
        tokio::spawn(async move {
            tokio::select! {
                () = until_silent_or_moved(&client, &address) => drop(stop.send(true)),
                () = stop.closed() => {}
            }
        });
        pulse
    }

    /// Returns when the node is silent, or the client has moved to another cluster.
    pub(super) async fn stopped(&self) {
        self.has_stopped.clone().wait_for(|has_stopped| *has_stopped).await.ok();
    }
}

async fn until_silent_or_moved(client: &Client, address: &str) {
    let moves = client.moves();
    while client.moves() == moves {
        sleep(PULSE_INTERVAL).await;
        client.look_for_move();

        let Ok(mut node) = client.nodes().cluster(address) else { return };
        match timeout(PULSE_TIMEOUT, node.status(v1::StatusRequest {})).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) if is_answer(&status) => {}
            Ok(Err(_)) | Err(_) => return,
        }
    }
}
