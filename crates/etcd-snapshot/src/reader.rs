//! Reads the newest keys and the leases of a snapshot, or of a member's file `member/snap/db`, which has no hash.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use bytes::{Buf, Bytes};
use prost::Message;
use understudy_etcd_api::mvccpb::KeyValue;

use crate::bolt::read::{Bolt, Entry, read_at};
use crate::sort::{Merge, RUN_BYTES, Sorted, Sorter};
use crate::{COMPACTION_KEYS, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, StoredLease, TOMBSTONE, damaged};

/// Every page size is a multiple of this, so the length of a file tells whether a hash follows.
const SECTOR_BYTES: u64 = 512;
const HASH_CHUNK_BYTES: usize = 1 << 20;

pub struct SnapshotReader {
    pub revision: i64,
    /// The TTL in seconds, by the id.
    pub leases: BTreeMap<i64, i64>,
    /// Without a hash, damage within a key or a value goes unnoticed.
    pub has_hash: bool,
    file: Arc<File>,
    /// For each version of each key, its offset and length in the file; nothing for a deletion.
    versions: Sorted,
}

impl SnapshotReader {
    /// Checks the whole file. Many keys are sorted in `scratch_dir`, without their values.
    pub fn open(file: File, scratch_dir: PathBuf) -> io::Result<Self> {
        let mut file_bytes = file.metadata()?.len();
        let has_hash = file_bytes % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64;
        if has_hash {
            file_bytes -= SHA256_OUTPUT_LEN as u64;
            check_hash(&file, file_bytes)?;
        }
        let bolt = Bolt::open(&file, file_bytes)?;

        let mut revision = 1;
        let mut versions = Sorter::new(scratch_dir, RUN_BYTES);
        bolt.visit(KEY_BUCKET, |entry| {
            revision = add_version(&mut versions, &entry)?;
            Ok(())
        })?;

        // A compaction may have removed the last revisions.
        bolt.visit(META_BUCKET, |entry| {
            if COMPACTION_KEYS.contains(&&entry.key[..]) {
                revision = parse_revision(&entry.value)?.0.max(revision);
            }
            Ok(())
        })?;

        let mut leases = BTreeMap::new();
        bolt.visit(LEASE_BUCKET, |entry| {
            let is_valid = |lease: &StoredLease| entry.key[..] == lease.id.to_be_bytes() && lease.ttl_seconds > 0;
            let lease = StoredLease::decode(&entry.value[..]).ok().filter(is_valid);
            let lease = lease.ok_or_else(|| damaged("a lease is malformed"))?;
            leases.insert(lease.id, lease.ttl_seconds);
            Ok(())
        })?;
        Ok(Self { revision, leases, has_hash, file: Arc::new(file), versions: versions.finish() })
    }

    /// The keys with `prefix` that exist at [`Self::revision`], in ascending order.
    pub fn keys(&self, prefix: Bytes) -> io::Result<Keys> {
        Ok(Keys { file: Arc::clone(&self.file), versions: self.versions.merge()?, prefix })
    }
}

pub struct Keys {
    file: Arc<File>,
    versions: Merge,
    prefix: Bytes,
}

impl Keys {
    /// `None` at the end.
    pub fn next_entry(&mut self) -> io::Result<Option<KeyValue>> {
        while let Some((key, location)) = self.versions.next_newest()? {
            let mut location = location.as_slice();
            if key.starts_with(&self.prefix) && !location.is_empty() {
                let offset = location.get_u64();
                return decode(read_at(&self.file, offset, location.get_u64() as usize)?).map(Some);
            }
        }
        Ok(None)
    }
}

fn check_hash(file: &File, file_bytes: u64) -> io::Result<()> {
    let mut hash = Context::new(&SHA256);
    for offset in (0..file_bytes).step_by(HASH_CHUNK_BYTES) {
        hash.update(&read_at(file, offset, HASH_CHUNK_BYTES.min((file_bytes - offset) as usize))?);
    }
    let stored = read_at(file, file_bytes, SHA256_OUTPUT_LEN)?;
    if hash.finish().as_ref() == &stored[..] { Ok(()) } else { Err(damaged("its SHA-256 is wrong")) }
}

/// Returns the revision of the entry.
fn add_version(versions: &mut Sorter, entry: &Entry) -> io::Result<i64> {
    let (revision, is_deletion) = parse_revision(&entry.key)?;
    // An empty entry only raises the revision, as after etcdutl's --bump-revision.
    if entry.value.is_empty() {
        return Ok(revision);
    }

    let version = decode(entry.value.clone())?;
    if is_deletion {
        versions.push(&version.key, &[])?;
    } else if version.mod_revision == revision && !version.key.is_empty() {
        versions.push(&version.key, [entry.offset, entry.value.len() as u64].map(u64::to_be_bytes).as_flattened())?;
    } else {
        return Err(damaged("a key does not match its revision"));
    }
    Ok(revision)
}

fn decode(stored: Bytes) -> io::Result<KeyValue> {
    KeyValue::decode(stored).map_err(|_| damaged("a key is malformed"))
}

/// Also returns whether it marks a deletion.
fn parse_revision(mut key: &[u8]) -> io::Result<(i64, bool)> {
    let revision = key.try_get_i64().ok();
    match (revision, key.split_first_chunk::<9>()) {
        (Some(revision @ 0..), Some(([b'_', ..], mark @ ([] | [TOMBSTONE])))) => Ok((revision, !mark.is_empty())),
        _ => Err(damaged("a revision is malformed")),
    }
}
