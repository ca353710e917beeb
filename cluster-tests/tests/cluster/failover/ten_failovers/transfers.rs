//! Coordinators move money between an account in each of two clusters, by two-phase commit.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use understudy_client::{Client, Compare, GlobalId, Relation, Step, Txn};

use super::{Rounds, read_number};

const ACCOUNT: &str = "account";
const INITIAL: i64 = 100;
const COORDINATORS: usize = 2;
/// From the first cluster to the second. The large amounts exceed all money, so those transfers are given up.
const AMOUNTS: [i64; 6] = [30, -1_000, -50, 70, 1_000, -49];

pub async fn run(banks: [&Client; 2], rounds: &Rounds) -> Result<()> {
    for bank in banks {
        bank.put(ACCOUNT, INITIAL.to_string()).await?;
    }
    let coordinator = async |number| {
        let round = async |round: u64| {
            let id: GlobalId = format!("transfer {number} {round}").parse()?;
            transfer(banks, &id, AMOUNTS[round as usize % AMOUNTS.len()]).await
        };
        rounds.repeat(&format!("coordinator {number}"), round).await
    };
    let amounts = try_join_all((0..COORDINATORS).map(coordinator)).await?.concat();
    ensure!(amounts.contains(&0) && amounts.iter().any(|amount| *amount != 0), "too few transfers: {amounts:?}");
    let moved: i64 = amounts.iter().sum();
    for (bank, expected) in banks.into_iter().zip([INITIAL - moved, INITIAL + moved]) {
        let (balance, prepared) = (read_number(bank, ACCOUNT).await?, bank.prepared().await?);
        ensure!(balance == expected && balance >= 0, "an account has {balance} instead of {expected}");
        ensure!(prepared.is_empty(), "{prepared:?}");
    }
    Ok(())
}

/// Returns the amount that was moved. All coordinators prepare in the same order, so they do not deadlock.
async fn transfer([first, second]: [&Client; 2], id: &GlobalId, amount: i64) -> Result<i64> {
    let change = |by: i64| {
        Txn::new().when(Compare::number(ACCOUNT, Relation::GreaterOrEqual, -by)).then(Step::increment(ACCOUNT, by))
    };
    if !first.prepare(id, change(-amount)).await?.succeeded {
        return Ok(0);
    }
    if !second.prepare(id, change(amount)).await?.succeeded {
        first.rollback_prepared(id).await?;
        return Ok(0);
    }
    // No other transfer can be between its commits now, because the first account is locked and is committed last.
    let sum = read_number(first, ACCOUNT).await? + read_number(second, ACCOUNT).await?;
    ensure!(sum == 2 * INITIAL, "the accounts have {sum} together");
    second.commit_prepared(id).await?;
    first.commit_prepared(id).await?;
    Ok(amount)
}
