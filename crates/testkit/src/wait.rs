//! Waits for conditions. Each function panics after a minute, and names `what` it has waited for.
//!
//! The limit only ends a test that hangs. A test that checks how long something takes needs a limit of its own.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use understudy_types::WatchExt;

const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub async fn within<F: Future>(what: &str, future: F) -> F::Output {
    timeout(WAIT_MAX, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Polls a condition that lasts once it holds.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !holds().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    within(what, polling).await;
}

/// Like [`until`], for tests without a runtime.
#[track_caller]
pub fn until_blocking(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_MAX;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the first value of `watched` that is wanted. A timeout shows the last value.
pub async fn until_value<T: Clone + Debug>(
    what: &str,
    watched: &mut watch::Receiver<T>,
    is_wanted: impl FnMut(&T) -> bool,
) -> T {
    let waiting = async { watched.wait_for(is_wanted).await.expect("the sender exists").clone() };
    let found = timeout(WAIT_MAX, waiting).await;
    found.unwrap_or_else(|_| panic!("timed out waiting for {what}: {:?}", watched.get()))
}
