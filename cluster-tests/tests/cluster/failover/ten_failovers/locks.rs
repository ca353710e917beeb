//! Clients contend for one lock, and keep writing under its guard after they have lost it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use understudy_client::{Client, ClientError, Compare, Lsn, Step, Txn};

use super::{PAUSE, Rounds, connect};

const NAME: &str = "lock";
const CONTENDERS: usize = 3;
/// Some failovers take longer, so that holders and waiting contenders lose their leases.
const TTL: Duration = Duration::from_secs(2);

/// What the lock protects.
struct Resource<'a> {
    client: &'a Client,
    /// The largest token that any contender has got.
    newest: Cell<u64>,
    /// The token of each accepted write.
    writes: RefCell<BTreeMap<Lsn, u64>>,
}

impl Resource<'_> {
    /// Returns whether the guard held.
    async fn write(&self, token: u64, guard: &Compare) -> Result<bool> {
        self.newest.set(self.newest.get().max(token));
        let newest = self.newest.get();
        let done =
            self.client.txn(Txn::new().when(guard.clone()).then(Step::put("resource", token.to_string()))).await?;
        if done.succeeded {
            ensure!(token == newest, "token {token} was valid after token {newest} was given out");
            self.writes.borrow_mut().insert(done.position.lsn, token);
        }
        Ok(done.succeeded)
    }

    async fn write_until_refused(&self, token: u64, guard: &Compare) -> Result<()> {
        while self.write(token, guard).await? {
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the token.
    async fn lock_and_write(&self, round: u64) -> Result<u64> {
        let lock = self.client.lock(NAME, TTL).await?;
        let (token, guard) = (lock.token(), lock.guard());
        let is_valid = self.write(token, &guard).await?;
        ensure!(is_valid || !lock.is_held(), "token {token} is invalid, but its holder does not know");
        if round.is_multiple_of(2) {
            match lock.unlock().await {
                // The lease has ended during a failover, so the retry was refused.
                Ok(()) | Err(ClientError::Unknown { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            ensure!(!self.write(token, &guard).await?, "token {token} is valid after the unlock");
        } else {
            drop(lock);
            self.write_until_refused(token, &guard).await?;
        }
        Ok(token)
    }
}

pub async fn run(client: &Client, endpoints: &[String], rounds: &Rounds) -> Result<()> {
    let resource = Resource { client, newest: Cell::new(0), writes: RefCell::default() };
    let contend = async |contender| {
        let round = async |round| {
            if (contender, round) != (0, 1) {
                return resource.lock_and_write(round).await;
            }
            let (token, guard) = lock_and_die(endpoints.to_vec()).await?;
            resource.write_until_refused(token, &guard).await.map(|()| token)
        };
        rounds.repeat(&format!("contender {contender}"), round).await
    };
    let tokens = try_join_all((0..CONTENDERS).map(contend)).await?.concat();
    ensure!(tokens.iter().collect::<BTreeSet<_>>().len() == tokens.len(), "a token was given out twice");
    let writes = resource.writes.into_inner();
    ensure!(!writes.is_empty() && writes.values().is_sorted(), "the holders did not write in turn: {writes:?}");
    Ok(())
}

/// Takes the lock in a runtime that then ends, so that only expiry releases it. Returns the token and the guard.
async fn lock_and_die(endpoints: Vec<String>) -> Result<(u64, Compare)> {
    let holder = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let lock = runtime.block_on(async { anyhow::Ok(connect(&endpoints).await?.lock(NAME, TTL).await?) })?;
        drop(runtime);
        Ok((lock.token(), lock.guard()))
    };
    tokio::task::spawn_blocking(holder).await?
}
