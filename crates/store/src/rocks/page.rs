//! Fills one page of a scan.

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use understudy_types::{Lsn, Position};

use crate::api::{Scan, ScanEntry, ScanPage, Space, StoreError, Values};
use crate::key;
use crate::rocks::RocksStore;
use crate::rocks::cache::iterators::ReadMode;
use crate::rocks::cursor::Cursor;
use crate::rocks::encoding::{Stored, decode_value};
use crate::rocks::tuning::{CACHED_PAGE_KEYS_MAX, PAGE_BUFFER_BYTES_MAX, PAGE_BUFFER_ENTRIES_MAX, PAGE_KEYS_MAX};

pub(super) fn read(store: &RocksStore, scan: &Scan, at: Lsn, mode: ReadMode) -> Result<ScanPage, StoreError> {
    let mut page = ScanPage::default();
    if scan.range.is_empty() {
        return Ok(page);
    }

    let mut cursor = Cursor::new(store, scan, at, mode);
    let mut keys_left = if mode == ReadMode::CacheOnly { CACHED_PAGE_KEYS_MAX } else { PAGE_KEYS_MAX };
    let mut buffer = BytesMut::new();
    let mut bytes = 0;
    let has_more = loop {
        if !cursor.advance()? {
            break false;
        }
        if keys_left == 0 {
            break true;
        }
        keys_left -= 1;

        let Some(version) = cursor.version()? else { continue };
        let stored = decode_value(version.stored).ok_or_else(|| store.corrupt("a value"))?;
        let Stored::Put { timeline, meta, value } = stored else { continue };
        let key = decode_key(store, scan.space, version.prefix)?;

        // An omitted value was read from the disk all the same.
        bytes += key.len() + if scan.values == Values::Read { value.len() } else { version.stored.len() };
        let entries_left = scan.limit.entries_max.saturating_sub(page.entries.len());
        if (entries_left == 0 || bytes > scan.limit.bytes_max) && !page.entries.is_empty() {
            break true;
        }

        if page.entries.is_empty() {
            page.entries.reserve(entries_left.min(PAGE_BUFFER_ENTRIES_MAX));
        }
        let value = if scan.values == Values::Read { value } else { &[] };
        let (key, value) = copy_entry(&mut buffer, &key, value, entries_left);
        let meta = meta.written_at(version.lsn);
        page.entries.push(ScanEntry { key, value, version: Position::new(timeline, version.lsn), meta });
    };

    if has_more {
        page.next = Some(decode_key(store, scan.space, cursor.prefix())?.into_owned().into());
    }
    cursor.finish();
    Ok(page)
}

fn decode_key<'k>(store: &RocksStore, space: Space, prefix: &'k [u8]) -> Result<Cow<'k, [u8]>, StoreError> {
    prefix.strip_prefix(key::lead(space)).and_then(key::decode_prefix).ok_or_else(|| store.corrupt("a key"))
}

/// Small entries share `buffer`. When it is full, the next one is sized for the rest of the page.
fn copy_entry(buffer: &mut BytesMut, key: &[u8], value: &[u8], entries_left: usize) -> (Bytes, Bytes) {
    let bytes = key.len() + value.len();
    // A large entry would leave much of a buffer unused, and its key would keep its value alive.
    if bytes > PAGE_BUFFER_BYTES_MAX / 8 {
        return (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
    }

    if buffer.capacity() < bytes {
        let expected_bytes = bytes * entries_left.clamp(1, PAGE_BUFFER_ENTRIES_MAX);
        *buffer = BytesMut::with_capacity(expected_bytes.min(PAGE_BUFFER_BYTES_MAX));
    }
    buffer.extend_from_slice(key);
    buffer.extend_from_slice(value);

    let mut entry = buffer.split().freeze();
    let key = entry.split_to(key.len());
    (key, entry)
}
