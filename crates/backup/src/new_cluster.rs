//! Turns the data of one cluster into the data of a new one, after a restore for example.
//!
//! ```text
//! restored.new   describes the new cluster; from now on the data belongs to it
//! store/         gets the new system id
//! wal.new/       a WAL with the new system id that begins in the last segment of the old one; replaces wal/
//! restored       the same description: the data is ready
//! ```
//!
//! The next server that starts on the directory finds `restored` and creates the cluster, with itself as the only member.
//! Two clusters therefore never write to the same timeline: their system ids differ, and every file and every message
//! contains one. Slots and subscriptions are stored with the system id, too, which makes them inert (INV-AFTER-RESTORE).
//!
//! Each step may be repeated. After an interruption, [`complete`] continues.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use understudy_rules::access::Access;
use understudy_rules::lifecycle::Predecessor;
use understudy_rules::settings::Settings;
use understudy_rules::state::rewind::Rewind;
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_store::{RocksConfig, RocksStore, StoreError};
use understudy_types::data_dir::{
    DAMAGE_FOUND, IDENTITY, OUTDATED, PEERS, PROMISES, RAFT, RECOVERING, RESTORED, RESTORED_NEW, REVERTED, STORE,
    SUCCESSORS, TRIAL, WAL, WAL_NEW,
};
use understudy_types::text::with_causes;
use understudy_types::{
    ClusterVersion, FileError, Incarnation, Lsn, NodeId, NodeName, Position, RevisionBump, SegmentNo, SegmentSize,
    SystemId, TimelineHistory, TimelineHistoryError, TimelineSwitch,
};
use understudy_wal::files::{Files, RealFiles, read_file};
use understudy_wal::segment::parse_segment_file_name;
use understudy_wal::{WalConfig, WalError, placement, seeded, small_file};

use crate::private;

/// What the first server of a new cluster must know about the data that it starts with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewCluster {
    /// Of the new cluster.
    pub system_id: SystemId,
    /// The cluster that the data comes from.
    pub old_system_id: SystemId,
    pub segment_size: SegmentSize,
    /// The end of the data: the store and the WAL contain exactly the commits up to here.
    pub end: Position,
    /// The time of the last record before `end`, as Unix time in microseconds.
    pub last_time_us: i64,
    /// The timelines of the old cluster up to `end`.
    pub history: Vec<HistoryEntry>,
    pub settings: Settings,
    /// The cluster version of the data. Releases before 0.8.0 have not recorded it.
    #[serde(default)]
    pub version: ClusterVersion,
    /// The `archive_command` of the old cluster. The new one does not use it, because its files would get the names of
    /// those that the old cluster has stored.
    pub old_archive_command: String,
    /// Where the data comes from. Shown in the timeline history.
    pub reason: String,
    /// The members that the old cluster had, if the directory belongs to one of them. That member then ceases to exist.
    #[serde(default)]
    pub former_members: BTreeMap<NodeId, NodeName>,
    /// The newest users of the old cluster, without its key for tokens.
    #[serde(default, skip_serializing_if = "Access::is_unused")]
    pub access: Access,
    /// `None` if the old cluster is not concerned, as after an ordinary restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Predecessor>,
    /// What `reason` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rewind: Option<Rewind>,
    /// The slots that go on need the WAL from here on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots_need: Option<Lsn>,
}

impl NewCluster {
    pub fn bump(&self) -> Option<RevisionBump> {
        self.rewind.as_ref()?.bump
    }
}

/// The settings that a new cluster takes from the old one. With `no_archive`, it writes nothing to the repository.
pub fn settings(old: &Settings, no_archive: bool) -> Settings {
    let mut settings = Settings { archive_command: String::new(), etcd_alarms: String::new(), ..old.clone() };
    if no_archive {
        settings.archive_url.clear();
        settings.backup_schedule.clear();
    }
    settings
}

/// The WAL knows where each timeline begins, but not who opened it, when or why.
pub fn promotion_in_wal(switch: TimelineSwitch, reason: &str) -> HistoryEntry {
    HistoryEntry {
        switch,
        safe_lsn: switch.switch_lsn,
        node: NodeId::default(),
        incarnation: Incarnation::default(),
        reason: reason.to_owned(),
        time_ms: 0,
        rewind: None,
    }
}

/// The forms in which releases before 0.7.0 have stored a description with users or with a [`RevisionBump`].
#[derive(Deserialize)]
struct Wrapped<T> {
    with_users: Option<T>,
    with_bump: Option<T>,
}

/// Writes the file `restored` or `restoring`.
pub(crate) fn write_description(path: &Path, description: &impl Serialize) -> io::Result<()> {
    private::replace(path, &small_file::encode(description), None)
}

pub(crate) fn parse_description<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
    let Wrapped::<T> { with_users, with_bump } = small_file::decode(text)?;
    with_users.or(with_bump).map_or_else(|| small_file::decode(text), Ok)
}

#[derive(Debug, thiserror::Error)]
pub enum NewClusterError {
    #[error(transparent)]
    Io(#[from] FileError),
    #[error("{} is damaged: {source}; keep it, and restore into an empty directory", path.display())]
    Malformed {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot give the store its new system id")]
    Store(#[from] StoreError),
    #[error("the store in {} ends at {applied}, but the data must end at {end}; keep it, and restore into an empty directory", path.display())]
    OtherEnd { path: PathBuf, applied: Position, end: Position },
    #[error("cannot continue the timeline history")]
    History(#[from] TimelineHistoryError),
    #[error("cannot create the WAL of the new cluster")]
    Wal(#[from] WalError),
}

/// Makes the data in `data_dir` that of `new`. Its store and its WAL must be closed. Blocks on IO.
pub fn create(data_dir: &Path, new: &NewCluster) -> Result<(), NewClusterError> {
    let path = data_dir.join(RESTORED_NEW);
    write_description(&path, new).map_err(FileError::of("write", &path))?;
    complete(data_dir)
}

/// Completes an interrupted [`create`], if there was one. Blocks on IO.
pub fn complete(data_dir: &Path) -> Result<(), NewClusterError> {
    let begun = data_dir.join(RESTORED_NEW);
    let Some(new) = read(&begun)? else { return Ok(()) };
    let applied = RocksStore::reassign(&RocksConfig::new(data_dir.join(STORE), new.old_system_id), new.system_id)?;
    if applied != new.end {
        return Err(NewClusterError::OtherEnd { path: data_dir.to_owned(), applied, end: new.end });
    }
    replace_wal(data_dir, &new)?;
    if !new.former_members.is_empty() {
        forget_member(data_dir)?;
    }
    let renamed = RealFiles.rename(&begun, &data_dir.join(RESTORED)).and_then(|()| RealFiles.sync_dir(data_dir));
    Ok(renamed.map_err(FileError::of("rename", &begun))?)
}

/// Removes what a node was and has promised as a member of the old cluster.
fn forget_member(data_dir: &Path) -> Result<(), NewClusterError> {
    for name in [IDENTITY, PROMISES, RAFT, DAMAGE_FOUND, PEERS, RECOVERING, REVERTED, SUCCESSORS, TRIAL, OUTDATED] {
        let path = data_dir.join(name);
        let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(FileError::of("remove", &path)(error).into());
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// The cluster that the next server must create with the data in `data_dir`; `None` if there is none to create.
pub fn find(data_dir: &Path) -> Result<Option<NewCluster>, NewClusterError> {
    read(&data_dir.join(RESTORED))
}

/// Removes the description, because the cluster exists.
pub fn forget(data_dir: &Path) -> Result<(), NewClusterError> {
    let path = data_dir.join(RESTORED);
    match RealFiles.remove(&path).and_then(|()| RealFiles.sync_dir(data_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FileError::of("remove", &path)(error).into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn read(path: &Path) -> Result<Option<NewCluster>, NewClusterError> {
    let bytes = read_file(&RealFiles, path).map_err(FileError::of("read", path))?;
    let malformed = |source| NewClusterError::Malformed { path: path.to_owned(), source };
    bytes.map(|bytes| parse_description(&bytes).map_err(malformed)).transpose()
}

/// Replaces `wal/` by a log with the new system id. A repetition after the last step copies the new log once more.
fn replace_wal(data_dir: &Path, new: &NewCluster) -> Result<(), NewClusterError> {
    let (live, next) = (data_dir.join(WAL), data_dir.join(WAL_NEW));
    let history = timeline_history(&new.history)?;
    let config = WalConfig::new(next.clone(), new.system_id, new.segment_size);
    // `seeded::prepare` creates the watermark last.
    if !next.join("watermark").exists() {
        let last = segment_file(&live, new, new.segment_size.segment_of(new.end.lsn))?;
        seeded::prepare(Arc::new(RealFiles), &config, &history, new.end, |offset, buffer| {
            File::open(&last)?.read_exact_at(buffer, offset)
        })?;
    }
    if let Err(error) = keep_wal_of_slots(&live, &config, &history, new) {
        tracing::warn!(error = with_causes(&error), "cannot keep all wal of the slots, so those that need it are lost");
    }
    Ok(placement::replace(&live, &next).map_err(FileError::of("replace", &live))?)
}

/// Copies the earlier segments of the log in `old` into the new one.
fn keep_wal_of_slots(
    old: &Path,
    config: &WalConfig,
    history: &TimelineHistory,
    new: &NewCluster,
) -> Result<(), NewClusterError> {
    let size = new.segment_size;
    let needed = size.segment_of(new.slots_need.unwrap_or(new.end.lsn)).get()..size.segment_of(new.end.lsn).get();
    for segment in needed.rev().map(SegmentNo::new) {
        if segment_file(&config.dir, new, segment)?.is_file() {
            continue;
        }
        let path = segment_file(old, new, segment)?;
        let content = fs::read(&path).map_err(FileError::of("read", &path))?;
        seeded::prepend_inherited(Arc::new(RealFiles), config, history, segment, content)?;
    }
    Ok(())
}

/// The WAL may have begun a timeline at its end that has no record yet. Of several files of one segment, that of the newest
/// timeline has all bytes.
fn segment_file(wal: &Path, new: &NewCluster, wanted: SegmentNo) -> Result<PathBuf, FileError> {
    let is_wanted =
        |name: &String| parse_segment_file_name(name, new.segment_size).is_some_and(|(_, segment)| segment == wanted);
    let newest = RealFiles.list(wal).map_err(FileError::of("list", wal))?.into_iter().filter(is_wanted).max();
    // At the start of a segment there is no such file, and none is read.
    Ok(wal.join(newest.unwrap_or_default()))
}
