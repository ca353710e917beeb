//! The ways in which an admin call is sent.

use std::time::Duration;

use tonic::Status;
use understudy_api::error::{Reason, RpcError};

use crate::error::ClientError;
use crate::transport::classify::{Next, classify, denial, is_answer};

/// How `Client::ask` sends a call. It asks one node after the other, which is a round, until one answers.
pub(super) struct Plan {
    pub(super) candidates: Candidates,
    pub(super) limit: TimeLimit,
    pub(super) repeat: Repeat,
    /// The error of the whole call, if this failure at this address ends it.
    pub(super) final_error: fn(&str, &Status) -> Option<ClientError>,
    pub(super) has_password: bool,
}

/// The nodes of a round.
pub(super) enum Candidates {
    /// These addresses, except those of a cluster that the client passes over.
    OfLiveCluster(Vec<String>),
    Exactly(Vec<String>),
    /// The primaries that the nodes report at the beginning of the round.
    Primary,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeLimit {
    /// The call ends at the deadline of the client.
    Deadline,
    /// Each node has this time, and no attempt follows one that has ended after the deadline.
    Attempt(Duration),
    /// A node may work for as long as it answers probes.
    WhileAlive,
    /// Only a broken connection ends an attempt.
    None,
}

/// Whether a failed round is followed by another one, if the deadline allows it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repeat {
    Never,
    /// With `Options::wait_for_nodes`, or if a node has named a pause.
    IfWanted,
    /// With `Options::wait_for_nodes`, or while any node reports its status, as during a failover.
    WhileNodesAnswer,
}

impl Plan {
    /// For a call that any of these nodes can answer, and that may be carried out twice.
    pub(super) fn any_of(addresses: impl IntoIterator<Item: Into<String>>) -> Self {
        let addresses = addresses.into_iter().map(Into::into).collect();
        Self::new(Candidates::OfLiveCluster(addresses), TimeLimit::Deadline, Repeat::IfWanted, refusal_by_cluster)
    }

    /// Asks no other node after an attempt that may have made the change, because the next one could fail on its result.
    pub(super) fn change_at_one_of(addresses: &[String]) -> Self {
        Self { final_error: unknown_outcome_or_refusal, ..Self::any_of(addresses) }
    }

    /// `attempt_timeout` is the time for one answer.
    pub(super) fn primary(attempt_timeout: Duration) -> Self {
        Self::new(
            Candidates::Primary,
            TimeLimit::Attempt(attempt_timeout),
            Repeat::WhileNodesAnswer,
            refusal_by_primary,
        )
    }

    /// For work in the repository, which may take hours.
    pub(super) fn repository(addresses: &[String]) -> Self {
        let candidates = Candidates::OfLiveCluster(addresses.to_vec());
        Self::new(candidates, TimeLimit::WhileAlive, Repeat::Never, refusal_of_backup)
    }

    /// For a copy of the data or the WAL of one of these nodes.
    pub(super) fn sources(addresses: Vec<String>) -> Self {
        Self::new(Candidates::Exactly(addresses), TimeLimit::None, Repeat::Never, refusal_of_backup)
    }

    /// For a call that one server gets once.
    pub(super) fn once_at(address: &str) -> Self {
        Self::new(Candidates::Exactly(vec![address.to_owned()]), TimeLimit::None, Repeat::Never, |_, status| {
            rejection(status)
        })
    }

    /// A request with a password is sent only where others cannot read it.
    pub(super) fn with_password(self, has_password: bool) -> Self {
        Self { has_password, ..self }
    }

    fn new(
        candidates: Candidates,
        limit: TimeLimit,
        repeat: Repeat,
        final_error: fn(&str, &Status) -> Option<ClientError>,
    ) -> Self {
        Self { candidates, limit, repeat, final_error, has_password: false }
    }
}

/// A refusal that every other node would give, too.
fn refusal_by_cluster(_: &str, status: &Status) -> Option<ClientError> {
    use Reason::{InvalidArgument, LimitExceeded, PermissionDenied, Refused};

    let error = RpcError::from_status(status)?;
    let is_final = matches!(error.reason, InvalidArgument | LimitExceeded | Refused | PermissionDenied);
    is_final.then(|| ClientError::invalid(error.message))
}

fn unknown_outcome_or_refusal(address: &str, status: &Status) -> Option<ClientError> {
    let failed = classify(status);
    if !failed.maybe_applied || denial(address, status).is_some() {
        return refusal_by_cluster(address, status);
    }

    let why = if is_answer(status) { failed.why } else { format!("the change may have been made: {}", failed.why) };
    Some(ClientError::Unavailable { why })
}

fn refusal_by_primary(address: &str, status: &Status) -> Option<ClientError> {
    denial(address, status).map(ClientError::refused).or_else(|| rejection(status))
}

/// Most refusals concern only one node, so another node may succeed.
pub(super) fn refusal_of_backup(address: &str, status: &Status) -> Option<ClientError> {
    let invalid = || RpcError::from_status(status).filter(|error| error.reason == Reason::InvalidArgument);
    denial(address, status).or_else(invalid).map(ClientError::refused)
}

/// A refusal that the same node would give again.
fn rejection(status: &Status) -> Option<ClientError> {
    match classify(status).next {
        Next::Reject(error) => Some(ClientError::invalid(error.message)),
        Next::Redirect { .. } | Next::Find | Next::Pause => None,
    }
}
