//! The application in the test of the chart: commits through the Rust client until it is killed, and prints each outcome as JSON.

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use serde_json::json;
use understudy_client::{Client, Options, Security, Step, Txn};

const PAUSE: Duration = Duration::from_millis(50);

#[derive(Parser)]
struct Arguments {
    #[arg(long)]
    endpoint: String,
    #[arg(long)]
    ca: PathBuf,
    #[arg(long)]
    user: String,
    #[arg(long)]
    password_file: PathBuf,
    /// Commit N sets the key PREFIX/N to N. It also increments PREFIX/count, which reveals a commit that took effect twice.
    #[arg(long)]
    prefix: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let Arguments { endpoint, ca, user, password_file, prefix } = Arguments::parse();
    let security = Security::new().ca(ca).password(user, std::fs::read_to_string(password_file)?);
    let client = Client::connect_with([endpoint.as_str()], Options::default(), security).await?;

    let began = Instant::now();
    let mut number = 0_u64;
    loop {
        let txn = Txn::new()
            .then(Step::put(format!("{prefix}/{number}"), number.to_string()))
            .then(Step::increment(format!("{prefix}/count"), 1));
        let error = client.txn(txn).await.err().map(|error| error.to_string());

        let outcome = json!({"number": number, "seconds": began.elapsed().as_secs_f64(), "error": error});
        writeln!(std::io::stdout(), "{outcome}")?;
        number += 1;
        tokio::time::sleep(PAUSE).await;
    }
}
