//! Waits for conditions that the status of a cluster does not show. For the others, see [`Cluster::wait_for`](crate::cluster::Cluster::wait_for).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::{Instant, sleep};

use crate::cluster::WAIT_MAX;

/// A check may start a process.
const POLL: Duration = Duration::from_millis(100);

/// Waits until `check` returns a value. An error ends the wait.
pub async fn until<T>(what: &str, mut check: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        if let Some(found) = check().await? {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "timed out after {} s waiting for {what}", WAIT_MAX.as_secs());
        sleep(POLL).await;
    }
}

/// Waits until `attempt` succeeds. After the time limit, the error includes that of the last attempt.
pub async fn eventually(what: &str, mut attempt: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    let mut last = String::new();
    let waited = until(what, async || Ok(attempt().await.map_err(|error| last = format!("{error:#}")).ok())).await;
    waited.context(last)
}
