//! Transactions: those that can write go to the sequencer, the others are reads.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_engine::{
    Action, Author, Engine, Executed, Item, Output, Request, Step, StepResult, TraceContext, Txn, TxnResult,
};
use understudy_rules::access::Caller;
use understudy_types::{DurabilityLevel, Feature, Position, RequestId, WatchExt};

use crate::Database;
use crate::access::{Admitted, For};
use crate::reads::Consistency;

const OPERATION: &str = "a transaction";

/// How a write is made.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    pub request_id: Option<RequestId>,
    pub level: DurabilityLevel,
    pub trace: Option<TraceContext>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnAnswer {
    pub succeeded: bool,
    /// `None` for a retry after `history_retention`.
    pub results: Option<Vec<StepResult>>,
    /// The end of the commit, or the position of the read.
    pub position: Position,
    /// Of the commit; `None` for a read.
    pub revision: Option<i64>,
    pub already_done: bool,
}

impl TxnAnswer {
    /// The size of the keys and values.
    pub fn bytes(&self) -> usize {
        bytes_of(self.results.as_deref().unwrap_or_default())
    }
}

impl Database {
    /// Runs a transaction that can write.
    pub async fn txn(
        &self,
        caller: &Caller,
        txn: Txn,
        options: WriteOptions,
        deadline: Instant,
    ) -> Result<TxnAnswer, RpcError> {
        let admitted = self.guard.admit_txn(caller, OPERATION, &txn, For::Primary)?;
        self.execute_txn(caller, OPERATION, admitted, Action::Txn(Arc::new(txn)), options, deadline).await
    }

    /// Runs a transaction that cannot write.
    pub async fn read_txn(
        &self,
        caller: &Caller,
        txn: Txn,
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<TxnAnswer, RpcError> {
        assert!(!txn.can_write(), "the writes would be dropped");
        let admitted = self.guard.admit_txn(caller, OPERATION, &txn, consistency.answered_by())?;
        let point = self.reads.point(OPERATION, consistency, deadline).await?;
        let evaluate = move |engine: &Engine, at| engine.evaluate(&txn, at);
        let (result, position) = self.read_store(OPERATION, &point, consistency, deadline, evaluate).await?;
        charge(&admitted, &result.results);
        Ok(TxnAnswer {
            succeeded: result.succeeded,
            results: Some(result.results),
            position,
            revision: None,
            already_done: false,
        })
    }

    pub(crate) async fn execute(
        &self,
        operation: &str,
        author: &Author,
        action: &Action,
        options: WriteOptions,
        deadline: Instant,
    ) -> Result<Executed, RpcError> {
        self.execute_as(operation, |_| Ok(author.clone()), action, options, deadline).await
    }

    /// Asks `author` before each attempt, and tells it whether the action has waited for a lock.
    pub(crate) async fn execute_as(
        &self,
        operation: &str,
        author: impl Fn(bool) -> Result<Author, RpcError>,
        action: &Action,
        WriteOptions { request_id, level, trace }: WriteOptions,
        deadline: Instant,
    ) -> Result<Executed, RpcError> {
        self.reads.primary(operation)?;
        self.check_version(operation, Feature::Transactions)?;
        let attempt = |engine: Engine, has_waited| {
            let request = Request { request_id, action: action.clone(), author: author(has_waited)?, level, trace };
            Ok(async move { engine.execute(request, deadline).await })
        };
        self.write(operation, deadline, attempt).await
    }

    /// Executes an action that has a transaction, and gets its results.
    pub(crate) async fn execute_txn(
        &self,
        caller: &Caller,
        operation: &str,
        admitted: Admitted,
        action: Action,
        options: WriteOptions,
        deadline: Instant,
    ) -> Result<TxnAnswer, RpcError> {
        // Large results are read after the wait for the standbys, which may outlast `history_retention`.
        let _history = match action.txn().is_some_and(|txn| txn.all_steps().any(Step::returns_items)) {
            true => self.reads.primary(operation).map(|(engine, _)| engine.hold_history(engine.visible().get().lsn))?,
            false => None,
        };
        let author = |has_waited| match has_waited {
            true => self.guard.txn_writer(caller, operation, &action),
            false => Ok(admitted.author.clone()),
        };
        let Executed { committed, succeeded, output } =
            self.execute_as(operation, author, &action, options, deadline).await?;
        let results = match (output, action.txn()) {
            (Output::Results(result), _) => Some(result.results),
            (Output::None, Some(txn)) => self.replay(txn, committed.position).await?.map(|result| result.results),
            (Output::None | Output::Ttl(_), _) => Some(Vec::new()),
        };
        charge(&admitted, results.as_deref().unwrap_or_default());
        let revision = self.revision_of_commit(committed.position);
        Ok(TxnAnswer {
            succeeded,
            results,
            position: committed.position,
            revision,
            already_done: committed.already_done,
        })
    }

    /// `None` if the history is gone. The commit was made, so no error may say that nothing was written.
    async fn replay(&self, txn: &Arc<Txn>, position: Position) -> Result<Option<TxnResult>, RpcError> {
        let replayed = async {
            let (engine, txn) = (self.reads.primary(OPERATION)?.0, Arc::clone(txn));
            self.store_reads.run(OPERATION, position, move || engine.replay(&txn, position)).await
        };
        match replayed.await {
            Ok(result) => Ok(Some(result)),
            Err(error) if error.reason == Reason::PositionTooOld => Ok(None),
            Err(error) if error.reason.may_have_taken_effect() => Err(error),
            Err(_) => Err(RpcError::commit_outcome_unknown(Some(position), UnknownWhy::StepDown)),
        }
    }
}

fn charge(admitted: &Admitted, results: &[StepResult]) {
    if let Some(quota) = &admitted.quota {
        quota.charge(bytes_of(results));
    }
}

fn bytes_of(results: &[StepResult]) -> usize {
    let of_items = |items: &[Item]| items.iter().map(|item| item.key.len() + item.value.len()).sum();
    let of_result = |result: &StepResult| match result {
        StepResult::Get(item) | StepResult::Put { previous: item } => of_items(item.as_slice()),
        StepResult::Range { items, .. } => of_items(items),
        StepResult::Delete(deleted) | StepResult::DeleteRange(deleted) => of_items(&deleted.previous),
        StepResult::Increment(_) => 0,
        StepResult::Txn(nested) => bytes_of(&nested.results),
    };
    results.iter().map(of_result).sum()
}
