use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{FileError, Lsn, Position, SystemId, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::files::RealFiles;
use understudy_wal::segment::{is_segment_file_name, parse_segment_file_name, segment_file_name_at};
use understudy_wal::{DecodeError, Decoder, OfflineLog, Wal, WalConfig, WalError, placement, seeded};

use super::{StreamHeader, WalCopyError};
use crate::ownership;
use crate::repository::{Repository, parse_access};

/// Writes a copy.
pub struct WalReceiver {
    repository: Repository,
    dir: PathBuf,
    _lock: File,
    log: Option<Log>,
}

/// The newest part of the copy.
#[derive(Clone)]
struct Log {
    wal: Wal,
    /// Of the cluster.
    history: Arc<TimelineHistory>,
}

impl WalReceiver {
    /// Opens the copy in `repository`, which must be a plain directory, or have another one for the unfinished segment.
    pub async fn open(repository: Repository) -> Result<Self, WalCopyError> {
        let dir = repository.received_dir().expect("a directory for the unfinished segment");
        repository.check_key().await?;
        run_blocking(move || {
            let lock = lock(dir.parent().expect("the directory of the cluster"))?;
            let log = open_log(&dir, repository.system_id())?;
            Ok(Self { repository, dir, _lock: lock, log })
        })
        .await
    }

    /// The end of the copy; `None` if it is empty.
    pub fn end(&self) -> Option<Position> {
        let wal = &self.log.as_ref()?.wal;
        Some(wal.end()).filter(|end| end.lsn > wal.first())
    }

    /// Must precede the first records of each call.
    pub async fn begin(&mut self, beginning: StreamHeader) -> Result<(), WalCopyError> {
        if beginning.system_id != self.repository.system_id() {
            return Err(WalCopyError::Malformed(format!("it is from cluster {}", beginning.system_id)));
        }
        self.repository.put_histories(&beginning.history).await?;
        let history = timelines(&beginning.history)?;
        if self.end().is_some()
            && let Some(log) = &mut self.log
        {
            log.history = Arc::new(history);
            return Ok(());
        }
        // A log without records may begin at another position than before.
        let (dir, empty) = (self.dir.clone(), self.log.take());
        let create = move || {
            drop(empty);
            if dir.is_dir() {
                placement::clear(&dir).map_err(FileError::of("remove the WAL in", &dir))?;
            }
            let log = create_log(dir.clone(), &beginning, history);
            ownership::inherit(&dir);
            ownership::inherit_below(&dir);
            log
        };
        self.log = Some(run_blocking(create).await?);
        Ok(())
    }

    /// Stores the users, as a node has sent them.
    pub async fn receive_users(&self, text: &[u8]) -> Result<(), WalCopyError> {
        let access = parse_access(text).map_err(|why| WalCopyError::Malformed(format!("its users: {why}")))?;
        Ok(self.repository.put_access(&access).await?)
    }

    /// Appends whole records. They are durable when this returns.
    pub async fn receive(&mut self, start: Lsn, records: Bytes) -> Result<(), WalCopyError> {
        let log = self.log.clone().ok_or_else(|| WalCopyError::Malformed("records before the beginning".to_owned()))?;
        let dir = self.dir.clone();
        let append = move || {
            let flushed = log.append(start, records);
            ownership::inherit_below(&dir);
            flushed
        };
        let flushed = run_blocking(append).await?;
        self.store_complete(flushed).await
    }

    /// Moves complete segments to where the archiver would store them.
    async fn store_complete(&self, flushed: Lsn) -> Result<(), WalCopyError> {
        let Some(Log { wal, .. }) = self.log.clone() else { return Ok(()) };
        let size = wal.segment_size();
        loop {
            let first = wal.first();
            let next = size.start_of(size.segment_of(first).next());
            if next >= flushed {
                return Ok(());
            }
            let name = segment_file_name_at(&wal.history(), first, size);
            let timeline = parse_segment_file_name(&name, size).map_or(TimelineId::NONE, |(timeline, _)| timeline);
            let path = self.dir.join(&name);
            let content = tokio::fs::read(&path).await.map_err(FileError::of("read", &path))?;
            self.repository.put_segment(timeline, &name, content.into()).await?;
            let wal = wal.clone();
            run_blocking(move || wal.remove_before(next, 0)).await?;
        }
    }

    pub async fn close(self) -> Result<(), WalCopyError> {
        let Some(log) = self.log else { return Ok(()) };
        Ok(run_blocking(move || log.wal.close()).await?)
    }
}

impl Log {
    /// Returns the end of the durable WAL.
    fn append(&self, start: Lsn, mut records: Bytes) -> Result<Lsn, WalCopyError> {
        let Self { wal, history } = self;
        let decoder = Decoder::new(wal.system_id(), wal.segment_size(), history);
        for record in decoder.decode(start, &records) {
            match record {
                Ok(_) => {}
                Err(DecodeError::TooNew(record)) => return Err(WalError::from(record).into()),
                Err(error) => return Err(WalCopyError::Malformed(error.to_string())),
            }
        }
        let mut at = start;
        while !records.is_empty() {
            begin_timelines(wal, history)?;
            let next = history.next_after(wal.history().latest()).map(|switch| switch.switch_lsn);
            let room = next.map_or(usize::MAX, |next| usize::try_from(next.saturating_since(at)).unwrap_or(usize::MAX));
            at = wal.append(at, records.split_to(room.min(records.len())))?;
        }
        Ok(wal.flush()?)
    }
}

/// Begins the timelines that start at the end of the log.
fn begin_timelines(wal: &Wal, history: &TimelineHistory) -> Result<(), WalCopyError> {
    while let Some(switch) = history.next_after(wal.history().latest()).filter(|next| next.switch_lsn == wal.end().lsn)
    {
        wal.begin_timeline(&history.up_to(switch.timeline))?;
    }
    Ok(())
}

fn timelines(history: &[HistoryEntry]) -> Result<TimelineHistory, WalCopyError> {
    timeline_history(history).map_err(|error| WalCopyError::Malformed(error.to_string()))
}

fn open_log(dir: &Path, system_id: SystemId) -> Result<Option<Log>, WalCopyError> {
    if !dir.try_exists().map_err(FileError::of("find", dir))? {
        return Ok(None);
    }
    let Some(found) = OfflineLog::find(Arc::new(RealFiles), dir.to_owned())? else {
        check_unused(dir)?;
        placement::clear(dir).map_err(FileError::of("remove the WAL in", dir))?;
        return Ok(None);
    };
    let (config, first) = (WalConfig::new(dir.to_owned(), system_id, found.segment_size()), found.first());
    let (wal, _) = Wal::open(Arc::new(RealFiles), config, first)?;
    Ok(Some(Log { history: Arc::new(wal.history()), wal }))
}

/// A segment without a valid header has no records only if it is all zeros.
pub(super) fn check_unused(dir: &Path) -> Result<(), WalCopyError> {
    for entry in fs::read_dir(dir).map_err(FileError::of("list", dir))? {
        let entry = entry.map_err(FileError::of("list", dir))?;
        let path = entry.path();
        let is_segment = is_segment_file_name(&entry.file_name().to_string_lossy());
        if is_segment && fs::read(&path).map_err(FileError::of("read", &path))?.iter().any(|byte| *byte != 0) {
            return Err(WalCopyError::BadHeader { path: path.display().to_string() });
        }
    }
    Ok(())
}

/// Creates a log that begins at the start of a segment.
fn create_log(dir: PathBuf, beginning: &StreamHeader, history: TimelineHistory) -> Result<Log, WalCopyError> {
    let StreamHeader { system_id, segment_size, from, .. } = *beginning;
    let (files, config) = (Arc::new(RealFiles), WalConfig::new(dir, system_id, segment_size));
    if from > segment_size.log_start() {
        let timeline = history.timeline_at(Lsn::new(from.get() - 1)).unwrap_or_default();
        // No part of a segment precedes it.
        seeded::prepare(files.clone(), &config, &history, Position::new(timeline, from), |_, _| Ok(()))?;
    }
    let applied = if from > segment_size.log_start() { from } else { Lsn::INVALID };
    let (wal, _) = Wal::open(files, config, applied)?;
    Ok(Log { wal, history: Arc::new(history) })
}

fn lock(dir: &Path) -> Result<File, WalCopyError> {
    crate::private::create_dir(dir).map_err(FileError::of("create", dir))?;
    let file = File::open(dir).map_err(FileError::of("open", dir))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(WalCopyError::Locked { path: dir.display().to_string() }),
        Err(TryLockError::Error(error)) => Err(FileError::of("lock", dir)(error).into()),
    }
}
