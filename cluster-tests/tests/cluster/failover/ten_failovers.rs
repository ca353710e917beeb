//! Applications use the Rust client while the primary is killed, frozen and cut off, ten times in all. No call may fail.
//!
//! | module | what must hold |
//! |---|---|
//! | [`counters`] | counters are exact |
//! | [`mirror`] | a copy that is built from a watch alone equals the cluster |
//! | [`locks`] | no lock has two holders with valid tokens |
//! | [`expiry`] | keys and leases expire, but never early |
//! | [`transfers`] | transfers to a second cluster by two-phase commit keep their sum |

mod counters;
mod expiry;
mod locks;
mod mirror;
mod transfers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::{Fault, Network};
use cluster_tests::view::View;
use cluster_tests::wait::eventually;
use understudy_client::{Client, Options as ClientOptions};

const NODES: [&str; 3] = ["n1", "n2", "n3"];
const FAILOVERS: usize = 10;
/// The test needs a steady load, not a high one.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy)]
pub enum Failure {
    Kill,
    Freeze,
    /// Clients still reach the node.
    Partition,
}

/// Repeats the work of the applications until the last failover is over.
#[derive(Default)]
pub struct Rounds {
    /// The completed rounds of each worker.
    done: RefCell<BTreeMap<String, u64>>,
    is_over: Cell<bool>,
}

impl Rounds {
    /// Returns the results of all rounds. `round` gets its number.
    pub async fn repeat<T>(&self, worker: &str, mut round: impl AsyncFnMut(u64) -> Result<T>) -> Result<Vec<T>> {
        let mut results = Vec::new();
        while !self.is_over.get() {
            let number = results.len() as u64;
            self.done.borrow_mut().insert(worker.to_owned(), number);
            results.push(round(number).await.with_context(|| format!("round {number} of {worker}"))?);
            tokio::time::sleep(PAUSE).await;
        }
        Ok(results)
    }

    /// Each worker stops after its present round.
    pub fn end(&self) {
        self.is_over.set(true);
    }

    /// Waits until each worker has begun and completed another round.
    pub async fn wait_more(&self) -> Result<()> {
        let before = self.done.borrow().clone();
        eventually("the applications to go on", async || {
            let done = self.done.borrow();
            let stuck: Vec<_> = before.iter().filter(|(worker, rounds)| done[*worker] < *rounds + 2).collect();
            anyhow::ensure!(stuck.is_empty(), "these workers are stuck: {stuck:?}");
            Ok(())
        })
        .await
    }
}

pub async fn connect(endpoints: &[String]) -> Result<Client> {
    Ok(Client::connect(endpoints, ClientOptions { deadline: WAIT_MAX, ..ClientOptions::default() }).await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn applications_keep_their_promises() -> Result<()> {
    let network = Network::for_test(&NODES)?;
    let options = [Options::default().network(&network), Options::default()];
    let (mut cluster, mut second) = tokio::try_join!(Cluster::start(&options[0]), Cluster::start(&options[1]))?;
    let (endpoints, rounds) = (cluster.endpoints(), Rounds::default());
    let (client, second_client) = (connect(&endpoints).await?, connect(&second.endpoints()).await?);
    let mirror = mirror::Mirror::start(&client).await?;

    let failovers = async {
        let failures = [Failure::Kill, Failure::Freeze, Failure::Partition].into_iter().cycle();
        for (number, failure) in failures.take(FAILOVERS).enumerate() {
            fail_over(&mut cluster, failure, &rounds).await?;
            if number % 4 == 0 {
                fail_over(&mut second, Failure::Kill, &rounds).await?;
            }
        }
        rounds.end();
        anyhow::Ok(())
    };
    let applications = async {
        tokio::try_join!(
            counters::run(&client, &rounds),
            locks::run(&client, &endpoints, &rounds),
            expiry::run(&client, &rounds),
            transfers::run([&client, &second_client], &rounds),
            mirror::write_and_delete(&client, &rounds),
        )
    };
    tokio::try_join!(Box::pin(mirror.follow(&client, Box::pin(applications))), failovers)?;
    println!("rounds: {:?}", rounds.done.borrow());
    second.finish().await?;
    cluster.finish().await
}

/// The failure of the primary lasts until all applications have continued without it.
pub async fn fail_over(cluster: &mut Cluster, failure: Failure, rounds: &Rounds) -> Result<()> {
    let primary = cluster.wait_settled().await?;
    println!("{failure:?} of {primary} at {}", cluster.address(&primary));
    let names = cluster.names();
    let others: Vec<&str> = names.iter().map(String::as_str).filter(|name| *name != primary).collect();
    let partition = Fault::isolated(&primary, &others);
    match failure {
        Failure::Kill => cluster.kill9(&primary)?,
        Failure::Freeze => cluster.freeze(&primary)?,
        Failure::Partition => cluster.set_fault(&partition, true)?,
    }
    let successor = |view: &View| view.writable_primary().filter(|name| *name != primary);
    cluster.wait_for("another primary", WAIT_MAX, successor).await?;
    rounds.wait_more().await?;
    match failure {
        Failure::Kill => cluster.start_node(&primary),
        Failure::Freeze => cluster.thaw(&primary),
        Failure::Partition => cluster.set_fault(&partition, false),
    }
}

/// A missing key counts as 0.
fn number(value: Option<bytes::Bytes>) -> Result<i64> {
    value.map_or(Ok(0), |value| Ok(std::str::from_utf8(&value)?.parse()?))
}

async fn read_number(client: &Client, key: &'static str) -> Result<i64> {
    number(client.get(key).await?.found.map(|found| found.value))
}
