//! An operator who changes the cluster while there are faults.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use understudy_testkit::random::Random;
use understudy_types::WatchExt;

use super::Plan;
use crate::cluster::Cluster;
use crate::node_client::NodeClient;

/// The possible changes of settings.
const SETTINGS: [(&str, &str); 11] = [
    ("linearizable_reads", "lease"),
    ("linearizable_reads", "quorum"),
    ("sync_mode", "required"),
    ("sync_mode", "preferred"),
    ("synchronous_standby_names", "ANY 1 (*)"),
    ("synchronous_standby_names", "ANY 2 (*)"),
    ("default_durability", "remote_apply"),
    ("wal_keep_size", "0"),
    ("max_slot_wal_keep_size", "0"),
    ("max_wal_size", "2MiB"),
    ("history_retention", "1s"),
];
const TIMEOUT: Duration = Duration::from_secs(3);
/// The time until a scheduled switchover.
const AHEAD: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy)]
enum Action {
    Set,
    SwitchOver,
    Schedule,
    FailOver,
    Restart,
}

const ACTIONS: [Action; 8] = {
    use Action::{FailOver, Restart, Schedule, Set, SwitchOver};
    [Set, Set, Set, SwitchOver, SwitchOver, Schedule, FailOver, Restart]
};

/// When each server last accepted an order to restart.
#[derive(Clone, Default)]
pub struct Restarts(watch::Sender<BTreeMap<String, Instant>>);

impl Restarts {
    fn record(&self, name: &str, at: Instant) {
        self.0.send_modify(|all| all.extend([(name.to_owned(), at)]));
    }

    /// The servers that may still be down at `now`, if a restart takes at most `limit`.
    pub fn unfinished(&self, limit: Duration, now: Instant) -> Vec<String> {
        self.0.get().into_iter().filter(|(_, at)| now < *at + limit).map(|(name, _)| name).collect()
    }
}

/// Changes a setting, moves the primary or restarts a server from time to time, through any of the initial members. Never ends.
pub fn operate(cluster: &Cluster, plan: &Plan, restarts: Restarts) -> impl Future<Output = ()> + use<> {
    let clients: Vec<NodeClient> = cluster.expected().iter().map(|name| cluster.client(name, TIMEOUT)).collect();
    // Commits cannot wait for a witness or a delayed standby.
    let voters = cluster.voters().len();
    let lacks_spare = cluster.voters_with_data().len() < voters || (plan.is_delayed && voters == 3);
    // Only the round swaps the roles of a sole voter and its spare, because it must know who votes.
    let names = if voters == 1 { cluster.voters() } else { cluster.expected() };
    let mut settings = SETTINGS.to_vec();
    if plan.sync_spare.is_some() {
        settings.retain(|(name, _)| !name.starts_with("sync"));
    }
    let (mut random, time) = (Random::new(!plan.seed), plan.time);
    async move {
        loop {
            tokio::time::sleep(Duration::from_secs(random.pick(&[1, 2, 4, 8]))).await;
            let client = random.pick(&clients.iter().collect::<Vec<_>>());
            let action = random.pick(&ACTIONS);
            let named = random.pick(&names.iter().map(String::as_str).collect::<Vec<_>>());
            let to = random.pick(&["", named]);
            let outcome = match action {
                Action::Set => set(client, random.pick(&settings), voters, lacks_spare).await,
                Action::SwitchOver => client.switchover(to).await.map(|done| format!("{done:?}")),
                Action::Schedule => {
                    client.schedule_switchover(to, Some(time() + AHEAD)).await.map(|done| done.scheduled)
                }
                Action::FailOver => client.failover(to).await.map(|done| format!("{done:?}")),
                Action::Restart => client.restart().await.map(|done| {
                    restarts.record(&done.name, Instant::now());
                    format!("{done:?}")
                }),
            };
            tracing::info!(?action, to, outcome = ?outcome.map_err(|error| error.message().to_owned()), "an operator acted");
        }
    }
}

async fn set(
    client: &NodeClient,
    (name, value): (&str, &str),
    nodes: usize,
    lacks_spare: bool,
) -> Result<String, tonic::Status> {
    // The cluster must be able to write without one node, or without two of five.
    let value = match (name, value) {
        ("synchronous_standby_names", value) => value.min(if nodes > 3 { "ANY 2 (*)" } else { "ANY 1 (*)" }),
        ("sync_mode", _) if lacks_spare || nodes == 1 => "preferred",
        (_, value) => value,
    };
    client.set_settings(&[(name, value)]).await.map(|_| format!("{name} = {value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_server_may_be_down_only_for_a_limited_time() {
        let (restarts, began) = (Restarts::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        restarts.record("n2", at(0));
        restarts.record("n1", at(5));
        let down = [9, 10, 15].map(|seconds| restarts.unfinished(Duration::from_secs(10), at(seconds)).join(" "));
        assert_eq!(down, ["n1 n2", "n1", ""]);
    }
}
