//! Why an import has ended early.

use understudy_client::ClientError;
use understudy_types::limits::LimitError;

/// Keys in messages are escaped, and cut after this many characters.
const KEY_CHARS_MAX: usize = 80;

#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The addresses or the TLS files of etcd.
    #[error("{0}")]
    Options(String),
    #[error("no member of etcd answers ({0}); check its addresses, and whether it needs TLS")]
    Unreachable(String),
    #[error("etcd at {address} refuses: {why}")]
    Refused { address: String, why: String },
    #[error("etcd needs a login; give --from-user and --from-password-file")]
    NoLogin,
    #[error("{0} belongs to another cluster of etcd than the other addresses; give the members of one cluster")]
    MixedClusters(String),
    #[error("the source is the etcd port of the target; name another cluster")]
    SameCluster,
    #[error("etcd is compacted faster than it can be read; compact it less often during the import")]
    Compacted,
    #[error(
        "the target already has keys, such as \"{0}\"; --replace overwrites them, and deletes those that etcd lacks"
    )]
    NotEmpty(String),
    #[error("the target changes during the comparison (differing keys: {keys}); stop its other writers")]
    TargetWritten { keys: u64 },
    /// The command adds the advice to run it again with `--replace`.
    #[error("the lease {id:016x} has expired in the target during the comparison, and its keys are missing there")]
    LeaseExpired { id: i64 },
    #[error("cannot import \"{key}\": {limit}")]
    TooLarge { key: String, limit: LimitError },
    #[error("cannot read the snapshot: {0}")]
    Snapshot(std::io::Error),
    #[error(transparent)]
    Target(#[from] ClientError),
}

pub(crate) fn shown(key: &[u8]) -> String {
    understudy_api::convert::escape(key, KEY_CHARS_MAX)
}
