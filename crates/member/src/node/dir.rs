//! What a node does in its data directory before it opens anything there.

use std::fs::File;
use std::sync::Arc;

use tokio::sync::watch;
use understudy_backup::checkpoint::Checkpoints;
use understudy_rules::resources::disk::DiskSpace;
use understudy_types::data_dir::{IDENTITY, PROMISES, STORE};
use understudy_types::{FileError, NodeId, SystemId};
use understudy_wal::small_file;

use super::start::check_starts_alone;
use super::{NodeConfig, NodeError};
use crate::directory::disk::watch_space;
use crate::directory::identity::DataDirError;
use crate::directory::lost_raft_state::{self, LostRaftState};
use crate::directory::start::DataDir;
use crate::machine::Machine;

/// The data directory of this node, locked.
pub struct NodeDir {
    pub(super) machine: Machine,
    pub(super) data_dir: DataDir,
    pub(super) space: watch::Receiver<DiskSpace>,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) lost_raft_state: LostRaftState,
}

impl NodeDir {
    /// Blocks on IO.
    pub fn open(config: &NodeConfig, machine: Machine) -> Result<Self, NodeError> {
        check_starts_alone(config)?;
        let data_dir = DataDir::open(&*machine.files, &config.data_dir, &config.name, config.segment_size)?;
        // Before anything else is written or opened: on a full disk the reserve makes room for it.
        let space = watch_space(
            Arc::clone(&machine.files),
            data_dir.path(),
            config.disk_reserve,
            data_dir.identity().segment_size,
        );
        let space = space.map_err(FileError::of("measure", &config.data_dir)).map_err(DataDirError::from)?;
        if config.data_dir.join(STORE).is_symlink() {
            tracing::warn!(
                "store/ is a link, which a seed replaces by a directory; only wal/ can have a disk of its own"
            );
        }
        let checkpoints = Arc::new(Checkpoints::new(&config.data_dir));

        let identity = data_dir.identity();
        let is_member = identity.system_id != SystemId::default();
        let lost_raft_state = if is_member {
            lost_raft_state::check(config, &machine.files, identity.node_id)?
        } else {
            LostRaftState::default()
        };
        // The other small files are rewritten often.
        for name in [IDENTITY, PROMISES] {
            if let Err(error) = small_file::upgrade(&*machine.files, &config.data_dir.join(name)) {
                tracing::info!(name, %error, "cannot add a checksum to a file; the next start tries again");
            }
        }
        Ok(Self { machine, data_dir, space, checkpoints, lost_raft_state })
    }

    pub fn belongs_to_cluster(&self) -> bool {
        self.data_dir.identity().system_id != SystemId::default()
    }

    /// Keeps the directory locked. Calls may hold the store open after the node has stopped.
    pub fn lock(&self) -> Arc<File> {
        Arc::clone(&self.data_dir.lock)
    }

    pub fn node_id(&self) -> NodeId {
        self.data_dir.identity().node_id
    }
}
