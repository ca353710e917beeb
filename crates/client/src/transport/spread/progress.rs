//! What the attempts of one read have shown so far.

use std::collections::VecDeque;
use std::time::Duration;

use tonic::Status;
use understudy_api::error::{Reason, RpcError};

use crate::error::{ClientError, Error, ErrorKind};
use crate::transport::classify::{Next, classify, denial, is_unreachable, timed_out};

/// What a read asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum ReadTarget {
    #[default]
    Data,
    /// The changes after a position. Nodes keep them for different times.
    Changes,
}

impl ReadTarget {
    fn is_gone(self, error: &RpcError) -> bool {
        self == Self::Changes
            && matches!(error.reason, Reason::PositionTooOld | Reason::WalRemoved | Reason::WalDamaged)
    }

    /// Converts a final refusal.
    pub(crate) fn refused(self, error: RpcError) -> Error {
        if self.is_gone(&error) {
            Error::new(ErrorKind::Refused, ClientError::Abandoned { message: error.message.clone() }, Some(error))
        } else {
            Error::refused(error)
        }
    }
}

/// In each round, every node is asked once, except those that have not answered an earlier attempt.
#[derive(Debug, Default)]
pub(super) struct ReadRounds {
    wanted: ReadTarget,
    /// A node no longer has the changes, in this round.
    gone: Option<RpcError>,
    /// A node has answered in this round that it may send them later.
    is_any_busy: bool,
    /// The nodes that are still to be asked in this round.
    pub(super) left: VecDeque<String>,
    /// The number of nodes in this round.
    count: usize,
    /// The number of nodes that refused the read in this round.
    refusals: usize,
    is_any_reachable: bool,
    /// Why a node did not admit the client in this round.
    denied: Option<RpcError>,
    /// The shortest pause that the reachable nodes have asked for in this round.
    pub(super) retry_after: Option<Duration>,
    /// The nodes without an answer, in the order in which they were asked.
    pub(super) waiting: Vec<String>,
    /// The last error that a node returned.
    last: Option<String>,
    pub(super) last_refusal: Option<RpcError>,
}

impl ReadRounds {
    pub(super) fn new(wanted: ReadTarget) -> Self {
        Self { wanted, ..Self::default() }
    }

    pub(super) fn begin_round(&mut self, candidates: Vec<String>) {
        (self.count, self.refusals, self.is_any_reachable) = (candidates.len(), 0, false);
        (self.denied, self.retry_after, self.gone, self.is_any_busy) = (None, None, None, false);
        self.left = candidates.into_iter().filter(|address| !self.waiting.contains(address)).collect();
    }

    /// Returns the error if the read must not be tried again.
    pub(super) fn note_failure(&mut self, address: &str, status: &Status) -> Result<(), Error> {
        self.waiting.retain(|waiting| waiting != address);
        let denied = denial(address, status);
        let is_reachable = denied.is_none() && !is_unreachable(status);
        self.is_any_reachable |= is_reachable;
        self.denied = self.denied.take().or(denied.clone());
        if let Some(denied) = self.denied.as_ref().filter(|_| self.is_unreachable()) {
            return Err(Error::refused(denied.clone()));
        }
        if timed_out(status) {
            self.last.get_or_insert_with(|| format!("{address} did not answer"));
            return Ok(());
        }
        let failed = classify(status);
        self.last_refusal = failed.refusal;
        if is_reachable {
            self.retry_after = Some(self.retry_after.map_or(failed.retry_after, |other| other.min(failed.retry_after)));
        }
        match failed.next {
            Next::Reject(error) if self.wanted.is_gone(&error) => self.gone = Some(error),
            Next::Reject(error) => {
                // A witness refuses every read, and a node that is behind may not know the user. Another node may answer.
                let is_of_node = matches!(error.reason, Reason::Refused | Reason::Unauthenticated);
                self.refusals += usize::from(is_of_node);
                if !is_of_node || self.refusals == self.count {
                    return Err(Error::refused(error));
                }
            }
            Next::Pause => self.is_any_busy = true,
            Next::Redirect { .. } | Next::Find => {}
        }
        if let Some(gone) = self.gone.take_if(|_| self.left.is_empty() && !self.is_any_busy) {
            return Err(self.wanted.refused(gone));
        }
        self.last = Some(format!("{address}: {}", failed.why));
        Ok(())
    }

    /// Whether no node could be reached, or admitted the client, in this round.
    pub(super) fn is_unreachable(&self) -> bool {
        self.left.is_empty() && self.waiting.is_empty() && !self.is_any_reachable
    }

    pub(super) fn into_error(self) -> Error {
        Error::unavailable(self.why(), self.last_refusal)
    }

    /// Why there is no answer yet. An error tells more than the silence of another node.
    pub(super) fn why(&self) -> String {
        match (self.waiting.last(), &self.last) {
            (Some(address), Some(last)) => format!("{address} did not answer; last error: {last}"),
            (Some(address), None) => format!("{address} did not answer"),
            (None, Some(last)) => last.clone(),
            (None, None) => "no known node answers reads".to_owned(),
        }
    }
}
