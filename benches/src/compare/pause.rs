//! Measures how long one client cannot write after the primary is frozen or killed.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use tokio::time::{sleep, timeout};

use crate::connection::Connection;
use crate::dataset::Dataset;
use crate::deployment::{Deployment, Fault};
use crate::meter::Measurement;

/// etcd loses a write that it has passed to a failed leader, and would let its client wait for seconds. A client of etcd's
/// API therefore repeats its write after this time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// The pause is the longest wait among this many writes, because the first may be faster than the signal.
const WRITES: u64 = 5;
/// Understudy takes a primary that returns within a second for a wrong suspicion, and then raises its timeout.
const FREEZE_MIN: Duration = Duration::from_millis(1_500);
const QUIET: Duration = Duration::from_millis(100);

/// The client uses Understudy's own API unless `uses_etcd_api`. Afterwards the node is back in the cluster.
pub async fn measure(
    deployment: &mut Deployment,
    fault: Fault,
    uses_etcd_api: bool,
    dataset: Dataset,
) -> Result<Measurement> {
    if fault == Fault::Freeze {
        deployment.wait_for_shortest_timeout().await;
    }
    let primary = deployment.primary().await?;
    let connections = if uses_etcd_api {
        // The node of this client survives, which is the best case for etcd.
        let addresses = deployment.etcd_addresses();
        [Connection::etcd(&addresses[(primary + 1) % addresses.len()]).await?].into()
    } else {
        deployment.connect(1).await?
    };
    longest_wait(&connections[0], dataset, Instant::now()).await?;
    let began = Instant::now();
    deployment.set_fault(primary, fault, true)?;
    let pause = longest_wait(&connections[0], dataset, began).await;
    if fault == Fault::Freeze {
        sleep(FREEZE_MIN.saturating_sub(began.elapsed())).await;
    }
    deployment.set_fault(primary, fault, false)?;
    let pause = pause?;
    deployment.primary().await?;
    deployment.wait_until_quiet(QUIET).await?;
    Ok(Measurement::once(pause))
}

async fn longest_wait(connection: &Connection, dataset: Dataset, mut since: Instant) -> Result<Duration> {
    let patience = if matches!(connection, Connection::Etcd(_)) { ATTEMPT_TIMEOUT } else { WAIT_MAX };
    let mut longest = Duration::ZERO;
    for number in 0..WRITES {
        let put = || connection.put(dataset.random_key(number), dataset.value(number));
        while let Err(error) = timeout(patience, put()).await.unwrap_or_else(|late| Err(late.into())) {
            ensure!(since.elapsed() < WAIT_MAX, "no write succeeds any more: {error:#}");
            sleep(RETRY_PAUSE).await;
        }
        longest = longest.max(since.elapsed());
        since = Instant::now();
    }
    Ok(longest)
}
