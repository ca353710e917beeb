//! What can keep a node from starting, or end it.

use std::path::PathBuf;

use understudy_engine::OpenError;
use understudy_raft::ControlError;
use understudy_store::StoreError;
use understudy_types::OldRelease;
use understudy_types::text::{KEEP_OLD_DIRECTORY, with_causes};

use crate::directory::identity::{DataDirError, SALVAGE};
use crate::exposure::Unprotected;

/// Why a node did not start, or ended by itself.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Raft(#[from] ControlError),
    #[error(
        "the raft log in {path} is damaged: {what}; this node knows no other voter that could repair it, so nothing was \
         changed; if there is one, name it in --join; otherwise run understudy recover --replace --without-users, \
         {SALVAGE}; {KEEP_OLD_DIRECTORY}"
    )]
    RaftLogLost { path: PathBuf, what: String },
    #[error(
        "the restored data in {path} becomes a new cluster with this node as its first member: start it without {flag}, then start \
         other nodes with an empty directory and --join {address}"
    )]
    StartsAlone {
        path: PathBuf,
        /// The setting that names other nodes.
        flag: &'static str,
        /// Where the other nodes reach this one.
        address: String,
    },
    #[error(
        "data directory {path} belongs to a cluster of its own and never followed {wanted}; to follow that cluster, keep this \
         directory and choose a new --data-dir; to run it as a member that may accept writes, remove --standby-of"
    )]
    NeverFollowed { path: PathBuf, wanted: String },
    #[error("cannot open the store in {path}: {source}")]
    Store { path: PathBuf, source: StoreError },
    /// The WAL or the store does not open.
    #[error("{}", with_causes(.0))]
    Engine(#[from] OpenError),
    /// A file of the store or the WAL is damaged or unreadable.
    #[error(
        "the data in {path} cannot be used: {found}; no other {} has it, so nothing of it is touched: check the disks and \
         mounts, and start again; if the fault stays, run understudy recover --replace{}, or restore a backup into another directory, \
         with any surviving wal/ as --unfinished-dir",
        if .spares.is_some() { "voter" } else { "node" },
        .spares.as_ref().map(|spares| format!(" here or on the spare {spares}")).unwrap_or_default()
    )]
    OnlyCopy { path: PathBuf, found: String, spares: Option<String> },
    /// The repository continues the WAL of a sole voter.
    #[error(
        "the data in {path} has gone back to an earlier state: {found}; it is not served, because it would hand out lower fencing \
         tokens; to get the later commits, {advice}; to go back on purpose, restore that moment into another directory"
    )]
    Outdated { path: PathBuf, found: String, advice: String },
    #[error(
        "the data directory has vanished while the server ran ({what}); put it back, or start with an empty directory and replace \
         the member"
    )]
    Vanished { what: String },
    #[error(transparent)]
    Unprotected(#[from] Unprotected),
    #[error(transparent)]
    OldRelease(#[from] OldRelease),
    /// A member of the cluster refused this node.
    #[error("this node cannot join the cluster: {why}")]
    CannotJoin { why: String },
    /// `understudy recover` refuses the directory.
    #[error("{0}")]
    CannotRecover(String),
    #[error("the node stops: {0}")]
    Failed(String),
}
