//! One file or WAL segment that backups need, and what is known about it.

use std::sync::Arc;

use understudy_engine::{Clock, SystemClock};
use understudy_types::{TimelineHistory, run_blocking};
use understudy_wal::segment::SegmentHeader;

use crate::archive::{BadSegment, Segment, WalSource, check_records};
use crate::repository::{BackupManifest, Repository, RepositoryError};
use crate::seed::manifest::Digest;

pub(super) struct Part {
    /// It holds the part.
    pub repository: Arc<Repository>,
    /// A digest, or the name of a segment file.
    pub name: String,
    pub kind: Kind,
    pub state: State,
    /// As stored.
    pub bytes: u64,
    /// When it was written or last read, as Unix time.
    pub seen_us: i64,
}

pub(super) enum Kind {
    File {
        digest: Digest,
        /// Before compression, in bytes.
        size: u64,
        /// The ids of the backups that need it.
        by: Vec<String>,
    },
    Segment {
        header: SegmentHeader,
        wal: Arc<NeededWal>,
    },
}

/// What the segments of one archive share.
pub(super) struct NeededWal {
    pub history: TimelineHistory,
    pub oldest_backup: String,
}

#[derive(PartialEq, Eq)]
pub(super) enum State {
    /// Nothing is known against it.
    Present,
    Missing,
    Damaged(String),
}

impl State {
    pub fn of(is_stored: bool, is_noted: bool) -> Self {
        match (is_stored, is_noted) {
            (false, _) => Self::Missing,
            (true, true) => Self::Damaged("a check has found so".to_owned()),
            (true, false) => Self::Present,
        }
    }
}

impl Part {
    /// Its name in the record of a check of `backups`. In mode `always`, several archives have the same segment.
    pub fn key(&self, backups: &Repository) -> String {
        format!("{}/{}", self.repository.url().strip_prefix(backups.url()).unwrap_or_default(), self.name)
    }

    pub fn is_file_of(&self, backup: &BackupManifest) -> bool {
        matches!(&self.kind, Kind::File { by, .. } if by.contains(&backup.id))
    }

    fn object(&self) -> String {
        match &self.kind {
            Kind::File { digest, .. } => self.repository.object_url(*digest),
            Kind::Segment { .. } => format!("WAL segment {} in {}", self.name, self.repository.url()),
        }
    }

    pub fn problem(&self) -> Option<String> {
        let what = match (&self.state, &self.kind) {
            (State::Present, _) => return None,
            (State::Damaged(reason), _) => format!("{} is damaged: {reason}", self.object()),
            (State::Missing, Kind::File { .. }) => format!("{} does not exist", self.object()),
            (State::Missing, Kind::Segment { .. }) => {
                format!("WAL segment {} is missing in {}", self.name, self.repository.url())
            }
        };
        Some(match &self.kind {
            Kind::File { by, .. } => format!("{what}; needed by {}", by.join(", ")),
            Kind::Segment { wal, .. } => {
                format!("{what}; needed to restore a later moment than backup {}", wal.oldest_backup)
            }
        })
    }

    /// Reads the part, and notes a change in the repository. After an error, nothing new is known.
    pub async fn check(&mut self, now_us: i64) -> Result<(), RepositoryError> {
        if self.state == State::Missing {
            return Ok(());
        }
        let was_whole = self.state == State::Present;
        self.state = match self.read().await {
            Ok(()) => State::Present,
            Err(RepositoryError::Missing { .. }) => State::Missing,
            Err(RepositoryError::Damaged { reason, .. }) => State::Damaged(reason),
            Err(error) => return Err(error),
        };
        self.seen_us = now_us;

        // Whoever verifies may have only the right to read.
        match &mut self.state {
            State::Damaged(reason) if was_whole => {
                if let Err(error) = self.repository.note_damage(&self.name, reason).await {
                    *reason += &format!(" (the next backup does not learn of this: {error})");
                }
            }
            State::Present if !was_whole => drop(self.repository.forget_damage(&self.name).await),
            State::Present | State::Missing | State::Damaged(_) => {}
        }
        Ok(())
    }

    /// Like [`Part::check`], but returns why a request has failed. The part then goes to the end of the line, too.
    pub async fn try_check(&mut self) -> Result<Option<String>, RepositoryError> {
        self.seen_us = SystemClock.now_us();
        match self.check(self.seen_us).await {
            Err(error @ RepositoryError::Key(_)) => Err(error),
            checked => Ok(checked.err().map(|error| error.to_string())),
        }
    }

    async fn read(&self) -> Result<(), RepositoryError> {
        let (header, wal) = match &self.kind {
            Kind::File { digest, .. } => return self.repository.check_object(*digest).await,
            Kind::Segment { header, wal } => (*header, Arc::clone(wal)),
        };
        let object = self.object();
        let Some(content) = self.repository.get_segment(header.timeline, &self.name).await? else {
            return Err(RepositoryError::Missing { object });
        };

        match run_blocking(move || check_records(&header, &wal.history, &content, header.segment_size.get())).await {
            Ok(_) => Ok(()),
            Err(BadSegment::Damaged(reason)) => Err(RepositoryError::Damaged { object, reason }),
            Err(BadSegment::TooNew(record)) => {
                Err(RepositoryError::Store { action: "check", object, reason: record.to_string() })
            }
        }
    }

    /// Stores a damaged or missing segment again, if `source` still has it whole.
    pub async fn mend(&mut self, source: &WalSource) -> Result<(), RepositoryError> {
        let (Kind::Segment { header, wal }, Some(problem)) = (&self.kind, self.problem()) else { return Ok(()) };
        let size = header.segment_size;
        if source.complete() < size.start_of(header.segment.next()) {
            return Ok(());
        }
        let segment = Segment::at(size.start_of(header.segment), &wal.history, source);
        let Ok((content, _)) = segment.read(source, &wal.history).await else { return Ok(()) };

        self.repository.mend_segment(header.timeline, &self.name, content).await?;
        tracing::warn!(problem, "stored a wal segment again");
        self.state = State::Present;
        Ok(())
    }
}
