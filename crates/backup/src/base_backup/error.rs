use std::path::PathBuf;

use understudy_types::FileError;
use understudy_types::Position;
use understudy_types::text::with_causes;

use crate::checkpoint::CheckpointError;
use crate::problem::Problem;
use crate::repository::RepositoryError;

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot copy the store: {}", with_causes(.0))]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error("{} is damaged: {reason}; back up another node, or use \"wal switch\" first", path.display())]
    DamagedWal { path: PathBuf, reason: String },
    /// Only possible in mode `async`.
    #[error(
        "the data of this node ends at {at}, which is not on the timeline history of the cluster: back up another node"
    )]
    OffHistory { at: Position },
    #[error(transparent)]
    Io(#[from] FileError),
    /// Somebody removed files of the repository, or this process was suspended for a day.
    #[error(
        "{missing} files of the backup disappeared from {url}, or were found damaged, before it was complete, so it was \
         removed: make another backup"
    )]
    Disappeared { missing: usize, url: String },
    #[error(
        "reading the list of backups in {url} takes so long that nothing can be removed safely: repeat this when the \
         repository answers faster"
    )]
    SlowRepository { url: String },
    #[error("nothing was removed, because {why}; repair that, or move it out of the repository")]
    Unreadable { why: String },
    #[error("there is no backup {id} in {url}: \"understudy backup list\" shows all")]
    Unknown { id: String, url: String },
    #[error("there is no backup in {url}: make one with \"backup create\"")]
    NoBackups { url: String },
    #[error("this node is not a member of the cluster yet: back up another node")]
    NotMember,
    #[error("the client received nothing for two minutes, or has disconnected")]
    ClientGone,
    /// The reason of the node that sends the backup.
    #[error("{0}")]
    Sender(String),
    /// The sender violated the protocol.
    #[error("received {found}, expected {expected}: the client and the node may be of different versions")]
    Malformed { expected: &'static str, found: String },
}

impl BackupError {
    pub fn problem(&self) -> Problem {
        if let Self::Repository(error) = self { error.problem() } else { self.to_string().into() }
    }
}
