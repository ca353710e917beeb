//! Writes one batch. Plain commits work with every server; only a batch with a TTL needs a transaction.

use understudy_client::{Client, ClientError, Commit, CommitOutcome, Compare, Reason, Series, Step, Txn, TxnOutcome};
use understudy_types::{DurabilityLevel, NodeId, Position, RequestId};

use crate::data::load::source::{Batch, Record};

#[derive(Debug, Clone)]
pub struct Mode {
    /// `None` means the cluster's default.
    pub level: Option<DurabilityLevel>,
    /// Whether existing keys are skipped.
    pub if_absent: bool,
    pub series: Series,
}

pub struct Written {
    pub request_id: RequestId,
    /// `None` for a transaction, whose answer does not name the node.
    pub node_id: Option<NodeId>,
    pub position: Position,
    pub already_done: bool,
}

/// `Ok(None)` means that the key existed, with `--if-absent`.
pub type Outcome = Result<Option<Written>, ClientError>;

impl Mode {
    /// Returns one outcome for all records, or one for each.
    pub async fn write(self, client: &Client, batch: &Batch) -> Vec<Outcome> {
        let results = if batch.has_ttl {
            return vec![client.txn(self.txn(&batch.records)).await.map(of_txn)];
        } else if self.if_absent {
            client.commit_batch(self.commits_if_absent(&batch.records)).await.unwrap_or_else(|error| vec![Err(error)])
        } else {
            vec![client.commit(batch.records.iter().fold(self.new_commit(), put)).await]
        };
        results.into_iter().map(of_commit).collect()
    }

    fn new_commit(&self) -> Commit {
        self.level.into_iter().fold(self.series.commit(), Commit::level)
    }

    /// An existing key must not prevent the other records, so each record is a commit.
    fn commits_if_absent(&self, records: &[Record]) -> Vec<Commit> {
        records.iter().map(|record| put(self.new_commit(), record).if_absent(record.key.clone())).collect()
    }

    fn txn(&self, records: &[Record]) -> Txn {
        let empty = self.level.into_iter().fold(self.series.txn(), Txn::level);
        records.iter().fold(empty, |txn, Record { key, value, ttl }| {
            let txn = if self.if_absent { txn.when(Compare::absent(key.clone())) } else { txn };
            let put = Step::put(key.clone(), value.clone());
            txn.then(if let Some(ttl) = ttl { put.ttl(*ttl) } else { put })
        })
    }
}

fn put(commit: Commit, record: &Record) -> Commit {
    commit.put(record.key.clone(), record.value.clone())
}

fn of_commit(result: Result<CommitOutcome, ClientError>) -> Outcome {
    match result {
        Ok(CommitOutcome { request_id, node_id, position, already_done, .. }) => {
            Ok(Some(Written { request_id, node_id: Some(node_id), position, already_done }))
        }
        Err(error) if error.reason() == Some(Reason::PreconditionFailed) => Ok(None),
        Err(error) => Err(error),
    }
}

fn of_txn(outcome: TxnOutcome) -> Option<Written> {
    let TxnOutcome { succeeded, request_id, position, already_done, .. } = outcome;
    succeeded.then_some(Written { request_id, node_id: None, position, already_done })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_record_that_must_be_absent_has_a_request_id_of_its_own() {
        let record = |key: &str| Record { key: key.to_owned().into(), value: "".into(), ttl: None };
        let commits = Mode { level: None, if_absent: true, series: Series::default() }
            .commits_if_absent(&["a", "b", "c"].map(record));
        let ids: HashSet<_> = commits.iter().map(Commit::id).collect();
        assert_eq!(ids.len(), 3);
        assert!(ids.iter().all(|id| id.in_series_of(commits[0].id()) == *id));
    }
}
