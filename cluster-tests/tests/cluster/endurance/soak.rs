//! Runs the soak for two minutes. To repeat a failed run, set `UNDERSTUDY_SOAK_SEED`.

use anyhow::{Result, ensure};
use clap::Parser;
use cluster_tests::soak::{self, Options};

/// With this seed, the first cluster has three nodes and the second five, both with default settings.
const SEED: u64 = 4;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn the_cluster_recovers_from_random_faults() -> Result<()> {
    let seed = std::env::var("UNDERSTUDY_SOAK_SEED").unwrap_or_else(|_| SEED.to_string());
    let options = Options::try_parse_from(["soak", "--minutes", "2", "--seed", &seed])?;
    let report = soak::run(&options).await?;
    ensure!(report.violations.is_empty(), "{} violations", report.violations.len());
    Ok(())
}
