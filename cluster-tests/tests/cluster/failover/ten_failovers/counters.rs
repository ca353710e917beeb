//! Several clients count together, by increments and by transactions that read and write.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use understudy_client::Client;

use super::{Rounds, number, read_number};

const CLIENTS: usize = 2;

pub async fn run(client: &Client, rounds: &Rounds) -> Result<()> {
    let increment = async |key| Ok(client.increment(key, 1).await?);
    let transact = async |key: &'static str| {
        let counted = client.transact(async |tx| {
            let next = number(tx.get(key).await?)? + 1;
            tx.put(key, next.to_string());
            Ok(next)
        });
        counted.await
    };
    let by_increment = count(client, rounds, "counter/increment", increment);
    tokio::try_join!(by_increment, count(client, rounds, "counter/transact", transact)).map(drop)
}

/// Each number must be handed out exactly once.
async fn count(
    client: &Client,
    rounds: &Rounds,
    key: &'static str,
    next: impl AsyncFn(&'static str) -> Result<i64>,
) -> Result<()> {
    let worker = async |worker| rounds.repeat(&format!("{key} {worker}"), async |_| next(key).await).await;
    let mut numbers = try_join_all((0..CLIENTS).map(worker)).await?.concat();
    numbers.sort_unstable();
    let wrong = numbers.iter().zip(1..).find(|(found, expected)| *found != expected);
    ensure!(wrong.is_none(), "{key} has skipped or repeated a number; found and expected: {wrong:?}");
    let stored = read_number(client, key).await?;
    ensure!(stored == numbers.len() as i64, "{key} is {stored} after {} calls", numbers.len());
    Ok(())
}
