//! Brings the data of a survivor as far as it goes, and describes the cluster that it would become. It stays the data of a member.

use std::path::PathBuf;
use std::sync::Arc;

use understudy_backup::new_cluster::{self, NewCluster};
use understudy_backup::repository::without_key;
use understudy_backup::restore::Leftovers;
use understudy_engine::{Engine, EngineConfig, RejoinError, RetentionSettings, SystemClock};
use understudy_rules::state::rewind::{Cause, Rewind};
use understudy_rules::state::{HistoryEntry, timeline_history};
use understudy_store::{RocksConfig, RocksStore};
use understudy_types::data_dir::STORE;
use understudy_types::{ReplicationName, RevisionBump, SystemId, TimelineId, WatchExt, run_blocking};
use understudy_wal::files::RealFiles;

use super::archive::{ArchiveGain, OldArchive};
use super::{Survivor, no_data};
use crate::directory::identity::random_u64;
use crate::directory::moves::{self, Proof};
use crate::error::NodeError;

/// The fields are those of [`super::RecoveryReport`].
pub(super) struct Replayed {
    pub cluster: NewCluster,
    pub old_store: Option<PathBuf>,
    pub gain: ArchiveGain,
    pub leftovers: Result<Leftovers, String>,
    pub kept_slots: Vec<ReplicationName>,
}

impl Survivor {
    /// May be repeated, when more was archived. With a `proof`, the store is first set aside, and rebuilt from the WAL.
    pub(super) async fn replay(
        &self,
        is_copy: bool,
        bump: Option<RevisionBump>,
        proof: Option<Proof>,
    ) -> Result<Replayed, NodeError> {
        let identity = self.identity();
        let archive = OldArchive::open(&self.state, self.key_file.as_deref()).await;
        let newer = archive.access.clone().map_err(NodeError::Failed)?;
        let access = newer.unwrap_or_else(|| without_key(&self.state.access));

        let (engine, old_store) = self.open_engine(proof).await?;
        let (rejoining, promotions) = (engine.clone(), archive.history.clone());
        let mut history = run_blocking(move || rejoin(&rejoining, promotions)).await?;
        if engine.wal().end().timeline == TimelineId::NONE {
            return Err(NodeError::CannotRecover(no_data(&self.path, &identity.name)));
        }

        let gain = archive.replay(&engine, &history, self.settings()).await;
        let end = engine.wal().end();
        history.retain(|entry| entry.switch.timeline <= end.timeline.max(self.state.timeline_history().latest()));
        let applying = engine.clone();
        run_blocking(move || applying.apply_all()).await.map_err(|error| failed(&error))?;
        let last_time_us = engine.store().last_time_us().map_err(|error| failed(&error))?.unwrap_or_default();

        let catalog = engine.catalog().get();
        let kept = catalog.slots.iter().filter(|(_, slot)| !is_copy && slot.keys.is_some() && slot.lost.is_none());
        let kept_slots: Vec<ReplicationName> = kept.clone().map(|(name, _)| name.clone()).collect();

        let old = identity.system_id;
        let members = self.state.members.iter().map(|(id, member)| (*id, member.name.clone()));
        let source = identity.name.to_string();
        let rewind = Rewind { cause: Cause::Recovery, parent: Some(old), source, bump, keeps_slots: !is_copy };
        let cluster = NewCluster {
            system_id: SystemId::new(random_u64()?),
            old_system_id: old,
            segment_size: identity.segment_size,
            end,
            last_time_us,
            history,
            settings: new_cluster::settings(self.settings(), is_copy),
            version: self.state.version,
            old_archive_command: self.settings().archive_command.clone(),
            reason: rewind.reason(end),
            rewind: Some(rewind),
            former_members: self.state.former_members.clone().into_iter().chain(members).collect(),
            access,
            predecessor: None,
            slots_need: kept.map(|(_, slot)| slot.confirmed.lsn).min(),
        };

        let closing = move || engine.stop().map(|()| Leftovers::read(&engine).map_err(|error| error.to_string()));
        let mut leftovers = run_blocking(closing).await.map_err(|error| failed(&error))?;
        if let Ok(leftovers) = &mut leftovers {
            leftovers.slots.retain(|name| !kept_slots.contains(name));
        }
        let gain = ArchiveGain { users_unchecked: archive.users_unchecked, ..gain };
        Ok(Replayed { cluster, old_store, gain, leftovers, kept_slots })
    }

    /// Also returns where the store was set aside.
    async fn open_engine(&self, proof: Option<Proof>) -> Result<(Engine, Option<PathBuf>), NodeError> {
        let path = self.path.clone();
        let identity = self.identity();
        let config = EngineConfig {
            segment_size: identity.segment_size,
            slot_ancestors: self.state.slot_ancestors(),
            ..EngineConfig::new(&path, identity.system_id)
        };
        let retention = RetentionSettings::from(self.settings());
        run_blocking(move || {
            let old_store = proof.map_or(Ok(None), |proof| moves::set_store_aside(&path, &proof))?;
            let store = RocksStore::open(&RocksConfig::new(path.join(STORE), config.system_id))
                .map_err(|source| NodeError::Store { path: path.join(STORE), source })?;
            let engine = Engine::open(config, Arc::new(RealFiles), Arc::new(store), Arc::new(SystemClock))?;
            engine.set_retention(retention);
            Ok((engine, old_store))
        })
        .await
    }
}

fn failed(error: &dyn std::fmt::Display) -> NodeError {
    NodeError::Failed(error.to_string())
}

/// Removes WAL that is not on the history of the cluster. If the store has applied some of it, the node follows its own
/// timeline instead, because the nodes with the newer ones are lost. Returns the history that the data is on. Blocks on IO.
fn rejoin(engine: &Engine, mut promotions: Vec<HistoryEntry>) -> Result<Vec<HistoryEntry>, NodeError> {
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
