//! The archive of a standby whose WAL comes from `restore_command`.
//!
//! Unlike a restore, a standby stores nothing in the repository: it replays each segment as the command delivers it.
//!
//! A command cannot list its archive. Each round therefore asks for the markers of newer users, and for three files: the known
//! history, which tells a lost mount from the end of the archive, the next history, and the next segment. From time to time, a
//! round also searches further ahead, for a timeline after one that was skipped, and for segments after a hole.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use understudy_engine::Engine;
use understudy_rules::access::Access;
use understudy_rules::state::HistoryEntry;
use understudy_types::{SegmentNo, TimelineId, WatchExt};
use understudy_wal::segment::{segment_file_name, segment_file_name_at};

use crate::command_users::{self, ArchivedUsers};
use crate::new_cluster::NewCluster;
use crate::reading::ArchiveError;
use crate::reading::archive::Archive;
use crate::reading::command::{RestoreCommand, segments_after};
use crate::repository::{history_file_name, latest_of};
use crate::restore::error::RestoreError;
use crate::restore::replay::{apply_all, replay_chunk};

/// A command is ended after this time, plus [`TIME_PER_MIB`] for a segment.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A bucket has the same minimum rate.
const TIME_PER_MIB: Duration = Duration::from_secs(4);
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// A round fetches no further segment after this time, so that the caller can check its disk and the users.
const ROUND_TIME: Duration = Duration::from_secs(30);

/// How far a round has replayed the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayEnd {
    All,
    /// The archive may have more, so the next round should follow at once.
    Part,
}

/// The name of the oldest segment that the standby would ask for after a crash: `%r` in its commands.
pub fn oldest_needed(engine: &Engine) -> String {
    let wal = engine.wal();
    segment_file_name_at(&wal.history(), wal.flushed().get(), wal.segment_size())
}

#[derive(Debug, Clone)]
pub struct CommandArchive {
    pub(super) command: String,
    absent_codes: Vec<u8>,
    data_dir: PathBuf,
    time_limit: Duration,
    /// When a round last searched ahead and found no problem.
    searched_at: Option<Instant>,
    /// Whether the current round searches ahead.
    searches: bool,
    /// Whether a promotion waits for the next replay.
    is_promoting: bool,
    /// The known timeline and the command's answer, if the archive has neither its history nor a later one.
    missing_history: Option<(TimelineId, String)>,
}

impl CommandArchive {
    /// `absent_codes` are the exit codes that mean that the archive lacks a file, whatever the message is.
    pub fn new(command: &str, absent_codes: &[u8], data_dir: &Path) -> Self {
        Self {
            command: command.to_owned(),
            absent_codes: absent_codes.to_vec(),
            data_dir: data_dir.to_owned(),
            time_limit: TIMEOUT,
            searched_at: None,
            searches: true,
            is_promoting: false,
            missing_history: None,
        }
    }

    /// Replaces the time after which a command is ended.
    #[must_use]
    pub fn with_timeout(self, time_limit: Duration) -> Self {
        Self { time_limit, ..self }
    }

    /// Prepares the round before a promotion.
    pub(super) fn search_in_next_round(&mut self) {
        (self.searched_at, self.is_promoting) = (None, true);
    }

    fn command(&self, engine: &Engine, file_mib: u64) -> RestoreCommand<'_> {
        let time_max = self.time_limit + TIME_PER_MIB * u32::try_from(file_mib).expect("a segment has at most 1 GiB");
        RestoreCommand::new(&self.command, &self.absent_codes, &self.data_dir, oldest_needed(engine), Some(time_max))
    }

    /// Later users than those of `data`, if the archive has any.
    pub(super) async fn newer_users(&self, data: &NewCluster) -> Result<Option<Access>, ArchiveError> {
        let size = data.segment_size;
        let oldest = segment_file_name(data.end.timeline, size.segment_of(data.end.lsn), size);
        let command =
            RestoreCommand::new(&self.command, &self.absent_codes, &self.data_dir, oldest, Some(self.time_limit));
        let latest = latest_of(&data.history);
        match command_users::fetch(&command, latest, &data.access).await? {
            ArchivedUsers::Newer(access) => Ok(Some(access)),
            // Without the history, the whole archive is away, and the replay reports that.
            ArchivedUsers::Unknown(error)
                if command_users::are_expected(data) && command.run(&history_file_name(latest)).await?.is_ok() =>
            {
                Err(error)
            }
            ArchivedUsers::Unchanged | ArchivedUsers::Unknown(_) => Ok(None),
        }
    }

    /// Begins a round. Returns the history of the latest archived timeline from `known` on; empty if there is none.
    pub(super) async fn history(
        &mut self,
        engine: &Engine,
        known: TimelineId,
    ) -> Result<Vec<HistoryEntry>, RestoreError> {
        self.searches = self.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        let mut histories = self.command(engine, 0).histories(known, self.searches).await?;
        self.missing_history = histories.missing.map(|answer| (known, answer));
        Ok(histories.found.pop().unwrap_or_default())
    }

    /// Ends a round: replays the segments that follow the WAL of `engine`.
    pub(super) async fn replay(&mut self, engine: &Engine, archive: Archive) -> Result<ReplayEnd, RestoreError> {
        let (began, is_promoting) = (Instant::now(), std::mem::take(&mut self.is_promoting));
        let replayed = loop {
            if !self.replay_segment(engine, &archive).await? {
                break ReplayEnd::All;
            }
            if began.elapsed() >= ROUND_TIME {
                break ReplayEnd::Part;
            }
        };
        apply_all(engine).await?;
        if let Some((timeline, answer)) = &self.missing_history {
            let reason = format!("{answer}; check the command, and keep the history files in the archive");
            return Err(ArchiveError::Command { name: history_file_name(*timeline), reason }.into());
        }
        // At other times, the new primary may be about to archive these segments.
        if is_promoting && replayed == ReplayEnd::All {
            check_switch_reached(engine, &archive)?;
        }
        if self.searches && replayed == ReplayEnd::All {
            self.searched_at = Some(Instant::now());
        }
        Ok(replayed)
    }

    /// Returns false at the end of the archive.
    async fn replay_segment(&self, engine: &Engine, archive: &Archive) -> Result<bool, RestoreError> {
        let (size, from) = (archive.segment_size, engine.wal().end().lsn);
        let (command, number) = (self.command(engine, size.get() >> 20), size.segment_of(from));
        let name = archive.name_of(number);
        let content = match command.run(&name).await? {
            Ok(content) => content,
            // The missing segment may have been archived during the search.
            Err(_) if self.searches && has_later(&command, archive, number).await? => {
                command.run(&name).await?.map_err(|_| ArchiveError::Gap { segment: name.clone() })?
            }
            Err(_) => return Ok(false),
        };
        replay_chunk(engine, Arc::clone(&archive.history), archive.delivered(number, content, from)?).await?;
        Ok(true)
    }
}

/// A timeline that begins after the awaited segment proves that WAL is missing, however long the hole is.
fn check_switch_reached(engine: &Engine, archive: &Archive) -> Result<(), ArchiveError> {
    let (size, end) = (archive.segment_size, engine.wal().end().lsn);
    let number = size.segment_of(end);
    match archive.history.switches().last().filter(|switch| size.segment_of(switch.switch_lsn) > number) {
        Some(switch) => Err(ArchiveError::Command {
            name: archive.name_of(number),
            reason: format!(
                "the segment is missing in the archive, but timeline {} begins later, at {}",
                switch.timeline, switch.switch_lsn
            ),
        }),
        None => Ok(()),
    }
}

async fn has_later(command: &RestoreCommand<'_>, archive: &Archive, number: SegmentNo) -> Result<bool, RestoreError> {
    for later in segments_after(number) {
        if command.run(&archive.name_of(later)).await?.is_ok() {
            return Ok(true);
        }
    }
    Ok(false)
}
