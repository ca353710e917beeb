//! The file `restoring`, from which a restore continues.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};
use understudy_rules::access::{Access, Change};
use understudy_rules::state::rewind::{Cause, Rewind};
use understudy_types::data_dir::{RESTORING, State, WAL_WATERMARK};
use understudy_types::{FileError, Position, SystemId, TimelineId};
use understudy_wal::files::{Files, RealFiles};
use understudy_wal::placement;

use super::error::{ReachableEnd, RestoreError};
use super::plan::Plan;
use super::request::{Request, StoredRequest};
use super::target::Limit;
use crate::new_cluster::{self, NewCluster, parse_description, write_description};

/// Whether a server may open the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Not yet: the restore has not reached its target.
    Restoring,
    /// Yes, and nothing more is replayed.
    Paused,
    /// Yes, once the backup is there, and the server replays what is archived.
    Following,
}

/// The content of the file `restoring`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal {
    pub request: StoredRequest,
    /// The id of the backup.
    pub backup: String,
    /// The last timeline that is followed.
    pub timeline: TimelineId,
    pub limit: Limit,
    pub stage: Stage,
    /// The cluster that the data becomes. Its `end` is where the data began, or where a restore paused.
    pub data: NewCluster,
    /// What `understudy access regain` has changed here. It applies on top of the users in `data`, which follow the repository.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub regained: Vec<Change>,
    /// The id with which the old cluster was first told of the new one. Another attempt recognizes by it what the first has stored in the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promoted_as: Option<SystemId>,
}

/// The WAL is created after everything else was fetched.
pub(crate) fn is_fetched(data_dir: &Path) -> bool {
    data_dir.join(WAL_WATERMARK).exists()
}

/// Reads the journal of a restore that was interrupted or has paused; `None` if the directory is empty.
pub(crate) fn find_begun(data_dir: &Path, request: &Request) -> Result<Option<Journal>, RestoreError> {
    let listing = placement::list(data_dir).map_err(FileError::of("list", data_dir))?;
    if listing.has(RESTORING) {
        let journal = read_journal(data_dir)?;
        let may_continue = match journal.stage {
            // Another command may return the same WAL.
            Stage::Restoring => {
                let StoredRequest { no_archive, bump_revision, .. } = journal.request;
                journal.request == StoredRequest { no_archive, bump_revision, ..request.stored() }
            }
            Stage::Paused => true,
            Stage::Following => return Err(RestoreError::Standby { path: data_dir.to_owned() }),
        };
        if may_continue {
            return Ok(Some(journal));
        }
        let found = format!("{} from {}", journal.request.target, journal.request.url);
        return Err(RestoreError::OtherRestore { path: data_dir.to_owned(), found });
    }
    if listing.state() == State::Empty { Ok(None) } else { Err(RestoreError::NotEmpty { path: data_dir.to_owned() }) }
}

fn random_system_id() -> Result<SystemId, RestoreError> {
    let random = getrandom::u64().map_err(|error| RestoreError::Random(error.to_string()))?;
    Ok(SystemId::new(random.max(1)))
}

impl Journal {
    pub fn new(
        request: &Request,
        plan: &Plan,
        access: Access,
        stage: Stage,
        regained: &[Change],
    ) -> Result<Self, RestoreError> {
        let backup = &plan.backup;
        let data = NewCluster {
            former_members: BTreeMap::new(),
            system_id: random_system_id()?,
            old_system_id: backup.system_id,
            segment_size: backup.segment_size,
            end: backup.at,
            last_time_us: backup.last_commit_us,
            history: plan.history.clone(),
            settings: new_cluster::settings(&backup.settings, false),
            version: backup.cluster_version,
            old_archive_command: backup.settings.archive_command.clone(),
            reason: String::new(),
            access,
            predecessor: None,
            slots_need: None,
            rewind: None,
        };
        let (timeline, limit) = (plan.archive.history.latest(), plan.limit);
        Ok(Self {
            request: request.stored(),
            backup: backup.id.clone(),
            timeline,
            limit,
            stage,
            data,
            regained: regained.to_vec(),
            promoted_as: None,
        })
    }

    /// Must precede the first note in the repository that names the new cluster.
    pub fn remember(&mut self, promoted_as: SystemId, data_dir: &Path) -> Result<(), RestoreError> {
        self.promoted_as = Some(promoted_as);
        write_journal(data_dir, self)
    }

    /// The users that are in force.
    pub fn access(&self) -> Access {
        self.regained.iter().fold(self.data.access.clone(), |access, change| access.changed(change).unwrap_or(access))
    }

    /// The cluster that the data becomes if it ends at `end`. Each has an id of its own, even if the data is a copy of other
    /// data that was restored.
    pub fn cluster_at(&self, end: Position, last_time_us: i64) -> Result<NewCluster, RestoreError> {
        let Self { request, data, .. } = self;
        let cause = if self.stage == Stage::Following { Cause::Promotion } else { Cause::Restore };
        let rewind = Rewind {
            cause,
            parent: Some(data.old_system_id),
            source: request.url.clone(),
            bump: request.bump_revision,
            keeps_slots: false,
        };
        Ok(NewCluster {
            system_id: random_system_id()?,
            end,
            last_time_us,
            history: data.history.iter().filter(|entry| entry.switch.timeline <= end.timeline).cloned().collect(),
            settings: new_cluster::settings(&data.settings, request.no_archive),
            access: self.access(),
            reason: rewind.reason(ReachableEnd { lsn: end.lsn, time_us: last_time_us }),
            rewind: Some(rewind),
            ..data.clone()
        })
    }
}

pub(crate) fn begin(
    data_dir: &Path,
    request: &Request,
    plan: &Plan,
    access: Access,
    stage: Stage,
    regained: &[Change],
) -> Result<Journal, RestoreError> {
    let journal = Journal::new(request, plan, access, stage, regained)?;
    write_journal(data_dir, &journal)?;
    Ok(journal)
}

pub(crate) fn read_journal(data_dir: &Path) -> Result<Journal, RestoreError> {
    let path = data_dir.join(RESTORING);
    let text = fs::read(&path).map_err(FileError::of("read", &path))?;
    Ok(parse_description(&text).map_err(FileError::of("read", &path))?)
}

pub(crate) fn write_journal(data_dir: &Path, journal: &Journal) -> Result<(), RestoreError> {
    let path = data_dir.join(RESTORING);
    Ok(write_description(&path, journal).map_err(FileError::of("write", &path))?)
}

/// Forgets the restore, because the data belongs to a new cluster.
pub fn remove_journal(data_dir: &Path) -> Result<(), RestoreError> {
    let path = data_dir.join(RESTORING);
    match RealFiles.remove(&path).and_then(|()| RealFiles.sync_dir(data_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::of("remove", &path)(error).into()),
        Ok(()) | Err(_) => Ok(()),
    }
}
