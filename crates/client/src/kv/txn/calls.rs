//! Sends transactions, and the calls that are short for one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use understudy_api::v1;
use understudy_types::{Position, SessionToken};

use super::{Step, StepResult, Txn, TxnOutcome, check_txn};
use crate::client::Client;
use crate::error::{ClientError, Error};
use crate::kv::keys::{Keys, check_keys};
use crate::kv::read::{ReadOptions, parse_token};
use crate::kv::scan::Scan;
use crate::kv::series::Series;
use crate::transport::call::{attempts, position};
use crate::transport::nodes::kv;
use crate::transport::pipeline::txn_at;

/// The keys that one commit of [`Client::delete_range`] deletes. Other commits wait while the primary collects them.
const DELETE_KEYS_MAX: u64 = 2_000;
/// If no scan begins this soon after a count has failed, the cause was an outage and not the size of the range.
const SCAN_START_MAX: Duration = Duration::from_secs(5);

/// The result of [`Client::count`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counted {
    pub count: u64,
    /// The position at which the keys were counted.
    pub position: Position,
    pub token: Option<SessionToken>,
}

/// The result of [`Client::get_many`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ManyValues {
    /// One for each key, in the same order; `None` if the key does not exist.
    pub values: Vec<Option<Bytes>>,
    pub position: Position,
    pub token: Option<SessionToken>,
}

/// The result of [`Client::delete_range`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The number of deleted keys.
    pub count: u64,
    /// The position of the last commit.
    pub position: Position,
    pub token: Option<SessionToken>,
}

impl Client {
    /// Runs a transaction. One that can write is retried like a [`Client::commit`], and takes effect once. A compare
    /// that does not hold is no error: see [`TxnOutcome::succeeded`].
    ///
    /// # Errors
    /// As [`Client::commit`], or as [`Client::read`] if no step can write. [`ClientError::Aborted`] when the data does
    /// not allow a step: see [`ClientError::reason`].
    pub async fn txn(&self, txn: Txn) -> Result<TxnOutcome, ClientError> {
        Ok(self.run_txn(txn).await?)
    }

    pub(crate) async fn run_txn(&self, txn: Txn) -> Result<TxnOutcome, Error> {
        let request_id = txn.delivery.request_id;
        Ok(TxnOutcome::from_wire(self.send_txn(txn).await?, request_id))
    }

    pub(crate) async fn send_txn(&self, txn: Txn) -> Result<v1::TxnResponse, Error> {
        if txn.can_write() {
            return self.send(txn.into_write()?).await;
        }

        let Txn { body, delivery, options } = txn;
        check_txn(&body)?;
        let request =
            Arc::new(v1::TxnRequest { txn: Some(body), options: Some(options.to_wire()), ..Default::default() });
        let send = move |link, left| txn_at(link, Arc::clone(&request), left);
        self.read_within(delivery.deadline.unwrap_or(self.options().deadline), options, send).await
    }

    /// Reads up to 10,000 keys at one position, in one call.
    ///
    /// # Errors
    /// As [`Client::read`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item: Into<Bytes>>,
        options: ReadOptions,
    ) -> Result<ManyValues, ClientError> {
        Ok(self.read_keys(keys.into_iter().map(Into::into).collect(), options).await?)
    }

    pub(crate) async fn read_keys(&self, keys: Vec<Bytes>, options: ReadOptions) -> Result<ManyValues, Error> {
        let TxnOutcome { results, position, token, .. } = self.run_txn(gets_of(keys).read(options)).await?;
        let values = results.iter().map(|result| result.items().first().map(|item| item.value.clone())).collect();
        Ok(ManyValues { values, position, token })
    }

    /// Adds `by` to the decimal integer in `key`, exactly once, and returns the new value. A missing key counts as 0.
    ///
    /// # Errors
    /// As [`Client::txn`]. After [`ClientError::Unknown`], repeat `Txn::new().then(Step::increment(key, by))` with its
    /// request id.
    pub async fn increment(&self, key: impl Into<Bytes>, by: i64) -> Result<i64, ClientError> {
        let outcome = self.txn(Txn::new().then(Step::increment(key, by))).await?;
        match outcome.results[..] {
            [StepResult::Increment(value)] => Ok(value),
            _ => Err(without_results(&outcome)),
        }
    }

    /// Sets `key` to `value`. The cluster deletes the key after `ttl`, never earlier.
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<TxnOutcome, ClientError> {
        self.txn(Txn::new().then(Step::put(key, value).ttl(ttl))).await
    }

    /// Deletes all keys that begin with `prefix`; see [`Client::delete_range`].
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<Deleted, ClientError> {
        self.delete_range(Keys::prefix(prefix)).await
    }

    /// Deletes any number of keys in byte order, in as many commits as that takes. Keys that others write meanwhile may
    /// remain. [`Step::delete_range`] is atomic, but limited.
    ///
    /// # Errors
    /// As [`Client::bulk_txn`]. The error concerns the last commit: earlier ones may have deleted keys. Calling again is safe.
    pub async fn delete_range(&self, keys: Keys) -> Result<Deleted, ClientError> {
        self.delete_range_with_progress(keys, |_| {}).await
    }

    /// Like [`Client::delete_range`], and calls `progress` with the position of each commit that is not the last one.
    /// The commits are a series, which [`Client::undo_changes`] finds from the first one.
    pub async fn delete_range_with_progress(
        &self,
        mut keys: Keys,
        mut progress: impl FnMut(Position),
    ) -> Result<Deleted, ClientError> {
        let mut count = 0;
        let series = Series::bulk();
        loop {
            let txn = series.txn().then(Step::delete_range(keys.clone()).limit(DELETE_KEYS_MAX));
            let outcome = self.bulk_txn(txn).await?;
            let [StepResult::Delete { deleted, next, .. }] = &outcome.results[..] else {
                return Err(without_results(&outcome));
            };
            count += deleted;
            match next {
                // Starting anew would make the primary step over all the keys that were just deleted.
                Some(next) => keys = keys.starting_at(next.clone()),
                None => return Ok(Deleted { count, position: outcome.position, token: outcome.token }),
            }
            progress(outcome.position);
        }
    }

    /// Counts keys at one position, without sending them.
    ///
    /// # Errors
    /// As [`Client::read`].
    pub async fn count(&self, keys: impl Into<Keys>, options: ReadOptions) -> Result<Counted, ClientError> {
        Ok(self.count_keys(keys.into(), options).await?)
    }

    pub(crate) async fn count_keys(&self, keys: Keys, options: ReadOptions) -> Result<Counted, Error> {
        let request = v1::CountRequest { keys: Some(keys.into()), options: Some(options.to_wire()) };
        check_keys(request.keys.as_ref())?;
        let send = attempts(request, |link, request| async move { kv(link).count(request).await });
        let v1::CountResponse { count, read_position, token } =
            self.read_within(self.options().deadline, options, send).await?;
        Ok(Counted { count, position: position(read_position), token: parse_token(&token) })
    }

    /// Like [`Client::count`] for all keys of `range`, but continues with a scan if the deadline passes, and so takes as long as
    /// it needs. The first count after a restart reads its whole range.
    ///
    /// # Errors
    /// As [`Client::count`] and [`crate::ScanStream::next`].
    pub async fn count_or_scan(&self, range: Scan) -> Result<Counted, ClientError> {
        let counted = self.count(Keys::range(range.start.clone(), range.end.clone()), range.options).await;
        if !matches!(counted, Err(ClientError::Unavailable { .. })) {
            return counted;
        }
        let Ok(Ok(mut keys)) = timeout(SCAN_START_MAX, self.scan(range.limit(0).keys_only())).await else {
            return counted;
        };

        let mut count = 0;
        while keys.next().await.transpose()?.is_some() {
            count += 1;
        }
        Ok(Counted { count, position: keys.position(), token: keys.token() })
    }
}

pub(crate) fn gets_of(keys: impl IntoIterator<Item: Into<Bytes>>) -> Txn {
    keys.into_iter().map(Step::get).fold(Txn::new(), Txn::then)
}

/// The error of a call that needs the results of a transaction that has taken effect. All other errors would say that
/// it has not.
fn without_results(outcome: &TxnOutcome) -> ClientError {
    let why = format!("it took effect at {}, but the results are older than history_retention", outcome.position);
    ClientError::Unknown { request_id: outcome.request_id, position: Some(outcome.position), why }
}
