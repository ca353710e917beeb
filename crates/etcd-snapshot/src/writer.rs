//! Makes a snapshot of one revision. All earlier revisions are compacted in it.

use std::io;
use std::path::PathBuf;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Buf;
use prost::Message;
use understudy_etcd_api::mvccpb::KeyValue;

use crate::auth::Auth;
use crate::bolt::write::{Builder, Layout};
use crate::sort::{RUN_BYTES, SortedRecords, Sorter};
use crate::{COMPACTION_KEYS, KEY_BUCKET, LEASE_BUCKET, META_BUCKET, StoredLease, TOMBSTONE};

const CHUNK_BYTES: usize = 256 << 10;

pub struct SnapshotWriter {
    revision: i64,
    auth: Auth,
    keys: Sorter,
    leases: Sorter,
}

impl SnapshotWriter {
    /// Large data needs its size in `scratch_dir`, until the writer is gone.
    pub fn new(revision: i64, auth: Auth, scratch_dir: PathBuf) -> Self {
        Self {
            revision,
            auth,
            keys: Sorter::new(scratch_dir.clone(), RUN_BYTES),
            leases: Sorter::new(scratch_dir, RUN_BYTES / 4),
        }
    }

    pub fn uses_disk(&self) -> bool {
        self.keys.uses_disk() || self.leases.uses_disk()
    }

    /// Keys may come in any order. None may be newer than the snapshot.
    pub fn add_key(&mut self, entry: &KeyValue) -> io::Result<()> {
        self.keys.push(&entry.mod_revision.to_be_bytes(), &entry.encode_to_vec())
    }

    /// Replaces an earlier lease with this id.
    pub fn add_lease(&mut self, id: i64, ttl_seconds: i64) -> io::Result<()> {
        self.leases.push(&id.to_be_bytes(), &StoredLease { id, ttl_seconds }.encode_to_vec())
    }

    /// `send` gets each chunk, and the number of bytes that follow it. As in etcd, the hash comes last and is not counted.
    pub fn finish(
        self,
        is_wanted: impl Fn() -> bool,
        mut send: impl FnMut(Vec<u8>, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        let content = Content {
            revision: self.revision,
            auth: self.auth,
            keys: self.keys.finish(),
            leases: self.leases.finish(),
        };
        // The first pages name the last one, so the trees are built twice.
        let layout = content.build(|_| if is_wanted() { Ok(()) } else { Err(io::ErrorKind::BrokenPipe.into()) })?;

        let mut hash = Context::new(&SHA256);
        let mut remaining = layout.file_bytes();
        let mut unsent = layout.first_pages();
        content.build(|node| {
            unsent.extend_from_slice(node);
            if unsent.len() as u64 >= remaining.min(CHUNK_BYTES as u64 / 2) {
                hash.update(&unsent);
                for chunk in unsent.chunks(CHUNK_BYTES) {
                    remaining -= chunk.len() as u64;
                    send(chunk.to_vec(), remaining)?;
                }
                unsent.clear();
            }
            Ok(())
        })?;
        send(hash.finish().as_ref().to_vec(), 0)
    }
}

pub(crate) fn revision_key(revision: i64, number: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &number.to_be_bytes()].concat()
}

struct Content {
    revision: i64,
    auth: Auth,
    keys: SortedRecords,
    leases: SortedRecords,
}

impl Content {
    fn build(&self, emit: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<Layout> {
        let mut builder = Builder::new(emit);
        builder.end_bucket(b"alarm")?;
        self.auth.write(&mut builder)?;
        builder.end_bucket(b"cluster")?;

        let mut keys = self.keys.merge()?;
        let mut last = 0;
        let mut number = 0;
        while let Some((revision, entry)) = keys.next_record()? {
            let revision = revision.as_slice().get_i64();
            number = if revision == last { number + 1 } else { 0 };
            last = revision;
            builder.put(revision_key(revision, number), entry)?;
        }
        // etcd's tools take the revision from the last entry. No read or watch sees a deletion of the empty key.
        if last < self.revision {
            builder.put([revision_key(self.revision, 0), vec![TOMBSTONE]].concat(), Vec::new())?;
        }
        builder.end_bucket(KEY_BUCKET)?;

        let mut leases = self.leases.merge()?;
        while let Some((id, lease)) = leases.next_newest()? {
            builder.put(id, lease)?;
        }
        builder.end_bucket(LEASE_BUCKET)?;
        builder.end_bucket(b"members")?;
        builder.end_bucket(b"members_removed")?;

        for key in COMPACTION_KEYS {
            builder.put(key.to_vec(), revision_key(self.revision, 0))?;
        }
        builder.end_bucket(META_BUCKET)?;
        builder.finish()
    }
}
