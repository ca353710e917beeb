//! The state of each slot, for the list, the metrics and `doctor`.

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{Engine, Slot};
use understudy_member::view::NodeView;
use understudy_rules::access::{Caller, Need, check};
use understudy_rules::retention::SlotStatus;
use understudy_store::{KeyRange, KeySet};
use understudy_types::{Position, ReplicationName, TimelineId, WatchExt};

use super::rights::Rights;
use super::{Consumers, Usage, why_lost};
use crate::Database;
use crate::access::{RequestTarget, keys_of};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotReport {
    pub name: ReplicationName,
    /// Its `lost` is set exactly if the status is [`SlotStatus::LOST`].
    pub slot: Slot,
    pub status: SlotStatus,
    pub usage: Usage,
}

/// In the order of the names; empty unless this node is the primary. Never blocks.
pub fn slot_reports(view: &NodeView, consumers: &Consumers) -> Vec<SlotReport> {
    let primary = view.engine.as_ref().and_then(|engine| Some((engine, engine.primary_timeline()?)));
    primary.map_or_else(Vec::new, |(engine, timeline)| reports(engine, timeline, consumers))
}

fn reports(engine: &Engine, timeline: TimelineId, consumers: &Consumers) -> Vec<SlotReport> {
    let report = |(name, slot): (&ReplicationName, &Slot)| {
        let (mut status, lost) = (engine.slot_status(slot.confirmed.lsn), why_lost(engine, slot));
        if lost.is_some() {
            status = SlotStatus::LOST;
        }
        let usage = consumers.usage(name, timeline);
        SlotReport { name: name.clone(), slot: Slot { lost, ..slot.clone() }, status, usage }
    };
    engine.catalog().get().slots.iter().map(report).collect()
}

impl Database {
    /// For [`slot_reports`].
    pub fn slot_consumers(&self) -> &Consumers {
        &self.slots.consumers
    }

    /// Also returns the newest position. An ordinary user gets only its own slots. A monitor gets their keys only if it may read all.
    pub async fn list_slots(
        &self,
        caller: &Caller,
        deadline: Instant,
    ) -> Result<(Vec<SlotReport>, Position), RpcError> {
        const OPERATION: &str = "the list of slots";
        let allows = |need: Need<'_>| check(self.view().access(), caller, need).is_ok();
        let rights = if allows(Need::Catalog) { Rights::Replication } else { Rights::of(&self.view(), caller) };
        let need = if rights.owner().is_some() { Need::User } else { Need::Catalog };
        self.guard.admit(caller, OPERATION, need, RequestTarget::Primary, 0)?;
        let primary = self.confirmed_primary(OPERATION, None, None, deadline).await?;
        let mut reports = reports(&primary.engine, primary.timeline, &self.slots.consumers);
        if let Some(owner) = rights.owner() {
            reports.retain(|report| report.slot.owner.as_ref() == Some(owner));
        } else if !allows(Need::Replication) && !allows(Need::Keys(&[keys_of(&KeyRange::default())])) {
            reports
                .iter_mut()
                .filter_map(|report| report.slot.keys.as_mut())
                .for_each(|keys| *keys = KeySet::default());
        }
        Ok((reports, primary.engine.visible().get()))
    }
}
