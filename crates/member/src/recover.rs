//! A majority of the members was lost for good: makes a new cluster of one survivor, while its server is stopped.
//!
//! The new cluster has another system id and continues on a new timeline, so that nodes of the old one can never take part
//! in it, or mix their data with its data. They join with empty directories. WAL that the old cluster has archived after
//! that of the survivor is replayed first.
//!
//! A damaged store is set aside if the WAL is complete. The engine then begins with an empty store, and applies the whole WAL
//! as after a crash. So an interruption leaves the data of a member, and the command can be repeated.

mod archive;
mod majority;
mod state;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::ownership;
use understudy_backup::repository::{Repository, without_key};
use understudy_backup::restore::{Leftovers, ReachableEnd};
use understudy_backup::salvage::intact::{IntactPart, open_log};
use understudy_backup::seed::swap;
use understudy_backup::succession::{Inquiry, SuccessionError, gather, judge, unknown_lifecycle};
use understudy_engine::{Engine, EngineConfig, RejoinError, SystemClock};
use understudy_net::tls::ServerTls;
use understudy_rules::failover::tolerance::is_last_writer;
use understudy_rules::lifecycle::{SuccessorKind, Successors};
use understudy_rules::settings::Settings;
use understudy_rules::state::rewind::{Cause, Rewind};
use understudy_rules::state::{ClusterState, HistoryEntry, timeline_history};
use understudy_rules::succession::{Intent, Kind, Order};
use understudy_store::{RocksConfig, RocksStore, marked_damage};
use understudy_types::data_dir::{DAMAGED, STORE, WAL, WAL_WATERMARK};
use understudy_types::{Lsn, NodeName, RevisionBump, SystemId, TimelineHistory, TimelineId, run_blocking};
use understudy_wal::files::RealFiles;
use understudy_wal::placement::check_link;

pub use self::archive::ArchiveGain;
use self::archive::OldArchive;
use self::majority::Listeners;
use crate::directory::identity::{DataDirError, Identity, SALVAGE, random_u64};
use crate::directory::moves::{self, Proof};
use crate::directory::opening::{last_failure, replaced_wal};
use crate::directory::promises::PromiseFile;
use crate::directory::start::DataDir;
use crate::error::NodeError;
use crate::mesh::admission::Revert;

const WITNESS: &str = "a witness holds no data: recover another node";

/// The locked data directory of a member that does not run.
pub struct Survivor {
    dir: DataDir,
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
    pub intact: IntactPart,
    /// Where the store is kept that was replaced.
    pub old_store: Option<PathBuf>,
    pub gain: ArchiveGain,
    /// The error says why damaged data could not be listed. It is recovered nevertheless.
    pub leftovers: Result<Leftovers, String>,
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

        let (is_damaged, sealed) = match PromiseFile::open(Arc::new(RealFiles), data_dir, true) {
            Ok(promises) => {
                let promises = promises.get();
                (promises.damaged || (promises.has_log && !has_wal(data_dir)), promises.sealed)
            }
            Err(DataDirError::PromisesLost { .. }) => (true, TimelineId::NONE),
            Err(error) => return Err(error.into()),
        };
        let given_up = given_up_wal(data_dir);
        let is_damaged = is_damaged || revert.is_some() || given_up.is_some();
        let damage = last_failure(data_dir)?.or_else(|| marked_damage(&data_dir.join(STORE)));
        Ok(Self { dir, state, key_file, certificates: Vec::new(), is_damaged, given_up, sealed, damage, without_users })
    }

    pub fn identity(&self) -> &Identity {
        self.dir.identity()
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
        let is_own = open_log(self.dir.path()).is_ok_and(|log| log.system_id() == self.identity().system_id);
        is_own.then(|| self.dir.path().join(WAL))
    }

    fn is_witness(&self) -> bool {
        self.state.members.get(&self.identity().node_id).is_some_and(|member| !member.kind.has_data())
    }

    /// Changes nothing.
    pub async fn preview(&self) -> Preview {
        let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
        let (dir, history) = (self.dir.path().to_owned(), archive.timelines());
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

    /// Returns what the old cluster is told and the warnings, or why it must not be recovered. Changes nothing. `data` is the
    /// cluster that would be made, once its data is complete.
    pub async fn decide(
        &self,
        order: Order,
        data: Option<&NewCluster>,
    ) -> Result<(Option<SuccessorKind>, Vec<String>), SuccessionError> {
        let mut findings = Vec::from_iter(self.given_up.clone().map(|why| (Kind::Unreplayed, why)));
        let mut known = state::successors(self.dir.path(), self.state.system_id).unwrap_or_else(|why| {
            findings.push((Kind::Claimed, why));
            Successors::default()
        });
        if order.intent != Some(Intent::Copy) {
            let listeners = Listeners::find(&self.state, &self.certificates).await;
            findings.extend(listeners.majority());
            for successor in listeners.successors() {
                known.learn(&successor);
            }
        }
        if self.state.demotion.is_some() {
            let why = "its cluster is demoted, so another one may have later commits, and accept writes";
            findings.push((Kind::Outdated, why.to_owned()));
        }

        let key_file = self.key_file.as_deref();
        let opened = (!self.settings().archive_url.is_empty()).then(|| Repository::of_state(&self.state, key_file));
        let repository =
            opened.and_then(|opened| opened.inspect_err(|error| findings.push(unknown_lifecycle(error))).ok());
        let inquiry = Inquiry {
            order,
            given: repository.as_ref(),
            key_file,
            known,
            suspects: &[],
            history: Some(&self.state.history),
            data,
            announced_as: None,
        };
        findings.extend(gather(&inquiry).await.findings);
        if let Some(repository) = &repository
            && archive::is_absent(repository, &self.state).await
        {
            findings.push(unknown_lifecycle(&format!("{} has nothing of it; check the mount", repository.url())));
        }
        // After the replay, the report says what the archive has added.
        if data.is_none() && findings.iter().any(|(kind, _)| *kind == Kind::Unreadable) {
            let why = "the new cluster lacks any later commits in a repository that it cannot read";
            findings.push((Kind::LastSeen, why.to_owned()));
        }
        judge(order, findings)
    }

    /// What was found damaged in its data, some of which may be unreadable.
    pub fn damage(&self) -> Option<&str> {
        self.damage.as_deref()
    }

    /// Makes the data that of a new cluster, which the next start creates. [`Survivor::decide`] must have agreed, and
    /// is asked again before the last step. The inner error is its refusal.
    pub async fn recover(
        mut self,
        order: Order,
        bump: Option<RevisionBump>,
    ) -> Result<Result<RecoveryReport, SuccessionError>, NodeError> {
        let (data_dir, identity) = (self.dir.path().to_owned(), self.identity().clone());
        if self.is_witness() {
            return Err(NodeError::CannotJoin { why: WITNESS.to_owned() });
        }

        let (path, owner) = (data_dir.clone(), identity.clone());
        let intact = run_blocking(move || find_intact(&path, &owner).map_err(NodeError::CannotRecover)).await?;
        if self.without_users {
            let path = data_dir.clone();
            self.state.history = run_blocking(move || state::history_in_wal(&path)).await?;
        }

        let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
        let newer = archive.access.clone().map_err(NodeError::Failed)?;
        let access = newer.unwrap_or_else(|| without_key(&self.state.access));

        let (path, promotions) = (data_dir.clone(), archive.history.clone());
        let proof = Proof::by_wal(&intact);
        let (engine, mut history, old_store) = run_blocking(move || {
            let old_store = proof.map_or(Ok(None), |proof| moves::set_store_aside(&path, &proof))?;
            let store = RocksStore::open(&RocksConfig::new(path.join(STORE), identity.system_id))
                .map_err(|source| NodeError::Store { path: path.join(STORE), source })?;
            let config =
                EngineConfig { segment_size: identity.segment_size, ..EngineConfig::new(&path, identity.system_id) };
            let engine = Engine::open(config, Arc::new(RealFiles), Arc::new(store), Arc::new(SystemClock))?;
            let history = rejoin(&engine, promotions)?;
            Ok::<_, NodeError>((engine, history, old_store))
        })
        .await?;
        if engine.wal().end().timeline == TimelineId::NONE {
            return Err(NodeError::CannotRecover(no_data(&data_dir, &identity.name)));
        }

        let mut gain = archive.replay(&engine, &history).await;
        let end = engine.wal().end();
        history.retain(|entry| entry.switch.timeline <= end.timeline.max(self.state.timeline_history().latest()));
        let failed = |error: &dyn std::fmt::Display| NodeError::Failed(error.to_string());
        let applying = engine.clone();
        run_blocking(move || applying.apply_all()).await.map_err(|error| failed(&error))?;
        let last_time_us = engine.store().last_time_us().map_err(|error| failed(&error))?.unwrap_or_default();

        let (name, old) = (&identity.name, identity.system_id);
        let members = self.state.members.iter().map(|(id, member)| (*id, member.name.clone()));
        let former_members = self.state.former_members.clone().into_iter().chain(members).collect();
        let rewind = Rewind { cause: Cause::Recovery, parent: Some(old), source: name.to_string(), bump };
        let new = NewCluster {
            system_id: SystemId::new(random_u64()?),
            old_system_id: old,
            segment_size: identity.segment_size,
            end,
            last_time_us,
            history,
            settings: new_cluster::settings(&self.state.settings, order.intent == Some(Intent::Copy)),
            old_archive_command: self.state.settings.archive_command.clone(),
            reason: rewind.reason(end),
            rewind: Some(rewind),
            former_members,
            access,
            predecessor: None,
        };
        let leftovers = run_blocking(move || {
            engine.stop().map_err(|error| NodeError::Failed(error.to_string()))?;
            Ok::<_, NodeError>(Leftovers::read(&engine).map_err(|error| error.to_string()))
        })
        .await?;

        // The replay may have taken hours.
        if gain.problem.is_none() {
            let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
            let rest = archive.preview(end.lsn, identity.segment_size).await;
            gain.is_behind |= rest.is_behind;
            gain.problem = rest.until.map(|until| format!("WAL up to {until} was archived meanwhile")).or(rest.problem);
        }
        let (successor_kind, mut warnings) = match self.decide(order, Some(&new)).await {
            Ok(decided) => decided,
            Err(refusal) => return Ok(Err(refusal)),
        };
        warnings.extend(ownership::start_as_owner(&data_dir));
        let url = &self.state.settings.archive_url;
        let new = new.succeeding(successor_kind, url, url);

        let described = new.clone();
        run_blocking(move || {
            swap::forget(&data_dir)
                .and_then(|()| swap::remove_forgotten(&data_dir))
                .map_err(|error| DataDirError::Swap(error.into()))?;
            new_cluster::create(&data_dir, &described).map_err(DataDirError::from)
        })
        .await?;
        let gain = ArchiveGain { users_unchecked: archive.users_unchecked, ..gain };
        Ok(Ok(RecoveryReport { cluster: new, intact, old_store, gain, leftovers, warnings }))
    }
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

/// Removes WAL that is not on the history of the cluster. If the store has applied some of it, the node follows its own
/// timeline instead, because the nodes with the newer ones are lost. Returns the history that the data is on. Blocks on IO.
fn rejoin(engine: &Engine, mut promotions: Vec<HistoryEntry>) -> Result<Vec<HistoryEntry>, NodeError> {
    let failed = |error: &dyn std::fmt::Display| NodeError::Failed(error.to_string());
    let rejoined = engine.rejoin(&timeline_history(&promotions).map_err(|error| failed(&error))?);
    if let Err(RejoinError::NeedsUndo { .. }) = rejoined {
        let own = engine.wal().end().timeline;
        promotions.retain(|entry| entry.switch.timeline <= own);
        engine
            .rejoin(&timeline_history(&promotions).map_err(|error| failed(&error))?)
            .map_err(|error| failed(&error))?;
    } else {
        rejoined.map_err(|error| failed(&error))?;
    }
    Ok(promotions)
}
