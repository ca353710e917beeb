//! The steps of a transaction. Each kind that has options has a type, so that only its own options can be set.

use std::time::Duration;

use bytes::Bytes;
use understudy_api::convert::duration_message;
use understudy_api::v1::step::Step as Kind;
use understudy_api::v1::{self, put_step::Expiry};
use understudy_types::LeaseId;

use super::Txn;
use crate::kv::keys::Keys;

/// A step of a [`Txn`]. The types that its functions return convert into it, and so does a nested `Txn`.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Step(Kind);

impl Step {
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self(Kind::Get(v1::GetStep { key: key.into() }))
    }

    /// Reads keys in byte order.
    pub fn range(keys: impl Into<Keys>) -> RangeStep {
        RangeStep(v1::RangeStep { keys: Some(keys.into().into()), ..v1::RangeStep::default() })
    }

    /// Counts keys. The result is a [`crate::StepResult::Range`] without items.
    pub fn count(keys: impl Into<Keys>) -> Self {
        Self(Kind::Range(v1::RangeStep { count_only: true, ..Self::range(keys).0 }))
    }

    /// Sets `key` to `value`. By default the key never expires, even if its previous value did.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutStep {
        PutStep(v1::PutStep { key: key.into(), value: value.into(), ..v1::PutStep::default() })
    }

    pub fn delete(key: impl Into<Bytes>) -> DeleteStep {
        DeleteStep(v1::DeleteStep { key: key.into(), return_previous: false })
    }

    /// Deletes keys. Without a limit, the transaction is refused if they are too many for one commit.
    pub fn delete_range(keys: impl Into<Keys>) -> DeleteRangeStep {
        DeleteRangeStep(v1::DeleteRangeStep { keys: Some(keys.into().into()), ..v1::DeleteRangeStep::default() })
    }

    /// Adds to a value that is a decimal integer. A missing key counts as 0. An existing key keeps its expiry.
    pub fn increment(key: impl Into<Bytes>, by: i64) -> IncrementStep {
        IncrementStep(v1::IncrementStep { key: key.into(), by, ttl: None })
    }

    /// Nests the compares and steps of `txn`. Its other settings have no effect.
    pub fn txn(txn: Txn) -> Self {
        Self(Kind::Txn(txn.body))
    }

    /// Whether this is a write whose effect depends on what the key had before.
    pub(crate) fn is_dependent(&self) -> bool {
        let Kind::Put(put) = &self.0 else { return matches!(self.0, Kind::Increment(_)) };
        put.must_exist || put.keep_value || put.expiry == Some(Expiry::KeepExpiry(true))
    }

    pub(super) fn into_wire(self) -> v1::Step {
        v1::Step { step: Some(self.0) }
    }
}

impl From<Txn> for Step {
    fn from(txn: Txn) -> Self {
        Self::txn(txn)
    }
}

macro_rules! step_types {
    ($($name:ident: $kind:ident, $doc:literal;)*) => {
        $(#[doc = $doc]
        #[derive(Debug, Clone, PartialEq)]
        #[must_use]
        pub struct $name(pub(crate) v1::$name);

        impl From<$name> for Step {
            fn from(step: $name) -> Self {
                Self(Kind::$kind(step.0))
            }
        })*
    };
}

step_types! {
    RangeStep: Range, "See [`Step::range`].";
    PutStep: Put, "See [`Step::put`]. Of `ttl`, `lease` and `keep_expiry`, the last one counts.";
    DeleteStep: Delete, "See [`Step::delete`].";
    DeleteRangeStep: DeleteRange, "See [`Step::delete_range`].";
    IncrementStep: Increment, "See [`Step::increment`].";
}

impl RangeStep {
    /// The maximum number of items; zero means no limit.
    pub fn limit(self, limit: u64) -> Self {
        Self(v1::RangeStep { limit, ..self.0 })
    }

    /// Begins with the last key.
    pub fn reverse(self) -> Self {
        Self(v1::RangeStep { reverse: true, ..self.0 })
    }

    /// Leaves the values empty.
    pub fn keys_only(self) -> Self {
        Self(v1::RangeStep { keys_only: true, ..self.0 })
    }
}

impl PutStep {
    /// The key is deleted after this time, from 1 ms to 100 years.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiry(Expiry::Ttl(duration_message(ttl)))
    }

    /// The key is deleted when this lease ends.
    pub fn lease(self, lease: LeaseId) -> Self {
        self.expiry(Expiry::Lease(lease.get()))
    }

    /// The key keeps its expiry or its lease.
    pub fn keep_expiry(self) -> Self {
        self.expiry(Expiry::KeepExpiry(true))
    }

    /// Returns the item that the put replaces.
    pub fn previous(self) -> Self {
        Self(v1::PutStep { return_previous: true, ..self.0 })
    }

    /// If the key does not exist, the whole transaction is [`crate::ClientError::Aborted`].
    pub fn must_exist(self) -> Self {
        Self(v1::PutStep { must_exist: true, ..self.0 })
    }

    /// Changes only the expiry, and ignores the given value. Implies [`PutStep::must_exist`].
    pub fn keep_value(self) -> Self {
        Self(v1::PutStep { keep_value: true, ..self.0 })
    }

    fn expiry(self, expiry: Expiry) -> Self {
        Self(v1::PutStep { expiry: Some(expiry), ..self.0 })
    }
}

impl DeleteStep {
    /// Returns the deleted item.
    pub fn previous(self) -> Self {
        Self(v1::DeleteStep { return_previous: true, ..self.0 })
    }
}

impl DeleteRangeStep {
    /// Deletes only the first keys, and fewer if they are very long; zero means no limit.
    pub fn limit(self, limit: u64) -> Self {
        Self(v1::DeleteRangeStep { limit, ..self.0 })
    }

    /// Returns the deleted items.
    pub fn previous(self) -> Self {
        Self(v1::DeleteRangeStep { return_previous: true, ..self.0 })
    }
}

impl IncrementStep {
    /// The key is deleted after this time if this step creates it.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self(v1::IncrementStep { ttl: Some(duration_message(ttl)), ..self.0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The patterns are exhaustive, so a new step or field in the proto fails to compile until it is offered, or left out here.
    #[test]
    fn every_field_of_every_step_is_offered() {
        let time = Duration::from_secs(1);
        let put = || Step::put("k", "v").previous().must_exist().keep_value();
        let steps: [Step; 10] = [
            Step::get("k"),
            Step::range("k").limit(1).reverse().keys_only().into(),
            Step::count("k"),
            put().ttl(time).into(),
            put().lease(LeaseId::new(1)).into(),
            put().keep_expiry().into(),
            Step::delete("k").previous().into(),
            Step::delete_range("k").limit(1).previous().into(),
            Step::increment("k", 1).ttl(time).into(),
            Txn::new().when(crate::Compare::exists("k")).then(put()).otherwise(put()).into(),
        ];

        for step in steps {
            let is_complete = match step.0.clone() {
                Kind::Get(v1::GetStep { key }) => key == "k",
                Kind::Range(v1::RangeStep { keys, limit, reverse, keys_only, count_only }) => {
                    keys.is_some() && (count_only || (limit == 1 && reverse && keys_only))
                }
                Kind::Put(v1::PutStep { key, value, expiry, return_previous, must_exist, keep_value }) => {
                    let has_expiry = match expiry.unwrap() {
                        Expiry::Ttl(ttl) => ttl.seconds == 1,
                        Expiry::Lease(lease) => lease == 1,
                        Expiry::KeepExpiry(keeps) => keeps,
                    };
                    key == "k" && value == "v" && has_expiry && return_previous && must_exist && keep_value
                }
                Kind::Delete(v1::DeleteStep { key, return_previous }) => key == "k" && return_previous,
                Kind::DeleteRange(v1::DeleteRangeStep { keys, limit, return_previous }) => {
                    keys.is_some() && limit == 1 && return_previous
                }
                Kind::Increment(v1::IncrementStep { key, by, ttl }) => key == "k" && by == 1 && ttl.is_some(),
                Kind::Txn(v1::Txn { compares, then, otherwise }) => {
                    [compares.len(), then.len(), otherwise.len()] == [1; 3]
                }
            };
            assert!(is_complete, "{step:?}");
        }
    }
}
