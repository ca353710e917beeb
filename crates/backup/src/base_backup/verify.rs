//! Reads backups and the archived WAL after them, and finds everything that is damaged or missing.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tonic::Status;
use understudy_rules::state::timeline_history;
use understudy_types::{Lsn, SegmentNo, SegmentSize, TimelineHistory};
use understudy_wal::Decoder;
use understudy_wal::segment::{SEGMENT_HEADER_BYTES, SegmentHeader, segment_file_name_at};

use super::create::{Phase, Progress};
use super::error::BackupError;
use super::segments::{ArchivedSegment, archived_segments};
use crate::repository::{BackupManifest, Listing, Repository, RepositoryError};
use crate::seed::manifest::Digest;

/// The maximum number of files or segments that are read at the same time.
const READS_MAX: usize = 4;

/// What was checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Verified {
    pub backups: u64,
    pub files: u64,
    pub segments: u64,
    pub problems: u64,
}

/// The backups that need a file, and its size.
struct Needed {
    size: u64,
    by: Vec<String>,
}

/// Verifies the backup `id`, or all backups, and the WAL after them. `archives` are the repositories that contain the archived
/// WAL, usually the same one, each with the end of the WAL that was archived there; invalid if it is not known. Sends each
/// problem as a message of the type `M`. Returns an error if a repository cannot be read, or is undamaged but
/// belongs to one of two histories.
pub async fn verify<M>(
    repository: &Repository,
    archives: &[(Repository, Lsn)],
    id: Option<&str>,
    progress: &watch::Sender<Progress>,
    messages: &mpsc::Sender<Result<M, Status>>,
    message: fn(String) -> M,
) -> Result<Verified, BackupError> {
    let mut verification = Verification { repository, progress, messages, message, done: Verified::default() };
    let backups = verification.backups(id).await?;
    verification.files(&backups).await?;
    verification.users(&backups).await?;
    verification.wal(&backups, archives).await?;
    if verification.done.problems == 0 {
        let history = backups.iter().map(|backup| backup.history.clone()).max_by_key(Vec::len).unwrap_or_default();
        let history = std::cmp::max_by_key(history, repository.whole_history().await?, Vec::len);
        repository.check_one_history(&history, &backups).await?;
    }
    Ok(verification.done)
}

/// The WAL in an archive.
struct ArchivedWal<'a> {
    repository: &'a Repository,
    /// See [`verify`].
    end: Lsn,
    history: TimelineHistory,
    /// Those on `history`, in ascending order.
    segments: Vec<ArchivedSegment>,
}

impl ArchivedWal<'_> {
    fn begin(&self) -> Option<SegmentNo> {
        self.segments.first().map(|segment| segment.number)
    }
}

struct Verification<'a, M> {
    repository: &'a Repository,
    progress: &'a watch::Sender<Progress>,
    messages: &'a mpsc::Sender<Result<M, Status>>,
    message: fn(String) -> M,
    done: Verified,
}

impl<M> Verification<'_, M> {
    async fn problem(&mut self, text: String) {
        self.done.problems += 1;
        // If nobody listens any more, the number is still right.
        drop(self.messages.send(Ok((self.message)(text))).await);
    }

    /// The undamaged backups to verify.
    async fn backups(&mut self, id: Option<&str>) -> Result<Vec<BackupManifest>, BackupError> {
        let url = || self.repository.url().to_owned();
        let Listing { readable: mut backups, mut unreadable } = self.repository.backups().await?;
        if backups.is_empty() && unreadable.is_empty() {
            return Err(BackupError::NoBackups { url: url() });
        }
        if let Some(id) = id {
            backups.retain(|backup| backup.id == id);
            unreadable.retain(|error| error.to_string().contains(&format!("/{id}.json")));
            if backups.is_empty() && unreadable.is_empty() {
                return Err(BackupError::Unknown { id: id.to_owned(), url: url() });
            }
        }
        self.done.backups = (backups.len() + unreadable.len()) as u64;
        for error in unreadable {
            self.problem(error.to_string()).await;
        }
        Ok(backups)
    }

    /// Backups that a client has fetched may come without users, but an archive must have them.
    async fn users(&mut self, backups: &[BackupManifest]) -> Result<(), BackupError> {
        let archived = backups.iter().filter(|backup| backup.is_archived_in(self.repository));
        let needed = archived.filter_map(|backup| backup.access_revision).max();
        match self.repository.access(needed.unwrap_or(0)).await {
            Ok(None) if needed.is_some() => {
                let url = self.repository.url();
                self.problem(format!("{url} lacks the newest users, so a restored cluster would admit nobody")).await;
            }
            Ok(_) => {}
            Err(error @ RepositoryError::DamagedAccess { .. }) => self.problem(error.to_string()).await,
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Reads every file once, however many backups need it.
    async fn files(&mut self, backups: &[BackupManifest]) -> Result<(), BackupError> {
        let mut needed: BTreeMap<Digest, Needed> = BTreeMap::new();
        for backup in backups {
            for file in backup.contents() {
                let entry = needed.entry(file.digest).or_insert(Needed { size: file.size, by: Vec::new() });
                if entry.by.last() != Some(&backup.id) {
                    entry.by.push(backup.id.clone());
                }
            }
        }
        let bytes_total = needed.values().map(|file| file.size).sum();
        self.progress.send_replace(Progress { phase: Phase::Checking, bytes_total, ..Progress::default() });
        let mut reads = JoinSet::new();
        for (digest, file) in needed {
            let repository = self.repository.clone();
            reads.spawn(async move { (repository.check_object(digest).await, file) });
            if reads.len() == READS_MAX {
                self.note_next(&mut reads).await?;
            }
        }
        while !reads.is_empty() {
            self.note_next(&mut reads).await?;
        }
        Ok(())
    }

    async fn note_next(
        &mut self,
        reads: &mut JoinSet<(Result<(), RepositoryError>, Needed)>,
    ) -> Result<(), BackupError> {
        let Some(read) = reads.join_next().await else { return Ok(()) };
        let (outcome, file) = read.expect("a check does not panic");
        self.done.files += 1;
        self.progress.send_modify(|progress| progress.bytes_done += file.size);
        self.note(outcome, &format!("needed by {}", file.by.join(", "))).await
    }

    /// Damage is a problem. Any other error ends the verification, because nothing is known then.
    async fn note(&mut self, outcome: Result<(), RepositoryError>, needed: &str) -> Result<(), BackupError> {
        match outcome {
            Ok(()) => Ok(()),
            Err(error @ (RepositoryError::Damaged { .. } | RepositoryError::Missing { .. })) => {
                self.problem(format!("{error}; {needed}")).await;
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Reads the archived WAL from the oldest of the backups on, along the latest timeline.
    async fn wal(&mut self, backups: &[BackupManifest], archives: &[(Repository, Lsn)]) -> Result<(), BackupError> {
        let Some(oldest) = backups.iter().min_by_key(|backup| backup.at.lsn) else { return Ok(()) };
        let first = oldest.segment_size.segment_of(oldest.at.lsn);
        let mut found = Vec::new();
        for (archive, end) in archives {
            found.extend(self.archived_wal(archive, *end, backups, oldest.segment_size).await?);
        }
        // With archive_mode=always, the archive of a node that joined later begins later.
        let is_first_archived = found.iter().any(|archive| archive.begin().is_some_and(|begin| begin <= first));
        for archive in found {
            // It may have stored nothing yet.
            let begin = archive.begin().unwrap_or_else(|| oldest.segment_size.segment_of(archive.end));
            let from = if is_first_archived { begin.max(first) } else { first };
            self.segments(&archive, from, oldest).await?;
        }
        Ok(())
    }

    /// The WAL in an archive. `None` if nothing can be said about it.
    async fn archived_wal<'r>(
        &mut self,
        repository: &'r Repository,
        mut end: Lsn,
        backups: &[BackupManifest],
        size: SegmentSize,
    ) -> Result<Option<ArchivedWal<'r>>, BackupError> {
        let of_backups = backups.iter().max_by_key(|backup| backup.at).map(|newest| newest.history.clone());
        let of_backups = of_backups.unwrap_or_default();
        let stored = match repository.history(None).await {
            Err(RepositoryError::Missing { .. }) if end == Lsn::INVALID => return Ok(None),
            // The archive has just begun.
            Err(RepositoryError::Missing { .. }) => Ok(of_backups.clone()),
            stored => stored,
        };
        let history = stored.and_then(|history| {
            let object = format!("the latest timeline history in {}", repository.url());
            timeline_history(&history).map_err(|error| RepositoryError::Damaged { object, reason: error.to_string() })
        });
        let history = match history {
            Ok(history) => history,
            Err(error) => {
                self.note(Err(error), "needed to restore from the archive").await?;
                // The timelines that the backups know can still be checked. `end` may lie on a later one.
                let Ok(history) = timeline_history(&of_backups) else { return Ok(None) };
                end = Lsn::INVALID;
                history
            }
        };
        let mut segments = archived_segments(repository, size).await?;
        segments.retain(|segment| segment.name == segment_file_name_at(&history, size.start_of(segment.number), size));
        Ok(Some(ArchivedWal { repository, end, history, segments }))
    }

    /// Reads the segments from `from` on.
    async fn segments(
        &mut self,
        archive: &ArchivedWal<'_>,
        from: SegmentNo,
        oldest: &BackupManifest,
    ) -> Result<(), BackupError> {
        let ArchivedWal { repository, end, history, segments } = archive;
        let size = oldest.segment_size;
        let present: BTreeSet<SegmentNo> = segments.iter().map(|segment| segment.number).collect();
        let next = present.last().map_or(from, |last| last.next()).max(size.segment_of(*end));
        let needed = format!("needed to restore a later moment than backup {}", oldest.id);
        let missing = (from.get()..next.get()).map(SegmentNo::new).filter(|number| !present.contains(number));
        for number in missing {
            let name = segment_file_name_at(history, size.start_of(number), size);
            self.problem(format!("WAL segment {name} is missing in {}; {needed}", repository.url())).await;
        }
        for segment in segments.iter().filter(|segment| segment.number >= from) {
            let outcome = check_segment(repository, segment, oldest, history).await;
            self.done.segments += 1;
            self.note(outcome, &needed).await?;
        }
        Ok(())
    }
}

async fn check_segment(
    repository: &Repository,
    segment: &ArchivedSegment,
    backup: &BackupManifest,
    history: &TimelineHistory,
) -> Result<(), RepositoryError> {
    let object = || format!("WAL segment {} in {}", segment.name, repository.url());
    let content = repository.get_segment(segment.timeline, &segment.name).await?;
    let content = content.ok_or_else(|| RepositoryError::Missing { object: object() })?;
    let (header, history) = (
        SegmentHeader {
            system_id: backup.system_id,
            timeline: segment.timeline,
            segment: segment.number,
            segment_size: backup.segment_size,
        },
        history.clone(),
    );
    let checked = tokio::task::spawn_blocking(move || check_records(&header, &history, &content)).await;
    let checked = checked.expect("decoding does not panic");
    checked.map_err(|reason| RepositoryError::Damaged { object: object(), reason })
}

/// Checks that the segment contains valid records up to its end.
fn check_records(header: &SegmentHeader, history: &TimelineHistory, content: &Bytes) -> Result<(), String> {
    header.check(content).map_err(|error| error.to_string())?;
    let size = header.segment_size;
    let begin = size.start_of(header.segment);
    let records = content.slice(usize::try_from(SEGMENT_HEADER_BYTES).expect("64")..);
    let decoder = Decoder::new(header.system_id, size, history);
    let mut decoded = decoder.decode(begin.advance(SEGMENT_HEADER_BYTES), &records);
    let mut error = None;
    for record in &mut decoded {
        error = record.err();
    }
    match error {
        Some(error) => Err(error.to_string()),
        None if decoded.position() != begin.advance(size.get()) => {
            Err(format!("its records end at {}, before the end of the segment", decoded.position()))
        }
        None => Ok(()),
    }
}
