//! Encodes the commits of one batch as the entries that RocksDB stores.

use rocksdb::{AsColumnFamilyRef, WriteBatch};
use understudy_wal::{CommitRecord, DecodedRecord, Record};

use crate::api::Space;
use crate::key;
use crate::rocks::encoding::{Version, encode_value};
use crate::rocks::gc::samples::Kind;
use crate::rocks::requests;
use crate::rocks::shared::Shared;

/// About what an entry needs in a batch beyond its bytes in the WAL.
const ENTRY_OVERHEAD_BYTES: u64 = 32;
/// Enough for the position and the time, which every batch stores.
const META_BYTES: u64 = 256;

/// An empty batch that rarely has to grow. Growing would copy all of its values again.
pub(super) fn with_room_for(records: &[DecodedRecord]) -> WriteBatch {
    let mut bytes = META_BYTES;
    for decoded in records {
        if let Record::Commit(commit) = &decoded.record {
            let entries = commit.ops.len() + commit.system.len() + 1;
            bytes += commit.encoded_bytes() + ENTRY_OVERHEAD_BYTES * entries as u64;
        }
    }
    WriteBatch::with_capacity_bytes(usize::try_from(bytes).unwrap_or(0))
}

/// Encoded keys with their stored values.
#[derive(Default)]
pub(super) struct Entries {
    versions: Vec<(Vec<u8>, Vec<u8>)>,
    requests: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Entries {
    /// Adds the commit in `record`. Also offers its entries as samples, and inserts its request id into the filters.
    pub(super) fn add(&mut self, commit: &CommitRecord, record: &DecodedRecord, has_metadata: bool, shared: &Shared) {
        let DecodedRecord { end, timeline, time_us, .. } = *record;
        let mut samples = shared.samples();
        for (space, op) in Space::ops_of(commit) {
            let encoded = key::with_version(key::encode_prefix_in(space, op.key()), end);
            let stored = encode_value(op, timeline, space.stamp_time_us(has_metadata, time_us));
            samples.offer(Kind::of_version(&stored), &encoded);
            self.versions.push((encoded, stored));
        }
        if let Some(id) = &commit.request_id {
            let encoded = key::encode_request(id, end);
            samples.offer(Kind::Request, &encoded);
            shared.id_filters().insert(id, end);
            self.requests.push((encoded, requests::encode(timeline, time_us, commit.request_outcome())));
        }
    }

    /// Sorted keys share much of their way through a memtable, which is then in the CPU's caches.
    pub(super) fn put_sorted<F: AsColumnFamilyRef>(&mut self, batch: &mut WriteBatch, data: &F, requests: &F) {
        for (family, entries) in [(data, &mut self.versions), (requests, &mut self.requests)] {
            // The sort must be stable: several operations of one commit on one key write the same entry, and the last one wins.
            entries.sort_by(|(one, _), (other, _)| one.cmp(other));
            entries.iter().for_each(|(encoded, stored)| batch.put_cf(family, encoded, stored));
        }
    }

    pub(super) fn versions(&self) -> impl Iterator<Item = Version<'_>> {
        self.versions.iter().map(|(encoded, stored)| Version::of(encoded, stored).expect("it was just encoded"))
    }
}
