//! Asks the nodes for their status, until it shows what a test waits for.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::join_all;
use tokio::time::Instant;

use super::{Cluster, Node, WAIT_MAX};
use crate::pace;
use crate::process::{Server, tail};
use crate::view::View;

/// The interval between two status requests is a tenth of the time that a test has waited, within these bounds.
const POLL_MIN: Duration = Duration::from_millis(25);
const POLL_MAX: Duration = Duration::from_millis(150);
/// The interval under simulated time, where waiting is free and requests are not.
const SIMULATED_POLL: Duration = Duration::from_millis(200);
const STATUS_TIMEOUT: Duration = Duration::from_millis(700);

impl Cluster {
    /// Asks every node for its status. Nodes that do not answer are missing in the result.
    pub async fn view(&self) -> View {
        let asked =
            self.nodes.keys().map(async |name| (name.clone(), self.client(name, STATUS_TIMEOUT).status().await.ok()));
        let answers = join_all(asked).await;
        View::new(answers.into_iter().filter_map(|(name, status)| Some((name, status?))).collect())
    }

    /// Returns a node whose process has exited by itself, apart from excluded nodes.
    fn ended_by_itself(&self) -> Option<&String> {
        let ended = |node: &Node| node.server.as_ref().is_some_and(Server::is_zombie);
        self.nodes.iter().find(|(name, node)| !self.excluded.contains(*name) && ended(node)).map(|(name, _)| name)
    }

    /// Waits until `ready` returns a value for the status of the nodes. Fails early if a server exits by itself.
    pub async fn wait_for<T>(
        &self,
        what: &str,
        timeout: Duration,
        mut ready: impl FnMut(&View) -> Option<T>,
    ) -> Result<T> {
        let began = Instant::now();
        loop {
            let view = self.view().await;
            if let Some(found) = ready(&view) {
                // The next step of the test follows, for example a switchover.
                pace::hurry();
                return Ok(found);
            }
            if let Some(name) = self.ended_by_itself() {
                bail!("{name} exited unexpectedly while waiting for {what}; status of the nodes:\n{view}");
            }
            if began.elapsed() >= timeout {
                bail!("timed out after {} s waiting for {what}; status of the nodes:\n{view}", timeout.as_secs());
            }

            let poll = (began.elapsed() / 10).clamp(POLL_MIN, POLL_MAX);
            tokio::time::sleep(if self.control.is_some() { SIMULATED_POLL } else { poll }).await;
        }
    }

    /// Waits until the log of a node contains `text`. Its earlier processes count, too.
    pub async fn wait_for_log(&self, name: &str, text: &str) -> Result<()> {
        self.wait_for_log_file(&self.node(name).launch.log, text).await
    }

    /// The same for a process that is no node of the cluster, such as a clone.
    pub async fn wait_for_log_file(&self, log: &Path, text: &str) -> Result<()> {
        let what = format!("\"{text}\" in {}", log.display());
        self.wait_for(&what, WAIT_MAX, |_| tail(log, usize::MAX).contains(text).then_some(())).await
    }

    /// Waits until the cluster is settled ([`View::settled`]) and returns the name of the primary.
    pub async fn wait_settled(&self) -> Result<String> {
        let names = self.expected();
        self.wait_for("a settled cluster", WAIT_MAX, |view| view.settled(&names, self.listed)).await
    }

    /// Waits until a node has left the sync list. That takes seconds if it was the Raft leader.
    pub async fn wait_unlisted(&self, name: &str) -> Result<()> {
        let what = format!("{name} to be off the sync list");
        self.wait_for(&what, WAIT_MAX, |view| view.is_unlisted(name).then_some(())).await
    }

    /// Waits until a node is streaming and in the sync list again.
    pub async fn wait_rejoined(&self, name: &str, timeout: Duration) -> Result<()> {
        self.wait_for(&format!("{name} to stream and be in the sync list"), timeout, |view| {
            view.has_rejoined(name).then_some(())
        })
        .await
    }
}
