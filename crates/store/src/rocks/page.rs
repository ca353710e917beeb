//! Fills one page of a scan: from the spans of the [ordered cache](super::cache::ordered), and from RocksDB in the gaps between them.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use understudy_types::{Lsn, Position};

use crate::api::{Order, Scan, ScanPage, Space, StoreError, Values};
use crate::rocks::RocksStore;
use crate::rocks::cache::attempts::Attempts;
use crate::rocks::cache::bloom::Bits;
use crate::rocks::cache::iterators::ReadMode;
use crate::rocks::cache::key_filter::bits_of;
use crate::rocks::cache::ordered::{Filler, FoundSpan, Span};
use crate::rocks::cursor::Cursor;
use crate::rocks::encoding::{StoredValue, Version, decode_value};
use crate::rocks::snapshot::RocksSnapshot;
use crate::rocks::tuning::{
    CACHED_DELETIONS_MAX, CACHED_PAGE_KEYS_MAX, ITERATOR_COST_KEYS, LOOKUP_COST_KEYS, PAGE_KEYS_MAX,
    SHORT_SCAN_ENTRIES_MAX,
};
use crate::{EntryRef, key};

/// With `attempts`, the page fails instead of a search of RocksDB that will probably miss.
pub(super) fn read(
    store: &RocksStore,
    scan: &Scan,
    at: Lsn,
    mode: ReadMode,
    attempts: Option<&Attempts>,
) -> Result<ScanPage, StoreError> {
    let end = match (&scan.range.end, scan.space) {
        (Some(end), space) => key::encode_prefix_in(space, end).into(),
        (None, Space::System) => key::encode_prefix(&[]).into(),
        (None, Space::User) => Bytes::from_static(key::END),
    };
    let rest = key::encode_prefix_in(scan.space, &scan.range.start).into()..end;
    let from = near_bound(&rest, scan.order);
    let start = bits_of(if *from == key::END { &[] } else { from });

    let keys_left = if mode == ReadMode::CacheOnly { CACHED_PAGE_KEYS_MAX } else { PAGE_KEYS_MAX };
    let builder = Builder { store, scan, page: ScanPage::default(), bytes: 0, keys_left };
    let order = scan.order;
    Reader { store, at, mode, order, start, rest, deleted_later: BTreeSet::new(), deleted_until: at, builder }
        .read(attempts)
}

fn near_bound(range: &Range<Bytes>, order: Order) -> &Bytes {
    if order == Order::Ascending { &range.start } else { &range.end }
}

fn in_order<T>(mut items: impl DoubleEndedIterator<Item = T> + Clone, order: Order) -> impl Iterator<Item = T> + Clone {
    std::iter::from_fn(move || if order == Order::Ascending { items.next() } else { items.next_back() })
}

struct Reader<'a> {
    store: &'a RocksStore,
    at: Lsn,
    mode: ReadMode,
    order: Order,
    /// The hash of the bound at which the page begins.
    start: Bits,
    /// The encoded keys that are not read yet.
    rest: Range<Bytes>,
    /// The keys of the range that were deleted above `at`, complete up to `deleted_until`.
    deleted_later: BTreeSet<Bytes>,
    deleted_until: Lsn,
    builder: Builder<'a>,
}

impl Reader<'_> {
    fn read(mut self, attempts: Option<&Attempts>) -> Result<ScanPage, StoreError> {
        let note = |is_hit| attempts.into_iter().for_each(|attempts| attempts.note(is_hit));
        let mut follows_span = false;
        let mut has_missed = false;
        while !self.rest.is_empty() && !self.builder.is_full() {
            let span = self.find_span();
            let cached = span.as_ref().map(|span| self.read_span(span)).transpose()?.flatten();
            let is_hit = cached.is_some();
            let part = match cached {
                Some(part) => part,
                None if !has_missed && attempts.is_some_and(|attempts| !attempts.is_worthwhile()) => {
                    return Err(StoreError::NotAttempted);
                }
                None => self.read_gap(follows_span, span.is_some()).inspect_err(|_| note(false))?,
            };

            follows_span = is_hit;
            has_missed |= !is_hit;
            match self.order {
                Order::Ascending => self.rest.start = part.end,
                Order::Descending => self.rest.end = part.start,
            }
        }

        if has_missed && self.mode != ReadMode::NoFillCache {
            note(true);
            self.store.shared.ordered.lock().note_scan(self.start, self.builder.is_short_scan());
        }
        Ok(self.builder.page)
    }

    fn find_span(&mut self) -> Option<Arc<Span>> {
        let deletions_max = if self.mode == ReadMode::CacheOnly { CACHED_DELETIONS_MAX } else { usize::MAX };
        let from = near_bound(&self.rest, self.order);
        let FoundSpan { span, deletions } =
            self.store.shared.ordered.lock().find(from, self.order, self.deleted_until, deletions_max)?;

        if let Some((log, until)) = deletions {
            let keys = log.after(self.deleted_until)?.map(|deletion| deletion.key);
            let keys = keys.filter(|key| *self.rest.start <= **key && **key < *self.rest.end);
            let keys = Vec::from_iter(keys.take(span.sorted_deletions_max() + 1));
            if keys.len() > span.sorted_deletions_max() {
                return None;
            }
            self.deleted_later.extend(keys.into_iter().map(Bytes::copy_from_slice));
            self.deleted_until = until;
        }
        Some(span)
    }

    /// Returns the part of the rest that the span covers; `None` if an iterator is cheaper than the lookups.
    fn read_span(&mut self, span: &Span) -> Result<Option<Range<Bytes>>, StoreError> {
        let Self { store, at, mode, order, .. } = *self;
        let part = (&span.range.start).max(&self.rest.start).clone()..(&span.range.end).min(&self.rest.end).clone();
        let mut entries = in_order(span.entries_in(&part), order).peekable();
        let mut deleted = in_order(self.deleted_later.range::<Bytes, _>(&part.start..&part.end), order).peekable();

        let wanted = self.builder.entries_left().saturating_add(1);
        let unknown = entries.clone().take(wanted).filter(|entry| entry.version_at(at).is_none());
        let lookups = unknown.count() + deleted.clone().take(wanted).count();
        if lookups * LOOKUP_COST_KEYS > ITERATOR_COST_KEYS + span.keys() {
            return Ok(None);
        }

        let mut snapshot = RocksSnapshot::new(store, at, mode);
        let precedes = |one: &[u8], other: &[u8]| if order == Order::Ascending { one < other } else { one > other };
        while !self.builder.is_full() {
            let key = deleted.next_if(|key| entries.peek().is_none_or(|entry| !precedes(entry.prefix(), key)));
            let entry = entries.next_if(|entry| key.is_none_or(|key| entry.prefix() == &key[..]));
            let Some(prefix) = key.map(|key| &key[..]).or(entry.map(|entry| entry.prefix())) else { break };
            if !self.builder.begin_key(prefix)? {
                break;
            }

            if let Some(entry) = entry
                && let Some(version) = entry.version_at(at)
            {
                self.builder.add(version)?;
            } else {
                snapshot.look_up(prefix.to_vec(), |version| self.builder.add(version))?;
            }
        }
        Ok(Some(part))
    }

    /// Returns the part of the rest that the gap covers. After a span was declined, the entries of the next ones will hardly help.
    fn read_gap(&mut self, follows_span: bool, has_declined: bool) -> Result<Range<Bytes>, StoreError> {
        let Self { store, at, mode, order, .. } = *self;
        let cache = store.shared.ordered.lock();
        let gap = cache.gap(&self.rest, order, |span| if has_declined { span.deleted_keys } else { span.keys() });
        let may_be_short = mode != ReadMode::NoFillCache && self.builder.page.entries.len() <= SHORT_SCAN_ENTRIES_MAX;
        let earlier = cache.earlier_scan(self.start);
        drop(cache);

        // The blocks of a range that is read only once would push out others, and that takes time too.
        let is_passing = mode == ReadMode::Disk
            && earlier.is_none()
            && store.shared.is_block_cache_full.load(Ordering::Relaxed)
            && !store.shared.filling_scans.takes_next();
        let mode = if is_passing { ReadMode::NoFillCache } else { mode };
        let keeps_values = may_be_short && earlier.is_some_and(|earlier| earlier.is_short);
        let filler = Filler::new(&store.shared.ordered, near_bound(&gap, order), order, keeps_values, follows_span);
        let mut cursor = Cursor::new(store, &gap, order, at, mode, filler);
        while !self.builder.is_full() && cursor.advance()? && self.builder.begin_key(cursor.prefix())? {
            if let Some(version) = cursor.version()? {
                self.builder.add(version)?;
            }
        }
        cursor.finish();
        Ok(gap)
    }
}

/// Applies the limits of a page.
struct Builder<'a> {
    store: &'a RocksStore,
    scan: &'a Scan,
    page: ScanPage,
    bytes: usize,
    /// Those without a value count, too.
    keys_left: usize,
}

impl Builder<'_> {
    fn is_full(&self) -> bool {
        self.page.next.is_some()
    }

    fn entries_left(&self) -> usize {
        self.scan.limit.entries_max.saturating_sub(self.page.entries.len())
    }

    fn is_short_scan(&self) -> bool {
        self.page.entries.len() <= SHORT_SCAN_ENTRIES_MAX && (!self.is_full() || self.entries_left() == 0)
    }

    /// False if the page ends before this key.
    fn begin_key(&mut self, prefix: &[u8]) -> Result<bool, StoreError> {
        match self.keys_left.checked_sub(1) {
            Some(left) => self.keys_left = left,
            None => self.page.next = Some(decode_key(self.store, self.scan.space, prefix)?.into_owned().into()),
        }
        Ok(!self.is_full())
    }

    fn add(&mut self, version: Version<'_>) -> Result<(), StoreError> {
        let Self { store, scan, .. } = *self;
        let stored = decode_value(version.stored).ok_or_else(|| store.corrupt("a value"))?;
        let StoredValue::Put { timeline, meta, value } = stored else { return Ok(()) };
        let key = decode_key(store, scan.space, version.prefix)?;

        // An omitted value was read all the same.
        self.bytes += key.len() + if scan.values == Values::Read { value.len() } else { version.stored.len() };
        if !self.page.entries.is_empty() && (self.entries_left() == 0 || self.bytes > scan.limit.bytes_max) {
            self.page.next = Some(key.into_owned().into());
            return Ok(());
        }

        let value = if scan.values == Values::Read { value } else { &[] };
        let meta = &meta.written_at(version.lsn);
        let entry = EntryRef { key: &key, value, version: Position::new(timeline, version.lsn), meta };
        self.page.entries.push_one_of(scan.limit.entries_max, entry);
        Ok(())
    }
}

fn decode_key<'k>(store: &RocksStore, space: Space, prefix: &'k [u8]) -> Result<Cow<'k, [u8]>, StoreError> {
    key::decode_prefix_in(space, prefix).ok_or_else(|| store.corrupt("a key"))
}
