//! Writes to Understudy. The client repeats each write over a failover, under one request id.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use understudy_client::{Client, DurabilityLevel, Item, Position, Reason, Scan, Series, Step};
use understudy_etcd_api::mvccpb::KeyValue;
use understudy_types::limits::check_commit;

use crate::Range;
use crate::error::{ImportError, shown};
use crate::leases::{LeaseSource, Leases, lease_id};
use crate::pages::Page;

/// A commit stays below both, unless it has only one change. It then fits into the smallest WAL segment.
const COMMIT_CHANGES_MAX: usize = 1_000;
const COMMIT_BYTES_MAX: usize = 512 << 10;

pub(crate) enum Change {
    Put(KeyValue),
    Delete(Bytes),
}

impl Change {
    fn key_and_value(&self) -> (&[u8], &[u8]) {
        match self {
            Self::Put(entry) => (&entry.key, &entry.value),
            Self::Delete(key) => (key, &[]),
        }
    }

    fn lease(&self) -> Option<i64> {
        match self {
            Self::Put(entry) => (entry.lease != 0).then_some(entry.lease),
            Self::Delete(_) => None,
        }
    }

    fn step(&self) -> Step {
        match self {
            Self::Put(KeyValue { key, value, lease: 0, .. }) => Step::put(key.clone(), value.clone()).into(),
            Self::Put(KeyValue { key, value, lease, .. }) => {
                Step::put(key.clone(), value.clone()).lease(lease_id(*lease)).into()
            }
            Self::Delete(key) => Step::delete(key.clone()).into(),
        }
    }
}

pub(crate) struct Target {
    pub(crate) client: Client,
    pub(crate) leases: Leases,
    pub(crate) first_commit: OnceLock<Position>,
    series: Series,
    removed: AtomicU64,
}

impl Target {
    pub(crate) fn new(client: Client, source: LeaseSource) -> Self {
        Self {
            leases: Leases::new(client.clone(), source),
            client,
            first_commit: OnceLock::new(),
            series: Series::bulk(),
            removed: AtomicU64::new(0),
        }
    }

    pub(crate) fn removed(&self) -> u64 {
        self.removed.load(Ordering::Relaxed)
    }

    pub(crate) async fn check_empty(&self, range: &Range) -> Result<(), ImportError> {
        let first = Scan::range(range.start.clone(), range.end.clone()).limit(1).keys_only();
        match self.client.scan(first).await?.next().await.transpose()? {
            Some(entry) => Err(ImportError::NotEmpty(shown(&entry.key))),
            None => Ok(()),
        }
    }

    /// Gives the page's range exactly the page's entries. Returns the number of keys that were different.
    pub(crate) async fn make_equal(&self, Page { range, entries, .. }: Page) -> Result<u64, ImportError> {
        entries.iter().try_for_each(|entry| check_size(&entry.key, &entry.value))?;
        let mut wanted = entries.into_iter().peekable();
        let mut stored = self.client.scan(Scan::range(range.start, range.end)).await?;
        let (mut changes, mut differences) = (Vec::new(), 0);
        while let Some(item) = stored.next_item().await.transpose()? {
            changes.extend(std::iter::from_fn(|| wanted.next_if(|entry| entry.key < item.key)).map(Change::Put));
            match wanted.next_if(|entry| entry.key == item.key) {
                Some(entry) if is_equal(&entry, &item) => self.leases.grant([entry.lease]).await?,
                Some(entry) => changes.push(Change::Put(entry)),
                // The copy keeps the key from holding the whole message in memory.
                None => {
                    changes.push(Change::Delete(Bytes::copy_from_slice(&item.key)));
                    self.removed.fetch_add(1, Ordering::Relaxed);
                }
            }
            if changes.len() >= COMMIT_CHANGES_MAX {
                differences += changes.len() as u64;
                self.write(std::mem::take(&mut changes)).await?;
            }
        }
        changes.extend(wanted.map(Change::Put));
        differences += changes.len() as u64;
        self.write(changes).await.map(|()| differences)
    }

    /// Makes the changes in their order, in as few commits as the limits allow.
    pub(crate) async fn write(&self, changes: Vec<Change>) -> Result<(), ImportError> {
        let (mut first, mut bytes) = (0, 0);
        for (index, change) in changes.iter().enumerate() {
            let (key, value) = change.key_and_value();
            check_size(key, value)?;
            if index - first == COMMIT_CHANGES_MAX || bytes + key.len() + value.len() > COMMIT_BYTES_MAX {
                self.commit(&changes[first..index]).await?;
                (first, bytes) = (index, 0);
            }
            bytes += key.len() + value.len();
        }
        self.commit(&changes[first..]).await
    }

    async fn commit(&self, changes: &[Change]) -> Result<(), ImportError> {
        if changes.is_empty() {
            return Ok(());
        }
        let leases: Vec<i64> = changes.iter().filter_map(Change::lease).collect();
        let send = || {
            let txn = self.series.txn().level(DurabilityLevel::On);
            self.client.bulk_txn(changes.iter().fold(txn, |txn, change| txn.then(change.step())))
        };
        self.leases.grant(leases.iter().copied()).await?;
        let outcome = match send().await {
            // A lease has expired while no keep-alive got through. The comparison restores its other keys.
            Err(error) if error.reason() == Some(Reason::UnknownLease) => {
                self.leases.forget(&leases);
                self.leases.grant(leases).await?;
                send().await?
            }
            sent => sent?,
        };
        self.first_commit.get_or_init(|| outcome.position);
        Ok(())
    }
}

pub(crate) fn check_size(key: &[u8], value: &[u8]) -> Result<(), ImportError> {
    check_commit(std::iter::once((key, value))).map_err(|limit| ImportError::TooLarge { key: shown(key), limit })
}

fn is_equal(entry: &KeyValue, item: &Item) -> bool {
    let has_same_expiry = item.info.is_some_and(|info| match entry.lease {
        0 => info.ttl.is_none() && info.lease.is_none(),
        lease => info.lease == Some(lease_id(lease)),
    });
    has_same_expiry && entry.value == item.value
}
