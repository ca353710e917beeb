//! The test suite of the consensus library for log stores and state machines.

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;
use tokio::sync::watch;
use understudy_types::NodeId;

use crate::database::Database;
use crate::log_store::LogStore;
use crate::state_machine::StateMachine;
use crate::wire::TypeConfig;

struct Builder;

/// Dropped after the store; waits until its files are closed.
struct Guard {
    _dir: TempDir,
    closed: watch::Receiver<()>,
}

impl Drop for Guard {
    fn drop(&mut self) {
        let mut closed = self.closed.clone();
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let waiting = std::thread::spawn(move || runtime.block_on(closed.changed()).expect_err("closed"));
        waiting.join().expect("no panic");
    }
}

impl StoreBuilder<TypeConfig, LogStore, StateMachine, Guard> for Builder {
    async fn build(&self) -> Result<(Guard, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a directory");
        let (database, closed) = Database::open(dir.path(), NodeId::new(1)).expect("opens");
        let (state_machine, _applied) = StateMachine::open(database.clone()).expect("opens");
        Ok((Guard { _dir: dir, closed }, LogStore::open(database).expect("opens"), state_machine))
    }
}

#[tokio::test]
async fn the_store_passes_the_suite_of_the_consensus_library() {
    Suite::test_all(Builder).await.expect("passes");
}
