//! The meaning of a transaction: one function from a transaction and a state to writes and results.
//!
//! A transaction is evaluated in two passes, as in etcd:
//!
//! ```text
//! if a = 1 then [put a 2, if a = 1 then [get a]]       on a state in which a is 1
//!
//! path     all compares, also the nested one, see the state before the transaction: then, then
//! follow   the steps of those branches run in order, and each sees the writes before it: the get returns 2
//! ```
//!
//! The writes collect in a [`TxnOverlay`]. After an error the caller drops the overlay, so a transaction has all its effects or
//! none. The sequencer evaluates one transaction at a time, so each one counts what it reads and returns, and is refused as soon as
//! it passes a limit.
//!
//! Evaluation uses no clock and no IO but the reads of the overlay. The sequencer runs it on the latest state. A reader runs
//! it on the store at one position; just before a commit, that gives the results of the commit again, so a retry needs
//! no stored results.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use understudy_store::{KeyRange, Order, ScanEntry, Space, Values, VersionedValue};
use understudy_types::limits::{
    COMMIT_OPERATIONS_MAX, TXN_KEYS_MAX, TXN_PAGES_MAX, TXN_READ_BYTES_MAX, TXN_RESULT_BYTES_MAX, at_most,
};
use understudy_types::{LeaseId, Lsn, Position};
use understudy_wal::{Expiry, KeyMeta, Stamp};

use crate::expiry::leases;
use crate::tables::millis_rounded_up;
use crate::txn::{Compare, DeletedKeys, Item, Lifetime, PutMode, Step, StepResult, Target, Txn, TxnResult};
use crate::write::overlay::{OverlayError, TxnOverlay, Visit};
use crate::write::request::{Author, Refusal};

/// What each returned item costs beyond its key and value.
const ITEM_BYTES: usize = 64;
/// A range deletion with a limit ends after keys of this size, which fit into the smallest WAL segment.
const LIMITED_DELETE_BYTES_MAX: usize = 256 << 10;

/// One run of a transaction, with what it has used of its limits.
pub(crate) struct Evaluation<'a, 'd> {
    overlay: &'a mut TxnOverlay<'d>,
    /// Decides which leases a put may use.
    author: &'a Author,
    /// The cluster clock, from which TTLs count.
    now_ms: u64,
    /// The keys that compares, ranges and deletions have passed, whether they return them or not.
    keys_visited: usize,
    /// The size of the values that they have read.
    bytes_visited: usize,
    /// The size of the results so far.
    pub result_bytes: usize,
    /// Collects what the outcome depends on, if it is set.
    pub reads: Option<Vec<KeyRange>>,
}

/// The branch that a transaction takes.
struct Path {
    succeeded: bool,
    /// One for each transaction in that branch, in the order of the steps.
    nested: Vec<Path>,
}

fn branch(txn: &Txn, succeeded: bool) -> &[Step] {
    if succeeded { &txn.then } else { &txn.otherwise }
}

/// The value as a decimal integer.
fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// What a reader sees of an entry.
pub(crate) fn item(overlay: &mut TxnOverlay<'_>, entry: ScanEntry) -> Result<Item, OverlayError> {
    let ttl = ttl_of(overlay, entry.meta.expiry)?;
    Ok(Item::new(entry, ttl))
}

impl Item {
    pub(crate) fn new(ScanEntry { key, value, version, meta }: ScanEntry, ttl: Option<Duration>) -> Self {
        // Stamps are only for replication, and a transaction's own writes have none yet.
        Self { key, value, version, meta: KeyMeta { stamp: Stamp::default(), ..meta }, ttl }
    }
}

pub(crate) fn ttl_of(overlay: &mut TxnOverlay<'_>, expiry: Expiry) -> Result<Option<Duration>, OverlayError> {
    let left_ms = match expiry {
        Expiry::Never => None,
        Expiry::At(deadline_ms) => Some(deadline_ms.saturating_sub(overlay.clock_ms()?)),
        Expiry::Lease(id) => match leases::read(overlay, id)? {
            Some(lease) => Some(leases::left_at_most_ms(overlay, &lease)?),
            None => Some(0),
        },
    };
    Ok(left_ms.map(|ms| Duration::from_millis(ms.max(1))))
}

impl<'a, 'd> Evaluation<'a, 'd> {
    pub(crate) fn new(overlay: &'a mut TxnOverlay<'d>, author: &'a Author, now_ms: u64) -> Self {
        Self { overlay, author, now_ms, keys_visited: 0, bytes_visited: 0, result_bytes: 0, reads: None }
    }

    /// Leaves the writes in the overlay.
    pub(crate) fn run(&mut self, txn: &Txn) -> Result<TxnResult, OverlayError> {
        let path = self.path(txn)?;
        self.follow(txn, &path)
    }

    /// The first pass: chooses the branches of `txn` and of the transactions in it. It writes nothing.
    fn path(&mut self, txn: &Txn) -> Result<Path, OverlayError> {
        // The outcome does not depend on the compares after one that fails, so they are not read.
        let mut succeeded = true;
        for compare in &txn.compares {
            succeeded = succeeded && self.holds(compare)?;
        }

        let mut nested = Vec::new();
        for step in branch(txn, succeeded) {
            if let Step::Txn(inner) = step {
                nested.push(self.path(inner)?);
            }
        }
        Ok(Path { succeeded, nested })
    }

    /// The second pass: runs the steps of the branches that `path` has chosen.
    fn follow(&mut self, txn: &Txn, path: &Path) -> Result<TxnResult, OverlayError> {
        let mut nested = path.nested.iter();
        let results = branch(txn, path.succeeded).iter().map(|step| self.step(step, &mut nested));
        Ok(TxnResult { succeeded: path.succeeded, results: results.collect::<Result<_, _>>()? })
    }

    /// Whether `compare` holds. `Exists` and `KeyCount` are about the range as a whole. Every other target must hold for each key
    /// in the range, or for a missing key if the range is empty.
    fn holds(&mut self, compare: &Compare) -> Result<bool, OverlayError> {
        let Compare { keys, relation, target } = compare;

        // Read no more than the answer needs: a count is decided by one key more than it is compared with.
        let (values, count_max) = match *target {
            Target::Value(_) | Target::Number(_) => (Values::Read, u64::MAX),
            Target::Version(_) | Target::Modified(_) | Target::Created(_) | Target::Writes(_) | Target::Lease(_) => {
                (Values::Omit, u64::MAX)
            }
            Target::Exists(_) => (Values::Omit, 1),
            Target::KeyCount(count) => (Values::Omit, count.saturating_add(1)),
        };

        let mut count = 0;
        let mut all_hold = true;
        self.visit(keys, Order::Ascending, values, count_max, |entry| {
            count += 1;
            all_hold = holds_for(compare, Some(&entry));
            if all_hold && count < count_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        Ok(match target {
            Target::Exists(exists) => relation.holds(&(count > 0), exists),
            Target::KeyCount(expected) => relation.holds(&count, expected),
            Target::Value(_)
            | Target::Number(_)
            | Target::Version(_)
            | Target::Modified(_)
            | Target::Created(_)
            | Target::Writes(_)
            | Target::Lease(_) => all_hold && (count > 0 || holds_for(compare, None)),
        })
    }

    /// Runs one step. A nested transaction takes the next of the `nested` paths.
    fn step<'p>(
        &mut self,
        step: &Step,
        nested: &mut impl Iterator<Item = &'p Path>,
    ) -> Result<StepResult, OverlayError> {
        Ok(match step {
            Step::Get { key } => {
                let found = self.get(key, Values::Read)?;
                StepResult::Get(self.returned(key, found)?)
            }
            Step::Range { keys, limit, order, values, count_only } => {
                self.range(keys, limit.unwrap_or(u64::MAX), *order, (!count_only).then_some(*values))?
            }
            Step::Put { key, value, lifetime, previous, mode } => {
                // Every put continues the metadata of the key. Only one whose outcome depends on the key counts as a read of it.
                let found = match (previous, mode) {
                    (true, _) | (false, PutMode::KeepValue) => self.get(key, Values::Read)?,
                    (false, PutMode::Existing) => self.get(key, Values::Omit)?,
                    (false, PutMode::Any) => self.overlay.get(Space::User, key, Values::Omit)?,
                };

                let value = match (mode, &found) {
                    (PutMode::Any, _) | (PutMode::Existing, Some(_)) => value.clone(),
                    (PutMode::KeepValue, Some(found)) => {
                        self.count_read(found.value.len())?;
                        found.value.clone()
                    }
                    (_, None) => return Err(Refusal::MissingKey { key: key.clone() }.into()),
                };

                let previous = self.returned(key, found.clone().filter(|_| *previous))?;
                self.put(key, found.as_ref(), value, *lifetime)?;
                StepResult::Put { previous }
            }
            Step::Delete { key, previous } => {
                StepResult::Delete(self.delete(&KeyRange::single(key.clone()), None, *previous)?)
            }
            Step::DeleteRange { keys, limit, previous } => {
                StepResult::DeleteRange(self.delete(keys, *limit, *previous)?)
            }
            Step::Increment { key, by, ttl } => StepResult::Increment(self.increment(key, *by, *ttl)?),
            Step::Txn(inner) => {
                StepResult::Txn(self.follow(inner, nested.next().expect("a path for each transaction"))?)
            }
        })
    }

    /// Reads a key on which the outcome depends.
    fn get(&mut self, key: &Bytes, values: Values) -> Result<Option<VersionedValue>, OverlayError> {
        if let Some(reads) = &mut self.reads {
            reads.push(KeyRange::single(key.clone()));
        }
        self.overlay.get(Space::User, key, values)
    }

    /// Passes the entries of `range` to `visitor`, until that breaks. Every read of a range comes here, so this counts it against the
    /// limits of the whole transaction. `expected` is how many entries the visitor takes at most, and only sizes the reads.
    fn visit(
        &mut self,
        range: &KeyRange,
        order: Order,
        values: Values,
        expected: u64,
        mut visitor: impl FnMut(ScanEntry) -> ControlFlow<()>,
    ) -> Result<(), OverlayError> {
        // The outcome depends on the whole range, because a key could appear anywhere in it.
        if let Some(reads) = &mut self.reads {
            reads.push(range.clone());
        }

        let expected = usize::try_from(expected).unwrap_or(usize::MAX);
        let unread = self.overlay.visit(&Visit { space: Space::User, range, order, values, expected }, |entry| {
            self.keys_visited += 1;
            self.bytes_visited += entry.value.len();
            let is_over = self.keys_visited > TXN_KEYS_MAX || self.bytes_visited > TXN_READ_BYTES_MAX;
            if is_over { ControlFlow::Break(()) } else { visitor(entry) }
        })?;

        // A visit that a limit has cut short must not pass for a complete one.
        if self.keys_visited > TXN_KEYS_MAX {
            return Err(too_much(TXN_KEYS_MAX, "keys in its ranges"));
        }
        self.count_read(0)?;
        if unread.is_some() {
            return Err(too_much(TXN_PAGES_MAX, "pages of ranges and of recently deleted keys to read"));
        }
        Ok(())
    }

    /// Returns up to `limit` entries, and whether there are more. `values` is `None` if only the count is wanted.
    fn range(
        &mut self,
        keys: &KeyRange,
        limit: u64,
        order: Order,
        values: Option<Values>,
    ) -> Result<StepResult, OverlayError> {
        let mut entries = Vec::new();
        let mut count = 0;
        let mut more = false;
        // This ends the visit early. The refusal comes when the entries are returned.
        let mut bytes = self.result_bytes;
        self.visit(keys, order, values.unwrap_or(Values::Omit), limit.saturating_add(1), |entry| {
            more = count == limit;
            if !more {
                count += 1;
                if values.is_some() {
                    bytes += returned_bytes(&entry);
                    entries.push(entry);
                }
            }
            if more || bytes > TXN_RESULT_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;
        Ok(StepResult::Range { items: self.returned_all(entries)?, count, more })
    }

    /// Writes a key, which `found` describes if it exists.
    fn put(
        &mut self,
        key: &Bytes,
        found: Option<&VersionedValue>,
        value: Bytes,
        lifetime: Lifetime,
    ) -> Result<(), OverlayError> {
        let expiry = match lifetime {
            Lifetime::Unlimited => Expiry::Never,
            Lifetime::Unchanged => found.map_or(Expiry::Never, |found| found.meta.expiry),
            Lifetime::Ttl(ttl) => {
                self.overlay.store_clock(self.now_ms)?;
                Expiry::At(self.now_ms.saturating_add(millis_rounded_up(ttl)))
            }
            Lifetime::Lease(id) => leases::usable(self.overlay, id, self.author).map(|_| Expiry::Lease(id))?,
        };
        self.overlay.put(key, found, value, expiry);
        Ok(())
    }

    /// Deletes the keys of a range. With a `limit`, it may stop early, and then names the next key.
    fn delete(&mut self, keys: &KeyRange, limit: Option<u64>, previous: bool) -> Result<DeletedKeys, OverlayError> {
        let mut entries = Vec::new();
        let mut next = None;
        let mut key_bytes = 0;
        let values = if previous { Values::Read } else { Values::Omit };
        // Without results, this bounds the memory of keys that no commit could hold.
        let mut bytes = if previous { self.result_bytes } else { 0 };
        self.visit(keys, Order::Ascending, values, limit.map_or(u64::MAX, |limit| limit.saturating_add(1)), |entry| {
            if limit.is_some_and(|limit| entries.len() as u64 >= limit || key_bytes >= LIMITED_DELETE_BYTES_MAX) {
                next = Some(entry.key);
                return ControlFlow::Break(());
            }
            key_bytes += entry.key.len();
            bytes += returned_bytes(&entry);
            entries.push(entry);
            if bytes > TXN_RESULT_BYTES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        })?;

        for entry in &entries {
            self.overlay.set(&entry.key, Some(entry.meta), None);
        }

        // Check after each deletion, because one step can write any number of keys.
        let (keys_written, bytes_written) = self.overlay.written();
        if bytes.max(bytes_written) > TXN_RESULT_BYTES_MAX {
            return Err(too_much(TXN_RESULT_BYTES_MAX, "bytes of entries to delete"));
        }
        at_most("the transaction", keys_written, COMMIT_OPERATIONS_MAX, "keys to write")?;

        self.count_result(next.as_ref().map_or(0, Bytes::len))?;
        let count = entries.len() as u64;
        Ok(DeletedKeys { count, previous: if previous { self.returned_all(entries)? } else { Vec::new() }, next })
    }

    /// Adds to a decimal number, and returns the sum. A missing key counts as zero, and only such a key gets the `ttl`.
    fn increment(&mut self, key: &Bytes, by: i64, ttl: Option<Duration>) -> Result<i64, OverlayError> {
        let found = self.get(key, Values::Read)?;
        let (value, lifetime) = match &found {
            Some(found) => {
                (number(&found.value).ok_or_else(|| Refusal::NotANumber { key: key.clone() })?, Lifetime::Unchanged)
            }
            None => (0, ttl.map_or(Lifetime::Unlimited, Lifetime::Ttl)),
        };

        let sum = value.checked_add(by).ok_or_else(|| Refusal::Overflow { key: key.clone(), value, by })?;
        self.put(key, found.as_ref(), sum.to_string().into(), lifetime)?;
        Ok(sum)
    }

    fn returned(&mut self, key: &Bytes, found: Option<VersionedValue>) -> Result<Option<Item>, OverlayError> {
        Ok(self.returned_all(found.map(|found| ScanEntry::new(key.clone(), found)))?.pop())
    }

    /// Makes results of `entries`, and counts their size.
    fn returned_all(&mut self, entries: impl IntoIterator<Item = ScanEntry>) -> Result<Vec<Item>, OverlayError> {
        let items = entries.into_iter().map(|entry| {
            self.count_result(returned_bytes(&entry))?;
            item(self.overlay, entry)
        });
        items.collect()
    }

    fn count_read(&mut self, bytes: usize) -> Result<(), OverlayError> {
        self.bytes_visited += bytes;
        if self.bytes_visited > TXN_READ_BYTES_MAX {
            return Err(too_much(TXN_READ_BYTES_MAX, "bytes of values to read"));
        }
        Ok(())
    }

    fn count_result(&mut self, bytes: usize) -> Result<(), OverlayError> {
        self.result_bytes += bytes;
        if self.result_bytes > TXN_RESULT_BYTES_MAX {
            return Err(too_much(TXN_RESULT_BYTES_MAX, "bytes of results"));
        }
        Ok(())
    }
}

fn returned_bytes(entry: &ScanEntry) -> usize {
    ITEM_BYTES + entry.key.len() + entry.value.len()
}

fn too_much(max: usize, unit: &'static str) -> OverlayError {
    Refusal::TooMuch { max, unit }.into()
}

/// Whether a compare holds for one key, which is missing if `entry` is `None`.
fn holds_for(Compare { relation, target, .. }: &Compare, entry: Option<&ScanEntry>) -> bool {
    match target {
        Target::Value(value) => entry.is_some_and(|entry| relation.holds(&entry.value, value)),
        Target::Number(target) => {
            entry.map_or(Some(0), |entry| number(&entry.value)).is_some_and(|found| relation.holds(&found, target))
        }
        Target::Version(target) => {
            let ordered = |version: Position| (version.timeline, version.lsn);
            relation.holds(&ordered(entry.map(|entry| entry.version).unwrap_or_default()), &ordered(*target))
        }
        Target::Modified(lsn) => relation.holds(&entry.map_or(Lsn::INVALID, |entry| entry.version.lsn), lsn),
        Target::Created(lsn) => relation.holds(&entry.map_or(Lsn::INVALID, |entry| entry.meta.created), lsn),
        Target::Writes(writes) => relation.holds(&entry.map_or(0, |entry| entry.meta.writes), writes),
        Target::Lease(lease) => {
            let found = entry.and_then(|entry| entry.meta.lease()).unwrap_or(LeaseId::new(0));
            relation.holds(&found, lease)
        }
        Target::Exists(_) | Target::KeyCount(_) => true,
    }
}
