//! How fast a subscriber applies a backlog of commits with one new key each, beside PostgreSQL's logical replication.
//!
//! Both get the same keys and values, and have two standbys on each side. The time ends when a standby of the subscriber has
//! flushed the last commit. PostgreSQL sends binary values over a Unix socket and waits for no flush before that one, and its
//! time begins only when it has applied the first commit.

use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::scenario::caught_up;
use futures::future::try_join_all;
use serde::Serialize;
use understudy_api::v1;
use understudy_client::Commit;

use super::{NAME, NewKeys, Pair, wait_for};
use crate::figures::Figures;
use crate::postgres::{Postgres, Primary, until};
use crate::scratch::{key, value};
use crate::turns::{Comparison, Turns, median_rate};

const COMMITS_PER_BATCH: u64 = 1_000;
const LOADERS: usize = 4;
const TABLE: &str = "CREATE TABLE kv (key bytea PRIMARY KEY, value bytea NOT NULL)";
const CLOCK: &str = "SELECT extract(epoch FROM clock_timestamp())";

#[derive(Debug, Clone, Serialize)]
pub struct Backlog {
    pub commits: u64,
    pub per_second: f64,
    /// The version of PostgreSQL, and the comparison with it.
    pub postgres: Option<(String, Comparison)>,
}

pub(super) async fn measure(pair: &Pair, postgres: Option<&Path>, commits: u64, turns: Turns) -> Result<Backlog> {
    let new_keys = [NewKeys::default(), NewKeys::default()];
    let Some(binary) = postgres else {
        eprintln!("bench: without --postgres there is no comparison with PostgreSQL");
        let [ours] = turns.take(async |_| apply(pair, new_keys[0].take(commits)).await).await?;
        return Ok(Backlog { commits, per_second: median_rate(&ours), postgres: None });
    };
    let postgres = PostgresPair::start(binary, pair.source.cluster.dir())?;
    let measure = async |side: usize| match (side, new_keys[side].take(commits)) {
        (0, numbers) => postgres.apply(numbers),
        (_, numbers) => apply(pair, numbers).await,
    };
    let [theirs, ours] = turns.take(measure).await?;
    let comparison = Comparison::new(&theirs, &ours);
    Ok(Backlog { commits, per_second: comparison.per_second, postgres: Some((postgres.version()?, comparison)) })
}

async fn apply(pair: &Pair, numbers: Range<u64>) -> Result<Figures> {
    let commits = numbers.end - numbers.start;
    eprintln!("bench: a subscriber that is {commits} commits behind");
    let (source, subscriber) = (&pair.source.clients, pair.subscriber.clients.of(0));
    subscriber.pause_subscription(v1::PauseSubscriptionRequest { name: NAME.to_owned() }).await?;
    let before = pair.applied_commits().await?;
    let loader = async |loader| {
        for first in numbers.clone().step_by(COMMITS_PER_BATCH as usize).skip(loader).step_by(LOADERS) {
            let batch = first..numbers.end.min(first + COMMITS_PER_BATCH);
            let batch = batch.map(|number| Commit::new().put(key(number), value(number))).collect();
            source.of(loader).commit_batch(batch).await?.into_iter().try_for_each(|result| result.map(drop))?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..LOADERS).map(loader)).await?;
    let end = source.of(0).put("end", "").await?.position;
    caught_up(&pair.source.cluster, end.lsn).await?;

    let began = Instant::now();
    subscriber.resume_subscription(v1::ResumeSubscriptionRequest { name: NAME.to_owned(), source: None }).await?;
    wait_for(subscriber, Some(end)).await?;
    let took = began.elapsed();
    let applied = pair.applied_commits().await? - before;
    ensure!(applied == commits, "the subscriber has applied {applied} of {commits} commits");
    caught_up(&pair.subscriber.cluster, subscriber.put("end", "").await?.position.lsn).await?;
    Ok(Figures::of_total(commits as usize, took))
}

struct PostgresPair {
    servers: Postgres,
    source: Primary,
    subscriber: Primary,
}

impl PostgresPair {
    fn start(binary: &Path, dir: &Path) -> Result<Self> {
        eprintln!("bench: starting PostgreSQL");
        let mut servers = Postgres::new(binary, dir)?;
        let (source, subscriber) = (servers.start_group("source")?, servers.start_group("subscriber")?);
        servers.sql(source, &[TABLE, "CREATE PUBLICATION bench FOR TABLE kv"])?;
        let options = "binary = true, synchronous_commit = off, copy_data = false, enabled = false";
        let from = servers.connection(source);
        let subscribe = format!("CREATE SUBSCRIPTION bench CONNECTION '{from}' PUBLICATION bench WITH ({options})");
        servers.sql(subscriber, &[TABLE, "CREATE TABLE flushes ()", &subscribe])?;
        Ok(Self { servers, source, subscriber })
    }

    fn version(&self) -> Result<String> {
        let version = self.servers.sql(self.source, &["SHOW server_version"])?;
        Ok(version.split_whitespace().next().context("PostgreSQL has no version")?.to_owned())
    }

    fn apply(&self, numbers: Range<u64>) -> Result<Figures> {
        let Self { servers, source, subscriber } = self;
        let commits = numbers.end - numbers.start;
        eprintln!("bench: a subscriber of PostgreSQL that is {commits} commits behind");
        self.write(numbers.clone())?;
        let has = |number| until(&format!("EXISTS (SELECT FROM kv WHERE key = '{}')", key(number)));
        let (has_first, has_last) = (has(numbers.start), has(numbers.end - 1));
        let flush = "INSERT INTO flushes DEFAULT VALUES";
        let times = ["ALTER SUBSCRIPTION bench ENABLE", &has_first, CLOCK, &has_last, flush, CLOCK];
        let times: Vec<f64> = servers.sql(*subscriber, &times)?.lines().map(str::parse).collect::<Result<_, _>>()?;
        let [began, ended] = times[..] else { anyhow::bail!("PostgreSQL has answered with the times {times:?}") };

        let rows = servers.sql(*subscriber, &["ALTER SUBSCRIPTION bench DISABLE", "SELECT count(*) FROM kv"])?;
        ensure!(rows.trim() == numbers.end.to_string(), "PostgreSQL has {} of {} rows", rows.trim(), numbers.end);
        servers.sql(*source, &[&until("NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)")])?;
        servers.wait_for_standbys(*subscriber)?;
        Ok(Figures::of_total(commits as usize, Duration::try_from_secs_f64(ended - began)?))
    }

    /// Makes one commit for each number, in their order.
    fn write(&self, numbers: Range<u64>) -> Result<()> {
        let (file, mut rows) = (self.servers.dir().join("backlog.csv"), String::new());
        for number in numbers {
            write!(rows, "{number},{},\\x", key(number))?;
            value(number).iter().try_for_each(|byte| write!(rows, "{byte:02x}"))?;
            rows.push('\n');
        }
        std::fs::write(&file, rows).with_context(|| format!("cannot write {}", file.display()))?;
        let statements = [
            "CREATE TEMPORARY TABLE staged (number bigint, key bytea, value bytea)",
            "\\copy staged FROM backlog.csv CSV",
            "SET synchronous_commit = off",
            "DO $$ DECLARE one record; BEGIN FOR one IN SELECT * FROM staged ORDER BY number LOOP
                INSERT INTO kv VALUES (one.key, one.value); COMMIT; END LOOP; END $$",
            "SET synchronous_commit = on",
            "SELECT pg_logical_emit_message(true, 'flush', '')",
        ];
        self.servers.sql(self.source, &statements)?;
        self.servers.wait_for_standbys(self.source)
    }
}
