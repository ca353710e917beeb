//! Work that runs beside the agent's task. Its result comes back as an event.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use understudy_rules::health::observation::FetchOrder;

use super::done::Done;

/// The pause before a failed step is repeated. Without it, a step could fail again faster than anything can change.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Results that wait for the agent.
const DONE_MAX: usize = 16;

/// An action of the node that is under way.
struct Action {
    /// For a fetch.
    order: Option<FetchOrder>,
    cancel: CancellationToken,
}

pub(super) struct Tasks {
    action: Option<Action>,
    sender: mpsc::Sender<Done>,
    results: mpsc::Receiver<Done>,
}

impl Tasks {
    pub fn new() -> Self {
        let (sender, results) = mpsc::channel(DONE_MAX);
        Self { action: None, sender, results }
    }

    pub fn is_busy(&self) -> bool {
        self.action.is_some()
    }

    /// Marks an action as running, so that the next one waits for its end. `order` is set for a fetch.
    pub fn begin(&mut self, order: Option<FetchOrder>) -> CancellationToken {
        let cancel = CancellationToken::new();
        self.action = Some(Action { order, cancel: cancel.clone() });
        cancel
    }

    /// Cancels a running fetch unless `wanted` is its order.
    pub fn cancel_fetch_unless(&self, wanted: Option<FetchOrder>) {
        if let Some(action) = self.action.as_ref().filter(|action| action.order.is_some() && action.order != wanted) {
            action.cancel.cancel();
        }
    }

    pub fn spawn(&self, work: impl Future<Output = Done> + Send + 'static) {
        let sender = self.sender.clone();
        tokio::spawn(async move {
            if sender.send(work.await).await.is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }

    /// Runs an action on a blocking thread.
    pub fn run_blocking(&mut self, work: impl FnOnce() -> Done + Send + 'static) {
        self.begin(None);
        let sender = self.sender.clone();
        tokio::task::spawn_blocking(move || {
            if sender.blocking_send(work()).is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }

    /// The next result. Safe to cancel.
    pub async fn next(&mut self) -> Done {
        let done = self.results.recv().await.expect("this type has a sender");
        if done.ends_action() {
            self.action = None;
        }
        done
    }
}
