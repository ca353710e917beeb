//! What all clients of the workload have in common: the choice of a node, and retries.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_types::WatchExt;

use super::{ATTEMPT_TIMEOUT, OPERATION_TIMEOUT, RETRY_PAUSE, Workload};
use crate::cluster::Cluster;
use crate::history::WriteOutcome;
use crate::node_client::{NodeClient, refusal};
use crate::pace;
use crate::recorder::{Recorder, acknowledged};

/// With [`Load::any_node`](super::Load::any_node), a client moves to the next node after so many operations.
const OPERATIONS_PER_NODE: u64 = 4;

/// The state of one client.
pub(crate) struct Session {
    pub(crate) number: usize,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) nodes: Vec<(String, NodeClient)>,
    addresses: Vec<String>,
    /// The index of the node that the client assumes to be the primary.
    pub(crate) believed: usize,
    /// Whether `believed` was named by the node before it.
    followed: bool,
    /// The last node that was not named by another one.
    tried: usize,
    pub(crate) sequence: u64,
    pub(crate) pause: Duration,
    is_always_full: bool,
    any_node: bool,
    operations: u64,
    stopped: watch::Receiver<bool>,
}

impl Session {
    pub(super) fn new(workload: &Workload, number: usize, cluster: &Cluster, names: &[String]) -> Session {
        let with_client = |name: &String| {
            let client = cluster.client(name, ATTEMPT_TIMEOUT);
            (name.clone(), if workload.load.any_node { client.forwarded() } else { client })
        };
        Session {
            number,
            recorder: Arc::clone(&workload.recorder),
            nodes: names.iter().map(with_client).collect(),
            addresses: names.iter().map(|name| cluster.address(name).to_owned()).collect(),
            believed: number % names.len(),
            followed: false,
            tried: number % names.len(),
            sequence: 0,
            pause: workload.load.pause,
            is_always_full: workload.load.is_always_full || cluster.is_simulated(),
            any_node: workload.load.any_node,
            operations: 0,
            stopped: workload.stop.subscribe(),
        }
    }

    pub(crate) fn should_run(&self) -> bool {
        !self.stopped.get()
    }

    /// Returns a value that no other client writes.
    pub(crate) fn value(&mut self) -> String {
        self.sequence += 1;
        format!("{}-{}", self.number, self.sequence)
    }

    /// The pause between two operations.
    pub(crate) async fn rest(&mut self) {
        self.operations += 1;
        if self.any_node && self.operations.is_multiple_of(OPERATIONS_PER_NODE) {
            self.move_on();
        }
        tokio::time::sleep(self.next_pause()).await;
    }

    pub(crate) fn next_pause(&self) -> Duration {
        if self.is_always_full { self.pause } else { pace::pause(self.pause) }
    }

    /// Chooses the next node in turn. That is not the one after `believed`: a deposed primary and the node after it could
    /// name each other forever.
    pub(crate) fn move_on(&mut self) {
        self.tried = (self.tried + 1) % self.nodes.len();
        (self.believed, self.followed) = (self.tried, false);
    }

    pub(crate) async fn outcome_of(&mut self, request: v1::CommitRequest) -> WriteOutcome {
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        // Whether an attempt may have taken effect or may still do so. The refusal of a later attempt then does not
        // mean that the commit was refused.
        let mut loose = false;
        loop {
            let sent = self.recorder.now();
            let (name, client) = &self.nodes[self.believed];
            let status = match client.commit(request.clone()).await {
                Ok(response) => {
                    if self.any_node && response.node_name != *name {
                        self.recorder.count("forwarded commit");
                    }
                    return acknowledged(&response, sent);
                }
                Err(status) => status,
            };
            let refusal = refusal(&status);
            loose |= refusal.as_ref().is_none_or(|error| error.reason.may_have_taken_effect());
            let final_word = refusal.as_ref().is_some_and(|error| !error.reason.is_retryable());
            if final_word || Instant::now() >= deadline || !self.should_run() {
                return if loose { WriteOutcome::Unknown } else { WriteOutcome::Refused };
            }
            self.try_next_node(refusal.as_ref()).await;
        }
    }

    pub(crate) async fn try_next_node(&mut self, refusal: Option<&RpcError>) {
        let named =
            refusal.filter(|error| error.reason == Reason::NotPrimary).and_then(|error| error.get("primary_address"));
        // Two nodes with an old state may name each other, so the client does not follow twice in a row.
        let named = named.filter(|_| !self.followed);
        let named = named.and_then(|address| self.addresses.iter().position(|known| known == address));
        match named {
            Some(named) => (self.believed, self.followed) = (named, true),
            None => self.move_on(),
        }
        // A light load stays light while no node answers.
        tokio::time::sleep(if self.followed { RETRY_PAUSE } else { RETRY_PAUSE.max(self.pause / 2) }).await;
    }
}
