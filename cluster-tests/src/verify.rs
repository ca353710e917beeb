//! Lets the cluster compare the data of its members. Every difference is an error: a false alarm, or a violation of INV-ORDER.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use understudy_api::v1::VerifyReport;

use crate::cluster::{Cluster, WAIT_MAX};
use crate::node_client::NodeClient;

const TIMEOUT: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_secs(7);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

fn clients(cluster: &Cluster, names: &[String]) -> Vec<NodeClient> {
    names.iter().map(|name| cluster.client(name, TIMEOUT)).collect()
}

/// Asks all nodes, so that a deposed primary answers, too. Returns their reports and refusals.
async fn ask_all(clients: &[NodeClient]) -> Result<Vec<Result<VerifyReport, tonic::Status>>> {
    let answers = join_all(clients.iter().map(NodeClient::verify)).await;
    for report in answers.iter().flatten() {
        ensure!(report.differing_keys == 0 && report.difference.is_none(), "verify has found a difference: {report:?}");
        ensure!(report.wrong_counts.is_empty(), "verify has found a wrong count of keys: {report:?}");
    }
    Ok(answers)
}

/// Verifies from time to time, whatever faults there are, and counts the reports. Ends only with an error.
pub fn repeatedly<'a>(cluster: &Cluster, reports: &'a mut usize) -> impl Future<Output = Result<()>> + use<'a> {
    let clients = clients(cluster, &cluster.names());
    async move {
        loop {
            sleep(INTERVAL).await;
            *reports += ask_all(&clients).await?.iter().flatten().count();
        }
    }
}

/// Verifies until one report covers all members with data.
pub async fn all_members(cluster: &Cluster) -> Result<()> {
    let mut names = cluster.with_data();
    names.sort();
    let clients = clients(cluster, &names);

    let deadline = Instant::now() + WAIT_MAX;
    loop {
        let answers = ask_all(&clients).await?;
        if answers.iter().flatten().any(|report| report.compared == names) {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "verify does not compare all of {names:?}: {answers:?}");
        sleep(RETRY_INTERVAL).await;
    }
}
