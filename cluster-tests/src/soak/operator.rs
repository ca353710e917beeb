//! An operator who changes the cluster while there are faults.

use std::time::Duration;

use super::fault::Random;
use crate::cluster::Cluster;
use crate::node_client::NodeClient;

/// The possible changes of settings.
const SETTINGS: [(&str, &str); 10] = [
    ("linearizable_reads", "lease"),
    ("linearizable_reads", "quorum"),
    ("sync_mode", "required"),
    ("sync_mode", "preferred"),
    ("synchronous_standby_names", "ANY 1 (*)"),
    ("synchronous_standby_names", "ANY 2 (*)"),
    ("default_durability", "remote_apply"),
    ("wal_keep_size", "0"),
    ("max_wal_size", "2MiB"),
    ("history_retention", "1s"),
];
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum Action {
    Set,
    SwitchOver,
    FailOver,
    Restart,
}

const ACTIONS: [Action; 8] = {
    use Action::{FailOver, Restart, Set, SwitchOver};
    [Set, Set, Set, SwitchOver, SwitchOver, SwitchOver, FailOver, Restart]
};

/// Changes a setting, moves the primary or restarts a server from time to time, through any of the initial members. Never ends.
pub fn operate(cluster: &Cluster, seed: u64) -> impl Future<Output = ()> + use<> {
    let clients: Vec<NodeClient> = cluster.expected().iter().map(|name| cluster.client(name, TIMEOUT)).collect();
    let has_witness = cluster.with_data().len() < clients.len();
    let mut random = Random(!seed);
    async move {
        loop {
            tokio::time::sleep(Duration::from_secs(random.pick(&[1, 2, 4, 8]))).await;
            let client = random.pick(&clients.iter().collect::<Vec<_>>());
            let action = random.pick(&ACTIONS);
            let outcome = match action {
                Action::Set => set(client, random.pick(&SETTINGS), clients.len(), has_witness).await,
                Action::SwitchOver => client.switchover("").await.map(|done| format!("{done:?}")),
                Action::FailOver => client.failover("").await.map(|done| format!("{done:?}")),
                Action::Restart => client.restart().await.map(|done| format!("{done:?}")),
            };
            tracing::info!(?action, outcome = ?outcome.map_err(|error| error.message().to_owned()), "an operator acted");
        }
    }
}

async fn set(
    client: &NodeClient,
    (name, value): (&str, &str),
    nodes: usize,
    has_witness: bool,
) -> Result<String, tonic::Status> {
    // The cluster must be able to write without one node, or without two of five.
    let value = match (name, value) {
        ("synchronous_standby_names", value) => value.min(if nodes > 3 { "ANY 2 (*)" } else { "ANY 1 (*)" }),
        ("sync_mode", _) if has_witness || nodes == 1 => "preferred",
        (_, value) => value,
    };
    client.set_settings(&[(name, value)]).await.map(|_| format!("{name} = {value}"))
}
