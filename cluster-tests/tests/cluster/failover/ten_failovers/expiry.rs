//! Keys with a ttl or a lease come due all the time, so also during each failover. A watch sees when they go.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use cluster_tests::wait::until;
use understudy_client::{Client, ClientError, Keys, Reason, Step, Txn, Watch};

use super::Rounds;

const PREFIX: &str = "expiring/";
/// A failover takes longer than some of these, and less time than others.
const TTLS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4)];
/// A lease of this length has a stored deadline, which no promotion renews.
const LONG_TTL: Duration = Duration::from_secs(3600);

pub async fn run(client: &Client, rounds: &Rounds) -> Result<()> {
    let mut watch = client.watch(Watch::new(Keys::prefix(PREFIX))).await?;
    let (granted, long_lease) = (Instant::now(), client.grant_lease(LONG_TTL).await?);
    // The keys that have not expired yet, each with the earliest time at which it may.
    let pending = RefCell::new(BTreeMap::<Bytes, Instant>::new());
    let announce = |kind: &str, round: u64| {
        let (key, ttl) = (Bytes::from(format!("{PREFIX}{kind}/{round}")), TTLS[round as usize % TTLS.len()]);
        let due = Instant::now() + ttl;
        pending.borrow_mut().insert(key.clone(), due);
        (key, ttl, due)
    };
    let with_ttl = async |round| {
        let (key, ttl, _) = announce("ttl", round);
        Ok(client.put_with_ttl(key, "", ttl).await.map(drop)?)
    };
    let with_lease = async |round| {
        let (key, ttl, mut due) = announce("lease", round);
        let lease = client.grant_lease(ttl).await?;
        let attached = async {
            let sent = Instant::now();
            due = sent + client.keep_alive(lease).await?;
            pending.borrow_mut().insert(key.clone(), due);
            client.txn(Txn::new().then(Step::put(key.clone(), "").lease(lease))).await
        };
        match attached.await {
            Err(error) if error.reason() == Some(Reason::UnknownLease) => {
                ensure!(Instant::now() >= due, "lease {lease} has ended early");
                pending.borrow_mut().remove(&key);
                Ok(())
            }
            // A retry was refused, so the lease has ended. The key exists only if an earlier attempt has written it.
            Err(ClientError::Unknown { .. }) if Instant::now() >= due => {
                pending.borrow_mut().remove(&key);
                Ok(())
            }
            outcome => Ok(outcome.map(drop)?),
        }
    };
    let write = async {
        tokio::try_join!(rounds.repeat("ttl", with_ttl), rounds.repeat("leases", with_lease))?;
        until("all keys to expire", async || Ok(pending.borrow().is_empty().then_some(()))).await
    };
    let observe = async {
        while let Some(event) = watch.next().await {
            for change in event?.changes.into_iter().filter(|change| change.value.is_none()) {
                let Some(due) = pending.borrow_mut().remove(&change.key) else { continue };
                let early = due.saturating_duration_since(Instant::now());
                ensure!(early.is_zero(), "{:?} has expired {early:?} early", change.key);
            }
        }
        anyhow::bail!("the watch has ended")
    };
    tokio::select! {
        outcome = write => outcome?,
        outcome = observe => return outcome,
    }

    let remaining = client.show_lease(long_lease).await?.0.remaining;
    let counted = LONG_TTL.saturating_sub(remaining);
    ensure!(counted <= granted.elapsed(), "the cluster has counted {counted:?} in {:?}", granted.elapsed());
    println!("the cluster has counted {counted:?} of {:?}", granted.elapsed());
    let only_one = async || Ok(client.leases().await?.iter().all(|lease| lease.id == long_lease).then_some(()));
    until("all short leases to expire", only_one).await
}
