//! Undoes random ranges of commits on both sites, while money moves and locks are held.
//!
//! Each site has its own accounts, which the other one copies: concurrent transfers on two sites would not keep a sum even
//! without an undo. Both sites write the notes. No range begins before the event, so the keys of the model stay.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use cluster_tests::wait::eventually;
use serde_json::Value;
use understudy_client::{Client, Commit, Keys, Position, Scan, Step, Txn};
use understudy_testkit::random::Random;

use super::site::Site;

const KEYS: &str = "shared/undo/";
const ACCOUNTS: usize = 40;
const BALANCE: i64 = 100;
const ROUNDS: usize = 4;
const TRANSFERS: usize = 8;
const LOCK_TTL: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(30);

struct Bank<'a> {
    site: &'a Site<'a>,
    client: Client,
    random: Random,
    commits: Vec<Position>,
}

pub async fn undo_random_ranges(sites: [&Site<'_>; 2], random: &mut Random) -> Result<()> {
    // An undo leaves the keys of a subscription alone that still recovers from the previous event.
    for site in sites {
        site.run("subscription wait").await?;
    }

    let mut one = Bank::open(sites[0], random).await?;
    let mut other = Bank::open(sites[1], random).await?;
    for is_whole in [true, false] {
        let restored = tokio::try_join!(one.play(is_whole), other.play(is_whole))?;
        ensure!(restored.0 > 0 && restored.1 > 0, "the undos have restored {restored:?} keys");

        eventually("the sites to converge", async || {
            let (here, there) = tokio::try_join!(one.numbers(KEYS), other.numbers(KEYS))?;
            ensure!(here == there, "{here:?} differs from {there:?}");
            Ok(())
        })
        .await?;
    }

    // Without its lease, the restored copy of a lock would block the other site permanently.
    let name = format!("{KEYS}copied-lock");
    let _lock = one.client.lock(name.clone(), LOCK_TTL).await?;
    other.site.run("subscription wait").await?;
    let deleted = other.client.delete_range(Keys::prefix(name)).await?.position;
    let printed = other.site.run(&format!("-o json undo {deleted} --apply")).await?;
    ensure!(printed.contains("lock_key"), "{printed}");

    for site in sites {
        site.run("subscription wait").await?;
    }
    sites[0].run(&format!("delete --prefix {KEYS}")).await.map(drop)
}

impl<'a> Bank<'a> {
    async fn open(site: &'a Site<'a>, random: &mut Random) -> Result<Self> {
        let random = Random::new(random.below(usize::MAX) as u64);
        let bank = Self { site, client: site.client("app").await?, random, commits: Vec::new() };
        let keys = (0..ACCOUNTS).map(|number| format!("{}{number}", bank.accounts()));
        bank.client.commit(keys.fold(Commit::new(), |commit, key| commit.put(key, BALANCE.to_string()))).await?;
        Ok(bank)
    }

    fn accounts(&self) -> String {
        format!("{KEYS}{}/", self.site.name)
    }

    /// Returns the number of restored keys.
    async fn play(&mut self, is_whole: bool) -> Result<u64> {
        let mut restored = 0;
        for round in 0..ROUNDS {
            for _ in 0..TRANSFERS {
                self.transfer().await?;
            }
            let name = format!("{KEYS}lock-{}", self.site.name);
            let lock = self.client.lock(name.clone(), LOCK_TTL).await?;
            self.transfer().await?;

            // Every other range reaches the present, and so contains the lock.
            let first = self.random.below(self.commits.len() - 1);
            let mut line = format!("-o json undo --apply --since {}", self.commits[first]);
            line.extend((round % 2 == 1).then(|| format!(" --until {}", self.random.pick(&self.commits[first..]))));
            line.push_str(if is_whole { " --whole-commits" } else { " --split-commits" });

            // Nothing can stand in the way of the first undo.
            let printed = if round == 0 { self.site.run(&line).await? } else { self.under_transfers(&line).await? };
            let totals: Value = serde_json::from_str(printed.lines().last().unwrap_or_default())?;
            restored += totals["restored"].as_u64().unwrap_or(0);

            ensure!(self.client.try_lock(name, LOCK_TTL).await?.is_none(), "a lock has two holders after {line}");
            lock.unlock().await?;
            let sum: i64 = self.numbers(&self.accounts()).await?.iter().map(|(_, balance)| balance).sum();
            ensure!(!is_whole || sum == BALANCE * ACCOUNTS as i64, "the sum is {sum} after {line}:\n{printed}");
        }
        Ok(restored)
    }

    async fn under_transfers(&mut self, line: &str) -> Result<String> {
        let site = self.site;
        let is_over = Cell::new(false);
        let undo = async { site.run(line).await.inspect(|_| is_over.set(true)) };
        let transfers = async {
            while !is_over.get() {
                self.transfer().await?;
                tokio::time::sleep(PAUSE).await;
            }
            Ok(())
        };
        Ok(tokio::try_join!(undo, transfers)?.0)
    }

    async fn transfer(&mut self) -> Result<()> {
        let amount = self.random.pick(&[1_i64, 7, 30]);
        self.client.put(format!("{KEYS}notes/{}", self.random.below(ACCOUNTS)), amount.to_string()).await?;

        let [from, to] = [(); 2].map(|()| format!("{}{}", self.accounts(), self.random.below(ACCOUNTS)));
        let txn = Txn::new().then(Step::increment(from, -amount)).then(Step::increment(to, amount));
        self.commits.push(self.client.txn(txn).await?.position);
        Ok(())
    }

    async fn numbers(&self, prefix: &str) -> Result<Vec<(String, i64)>> {
        let mut scan = self.client.scan(Scan::prefix(prefix.to_owned())).await?;
        let mut numbers = Vec::new();
        while let Some(entry) = scan.next().await.transpose()? {
            numbers.push((String::from_utf8(entry.key.into())?, str::from_utf8(&entry.value)?.parse()?));
        }
        Ok(numbers)
    }
}
