//! What a survivor knows of its cluster, with or without its Raft log. All functions block on IO.

use std::path::Path;

use understudy_backup::new_cluster::promotion_in_wal;
use understudy_backup::salvage::intact::open_log;
use understudy_raft::{ControlError, check_log, read_state};
use understudy_rules::lifecycle::Successors;
use understudy_rules::state::{ClusterState, HistoryEntry};
use understudy_types::data_dir::SUCCESSORS;
use understudy_types::{NodeId, SystemId, TimelineSwitch};
use understudy_wal::RealFiles;

use crate::directory::identity::Identity;
use crate::error::NodeError;
use crate::lifecycle::read_successors;
use crate::mesh::admission::{Revert, read_marks};

/// `without_users` must be given exactly if the Raft log is lost, so that no access control is dropped by accident.
pub(super) fn read(
    data_dir: &Path,
    identity: &Identity,
    revert: Option<&Revert>,
    without_users: bool,
) -> Result<ClusterState, NodeError> {
    let name = &identity.name;
    let refusal = match from_raft(data_dir, identity, revert) {
        Err(ControlError::Damaged { .. }) if without_users => return Ok(without_raft(data_dir, identity)),
        Err(ControlError::Damaged { what, .. }) => format!(
            "{name} has lost its Raft log, and the users and the settings with it ({what}); recover a member that has its \
             log, or restore a backup with this wal/ as --unfinished-dir; to continue with this data but without access control, \
             make sure that no other cluster has replaced this one, and add --without-users"
        ),
        Err(error) => return Err(error.into()),
        Ok(state) if !state.members.contains_key(&identity.node_id) => {
            format!("{} was not a member of a cluster", data_dir.display())
        }
        Ok(_) if without_users => {
            format!("{name} still has its Raft log with the users and the settings; leave out --without-users")
        }
        Ok(state) => return Ok(state),
    };
    Err(NodeError::CannotRecover(refusal))
}

fn from_raft(data_dir: &Path, identity: &Identity, revert: Option<&Revert>) -> Result<ClusterState, ControlError> {
    let lost = |what: &str| Err(ControlError::Damaged { path: data_dir.to_owned(), what: what.to_owned() });
    if identity.system_id == SystemId::default() {
        return read_state(data_dir, identity.node_id);
    }
    if revert.is_some_and(|revert| revert.has_lost_raft) {
        return lost("its server has found the log damaged");
    }

    check_log(data_dir)?;
    let state = read_state(data_dir, identity.node_id)?;
    if state.system_id == SystemId::default() { lost("the log is empty") } else { Ok(state) }
}

/// The new cluster fences the former members by their ids. The names of the others are lost.
fn without_raft(data_dir: &Path, identity: &Identity) -> ClusterState {
    let named = |id: NodeId| (id, format!("node-{id}").parse().expect("a valid name"));
    let others = read_marks(data_dir).into_keys().map(named);
    let former_members = others.chain([(identity.node_id, identity.name.clone())]).collect();
    ClusterState { system_id: identity.system_id, former_members, ..ClusterState::default() }
}

pub(super) fn history_in_wal(data_dir: &Path) -> Result<Vec<HistoryEntry>, NodeError> {
    let entry = |switch: &TimelineSwitch| promotion_in_wal(*switch, "unknown, because the Raft log was lost");
    let log = open_log(data_dir).map_err(NodeError::CannotRecover)?;
    Ok(log.history().switches().iter().map(entry).collect())
}

/// The error says why the file may hide a fence. Unlike a server, a survivor has no members who would tell it again.
pub(super) fn successors(data_dir: &Path, system_id: SystemId) -> Result<Successors, String> {
    let read = read_successors(&RealFiles, data_dir, system_id).unwrap_or_else(|error| Err(error.to_string()));
    let path = data_dir.join(SUCCESSORS);
    read.map_err(|why| {
        format!("another cluster may have replaced this one, because {} cannot be read: {why}", path.display())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_file_proves_that_no_successor_is_known() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(SUCCESSORS);
        let read = || successors(dir.path(), SystemId::new(1));
        assert_eq!(read(), Ok(Successors::default()));

        std::fs::write(&file, "{").unwrap();
        assert!(read().unwrap_err().contains("malformed"));

        std::fs::remove_file(&file).unwrap();
        std::fs::create_dir(&file).unwrap();
        assert!(read().unwrap_err().contains("cannot be read"));
    }
}
