//! Reads the cluster state from the files of a node.

use std::path::Path;
use std::time::Duration;

use openraft::EntryPayload;
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::apply;
use understudy_types::data_dir::RAFT;
use understudy_types::{NodeId, WatchExt};

use crate::database::{COMMITTED_KEY, Database, DatabaseError, entries_end, entry_key};
use crate::error::ControlError;
use crate::state_machine::StateMachine;
use crate::wire::{Entry, LogId};

const CLOSE_POLL: Duration = Duration::from_millis(1);

/// Fails with [`ControlError::Damaged`] unless the log of a member has all that was synced. Changes nothing. Blocks on IO.
pub fn check_log(data_dir: &Path) -> Result<(), ControlError> {
    crate::database::check(&data_dir.join(RAFT))
}

/// The cluster state with all entries that the node knew to be committed. Blocks on IO.
pub fn read_state(data_dir: &Path, node: NodeId) -> Result<ClusterState, ControlError> {
    let path = data_dir.join(RAFT);
    let (database, closed) = Database::open(&path, node)?;
    let state = replay(&database, &path);
    drop(database);
    // RocksDB aborts a process that ends before the database is closed.
    while closed.has_changed().is_ok() {
        std::thread::sleep(CLOSE_POLL);
    }
    state
}

/// Like [`read_state`], but changes nothing, so the node may be running. `None` if the node has no Raft log.
pub fn peek_state(data_dir: &Path) -> Result<Option<ClusterState>, ControlError> {
    let path = data_dir.join(RAFT);
    // Even a read-only open would create the directory.
    if !path.try_exists().map_err(|error| ControlError::Open { path: path.clone(), why: error.to_string() })? {
        return Ok(None);
    }
    replay(&Database::open_read_only(&path)?, &path).map(Some)
}

fn replay(database: &Database, path: &Path) -> Result<ClusterState, ControlError> {
    let read = || {
        let (_machine, applied) = StateMachine::open(database.clone())?;
        let applied = applied.get();
        let committed = database.read::<Option<LogId>>(COMMITTED_KEY)?.flatten().map_or(0, |log_id| log_id.index);
        let entries: Vec<Entry> = database.read_range(&entry_key(applied.index + 1), &entries_end(), usize::MAX)?;
        let mut state = applied.state.clone();
        for entry in entries.into_iter().take_while(|entry| entry.log_id.index <= committed) {
            if let EntryPayload::Normal(command) = entry.payload {
                apply(&mut state, &command);
            }
        }
        Ok::<_, DatabaseError>(state)
    };
    read().map_err(|error| ControlError::Open { path: path.to_owned(), why: error.to_string() })
}
