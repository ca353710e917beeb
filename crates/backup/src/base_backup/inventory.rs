//! Everything that the backups of a cluster and the WAL after them need, and what is known about each part.
//!
//! Lists show what is missing, and [notes](crate::repository::checks) what was found damaged. Only reading a part finds new damage.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use understudy_engine::{Clock, SystemClock};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_types::{Lsn, SegmentNo, TimelineHistory, TimelineId};
use understudy_wal::segment::{SegmentHeader, parse_segment_file_name, segment_file_name_at};

use super::part::{Kind, NeededWal, Part, State};
use super::segments::archived_segments;
use crate::archive::WalSource;
use crate::repository::checks::Check;
use crate::repository::{BackupManifest, Listing, Repository, RepositoryError, StoredSegment, history_file_name};

/// A check gives up after so many reads that failed, because the repository is then probably away.
const FAILURES_MAX: usize = 4;
/// The caller of an expiry waits with a deadline.
const EXPIRY_CHECK_MAX: Duration = Duration::from_secs(3);
const FOR_THE_ARCHIVE: &str = "needed to restore from the archive";

/// A repository with archived WAL, and the end of the WAL that was archived there; invalid if that is not known.
pub type Archive = (Repository, Lsn);

pub struct Inventory {
    repository: Arc<Repository>,
    /// Those that are readable, the oldest first.
    pub backups: Vec<BackupManifest>,
    /// What is wrong with the other manifests.
    pub unreadable: Vec<String>,
    /// One of them that was read, and is damaged.
    damaged_manifest: Option<String>,
    /// What is wrong with timeline histories.
    pub(super) of_histories: Vec<String>,
    /// The files, and then the segments of each archive in ascending order.
    pub(super) parts: Vec<Part>,
    /// For each archive, the first segment that it must have, and the indexes of its parts.
    archives: Vec<(SegmentNo, Range<usize>)>,
    pub last_check: Option<Check>,
    /// Notes about objects and backups that are gone.
    obsolete: (Vec<(Arc<Repository>, String)>, Vec<String>),
}

/// The WAL in one archive, along its latest timeline.
struct ArchivedWal {
    repository: Arc<Repository>,
    history: TimelineHistory,
    segments: BTreeMap<SegmentNo, StoredSegment>,
    /// The first segment that is not known to be archived.
    end: SegmentNo,
    damaged: BTreeSet<String>,
}

impl Inventory {
    /// Lists the repository, and reads only manifests and histories. With `id`, all other backups are left out.
    pub async fn take(
        repository: &Repository,
        archives: &[Archive],
        id: Option<&str>,
    ) -> Result<Self, RepositoryError> {
        // In this order, because a note is younger than its subject, and a manifest is younger than its files.
        let notes = repository.notes().await?;
        let Listing { readable: mut backups, unreadable } = repository.backups().await?;
        let objects: BTreeMap<_, _> = repository.objects().await?.into_iter().map(|it| (it.digest, it)).collect();

        let damaged_manifest =
            unreadable.iter().find(|error| matches!(error, RepositoryError::Damaged { .. })).map(ToString::to_string);
        let mut unreadable: Vec<String> = unreadable.iter().map(ToString::to_string).collect();
        let is_gone = |id: &&String| unreadable.is_empty() && backups.iter().all(|backup| backup.id != **id);
        let obsolete_doubts = notes.doubted.iter().filter(is_gone).cloned().collect();
        if let Some(id) = id {
            backups.retain(|backup| backup.id == id);
            unreadable.retain(|error| error.contains(&format!("/{id}.json")));
        }

        let repository = Arc::new(repository.clone());
        let is_gone = |name: &&String| name.parse().is_ok_and(|digest| !objects.contains_key(&digest));
        let obsolete_files = notes.damaged.iter().filter(is_gone).map(|name| (Arc::clone(&repository), name.clone()));
        let obsolete = (obsolete_files.collect(), obsolete_doubts);

        let mut needed: BTreeMap<_, (u64, Vec<String>)> = BTreeMap::new();
        for backup in &backups {
            for file in backup.contents() {
                let (_, by) = needed.entry(file.digest).or_insert((file.size, Vec::new()));
                by.extend((by.last() != Some(&backup.id)).then(|| backup.id.clone()));
            }
        }
        let files = needed.into_iter().map(|(digest, (size, by))| {
            let stored = objects.get(&digest);
            Part {
                repository: Arc::clone(&repository),
                name: digest.to_string(),
                kind: Kind::File { digest, size, by },
                state: State::of(stored.is_some(), notes.damaged.contains(&digest.to_string())),
                bytes: stored.map_or(0, |stored| stored.size),
                seen_us: stored.map_or(0, |stored| stored.modified_us),
            }
        });

        let mut inventory = Self {
            parts: files.collect(),
            last_check: repository.last_check(&notes).await?,
            repository,
            backups,
            unreadable,
            damaged_manifest,
            of_histories: Vec::new(),
            archives: Vec::new(),
            obsolete,
        };
        inventory.add_wal(archives).await?;
        inventory.recall_reads();
        Ok(inventory)
    }

    /// Adds the segments from the oldest backup on.
    async fn add_wal(&mut self, archives: &[Archive]) -> Result<(), RepositoryError> {
        let Some(oldest) = self.backups.iter().min_by_key(|backup| backup.at.lsn).cloned() else { return Ok(()) };
        let mut found = Vec::new();
        for archive in archives {
            found.extend(self.archived_wal(archive, &oldest).await?);
        }

        // With archive_mode=always, the archive of a node that joined later begins later, and may have nothing yet.
        let first = oldest.segment_size.segment_of(oldest.at.lsn);
        let is_first_archived = found.iter().any(|archive| archive.segments.range(..=first).next().is_some());
        for archive in found {
            let begin = archive.segments.keys().next().copied().unwrap_or(archive.end);
            self.add_segments(archive, if is_first_archived { begin.max(first) } else { first }, &oldest);
        }
        Ok(())
    }

    /// `None` if nothing can be said about the archive.
    async fn archived_wal(
        &mut self,
        (repository, end): &Archive,
        oldest: &BackupManifest,
    ) -> Result<Option<ArchivedWal>, RepositoryError> {
        // In this order, because a history is older than its segments.
        let size = oldest.segment_size;
        let mut damaged = repository.notes().await?.damaged;
        damaged.retain(|name| parse_segment_file_name(name, size).is_some());
        let mut segments = archived_segments(repository, size).await?;
        let mut end = *end;
        let stored = repository.history(None).await.and_then(|history| {
            let object = format!("the latest timeline history in {}", repository.url());
            timeline_history(&history).map_err(|error| RepositoryError::Damaged { object, reason: error.to_string() })
        });
        let stored = match stored {
            Err(RepositoryError::Missing { .. }) if end == Lsn::INVALID && segments.is_empty() => return Ok(None),
            Err(RepositoryError::Missing { .. }) => None,
            Err(error @ RepositoryError::Damaged { .. }) => {
                self.of_histories.push(format!("{error}; {FOR_THE_ARCHIVE}"));
                // The timelines that the backups know can still be checked. `end` may lie on a later one.
                end = Lsn::INVALID;
                None
            }
            read => Some(read?),
        };

        let of_backups = || timeline_history(&self.backups.iter().max_by_key(|backup| backup.at)?.history).ok();
        let Some(history) = stored.or_else(of_backups) else { return Ok(None) };
        let latest = segments.last().map_or(TimelineId::NONE, |segment| segment.timeline);
        if self.of_histories.is_empty() && latest > history.latest() {
            let (name, url) = (history_file_name(latest), repository.url());
            self.of_histories.push(format!("the timeline history {name} is missing in {url}; {FOR_THE_ARCHIVE}"));
        }

        let repository = Arc::new(repository.clone());
        let is_gone = |name: &&String| segments.iter().all(|segment| segment.stored.name != **name);
        self.obsolete.0.extend(damaged.iter().filter(is_gone).map(|name| (Arc::clone(&repository), name.clone())));

        segments.retain(|it| it.stored.name == segment_file_name_at(&history, size.start_of(it.number), size));
        let segments = segments.into_iter().map(|segment| (segment.number, segment.stored)).collect();
        Ok(Some(ArchivedWal { repository, history, segments, end: size.segment_of(end), damaged }))
    }

    fn add_segments(&mut self, archive: ArchivedWal, from: SegmentNo, oldest: &BackupManifest) {
        let ArchivedWal { repository, history, segments, end, damaged } = archive;
        let BackupManifest { system_id, segment_size, .. } = *oldest;
        let next = segments.keys().last().map_or(from, |last| last.next()).max(end);
        let wal = Arc::new(NeededWal { history, oldest_backup: oldest.id.clone() });

        let first_part = self.parts.len();
        for segment in (from.get()..next.get()).map(SegmentNo::new) {
            let name = segment_file_name_at(&wal.history, segment_size.start_of(segment), segment_size);
            let timeline =
                parse_segment_file_name(&name, segment_size).map_or(TimelineId::NONE, |(timeline, _)| timeline);
            let stored = segments.get(&segment);
            self.parts.push(Part {
                repository: Arc::clone(&repository),
                kind: Kind::Segment {
                    header: SegmentHeader { system_id, timeline, segment, segment_size },
                    wal: Arc::clone(&wal),
                },
                state: State::of(stored.is_some(), damaged.contains(&name)),
                bytes: stored.map_or(0, |stored| stored.size),
                seen_us: stored.map_or(0, |stored| stored.modified_us),
                name,
            });
        }
        self.archives.push((from, first_part..self.parts.len()));
    }

    fn recall_reads(&mut self) {
        let now_us = SystemClock.now_us();
        for part in &mut self.parts {
            let read_us = self.last_check.as_ref().and_then(|check| check.read_us.get(&part.key(&self.repository)));
            // A time in the future comes from a wrong clock, and must not exempt the part.
            let times = read_us.copied().into_iter().chain([part.seen_us]);
            part.seen_us = times.filter(|time_us| *time_us <= now_us).max().unwrap_or(0);
        }
    }

    /// Reads parts until `bytes` are used up, those that were not tried for the longest time first, and records the check.
    pub async fn read_share(&mut self, bytes: u64) -> Result<(), RepositoryError> {
        let mut unread = self.retry().await?;
        let mut order: Vec<&mut Part> = self.parts.iter_mut().collect();
        order.sort_by_key(|part| part.seen_us);

        let mut left = bytes;
        let mut failures = 0;
        for part in order {
            if left == 0 || failures == FAILURES_MAX {
                break;
            }
            left = left.saturating_sub(part.bytes);
            if let Some(why) = part.try_check().await? {
                failures += 1;
                unread.insert(part.key(&self.repository), why);
            }
        }

        let unread = unread.into_iter().take(FAILURES_MAX).collect();
        self.record(SystemClock.now_us(), unread).await
    }

    /// Reads again what the last check could not read, so that a request that failed once raises no lasting alarm.
    pub async fn retry_unread(&mut self) -> Result<(), RepositoryError> {
        let Some(time_us) = self.last_check.as_ref().filter(|it| !it.unread.is_empty()).map(|it| it.time_us) else {
            return Ok(());
        };
        let unread = self.retry().await?;

        // A new record makes the primary look again, so an object that stays unreadable must not cause one.
        if self.last_check.as_ref().is_some_and(|check| check.unread.keys().eq(unread.keys())) {
            return Ok(());
        }
        self.record(time_us, unread).await
    }

    async fn retry(&mut self) -> Result<BTreeMap<String, String>, RepositoryError> {
        let mut unread = BTreeMap::new();
        for part in &mut self.parts {
            let key = part.key(&self.repository);
            if self.last_check.as_ref().is_some_and(|check| check.unread.contains_key(&key)) {
                unread.extend(part.try_check().await?.map(|why| (key, why)));
            }
        }
        Ok(unread)
    }

    /// Records a check that has read every part.
    pub async fn record_verification(&mut self) -> Result<(), RepositoryError> {
        self.record(SystemClock.now_us(), BTreeMap::new()).await
    }

    /// Stores when each part was read, and removes the notes that are obsolete.
    async fn record(&mut self, time_us: i64, unread: BTreeMap<String, String>) -> Result<(), RepositoryError> {
        let read_us = self.parts.iter().map(|part| (part.key(&self.repository), part.seen_us)).collect();
        let check = Check { time_us, unread, read_us };
        self.repository.put_check(check.clone()).await?;
        self.last_check = Some(check);

        let (objects, backups) = std::mem::take(&mut self.obsolete);
        for (repository, name) in objects {
            repository.forget_damage(&name).await?;
        }
        for id in backups {
            self.repository.forget_doubt(&id).await?;
        }
        Ok(())
    }

    /// Stores the damaged and missing segments again that `source` still has. The archives must hold no other history.
    pub async fn mend_wal(&mut self, source: &WalSource) -> Result<(), RepositoryError> {
        for part in &mut self.parts {
            part.mend(source).await?;
        }
        Ok(())
    }

    /// Everything that is known to be wrong.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let listed = self.unreadable.iter().chain(&self.of_histories).cloned();
        listed
            .chain(self.backups.iter().filter_map(BackupManifest::doubt))
            .chain(self.parts.iter().filter_map(Part::problem))
    }

    /// Why `backup` itself cannot be relied on, whatever the WAL after it is like.
    pub fn flaw_of(&self, backup: &BackupManifest) -> Option<String> {
        let bad = self.parts.iter().filter(|part| part.state != State::Present).find(|part| part.is_file_of(backup));
        bad.and_then(Part::problem).or_else(|| backup.doubt())
    }

    /// The backups without a [flaw](Self::flaw_of).
    pub fn whole_backups(&self) -> Vec<BackupManifest> {
        self.backups.iter().filter(|backup| self.flaw_of(backup).is_none()).cloned().collect()
    }

    /// Why the newest backup on `history` and the WAL after it do not restore the latest commits. A new backup mends that.
    pub fn need_of_backup(&self, history: &[HistoryEntry]) -> Option<String> {
        let on_history = || self.backups.iter().filter(|backup| backup.lies_on(history));
        let Some(newest) = on_history().map(|backup| backup.at).max() else {
            let abandoned =
                self.backups.last().map(|it| format!("a failover has taken back commits of backup {}", it.id));
            return abandoned.or_else(|| self.damaged_manifest.clone());
        };

        // An idle cluster makes several backups at one position.
        let flaws = on_history().filter(|it| it.at == newest).map(|it| self.flaw_of(it).or_else(|| self.gap_after(it)));
        flaws.collect::<Option<Vec<_>>>()?.pop()
    }

    /// `None` if one archive has all WAL after `backup`.
    fn gap_after(&self, backup: &BackupManifest) -> Option<String> {
        let first = backup.segment_size.segment_of(backup.at.lsn);
        let gaps = self.archives.iter().filter(|(from, _)| *from <= first).map(|(from, parts)| {
            let earlier = usize::try_from(first.get() - from.get()).unwrap_or(usize::MAX);
            self.parts[parts.clone()].iter().skip(earlier).find_map(Part::problem)
        });
        gaps.collect::<Option<Vec<_>>>()?.pop()
    }

    /// Every part that exists was written or read since this Unix time.
    pub fn seen_since_us(&self) -> Option<i64> {
        self.parts.iter().filter(|part| part.state != State::Missing).map(|part| part.seen_us).min()
    }
}

/// The check that precedes each backup, so that it reuses nothing that is found damaged. Only a wrong key prevents the backup,
/// which is most needed when the repository is in trouble.
pub async fn check_before_backup(
    repository: &Repository,
    archives: &[Archive],
    bytes: u64,
) -> Result<(), RepositoryError> {
    let check = async { Inventory::take(repository, archives, None).await?.read_share(bytes).await };
    match Box::pin(check).await {
        Err(error @ RepositoryError::Key(_)) => Err(error),
        Err(error) => {
            tracing::warn!(%error, "cannot check the repository before the backup");
            Ok(())
        }
        Ok(()) => Ok(()),
    }
}

/// Reads up to `bytes` of the backups that an operator's expiry would leave, so that it keeps an older one in place of a damaged one.
pub async fn check_before_expiry(repository: &Repository, mut bytes: u64) -> Result<(), RepositoryError> {
    let mut inventory = Inventory::take(repository, &[], None).await?;
    let mut backups = inventory.whole_backups();
    backups.sort_by_key(|backup| backup.at);

    let check = async {
        // There is no substitute for the oldest one.
        for backup in backups.iter().skip(1).rev() {
            for part in inventory.parts.iter_mut().filter(|part| part.is_file_of(backup)) {
                if bytes > 0 && part.state == State::Present {
                    bytes = bytes.saturating_sub(part.bytes);
                    part.try_check().await?;
                }
            }
            if inventory.flaw_of(backup).is_none() {
                break;
            }
        }
        Ok(())
    };
    tokio::time::timeout(EXPIRY_CHECK_MAX, check).await.unwrap_or(Ok(()))
}
