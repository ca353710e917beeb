//! `understudy wal dump`: prints the records in WAL files, which a server may be using, or in an archive.

mod print;

use std::io::Read;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail};
use bytes::Bytes;
use understudy_backup::reading::visit_archive;
use understudy_backup::repository::{Repository, RepositoryError, decrypt_file};
use understudy_types::data_dir::WAL;
use understudy_types::{Lsn, RequestId, SegmentSize};
use understudy_wal::{DecodeError, DecodedRecord, OfflineLog, OfflineSegment, Op, ReadOnlyFiles, Record};

use self::print::Listing;
use super::args::{RecordKind, WalDumpArgs};
use crate::args::repository_url;
use crate::data::kv::key_of;
use crate::output::{Printer, Report, print_note};

/// The first bytes of a file that is compressed with zstd.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// Compression and encryption add far less than a hundredth.
const STORED_BYTES_MAX: u64 = SegmentSize::MAX.get() / 100 * 101;

pub async fn dump(printer: Printer, args: WalDumpArgs) -> anyhow::Result<Report> {
    let filter = Filter {
        from: args.from.unwrap_or(Lsn::INVALID),
        to: args.to.unwrap_or(Lsn::MAX),
        since_us: args.since.map_or(i64::MIN, |time| time.timestamp_micros()),
        until_us: args.until.map_or(i64::MAX, |time| time.timestamp_micros()),
        kinds: args.kind,
        prefix: args.prefix.map(|prefix| key_of(prefix, args.keys)).transpose()?,
        request_id: args.request_id,
    };
    let mut listing = Listing::new(printer, args.values, args.stats);
    for path in &args.paths {
        let read = if let Some(system_id) = args.system_id {
            let url = repository_url(path.display().to_string());
            let repository = Repository::open(&url, system_id, args.key.encryption())?;
            let archive = match &args.archive_of {
                Some(node) => repository.below(node.as_str()),
                None => repository.any_archive().await,
            };
            dump_archive(&archive, &filter, &mut listing).await
        } else if path.is_dir() {
            dump_directory(path, &filter, &mut listing)
        } else {
            dump_file(path, args.key.archive_key_file.as_deref(), &filter, &mut listing)
        };
        // What was read before the error is still printed.
        listing.flush()?;
        read?;
    }
    Ok(listing.finish())
}

struct Filter {
    from: Lsn,
    to: Lsn,
    since_us: i64,
    until_us: i64,
    /// Empty for all kinds.
    kinds: Vec<RecordKind>,
    prefix: Option<Bytes>,
    request_id: Option<RequestId>,
}

impl Filter {
    /// The record without the operations that are filtered out; `None` if nothing is left of it.
    fn apply(&self, mut record: DecodedRecord) -> Option<DecodedRecord> {
        let in_range = (self.from..=self.to).contains(&record.end)
            && (self.since_us..=self.until_us).contains(&record.time_us)
            && (self.kinds.is_empty() || self.kinds.contains(&kind_of(&record.record)));
        if !in_range {
            return None;
        }
        if let Record::Commit(commit) = &mut record.record {
            let other_request = self.request_id.is_some() && self.request_id != commit.request_id;
            if let Some(prefix) = &self.prefix {
                commit.ops.retain(|op: &Op| op.key().starts_with(prefix));
                commit.system.clear();
            }
            let is_selected = !other_request && (self.prefix.is_none() || !commit.ops.is_empty());
            return is_selected.then_some(record);
        }
        (self.prefix.is_none() && self.request_id.is_none()).then_some(record)
    }
}

fn kind_of(record: &Record) -> RecordKind {
    match record {
        Record::Commit(_) => RecordKind::Commit,
        Record::RestorePoint(_) => RecordKind::RestorePoint,
        Record::EndOfRecovery { .. } => RecordKind::EndOfRecovery,
        Record::GcHorizon(_) => RecordKind::GcHorizon,
        Record::Filler => RecordKind::Filler,
        Record::Noop => RecordKind::Noop,
    }
}

async fn dump_archive(archive: &Repository, filter: &Filter, listing: &mut Listing) -> anyhow::Result<()> {
    match archive.check_archive().await {
        Err(RepositoryError::NoArchive { url }) => {
            bail!("{url} has no archive of cluster {}; check the path and --system-id", archive.system_id())
        }
        checked => checked?,
    }

    let mut printed = Ok(());
    let visited = visit_archive(archive, filter.from, |record| {
        if record.start >= filter.to {
            return ControlFlow::Break(());
        }
        printed = filter.apply(record).map_or(Ok(()), |record| listing.print(&record));
        if printed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    if let Err(error) = visited.await {
        bail!("cannot read the archive in {}: {}", archive.url(), error.without_advice());
    }
    printed
}

fn dump_directory(path: &Path, filter: &Filter, listing: &mut Listing) -> anyhow::Result<()> {
    let in_data_dir = path.join(WAL);
    let dir = if in_data_dir.is_dir() { in_data_dir } else { path.to_owned() };
    let Some(log) = OfflineLog::find(Arc::new(ReadOnlyFiles), dir)? else {
        return dump_diverged(path, filter, listing);
    };
    let mut printed = Ok(());
    let end = log.visit(first_position(&log, filter.from), |record| {
        if record.start >= filter.to {
            return ControlFlow::Break(());
        }
        printed = filter.apply(record).map_or(Ok(()), |record| listing.print(&record));
        if printed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    printed?;
    if let Some(torn) = end.torn {
        note_torn_tail(path, torn.from, &torn.found);
    }
    Ok(())
}

/// Prints the files of `wal/diverged`, by timeline and position.
fn dump_diverged(dir: &Path, filter: &Filter, listing: &mut Listing) -> anyhow::Result<()> {
    let mut files = std::fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| is_diverged(file));
    if files.is_empty() {
        bail!("{} contains no WAL; give a data directory or segment files", dir.display());
    }
    files.sort();
    files.iter().try_for_each(|file| dump_file(file, None, filter, listing))
}

fn is_diverged(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "wal")
}

fn first_position(log: &OfflineLog, from: Lsn) -> Lsn {
    match from {
        Lsn::INVALID => log.first(),
        // An error of the log says what was removed.
        _ if from < log.first() => from,
        _ => log.start_before(from),
    }
}

fn note_torn_tail(path: &Path, at: Lsn, found: &str) {
    print_note(format!(
        "{}: the WAL ends at {at} with an incomplete record (found {found}); this is normal after a crash and while a \
         server writes",
        path.display()
    ));
}

fn dump_file(path: &Path, key_file: Option<&Path>, filter: &Filter, listing: &mut Listing) -> anyhow::Result<()> {
    let shown = path.display();
    let content = read_segment(path, key_file).with_context(|| format!("cannot read {shown}"))?;
    let mut segment = if is_diverged(path) {
        open_diverged(path, content)?
    } else {
        OfflineSegment::new(content).with_context(|| format!("{shown} is not a WAL segment of this version"))?
    };
    while let Some(record) = segment.next() {
        match record {
            Ok(record) => {
                if let Some(record) = filter.apply(record) {
                    listing.print(&record)?;
                }
            }
            Err(DecodeError::TooNew(record)) => bail!("cannot read {shown}: {record}"),
            Err(error) if is_unflushed(path, segment.position()) => {
                note_torn_tail(path, segment.position(), &error.to_string());
            }
            Err(error) => bail!("{shown} is damaged: {error}; take the segment from another node or from a backup"),
        }
    }
    Ok(())
}

/// Opens a file in `wal/diverged`. The log beside it shows how long segments are.
fn open_diverged(path: &Path, content: Bytes) -> anyhow::Result<OfflineSegment> {
    let path = std::path::absolute(path)?;
    let wal = path.ancestors().nth(2).context("a file is in a directory")?;
    let log = OfflineLog::find(Arc::new(ReadOnlyFiles), wal.to_owned())?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let segment = log.and_then(|log| OfflineSegment::diverged(&log, &name, content));
    segment.with_context(|| format!("{} can only be read in wal/diverged of its data directory", path.display()))
}

/// The content of a segment file, which may be compressed and encrypted.
fn read_segment(path: &Path, key_file: Option<&Path>) -> anyhow::Result<Bytes> {
    let mut stored = Vec::new();
    std::fs::File::open(path)?.take(STORED_BYTES_MAX).read_to_end(&mut stored)?;
    let stored = decrypt_file(path, stored.into(), key_file)?;
    if !stored.starts_with(&ZSTD_MAGIC) {
        return Ok(stored);
    }

    let mut content = Vec::new();
    zstd::Decoder::new(&stored[..])?.take(SegmentSize::MAX.get()).read_to_end(&mut content)?;
    Ok(content.into())
}

/// Whether the segment belongs to a log that is not known to be flushed at `position`.
fn is_unflushed(path: &Path, position: Lsn) -> bool {
    let Some(dir) = path.parent() else { return false };
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    let log = OfflineLog::find(Arc::new(ReadOnlyFiles), dir.to_owned());
    log.is_ok_and(|log| log.is_some_and(|log| log.watermark() <= position && dir.join("watermark").exists()))
}
