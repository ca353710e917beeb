//! The state that the applier, the readers, the compaction filters and the sweeper share.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use understudy_types::Lsn;
use understudy_wal::GcHorizon;

use crate::rocks::cache::attempts::{Attempts, Sample};
use crate::rocks::cache::id_filter::IdFilters;
use crate::rocks::cache::key_filter::KeyFilters;
use crate::rocks::cache::ordered::OrderedCache;
use crate::rocks::compaction::l0_merge::L0Cost;
use crate::rocks::counts::CountedRanges;
use crate::rocks::gc::findings::Findings;
use crate::rocks::gc::samples::Samples;
use crate::rocks::tuning::{COUNTED_RANGE_KEYS, COUNTS_BYTES_MAX, COUNTS_SHARE, ORDERED_SHARE};
use crate::rocks::{RocksConfig, options};

#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Determines the answers.
    pub applied: AtomicHorizon,
    /// Determines what may be dropped. Never above `applied`.
    pub durable: AtomicHorizon,
    pub is_disk_full: AtomicBool,
    /// The survey's latest estimate.
    pub garbage_bytes: AtomicU64,
    /// How long the applier has waited outside RocksDB while that had stopped writes.
    pub write_stop_us: AtomicU64,
    pub l0_cost: L0Cost,
    pub lookup_attempts: Attempts,
    pub scan_attempts: Attempts,
    /// As of the sweeper's last look.
    pub is_block_cache_full: AtomicBool,
    pub filling_scans: Sample,
    pub ordered: Mutex<OrderedCache>,
    samples: Mutex<Samples>,
    scan_steps: Mutex<Findings>,
    id_filters: Mutex<IdFilters>,
    key_filters: Mutex<KeyFilters>,
    counted_ranges: Mutex<CountedRanges>,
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

impl Shared {
    /// `applied` is the position of the store, which was just opened.
    pub(crate) fn start_caches(&self, config: &RocksConfig, applied: Lsn) {
        *self.id_filters() = IdFilters::new(options::id_filter_bytes(config), applied);
        *self.key_filters() = KeyFilters::new(options::key_filter_bytes(config), !applied.is_valid());
        *self.ordered.lock() = OrderedCache::new(config.block_cache_bytes / ORDERED_SHARE, applied);
        let count_bytes = (config.block_cache_bytes / COUNTS_SHARE).min(COUNTS_BYTES_MAX);
        *self.counted_ranges() = CountedRanges::new(count_bytes, COUNTED_RANGE_KEYS, applied);
    }

    pub(crate) fn counted_ranges(&self) -> MutexGuard<'_, CountedRanges> {
        self.counted_ranges.lock()
    }

    pub(crate) fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock()
    }

    /// The steps of scans over garbage that the survey has not taken yet.
    pub(crate) fn scan_steps(&self) -> MutexGuard<'_, Findings> {
        self.scan_steps.lock()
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
        let mut stopping = self.stopping.lock();
        self.stopped.wait_while_for(&mut stopping, |stopping| !*stopping, time);
        !*stopping
    }

    pub(crate) fn stop(&self) {
        *self.stopping.lock() = true;
        self.stopped.notify_all();
    }

    pub(crate) fn stopping(&self) -> bool {
        *self.stopping.lock()
    }
}
