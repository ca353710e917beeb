//! Who may use which slot. The role `replication` may use all. Any other user has the logical slots that it has created, and reads
//! them with its own grants, as it would a watch (INV-RIGHTS).
//!
//! While access control is off, everybody may use all slots. Their owners are recorded all the same, so that applications which have
//! their credentials keep their slots when it is turned on.

use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Engine, Slot, SlotOwner};
use understudy_member::audit;
use understudy_member::view::NodeView;
use understudy_rules::access::{Access, BuiltIn, Caller, KeyUse, Name, Need, User, check};
use understudy_store::KeySet;
use understudy_types::{ReplicationName, WatchExt};

use crate::access::{Guard, RequestTarget, keys_of};

/// By which rule the calls of a caller are checked.
pub(super) enum Rights {
    Replication,
    Own(SlotOwner),
}

impl Rights {
    pub fn of(view: &NodeView, caller: &Caller) -> Self {
        match check(view.access(), caller, Need::Discovery) {
            Ok(Some((name, user))) if is_ordinary(user) => Self::Own(as_owner(name, user)),
            Ok(_) | Err(_) => Self::Replication,
        }
    }

    pub fn owner(&self) -> Option<&SlotOwner> {
        if let Self::Own(owner) = self { Some(owner) } else { None }
    }

    /// What a call needs before its slot is known.
    pub fn need(&self) -> Need<'static> {
        if self.owner().is_some() { Need::User } else { Need::Replication }
    }

    /// The slot of somebody else needs the role.
    pub fn check_owner(
        &self,
        caller: &Caller,
        operation: &str,
        engine: &Engine,
        name: &ReplicationName,
    ) -> Result<(), RpcError> {
        let Some(owner) = self.owner() else { return Ok(()) };
        if engine.catalog().get().slots.get(name).is_some_and(|slot| slot.owner.as_ref() != Some(owner)) {
            let why = format!(
                "slot {name} is not one of user {}; choose another name, or ask for the role replication",
                owner.user
            );
            return Err(refusal(caller, operation, &why));
        }
        Ok(())
    }

    pub fn check_keys(&self, guard: &Guard, caller: &Caller, operation: &str, slot: &Slot) -> Result<(), RpcError> {
        if self.owner().is_some() {
            guard.authorize(caller, operation, Need::Keys(&key_uses(slot.keys.as_ref())), RequestTarget::Primary)?;
        }
        Ok(())
    }
}

fn is_ordinary(user: &User) -> bool {
    !user.has(BuiltIn::Replication) && !user.has(BuiltIn::Admin)
}

fn as_owner(name: &Name, user: &User) -> SlotOwner {
    SlotOwner { user: name.to_string(), user_id: user.id }
}

pub(super) fn possible_owners(access: &Access) -> Vec<SlotOwner> {
    access.users.iter().map(|(name, user)| as_owner(name, user)).collect()
}

/// The owner that `slot` needs, so that `caller` may use it with access control, whether that is on or not. `None` if no owner helps.
pub(super) fn owner_for(view: &NodeView, caller: &Caller, slot: &Slot) -> Option<SlotOwner> {
    let Caller::Client(credentials) = caller else { return None };
    if slot.keys.is_none() || slot.subscriber.is_some() {
        return None;
    }
    let (name, user, _) = credentials.authenticate(view.access(), false).ok()?;
    is_ordinary(user).then(|| as_owner(name, user))
}

pub(super) fn refusal(caller: &Caller, operation: &str, why: &str) -> RpcError {
    let error = RpcError::new(Reason::PermissionDenied, format!("{operation} is refused: {why}"));
    audit::refusal(caller, operation, &error);
    error
}

pub(super) fn key_uses(keys: Option<&KeySet>) -> Vec<KeyUse<'_>> {
    keys.into_iter().flat_map(KeySet::iter).map(keys_of).collect()
}
