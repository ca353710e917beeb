//! A second implementation of transactions, written from `kv.proto` and as simple as possible. It knows no expiry,
//! and expects a number in every value.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use understudy_api::v1::compare::Target;
use understudy_api::v1::step::Step;
use understudy_api::v1::step_result::Result as Outcome;
use understudy_api::v1::{self, Relation};
use understudy_types::Position;

pub type State = BTreeMap<Bytes, v1::Entry>;

/// What a transaction does.
#[derive(Debug, Clone)]
pub struct Effect {
    pub result: v1::TxnResult,
    /// By key, each with the previous entry.
    pub changes: Vec<v1::Change>,
    /// The keys on which the result certainly depends.
    pub read: Vec<v1::Keys>,
}

/// Evaluates a transaction that commits at `position`.
pub fn evaluate(txn: &v1::Txn, before: &State, position: Position) -> Effect {
    let mut run = Run { before, after: before.clone(), position, read: Vec::new() };
    let result = run.txn(txn);
    let keys: BTreeSet<&Bytes> = before.keys().chain(run.after.keys()).collect();
    let change = |key: &Bytes| {
        let (previous, entry) = (before.get(key), run.after.get(key));
        (previous != entry).then(|| v1::Change {
            key: key.clone(),
            value: entry.map(|entry| entry.value.clone()),
            info: entry.and_then(|entry| entry.info),
            previous: previous.cloned(),
            previous_omitted: false,
        })
    };
    Effect { result, changes: keys.into_iter().filter_map(change).collect(), read: run.read }
}

pub fn apply(state: &mut State, changes: &[v1::Change], position: Position) {
    for v1::Change { key, value, info, .. } in changes.iter().cloned() {
        match value {
            Some(value) => state.insert(key.clone(), v1::Entry { key, value, version: Some(position.into()), info }),
            None => state.remove(&key),
        };
    }
}

pub fn contains(keys: &v1::Keys, key: &[u8]) -> bool {
    match &keys.keys {
        Some(v1::keys::Keys::Key(one)) => one == key,
        Some(v1::keys::Keys::Prefix(prefix)) => key.starts_with(prefix),
        Some(v1::keys::Keys::Range(range)) => range.start[..] <= *key && (range.end.is_empty() || *key < range.end[..]),
        None => false,
    }
}

struct Run<'a> {
    before: &'a State,
    after: State,
    position: Position,
    read: Vec<v1::Keys>,
}

impl Run<'_> {
    fn txn(&mut self, txn: &v1::Txn) -> v1::TxnResult {
        let succeeded = txn.compares.iter().all(|compare| holds(compare, self.before));
        if succeeded {
            self.read.extend(txn.compares.iter().filter_map(|compare| compare.keys.clone()));
        }
        let steps = if succeeded { &txn.then } else { &txn.otherwise };
        let result = |step: &v1::Step| v1::StepResult { result: step.step.as_ref().map(|step| self.step(step)) };
        v1::TxnResult { succeeded, results: steps.iter().map(result).collect() }
    }

    fn step(&mut self, step: &Step) -> Outcome {
        match step {
            Step::Get(get) => {
                self.read.push(super::generate::key(&get.key));
                Outcome::Get(v1::GetResult { entry: self.after.get(&get.key).cloned() })
            }
            Step::Range(range) => {
                let (mut entries, rest) = self.select(range.keys.as_ref(), range.limit, range.reverse);
                let count = entries.len() as u64;
                entries.retain(|_| !range.count_only);
                entries.iter_mut().filter(|_| range.keys_only).for_each(|entry| entry.value.clear());
                Outcome::Range(v1::RangeResult { entries, count, more: !rest.is_empty() })
            }
            Step::Put(put) => {
                let previous = self.put(&put.key, put.value.clone()).filter(|_| put.return_previous);
                Outcome::Put(v1::PutResult { previous })
            }
            Step::Delete(delete) => {
                Outcome::Delete(self.delete(Some(&super::generate::key(&delete.key)), 0, delete.return_previous))
            }
            Step::DeleteRange(range) => {
                Outcome::DeleteRange(self.delete(range.keys.as_ref(), range.limit, range.return_previous))
            }
            Step::Increment(increment) => {
                let value = self.after.get(&increment.key).and_then(number).unwrap_or(0) + increment.by;
                self.put(&increment.key, value.to_string().into());
                Outcome::Increment(v1::IncrementResult { value })
            }
            Step::Txn(txn) => Outcome::Txn(self.txn(txn)),
        }
    }

    /// Returns the entries within the limit, and those beyond it.
    fn select(&mut self, keys: Option<&v1::Keys>, limit: u64, reverse: bool) -> (Vec<v1::Entry>, Vec<v1::Entry>) {
        let mut entries = matching(keys, &self.after);
        if reverse {
            entries.reverse();
        }
        let limit = usize::try_from(limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let rest = entries.split_off(limit.min(entries.len()));
        if rest.is_empty() {
            self.read.extend(keys.cloned());
        } else {
            self.read.extend(entries.iter().map(|entry| super::generate::key(&entry.key)));
        }
        (entries, rest)
    }

    fn put(&mut self, key: &Bytes, value: Bytes) -> Option<v1::Entry> {
        let version = Some(self.position.into());
        let mut info = v1::KeyInfo { created_lsn: self.position.lsn.get(), write_count: 1, ..v1::KeyInfo::default() };
        if let Some(old) = self.after.get(key) {
            info = old.info.unwrap_or_default();
            info.write_count += u64::from(old.version != version);
        }
        self.after.insert(key.clone(), v1::Entry { key: key.clone(), value, version, info: Some(info) })
    }

    fn delete(&mut self, keys: Option<&v1::Keys>, limit: u64, return_previous: bool) -> v1::DeleteResult {
        let (mut previous, rest) = self.select(keys, limit, false);
        self.after.retain(|key, _| previous.iter().all(|entry| entry.key != key));
        let deleted = previous.len() as u64;
        previous.retain(|_| return_previous);
        v1::DeleteResult { deleted, previous, next: rest.first().map(|entry| entry.key.clone()).unwrap_or_default() }
    }
}

fn matching(keys: Option<&v1::Keys>, state: &State) -> Vec<v1::Entry> {
    state.values().filter(|entry| keys.is_some_and(|keys| contains(keys, &entry.key))).cloned().collect()
}

fn number(entry: &v1::Entry) -> Option<i64> {
    str::from_utf8(&entry.value).ok()?.parse().ok()
}

fn holds(compare: &v1::Compare, state: &State) -> bool {
    let entries = matching(compare.keys.as_ref(), state);
    // `None` stands for a missing key.
    let order = |entry: Option<&v1::Entry>| {
        let info = entry.and_then(|entry| entry.info).unwrap_or_default();
        let version = entry.and_then(|entry| entry.version).unwrap_or_default();
        Some(match compare.target.as_ref()? {
            Target::Value(value) => entry?.value.cmp(value),
            Target::Number(target) => entry.map_or(Some(0), number)?.cmp(target),
            Target::Version(target) => (version.timeline, version.lsn).cmp(&(target.timeline, target.lsn)),
            Target::ModifiedLsn(target) => version.lsn.cmp(target),
            Target::CreatedLsn(target) => info.created_lsn.cmp(target),
            Target::WriteCount(target) => info.write_count.cmp(target),
            Target::Lease(target) => info.lease.cmp(target),
            Target::Exists(target) => entry.is_some().cmp(target),
            Target::KeyCount(target) => (entries.len() as u64).cmp(target),
        })
    };
    let relation = match compare.relation() {
        Relation::Unspecified | Relation::Equal => Ordering::is_eq,
        Relation::NotEqual => Ordering::is_ne,
        Relation::Less => Ordering::is_lt,
        Relation::LessOrEqual => Ordering::is_le,
        Relation::Greater => Ordering::is_gt,
        Relation::GreaterOrEqual => Ordering::is_ge,
    };
    if entries.is_empty() {
        return order(None).is_some_and(relation);
    }
    entries.iter().all(|entry| order(Some(entry)).is_some_and(relation))
}
