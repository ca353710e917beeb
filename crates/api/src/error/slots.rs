//! The errors of slots and subscriptions.

use understudy_types::ReplicationName;

use super::{Reason, RpcError};

impl RpcError {
    pub fn unknown_slot(name: &ReplicationName) -> Self {
        let message = format!("there is no slot {name}; `understudy slot list` shows the slots");
        Self::new(Reason::UnknownSlot, message).with("name", name)
    }

    pub fn slot_active(name: &ReplicationName, consumer: &str) -> Self {
        let message = format!("slot {name} is in use by {consumer}; end that consumer first");
        Self::new(Reason::SlotActive, message).with("name", name)
    }

    /// `why` is for programs, and `cause` says the same for people.
    pub fn slot_lost(name: &ReplicationName, why: &str, cause: &str) -> Self {
        let problem = format!("slot {name} is lost: {cause}");
        let advice = "resync its subscription, or if it has none, drop it, create it again, and copy the data again";
        Self::advised(Reason::SlotLost, problem, advice).with("name", name).with("why", why)
    }

    pub fn unknown_subscription(name: &ReplicationName) -> Self {
        let message = format!("there is no subscription {name}; `understudy subscription list` shows them");
        Self::new(Reason::UnknownSubscription, message).with("name", name)
    }

    /// `kind` is "slot" or "subscription".
    pub fn name_in_use(kind: &str, name: &ReplicationName) -> Self {
        let message = format!("not created: a {kind} {name} exists already; use it, or choose another name");
        Self::new(Reason::NameInUse, message).with("name", name)
    }
}
