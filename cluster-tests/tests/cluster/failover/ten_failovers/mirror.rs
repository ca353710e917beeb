//! A copy of all keys that is built from one watch.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use understudy_client::{
    Client, Commit, DurabilityLevel, Keys, Position, ReadOptions, Scan, Watch, WatchEvent, WatchStream,
};

use super::Rounds;

/// The last key that the test writes.
const END: &str = "end";

pub struct Mirror {
    watch: WatchStream,
    /// The value and the version of each key.
    copy: BTreeMap<Bytes, (Bytes, Position)>,
    position: Position,
}

impl Mirror {
    /// The cluster must be empty.
    pub async fn start(client: &Client) -> Result<Self> {
        let watch = client.watch(Watch::new(Keys::prefix("")).previous()).await?;
        Ok(Self { position: watch.position(), watch, copy: BTreeMap::new() })
    }

    /// Follows the cluster until `writers` have ended, and then compares the copy with it.
    pub async fn follow<T>(mut self, client: &Client, writers: impl Future<Output = Result<T>>) -> Result<()> {
        let write = async {
            writers.await?;
            anyhow::Ok(client.put(END, "").await?.position)
        };
        let follow = async {
            while !self.copy.contains_key(END.as_bytes()) {
                let event = self.watch.next().await.context("the watch has ended")??;
                self.apply(event)?;
            }
            Ok(())
        };
        let (end, ()) = tokio::try_join!(write, follow)?;
        let (mut scan, mut stored) = (client.scan(Scan::all().read(ReadOptions::at(end))).await?, BTreeMap::new());
        while let Some(entry) = scan.next().await.transpose()? {
            stored.insert(entry.key, (entry.value, entry.version));
        }
        let differs = |key: &&Bytes| stored.get(*key) != self.copy.get(*key);
        let different: Vec<_> = stored.keys().chain(self.copy.keys()).filter(differs).collect();
        ensure!(different.is_empty(), "the copy differs from the cluster in {different:?}");
        println!("the copy has all {} keys at {end}", stored.len());
        Ok(())
    }

    /// The previous items reveal a hole even if a later change hides it in the copy.
    fn apply(&mut self, WatchEvent { position, changes, .. }: WatchEvent) -> Result<()> {
        ensure!(position.lsn > self.position.lsn, "the watch went from {} to {position}", self.position);
        self.position = position;
        for change in changes {
            let replaced = match change.value {
                Some(value) => self.copy.insert(change.key.clone(), (value, position)),
                None => self.copy.remove(&change.key),
            };
            let previous = change.previous.map(|item| (item.value, item.version));
            ensure!(
                replaced == previous,
                "{:?} at {position}: the copy had {replaced:?}, not {previous:?}",
                change.key
            );
        }
        Ok(())
    }
}

/// Adds commits that a failover may lose, which the watch must then never show, and deletes of ranges.
pub async fn write_and_delete(client: &Client, rounds: &Rounds) -> Result<()> {
    let unsafe_put = async |round| {
        let commit = Commit::new().put(format!("local/{round}"), "").level(DurabilityLevel::Local);
        Ok(client.commit(commit).await.map(drop)?)
    };
    let put_or_delete = async |round: u64| match round % 4 {
        0 => Ok(client.delete_prefix("range/").await.map(drop)?),
        _ => Ok(client.put(format!("range/{round}"), round.to_string()).await.map(drop)?),
    };
    tokio::try_join!(rounds.repeat("level local", unsafe_put), rounds.repeat("range deletes", put_or_delete)).map(drop)
}
