//! Clients that write and read all the time and record every operation.
//!
//! | client | what it repeats |
//! |---|---|
//! | writer | puts a unique value into one of a few registers, at level `on` |
//! | incrementer | reads a counter and increments it, under the precondition that its version is unchanged |
//! | reader | reads a key from the primary (linearizable) |
//! | eventual reader | reads a key from a given node; there is one such reader per node |
//! | transfer client | moves money between two accounts ([`crate::transfers`]) |
//! | scan client | reads all accounts; one client uses the primary, and there is one more per node |
//! | applications | transactions, watches, expiry, locks and two-phase commit ([`crate::applications`]) |
//! | etcd clients | a writer, an incrementer and a watcher that use the etcd API ([`Load::etcd`]) |
//! | pinned client | one of the above that always uses the same node ([`Workload::pin_clients_to`]) |
//!
//! A client sends a request to the node that it assumes to be the primary. If there is no response in time, it tries
//! another node with the same request id, so that a commit takes effect only once. These clients do not use the Rust
//! client library, because the tests must record exactly when each request was sent and answered. The test of
//! `understudy demo` covers the library.

mod etcd;
mod session;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use understudy_api::v1;
use understudy_types::{TimelineId, WatchExt};

use self::etcd::EtcdClient;
pub(crate) use self::session::Session;
use crate::applications::clients::Clients;
use crate::cluster::Cluster;
use crate::history::{Consistency, Expected, History, Read, Write};
use crate::node_client::{put_request, random_request_id, refusal};
use crate::pace;
use crate::recorder::{Progress, Recorder};

/// The timeout of one attempt. It is shorter than any freeze in the tests: when a frozen node continues, no client
/// waits for its old responses any more.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_200);
/// After this time a client gives up; the outcome of a commit is then unknown.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
/// Every commit also puts this value into a key that is not read, so that the WAL grows to several segments.
const FILLER: [u8; 2_000] = [b'.'; 2_000];
/// The pause before the next attempt of an operation.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The number of clients and keys.
#[derive(Debug, Clone)]
pub struct Load {
    pub writers: usize,
    pub incrementers: usize,
    pub readers: usize,
    /// The number of keys that writers use.
    pub registers: usize,
    /// The number of keys that incrementers use.
    pub counters: usize,
    pub tellers: usize,
    /// At least two.
    pub accounts: usize,
    /// The pause of a client between two operations.
    pub pause: Duration,
    /// Without this, real clusters get a lighter load while no fault begins or ends.
    pub is_always_full: bool,
    /// Adds the clients of [`crate::applications`], whose random choices this seed determines. They need cluster version
    /// 8, and a healthy cluster when they stop.
    pub applications: Option<u64>,
    /// Clients move from node to node, as is possible with the setting `forward_to_primary`.
    pub any_node: bool,
    /// Adds clients of the etcd API. Every node needs an etcd port.
    pub etcd: bool,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            writers: 6,
            incrementers: 3,
            readers: 4,
            registers: 5,
            counters: 2,
            tellers: 2,
            accounts: 6,
            // The tests need a steady load, not a high one.
            pause: Duration::from_millis(3),
            is_always_full: false,
            applications: None,
            any_node: false,
            etcd: false,
        }
    }
}

impl Load {
    /// The keys of all registers and counters.
    pub fn keys(&self) -> Vec<String> {
        let registers = (0..self.registers).map(|number| format!("register/{number}"));
        registers.chain((0..self.counters).map(counter)).collect()
    }
}

fn counter(number: usize) -> String {
    format!("counter/{number}")
}

#[derive(Debug)]
pub struct Workload {
    pub recorder: Arc<Recorder>,
    pub load: Load,
    progress: watch::Receiver<Progress>,
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
    applications: Option<Clients>,
    /// The number of clients that were started.
    sessions: usize,
}

impl Workload {
    pub fn start(cluster: &Cluster, load: Load) -> Workload {
        let recorder = Arc::new(Recorder::new());
        recorder.with(|history| (history.ledger.accounts, history.any_node) = (load.accounts, load.any_node));
        let progress = recorder.progress();
        let stop = watch::Sender::new(false);
        let mut workload =
            Workload { recorder, load, progress, stop, clients: JoinSet::new(), applications: None, sessions: 0 };
        workload.start_clients(cluster);
        workload
    }

    /// Continues the same history with new clients, which connect as those of `cluster` do now.
    pub async fn replace_clients(&mut self, cluster: &Cluster) -> Result<()> {
        self.stop_clients().await?;
        self.stop.send_replace(false);
        self.start_clients(cluster);
        Ok(())
    }

    fn start_clients(&mut self, cluster: &Cluster) {
        let (names, load) = (cluster.names(), self.load.clone());
        let is_first = self.sessions == 0;
        for _ in 0..load.writers {
            let session = self.session(cluster, &names);
            self.clients.spawn(session.write_forever(load.clone()));
        }
        for _ in 0..load.incrementers {
            let session = self.session(cluster, &names);
            self.clients.spawn(session.increment_forever(load.clone()));
        }
        for _ in 0..load.readers {
            let session = self.session(cluster, &names);
            self.clients.spawn(session.read_forever(load.clone()));
        }
        for node in 0..names.len() {
            let (reader, counter) = (self.session(cluster, &names), self.session(cluster, &names));
            self.clients.spawn(reader.read_eventually_forever(node, load.clone()));
            self.clients.spawn(counter.scan_accounts_forever(Some(node)));
        }
        for number in 0..load.tellers {
            let mut session = self.session(cluster, &names);
            let accounts = load.accounts;
            self.clients.spawn(async move {
                if is_first && number == 0 {
                    session.open_accounts(accounts).await;
                }
                session.transfer_forever(accounts).await;
            });
        }
        let session = self.session(cluster, &names);
        self.clients.spawn(session.scan_accounts_forever(None));
        self.applications = load
            .applications
            .map(|seed| Clients::start(seed, cluster.is_simulated(), || self.session(cluster, &names)));
        if load.etcd {
            let [writer, incrementer, watcher] =
                [(); 3].map(|()| EtcdClient::new(self.session(cluster, &names), cluster));
            self.clients.spawn(writer.write_forever(load.clone()));
            self.clients.spawn(incrementer.increment_forever(load));
            self.clients.spawn(watcher.watch_forever());
        }
    }

    /// Adds a writer, a reader and a transfer client that only use this node, like clients on the same side of a
    /// partition as a deposed primary.
    pub fn pin_clients_to(&mut self, cluster: &Cluster, name: &str) {
        let (only, load) = ([name.to_owned()], self.load.clone());
        let session = self.session(cluster, &only);
        self.clients.spawn(session.write_forever(load.clone()));
        let session = self.session(cluster, &only);
        self.clients.spawn(session.read_forever(load.clone()));
        let session = self.session(cluster, &only);
        self.clients.spawn(session.transfer_forever(load.accounts));
    }

    fn session(&mut self, cluster: &Cluster, names: &[String]) -> Session {
        self.sessions += 1;
        Session::new(self, self.sessions - 1, cluster, names)
    }

    pub fn progress(&self) -> Progress {
        self.progress.get()
    }

    /// Waits until `ready` returns true for the progress.
    pub async fn wait_for(
        &self,
        what: &str,
        timeout: Duration,
        mut ready: impl FnMut(&Progress) -> bool,
    ) -> Result<Progress> {
        let mut progress = self.progress.clone();
        let waiting = progress.wait_for(|progress| {
            pace::hurry();
            ready(progress)
        });
        let waited = tokio::time::timeout(timeout, waiting).await;
        let reached = waited.with_context(|| {
            format!("timed out after {} s waiting for {what}: {:?}", timeout.as_secs(), self.progress())
        })?;
        Ok(reached.context("the clients have stopped")?.clone())
    }

    /// Waits until `commits` more commits are acknowledged and `reads` more linearizable reads have succeeded.
    pub async fn wait_more(&self, commits: u64, reads: u64, timeout: Duration) -> Result<Progress> {
        let now = self.progress();
        let what = format!("{commits} more commits and {reads} more reads");
        self.wait_for(&what, timeout, |then| {
            then.commits() >= now.commits() + commits && then.reads >= now.reads + reads
        })
        .await
    }

    /// Waits for the first acknowledgement on a timeline after `old` and returns the new timeline.
    pub async fn wait_timeline_after(&self, old: TimelineId, timeout: Duration) -> Result<TimelineId> {
        let what = format!("an acknowledgement on a timeline after {old}");
        Ok(self.wait_for(&what, timeout, |progress| progress.timeline() > old).await?.timeline())
    }

    /// Waits for the operations in progress, stops the clients and returns the recorded history.
    pub async fn stop(mut self) -> Result<History> {
        self.stop_clients().await?;
        Ok(self.recorder.with(std::mem::take))
    }

    async fn stop_clients(&mut self) -> Result<()> {
        self.stop.send_replace(true);
        while let Some(ended) = self.clients.join_next().await {
            ended.context("a client of the workload panicked")?;
        }
        if let Some(applications) = self.applications.take() {
            applications.finish().await?;
        }
        Ok(())
    }
}

impl Session {
    async fn write_forever(mut self, load: Load) {
        while self.should_run() {
            let value = self.value();
            let key = format!("register/{}", (self.number + self.sequence as usize) % load.registers);
            self.commit(&key, value, Expected::Anything).await;
            self.rest().await;
        }
    }

    async fn increment_forever(mut self, load: Load) {
        while self.should_run() {
            let unique = self.value();
            let key = counter((self.number + self.sequence as usize) % load.counters);
            if let Some(read) = self.read(&key).await {
                let (count, expected) = match &read.seen {
                    Some((value, version)) => (count_of(value), Expected::Version(*version)),
                    None => (0, Expected::Absent),
                };
                self.commit(&key, format!("{}:{unique}", count + 1), expected).await;
            }
            self.rest().await;
        }
    }

    async fn read_forever(mut self, load: Load) {
        let keys = load.keys();
        while self.should_run() {
            self.sequence += 1;
            let key = &keys[(self.number + self.sequence as usize) % keys.len()];
            self.read(key).await;
            self.rest().await;
        }
    }

    async fn read_eventually_forever(mut self, node: usize, load: Load) {
        let keys = load.keys();
        let (name, client) = self.nodes[node].clone();
        while self.should_run() {
            self.sequence += 1;
            let key = &keys[self.sequence as usize % keys.len()];
            let answered = self.recorder.read_at(&name, &client, key, Consistency::Eventual).await.is_ok();
            let pause = self.next_pause();
            tokio::time::sleep(if answered { pause } else { RETRY_PAUSE.max(pause) }).await;
        }
    }

    /// Reads a key from the primary. Returns `None` if no node answered in time.
    async fn read(&mut self, key: &str) -> Option<Read> {
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        while Instant::now() < deadline && self.should_run() {
            let (name, client) = &self.nodes[self.believed];
            match self.recorder.read_at(name, client, key, Consistency::Linearizable).await {
                Ok(read) => return Some(read),
                Err(status) => self.try_next_node(refusal(&status).as_ref()).await,
            }
        }
        None
    }

    async fn commit(&mut self, key: &str, value: String, expected: Expected) {
        let mut request = put_request(random_request_id(), key.as_bytes(), value.as_bytes());
        request.preconditions.extend(precondition(key, expected));
        let filler = put_request([0; 16], format!("filler/{}", self.number).as_bytes(), &FILLER);
        request.operations.extend(filler.operations);
        let invoked = self.recorder.now();
        let outcome = self.outcome_of(request).await;
        let returned = self.recorder.now();
        self.recorder.write(Write { invoked, returned, key: key.to_owned(), value, expected, outcome });
    }
}

fn count_of(value: &str) -> u64 {
    value.split(':').next().and_then(|count| count.parse().ok()).unwrap_or(0)
}

pub(crate) fn precondition(key: &str, expected: Expected) -> Option<v1::Precondition> {
    let condition = match expected {
        Expected::Anything => return None,
        Expected::Absent => v1::precondition::Condition::Absent(v1::precondition::Absent {}),
        Expected::Version(position) => v1::precondition::Condition::VersionEquals(position.into()),
    };
    Some(v1::Precondition { key: key.as_bytes().to_vec().into(), condition: Some(condition) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_read_back_from_its_value() {
        assert_eq!(count_of("17:3-99"), 17);
        assert_eq!(count_of("x"), 0);
    }
}
