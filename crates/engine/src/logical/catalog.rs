//! The slots, subscriptions and stored revisions of the cluster: a copy in memory of their hidden tables.
//!
//! The applier keeps one for the visible position, so every data node knows which WAL the slots need. The sequencer keeps
//! another one, which includes the pending commits.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use understudy_store::{KeySet, Values};
use understudy_types::{Lsn, Position, ReplicationName, SystemId};
use understudy_wal::{CommitRecord, Op};

use crate::logical::slots::Slot;
use crate::logical::subscriptions::Subscription;
use crate::revisions::StoredRevisions;
use crate::tables::{self, REVISIONS, SLOTS, SUBSCRIPTIONS, SWEPT};
use crate::write::overlay::{OverlayError, TxnOverlay, Visit};

use crate::EngineConfig;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalog {
    pub slots: BTreeMap<ReplicationName, Slot>,
    pub subscriptions: BTreeMap<ReplicationName, Subscription>,
    pub revisions: StoredRevisions,
    /// This cluster.
    pub(crate) cluster: SystemId,
    /// See [`EngineConfig::slot_ancestors`].
    slot_ancestors: Vec<SystemId>,
    /// The keys that are sent to a subscriber or come from a source. Their deletions are remembered.
    pub replicated: KeySet,
    /// No deletion that was forgotten has a later stamp.
    pub(crate) swept_us: i64,
}

impl Catalog {
    pub(crate) fn read(overlay: &mut TxnOverlay<'_>, config: &EngineConfig) -> Result<Self, OverlayError> {
        let cluster = config.system_id;
        let slot_ancestors = config.slot_ancestors.clone();
        let (slots, subscriptions, revisions, replicated) = Default::default();
        let mut catalog = Self { slots, subscriptions, revisions, cluster, slot_ancestors, replicated, swept_us: 0 };
        for keys in tables::catalog() {
            let mut outcome = Ok(());
            overlay.visit(&Visit::system(&keys, Values::Read), |entry| {
                outcome = catalog.set(&entry.key, Some(&entry.value), entry.version);
                if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            outcome?;
        }
        Ok(catalog)
    }

    pub(crate) fn is_changed_by(commit: &CommitRecord) -> bool {
        commit.system.iter().any(|op| matches!(op.key().first(), Some(&(SLOTS | SUBSCRIPTIONS | SWEPT | REVISIONS))))
    }

    pub(crate) fn note(&mut self, position: Position, commit: &CommitRecord) -> Result<(), OverlayError> {
        commit.system.iter().try_for_each(|op| match op {
            Op::Put { key, value, .. } => self.set(key, Some(value), position),
            Op::Delete { key } => self.set(key, None, position),
        })
    }

    /// The lowest position of the slots that are not lost.
    pub fn slots_need(&self) -> Option<Lsn> {
        self.slots.values().filter(|slot| slot.lost.is_none()).map(|slot| slot.confirmed.lsn).min()
    }

    fn set(&mut self, key: &[u8], value: Option<&Bytes>, version: Position) -> Result<(), OverlayError> {
        let malformed = || OverlayError::malformed("a slot or subscription");
        let name = |rest| std::str::from_utf8(rest).ok().and_then(|name| name.parse().ok()).ok_or_else(malformed);
        match (key.split_first(), value) {
            (Some((&SLOTS, rest)), Some(value)) => {
                let slot =
                    Slot::decode(value.clone(), version, self.cluster, &self.slot_ancestors).ok_or_else(malformed)?;
                let lost = slot.lost;
                let is_new = slot.is_new;
                // Most changes only move a slot.
                if self.slots.insert(name(rest)?, slot).is_some_and(|before| before.lost == lost) && !is_new {
                    return Ok(());
                }
            }
            (Some((&SLOTS, rest)), None) => drop(self.slots.remove(&name(rest)?)),
            (Some((&SUBSCRIPTIONS, rest)), Some(value)) => {
                let subscription = Subscription::decode(value.clone(), self.cluster).ok_or_else(malformed)?;
                self.subscriptions.insert(name(rest)?, subscription);
            }
            (Some((&SUBSCRIPTIONS, rest)), None) => drop(self.subscriptions.remove(&name(rest)?)),
            (Some((&SWEPT, _)), Some(value)) => {
                self.swept_us = value[..].try_into().map(i64::from_le_bytes).map_err(|_| malformed())?;
            }
            (Some((&REVISIONS, _)), Some(value)) => return self.revisions.note(key, value, version.lsn),
            (Some(_) | None, _) => return Ok(()),
        }
        let sent = self.slots.values().filter(|slot| slot.subscriber.is_some() && slot.lost.is_none());
        let received = self.subscriptions.values();
        let sets = sent.filter_map(|slot| slot.keys.as_ref()).chain(received.map(|it| &it.keys));
        self.replicated = KeySet::new(sets.flat_map(KeySet::iter));
        Ok(())
    }
}
