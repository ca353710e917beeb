//! A simple model of a store on sorted maps.
//!
//! The tests compare [`RocksStore`](crate::RocksStore) with it, and tests of the crates above the store run on it. It
//! keeps two copies of its content, the applied and the flushed one. [`MemoryStore::crash`] returns to the flushed
//! one, like a killed process.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use understudy_types::{Lsn, Position, RequestId, TimelineId};
use understudy_wal::{DecodedRecord, GcHorizon, KeyMeta, Op, Record};

use crate::EntryRef;
use crate::api::{
    KeyRange, Order, Scan, ScanPage, Snapshot, Space, Store, StoreError, UsedRequest, Values, VersionedValue,
    check_order, raised_horizon,
};
use crate::deletions::DeletionSummary;
use crate::usage::UsageCounter;

/// The value is `None` for a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Version {
    timeline: TimelineId,
    value: Option<(Bytes, KeyMeta)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Content {
    applied: Position,
    last_time_us: Option<i64>,
    horizon: GcHorizon,
    has_metadata: bool,
    deletions: DeletionSummary,
    /// The index is the number of the [`Space`].
    versions: [BTreeMap<Bytes, BTreeMap<Lsn, Version>>; 2],
    requests: BTreeMap<RequestId, BTreeMap<Lsn, UsedRequest>>,
}

#[derive(Debug, Default)]
struct State {
    live: Content,
    durable: Content,
}

/// A store in memory, see the module documentation.
#[derive(Debug, Default)]
pub struct MemoryStore {
    state: Mutex<State>,
}

impl MemoryStore {
    pub fn new() -> Self {
        Self::default()
    }

    /// Drops everything that was not flushed.
    pub fn crash(&self) {
        let mut state = self.lock();
        state.live = state.durable.clone();
    }

    /// Whether the other store has the same versions, request ids and applied position.
    pub fn same_content(&self, other: &MemoryStore) -> bool {
        let own = self.lock().live.clone();
        own == other.lock().live
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Changes cannot fail halfway, so the content is valid even after a panic in another thread.
        self.state.lock()
    }
}

impl Content {
    fn get(&self, space: Space, key: &[u8], at: Lsn, values: Values) -> Option<VersionedValue> {
        let (lsn, version) = self.versions[space as usize].get(key)?.range(..=at).next_back()?;
        let (value, meta) = version.value.clone()?;
        let value = if values == Values::Read { value } else { Bytes::new() };
        Some(VersionedValue { value, version: Position::new(version.timeline, *lsn), meta: meta.written_at(*lsn) })
    }

    fn apply(&mut self, record: &DecodedRecord) {
        self.applied = record.position();
        self.last_time_us = Some(record.time_us);
        let commit = match &record.record {
            Record::Commit(commit) => commit,
            Record::GcHorizon(to) => {
                self.horizon = raised_horizon(self.horizon, *to, record.end);
                self.collect();
                return;
            }
            Record::EndOfRecovery { .. } | Record::Filler | Record::Noop | Record::RestorePoint(_) => return,
        };
        self.deletions.note(std::slice::from_ref(record), self.horizon.versions_below);
        self.has_metadata |= commit.has_metadata();
        for (space, op) in Space::ops_of(commit) {
            let time_us = space.stamp_time_us(self.has_metadata, record.time_us);
            let (key, value) = match op {
                Op::Put { key, value, meta } => (key, Some((value.clone(), meta.committed_at(time_us)))),
                Op::Delete { key } => (key, None),
            };
            let version = Version { timeline: record.timeline, value };
            self.versions[space as usize].entry(key.clone()).or_default().insert(record.end, version);
        }
        if let Some(id) = commit.request_id {
            let used = UsedRequest::by(commit, record.position());
            self.requests.entry(id).or_default().insert(record.end, used);
        }
    }

    /// Drops everything below the horizon at once. RocksDB does this later, during compactions.
    fn collect(&mut self) {
        let GcHorizon { versions_below, requests_below } = self.horizon;
        let is_kept = |_: &Bytes, versions: &mut BTreeMap<Lsn, Version>| {
            let kept =
                versions.range(..=versions_below).next_back().map(|(lsn, version)| (*lsn, version.value.is_some()));
            if let Some((newest, is_put)) = kept {
                versions.retain(|lsn, _| *lsn > newest || (*lsn == newest && is_put));
            }
            !versions.is_empty()
        };
        self.versions.iter_mut().for_each(|space| space.retain(is_kept));
        self.requests.retain(|_, made| {
            made.retain(|lsn, _| *lsn >= requests_below);
            !made.is_empty()
        });
    }
}

impl Store for MemoryStore {
    fn applied(&self) -> Position {
        self.lock().live.applied
    }

    fn last_time_us(&self) -> Result<Option<i64>, StoreError> {
        Ok(self.lock().live.last_time_us)
    }

    fn durable_applied(&self) -> Result<Position, StoreError> {
        Ok(self.lock().durable.applied)
    }

    fn apply(&self, records: &[DecodedRecord]) -> Result<(), StoreError> {
        let mut state = self.lock();
        check_order(state.live.applied, records)?;
        records.iter().for_each(|record| state.live.apply(record));
        Ok(())
    }

    fn count_usage(&self, counter: &mut UsageCounter, at: Lsn) -> Result<bool, StoreError> {
        let range = KeyRange::prefix(counter.grouping().prefix.clone());
        for (key, versions) in self.lock().live.versions[Space::User as usize].range::<[u8], _>(range.bounds()) {
            for (age, (_, version)) in versions.range(..=at).rev().enumerate() {
                let value_bytes = version.value.as_ref().map(|(value, _)| value.len());
                counter.add_version(key, value_bytes.unwrap_or(0), age == 0 && value_bytes.is_some());
            }
        }
        Ok(true)
    }

    fn horizon(&self) -> GcHorizon {
        self.lock().live.horizon
    }

    fn may_have_deleted(&self, keys: &KeyRange, after: Lsn, until: Lsn) -> bool {
        self.lock().live.deletions.may_have_deleted(keys, after, until)
    }

    fn has_metadata(&self) -> bool {
        self.lock().live.has_metadata
    }

    fn snapshot(&self, at: Lsn) -> Box<dyn Snapshot + '_> {
        Box::new(MemorySnapshot { store: self, at })
    }

    fn request(&self, id: &RequestId) -> Result<Option<UsedRequest>, StoreError> {
        let state = self.lock();
        let newest = state.live.requests.get(id).and_then(|made| made.last_key_value());
        Ok(newest.map(|(_, used)| *used))
    }

    fn flush(&self) -> Result<Position, StoreError> {
        let mut state = self.lock();
        state.durable = state.live.clone();
        Ok(state.durable.applied)
    }

    fn checkpoint(&self, _dir: &Path) -> Result<Position, StoreError> {
        Err(StoreError::NoFiles)
    }
}

struct MemorySnapshot<'a> {
    store: &'a MemoryStore,
    at: Lsn,
}

impl Snapshot for MemorySnapshot<'_> {
    fn get(&mut self, space: Space, key: &[u8], values: Values) -> Result<Option<VersionedValue>, StoreError> {
        Ok(self.store.lock().live.get(space, key, self.at, values))
    }

    fn last_write(&mut self, key: &[u8]) -> Result<Lsn, StoreError> {
        let state = self.store.lock();
        let versions = state.live.versions[Space::User as usize].get(key);
        Ok(versions.and_then(|versions| versions.range(..=self.at).next_back()).map_or(Lsn::INVALID, |(lsn, _)| *lsn))
    }

    fn scan(&mut self, scan: &Scan) -> Result<ScanPage, StoreError> {
        let state = self.store.lock();
        let mut keys = state.live.versions[scan.space as usize].range::<[u8], _>(scan.range.bounds());
        let (mut page, mut bytes) = (ScanPage::default(), 0);
        while let Some((key, _)) = if scan.order == Order::Ascending { keys.next() } else { keys.next_back() } {
            let Some(found) = state.live.get(scan.space, key, self.at, scan.values) else { continue };
            bytes += key.len() + found.value.len();
            let full = page.entries.len() >= scan.limit.entries_max || bytes > scan.limit.bytes_max;
            if full && !page.entries.is_empty() {
                page.next = Some(key.clone());
                break;
            }
            page.entries.push(EntryRef { key, value: &found.value, version: found.version, meta: &found.meta });
        }
        Ok(page)
    }
}
