//! The errors of transactions, leases, two-phase commit and watches.

use understudy_types::{GlobalId, LeaseId, Lsn, Position};

use super::{KEY_CHARS_MAX, Reason, RpcError};
use crate::convert::escape;

/// The `no_results_reason` of a transaction that is repeated after `history_retention`.
pub const RESULTS_EXPIRED: &str = "RESULTS_EXPIRED";

impl RpcError {
    pub fn not_a_number(key: &[u8]) -> Self {
        let key = escape(key, KEY_CHARS_MAX);
        let message =
            format!("not written: the value of key \"{key}\" is not an integer of 64 bits; put a number first");
        Self::new(Reason::NotANumber, message).with("key", key)
    }

    pub fn number_overflow(key: &[u8], value: i64, by: i64) -> Self {
        let key = escape(key, KEY_CHARS_MAX);
        let message = format!("not written: key \"{key}\" has {value}, and adding {by} exceeds 64 bits; reset the key");
        Self::new(Reason::NumberOverflow, message).with("key", key)
    }

    pub fn unknown_lease(lease: LeaseId) -> Self {
        let message = format!("lease {lease} has expired, was revoked, or never existed; ask for a new one");
        Self::new(Reason::UnknownLease, message).with("lease", lease.get())
    }

    pub fn lease_exists(lease: LeaseId) -> Self {
        let message = format!("not granted: lease {lease} exists already; use another id, or a new request id");
        Self::new(Reason::NameInUse, message).with("lease", lease.get())
    }

    pub fn key_locked(key: &[u8], holder: &GlobalId) -> Self {
        let key = escape(key, KEY_CHARS_MAX);
        let problem = format!("not written: the prepared transaction \"{holder}\" locks key \"{key}\"");
        let advice = "commit it or roll it back, or try again later";
        Self::advised(Reason::KeyLocked, problem, advice).with("key", key).with("global_id", holder)
    }

    pub fn global_id_in_use(id: &GlobalId) -> Self {
        let message = format!("not prepared: a transaction \"{id}\" is prepared already; use another global id");
        Self::new(Reason::GlobalIdInUse, message).with("global_id", id)
    }

    pub fn unknown_global_id(id: &GlobalId) -> Self {
        let message = format!("no transaction \"{id}\" is prepared; it may be finished already");
        Self::new(Reason::UnknownGlobalId, message).with("global_id", id)
    }

    /// `unit` is for example "transactions".
    pub fn too_many_prepared(limit: usize, unit: &str) -> Self {
        let message = format!("not prepared: the limit is {limit} {unit}; finish some prepared transactions first");
        Self::new(Reason::TooManyPrepared, message).with("limit", limit)
    }

    /// A watch needs the changes after `position`, but this node keeps WAL only from `first` on.
    pub fn changes_removed(position: Position, first: Lsn) -> Self {
        let message = format!(
            "cannot watch after position {position}: this node keeps changes from {first} on; read the keys again, and \
             watch from the position of that read"
        );
        Self::new(Reason::PositionTooOld, message).at(position).with("horizon_lsn", first.get())
    }

    pub fn too_many_watchers(limit: usize) -> Self {
        let message = format!("this node has {limit} watches, which is its limit; end some, or ask another node");
        Self::new(Reason::TooManyWatchers, message).with("limit", limit)
    }
}
