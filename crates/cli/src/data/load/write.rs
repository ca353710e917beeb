//! Writes one batch. Only a batch with a TTL needs a transaction.

use std::time::Instant;

use understudy_client::{
    BulkAttempts, Client, ClientError, Commit, CommitOutcome, Compare, Reason, Series, Step, Txn, TxnOutcome,
};
use understudy_types::{DurabilityLevel, NodeId, Position, RequestId};

use crate::data::load::pace::Pace;
use crate::data::load::source::{Batch, Record};

#[derive(Debug, Clone, Default)]
pub struct Mode {
    /// `None` means the cluster's default.
    pub level: Option<DurabilityLevel>,
    /// Whether existing keys are skipped.
    pub if_absent: bool,
    pub series: Series,
    pub pace: Pace,
}

pub struct BatchOutcome {
    pub request_id: RequestId,
    /// `None` for a transaction, whose answer does not name the node.
    pub node_id: Option<NodeId>,
    pub position: Position,
    pub already_done: bool,
}

/// `Ok(None)` means that the key existed, with `--if-absent`.
pub type Outcome = Result<Option<BatchOutcome>, ClientError>;

/// The records of one commit.
#[derive(Clone, Copy)]
struct Part<'a> {
    records: &'a [Record],
    /// Of an earlier attempt that may have taken effect.
    id: Option<RequestId>,
}

impl Part<'_> {
    fn after(self, outcome: &Outcome) -> Self {
        let Err(ClientError::Unknown { request_id, .. }) = outcome else { return self };
        Self { id: Some(*request_id), ..self }
    }
}

impl Mode {
    /// Returns one outcome for all records, or one for each.
    pub async fn write(self, client: &Client, batch: &Batch) -> Vec<Outcome> {
        // An existing key must not prevent the other records, so each record is then a commit.
        let per_commit = if self.if_absent && !batch.has_ttl { 1 } else { batch.records.len() };
        let parts: Vec<Part<'_>> = batch.records.chunks(per_commit).map(|records| Part { records, id: None }).collect();
        let first_sent = Instant::now();
        let mut attempts = BulkAttempts::new(client);
        let mut outcomes = attempts.attempt(self.attempt(client, batch.has_ttl, &parts)).await;

        loop {
            if outcomes.iter().all(Result::is_ok) {
                self.pace.note_success(batch.bytes, first_sent.elapsed());
            }

            let late: Vec<usize> = (0..outcomes.len()).filter(|index| is_late(&outcomes[*index])).collect();
            // An unknown outcome has the shorter limit of time.
            let errors = late.iter().filter_map(|index| outcomes[*index].as_ref().err());
            let gravest = errors.max_by_key(|error| matches!(error, ClientError::Unknown { .. }));
            let Some(gravest) = gravest else { return outcomes };
            if !attempts.may_repeat(gravest).await {
                return outcomes;
            }

            let again: Vec<Part<'_>> = late.iter().map(|index| parts[*index].after(&outcomes[*index])).collect();
            let answers = attempts.attempt(self.attempt(client, batch.has_ttl, &again)).await;
            for (index, outcome) in late.into_iter().zip(answers) {
                outcomes[index] = outcome;
            }
        }
    }

    async fn attempt(&self, client: &Client, has_ttl: bool, parts: &[Part<'_>]) -> Vec<Outcome> {
        let first = parts[0];
        let results = if has_ttl {
            let txn = first.id.into_iter().fold(self.txn(first.records), Txn::request_id);
            return vec![client.txn(txn).await.map(of_txn)];
        } else if self.if_absent {
            let commits = parts.iter().map(|part| self.commit(*part)).collect();
            client.commit_batch(commits).await.unwrap_or_else(|error| vec![Err(error)])
        } else {
            vec![client.commit(self.commit(first)).await]
        };
        results.into_iter().map(of_commit).collect()
    }

    fn commit(&self, part: Part<'_>) -> Commit {
        let empty = self.level.into_iter().fold(self.series.commit(), Commit::level);
        let empty = part.id.into_iter().fold(empty, Commit::request_id);
        part.records.iter().fold(empty, |commit, Record { key, value, .. }| {
            let commit = commit.put(key.clone(), value.clone());
            if self.if_absent { commit.if_absent(key.clone()) } else { commit }
        })
    }

    fn txn(&self, records: &[Record]) -> Txn {
        let empty = self.level.into_iter().fold(self.series.txn(), Txn::level);
        records.iter().fold(empty, |txn, Record { key, value, ttl, .. }| {
            let txn = if self.if_absent { txn.when(Compare::absent(key.clone())) } else { txn };
            let put = Step::put(key.clone(), value.clone());
            txn.then(if let Some(ttl) = ttl { put.ttl(*ttl) } else { put })
        })
    }
}

/// Whether the commit has timed out.
fn is_late(outcome: &Outcome) -> bool {
    matches!(outcome, Err(ClientError::Unavailable { .. } | ClientError::Unknown { .. }))
}

fn of_commit(result: Result<CommitOutcome, ClientError>) -> Outcome {
    match result {
        Ok(CommitOutcome { request_id, node_id, position, already_done, .. }) => {
            Ok(Some(BatchOutcome { request_id, node_id: Some(node_id), position, already_done }))
        }
        Err(error) if error.reason() == Some(Reason::PreconditionFailed) => Ok(None),
        Err(error) => Err(error),
    }
}

fn of_txn(outcome: TxnOutcome) -> Option<BatchOutcome> {
    let TxnOutcome { succeeded, request_id, position, already_done, .. } = outcome;
    succeeded.then_some(BatchOutcome { request_id, node_id: None, position, already_done })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::data::load::key_hash::KeyHash;

    #[test]
    fn a_commit_with_an_unknown_outcome_is_repeated_with_its_request_id() {
        let mode = Mode::default();
        let part = Part { records: &[], id: None };
        let request_id = mode.commit(part).id();
        let unknown = Err(ClientError::Unknown { request_id, position: None, why: String::new() });
        assert_eq!(mode.commit(part.after(&unknown)).id(), request_id);
    }

    #[test]
    fn each_record_that_must_be_absent_has_a_request_id_of_its_own() {
        let record = |key: &str| Record {
            key: key.to_owned().into(),
            key_hash: KeyHash::of(key.as_bytes()),
            value: "".into(),
            ttl: None,
            file: "".into(),
            line: 1,
        };
        let mode = Mode { if_absent: true, ..Mode::default() };
        let commits = ["a", "b", "c"].map(|key| mode.commit(Part { records: &[record(key)], id: None }));
        let ids: HashSet<_> = commits.iter().map(Commit::id).collect();
        assert_eq!(ids.len(), 3);
        assert!(ids.iter().all(|id| id.in_series_of(commits[0].id()) == *id));
    }
}
