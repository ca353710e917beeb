//! Rounds through the store: find table files that contain garbage, and rewrite them. Files without garbage are never
//! rewritten, so that a backup does not have to store them again.
//!
//! RocksDB merges new writes with older files, and thereby drops what the horizon has released (see
//! [`super::collect`]). It may never touch a key range again, though, so the sweeper thread reads the store from time to
//! time. A **part** is the key range of a file at the deepest level, with everything that newer files contain for it.
//!
//! ```text
//! level 0   [a ................... z]     part 1: keys below h    2 % garbage    stays
//! level 6   [a .. g] [h .. p] [q .. z]    part 2: h to q         30 % garbage    is rewritten
//!                                         part 3: keys from q on  0 % garbage    stays
//! ```
//!
//! A part is rewritten when a tenth of it is garbage. With less garbage, it is rewritten when its file is a week old, so
//! that everything below the horizon disappears in the end.
//!
//! A round begins when the horizon has advanced by as many bytes of log as the store is large: then it reads no more than
//! was written. Otherwise one begins each day if the horizon has moved. Reading takes at most a tenth of the time.

use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use rocksdb::{BottommostLevelCompaction, CompactOptions, DB, LiveFile};
use understudy_wal::GcHorizon;

use super::collect::{Collection, Fate, Versions, is_old_request};
use super::options;
use crate::key;

/// The log must advance at least this far between two rounds that it causes.
const ROUND_LOG_BYTES_MIN: u64 = 64 << 20;
const ROUND_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// After the start of a process, whose predecessor may have been in the middle of a round.
const FIRST_ROUND_AFTER: Duration = Duration::from_secs(3_600);
/// A part is rewritten if at least one in this many bytes, or entries, is garbage.
const GARBAGE_SHARE: u64 = 10;
/// Any garbage is enough for a file of this age.
const OLD_FILE_AGE: Duration = Duration::from_secs(7 * 24 * 3_600);
/// After reading a part, the thread pauses for this many times as long.
const PAUSE_FACTOR: u32 = 9;
/// How many entries are read before the thread checks whether it must stop.
const ENTRIES_PER_CHECK: u64 = 4_096;
const LIVE_TABLE_BYTES: &str = "rocksdb.live-sst-files-size";

#[derive(Debug)]
pub(super) struct Part {
    family: &'static str,
    /// An encoded key without a version; empty for the first part.
    start: Vec<u8>,
    /// The start of the next part.
    end: Option<Vec<u8>>,
    /// The size of its files at the deepest level.
    file_bytes: u64,
    /// The entries of these files.
    entries: u64,
    /// RocksDB's own deletions for this part. Whatever they hide is garbage, too, but cannot be read any more.
    deletions: u64,
    /// The age of its oldest file at the deepest level.
    age: Duration,
}

/// The number of bytes of a part, as a read sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct Content {
    bytes: u64,
    garbage_bytes: u64,
}

/// The state of the present round.
#[derive(Debug)]
pub(super) struct Rounds {
    /// The parts that are still to be examined, the next one last.
    parts: Vec<Part>,
    /// The horizon at the beginning of the round.
    horizon: GcHorizon,
    /// When the next part may be examined.
    resume_at: Instant,
    /// When a round begins even if little was written.
    next_round_at: Instant,
    /// Whether anything may have become garbage since the beginning of the round.
    changed: bool,
}

impl Rounds {
    pub(super) fn new(horizon: GcHorizon) -> Self {
        let now = Instant::now();
        Self { parts: Vec::new(), horizon, resume_at: now, next_round_at: now + FIRST_ROUND_AFTER, changed: true }
    }

    /// When [`Rounds::step`] has to be called again at the latest.
    pub(super) fn due_at(&self) -> Instant {
        if self.parts.is_empty() { self.next_round_at } else { self.resume_at }
    }

    /// Called after RocksDB's own deletions were written.
    pub(super) fn note_change(&mut self) {
        self.changed = true;
    }

    /// Begins a round if one is due, and examines one part if the pause after the last one is over.
    pub(super) fn step(&mut self, db: &DB, collection: &Collection) -> Result<(), rocksdb::Error> {
        let (now, horizon) = (Instant::now(), collection.durable.get());
        if self.parts.is_empty() && !self.begin(db, horizon, now)? {
            return Ok(());
        }
        if now < self.resume_at {
            return Ok(());
        }
        let Some(part) = self.parts.pop() else { return Ok(()) };
        let Some(content) = part.read(db, horizon, || collection.stopping())? else { return Ok(()) };
        self.resume_at = now + now.elapsed() * (PAUSE_FACTOR + 1);
        if part.is_worth_rewriting(content) && has_room(db, part.file_bytes) {
            // A compaction begins with a flush. If none is possible, the next round examines the part again.
            super::wait_until_writable(db).inspect_err(|_| self.note_change())?;
            tracing::debug!(?part, ?content, "rewriting a part of the store that contains garbage");
            part.rewrite(db);
        }
        Ok(())
    }

    /// Returns false if no round is due.
    fn begin(&mut self, db: &DB, horizon: GcHorizon, now: Instant) -> Result<bool, rocksdb::Error> {
        self.changed |= horizon != self.horizon;
        let is_late = now >= self.next_round_at;
        let log_bytes = horizon.versions_below.saturating_since(self.horizon.versions_below);
        if is_late {
            self.next_round_at = now + ROUND_INTERVAL;
        }
        let is_due = (is_late && self.changed) || pays(log_bytes, || live_table_bytes(db));
        if !is_due {
            return Ok(false);
        }
        let files = db.live_files()?;
        let names = [options::REQUESTS, options::DATA];
        self.parts = names.into_iter().flat_map(|name| parts(db.path(), name, &files)).collect();
        (self.horizon, self.changed, self.next_round_at) = (horizon, false, now + ROUND_INTERVAL);
        Ok(true)
    }
}

/// Whether to begin a round if the horizon has advanced by `log_bytes` since the last one.
fn pays(log_bytes: u64, table_bytes: impl FnOnce() -> u64) -> bool {
    log_bytes >= ROUND_LOG_BYTES_MIN && log_bytes >= table_bytes()
}

fn live_table_bytes(db: &DB) -> u64 {
    let family = db.cf_handle(options::DATA).expect("every column family is opened with the store");
    db.property_int_value_cf(&family, LIVE_TABLE_BYTES).ok().flatten().unwrap_or(u64::MAX)
}

/// Divides a column family into parts, the last one first.
fn parts(dir: &Path, family: &'static str, files: &[LiveFile]) -> Vec<Part> {
    let files: Vec<&LiveFile> = files.iter().filter(|file| file.column_family_name == family).collect();
    let Some(deepest) = files.iter().map(|file| file.level).max() else { return Vec::new() };
    // Files at level 0 overlap.
    let at_deepest = |file: &&&LiveFile| file.level == deepest && deepest > 0;
    let mut starts: Vec<Vec<u8>> =
        files.iter().filter(at_deepest).map(|file| without_version(&file.start_key)).collect();
    starts.sort();
    starts.dedup();
    // The first part also contains smaller keys of newer files.
    if let Some(first) = starts.first_mut() {
        first.clear();
    } else {
        starts.push(Vec::new());
    }
    let ends = starts.iter().skip(1).cloned().map(Some).chain([None]);
    let part = |(start, end)| Part { family, start, end, file_bytes: 0, entries: 0, deletions: 0, age: Duration::ZERO };
    let mut parts: Vec<Part> = starts.iter().cloned().zip(ends).map(part).collect();
    let containing = |key: &Option<Vec<u8>>| starts.partition_point(|start| *start <= without_version(key)).max(1) - 1;
    for file in files {
        let (first, last) = (containing(&file.start_key), containing(&file.end_key));
        for part in &mut parts[first..=last] {
            part.deletions += file.num_deletions.div_ceil((last - first + 1) as u64);
        }
        if file.level == deepest {
            let part = &mut parts[first];
            part.file_bytes += file.size as u64;
            part.entries += file.num_entries;
            part.age = part.age.max(age(&dir.join(file.name.trim_start_matches('/'))));
        }
    }
    parts.reverse();
    parts
}

/// All versions of a key belong to the same part.
fn without_version(encoded: &Option<Vec<u8>>) -> Vec<u8> {
    let prefix = encoded.as_deref().and_then(key::split_version).map(|(prefix, _)| prefix);
    prefix.unwrap_or_default().to_vec()
}

/// Zero if the file was removed or the clock was set back.
fn age(file: &Path) -> Duration {
    let changed = file.metadata().and_then(|metadata| metadata.modified());
    changed.ok().and_then(|changed| SystemTime::now().duration_since(changed).ok()).unwrap_or_default()
}

/// Whether the disk has space for a second copy of these files, and as much again afterwards.
fn has_room(db: &DB, file_bytes: u64) -> bool {
    let free = rustix::fs::statvfs(db.path()).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    free.is_ok_and(|free_bytes| free_bytes / 2 >= file_bytes)
}

impl Part {
    /// Reads the whole part. Returns `None` if the thread must stop.
    fn read(
        &self,
        db: &DB,
        horizon: GcHorizon,
        stopping: impl Fn() -> bool,
    ) -> Result<Option<Content>, rocksdb::Error> {
        let family = db.cf_handle(self.family).expect("every column family is opened with the store");
        let mut how = options::key_range(self.end.clone());
        how.fill_cache(false);
        let mut versions = Versions::new(horizon.versions_below);
        let mut content = Content::default();
        let mut iterator = db.raw_iterator_cf_opt(&family, how);
        iterator.seek(&self.start);
        let mut count = 0_u64;
        while let Some((encoded, stored)) = iterator.item() {
            count += 1;
            if count.is_multiple_of(ENTRIES_PER_CHECK) && stopping() {
                return Ok(None);
            }
            let is_garbage = if self.family == options::REQUESTS {
                is_old_request(encoded, horizon.requests_below)
            } else {
                versions.fate(encoded, stored) != Fate::Kept
            };
            let bytes = (encoded.len() + stored.len()) as u64;
            content.bytes += bytes;
            content.garbage_bytes += if is_garbage { bytes } else { 0 };
            iterator.next();
        }
        iterator.status()?;
        Ok(Some(content))
    }

    fn is_worth_rewriting(&self, content: Content) -> bool {
        let has_garbage = content.garbage_bytes > 0 || self.deletions > 0;
        let has_much =
            content.garbage_bytes * GARBAGE_SHARE >= content.bytes || self.deletions * GARBAGE_SHARE >= self.entries;
        has_garbage && (has_much || self.age >= OLD_FILE_AGE)
    }

    /// Blocks until the compaction has ended or the store is closed.
    fn rewrite(&self, db: &DB) {
        compact(db, self.family, Some(&self.start), self.end.as_deref());
    }
}

/// Rewrites the files of a key range.
pub(super) fn compact(db: &DB, family: &'static str, start: Option<&[u8]>, end: Option<&[u8]>) {
    let mut how = CompactOptions::default();
    how.set_exclusive_manual_compaction(false);
    how.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    let family = db.cf_handle(family).expect("every column family is opened with the store");
    db.compact_range_cf_opt(&family, start, end, &how);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use understudy_types::{Lsn, SystemId, TimelineId};
    use understudy_wal::{CommitRecord, DecodedRecord, Op, Record};

    use super::super::{RocksConfig, RocksStore};
    use super::*;
    use crate::api::Store;

    fn file(level: i32, start: &[u8], end: &[u8], num_deletions: u64) -> LiveFile {
        let key = |user_key| Some(key::encode(user_key, Lsn::new(7)));
        LiveFile {
            column_family_name: options::DATA.to_owned(),
            name: "/000007.sst".to_owned(),
            size: 1_000,
            level,
            start_key: key(start),
            end_key: key(end),
            num_entries: 100,
            num_deletions,
        }
    }

    #[test]
    fn a_part_is_the_key_range_of_a_file_at_the_deepest_level() {
        let files = [file(0, b"a", b"z", 30), file(6, b"q", b"t", 0), file(6, b"b", b"d", 0), file(6, b"h", b"i", 0)];
        let parts = parts(Path::new("/nowhere"), options::DATA, &files);
        let found: Vec<_> = parts.iter().rev().map(|part| (part.start.clone(), part.end.clone())).collect();
        let [h, q] = [b"h", b"q"].map(|user_key| key::encode_prefix(user_key));
        assert_eq!(found, [(vec![], Some(h.clone())), (h, Some(q.clone())), (q, None)]);
        assert!(parts.iter().all(|part| (part.deletions, part.entries, part.file_bytes) == (10, 100, 1_000)));
        assert_eq!(super::parts(Path::new("/nowhere"), options::DATA, &files[..1]).len(), 1, "level 0 is one part");
        assert!(super::parts(Path::new("/nowhere"), options::REQUESTS, &files).is_empty());
    }

    #[test]
    fn a_part_is_rewritten_for_much_garbage_or_for_any_after_a_week() {
        let part = |deletions, age| Part {
            deletions,
            age,
            ..super::parts(Path::new("/"), options::DATA, &[file(6, b"a", b"b", 0)]).remove(0)
        };
        let (new, old) = (Duration::ZERO, OLD_FILE_AGE);
        let content = |garbage_bytes| Content { bytes: 1_000, garbage_bytes };
        for (deletions, age, garbage_bytes, expected) in [
            (0, new, 99, false),
            (0, new, 100, true),
            (9, new, 0, false),
            (10, new, 0, true),
            (0, old, 1, true),
            (1, old, 0, true),
            (0, old, 0, false),
        ] {
            let is_worth = part(deletions, age).is_worth_rewriting(content(garbage_bytes));
            assert_eq!(is_worth, expected, "{deletions} {age:?} {garbage_bytes}");
        }
    }

    #[test]
    fn a_round_never_reads_more_than_was_written() {
        const MIB: u64 = 1 << 20;
        assert!(!pays(64 * MIB - 1, || MIB));
        assert!(pays(64 * MIB, || 64 * MIB));
        assert!(!pays(64 * MIB, || 65 * MIB));
        assert!(!pays(0, || 0));
    }

    /// Does not compress.
    fn noise(seed: u64) -> Bytes {
        let mut state = seed.wrapping_add(1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let words = (0..12_500).map(|_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state
        });
        words.flat_map(u64::to_le_bytes).collect::<Vec<u8>>().into()
    }

    fn apply(store: &RocksStore, end: u64, record: Record) {
        let (start, end, timeline) = (Lsn::new(end - 1), Lsn::new(end), TimelineId::FIRST);
        store.apply(&[DecodedRecord { start, end, timeline, time_us: 0, record }]).unwrap();
    }

    fn table_files(store: &RocksStore) -> BTreeSet<String> {
        let files = store.db.live_files().unwrap();
        files.into_iter().filter(|file| file.column_family_name == options::DATA).map(|file| file.name).collect()
    }

    /// Examines the whole store without pauses.
    fn run_round(store: &RocksStore) {
        let mut rounds = Rounds::new(GcHorizon::default());
        rounds.next_round_at = Instant::now();
        rounds.step(&store.db, &store.collection).unwrap();
        while !rounds.parts.is_empty() {
            rounds.resume_at = Instant::now();
            rounds.step(&store.db, &store.collection).unwrap();
        }
    }

    #[test]
    fn only_parts_with_garbage_are_rewritten() {
        let dir = tempfile::tempdir().unwrap();
        let store = RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap();
        let put = |number: u64, end: u64| {
            let op = Op::Put { key: number.to_be_bytes().to_vec().into(), value: noise(end) };
            apply(&store, end, Record::Commit(CommitRecord { request_id: None, ops: vec![op] }));
        };
        (0..2_000).for_each(|number| put(number, 100 + number));
        store.flush().unwrap();
        store.compact();
        let before = table_files(&store);
        assert!(before.len() > 2, "{before:?}");
        run_round(&store);
        assert_eq!(table_files(&store), before, "nothing is garbage");

        (0..200).for_each(|number| put(number, 5_000 + number));
        let horizon = GcHorizon { versions_below: Lsn::new(6_000), requests_below: Lsn::new(6_000) };
        apply(&store, 6_000, Record::GcHorizon(horizon));
        store.flush().unwrap();
        run_round(&store);
        let after = table_files(&store);
        assert!(after.intersection(&before).count() >= before.len() - 2, "{before:?} {after:?}");
        assert!(store.get(&0_u64.to_be_bytes(), Lsn::new(5_000 - 1)).unwrap().is_none(), "the old version is gone");
        assert_eq!(store.get(&7_u64.to_be_bytes(), Lsn::new(6_000)).unwrap().unwrap().value, noise(5_007));
        run_round(&store);
        assert_eq!(table_files(&store), after, "nothing is left to do");
    }

    #[test]
    fn files_are_never_rewritten_because_of_their_age() {
        let dir = tempfile::tempdir().unwrap();
        drop(RocksStore::open(&RocksConfig::new(dir.path(), SystemId::new(7))).unwrap());
        let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
        let newest = names.filter(|path| path.to_string_lossy().contains("/OPTIONS-")).max().unwrap();
        let text = std::fs::read_to_string(newest).unwrap();
        let lines: Vec<&str> = text.lines().map(str::trim).collect();
        for line in ["periodic_compaction_seconds=0", "ttl=0"] {
            // The fourth column family is RocksDB's own, which is empty.
            assert!(lines.iter().filter(|found| **found == line).count() >= 3, "{line}:\n{text}");
        }
    }
}
