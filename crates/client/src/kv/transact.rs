//! Optimistic transactions: the application's code reads at one position, and its writes are committed only if nothing
//! that it read has changed.
//!
//! A key is unchanged if it has the version that was read. A range is unchanged if none of its keys was written after the
//! position, and it has as many keys as were read. A scan with a limit depends only on the part of its range that it
//! returned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};
use understudy_api::error::Reason;
use understudy_types::{DurabilityLevel, LeaseId, Position, SessionToken};

use crate::client::{Client, Versioned};
use crate::error::ClientError;
use crate::kv::keys::{KeyInfo, Keys, after_key};
use crate::kv::read::{ReadOptions, ReadPreference};
use crate::kv::scan::Scan;
use crate::kv::txn::{Compare, IncrementStep, PutStep, Relation, Step, StepResult, Txn, gets_of};

/// The options of [`Client::transact_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[must_use]
pub struct TransactOptions {
    level: Option<DurabilityLevel>,
    deadline: Option<Duration>,
    resolve_for: Option<Duration>,
    /// The first read sees at least this.
    token: Option<SessionToken>,
}

impl TransactOptions {
    pub(crate) fn seeing(token: Option<SessionToken>) -> Self {
        Self { token, ..Self::default() }
    }

    pub fn new() -> Self {
        Self::default()
    }

    /// As [`Txn::level`].
    pub fn level(self, level: DurabilityLevel) -> Self {
        Self { level: Some(level), ..self }
    }

    /// The time after which a conflict is no longer retried, and the deadline of each commit. The default is
    /// [`crate::Options::deadline`].
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// If the outcome of a commit is unknown at its deadline, goes on asking for this time, so that the result of the
    /// closure is not lost. The client repeats a commit for five minutes at most.
    pub fn resolve_for(self, time: Duration) -> Self {
        Self { resolve_for: Some(time), ..self }
    }
}

/// The result of [`Client::transact_with`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Transacted<T> {
    /// What the last run of the closure returned.
    pub value: T,
    /// The position of the commit, or of the reads if nothing was written. Zero if nothing was read either.
    pub position: Position,
    pub token: Option<SessionToken>,
    /// How often the closure ran.
    pub runs: u32,
}

/// One run of the closure of [`Client::transact`]. Reads see one position, and the writes of this run. Writes stay in
/// the client until the closure returns.
pub struct Transaction {
    client: Client,
    /// Set by the first read.
    position: Option<Position>,
    token: Option<SessionToken>,
    keys_read: BTreeMap<Bytes, (Option<Versioned>, Option<KeyInfo>)>,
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

impl Transaction {
    fn new(client: Client, token: Option<SessionToken>) -> Self {
        Self {
            client,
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

    /// The value of `key`; `None` if it does not exist.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = key.into();
        if let Some(value) = self.own_value(&key)? {
            return Ok(value);
        }
        Ok(self.read(key).await?.0.map(|found| found.value))
    }

    /// Like [`Transaction::get`] for each key, in one call.
    pub async fn get_many(
        &mut self,
        keys: impl IntoIterator<Item: Into<Bytes>>,
    ) -> Result<Vec<Option<Bytes>>, ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let mut unread = Vec::new();
        for key in &keys {
            if self.own_value(key)?.is_none() && !self.keys_read.contains_key(key) {
                unread.push(key.clone());
            }
        }

        if !unread.is_empty() {
            let outcome = self.client.txn(gets_of(unread.clone()).read(self.read_options())).await?;
            self.position = self.position.or(Some(outcome.position));
            self.token = outcome.token;
            for (key, result) in unread.into_iter().zip(&outcome.results) {
                let item = result.items().first();
                let found = item.map(|item| Versioned { value: item.value.clone(), version: item.version });
                self.keys_read.insert(key, (found, item.and_then(|item| item.info)));
            }
        }

        let mut values = Vec::with_capacity(keys.len());
        for key in keys {
            values.push(self.get(key).await?);
        }
        Ok(values)
    }

    /// What this run has made of `key`; `None` if it has not written it.
    fn own_value(&self, key: &Bytes) -> Result<Option<Option<Bytes>>, ClientError> {
        if self.incremented.contains(key) {
            return Err(unknown_until_commit("a key that it has incremented"));
        }
        let is_deleted = || self.deleted_ranges.iter().any(|range| range.contains(key));
        Ok(self.written.get(key).cloned().or_else(|| is_deleted().then_some(None)))
    }

    /// The TTL, the lease and the counts that `key` has before the writes of this run; `None` if it does not exist then.
    pub async fn stored_info(&mut self, key: impl Into<Bytes>) -> Result<Option<KeyInfo>, ClientError> {
        Ok(self.read(key.into()).await?.1)
    }

    async fn read(&mut self, key: Bytes) -> Result<(Option<Versioned>, Option<KeyInfo>), ClientError> {
        if !self.keys_read.contains_key(&key) {
            let (read, info) = self.client.read_with_info(key.clone(), self.read_options()).await?;
            (self.position, self.token) = (self.position.or(Some(read.position)), read.token);
            self.keys_read.insert(key.clone(), (read.found, info));
        }
        Ok(self.keys_read[&key].clone())
    }

    /// The keys and values of a range. The read options of `scan` have no effect.
    ///
    /// The primary walks the range again for the commit, while other commits wait. Keep it short, or set a limit.
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, ClientError> {
        if self.incremented.iter().any(|key| scan.contains(key)) {
            return Err(unknown_until_commit("a range with a key that it has incremented"));
        }
        if self.deleted_ranges.iter().any(|range| range.overlaps(&scan)) {
            return Err(unknown_until_commit("a range that overlaps one that it has deleted"));
        }

        let written = || self.written.iter().filter(|(key, _)| scan.contains(key));
        let mut request = scan.clone().read(self.read_options());
        if scan.limit > 0 {
            request.limit = scan.limit.saturating_add(written().filter(|(_, value)| value.is_none()).count() as u64);
        }
        let mut stream = self.client.scan(request).await?;
        let mut merged = BTreeMap::new();
        while let Some(entry) = stream.next().await.transpose()? {
            merged.insert(entry.key, entry.value);
        }
        let stored: Vec<Bytes> = merged.keys().cloned().collect();
        for (key, value) in written() {
            match value {
                Some(_) if scan.keys_only => merged.insert(key.clone(), Bytes::new()),
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        let (entries, seen) = cut(merged, scan);
        let count = stored.iter().filter(|key| seen.contains(key)).count() as u64;
        (self.position, self.token) = (self.position.or(Some(stream.position())), stream.token());
        self.ranges_read.push((Keys::range(seen.start, seen.end), count));
        Ok(entries)
    }

    /// The key never expires, even if its previous value did. [`Transaction::put_step`] can keep the expiry.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_step(Step::put(key, value));
    }

    /// The key is deleted `ttl` after the commit.
    pub fn put_with_ttl(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.put_step(Step::put(key, value).ttl(ttl));
    }

    /// The key is deleted when `lease` ends.
    pub fn put_with_lease(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: LeaseId) {
        self.put_step(Step::put(key, value).lease(lease));
    }

    /// A put with options, such as `Step::put(key, value).keep_expiry()`. For the previous value, use [`Transaction::get`].
    pub fn put_step(&mut self, put: PutStep) {
        if !put.0.keep_value {
            self.incremented.remove(&put.0.key);
            self.written.insert(put.0.key.clone(), Some(put.0.value.clone()));
        }
        self.add_step(put.0.key.clone(), put.into());
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        let key = key.into();
        self.incremented.remove(&key);
        self.written.insert(key.clone(), None);
        self.add_step(key.clone(), Step::delete(key).into());
    }

    /// Deletes the keys that the range has at the commit, without reading them. This run cannot scan them afterwards.
    pub fn delete_range(&mut self, keys: impl Into<Keys>) {
        let keys = keys.into();
        let range = keys.to_scan();
        self.incremented.retain(|key| !range.contains(key));
        self.written.retain(|key, _| !range.contains(key));

        let earlier = self.steps.iter_mut().filter(|(key, _)| range.contains(key));
        self.first_steps.extend(earlier.flat_map(|(_, steps)| std::mem::take(steps)));
        self.first_steps.push(Step::delete_range(keys).into());
        self.deleted_ranges.push(range);
    }

    /// Adds to the value that the key has at the commit, without reading it, so others that change the key cause no
    /// conflict. This run cannot read the key afterwards.
    pub fn increment(&mut self, key: impl Into<Bytes>, by: i64) {
        self.increment_step(Step::increment(key, by));
    }

    /// An increment with options, such as `Step::increment(key, 1).ttl(ttl)`.
    pub fn increment_step(&mut self, increment: IncrementStep) {
        self.incremented.insert(increment.0.key.clone());
        self.add_step(increment.0.key.clone(), increment.into());
    }

    /// A write replaces the one before it, unless one of the two depends on the earlier state of the key.
    fn add_step(&mut self, key: Bytes, step: Step) {
        let steps = self.steps.entry(key).or_default();
        steps.pop_if(|last| !last.is_dependent() && !step.is_dependent());
        steps.push(step);
    }

    /// Commits only if `compare` holds, for example [`crate::Lock::guard`]. Otherwise the transaction ends with
    /// [`ClientError::Aborted`], and is not run again.
    pub fn require(&mut self, compare: Compare) {
        self.required.push(compare);
    }

    fn read_options(&self) -> ReadOptions {
        match self.position {
            Some(position) => ReadOptions::at(position).preference(ReadPreference::Primary),
            None => ReadOptions { token: self.token, ..ReadOptions::linearizable() },
        }
    }

    /// Returns the position and the token of the transaction; `None` after a conflict.
    async fn commit(self, options: TransactOptions) -> Result<Option<(Position, Option<SessionToken>)>, ClientError> {
        let position = self.position.unwrap_or_default();
        if self.steps.is_empty() && self.first_steps.is_empty() && self.required.is_empty() {
            return Ok(Some((position, self.token)));
        }
        let mut txn = Txn::new();
        (txn.delivery.level, txn.delivery.deadline) = (options.level, options.deadline);
        if !self.required.is_empty() {
            // The nested transaction tells a failed requirement from a conflict.
            txn = txn.otherwise(self.required.iter().cloned().fold(Txn::new(), Txn::when));
            txn = self.required.into_iter().fold(txn, Txn::when);
        }
        for (key, (found, _)) in self.keys_read {
            txn =
                txn.when(Compare::version(key, Relation::Equal, found.map(|found| found.version).unwrap_or_default()));
        }
        for (keys, count) in self.ranges_read {
            txn = txn.when(Compare::version(keys.clone(), Relation::LessOrEqual, position));
            txn = txn.when(Compare::key_count(keys, Relation::Equal, count));
        }
        let txn = self.first_steps.into_iter().chain(self.steps.into_values().flatten()).fold(txn, Txn::then);
        let repetition = options.resolve_for.map(|time| txn.clone().request_id(txn.id()).deadline(time));
        let outcome = match (self.client.txn(txn).await, repetition) {
            (Err(ClientError::Unknown { .. }), Some(repetition)) => self.client.txn(repetition).await?,
            (outcome, _) => outcome?,
        };
        if outcome.succeeded {
            return Ok(Some((outcome.position, outcome.token)));
        }
        match outcome.results[..] {
            [StepResult::Txn { succeeded: false, .. }] => {
                Err(not_committed("a compare that the transaction requires does not hold".to_owned()))
            }
            _ => Ok(None),
        }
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

fn unknown_until_commit(what: &str) -> ClientError {
    ClientError::invalid(format!("a transaction cannot read {what}; read before that write"))
}

fn not_committed(why: String) -> ClientError {
    ClientError::aborted(Reason::PreconditionFailed, "", format!("not written: {why}"))
}

impl Client {
    /// Runs `body` as a serializable transaction, and returns its value. If a key or a range that it read has changed
    /// before the commit, nothing is written, and a clone of `body` runs after a short random pause. So `body` should
    /// have no effects outside of its [`Transaction`].
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let moved = client.transact(async |tx| {
    ///     let Some(job) = tx.get("todo/7").await? else { return Ok(false) };
    ///     tx.delete("todo/7");
    ///     tx.put("done/7", job);
    ///     Ok::<_, ClientError>(true)
    /// });
    /// println!("moved: {}", moved.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error of `body`, at once and with nothing written. [`ClientError::Aborted`] when there are conflicts until
    /// [`crate::Options::deadline`]. Otherwise as [`Client::txn`]; after [`ClientError::Unknown`], only a read tells
    /// whether the commit was made, so see [`TransactOptions::resolve_for`].
    pub async fn transact<T, E: From<ClientError>>(
        &self,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if the closure borrows.
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        Ok(self.transact_with(TransactOptions::new(), body).await?.value)
    }

    /// Like [`Client::transact`], with options, and with the position of the commit in the result.
    pub async fn transact_with<T, E: From<ClientError>>(
        &self,
        options: TransactOptions,
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<Transacted<T>, E> {
        let (began, deadline) = (Instant::now(), options.deadline.unwrap_or(self.options().deadline));
        let mut runs = 0_u32;
        let mut place = None;
        loop {
            let run_began = Instant::now();
            runs = runs.saturating_add(1);
            let mut transaction = Transaction::new(self.clone(), options.token);
            let value = body.clone()(&mut transaction).await?;
            if let Some((position, token)) = transaction.commit(options).await? {
                return Ok(Transacted { value, position, token, runs });
            }

            let pause = place.get_or_insert_with(|| self.contention().join()).pause(run_began.elapsed());
            if began.elapsed() + pause >= deadline {
                let why =
                    format!("others changed what the transaction read, in {runs} runs; read less, or allow more time");
                return Err(not_committed(why).into());
            }
            sleep(pause).await;
        }
    }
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
