//! A majority of the members is lost permanently: makes a new cluster of one survivor, which is stopped or is a running spare.
//!
//! The new cluster has another system id and continues on a new timeline, so that nodes of the old one can never take part
//! in it, or mix their data with its data. They join with empty directories. WAL that the old cluster has archived after
//! that of the survivor is replayed first. With the intent to replace, the old cluster is then fenced as by a restore.
//!
//! A damaged store is set aside if the WAL is complete. The engine then begins with an empty store, and applies the whole WAL
//! as after a crash. So an interruption leaves the data of a member, and the command can be repeated.

mod archive;
mod majority;
mod replay;
pub(crate) mod spare;
mod state;
mod takeover;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::ownership;
use understudy_backup::replacement::{Claim, Promoted, ReplacementError};
use understudy_backup::restore::{Leftovers, ReachableEnd};
use understudy_backup::salvage::intact::{IntactPart, open_log};
use understudy_backup::seed::swap;
use understudy_net::tls::ServerTls;
use understudy_rules::failover::tolerance::is_last_writer;
use understudy_rules::replacement::Request;
use understudy_rules::settings::Settings;
use understudy_rules::state::ClusterState;
use understudy_store::marked_damage;
use understudy_types::data_dir::{DAMAGED, STORE, WAL, WAL_WATERMARK};
use understudy_types::{
    Lsn, NodeName, ReplicationName, RevisionBump, SyncMode, TimelineHistory, TimelineId, WatchExt, command_for,
    run_blocking,
};
use understudy_wal::files::RealFiles;
use understudy_wal::placement::check_link;

pub use self::archive::ArchiveGain;
use self::archive::OldArchive;
use self::replay::Replayed;
use self::takeover::Takeover;
use crate::directory::identity::{DataDirError, Identity, SALVAGE};
use crate::directory::moves::Proof;
use crate::directory::opening::{last_failure, replaced_wal};
use crate::directory::promises::PromiseFile;
use crate::directory::start::DataDir;
use crate::error::NodeError;
use crate::mesh::admission::Revert;
use crate::node::NodeHandles;

const WITNESS: &str = "a witness holds no data: recover another node";

/// The locked data directory of a member.
pub struct Survivor {
    path: PathBuf,
    identity: Identity,
    /// `None` within a server, which has the lock.
    _lock: Option<DataDir>,
    state: ClusterState,
    /// Opens the repository if that is encrypted.
    key_file: Option<PathBuf>,
    /// Those that may be the node's. They identify the servers at the addresses of the other members.
    pub certificates: Vec<ServerTls>,
    /// The WAL may lack something that the node acknowledged.
    is_damaged: bool,
    /// See [`given_up_wal`].
    given_up: Option<String>,
    sealed: TimelineId,
    /// What was found damaged while the node ran.
    damage: Option<String>,
    /// The Raft log is lost, so `state` has no members, users, settings or history.
    without_users: bool,
}

/// What [`Survivor::recover`] would do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Preview {
    /// The last record of the survivor; `None` if its WAL is missing or cannot be read.
    pub last: Option<(TimelineId, ReachableEnd)>,
    /// The error says why the data cannot be recovered, and what is left to do.
    pub intact: Result<IntactPart, String>,
    pub gain: ArchiveGain,
}

/// What [`Survivor::recover`] has done.
pub struct RecoveryReport {
    pub cluster: NewCluster,
    /// The old cluster has handed over its last commits, and stays out.
    pub is_complete: bool,
    pub intact: IntactPart,
    /// Where the store is kept that was replaced.
    pub old_store: Option<PathBuf>,
    pub gain: ArchiveGain,
    /// The error says why damaged data could not be listed. It is recovered nevertheless.
    pub leftovers: Result<Leftovers, String>,
    /// The slots that go on, and are not among the leftovers.
    pub kept_slots: Vec<ReplicationName>,
    pub warnings: Vec<String>,
}

impl Survivor {
    /// Only finishes the moves that the server has begun. Blocks on IO.
    pub fn open(data_dir: &Path, key_file: Option<PathBuf>, without_users: bool) -> Result<Self, NodeError> {
        let dir = DataDir::open_existing(data_dir)?;
        if dir.new_cluster().is_some() {
            let why = format!("{} has the data of a new cluster already; start its server", data_dir.display());
            return Err(NodeError::CannotRecover(why));
        }

        let revert = Revert::read(data_dir, dir.identity().node_id)?;
        let state = state::read(data_dir, dir.identity(), revert.as_ref(), without_users)?;
        let survivor = Self::read(data_dir, dir.identity().clone(), state)?;
        Ok(Self {
            _lock: Some(dir),
            key_file,
            is_damaged: survivor.is_damaged || revert.is_some(),
            without_users,
            ..survivor
        })
    }

    /// Blocks on IO.
    fn of_running(node: &NodeHandles) -> Result<Self, NodeError> {
        let data_dir = &node.config.data_dir;
        let missing = || NodeError::CannotRecover(format!("{} has lost its identity", data_dir.display()));
        let identity = Identity::read(&RealFiles, data_dir)?.ok_or_else(missing)?;
        Ok(Self {
            key_file: node.config.archive_key_file.as_deref().map(Path::to_owned),
            certificates: Vec::from_iter(node.machine.dialer.tls().cloned()),
            ..Self::read(data_dir, identity, node.control.state().get().state.clone())?
        })
    }

    /// Blocks on IO.
    fn read(data_dir: &Path, identity: Identity, state: ClusterState) -> Result<Self, NodeError> {
        let (is_damaged, sealed) = match PromiseFile::open(Arc::new(RealFiles), data_dir, true) {
            Ok(promises) => {
                let promises = promises.get();
                (promises.damaged || (promises.has_log && !has_wal(data_dir)), promises.sealed)
            }
            Err(DataDirError::PromisesLost { .. }) => (true, TimelineId::NONE),
            Err(error) => return Err(error.into()),
        };
        let given_up = given_up_wal(data_dir);
        let is_damaged = is_damaged || given_up.is_some();
        let damage = last_failure(data_dir)?.or_else(|| marked_damage(&data_dir.join(STORE)));
        Ok(Self {
            path: data_dir.to_owned(),
            identity,
            _lock: None,
            state,
            key_file: None,
            certificates: Vec::new(),
            is_damaged,
            given_up,
            sealed,
            damage,
            without_users: false,
        })
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Of the old cluster.
    pub fn settings(&self) -> &Settings {
        &self.state.settings
    }

    /// The names of the other members.
    pub fn others(&self) -> Vec<String> {
        let me = self.identity().node_id;
        self.state.members.iter().filter(|(id, _)| **id != me).map(|(_, member)| member.name.to_string()).collect()
    }

    /// Whether this node certainly has every acknowledged commit.
    pub fn has_everything(&self) -> bool {
        !self.is_damaged && self.damage.is_none() && is_last_writer(&self.state, self.identity().node_id, self.sealed)
    }

    /// The directory of its WAL, if a restore could end with that. Blocks on IO.
    pub fn wal_dir(&self) -> Option<PathBuf> {
        let is_own = open_log(&self.path).is_ok_and(|log| log.system_id() == self.identity().system_id);
        is_own.then(|| self.path.join(WAL))
    }

    fn is_witness(&self) -> bool {
        self.state.members.get(&self.identity().node_id).is_some_and(|member| !member.kind.has_data())
    }

    /// Changes nothing.
    pub async fn preview(&self) -> Preview {
        let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
        let (dir, history) = (self.path.clone(), archive.timelines());
        let identity = self.identity().clone();
        let (last, intact) = run_blocking(move || (last_record(&dir, &history), find_intact(&dir, &identity))).await;
        let intact = if self.is_witness() { Err(WITNESS.to_owned()) } else { intact };
        let gain = match last {
            Some((_, last)) => archive.preview(last.lsn, self.identity().segment_size).await,
            None => ArchiveGain {
                problem: Some("this node has no WAL that it could continue".to_owned()),
                ..ArchiveGain::default()
            },
        };
        Preview { last, intact, gain: ArchiveGain { users_unchecked: archive.users_unchecked, ..gain } }
    }

    /// What was found damaged in its data, some of which may be unreadable.
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    /// Makes the data that of a new cluster, which the next start creates. [`Survivor::check`] must have agreed. The inner error
    /// is a later refusal. `on_claim` is called when the old cluster may be fenced.
    pub async fn recover(
        mut self,
        request: &Request,
        bump: Option<RevisionBump>,
        on_claim: impl FnMut(Claim),
    ) -> Result<Result<RecoveryReport, ReplacementError>, NodeError> {
        if self.is_witness() {
            return Err(NodeError::CannotJoin { why: WITNESS.to_owned() });
        }

        let data_dir = self.path.clone();
        let (path, identity) = (data_dir.clone(), self.identity().clone());
        let intact = run_blocking(move || find_intact(&path, &identity).map_err(NodeError::CannotRecover)).await?;
        if self.without_users {
            let path = data_dir.clone();
            self.state.history = run_blocking(move || state::history_in_wal(&path)).await?;
        }

        let is_copy = request.is_copy();
        let mut replayed = self.replay(is_copy, bump, Proof::by_wal(&intact)).await?;
        let old_store = replayed.old_store.take();
        let mut takeover = Takeover { survivor: &self, is_copy, bump, replayed, on_claim };
        let promoted = match self.replacement(request).promote(&mut takeover).await {
            Ok(promoted) => promoted,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let Promoted { cluster, is_complete, warnings } = promoted;
        let mut warnings = Vec::from_iter(warnings.into_iter().map(|(_, text)| text));
        warnings.extend(ownership::start_as_owner(&data_dir));
        if !is_complete {
            let is_damaged = self.is_damaged || self.damage.is_some();
            warnings.extend(self.state.last_setting_seen(self.identity.node_id, is_damaged));
        }
        warnings.extend(commits_will_wait(&cluster));

        let described = cluster.clone();
        run_blocking(move || {
            swap::forget(&data_dir)
                .and_then(|()| swap::remove_forgotten(&data_dir))
                .map_err(|error| DataDirError::Swap(error.into()))?;
            new_cluster::create(&data_dir, &described).map_err(DataDirError::from)
        })
        .await?;
        let Replayed { gain, leftovers, kept_slots, .. } = takeover.replayed;
        Ok(Ok(RecoveryReport { cluster, is_complete, intact, old_store, gain, leftovers, kept_slots, warnings }))
    }
}

/// The new cluster has one member, and inherits the settings. `None` unless they make its commits wait.
fn commits_will_wait(cluster: &NewCluster) -> Option<String> {
    let settings = &cluster.settings;
    if settings.sync_mode != SyncMode::Required || settings.synchronous_standby_names.is_empty() {
        return None;
    }

    let release = command_for(cluster.system_id, "config set synchronous_standby_names=''");
    Some(format!(
        "the new cluster inherits sync_mode=required, so commits wait until a standby has joined; to release them, run: {release}"
    ))
}

/// Why a server would not take the WAL in `data_dir` for that of its node. `None` also if the WAL or the promises are lost, which
/// is reported elsewhere. Blocks on IO.
pub fn given_up_wal(data_dir: &Path) -> Option<String> {
    if !has_wal(data_dir) {
        return None;
    }
    let promises = PromiseFile::open(Arc::new(RealFiles), data_dir, true).ok()?.get();
    let why = replaced_wal(data_dir, promises).unwrap_or_else(|error| Some(error.to_string()))?;
    Some(format!("this WAL may lack the newest commits of the node, because {why}; unmount its disk, and look there"))
}

/// The error names the ways that are left. Blocks on IO.
fn find_intact(data_dir: &Path, identity: &Identity) -> Result<IntactPart, String> {
    let store = data_dir.join(STORE);
    check_link(&store).map_err(|error| format!("cannot open {}: {error}", store.display()))?;
    if !has_wal(data_dir) && !store.exists() {
        return Err(no_data(data_dir, &identity.name));
    }

    let found = open_log(data_dir).and_then(|log| match log.system_id() {
        found if found == identity.system_id => IntactPart::find(data_dir),
        found => Err(format!("the WAL belongs to cluster {found}, not to {}", identity.system_id)),
    });
    found.map_err(|why| format!("{why}; the data is unchanged; recover another member, {SALVAGE}"))
}

/// Blocks on IO.
fn last_record(data_dir: &Path, history: &TimelineHistory) -> Option<(TimelineId, ReachableEnd)> {
    let log = open_log(data_dir).ok()?;
    // What the cluster has given up does not become part of the new one.
    let fork = history.end_of(log.history().latest()).unwrap_or(Lsn::MAX);
    let mut last = None;
    let visited = log.visit(log.start_before(log.watermark().min(fork)), |record| {
        if record.end > fork {
            return ControlFlow::Break(());
        }
        last = Some((record.position().timeline, ReachableEnd { lsn: record.end, time_us: record.time_us }));
        ControlFlow::Continue(())
    });
    visited.ok().and(last)
}

fn has_wal(data_dir: &Path) -> bool {
    data_dir.join(WAL_WATERMARK).exists()
}

fn no_data(data_dir: &Path, name: &NodeName) -> String {
    let damaged = data_dir.join(DAMAGED);
    let kept = if damaged.exists() {
        format!("; its damaged data is in {}, which dump --salvage can read", damaged.display())
    } else {
        String::new()
    };
    format!("{name} has no data, because it was waiting for a copy of another node's{kept}; recover another node")
}
