//! Runs concurrent clients for a fixed time. Each client has one call in flight.
//!
//! This is a closed loop: a client sends its next call when it has received the response to the last one. Calls that
//! complete during the warm-up or after the end are not counted.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::join_all;

use crate::figures::Figures;

/// The warm-up before each measurement, in which connections and pipelines are opened and caches are filled, takes half as long
/// as the measurement, within these bounds.
const WARM_UP: (Duration, Duration) = (Duration::from_millis(300), Duration::from_secs(1));

/// The results of one client.
#[derive(Default)]
struct ClientResults {
    durations: Vec<Duration>,
    failed: u64,
    why: Option<String>,
}

/// Runs `clients` clients, which repeat `call(client, number)`, and measures them for `window`.
pub async fn closed_loop<F, Fut>(clients: usize, window: Duration, call: F) -> Result<Figures>
where
    F: Fn(usize, u64) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<()>> + Send + 'static,
{
    let begin = Instant::now() + (window / 2).clamp(WARM_UP.0, WARM_UP.1);
    let tasks: Vec<_> =
        (0..clients).map(|client| tokio::spawn(one_client(client, begin, begin + window, call.clone()))).collect();
    let mut all = ClientResults::default();
    for results in join_all(tasks).await {
        let results = results.context("a client panicked")?;
        all.durations.extend(results.durations);
        all.failed += results.failed;
        all.why = results.why.or(all.why);
    }
    let why = all.why.unwrap_or_default();
    ensure!(!all.durations.is_empty(), "no call succeeded within {} ms: {why}", window.as_millis());
    if all.failed > 0 {
        eprintln!("bench: {} calls failed; last error: {why}", all.failed);
    }
    Ok(Figures::new(all.durations, window, all.failed))
}

async fn one_client<F, Fut>(client: usize, begin: Instant, end: Instant, call: F) -> ClientResults
where
    F: Fn(usize, u64) -> Fut,
    Fut: Future<Output = Result<()>>,
{
    let mut results = ClientResults::default();
    let mut number = 0;
    loop {
        let asked = Instant::now();
        if asked >= end {
            return results;
        }
        let answer = call(client, number).await;
        let answered = Instant::now();
        number += 1;
        match answer {
            Ok(()) if answered >= begin && answered <= end => results.durations.push(answered - asked),
            Ok(()) => {}
            Err(error) => {
                results.failed += 1;
                results.why = Some(format!("{error:#}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn refused(_client: usize, _number: u64) -> Result<()> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        anyhow::bail!("no such thing")
    }

    #[tokio::test]
    async fn the_error_of_a_failing_call_is_returned() {
        let error = closed_loop(2, Duration::from_millis(10), refused).await;
        assert!(error.expect_err("refused").to_string().contains("no such thing"));
    }
}
