//! Watches, a lease and a lock while the primary is killed.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

use super::*;

/// Before the kill, and after it.
const PUTS: usize = 20;
const KEYS: [&str; 2] = ["a", "b"];

/// Watches [`KEYS`] on one stream, asks for progress all the time, and resumes as the Go client does.
struct Follower {
    /// For each key, the revisions of its events.
    seen: watch::Sender<[Vec<i64>; 2]>,
    /// For each key, the revision up to which the server has said that everything is sent.
    done: [i64; 2],
}

impl Follower {
    /// Returns `Ok` when progress has passed the revision in `last`, and the status if the stream breaks.
    async fn follow(&mut self, node: &Node, last: &OnceLock<i64>) -> Result<Result<(), Status>> {
        let mut watches = node.watches().await?;
        for (index, key) in KEYS.into_iter().enumerate() {
            let start_revision = self.done[index] + 1;
            watches.send(RequestUnion::CreateRequest(pb::WatchCreateRequest { start_revision, ..keys(key, "") }))?;
        }
        let mut pace = tokio::time::interval(std::time::Duration::from_millis(25));
        while last.get().is_none_or(|last| self.done.iter().any(|done| done < last)) {
            let answer = tokio::select! {
                answer = watches.answers.message() => answer,
                _ = pace.tick() => {
                    // A broken stream shows in its answers.
                    drop(watches.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})));
                    continue;
                }
            };
            match answer {
                Ok(answer) => self.note(answer.context("the stream has ended")?)?,
                Err(status) => return Ok(Err(status)),
            }
        }
        Ok(Ok(()))
    }

    fn note(&mut self, answer: pb::WatchResponse) -> Result<()> {
        ensure!(!answer.canceled, "{answer:?}");
        let Ok(index) = usize::try_from(answer.watch_id) else {
            let progress = revision(answer.header);
            ensure!(self.done.iter().all(|done| *done <= progress), "progress {progress} after {:?}", self.done);
            self.done = [progress; 2];
            return Ok(());
        };
        for event in answer.events {
            let revision = event.kv.unwrap_or_default().mod_revision;
            ensure!(revision > self.done[index], "event {revision} after {}", self.done[index]);
            self.done[index] = revision;
            self.seen.send_modify(|seen| seen[index].push(revision));
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_miss_nothing_and_a_lock_passes_on_over_a_failover() -> Result<()> {
    let mut cluster = etcd::cluster().await?;
    let primary = cluster.wait_settled().await?;
    let (doomed, mut standbys) = (Node::connect(cluster.etcd_url(&primary)).await?, Vec::new());
    for name in cluster.names().iter().filter(|name| **name != primary) {
        standbys.push(Node::connect(cluster.etcd_url(name)).await?);
    }
    locks::contend(&doomed, "lock/1").await?.await??;
    let waiting = locks::contend(&standbys[1], "lock/2").await?;

    let (begin, last) = (doomed.put("begin", "", 0).await?, OnceLock::new());
    let ([moved, stayed], is_killed) = (<[watch::Sender<[Vec<i64>; 2]>; 2]>::default(), AtomicBool::new(false));
    let follow = async |nodes: &[&Node], seen: &watch::Sender<_>| {
        let mut follower = Follower { seen: seen.clone(), done: [begin; 2] };
        let (survivor, killed) = nodes.split_last().context("a node")?;
        for node in killed {
            ensure!(follower.follow(node, &last).await?.is_err());
        }
        // A node ends its streams if the failover takes very long.
        while let Err(status) = follower.follow(survivor, &last).await? {
            ensure!(status.code() == Code::Unavailable, "{status}");
        }
        Ok(())
    };
    let write = async {
        let (mut written, mut after_kill) = ([Vec::new(), Vec::new()], 0);
        while after_kill < PUTS {
            for (key, written) in KEYS.into_iter().zip(&mut written) {
                after_kill += usize::from(is_killed.load(Ordering::Relaxed));
                written.push(standbys[0].put(key, "", 0).await?);
            }
        }
        anyhow::Ok(written)
    };
    let kill = async {
        moved.subscribe().wait_for(|seen| seen[0].len() + seen[1].len() >= PUTS).await?;
        is_killed.store(true, Ordering::Relaxed);
        cluster.kill9(&primary)
    };
    let drive = async {
        let (written, ()) = tokio::try_join!(write, kill)?;
        let end = standbys[0].put("end", "", 0).await?;
        last.get_or_init(|| end);
        anyhow::Ok(written)
    };
    let (moving, staying) = ([&doomed, &standbys[0]], [&standbys[1]]);
    let all = async { tokio::try_join!(drive, follow(&moving, &moved), follow(&staying, &stayed)) };
    let (written, (), ()) = timeout(WAIT_MAX, all).await??;
    let [moved, stayed] = [moved, stayed].map(|seen| seen.send_replace(Default::default()));
    ensure!(moved == written && stayed == written, "{moved:?} and {stayed:?} instead of {written:?}");

    ensure!(leases::keep_alive(&standbys[1], vec![1, 2]).await? == [600, 600]);
    let revoked = standbys[0].revoke(1).await?;
    ensure!(revision(timeout(WAIT_MAX, waiting).await???.header) >= revoked);
    cluster.exclude(&primary);
    cluster.finish().await
}
