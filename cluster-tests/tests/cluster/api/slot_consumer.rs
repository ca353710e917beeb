//! The consumer of a logical slot stays megabytes behind with its confirmations, through ten failovers and the replacement
//! of all nodes. Nothing but the slot keeps that WAL.

use std::collections::VecDeque;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::audit::segment_size;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::refusal;
use cluster_tests::wait::{eventually, until};
use understudy_api::v1;
use understudy_client::{Client, Commit, Consumer, Lsn, Position, Reason};
use understudy_wal::segment::parse_segment_file_name;

use crate::failover::ten_failovers::{Failure, Rounds, connect, fail_over};
use crate::replication::seeding::{SWAPPED, fill, segments};
use crate::steps::prefix;

const SLOT: &str = "reader";
const FAILOVERS: usize = 10;
/// Each step writes more than a segment. At the end, the slot thus needs WAL that is older than every node.
const STEPS_BEHIND: usize = 5;
const FILL_VALUES: usize = 3;
const LITTLE_WAL: [&str; 4] =
    ["--wal-keep-size=0", "--max-wal-size=2MiB", "--checkpoint-timeout=1s", "--history-retention=1s"];

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_misses_nothing_through_failovers_and_new_nodes() -> Result<()> {
    let options = Options { arguments: LITTLE_WAL.map(str::to_owned).to_vec(), ..Options::default() };
    let mut cluster = Cluster::start(&options).await?;
    let (client, rounds) = (connect(&cluster.endpoints()).await?, Rounds::default());
    let mut reader = Reader::new(&client).await?;

    let write = async |number| {
        let commit = keys(number).into_iter().fold(Commit::new(), |commit, key| commit.put(key, number.to_string()));
        Ok(client.commit(commit.put("other", "not in the slot")).await?.position)
    };
    let faults = async {
        for _ in 0..STEPS_BEHIND {
            reader.step(&cluster).await?;
        }
        for number in 0..FAILOVERS {
            fail_over(&mut cluster, if number % 5 == 3 { Failure::Freeze } else { Failure::Kill }, &rounds).await?;
            if number % 3 != 0 {
                reader.restart().await?;
            }
            reader.step(&cluster).await?;
            reader.check_wal(&cluster).await?;
        }
        for name in cluster.names() {
            replace(&mut cluster, &client, &name).await?;
            reader.restart().await?;
            reader.step(&cluster).await?;
            reader.check_wal(&cluster).await?;
        }
        rounds.wait_more().await?;
        rounds.end();
        Ok(())
    };
    let (written, ()) = tokio::try_join!(rounds.repeat("the writer", write), Box::pin(faults))?;

    reader.restart().await?;
    let end = client.put("other", "the end").await?.position;
    reader.read_to(end).await?;
    let Reader { seen, repeated, confirmed, consumer, .. } = reader;
    println!("{} commits up to {end}; {repeated} were read again", written.len());
    ensure!(seen == written, "the consumer has seen {} commits, or other positions", seen.len());
    ensure!(end.timeline.get() as usize > FAILOVERS && repeated > written.len(), "the test was too easy");

    // Without the slot, all of its WAL goes.
    let behind = end.lsn.saturating_since(confirmed.lsn);
    ensure!(behind > (STEPS_BEHIND as u64) << 20, "the slot is only {behind} bytes behind");
    let request = v1::DropSlotRequest { name: SLOT.to_owned(), consumer: SLOT.to_owned(), ..Default::default() };
    client.drop_slot(request).await?;
    drop(consumer);
    wait_until_wal_begins_near(&cluster, end.lsn).await?;
    cluster.finish().await
}

/// The keys of the slot that one commit writes. Their value is its number.
fn keys(number: u64) -> [String; 2] {
    [format!("log/{number}"), "log/last".to_owned()]
}

/// Replaces a node by an empty one, which gets its data by a seed.
async fn replace(cluster: &mut Cluster, client: &Client, name: &str) -> Result<()> {
    println!("replacing {name}");
    let seeds = |cluster: &Cluster| cluster.log(name).matches(SWAPPED).count();
    let before = seeds(cluster);
    cluster.kill9(name)?;
    cluster.empty(name)?;
    cluster.start_node(name)?;
    let primary =
        cluster.wait_for("a primary", WAIT_MAX, |view| view.writable_primary().filter(|it| it != name)).await?;
    cluster.wait_for("the empty node to answer", WAIT_MAX, |view| view.answer(name).map(drop)).await?;
    cluster.client(&primary, WAIT_MAX).replace_member(name).await?;
    cluster.wait_for("a seed", WAIT_MAX, |_| (seeds(cluster) > before).then_some(())).await?;
    // The new node becomes the primary, so that the consumer reads its WAL.
    if cluster.wait_settled().await? != name {
        client.switchover(Some(name.to_owned())).await?;
    }
    Ok(())
}

struct Reader {
    client: Client,
    consumer: Consumer,
    /// The position of each commit, by its number.
    seen: Vec<Position>,
    /// The number of the commit that must come next.
    next: usize,
    /// How many commits came again after a restart.
    repeated: usize,
    confirmed: Position,
    /// The end of each step that is not confirmed.
    steps: VecDeque<Position>,
}

impl Reader {
    async fn new(client: &Client) -> Result<Self> {
        let request = v1::CreateSlotRequest { name: SLOT.to_owned(), keys: vec![prefix("log/")], ..Default::default() };
        let confirmed = client.create_slot(request).await?.position.context("no position")?.into();
        let (consumer, seen, steps) = (consume(client).await?, Vec::new(), VecDeque::new());
        Ok(Self { client: client.clone(), consumer, seen, next: 0, repeated: 0, confirmed, steps })
    }

    /// Begins at the position of the slot, as a consumer does after a crash.
    async fn restart(&mut self) -> Result<()> {
        self.consumer = consume(&self.client).await?;
        let (begin, confirmed) = (self.consumer.position(), self.confirmed);
        ensure!(begin == confirmed, "the stream begins at {begin}, but {confirmed} was confirmed");
        self.next = self.seen.partition_point(|position| position.lsn <= begin.lsn);
        Ok(())
    }

    /// Writes other keys, reads everything, and confirms an old step.
    async fn step(&mut self, cluster: &Cluster) -> Result<()> {
        cluster.wait_settled().await?;
        fill(cluster, "other", FILL_VALUES).await?;
        let end = self.client.put("other", "a step").await?.position;
        self.read_to(end).await?;
        self.steps.push_back(end);
        let slot = self.client.list_slots().await?.slots.pop().context("the slot is gone")?;
        ensure!(slot.confirmed == Some(self.confirmed.into()), "{} was confirmed: {slot:?}", self.confirmed);
        ensure!(self.steps.len() < STEPS_BEHIND || slot.wal_status() == v1::WalStatus::Extended, "{slot:?}");
        if self.steps.len() > STEPS_BEHIND {
            self.confirmed = self.steps.pop_front().context("a step")?;
            self.consumer.confirm(self.confirmed).await?;
        }
        Ok(())
    }

    async fn read_to(&mut self, end: Position) -> Result<()> {
        let read = async {
            while self.consumer.position().lsn < end.lsn {
                self.consumer.next().await?.commits.into_iter().try_for_each(|commit| self.take(commit))?;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(WAIT_MAX, read).await.with_context(|| format!("the consumer does not reach {end}"))?
    }

    fn take(&mut self, commit: v1::SlotCommit) -> Result<()> {
        let (number, position) = (self.next, Position::from(commit.position.context("no position")?));
        let mut changes: Vec<_> = commit.changes.into_iter().map(|change| (change.key, change.value)).collect();
        changes.sort();
        let expected = keys(number as u64).map(|key| (Bytes::from(key), Some(Bytes::from(number.to_string()))));
        ensure!(changes == expected, "{changes:?} at {position} instead of commit {number}");
        match self.seen.get(number) {
            Some(before) => {
                ensure!(*before == position, "commit {number} was at {before}, and is now at {position}");
                self.repeated += 1;
            }
            None => self.seen.push(position),
        }
        self.next += 1;
        Ok(())
    }

    /// The WAL of every node begins where the slot is, which is before the history.
    async fn check_wal(&self, cluster: &Cluster) -> Result<()> {
        wait_until_history_has_passed(cluster, self.confirmed).await?;
        wait_until_wal_begins_near(cluster, self.confirmed.lsn).await?;
        for name in cluster.names() {
            let oldest = oldest_wal(cluster, &name)?;
            ensure!(oldest <= self.confirmed.lsn, "{name} has WAL from {oldest}, the slot needs {}", self.confirmed);
        }
        Ok(())
    }
}

/// Replaces the stream of an earlier call.
async fn consume(client: &Client) -> Result<Consumer> {
    let request = v1::ConsumeRequest { name: SLOT.to_owned(), consumer: SLOT.to_owned(), ..Default::default() };
    Ok(client.consume(request).await?)
}

fn oldest_wal(cluster: &Cluster, name: &str) -> Result<Lsn> {
    let wal = cluster.data_dir(name).join("wal");
    let (size, files) = (segment_size(&wal)?, segments(&wal)?);
    let numbers = files.iter().filter_map(|path| Some(parse_segment_file_name(path.file_name()?.to_str()?, size)?.1));
    Ok(size.start_of(numbers.min().context("no segment")?))
}

/// Waits until no node has more than two segments before `lsn`.
async fn wait_until_wal_begins_near(cluster: &Cluster, lsn: Lsn) -> Result<()> {
    eventually("old WAL to be removed", async || {
        cluster.names().iter().try_for_each(|name| {
            let oldest = oldest_wal(cluster, name)?;
            ensure!(lsn.saturating_since(oldest) < 2 << 20, "{name} has WAL from {oldest}, long before {lsn}");
            Ok(())
        })
    })
    .await
}

/// Waits until the primary refuses reads at `position` as too old.
pub async fn wait_until_history_has_passed(cluster: &Cluster, position: Position) -> Result<()> {
    let primary = cluster.client(&cluster.wait_settled().await?, WAIT_MAX);
    let options =
        v1::ReadOptions { consistency: v1::Consistency::At.into(), at: Some(position.into()), ..Default::default() };
    until("the history to pass a position", async || {
        let error = primary.read(b"any", options.clone()).await.err().as_ref().and_then(refusal);
        Ok(error.filter(|error| error.reason == Reason::PositionTooOld).map(drop))
    })
    .await
}
