//! Transactions that the server evaluates: compares, and the steps that follow from them.

mod calls;
mod compare;
mod outcome;
mod step;

use std::time::Duration;

use understudy_api::convert;
use understudy_api::v1::step::Step as Kind;
use understudy_api::v1::{self, put_step};
use understudy_types::limits::{self, COMMIT_BYTES_MAX, TTL_MAX, TXN_DEPTH_MAX, TXN_STEPS_MAX, VALUE_BYTES_MAX};
use understudy_types::{DurabilityLevel, RequestId};

pub(crate) use self::calls::gets_of;
pub use self::calls::{Counted, Deleted, ManyValues};
pub use self::compare::{Compare, Relation};
pub use self::outcome::{StepResult, TxnOutcome};
pub use self::step::{DeleteRangeStep, DeleteStep, IncrementStep, PutStep, RangeStep, Step};
use crate::error::Error;
use crate::kv::keys::check_keys;
use crate::kv::read::ReadOptions;
use crate::kv::write::{Request, Write};
use crate::transport::call::Delivery;

/// Compares, and the steps that run if all of them hold, or otherwise. The server does all of it as one atomic step.
///
/// ```
/// use understudy_client::{Compare, Relation, Step, Txn};
/// let sale = Txn::new()
///     .when(Compare::number("stock", Relation::Greater, 0))
///     .then(Step::increment("stock", -1))
///     .otherwise(Step::get("stock"));
/// assert!(sale.can_write());
/// ```
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Txn {
    pub(crate) body: v1::Txn,
    pub(crate) delivery: Delivery,
    pub(crate) options: ReadOptions,
}

impl Default for Txn {
    fn default() -> Self {
        Self::new()
    }
}

impl From<v1::Txn> for Txn {
    fn from(body: v1::Txn) -> Self {
        Self { body, delivery: Delivery::new(), options: ReadOptions::default() }
    }
}

impl Txn {
    /// An empty transaction with a new request id.
    pub fn new() -> Self {
        v1::Txn::default().into()
    }

    /// Adds a compare. All compares, also nested ones, see the state before the transaction.
    pub fn when(mut self, compare: Compare) -> Self {
        self.body.compares.push(compare.0);
        self
    }

    /// Adds a step that runs if every compare holds. Each step sees what the earlier ones have written.
    pub fn then(mut self, step: impl Into<Step>) -> Self {
        self.body.then.push(step.into().into_wire());
        self
    }

    /// Adds a step that runs if a compare does not hold.
    pub fn otherwise(mut self, step: impl Into<Step>) -> Self {
        self.body.otherwise.push(step.into().into_wire());
        self
    }

    /// As [`crate::Commit::level`]. A transaction with anything but plain puts waits at least for level `on`.
    pub fn level(mut self, level: DurabilityLevel) -> Self {
        self.delivery.level = Some(level);
        self
    }

    /// Repeats a transaction whose outcome is unknown; see [`crate::Commit::request_id`]. If the transaction has taken
    /// effect, the answer has its original branch and results.
    pub fn request_id(mut self, request_id: RequestId) -> Self {
        self.delivery.repeat(request_id);
        self
    }

    /// Overrides [`crate::Options::deadline`].
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.delivery.deadline = Some(deadline);
        self
    }

    /// Determines how a transaction that cannot write is read. By default it is linearizable.
    pub fn read(mut self, options: ReadOptions) -> Self {
        self.options = options;
        self
    }

    /// The request id: a transaction that is sent several times under one id takes effect once.
    pub fn id(&self) -> RequestId {
        self.delivery.request_id
    }

    /// Whether any step of any branch writes. Otherwise the transaction is a read.
    pub fn can_write(&self) -> bool {
        can_write(&self.body)
    }

    /// Fails if it has read options, although it can write.
    pub(crate) fn into_write(self) -> Result<Write, Error> {
        if self.options != ReadOptions::default() {
            return Err(Error::invalid("a transaction that can write takes no read options; remove them"));
        }
        let request = v1::TxnRequest { txn: Some(self.body), ..v1::TxnRequest::default() };
        Ok(Write::new(Request::Txn(request.into()), self.delivery))
    }
}

pub(crate) fn can_write(txn: &v1::Txn) -> bool {
    let mut open = vec![txn];
    while let Some(txn) = open.pop() {
        for step in steps(txn) {
            match step {
                Kind::Get(_) | Kind::Range(_) => {}
                Kind::Txn(nested) => open.push(nested),
                Kind::Put(_) | Kind::Delete(_) | Kind::DeleteRange(_) | Kind::Increment(_) => return true,
            }
        }
    }
    false
}

/// Checks the limits without a request to the server, which checks them again.
pub(crate) fn check_txn(txn: &v1::Txn) -> Result<(), Error> {
    let (mut open, mut count, mut bytes) = (vec![(txn, 1)], 0, 0);
    while let Some((txn, depth)) = open.pop() {
        limits::at_most("the transaction", depth, TXN_DEPTH_MAX, "levels of nesting")?;
        count += txn.compares.len() + txn.then.len() + txn.otherwise.len();
        for compare in &txn.compares {
            bytes += check_keys(compare.keys.as_ref())?;
            if let Some(v1::compare::Target::Value(value)) = &compare.target {
                bytes += check_value(value)?;
            }
        }
        for step in steps(txn) {
            bytes += check_step(step)?;
            if let Kind::Txn(nested) = step {
                open.push((nested, depth + 1));
            }
        }
    }
    limits::at_most("the transaction", count, TXN_STEPS_MAX, "compares and steps")?;
    Ok(limits::at_most("the transaction", bytes, COMMIT_BYTES_MAX, "bytes of keys and values")?)
}

fn steps(txn: &v1::Txn) -> impl Iterator<Item = &Kind> {
    txn.then.iter().chain(&txn.otherwise).filter_map(|step| step.step.as_ref())
}

/// Returns the size of the step's own keys and values in bytes.
fn check_step(step: &Kind) -> Result<usize, Error> {
    let key = |key: &[u8]| limits::check_key(key).map(|()| key.len());
    let ttl = |ttl| check_ttl(convert::duration(ttl).unwrap_or_default(), Duration::from_millis(1));
    Ok(match step {
        Kind::Get(get) => key(&get.key)?,
        Kind::Range(range) => check_keys(range.keys.as_ref())?,
        Kind::Put(put) => {
            if let Some(put_step::Expiry::Ttl(time)) = put.expiry {
                ttl(time)?;
            }
            key(&put.key)? + check_value(&put.value)?
        }
        Kind::Delete(delete) => key(&delete.key)?,
        Kind::DeleteRange(delete) => check_keys(delete.keys.as_ref())?,
        Kind::Increment(increment) => {
            increment.ttl.map_or(Ok(()), ttl)?;
            key(&increment.key)?
        }
        Kind::Txn(_) => 0,
    })
}

fn check_value(value: &[u8]) -> Result<usize, Error> {
    limits::at_most("a value", value.len(), VALUE_BYTES_MAX, "bytes")?;
    Ok(value.len())
}

pub(crate) fn check_ttl(ttl: Duration, min: Duration) -> Result<(), Error> {
    match (min..=TTL_MAX).contains(&ttl) {
        true => Ok(()),
        false => Err(Error::invalid(format!("a ttl of {ttl:?} is out of range; give {min:?} to 100 years"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::keys::Keys;

    fn refusal(txn: Txn) -> String {
        check_txn(&txn.body).expect_err("a refusal").to_string()
    }

    fn nested(depth: usize, step: impl Into<Step>) -> Txn {
        (1..depth).fold(Txn::new().then(step), |inner, _| Txn::new().otherwise(inner))
    }

    #[test]
    fn a_write_in_any_branch_makes_a_transaction_a_write() {
        assert!(!nested(3, Step::count(Keys::prefix(""))).can_write());
        assert!(nested(3, Step::delete("k")).can_write());
    }

    #[test]
    fn limits_are_checked_before_anything_is_sent() {
        assert!(check_txn(&nested(TXN_DEPTH_MAX, Step::get("k")).body).is_ok());
        assert!(refusal(nested(TXN_DEPTH_MAX + 1, Step::get("k"))).contains("17 levels"));
        assert!(refusal(nested(2, Step::get(""))).contains("key is empty"));
        assert!(refusal(Txn::new().when(Compare::exists(""))).contains("key is empty"));
        assert!(refusal(nested(1, Step::put("k", "v").ttl(Duration::ZERO))).contains("1ms to 100 years"));
        assert!(refusal(nested(1, Step::increment("k", 1).ttl(Duration::MAX))).contains("1ms to 100 years"));
        let with_options = nested(1, Step::delete("k")).read(ReadOptions::eventual());
        assert!(with_options.into_write().unwrap_err().to_string().contains("read options"));
        let many = (0..TXN_STEPS_MAX).fold(Txn::new(), |txn, _| txn.then(Step::get("k")));
        assert!(check_txn(&many.body).is_ok());
        assert!(refusal(many.when(Compare::absent("k"))).contains("10001"));
        let large = (0..3).fold(Txn::new(), |txn, _| txn.then(Step::put("k", vec![0; VALUE_BYTES_MAX])));
        assert!(refusal(large).contains("12582912"));
    }
}
