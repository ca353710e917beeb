//! Writes and reads the snapshots of etcd 3.4 and 3.5: a bbolt file, followed by its SHA-256. All calls block on IO.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `auth` | `authEnabled`, `authRevision` | the byte 1; a u64 BE |
//! | `authRoles`, `authUsers` | a name | a role or a user, as protobuf |
//! | `key` | revision u64 BE, `_`, number within the revision u64 BE, and `t` for a deletion | a `KeyValue` |
//! | `lease` | id u64 BE | the id and the TTL, as protobuf |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | a revision, as in the bucket `key` |
//!
//! etcd orders its keys by revision and Understudy by name, so both directions sort in a temporary file. A damaged snapshot is
//! an error of the kind [`std::io::ErrorKind::InvalidData`].

mod auth;
mod bolt;
mod reader;
mod sort;
mod writer;

pub use auth::Auth;
pub use reader::{Keys, SnapshotReader};
pub use writer::SnapshotWriter;

const KEY_BUCKET: &[u8] = b"key";
const LEASE_BUCKET: &[u8] = b"lease";
const META_BUCKET: &[u8] = b"meta";
const COMPACTION_KEYS: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];
const TOMBSTONE: u8 = b't';

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct StoredLease {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl_seconds: i64,
}

fn damaged(what: &str) -> std::io::Error {
    let message = format!("it is damaged, or no snapshot of etcd: {what}; use another copy");
    std::io::Error::new(std::io::ErrorKind::InvalidData, message)
}

fn torn(what: &str) -> std::io::Error {
    let message = format!(
        "it was copied while etcd wrote it, or is damaged: {what}; use `etcdctl snapshot save`, or stop etcd before the copy"
    );
    std::io::Error::new(std::io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests;
