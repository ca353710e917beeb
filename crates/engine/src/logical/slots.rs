//! Slots as they are stored, and the commits that change them. A slot is a system key, so it survives whatever the data
//! survives. Who consumes it is not stored.

use bytes::{Buf, BufMut, Bytes};
use understudy_store::{KeySet, Space, Values};
use understudy_types::{Lsn, Position, ReplicationName, SystemId};

use crate::logical::catalog::Catalog;
use crate::tables::{self, SLOTS};
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::request::Refusal;

/// A lazy confirmation that passes no changed key is stored only if it moves the slot this far.
pub const SLOT_STEP_BYTES: u64 = 1 << 20;

const LOGICAL: u8 = 1;
const TEMPORARY: u8 = 2;
const OWNED: u8 = 4;

/// Stored as `cluster (8) | subscriber or 0 (8) | position, or zeros for that of this version | flags: 1 logical,
/// 2 temporary, 4 owned (1) | lost: 0 no, 1 WAL removed, 2 idle (1) | if it is owned, the user | ranges`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Slot {
    /// `None` for a physical slot.
    pub keys: Option<KeySet>,
    pub is_temporary: bool,
    /// The cluster whose subscription consumes the slot.
    pub subscriber: Option<SystemId>,
    /// The consumer needs what follows. A new slot begins at the commit that creates it.
    pub confirmed: Position,
    pub lost: Option<LossReason>,
    /// It was never advanced. A subscriber may then still be making its first copy.
    pub is_new: bool,
    /// `None` if only the role `replication` may use it.
    pub owner: Option<SlotOwner>,
}

/// As in an [`Author`](crate::Author).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotOwner {
    pub user: String,
    pub user_id: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossReason {
    WalRemoved,
    IdleTimeout,
    /// The slot belongs to the cluster from whose data this one was restored.
    Restored,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotAction {
    /// `confirmed`, `lost` and `is_new` of the slot are ignored.
    Create {
        slot: Slot,
        slots_max: usize,
    },
    /// Like `Create`, but the slots of `users` together get only half of `slots_max`. The slots of removed users are the operators'.
    CreateOwn {
        slot: Slot,
        slots_max: usize,
        users: Vec<SlotOwner>,
    },
    /// Writes nothing if the slot is gone, lost, or has an owner.
    Adopt(SlotOwner),
    /// Like `Drop` and `Create`, but without a moment between them in which deletions are not remembered.
    Replace(Slot),
    /// `position` must be visible. May write nothing: a slot never moves back, and a lazy confirmation is stored only if
    /// a key has changed since the last one, or after [`SLOT_STEP_BYTES`]. Otherwise each would cause the next.
    Advance {
        position: Position,
        is_lazy: bool,
    },
    /// Writes nothing if the slot is gone, lost, or no longer at `confirmed`.
    Lose {
        confirmed: Position,
        why: LossReason,
    },
    Drop,
    /// Like `Drop`, but refuses the slot of anybody else.
    DropOwn(SlotOwner),
}

impl Slot {
    fn encode(&self, cluster: SystemId) -> Bytes {
        let mut out = Vec::new();
        out.put_u64_le(cluster.get());
        out.put_u64_le(self.subscriber.map_or(0, SystemId::get));
        tables::put_position(&mut out, self.confirmed);
        let flags = [(self.keys.is_some(), LOGICAL), (self.is_temporary, TEMPORARY), (self.owner.is_some(), OWNED)];
        out.put_u8(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)).sum());
        out.put_u8(match self.lost {
            None => 0,
            Some(LossReason::WalRemoved | LossReason::Restored) => 1,
            Some(LossReason::IdleTimeout) => 2,
        });
        if let Some(owner) = &self.owner {
            tables::put_user(&mut out, &owner.user, owner.user_id);
        }
        tables::put_ranges(&mut out, self.keys.iter().flat_map(KeySet::iter));
        out.into()
    }

    pub(crate) fn decode(
        mut stored: Bytes,
        version: Position,
        cluster: SystemId,
        ancestors: &[SystemId],
    ) -> Option<Self> {
        let owner = tables::take_system_id(&mut stored)?;
        let subscriber = Some(tables::take_system_id(&mut stored)?).filter(|id| id.get() != 0);
        let advanced = Some(tables::take_position(&mut stored)?).filter(|it| it.lsn.is_valid());
        let (confirmed, is_new) = (advanced.unwrap_or(version), advanced.is_none());
        let flags = stored.try_get_u8().ok()?;
        let is_own = owner == cluster || (flags & LOGICAL != 0 && ancestors.contains(&owner));
        let lost = match stored.try_get_u8().ok()? {
            _ if !is_own => Some(LossReason::Restored),
            0 => None,
            1 => Some(LossReason::WalRemoved),
            2 => Some(LossReason::IdleTimeout),
            _ => return None,
        };
        let user = if flags & OWNED == 0 { None } else { Some(tables::take_user(&mut stored)?) };
        let owner = user.map(|(user, user_id)| SlotOwner { user, user_id });
        let keys = Some(tables::take_key_set(stored)?).filter(|_| flags & LOGICAL != 0);
        Some(Self { keys, is_temporary: flags & TEMPORARY != 0, subscriber, confirmed, lost, is_new, owner })
    }
}

/// No user's key has changed after `keys_changed`.
pub(crate) fn run(
    overlay: &mut TxnOverlay<'_>,
    catalog: &Catalog,
    name: &ReplicationName,
    action: &SlotAction,
    keys_changed: Lsn,
) -> Result<(), OverlayError> {
    let key = tables::named_key(SLOTS, name);
    // The read makes the answer wait for a pending change of the slot.
    let found = overlay.get(Space::System, &key, Values::Omit)?.and(catalog.slots.get(name));
    let owned_by = |users: &[SlotOwner]| {
        catalog.slots.values().filter_map(|slot| slot.owner.as_ref()).filter(|owner| users.contains(owner)).count()
    };
    let changed = match (action, found) {
        (SlotAction::Create { .. } | SlotAction::CreateOwn { .. }, Some(_)) => {
            return Err(Refusal::NameInUse { kind: "slot", name: name.clone() }.into());
        }
        (SlotAction::Create { slots_max, .. } | SlotAction::CreateOwn { slots_max, .. }, None)
            if catalog.slots.len() >= *slots_max =>
        {
            return Err(Refusal::TooManySlots(*slots_max).into());
        }
        // The other half is for subscriptions and operators.
        (SlotAction::CreateOwn { slots_max, users, .. }, None) if owned_by(users) >= slots_max / 2 => {
            return Err(Refusal::TooManyOwnedSlots(slots_max / 2).into());
        }
        (SlotAction::Create { slot, .. } | SlotAction::CreateOwn { slot, .. }, None)
        | (SlotAction::Replace(slot), Some(_)) => {
            Some(Slot { confirmed: Position::default(), lost: None, ..slot.clone() })
        }
        (SlotAction::Advance { .. } | SlotAction::Drop | SlotAction::DropOwn(_) | SlotAction::Replace(_), None) => {
            return Err(Refusal::UnknownSlot(name.clone()).into());
        }
        (SlotAction::Advance { .. }, Some(&Slot { lost: Some(why), .. })) => {
            return Err(Refusal::SlotLost { name: name.clone(), why }.into());
        }
        (&SlotAction::Advance { position, is_lazy }, Some(slot)) => {
            let is_quiet = is_lazy && keys_changed <= slot.confirmed.lsn;
            if position.lsn.saturating_since(slot.confirmed.lsn) < if is_quiet { SLOT_STEP_BYTES } else { 1 } {
                return Ok(());
            }
            Some(Slot { confirmed: position, ..slot.clone() })
        }
        (&SlotAction::Lose { confirmed, why }, Some(slot)) if slot.lost.is_none() && slot.confirmed == confirmed => {
            Some(Slot { lost: Some(why), ..slot.clone() })
        }
        (SlotAction::Adopt(owner), Some(slot)) if slot.lost.is_none() && slot.owner.is_none() => {
            Some(Slot { owner: Some(owner.clone()), ..slot.clone() })
        }
        (SlotAction::Lose { .. } | SlotAction::Adopt(_), _) => return Ok(()),
        (SlotAction::DropOwn(owner), Some(slot)) if slot.owner.as_ref() != Some(owner) => {
            return Err(Refusal::NotOwner { what: format!("slot {name}") }.into());
        }
        (SlotAction::Drop | SlotAction::DropOwn(_), Some(_)) => None,
    };
    overlay.set_system(key, changed.map(|slot| slot.encode(catalog.cluster)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use understudy_store::KeyRange;
    use understudy_types::TimelineId;

    use super::*;

    #[test]
    fn the_format_is_fixed_and_a_slot_of_another_cluster_is_lost() {
        let (cluster, version) = (SystemId::new(1), Position::new(TimelineId::new(2), Lsn::new(3)));
        let keys = Some(KeySet::new(&[KeyRange::single("k".into())]));
        let slot = Slot { keys, is_temporary: true, subscriber: Some(SystemId::new(9)), ..Slot::default() };
        let stored = slot.encode(cluster);
        assert_eq!(stored, [&b"\x01\0\0\0\0\0\0\0\x09"[..], &[0; 19], b"\x03\0\0\x01\0\0\0k"].concat());
        assert_eq!(
            Slot::decode(stored.clone(), version, cluster, &[]),
            Some(Slot { confirmed: version, is_new: true, ..slot })
        );
        let lost =
            |stored, ancestors: &[SystemId]| Slot::decode(stored, version, SystemId::new(2), ancestors).unwrap().lost;
        assert_eq!(lost(stored, &[]), Some(LossReason::Restored));
        let logical = Slot { keys: Some(KeySet::default()), ..Slot::default() };
        assert_eq!(lost(logical.encode(cluster), &[cluster]), None);
        assert_eq!(lost(Slot::default().encode(cluster), &[cluster]), Some(LossReason::Restored));
    }
}
