//! How the tasks of both ends wait for changes, and for the deadlines of their state machines.

use std::future::pending;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use understudy_types::millis;

/// The wait before an overdue deadline is checked again.
const OVERDUE_POLL_MS: u64 = 10;

/// Waits for the next change. If the sender is dropped, this never returns: the node stops the task in another way
/// then.
pub(crate) async fn changed<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        pending().await
    }
}

/// When to poll a state machine that has the given deadline. If the deadline has passed, the state machine waits for
/// room in the connection. It is then polled after a short time, to avoid a busy loop.
pub(crate) fn next_poll(began: Instant, deadline_ms: Option<u64>, now_ms: u64) -> Option<Instant> {
    let at_ms = deadline_ms.map(|at_ms| if at_ms <= now_ms { now_ms + OVERDUE_POLL_MS } else { at_ms })?;
    Some(began + Duration::from_millis(at_ms))
}

/// Milliseconds since `began`.
pub(crate) fn elapsed_ms(began: Instant) -> u64 {
    millis(began.elapsed())
}

pub(crate) async fn wait_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => pending().await,
    }
}
