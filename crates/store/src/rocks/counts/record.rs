//! Keeps the counted ranges in the family `meta`, so that a restart, a seed and a restore find them.
//!
//! The **record** lists all counted ranges, and then the keys that were created or deleted since. Each batch appends its own
//! changes, so the record matches the applied position after a crash and in every checkpoint. It begins again when the changes
//! would outgrow the list. Its size therefore follows that of the list, and its cost follows the number of changes.
//!
//! ```text
//! "counts"                  ->  applied position | length of the record u64 LE | CRC-32C of the record u32 LE
//! "counts" | index, u64 BE  ->  one page of the record
//! an item of the record:        tag u8 | length u32 LE | key | number of keys u64 LE (only with TAG_RANGE)
//! ```
//!
//! Older binaries ignore these entries. If one has applied records, the position here is behind, because a store never goes back.
//! Such a record is not used, and neither is a damaged one.

use bytes::{Buf, BufMut, Bytes};
use rocksdb::{AsColumnFamilyRef, DB, WriteBatch};
use understudy_types::Position;

use super::Change;
use super::ranges::{CountedRange, CountedRanges, after_change};
use crate::rocks::encoding::{decode_position, encode_position};
use crate::rocks::long_read::LongRead;
use crate::rocks::options::META;
use crate::rocks::tuning::COUNTS_CHANGES_FACTOR;

pub(super) const HEAD: &[u8] = b"counts";
/// A batch with changes writes the last page again, so pages are small. Those beyond the end stay until they are overwritten.
const PAGE_BYTES: usize = 256;
const ITEM_HEADER_BYTES: usize = 5;

const TAG_RANGE: u8 = 0;
const TAG_RANGE_WITHOUT_NUMBER: u8 = 1;
const TAG_CREATION: u8 = 2;
const TAG_DELETION: u8 = 3;

/// What is needed to continue a record. The default stands for a store without a usable one.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordEnd {
    full_pages: u64,
    last_page: Vec<u8>,
    checksum: u32,
    /// The size of the list of counted ranges.
    list_bytes: u64,
    /// [`CountedRanges::revision`] at the time of that list.
    pub(super) revision: u64,
}

impl RecordEnd {
    /// Begins a new record in `batch`, which ends at `applied`.
    pub(super) fn begin(list: &List, applied: Position, batch: &mut WriteBatch, meta: &impl AsColumnFamilyRef) -> Self {
        let mut end = Self { list_bytes: list.items.len() as u64, revision: list.revision, ..Self::default() };
        end.append(&list.items, batch, meta);
        end.put_head(applied, batch, meta);
        end
    }

    pub(super) fn has_room_for(&self, changes: &[Change<'_>]) -> bool {
        let added: usize = changes.iter().map(|change| ITEM_HEADER_BYTES + change.key.len()).sum();
        self.bytes() + (added as u64) < (1 + COUNTS_CHANGES_FACTOR) * self.list_bytes
    }

    /// Continues the record in `batch`, which ends at `applied`.
    pub(super) fn advance(
        &mut self,
        changes: &[Change<'_>],
        applied: Position,
        batch: &mut WriteBatch,
        meta: &impl AsColumnFamilyRef,
    ) {
        let mut items = Vec::new();
        for change in changes {
            put_item(&mut items, if change.is_deletion { TAG_DELETION } else { TAG_CREATION }, &change.key);
        }
        self.append(&items, batch, meta);
        self.put_head(applied, batch, meta);
    }

    fn put_head(&self, applied: Position, batch: &mut WriteBatch, meta: &impl AsColumnFamilyRef) {
        let head = [&encode_position(applied)[..], &self.bytes().to_le_bytes(), &self.checksum.to_le_bytes()].concat();
        batch.put_cf(meta, HEAD, head);
    }

    fn bytes(&self) -> u64 {
        self.full_pages * PAGE_BYTES as u64 + self.last_page.len() as u64
    }

    fn append(&mut self, mut items: &[u8], batch: &mut WriteBatch, meta: &impl AsColumnFamilyRef) {
        self.checksum = crc32c::crc32c_append(self.checksum, items);
        while !items.is_empty() {
            let (fitting, rest) = items.split_at(items.len().min(PAGE_BYTES - self.last_page.len()));
            items = rest;
            self.last_page.extend_from_slice(fitting);
            batch.put_cf(meta, page_key(self.full_pages), &self.last_page);

            if self.last_page.len() == PAGE_BYTES {
                self.full_pages += 1;
                self.last_page.clear();
            }
        }
    }
}

/// A copy of the counted ranges, with which a record begins.
pub(super) struct List {
    items: Vec<u8>,
    revision: u64,
}

impl List {
    /// Includes `changes`, which the counted ranges do not have yet.
    pub(super) fn of(counted_ranges: &CountedRanges, changes: &[Change<'_>]) -> Self {
        let ranges = counted_ranges.all();
        let mut numbers = Vec::from_iter(ranges.iter().map(|range| range.keys));
        for change in changes {
            let keys = &mut numbers[counted_ranges.index_of(&change.key)];
            *keys = after_change(*keys, change.is_deletion);
        }

        let mut items = Vec::new();
        for (CountedRange { start, .. }, keys) in ranges.iter().zip(numbers) {
            put_item(&mut items, if keys.is_some() { TAG_RANGE } else { TAG_RANGE_WITHOUT_NUMBER }, start);
            if let Some(keys) = keys {
                items.put_u64_le(keys);
            }
        }
        Self { items, revision: counted_ranges.revision }
    }
}

pub(super) fn page_key(index: u64) -> Vec<u8> {
    [HEAD, &index.to_be_bytes()[..]].concat()
}

fn put_item(items: &mut Vec<u8>, tag: u8, key: &[u8]) {
    items.put_u8(tag);
    items.put_u32_le(key.len().try_into().expect("a key is short"));
    items.put_slice(key);
}

/// The counted ranges as of `applied`; `None` if the record is missing, unreadable, damaged or of another position.
pub(super) fn read(db: &DB, applied: Position) -> Option<(Vec<CountedRange>, RecordEnd)> {
    let mut entries = LongRead::new(db, META, HEAD, Some(page_key(u64::MAX)));
    let (_, head) = entries.entry().ok()?.filter(|(key, _)| *key == HEAD)?;
    let (head, checksum) = head.split_last_chunk()?;
    let (position, length) = head.split_last_chunk()?;
    let checksum = u32::from_le_bytes(*checksum);
    let length = usize::try_from(u64::from_le_bytes(*length)).ok()?;
    if decode_position(position)? != applied {
        return None;
    }

    let mut record = Vec::new();
    while record.len() < length {
        entries.advance();
        record.extend_from_slice(entries.entry().ok()??.1);
    }
    if record.len() != length || crc32c::crc32c(&record) != checksum {
        return None;
    }

    let (ranges, list_bytes) = decode(&record)?;
    let full_pages = length / PAGE_BYTES;
    let last_page = record[full_pages * PAGE_BYTES..].to_vec();
    let end = RecordEnd { full_pages: full_pages as u64, last_page, checksum, list_bytes, revision: 0 };
    Some((ranges, end))
}

/// Also returns the size of the list.
fn decode(record: &[u8]) -> Option<(Vec<CountedRange>, u64)> {
    let mut ranges: Vec<CountedRange> = Vec::new();
    let mut list_bytes = 0;
    let mut rest = record;
    while let Ok(tag) = rest.try_get_u8() {
        let length = rest.try_get_u32_le().ok()? as usize;
        let key = rest.split_off(..length)?;
        match tag {
            TAG_RANGE | TAG_RANGE_WITHOUT_NUMBER => {
                let keys = if tag == TAG_RANGE { Some(rest.try_get_u64_le().ok()?) } else { None };
                ranges.push(CountedRange { start: Bytes::copy_from_slice(key), keys, is_restored: true });
                list_bytes = record.len() - rest.len();
            }
            TAG_CREATION | TAG_DELETION => {
                let index = ranges.partition_point(|range| *range.start <= *key).checked_sub(1)?;
                ranges[index].keys = after_change(ranges[index].keys, tag == TAG_DELETION);
            }
            _ => return None,
        }
    }

    let covers_all_keys = ranges.first()?.start.is_empty() && ranges.is_sorted_by(|one, next| one.start < next.start);
    covers_all_keys.then_some((ranges, list_bytes as u64))
}
