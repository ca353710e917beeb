//! Garbage collection: removes old versions and request ids below the horizon.
//!
//! The horizon comes from the log, so it is the same on every node. It takes effect at once for answers: request ids
//! below it are not found, and the engine rejects reads below it. The data is removed later by compactions, which use
//! only the **durable** horizon. After a crash the store may return to an older horizon, and reads that it allows
//! must not miss versions.
//!
//! ```text
//! versions of a key, newest first      put 90   deletion 70   put 40   put 20        horizon 80
//! compaction filter, any compaction    keep     keep          drop     drop
//! sweeper                                       drop, together with the rest of 40 and 20
//! ```
//!
//! * **Versions**: of all versions at or below the horizon, only the newest is kept, because allowed reads cannot see
//!   the others. A compaction may see only some versions of a key. This is safe, because it drops a version only if it
//!   also sees a newer one at or below the horizon.
//! * **Deletions**: a deletion without older versions is useless. A compaction cannot know whether there are any,
//!   because RocksDB treats each version as a separate key, and an older one may be in another file. The filter
//!   therefore keeps it. The sweeper, a thread of the store, reads all versions of the key, and deletes the older ones
//!   and then the deletion, with RocksDB's own deletions. These are written after the horizon, so they never become
//!   durable before it.
//! * **Request ids** of commits below the horizon are dropped by the filter alone.
//!
//! Compactions free the space on two occasions: when RocksDB merges new writes with older files, and when the sweeper
//! thread finds that a part of the store contains enough garbage. See [`crate::rocks::gc::sweeper`].

use std::ffi::CStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};
use understudy_types::Lsn;
use understudy_wal::GcHorizon;

use crate::key;
use crate::rocks::cache::id_filter::IdFilters;
use crate::rocks::cache::key_filter::KeyFilters;
use crate::rocks::compaction::priority;
use crate::rocks::gc::samples::Samples;
use crate::rocks::{RocksConfig, TAG_DELETION, options};

/// The state that the store, the compaction filters and the sweeper share.
#[derive(Debug, Default)]
pub(crate) struct Collection {
    /// Determines the answers.
    pub applied: AtomicHorizon,
    /// Determines what may be dropped. Never above `applied`.
    pub durable: AtomicHorizon,
    pub is_disk_full: AtomicBool,
    samples: Mutex<Samples>,
    id_filters: Mutex<IdFilters>,
    key_filters: Mutex<KeyFilters>,
    stopping: Mutex<bool>,
    stopped: Condvar,
    /// The damage that stopped the sweeper, if any.
    failure: OnceLock<rocksdb::Error>,
}

/// Both values only rise, and independently, so they need not be read atomically.
#[derive(Debug, Default)]
pub(crate) struct AtomicHorizon {
    versions_below: AtomicU64,
    requests_below: AtomicU64,
}

impl AtomicHorizon {
    pub(crate) fn get(&self) -> GcHorizon {
        GcHorizon {
            versions_below: Lsn::new(self.versions_below.load(Ordering::Acquire)),
            requests_below: Lsn::new(self.requests_below.load(Ordering::Acquire)),
        }
    }

    pub(crate) fn raise(&self, to: GcHorizon) {
        self.versions_below.fetch_max(to.versions_below.get(), Ordering::AcqRel);
        self.requests_below.fetch_max(to.requests_below.get(), Ordering::AcqRel);
    }
}

impl Collection {
    /// `applied` is the position of the store, which was just opened.
    pub(crate) fn start_filters(&self, config: &RocksConfig, applied: Lsn) {
        *self.id_filters() = IdFilters::new(options::id_filter_bytes(config), applied);
        *self.key_filters() = KeyFilters::new(options::key_filter_bytes(config), !applied.is_valid());
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock()
    }

    pub(crate) fn id_filters(&self) -> MutexGuard<'_, IdFilters> {
        self.id_filters.lock()
    }

    pub(crate) fn key_filters(&self) -> MutexGuard<'_, KeyFilters> {
        self.key_filters.lock()
    }

    /// Sets the horizon that is on disk.
    pub(crate) fn raise_durable(&self, to: GcHorizon) {
        // Reads below it must fail before a compaction drops what they need.
        self.applied.raise(to);
        self.durable.raise(to);
    }

    /// Reports damage that the sweeper has found.
    pub(crate) fn fail(&self, error: rocksdb::Error) {
        self.failure.get_or_init(|| error);
    }

    pub(crate) fn failure(&self) -> Option<&rocksdb::Error> {
        self.failure.get()
    }

    /// Returns false at once if the store is being closed.
    pub(crate) fn sleep(&self, time: Duration) -> bool {
        let mut stopping = self.stopping_lock();
        self.stopped.wait_while_for(&mut stopping, |stopping| !*stopping, time);
        !*stopping
    }

    pub(crate) fn stop(&self) {
        *self.stopping_lock() = true;
        self.stopped.notify_all();
    }

    pub(crate) fn stopping(&self) -> bool {
        *self.stopping_lock()
    }

    fn stopping_lock(&self) -> MutexGuard<'_, bool> {
        self.stopping.lock()
    }
}

/// What becomes of a version in a compaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Kept,
    /// Kept, although the sweeper can remove it: a deletion at or below the horizon.
    Deletion,
    Dropped,
}

/// Decides the fate of versions, which must be passed in order, the newest version of a key first.
#[derive(Debug)]
pub(crate) struct Versions {
    horizon: Lsn,
    /// The prefix of the current key.
    prefix: Vec<u8>,
    /// Whether a version of this key at or below the horizon was seen, so that all following ones can be dropped.
    shadowed: bool,
}

impl Versions {
    pub(crate) fn new(horizon: Lsn) -> Self {
        Self { horizon, prefix: Vec::new(), shadowed: false }
    }

    pub(crate) fn fate(&mut self, encoded: &[u8], stored: &[u8]) -> Fate {
        // Malformed keys are kept, so that reads report them.
        let Some((prefix, lsn)) = key::split_version(encoded) else { return Fate::Kept };
        if self.prefix != prefix {
            self.prefix.clear();
            self.prefix.extend_from_slice(prefix);
            self.shadowed = false;
        }
        if lsn > self.horizon {
            return Fate::Kept;
        }
        if self.shadowed {
            return Fate::Dropped;
        }
        self.shadowed = true;
        if stored.first() == Some(&TAG_DELETION) { Fate::Deletion } else { Fate::Kept }
    }
}

/// Whether a compaction drops the entry of a request id.
pub(crate) fn is_old_request(encoded: &[u8], horizon: Lsn) -> bool {
    key::split_version(encoded).is_some_and(|(_, lsn)| lsn < horizon)
}

pub(crate) struct VersionFilters(pub Arc<Collection>);

impl CompactionFilterFactory for VersionFilters {
    type Filter = VersionFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> VersionFilter {
        priority::lower_for_this_thread();
        VersionFilter { versions: Versions::new(self.0.durable.get().versions_below) }
    }

    fn name(&self) -> &CStr {
        c"understudy.versions"
    }
}

/// Filters the versions in a compaction.
pub(crate) struct VersionFilter {
    versions: Versions,
}

impl CompactionFilter for VersionFilter {
    fn filter(&mut self, _level: u32, encoded: &[u8], stored: &[u8]) -> CompactionDecision {
        match self.versions.fate(encoded, stored) {
            Fate::Kept | Fate::Deletion => CompactionDecision::Keep,
            Fate::Dropped => CompactionDecision::Remove,
        }
    }

    fn name(&self) -> &CStr {
        c"understudy.versions"
    }
}

pub(crate) struct RequestFilters(pub Arc<Collection>);

impl CompactionFilterFactory for RequestFilters {
    type Filter = RequestFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> RequestFilter {
        priority::lower_for_this_thread();
        RequestFilter { horizon: self.0.durable.get().requests_below }
    }

    fn name(&self) -> &CStr {
        c"understudy.requests"
    }
}

/// Drops the request ids below the horizon.
pub(crate) struct RequestFilter {
    horizon: Lsn,
}

impl CompactionFilter for RequestFilter {
    fn filter(&mut self, _level: u32, encoded: &[u8], _stored: &[u8]) -> CompactionDecision {
        if is_old_request(encoded, self.horizon) { CompactionDecision::Remove } else { CompactionDecision::Keep }
    }

    fn name(&self) -> &CStr {
        c"understudy.requests"
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::{SystemId, TimelineId};
    use understudy_wal::{DecodedRecord, Record};

    use super::*;
    use crate::{RocksConfig, RocksStore, Store};

    fn horizon(lsn: u64) -> GcHorizon {
        GcHorizon { versions_below: Lsn::new(lsn), requests_below: Lsn::new(lsn) }
    }

    fn filter(collection: &Arc<Collection>) -> VersionFilter {
        let context = CompactionFilterContext { is_full_compaction: false, is_manual_compaction: false };
        VersionFilters(Arc::clone(collection)).create(context)
    }

    fn kept(filter: &mut VersionFilter, key: &[u8], lsn: u64, tag: u8) -> bool {
        matches!(filter.filter(3, &key::encode(key, Lsn::new(lsn)), &[tag, 0, 0, 0, 0]), CompactionDecision::Keep)
    }

    #[test]
    fn drops_a_version_only_after_a_newer_one_below_the_horizon() {
        let collection = Arc::new(Collection::default());
        collection.applied.raise(horizon(1_000));
        collection.raise_durable(horizon(80));
        let mut filter = filter(&collection);
        for (key, lsn, expected) in [
            (b"a", 90, true),
            (b"a", 81, true),
            (b"a", 80, true),
            (b"a", 79, false),
            (b"a", 1, false),
            (b"b", 20, true),
            (b"b", 10, false),
            (b"c", 80, true),
        ] {
            assert_eq!(kept(&mut filter, key, lsn, 1), expected, "{key:?} {lsn}");
        }
    }

    /// INV-REDO: a crash may revert a horizon, so compactions must not use it before it is durable.
    #[test]
    fn filters_use_the_durable_horizon() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        store.flush().unwrap();
        for (to, end) in [(80, 90), (85, 100)] {
            let (start, end, timeline) = (Lsn::new(end - 1), Lsn::new(end), TimelineId::FIRST);
            let record = Record::GcHorizon(horizon(to));
            store.apply(&[DecodedRecord { start, end, timeline, time_us: 0, record }]).unwrap();
        }
        assert_eq!(store.horizon(), horizon(85));
        assert_eq!(store.collection.durable.get(), GcHorizon::default());
        let mut present = filter(&store.collection);
        assert!(kept(&mut present, b"a", 70, 1) && kept(&mut present, b"a", 60, 1));
        store.flush().unwrap();
        assert_eq!(store.collection.durable.get(), horizon(85));
        let mut next = filter(&store.collection);
        assert!(kept(&mut next, b"a", 70, 1) && !kept(&mut next, b"a", 60, 1));
        drop(store);
        let reopened = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        assert_eq!((reopened.horizon(), reopened.collection.durable.get()), (horizon(85), horizon(85)));
    }

    #[test]
    fn a_deletion_is_kept() {
        let collection = Arc::new(Collection::default());
        collection.raise_durable(horizon(80));
        let mut filter = filter(&collection);
        assert!(kept(&mut filter, b"a", 90, TAG_DELETION), "above the horizon");
        assert!(kept(&mut filter, b"b", 70, TAG_DELETION));
        assert!(!kept(&mut filter, b"b", 60, TAG_DELETION), "shadowed by another");
    }
}
