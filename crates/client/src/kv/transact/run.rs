//! One run of a transaction: what it has read, and the writes that wait for its commit.
//!
//! A key is unchanged if it has the version that was read. A range is unchanged if none of its keys was written after the
//! position, and it has as many keys as were read. A scan with a limit depends only on the part of its range that it
//! returned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout};
use understudy_api::v1::{self, step::Step as Kind};
use understudy_types::{Position, SessionToken};

use crate::client::Client;
use crate::error::{Error, misuse};
use crate::kv::keys::{Item, Keys, after_key};
use crate::kv::read::{ReadOptions, ReadPreference};
use crate::kv::scan::Scan;
use crate::kv::txn::{Compare, IncrementStep, PutStep, Relation, Step, Txn, gets_of};

/// Like a [`crate::Transaction`], for a caller of [`crate::Runs`]. Cancelling a read has no effect on the run.
pub struct Run {
    client: Client,
    /// What remains of [`crate::TransactOptions::total_time`].
    pub(super) time_left: Option<Duration>,
    /// Set by the first read.
    pub(super) position: Option<Position>,
    pub(super) token: Option<SessionToken>,
    keys_read: BTreeMap<Bytes, Option<Item>>,
    /// Each range with the number of keys that it had.
    ranges_read: Vec<(Keys, u64)>,
    /// The new value of each key; `None` for a deleted one.
    written: BTreeMap<Bytes, Option<Bytes>>,
    /// Only the commit knows their values.
    incremented: BTreeSet<Bytes>,
    deleted_ranges: Vec<Scan>,
    /// The deletions of ranges, each after the earlier writes to its keys. They run before `steps`.
    first_steps: Vec<Step>,
    steps: BTreeMap<Bytes, Vec<Step>>,
    required: Vec<Compare>,
}

impl Run {
    pub(super) fn new(client: Client, token: Option<SessionToken>, time_left: Option<Duration>) -> Self {
        Self {
            client,
            time_left,
            position: None,
            token,
            keys_read: BTreeMap::new(),
            ranges_read: Vec::new(),
            written: BTreeMap::new(),
            incremented: BTreeSet::new(),
            deleted_ranges: Vec::new(),
            first_steps: Vec::new(),
            steps: BTreeMap::new(),
            required: Vec::new(),
        }
    }

    /// See [`crate::Transaction::get`].
    pub async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, Error> {
        if let Some(value) = self.own_value(&key)? {
            return Ok(value);
        }
        Ok(self.stored(key).await?.map(|item| item.value))
    }

    /// The item of a key that this run has not written, because only the commit gives a version.
    pub async fn get_item(&mut self, key: Bytes) -> Result<Option<Item>, Error> {
        if self.own_value(&key)?.is_some() || self.steps.contains_key(&key) {
            return Err(unknown_until_commit("the version of a key that it has written"));
        }
        self.stored(key).await
    }

    /// See [`crate::Transaction::get_many`].
    pub async fn get_many(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Error> {
        let mut unread = BTreeSet::new();
        for key in &keys {
            if self.own_value(key)?.is_none() && !self.keys_read.contains_key(key) {
                unread.insert(key.clone());
            }
        }

        if !unread.is_empty() {
            let gets = gets_of(unread.clone()).read(self.read_options());
            let outcome = self.request(|client| async move { client.run_txn(gets).await }).await?;
            self.note_read(outcome.position, outcome.token);
            for (key, result) in unread.into_iter().zip(&outcome.results) {
                self.keys_read.insert(key, result.items().first().cloned());
            }
        }

        let mut values = Vec::with_capacity(keys.len());
        for key in keys {
            values.push(self.get(key).await?);
        }
        Ok(values)
    }

    /// What this run has made of `key`; `None` if it has not written it.
    fn own_value(&self, key: &Bytes) -> Result<Option<Option<Bytes>>, Error> {
        if self.incremented.contains(key) {
            return Err(unknown_until_commit("a key that it has incremented"));
        }
        let is_deleted = || self.deleted_ranges.iter().any(|range| range.contains(key));
        Ok(self.written.get(key).cloned().or_else(|| is_deleted().then_some(None)))
    }

    /// What `key` has before the writes of this run.
    pub(super) async fn stored(&mut self, key: Bytes) -> Result<Option<Item>, Error> {
        if !self.keys_read.contains_key(&key) {
            let (wanted, options) = (key.clone(), self.read_options());
            let (read, info) = self.request(|client| async move { client.read_key(wanted, options).await }).await?;
            self.note_read(read.position, read.token);
            let item =
                read.found.map(|found| Item { key: key.clone(), value: found.value, version: found.version, info });
            self.keys_read.insert(key.clone(), item);
        }
        Ok(self.keys_read[&key].clone())
    }

    /// See [`crate::Transaction::scan`].
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, Error> {
        if self.incremented.iter().any(|key| scan.contains(key)) {
            return Err(unknown_until_commit("a range with a key that it has incremented"));
        }
        if self.deleted_ranges.iter().any(|range| range.overlaps(&scan)) {
            return Err(unknown_until_commit("a range that overlaps one that it has deleted"));
        }

        let mut request = scan.clone().read(self.read_options());
        if scan.limit > 0 {
            let deleted = self.written.iter().filter(|(key, value)| value.is_none() && scan.contains(key));
            request.limit = scan.limit.saturating_add(deleted.count() as u64);
        }
        let time_left = self.time_left;
        let (mut merged, position, token) = self.request(|client| read_range(client, request, time_left)).await?;
        self.note_read(position, token);

        let stored: Vec<Bytes> = merged.keys().cloned().collect();
        for (key, value) in self.written.iter().filter(|(key, _)| scan.contains(key)) {
            match value {
                Some(_) if scan.keys_only => merged.insert(key.clone(), Bytes::new()),
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        let (entries, seen) = cut(merged, scan);
        let count = stored.iter().filter(|key| seen.contains(key)).count() as u64;
        self.ranges_read.push((Keys::range(seen.start, seen.end), count));
        Ok(entries)
    }

    /// Makes a request with the time that remains, and subtracts the time that it takes.
    async fn request<T, F>(&mut self, request: impl FnOnce(Client) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Some(time_left) = self.time_left else { return request(self.client.clone()).await };
        if time_left.is_zero() {
            return Err(out_of_time());
        }

        let began = Instant::now();
        let answer = request(self.client.with_deadline(time_left)).await;
        self.time_left = Some(time_left.saturating_sub(began.elapsed()));
        answer
    }

    fn read_options(&self) -> ReadOptions {
        match self.position {
            // A standby may not have reached the position yet.
            Some(position) => {
                ReadOptions { is_pinned: true, ..ReadOptions::at(position).preference(ReadPreference::Primary) }
            }
            None => ReadOptions { token: self.token, ..ReadOptions::linearizable() },
        }
    }

    fn note_read(&mut self, position: Position, token: Option<SessionToken>) {
        self.position.get_or_insert(position);
        self.token = token;
    }

    /// Adds a step that puts, deletes or increments, as the methods of [`crate::Transaction`] do.
    pub fn write(&mut self, step: v1::Step) -> Result<(), Error> {
        match step.step {
            Some(Kind::Put(put)) => self.put(PutStep(put)),
            Some(Kind::Delete(delete)) => self.delete(delete.key),
            Some(Kind::DeleteRange(delete)) if delete.limit == 0 => {
                self.delete_range(delete.keys.unwrap_or_default().into())
            }
            Some(Kind::Increment(increment)) => self.increment(IncrementStep(increment)),
            Some(Kind::Get(_) | Kind::Range(_) | Kind::DeleteRange(_) | Kind::Txn(_)) | None => {
                return Err(misuse("a transaction takes only puts, increments and deletions without a limit").into());
            }
        }
        Ok(())
    }

    pub(super) fn put(&mut self, put: PutStep) {
        if !put.0.keep_value {
            self.incremented.remove(&put.0.key);
            self.written.insert(put.0.key.clone(), Some(put.0.value.clone()));
        }
        self.add_step(put.0.key.clone(), put.into());
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        self.incremented.remove(&key);
        self.written.insert(key.clone(), None);
        self.add_step(key.clone(), Step::delete(key).into());
    }

    pub(super) fn delete_range(&mut self, keys: Keys) {
        let range = keys.to_scan();
        self.incremented.retain(|key| !range.contains(key));
        self.written.retain(|key, _| !range.contains(key));

        let earlier = self.steps.iter_mut().filter(|(key, _)| range.contains(key));
        self.first_steps.extend(earlier.flat_map(|(_, steps)| std::mem::take(steps)));
        self.first_steps.push(Step::delete_range(keys).into());
        self.deleted_ranges.push(range);
    }

    pub(super) fn increment(&mut self, increment: IncrementStep) {
        self.incremented.insert(increment.0.key.clone());
        self.add_step(increment.0.key.clone(), increment.into());
    }

    /// A write replaces the one before it, unless one of the two depends on the earlier state of the key.
    fn add_step(&mut self, key: Bytes, step: Step) {
        let steps = self.steps.entry(key).or_default();
        steps.pop_if(|last| !last.is_dependent() && !step.is_dependent());
        steps.push(step);
    }

    /// See [`crate::Transaction::require`].
    pub fn require(&mut self, compare: Compare) {
        self.required.push(compare);
    }

    /// The transaction that commits this run; `None` if there is nothing to commit. If a required compare does not hold, its only
    /// result is a nested transaction that has not succeeded.
    pub(super) fn into_commit(self) -> Option<Txn> {
        if self.steps.is_empty() && self.first_steps.is_empty() && self.required.is_empty() {
            return None;
        }

        let mut txn = Txn::new();
        if !self.required.is_empty() {
            txn = txn.otherwise(self.required.iter().cloned().fold(Txn::new(), Txn::when));
            txn = self.required.into_iter().fold(txn, Txn::when);
        }
        for (key, item) in self.keys_read {
            txn = txn.when(Compare::version(key, Relation::Equal, item.map(|item| item.version).unwrap_or_default()));
        }
        for (keys, count) in self.ranges_read {
            txn = txn.when(Compare::version(keys.clone(), Relation::LessOrEqual, self.position.unwrap_or_default()));
            txn = txn.when(Compare::key_count(keys, Relation::Equal, count));
        }
        Some(self.first_steps.into_iter().chain(self.steps.into_values().flatten()).fold(txn, Txn::then))
    }
}

type Range = (BTreeMap<Bytes, Bytes>, Position, Option<SessionToken>);

async fn read_range(client: Client, scan: Scan, time_left: Option<Duration>) -> Result<Range, Error> {
    let began = Instant::now();
    let mut stream = client.open_scan(scan).await?;
    let mut values = BTreeMap::new();
    loop {
        let limit = time_left.map_or(Duration::MAX, |time| time.saturating_sub(began.elapsed()));
        let page = timeout(limit, stream.next_page()).await.map_err(|_| out_of_time())??;
        if page.is_empty() {
            return Ok((values, stream.position(), stream.token()));
        }
        values.extend(page.into_iter().map(|item| (item.key, item.value)));
    }
}

/// Puts `entries` in the order of `scan` and applies its limit. Also returns the range that the result depends on.
fn cut(entries: BTreeMap<Bytes, Bytes>, mut scan: Scan) -> (Vec<(Bytes, Bytes)>, Scan) {
    let limit = usize::try_from(scan.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let entries: Vec<_> = match scan.reverse {
        true => entries.into_iter().rev().take(limit).collect(),
        false => entries.into_iter().take(limit).collect(),
    };
    match entries.last().filter(|_| entries.len() == limit) {
        Some((last, _)) if scan.reverse => scan.start = last.clone(),
        Some((last, _)) => scan.end = after_key(last),
        None => {}
    }
    (entries, scan)
}

fn unknown_until_commit(what: &str) -> Error {
    misuse(format!("a transaction cannot read {what}; read before that write")).into()
}

pub(super) fn out_of_time() -> Error {
    Error::unavailable(
        "not written: the reads of the transaction took all of its timeout; allow more time".to_owned(),
        None,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_depends_on_its_whole_range_unless_it_reaches_its_limit() {
        let seen = |scan: Scan| {
            let (entries, seen) = cut(["b", "c", "d"].map(|key| (key.into(), Bytes::new())).into(), scan);
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            [entries.iter().map(|(key, _)| text(key)).collect(), text(&seen.start), text(&seen.end)]
        };
        let scan = || Scan::range("a", "z");
        assert_eq!(seen(scan()), ["bcd", "a", "z"]);
        assert_eq!(seen(scan().limit(4).reverse()), ["dcb", "a", "z"]);
        assert_eq!(seen(scan().limit(2)), ["bc", "a", "c\0"]);
        assert_eq!(seen(scan().limit(2).reverse()), ["dc", "c", "z"]);
    }
}
