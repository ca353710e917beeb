//! Replication slots, for their consumers. The sequencer keeps the slots: see `understudy_engine`.
//!
//! | module | what it does |
//! |---|---|
//! | `consumers` | who has which slot, and since when a slot is idle |
//! | `stream` | sends the commits of a slot to its consumer |
//! | `reaper` | marks slots as lost, and drops idle temporary ones |
//! | `report` | the state of each slot |
//! | `rights` | who may use which slot |
//!
//! Only the primary knows the consumers, so a call has this node confirmed before it looks at them.

mod consumers;
mod reaper;
mod report;
mod rights;
mod stream;

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Action, Engine, KeyChange, LossReason, Receipt, Slot, SlotAction};
use understudy_member::audit;
use understudy_rules::access::Caller;
use understudy_rules::reads::reading::{Verdict, judge};
use understudy_store::{KeyRange, KeySet};
use understudy_types::limits::{self, KEY_BYTES_MAX, REPLICATED_RANGES_BYTES_MAX, REPLICATED_RANGES_MAX};
use understudy_types::{Position, ReplicationName, RequestId, SystemId, TimelineId, WatchExt};

use crate::Database;
use crate::access::RequestTarget;
use crate::condition::Condition;
use crate::reads::threads::{StoreThreads, Turn};
use crate::reads::{Consistency, ReadParts};
use crate::write::errors::slot_lost;
use consumers::SlotLock;
pub use consumers::{ConsumerId, Consumers, Usage};
pub use report::{SlotReport, slot_reports};
use rights::Rights;
pub use stream::{SlotMessage, SlotStream};

/// The slot that a call is about.
#[derive(Debug, Clone)]
pub struct SlotAddress {
    pub name: ReplicationName,
    /// Another cluster refuses the call, unless it has taken over the slots of this one.
    pub cluster: Option<SystemId>,
}

#[derive(Debug, Clone, Default)]
pub struct NewSlot {
    /// `None` for a physical slot.
    pub keys: Option<Vec<KeyRange>>,
    pub is_temporary: bool,
    pub subscriber: Option<SystemId>,
    /// Replaces the slot of this name, and ends the stream of this consumer.
    pub replace_for: Option<ConsumerId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdvancedSlot {
    pub confirmed: Position,
    /// Covers every commit that was visible on any node when the call began.
    pub newest: Position,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyPage {
    /// May be empty although `next` is set.
    pub changes: Vec<KeyChange>,
    pub next: Option<Bytes>,
    /// At which the page was read.
    pub position: Position,
    pub has_subscriber: bool,
    pub receipts: Vec<Receipt>,
}

/// What the slots need on one node.
pub(crate) struct Slots {
    parts: ReadParts,
    consumers: Consumers,
    condition: Condition,
    /// Apart from those of reads and watches, so that neither holds a consumer back.
    disk_reads: StoreThreads,
}

impl Slots {
    pub(crate) fn new(parts: ReadParts) -> Self {
        Self {
            consumers: Consumers::default(),
            condition: Condition::new(stream::OPERATION, parts.clone()),
            disk_reads: StoreThreads::new(parts.memory.store_reads.div_ceil(4).max(2)),
            parts,
        }
    }
}

/// This node, confirmed as the primary after a call began.
struct Primary {
    engine: Engine,
    timeline: TimelineId,
    /// As in [`AdvancedSlot`].
    newest: Position,
}

/// Checks the keys of a slot or a subscription against the limits.
pub fn key_set(ranges: &[KeyRange]) -> Result<KeySet, RpcError> {
    const WHAT: &str = "the list of replicated keys";
    limits::at_most(WHAT, ranges.len(), REPLICATED_RANGES_MAX, "keys, prefixes and ranges")?;
    if ranges.is_empty() {
        return Err(RpcError::invalid_argument("there are no keys to replicate; give a key, a prefix or a range"));
    }
    if ranges.iter().any(KeyRange::is_empty) {
        return Err(RpcError::invalid_argument("a range has no keys; its end must come after its start"));
    }
    let keys = KeySet::new(ranges);
    limits::at_most(WHAT, keys.key_bytes(), REPLICATED_RANGES_BYTES_MAX, "bytes in the bounds of its ranges")?;
    Ok(keys)
}

impl Database {
    /// Returns the position after which the slot has the commits.
    pub async fn create_slot(
        &self,
        caller: &Caller,
        name: &ReplicationName,
        NewSlot { keys, is_temporary, subscriber, replace_for }: NewSlot,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Position, RpcError> {
        const OPERATION: &str = "creating a slot";
        let rights = Rights::of(&self.view(), caller);
        self.guard.admit(caller, OPERATION, rights.need(), RequestTarget::Primary, 0)?;
        if rights.owner().is_some() && (keys.is_none() || subscriber.is_some() || replace_for.is_some()) {
            let why = "a physical slot, and that of a subscription, need the role replication";
            return Err(rights::refusal(caller, OPERATION, why));
        }
        let cluster = Arc::clone(&self.view().cluster);
        let keys = keys.as_deref().map(key_set).transpose()?;
        if subscriber.is_some() && keys.is_none() {
            return Err(RpcError::invalid_argument("a physical slot has no subscriber; create a logical slot"));
        }
        if subscriber == Some(cluster.system_id) {
            return Err(RpcError::invalid_argument("a cluster cannot subscribe to itself; check the addresses"));
        }

        let mut slot = Slot { keys, is_temporary, subscriber, ..Slot::default() };
        slot.owner = rights.owner().cloned().or_else(|| rights::owner_for(&self.view(), caller, &slot));
        rights.check_keys(&self.guard, caller, OPERATION, &slot)?;
        let creating = async {
            let Some(consumer) = &replace_for else {
                let slots_max = usize::try_from(cluster.settings.max_replication_slots).unwrap_or(usize::MAX);
                let action = match rights {
                    Rights::Replication => SlotAction::Create { slot, slots_max },
                    Rights::Own(_) => {
                        SlotAction::CreateOwn { slot, slots_max, users: rights::possible_owners(&cluster.access) }
                    }
                };
                return self.change_slot(OPERATION, name, action, request_id, deadline).await;
            };
            let primary = self.confirmed_primary(OPERATION, None, None, deadline).await?;
            let turn = self.slots.consumers.turn(OPERATION, name, primary.timeline, deadline).await?;
            turn.check_free_for(Some(consumer))?;
            self.end_in_turn(OPERATION, &turn, SlotAction::Replace(slot), request_id, deadline).await
        };
        let created = creating.await;
        audit::outcome(caller, OPERATION, name, &created);
        created
    }

    /// Ends the stream of `consumer`, even if the slot stays because the commit fails.
    pub async fn drop_slot(
        &self,
        caller: &Caller,
        address: &SlotAddress,
        consumer: Option<&ConsumerId>,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<(), RpcError> {
        const OPERATION: &str = "dropping a slot";
        let rights = Rights::of(&self.view(), caller);
        self.guard.admit(caller, OPERATION, rights.need(), RequestTarget::Primary, 0)?;
        let name = &address.name;
        let dropping = async {
            let primary = self.confirmed_primary(OPERATION, address.cluster, None, deadline).await?;
            let turn = self.slots.consumers.turn(OPERATION, name, primary.timeline, deadline).await?;
            rights.check_owner(caller, OPERATION, &primary.engine, name)?;
            turn.check_free_for(consumer)?;
            let action = rights.owner().cloned().map_or(SlotAction::Drop, SlotAction::DropOwn);
            self.end_in_turn(OPERATION, &turn, action, request_id, deadline).await.map(drop)
        };
        let dropped = dropping.await;
        audit::outcome(caller, OPERATION, name, &dropped);
        dropped
    }

    /// Confirms `position`, or the newest one. The confirmation of a `consumer` is lazy: see [`SlotAction::Advance`].
    pub async fn advance_slot(
        &self,
        caller: &Caller,
        address: &SlotAddress,
        consumer: Option<&ConsumerId>,
        position: Option<Position>,
        deadline: Instant,
    ) -> Result<AdvancedSlot, RpcError> {
        const OPERATION: &str = "advancing a slot";
        let rights = Rights::of(&self.view(), caller);
        self.guard.authorize_repeated(caller, OPERATION, rights.need())?;
        let name = &address.name;
        let advancing = async {
            let Primary { engine, timeline, newest } =
                self.confirmed_primary(OPERATION, address.cluster, position, deadline).await?;
            let turn = self.slots.consumers.turn(OPERATION, name, timeline, deadline).await?;
            rights.check_owner(caller, OPERATION, &engine, name)?;
            turn.check_free_for(consumer)?;
            usable_slot(&engine, name)?;
            let action = SlotAction::Advance { position: position.unwrap_or(newest), is_lazy: consumer.is_some() };
            let changed = self.change_slot(OPERATION, name, action, None, deadline).await;
            // A commit that has waited for a standby in vain is activity, too.
            self.slots.consumers.touch(name, timeline);
            changed?;
            Ok(AdvancedSlot { confirmed: usable_slot(&engine, name)?.confirmed, newest })
        };
        let advanced = advancing.await;
        if consumer.is_none() {
            let target = position.map_or_else(|| "the newest position".to_owned(), |position| position.to_string());
            audit::outcome(caller, OPERATION, format!("{name} to {target}"), &advanced);
        }
        advanced
    }

    /// Ends the stream of `consumer`, if it has the slot.
    pub async fn release_slot(
        &self,
        caller: &Caller,
        name: &ReplicationName,
        consumer: &ConsumerId,
        deadline: Instant,
    ) -> Result<(), RpcError> {
        const OPERATION: &str = "releasing a slot";
        let rights = Rights::of(&self.view(), caller);
        self.guard.authorize_repeated(caller, OPERATION, rights.need())?;
        let primary = self.confirmed_primary(OPERATION, None, None, deadline).await?;
        let turn = self.slots.consumers.turn(OPERATION, name, primary.timeline, deadline).await?;
        rights.check_owner(caller, OPERATION, &primary.engine, name)?;
        turn.release(consumer);
        Ok(())
    }

    /// The first keys of a logical slot from `start` on.
    pub async fn copy_slot(
        &self,
        caller: &Caller,
        address: &SlotAddress,
        start: Bytes,
        deadline: Instant,
    ) -> Result<CopyPage, RpcError> {
        const OPERATION: &str = "copying the keys of a slot";
        let quota = self.guard.admit_repeated(caller, OPERATION)?;
        limits::at_most("the start of the page", start.len(), KEY_BYTES_MAX + 1, "bytes")?;
        let Primary { engine, timeline, newest } =
            self.confirmed_primary(OPERATION, address.cluster, None, deadline).await?;
        let name = &address.name;
        let physical = || format!("slot {name} is physical, and has no keys to copy; make a base backup instead");
        let Slot { keys, subscriber, .. } = usable_slot(&engine, name)?;
        let keys = keys.ok_or_else(|| RpcError::invalid_argument(physical()))?;
        self.slots.consumers.touch(name, timeline);
        let read = move || {
            let receipts = subscriber.map_or(Ok(Vec::new()), |subscriber| engine.receipts(subscriber, newest.lsn))?;
            engine.copy_page(&keys, &start, newest.lsn).map(|page| (page, receipts))
        };
        let (page, receipts) = self.slots.disk_reads.run(Turn::SERVER, OPERATION, newest, read).await?;
        if let Some(quota) = quota {
            quota.charge(bytes_of(&page.items));
        }
        Ok(CopyPage {
            changes: page.items,
            next: page.next,
            position: newest,
            has_subscriber: subscriber.is_some(),
            receipts,
        })
    }

    /// `action` drops or replaces the slot.
    async fn end_in_turn(
        &self,
        operation: &str,
        turn: &SlotLock,
        action: SlotAction,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Position, RpcError> {
        // Without this, a stream could miss the drop, and go on with a later slot of the same name.
        let stream = turn.forget();
        let position = self.change_slot(operation, &turn.name, action, request_id, deadline).await?;
        if let Some(stream) = stream {
            stream.end(RpcError::unknown_slot(&turn.name));
        }
        Ok(position)
    }

    async fn change_slot(
        &self,
        operation: &str,
        name: &ReplicationName,
        action: SlotAction,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<Position, RpcError> {
        self.reads.primary(operation)?;
        let action = Action::Slot(name.clone(), Arc::new(action));
        Ok(self.write_own(action, request_id, deadline).await?.committed.position)
    }

    /// Has this node confirmed as the primary, and waits until `required` is visible.
    async fn confirmed_primary(
        &self,
        operation: &str,
        cluster: Option<SystemId>,
        required: Option<Position>,
        deadline: Instant,
    ) -> Result<Primary, RpcError> {
        if let Some(position) = required {
            self.reads.check_position(position)?;
        }
        let (engine, timeline) = self.reads.primary(operation)?;
        let own = Arc::clone(&self.view().cluster);
        if let Some(expected) = cluster.filter(|it| *it != own.system_id && !own.slot_ancestors().contains(it)) {
            return Err(RpcError::wrong_cluster(expected, own.system_id));
        }
        // A standby may apply safe WAL before the primary does.
        let (safe, end) = (engine.safe().get(), engine.wal().end());
        let history = self.slots.parts.history.get();
        self.reads.confirm(operation, timeline, deadline).await?;
        // The WAL of a confirmed primary has every position of the history, including those that are still pending.
        if let Some(required) = required {
            match judge(&history, end, required) {
                Verdict::Covered => {}
                Verdict::Wait(_) => return Err(never_written(operation, required, &format!("its WAL ends at {end}"))),
                Verdict::Abandoned { end, present } => {
                    return Err(RpcError::position_abandoned(operation, required, end, present));
                }
                Verdict::NotConsistent { .. } => return Err(self.reads.refuse(operation)),
            }
        }
        let needed = Position::new(timeline, required.map_or(safe, |required| required.lsn.max(safe)));
        let waited = self.reads.point(operation, &Consistency::At(needed), deadline).await;
        let newest = engine.visible().get();
        if engine.primary_timeline() != Some(timeline) {
            return Err(self.reads.refuse(operation));
        }
        waited.map(|_| Primary { engine, timeline, newest })
    }
}

/// A slot whose WAL is gone counts as lost before the reaper has stored that.
fn usable_slot(engine: &Engine, name: &ReplicationName) -> Result<Slot, RpcError> {
    let slot = engine.catalog().get().slots.get(name).cloned().ok_or_else(|| RpcError::unknown_slot(name))?;
    why_lost(engine, &slot).map_or(Ok(slot), |why| Err(slot_lost(name, why)))
}

fn why_lost(engine: &Engine, slot: &Slot) -> Option<LossReason> {
    slot.lost.or_else(|| engine.check_changes_kept(slot.confirmed.lsn).err().map(|_| LossReason::WalRemoved))
}

fn never_written(operation: &str, position: Position, why: &str) -> RpcError {
    let message = format!(
        "{operation} needs position {position}, which this cluster does not have: {why}; check the position; if the \
         cluster went back to an earlier state, copy the data again"
    );
    RpcError::new(Reason::PositionAbandoned, message).at(position)
}

fn bytes_of(changes: &[KeyChange]) -> usize {
    changes.iter().map(|change| change.key.len() + change.value.as_ref().map_or(0, Bytes::len)).sum()
}

#[cfg(test)]
pub(crate) mod tests;
