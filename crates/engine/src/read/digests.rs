//! Digests of keys, by which members compare their data.
//!
//! A digest covers what a read returns, which depends only on the WAL (INV-ORDER). Old versions, tombstones and request ids are left
//! out, because each node removes them at its own time.

use bytes::Bytes;
use understudy_store::{EntryRef, KeyRange, PageLimit, Scan, Space};
use understudy_types::Lsn;

use crate::engine::Engine;
use crate::error::ReadError;

/// Small enough to be hashed while it is in the cache of the CPU.
const READ: PageLimit = PageLimit { entries_max: 512, bytes_max: 256 << 10 };
/// The reads of a page whose digests go into one message, and of one that is only summed up.
const LISTED_READS_MAX: u64 = 4;
const SUMMED_READS_MAX: u64 = 64;

#[derive(Debug, Default)]
pub struct DigestPage {
    /// The XOR of all digests.
    pub sum: u128,
    pub keys: u64,
    /// Each key with its digest, in ascending order; empty unless a list was asked for.
    pub digests: Vec<(Bytes, u128)>,
    /// The size of the keys and their values.
    pub bytes: u64,
    /// Where the next page begins. Nodes with the same data may end their pages at different keys.
    pub next: Option<Bytes>,
}

impl Engine {
    /// Reads the first page of `range`. Blocks on IO.
    pub fn digests(&self, space: Space, range: KeyRange, at: Lsn, list: bool) -> Result<DigestPage, ReadError> {
        let reads_max = if list { LISTED_READS_MAX } else { SUMMED_READS_MAX };
        let mut scan = Scan { space, ..Scan::new(range, READ) };
        let mut page = DigestPage::default();
        let mut buffer = Vec::new();
        while scan.pages_read < reads_max && page.bytes < reads_max * READ.bytes_max as u64 {
            let read = self.read_snapshot(at, |snapshot| Ok(snapshot.scan_uncached(&scan)?))?;
            for entry in read.entries.iter() {
                let digest = digest(entry, &mut buffer);
                page.sum ^= digest;
                page.keys += 1;
                page.bytes += (entry.key.len() + entry.value.len()) as u64;
                page.digests.extend(list.then(|| (Bytes::copy_from_slice(entry.key), digest)));
            }

            let Some(next) = read.next else { return Ok(page) };
            scan.continue_at(next);
        }
        Ok(DigestPage { next: Some(scan.range.start), ..page })
    }
}

/// Members with different binaries compare these digests, so the hashed bytes must never change.
fn digest(EntryRef { key, value, version, meta }: EntryRef<'_>, buffer: &mut Vec<u8>) -> u128 {
    buffer.clear();
    buffer.extend_from_slice(&(key.len() as u64).to_le_bytes());
    buffer.extend_from_slice(key);
    buffer.extend_from_slice(&version.timeline.get().to_le_bytes());
    buffer.extend_from_slice(&version.lsn.get().to_le_bytes());
    meta.encode(buffer);
    buffer.extend_from_slice(value);

    u128::from_le_bytes(*blake3::hash(buffer).as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use understudy_types::{Position, TimelineId};
    use understudy_wal::{Expiry, KeyMeta};

    use super::*;

    #[test]
    fn the_hashed_bytes_are_fixed_and_include_the_version_and_the_metadata() {
        let version = Position::new(TimelineId::new(2), Lsn::new(3));
        let meta = KeyMeta { expiry: Expiry::At(4), ..KeyMeta::default() };
        let entry = EntryRef { key: b"k", value: b"v", version, meta: &meta };

        let expected = blake3::hash(b"\x01\0\0\0\0\0\0\0k\x02\0\0\0\x03\0\0\0\0\0\0\0\x02\x04\0\0\0\0\0\0\0v");
        assert_eq!(digest(entry, &mut vec![9]).to_le_bytes(), expected.as_bytes()[..16]);
    }
}
