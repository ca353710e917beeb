//! Optimistic transactions: the application's code reads at one position, and its writes are committed only if nothing
//! that it read has changed.

mod run;
mod runs;

use std::time::Duration;

use bytes::Bytes;
use understudy_types::{DurabilityLevel, LeaseId, Position, SessionToken};

pub use self::run::Run;
pub use self::runs::Runs;
use crate::client::Client;
use crate::error::ClientError;
use crate::kv::keys::{KeyInfo, Keys};
use crate::kv::scan::Scan;
use crate::kv::txn::{Compare, IncrementStep, PutStep, Step};

/// The options of [`Client::transact_with`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[must_use]
pub struct TransactOptions {
    level: Option<DurabilityLevel>,
    deadline: Option<Duration>,
    /// See [`TransactOptions::total_time`].
    is_total: bool,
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

    /// As [`crate::Txn::level`].
    pub fn level(self, level: DurabilityLevel) -> Self {
        Self { level: Some(level), ..self }
    }

    /// The time after which a conflict is no longer retried, and the deadline of each commit. The default is
    /// [`crate::Options::deadline`].
    pub fn deadline(self, deadline: Duration) -> Self {
        Self { deadline: Some(deadline), is_total: false, ..self }
    }

    /// Like [`TransactOptions::deadline`], but all reads and commits share this time. The time between them belongs to the closure,
    /// and counts only against the retries of conflicts.
    pub fn total_time(self, time: Duration) -> Self {
        Self { deadline: Some(time), is_total: true, ..self }
    }

    /// If the outcome of a commit is unknown at its deadline, goes on asking for this time, so that the result of the
    /// closure is not lost. It asks for five minutes at most, and not at all if the commit is older than that.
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
pub struct Transaction(Run);

impl Transaction {
    /// The value of `key`; `None` if it does not exist.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        Ok(self.0.get(key.into()).await?)
    }

    /// Like [`Transaction::get`] for each key, in one call.
    pub async fn get_many(
        &mut self,
        keys: impl IntoIterator<Item: Into<Bytes>>,
    ) -> Result<Vec<Option<Bytes>>, ClientError> {
        let keys = keys.into_iter().map(Into::into).collect();
        Ok(self.0.get_many(keys).await?)
    }

    /// The TTL, the lease and the counts that `key` has before the writes of this run; `None` if it does not exist then.
    pub async fn stored_info(&mut self, key: impl Into<Bytes>) -> Result<Option<KeyInfo>, ClientError> {
        Ok(self.0.stored(key.into()).await?.and_then(|item| item.info))
    }

    /// The keys and values of a range. The read options of `scan` have no effect.
    ///
    /// The primary walks the range again for the commit, while other commits wait. Keep it short, or set a limit.
    pub async fn scan(&mut self, scan: Scan) -> Result<Vec<(Bytes, Bytes)>, ClientError> {
        Ok(self.0.scan(scan).await?)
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
        self.0.put(put);
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.0.delete(key.into());
    }

    /// Deletes the keys that the range has at the commit, without reading them. This run cannot scan them afterwards.
    pub fn delete_range(&mut self, keys: impl Into<Keys>) {
        self.0.delete_range(keys.into());
    }

    /// Adds to the value that the key has at the commit, without reading it, so others that change the key cause no
    /// conflict. This run cannot read the key afterwards.
    pub fn increment(&mut self, key: impl Into<Bytes>, by: i64) {
        self.increment_step(Step::increment(key, by));
    }

    /// An increment with options, such as `Step::increment(key, 1).ttl(ttl)`.
    pub fn increment_step(&mut self, increment: IncrementStep) {
        self.0.increment(increment);
    }

    /// Commits only if `compare` holds, for example [`crate::Lock::guard`]. Otherwise the transaction ends with
    /// [`ClientError::Aborted`], and is not run again.
    pub fn require(&mut self, compare: Compare) {
        self.0.require(compare);
    }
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
    /// [`crate::Options::deadline`]: see [`ClientError::is_conflict`]. Otherwise as [`Client::txn`]; after [`ClientError::Unknown`], only a read tells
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
        self.session().runs(options).drive(body).await
    }
}
