//! Two-phase commit, for clients. The sequencer keeps the prepared transactions: see `understudy_engine`.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{Action, Committed, Lifetime, PreparedTxn, Step, Txn};
use understudy_rules::access::{Caller, Need};
use understudy_types::GlobalId;

use crate::Database;
use crate::access::For;
use crate::reads::Consistency;
use crate::txn::{TxnAnswer, WriteOptions};

impl Database {
    /// Prepares nothing unless the compares hold.
    pub async fn prepare(
        &self,
        caller: &Caller,
        id: GlobalId,
        txn: Txn,
        options: WriteOptions,
        deadline: Instant,
    ) -> Result<TxnAnswer, RpcError> {
        const OPERATION: &str = "preparing a transaction";
        self.guard.authorize_locks(caller, OPERATION, &txn)?;
        let admitted = self.guard.admit_txn(caller, OPERATION, &txn, For::Primary)?;
        if txn.otherwise.iter().any(Step::can_write) {
            let why =
                "nothing is prepared if a compare fails, so `otherwise` may only read; nest the transaction in a step";
            return Err(RpcError::invalid_argument(why));
        }
        if txn.all_steps().any(|step| matches!(step, Step::Put { lifetime: Lifetime::Lease(_), .. })) {
            let why =
                "a prepared transaction cannot attach a key to a lease, which may end before the commit; use a ttl";
            return Err(RpcError::invalid_argument(why));
        }
        self.execute_txn(caller, OPERATION, admitted, Action::Prepare { id, txn: Arc::new(txn) }, options, deadline)
            .await
    }

    /// Commits a prepared transaction, or rolls it back.
    pub async fn finish_prepared(
        &self,
        caller: &Caller,
        id: GlobalId,
        commit: bool,
        options: WriteOptions,
        deadline: Instant,
    ) -> Result<Committed, RpcError> {
        const OPERATION: &str = "finishing a prepared transaction";
        self.guard.admit(caller, OPERATION, Need::Writer, For::Primary, 0)?;
        let author = |_| self.guard.indirect_writer(caller, OPERATION);
        Ok(self.execute_as(OPERATION, author, &Action::Finish { id, commit }, options, deadline).await?.committed)
    }

    /// The prepared transactions that the caller may see, the oldest first.
    pub async fn prepared(&self, caller: &Caller, deadline: Instant) -> Result<Vec<PreparedTxn>, RpcError> {
        const OPERATION: &str = "the list of prepared transactions";
        let admitted = self.guard.admit(caller, OPERATION, Need::User, For::Primary, 0)?;
        let point = self.reads.point(OPERATION, &Consistency::Linearizable { token: None }, deadline).await?;
        let (engine, at) = (point.engine, point.position.lsn);
        let mut all = self.store_reads.run(OPERATION, point.position, move || engine.prepared(at)).await?;
        all.retain(|prepared| admitted.is_monitor || admitted.author.may_use(&prepared.user, prepared.user_id));
        Ok(all)
    }
}
