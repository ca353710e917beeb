//! Asks all nodes for their status until it shows what a call waits for.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::PAUSE;
use crate::client::Client;
use crate::client::status::Census;
use crate::error::ClientError;

/// What the answers of the nodes mean for a wait.
pub(super) enum Wait<T, E> {
    Done(T),
    /// Has the error with which the wait ends if its time is up.
    NotYet(E),
    /// Not yet, and the time of the wait begins again.
    Progress,
    /// The answers prove nothing alone, so the nodes are asked again without a pause.
    Unsure,
}

impl Client {
    /// Passes the answers of all nodes to `judge`, at least once, until it is done or fails, or `limit` has passed.
    pub(super) async fn wait_for_status<T, E>(
        &self,
        limit: Duration,
        mut judge: impl FnMut(Census) -> Result<Wait<T, E>, E>,
    ) -> Result<T, E> {
        let mut began = Instant::now();
        loop {
            match judge(self.census().await)? {
                Wait::Done(value) => return Ok(value),
                Wait::NotYet(error) if began.elapsed() >= limit => return Err(error),
                Wait::NotYet(_) => {}
                Wait::Progress => began = Instant::now(),
                Wait::Unsure => continue,
            }
            sleep(PAUSE).await;
        }
    }

    /// The limit for a wait whose last pause ends before the deadline of the client.
    pub(super) fn limit_within_deadline(&self) -> Duration {
        self.options().deadline.saturating_sub(PAUSE)
    }

    /// Judges answers that lack the nodes which a call needs. The wait goes on only with `Options::wait_for_nodes`.
    pub(super) fn nodes_are_missing<T>(&self, why: String) -> Result<Wait<T, ClientError>, ClientError> {
        let error = ClientError::Unavailable { why };
        if self.options().wait_for_nodes { Ok(Wait::NotYet(error)) } else { Err(error) }
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;
    use crate::options::Options;

    #[tokio::test(start_paused = true)]
    async fn the_limit_counts_from_the_last_progress() {
        let closed_port = TcpSocket::new_v4().unwrap();
        closed_port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let client =
            Client::connect([closed_port.local_addr().unwrap().to_string()], Options::default()).await.unwrap();

        let limit = Duration::from_secs(5);
        let began = Instant::now();
        let mut progress_at = began;
        let waited = client.wait_for_status(limit, |_| {
            if began.elapsed() > 2 * limit {
                return Ok(Wait::<(), _>::NotYet("too late"));
            }
            progress_at = Instant::now();
            Ok(Wait::Progress)
        });

        assert_eq!(waited.await, Err("too late"));
        assert!(progress_at > began + limit);
        assert!(progress_at.elapsed() >= limit);
    }
}
