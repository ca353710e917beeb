//! Every tuning constant of the store. None of them changes an answer or the stored format.
//!
//! A `_SHARE` is a divisor: 8 means an eighth. `docs/internals/store.md` describes the mechanisms.

use std::time::Duration;

// RocksDB's options

pub(super) const OPEN_FILES_DEFAULT: usize = 1_000;
pub(super) const SECOND_READER_FILES_MAX: i32 = 64;
pub(super) const LOG_FILE_BYTES_MAX: usize = 8 << 20;
pub(super) const LOG_FILES_MAX: usize = 4;
pub(super) const MANIFEST_BYTES_MAX: usize = 16 << 20;
/// One flush, and one to three compactions, depending on the CPUs. RocksDB runs more than one compaction only while
/// it is behind.
pub(super) const BACKGROUND_JOBS_MIN: usize = 2;
pub(super) const BACKGROUND_JOBS_MAX: usize = 4;
/// Makes the kernel write table files evenly, instead of in one burst that delays an fsync of the WAL.
pub(super) const BYTES_PER_SYNC: u64 = 1 << 20;
/// A read that misses the cache reads a whole block. With 16 KiB, scans beyond the cache gain a seventh, but a mix of random reads and
/// overwrites loses up to a tenth.
pub(super) const BLOCK_BYTES: usize = 4 << 10;
/// The partitions of filters and indexes of the versions. A lookup first finds the right partition in every L0 file, so there
/// should be few of them.
pub(super) const METADATA_BLOCK_BYTES: usize = 32 << 10;
/// One lookup in 250 reads a block of a file that does not have the key.
pub(super) const BLOOM_BITS_PER_KEY: f64 = 12.0;
/// A fiftieth of the cache of the newest versions is allocated at the start.
pub(super) const NEWEST_BYTES_MAX: usize = 256 << 20;
/// L0 files that are compacted at once. Each such compaction rewrites the base level, so fewer of them cost less.
pub(super) const L0_COMPACTION_TRIGGER: usize = 8;
/// L0 files at which RocksDB slows writes down, and at which it stops them. Pacing acts long before a write stall. RocksDB
/// allows a second compaction only a quarter of the way from [`L0_COMPACTION_TRIGGER`] to the first number, so at 11 files.
/// That must come before writes are paced hard.
pub(super) const L0_SLOWDOWN_WRITES_TRIGGER: i32 = 23;
pub(super) const L0_STOP_WRITES_TRIGGER: i32 = 48;
/// Memtables per column family: one that is written to, and the others while they are flushed.
pub(super) const WRITE_BUFFERS_MAX: usize = 4;
pub(super) const MEMTABLE_BLOOM_RATIO: f64 = 0.05;
/// Of the memory of the block cache, like the next two.
pub(super) const ID_FILTER_SHARE: usize = 4;
pub(super) const KEY_FILTER_SHARE: usize = 8;
pub(super) const NEWEST_SHARE: usize = 16;

// Universal compaction of the request ids

/// Sorted runs at which some are merged.
pub(super) const SORTED_RUNS_MAX: i32 = 10;
/// This many files of ids count as one L0 file. Few lookups reach them while the filters fit, and nearly
/// [`SORTED_RUNS_MAX`] may remain after a merge. More arrive while the versions are compacted, which is no reason to
/// slow writes down.
pub(super) const SORTED_RUNS_PER_L0_FILE: u8 = 3;
/// In effect no limit. RocksDB takes newer runs for overwrites of the oldest one, and would merge all to free space. But ids are
/// not overwritten, and the survey removes those that have expired.
pub(super) const SIZE_AMPLIFICATION_PERCENT_MAX: i32 = 1_000_000;

// Pacing and write stalls

/// The number of L0 files at which writes are limited to [`PACING_BYTES_PER_SECOND_FIRST`].
/// Some files arrive during any compaction of L0, which is no backlog. The lowest rate comes before the slowdown trigger.
pub(super) const L0_PACING_TRIGGER: u64 = L0_COMPACTION_TRIGGER as u64 * 3 / 2;
pub(super) const PACING_BYTES_PER_SECOND_FIRST: u64 = 64 << 20;
pub(super) const PACING_BYTES_PER_SECOND_MIN: u64 = 256 << 10;
/// Far below the time after which an applier counts as stalled.
pub(super) const PACING_PAUSE_MAX: Duration = Duration::from_secs(4);
/// The applier may be this far ahead of its rate, so a large commit that the primary has paced causes no pause.
pub(super) const PACING_LEAD_MAX: Duration = Duration::from_secs(2);
/// How long a pace applies without a new check. Paced writes cause one much sooner, even after the longest pause.
pub(super) const PACING_VALIDITY: Duration = Duration::from_secs(10);
pub(super) const PACING_PAUSED_PER_WARNING: Duration = Duration::from_secs(10);
/// A bulk load is paced for as long as it runs.
pub(super) const PACING_WARNING_INTERVAL: Duration = Duration::from_secs(600);
/// Counting the files takes a lock that compactions also take, so it is done only once for this many bytes.
pub(super) const PACING_BYTES_PER_CHECK: u64 = 64 << 10;
/// How often to check whether flushes and compactions have caught up.
pub(super) const WRITE_STALL_POLL_INTERVAL: Duration = Duration::from_millis(2);

// The size and priority of compactions

/// RocksDB's defaults.
pub(super) const TARGET_FILE_BYTES_MAX: u64 = 64 << 20;
pub(super) const COMPACTION_BYTES_MAX: u64 = 25 * TARGET_FILE_BYTES_MAX;
/// A compaction of L0 reads the L0 files and a base level of the same size.
pub(super) const COMPACTION_FILES_PER_BUDGET: u64 = 2 * L0_COMPACTION_TRIGGER as u64;
pub(super) const COMPACTION_BUDGET_BYTES_MIN: u64 = 32 << 20;
pub(super) const COMPACTION_BUDGET_BYTES_MAX: u64 = COMPACTION_BYTES_MAX.next_power_of_two();
/// How much the niceness of compaction threads is raised.
pub(super) const COMPACTION_NICENESS: i32 = 15;

// Merging L0 files for reads

/// What one L0 file costs a read, as the bytes that a compaction rewrites in that time, about 256 in a microsecond. A lookup asks
/// the file's filter, which takes a microsecond. A scan reads its index and a block, which takes seven.
pub(super) const L0_LOOKUP_COST_BYTES: u64 = 256;
pub(super) const L0_SCAN_COST_BYTES: u64 = 7 * 256;
/// What any merge costs beyond its bytes: it syncs a table file, the manifest, and two files of options.
pub(super) const L0_MERGE_OVERHEAD_BYTES: u64 = 4 << 20;
/// A merge that is early rewrites at most this many bytes for each byte of the L0 files, as RocksDB does between two levels.
pub(super) const L0_MERGE_AMPLIFICATION_MAX: u64 = 10;

// Caches

/// A block that is larger than its shard is never cached. A block with the largest value has 4 MiB.
pub(super) const CACHE_SHARD_BYTES_MIN: usize = 24 << 20;
pub(super) const CACHE_SHARD_BITS_MAX: u32 = 6;
/// How often the unused iterators are dropped.
pub(super) const ITERATOR_IDLE_MAX: Duration = Duration::from_millis(400);
/// The memory of a set of the newest versions, of which the least recently read entries go first.
pub(super) const NEWEST_SET_BYTES: usize = 2 << 10;
/// Of a key and its stored value. For larger ones, the lookup is a small part of the cost.
pub(super) const NEWEST_ENTRY_BYTES_MAX: usize = NEWEST_SET_BYTES / 2;

/// Reads are no longer attempted in the block cache when the misses lead by half of this.
pub(super) const MISS_LEAD_MAX: u8 = 32;
/// One in so many reads is attempted all the same. Likewise, one in so many scans of a new range fills a full block cache, which
/// so gets the indexes of new files, and follows a workload that moves.
pub(super) const READS_PER_SAMPLE: u8 = 16;
/// The block cache has room while it lacks this share.
pub(super) const FREE_BLOCKS_SHARE: usize = 16;

/// The caches learn of so many writes at a time. Without a lock between them, their misses of the CPU's cache overlap.
pub(super) const NOTED_WRITES_MAX: usize = 16;

// Bloom filters in memory

/// With 16 bits for each entry, a full filter mistakes one new entry in 200 for a known one.
pub(super) const FILTER_ENTRIES_PER_WORD: usize = 4;
pub(super) const FILTER_BITS_SET_PER_ENTRY: u32 = 5;
pub(super) const FILTER_BYTES_MIN: usize = 256 << 10;
/// The first filter has this share of the memory for all, up to [`FILTER_FIRST_BYTES_MAX`].
pub(super) const FILTER_FIRST_SHARE: usize = 32;
pub(super) const FILTER_FIRST_BYTES_MAX: usize = 16 << 20;
pub(super) const ID_FILTER_BYTES_MAX: usize = 32 << 20;

// Long reads

/// An iterator has a buffer of this size for each L0 file and each other level.
pub(super) const LONG_READ_AHEAD_BYTES: usize = 256 << 10;
pub(super) const LONG_READ_RENEWAL: Duration = Duration::from_secs(1);
pub(super) const LONG_READS_PARKED_MAX: usize = 4;

// Garbage collection

/// How often the sweeper checks whether it has work.
pub(super) const SWEEPER_TICK: Duration = Duration::from_millis(500);
/// A part is rewritten if at least one in this many bytes, or entries, is garbage.
pub(super) const GARBAGE_SHARE: u64 = 10;
/// Any garbage is enough for a file of this age.
pub(super) const OLD_FILE_AGE: Duration = Duration::from_secs(7 * 24 * 3_600);
/// How many bytes are read before the sweeper checks whether it must stop.
pub(super) const SWEEPER_BYTES_PER_CHECK: usize = 1 << 20;
/// The size of a batch of RocksDB's tombstones. The applier may have to wait for one.
pub(super) const SWEEPER_BATCH_BYTES_MAX: usize = 32 << 10;
/// Adjacent parts are joined up to this size, because each rewrite also merges all L0 files that overlap it.
pub(super) const MANUAL_COMPACTION_BYTES_MAX: u64 = 1 << 30;
/// The memory for the samples of one kind.
pub(super) const SAMPLE_POOL_BYTES_MAX: usize = 512 << 10;
/// Less garbage in a column family is left to the rounds.
pub(super) const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// The same for deleted keys in a part, and for the steps of scans over its garbage.
pub(super) const GARBAGE_ENTRIES_MIN: u64 = 16 << 10;
/// A compaction rewrites about this much in the time of one step of an iterator.
pub(super) const COMPACTION_BYTES_PER_STEP: u64 = 64;
/// A page does not report fewer steps over garbage.
pub(super) const REPORTED_STEPS_MIN: u64 = 64;
/// All request ids are rewritten at once, and under load some are always expiring. So more of them must be garbage.
pub(super) const REQUESTS_GARBAGE_SHARE: u64 = 3;
/// The memory for the findings of one kind.
pub(super) const FINDINGS_BYTES_MAX: usize = 1 << 20;
pub(super) const SURVEY_PAUSE_MIN: Duration = Duration::from_secs(10);
pub(super) const SURVEY_PAUSE_MAX: Duration = Duration::from_secs(300);
pub(super) const ROUND_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// Filters that barely hold the stored keys run out of memory again soon after each round.
pub(super) const EARLY_ROUND_INTERVAL: Duration = Duration::from_secs(3_600);
/// Leaves the disk to the recovery and the first reads.
pub(super) const FIRST_ROUND_AFTER: Duration = Duration::from_secs(60);
/// After their work, rounds and the survey pause for this many times as long.
pub(super) const SWEEPER_PAUSE_FACTOR: u32 = 9;

// Garbage collection on a full disk

/// A part is rewritten if at least one in this many bytes is garbage.
pub(super) const RECLAIM_GARBAGE_SHARE: u64 = 100;
/// After this time, the other work of the sweeper gets its turn.
pub(super) const RECLAIM_STEP_TIME: Duration = Duration::from_secs(2);
/// The pause after a pass is as long as the pass, within these bounds. It doubles while the horizon stays.
pub(super) const RECLAIM_PAUSE_MIN: Duration = Duration::from_secs(2);
pub(super) const RECLAIM_PAUSE_MAX: Duration = Duration::from_secs(300);
/// How long automatic compactions pause after a failure. Meanwhile each pass may add an L0 file, and only they merge files without
/// garbage.
pub(super) const COMPACTION_BACKOFF: Duration = Duration::from_secs(60);
/// The pause can begin only between RocksDB's recovery and the next flush that fails, so this is much less than [`SWEEPER_TICK`].
pub(super) const BACKOFF_RETRY_INTERVAL: Duration = Duration::from_millis(50);

// Usage

/// A part needs a stratum of its own to be named in an estimate.
pub(super) const USAGE_STRATA_FOR_PARTS: usize = 256;
pub(super) const USAGE_STRATA_FOR_TOTAL: usize = 64;
/// This share of the splits takes the largest stratum, even if others still have several parts.
pub(super) const USAGE_SPLITS_BY_SIZE_SHARE: usize = 4;
/// What is read of a stratum. RocksDB measures ranges in whole blocks, so this must be many of them.
pub(super) const USAGE_WINDOW_BYTES: u64 = 12 * BLOCK_BYTES as u64;
/// The keys that are read of a stratum even if they have many versions. Each may cost a seek.
pub(super) const USAGE_KEYS_MIN: usize = 16;
/// A seek reads the value on which it lands. If these are larger than this for each stratum, there are fewer strata.
pub(super) const USAGE_EDGE_BYTES: u64 = 256 << 10;
/// An estimate gives up a stratum after this many of RocksDB's own tombstones in a row.
pub(super) const USAGE_SKIPS_MAX: u64 = 512;
/// The pages that an estimate reads at the edges of its parts, to count their keys exactly.
pub(super) const USAGE_COUNTED_PAGES_MAX: usize = 64;
/// What one step of an exact count reads.
pub(super) const USAGE_STEP_BYTES: u64 = 1 << 20;
/// A version counts against these budgets with its value, this overhead, and a share of its key, whose prefix a block does not repeat.
pub(super) const USAGE_ENTRY_BYTES: u64 = 32;
pub(super) const USAGE_KEY_SHARE: usize = 8;
/// The samples that stand for full memtables. A key counts once more for each [`WRITE_SAMPLE_KEY_BYTES`].
pub(super) const WRITE_SAMPLES_MAX: usize = 16 << 10;
pub(super) const WRITE_SAMPLE_KEY_BYTES: usize = 64;

// Scans

/// A scan steps over at most this many versions of a key before it seeks. RocksDB takes a seek for as many steps.
pub(super) const SEQUENTIAL_SKIPS_MAX: usize = 8;
/// The number of keys that one page of a scan reads. Many deleted keys in a row end the page early.
pub(super) const PAGE_KEYS_MAX: usize = 4_096;
/// The same for a page that is read in an async task.
pub(super) const CACHED_PAGE_KEYS_MAX: usize = 512;
/// Such a page does not use a span if it would have to sort more later deletions than these.
pub(super) const CACHED_DELETIONS_MAX: usize = 2_048;
/// An iterator gives up after this many of RocksDB's own tombstones in a row.
pub(super) const SKIPPABLE_INTERNAL_KEYS_MAX: u64 = 128;

// The ordered cache

/// Of the memory of the block cache.
pub(super) const ORDERED_SHARE: usize = 8;
/// Of the memory of the ordered cache, for the keys of deletions.
pub(super) const ORDERED_LOG_SHARE: usize = 8;
/// The applier may wait while a log of keys is copied or searched.
pub(super) const KEY_LOG_BYTES_MAX: usize = 2 << 20;
/// Of a key and its stored value.
pub(super) const ORDERED_ENTRY_BYTES_MAX: usize = 2 << 10;
/// Only a page that needs no more entries admits its range. A larger one would not be read in an async task anyway.
pub(super) const SHORT_SCAN_ENTRIES_MAX: usize = CACHED_PAGE_KEYS_MAX;
pub(super) const RECENT_SCANS_MAX: usize = 4_096;
/// The applier may have to move or copy the entries of a span.
pub(super) const SPAN_ENTRIES_MAX: usize = 128;
/// More writes without a read cost more than filling the span again.
pub(super) const UNREAD_WRITES_MAX: usize = 2 * SPAN_ENTRIES_MAX;
/// Stepping over fewer keys is cheaper than the upkeep of a span.
pub(super) const SPAN_KEYS_MIN: usize = 8;
/// A lookup and a new iterator cost about as much as stepping over this many keys.
pub(super) const LOOKUP_COST_KEYS: usize = 8;
pub(super) const ITERATOR_COST_KEYS: usize = 32;
/// A reader sorts this many later deletions for any span, because a span only estimates the steps that it saves.
pub(super) const SORTED_DELETIONS_MIN: usize = 256;
/// Copying this many deletions, and skipping them, costs about as much as sorting one.
pub(super) const COPIED_DELETIONS_PER_SORTED: usize = 16;
/// The spans that the search for the end of a gap, and one eviction, pass while they hold the lock.
pub(super) const GAP_SPANS_MAX: usize = 16;
pub(super) const SECOND_CHANCES_MAX: usize = 64;

// Counts

/// Of the memory of the block cache. The upper limit keeps a pass over all counted ranges short, for which the applier may wait.
pub(super) const COUNTS_SHARE: usize = 32;
pub(super) const COUNTS_BYTES_MAX: usize = 16 << 20;
/// The size of a new counted range, and how many times as large it may grow.
pub(super) const COUNTED_RANGE_KEYS: usize = 1_024;
pub(super) const COUNTED_RANGE_SPLIT_FACTOR: u64 = 4;
/// The record of the counts begins again when its changes are this many times as large as its list. A start reads them all.
pub(super) const COUNTS_CHANGES_FACTOR: u64 = 2;
/// A node that nobody has asked for a count may drop its numbers if a batch needs more lookups for lack of the filters.
pub(super) const UNWANTED_LOOKUPS_MAX: usize = 512;
