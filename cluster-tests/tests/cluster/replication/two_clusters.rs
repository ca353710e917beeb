//! Two clusters subscribe to each other. Both take random writes while their primaries are killed, and while they are apart
//! for longer than their history lasts.

use std::cell::Cell;
use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::network::{Fault, Network};
use cluster_tests::wait::{eventually, until};
use futures::future::try_join_all;
use understudy_api::v1;
use understudy_client::{Client, Commit, Keys, Position, Scan, Watch, WatchStream};
use understudy_testkit::random::Random;

use crate::api::slot_consumer::wait_until_history_has_passed;
use crate::failover::ten_failovers::{Failure, Rounds, connect, fail_over};
use crate::steps::prefix;

const NODES: [[&str; 3]; 2] = [["a1", "a2", "a3"], ["b1", "b2", "b3"]];
const RANDOM_WRITERS: u64 = 4;
/// Random writes choose among so many keys. The window moves on, so that no later write hides a difference.
const WINDOW_KEYS: u64 = 16;
const COMMITS_PER_MOVE: u64 = 4;
/// The clusters are quiet if neither writes WAL while each gets so many messages from the other one.
const QUIET_MESSAGES: usize = 3;

/// The applications of one cluster.
struct Side {
    name: &'static str,
    client: Client,
    /// The acknowledged commits.
    commits: Cell<u64>,
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn clusters_that_subscribe_to_each_other_converge_and_fall_quiet() -> Result<()> {
    let network = Network::for_test(NODES.as_flattened())?;
    let options = NODES.map(|names| {
        let (names, arguments) = (names.map(str::to_owned).to_vec(), vec!["--history-retention=1s".to_owned()]);
        Options { names, arguments, ..Options::default().network(&network) }
    });
    let mut clusters: [Cluster; 2] = tokio::try_join!(Cluster::start(&options[0]), Cluster::start(&options[1]))?.into();
    let sides = [Side::new("a", &clusters[0], &clusters[1]).await?, Side::new("b", &clusters[1], &clusters[0]).await?];
    let [a, b] = &sides;
    catch_up(&sides).await?;

    let (rounds, moves) = (Rounds::default(), Cell::new(0));
    let (watch_of_a, watch_of_b) = (b.watch(a).await?, a.watch(b).await?);
    let (.., ordered_by_a, ordered_by_b, ()) = tokio::try_join!(
        Box::pin(a.write_randomly(&rounds, &moves)),
        Box::pin(b.write_randomly(&rounds, &moves)),
        Box::pin(a.write_in_order(&rounds, watch_of_a)),
        Box::pin(b.write_in_order(&rounds, watch_of_b)),
        Box::pin(faults(&mut clusters, &sides, &rounds)),
    )?;

    catch_up(&sides).await?;
    let (of_a, of_b) = (a.content().await?, b.content().await?);
    let different: Vec<_> = of_a.keys().chain(of_b.keys()).filter(|key| of_a.get(*key) != of_b.get(*key)).collect();
    ensure!(different.is_empty(), "the clusters differ in {different:?}");
    let planned = ["deleted", "overwritten", "revived"].map(|key| of_a.get(format!("planned/{key}").as_bytes()));
    let later = Bytes::from("later");
    ensure!(planned == [None, Some(&later), Some(&later)], "the later write has not won: {planned:?}");
    for side in &sides {
        let survives =
            |(key, value): (&Bytes, &Bytes)| key.starts_with(b"shared/") && value[0] == side.name.as_bytes()[0];
        ensure!(of_a.iter().any(survives), "no random write of {} is left", side.name);
    }

    wait_until_quiet(&clusters, &sides).await?;
    for (side, source, ordered) in [(a, b, ordered_by_b), (b, a, ordered_by_a)] {
        let v1::Subscription { applied_commits, conflicts, .. } = side.subscription().await?;
        let commits = source.commits.get();
        println!("{} has applied {applied_commits} of {commits} commits, with {conflicts} conflicts", side.name);
        // A commit that only deletes missing keys is not sent. Anything beyond the source's own commits is an echo.
        ensure!(ordered < applied_commits && applied_commits <= commits, "{ordered} commits were in order");
        let listed = side.client.list_conflicts(v1::ListConflictsRequest::default()).await?;
        ensure!(listed.total == conflicts && conflicts > planned.len() as u64, "{} conflicts are listed", listed.total);
    }
    let [first, second] = clusters;
    tokio::try_join!(first.finish(), second.finish()).map(drop)
}

/// Kills each primary before, during and just after a partition.
async fn faults(clusters: &mut [Cluster; 2], sides: &[Side; 2], rounds: &Rounds) -> Result<()> {
    let [a, b] = sides;
    let planned = |value| Commit::new().put("planned/overwritten", value).put("planned/revived", value);
    a.commit(planned("first").put("planned/deleted", "first")).await?;
    kill_primaries(clusters, rounds).await?;
    catch_up(sides).await?;

    let partition = NODES[0].iter().fold(Fault::none(), |fault, node| fault.and(Fault::isolated(node, &NODES[1])));
    clusters[0].set_fault(&partition, true)?;
    let earlier = Commit::new().put("planned/overwritten", "earlier").delete("planned/revived");
    a.commit(earlier).await?;
    let at_b = b.commit(planned("later").put("planned/deleted", "earlier")).await?;
    let at_a = a.commit(Commit::new().delete("planned/deleted")).await?;
    kill_primaries(clusters, rounds).await?;
    for ((cluster, side), position) in clusters.iter().zip(sides).zip([at_a, at_b]) {
        wait_until_history_has_passed(cluster, position).await?;
        eventually("the subscription to report the partition", async || {
            let subscription = side.subscription().await?;
            ensure!(subscription.state() == v1::SubscriptionState::Waiting, "{subscription:?}");
            Ok(())
        })
        .await?;
    }
    let crossed = a.client.get("planned/revived").await?.found.is_some();
    ensure!(!crossed && b.client.get("planned/deleted").await?.found.is_some(), "writes have crossed the partition");
    clusters[0].set_fault(&partition, false)?;

    kill_primaries(clusters, rounds).await?;
    catch_up(sides).await?;
    rounds.wait_more().await?;
    rounds.end();
    Ok(())
}

async fn kill_primaries(clusters: &mut [Cluster; 2], rounds: &Rounds) -> Result<()> {
    for cluster in clusters {
        fail_over(cluster, Failure::Kill, rounds).await?;
    }
    Ok(())
}

async fn catch_up(sides: &[Side; 2]) -> Result<()> {
    for side in sides {
        let waited = side.client.wait_for_subscription(v1::WaitForSubscriptionRequest::default(), WAIT_MAX).await;
        waited.with_context(|| format!("{} does not catch up", side.name))?;
    }
    Ok(())
}

/// Confirmations and horizons follow the last commit, but must not cause further ones.
async fn wait_until_quiet(clusters: &[Cluster; 2], sides: &[Side; 2]) -> Result<()> {
    let ends = async || {
        let mut ends = Vec::new();
        for cluster in clusters {
            ends.push(cluster.client(&cluster.wait_settled().await?, WAIT_MAX).replication().await?.end_lsn);
        }
        anyhow::Ok(ends)
    };
    let (mut since, mut messages) = (Vec::new(), [Vec::new(), Vec::new()]);
    until("both clusters to write no more WAL", async || {
        for (side, times) in sides.iter().zip(&mut messages) {
            times.extend(side.subscription().await?.last_message_received);
            times.dedup();
        }
        let now = ends().await?;
        if now != since {
            (since, messages) = (now, Default::default());
        }
        Ok(messages.iter().all(|times| times.len() > QUIET_MESSAGES).then_some(()))
    })
    .await
}

impl Side {
    async fn new(name: &'static str, cluster: &Cluster, source: &Cluster) -> Result<Self> {
        let client = connect(&cluster.endpoints()).await?;
        let source = Some(v1::SubscriptionSource { endpoints: source.endpoints(), ..Default::default() });
        let keys = ["ordered/", "planned/", "shared/"].map(prefix).to_vec();
        let request = v1::CreateSubscriptionRequest { name: "other".to_owned(), source, keys, ..Default::default() };
        client.create_subscription(request).await?;
        Ok(Self { name, client, commits: Cell::new(0) })
    }

    async fn commit(&self, commit: Commit) -> Result<Position> {
        let position = self.client.commit(commit).await?.position;
        self.commits.update(|commits| commits + 1);
        Ok(position)
    }

    async fn subscription(&self) -> Result<v1::Subscription> {
        self.client.list_subscriptions().await?.subscriptions.pop().context("the subscription is gone")
    }

    async fn content(&self) -> Result<BTreeMap<Bytes, Bytes>> {
        let (mut scan, mut content) = (self.client.scan(Scan::all()).await?, BTreeMap::new());
        while let Some(entry) = scan.next().await.transpose()? {
            content.insert(entry.key, entry.value);
        }
        Ok(content)
    }

    /// Both sides count their commits in `moves`, so that they write the same keys.
    async fn write_randomly(&self, rounds: &Rounds, moves: &Cell<u64>) -> Result<()> {
        let window = Vec::from_iter(0..WINDOW_KEYS);
        let writer = async |writer: u64| {
            let mut random = Random::new(u64::from(self.name.as_bytes()[0]) * RANDOM_WRITERS + writer);
            let write = async |round| {
                let first = moves.replace(moves.get() + 1) / COMMITS_PER_MOVE;
                let commit = (0..random.pick(&[1, 1, 2, 5])).fold(Commit::new(), |commit, _| {
                    let key = format!("shared/{}", first + random.pick(&window));
                    let value = format!("{} {writer} {round}", self.name);
                    if random.pick(&[true, true, false]) { commit.put(key, value) } else { commit.delete(key) }
                });
                self.commit(commit).await
            };
            rounds.repeat(&format!("random writer {writer} of {}", self.name), write).await
        };
        try_join_all((0..RANDOM_WRITERS).map(writer)).await.map(drop)
    }

    /// Watches the keys that only `writer` writes.
    async fn watch(&self, writer: &Side) -> Result<WatchStream> {
        Ok(self.client.watch(Watch::new(Keys::prefix(format!("ordered/{}/", writer.name)))).await?)
    }

    /// The changes of a commit to the keys that only this side writes. The commit without a number is the last one.
    fn ordered(&self, number: Option<u64>) -> BTreeMap<Bytes, Option<Bytes>> {
        let key = |name: String| Bytes::from(format!("ordered/{}/{name}", self.name));
        let Some(number) = number else { return [(key("end".to_owned()), Some(Bytes::new()))].into() };
        let puts = ["last".to_owned(), number.to_string()].map(|name| (key(name), Some(number.to_string().into())));
        puts.into_iter().chain(number.checked_sub(1).map(|before| (key(before.to_string()), None))).collect()
    }

    /// Checks that `watch`, on the other side, gets each commit whole, in order and once. Returns their number.
    async fn write_in_order(&self, rounds: &Rounds, mut watch: WatchStream) -> Result<u64> {
        let commit = async |number| {
            let add = |commit: Commit, (key, value): (Bytes, Option<Bytes>)| match value {
                Some(value) => commit.put(key, value),
                None => commit.delete(key),
            };
            self.commit(self.ordered(number).into_iter().fold(Commit::new(), add)).await
        };
        let write = async {
            let worker = format!("ordered writes of {}", self.name);
            let written = rounds.repeat(&worker, async |number| commit(Some(number)).await).await?;
            commit(None).await.map(|_| written.len() as u64)
        };
        let follow = async {
            let mut seen = 0;
            loop {
                let event = tokio::time::timeout(2 * WAIT_MAX, watch.next()).await.context("no commit arrives")?;
                let changes = event.context("the watch has ended")??.changes;
                let changes: BTreeMap<_, _> = changes.into_iter().map(|change| (change.key, change.value)).collect();
                if changes == self.ordered(None) {
                    return Ok(seen);
                }
                ensure!(changes == self.ordered(Some(seen)), "{changes:?} instead of commit {seen} of {}", self.name);
                seen += 1;
            }
        };
        let (written, seen) = tokio::try_join!(write, follow)?;
        ensure!(seen == written, "the watcher has seen {seen} of {written} commits of {}", self.name);
        Ok(seen)
    }
}
