//! Gives Understudy the leases of etcd, with the same ids and times.
//!
//! Their owners still send keep-alives to etcd, so a task keeps the copies alive until the import ends. The keys of a lease
//! that ends in etcd are deleted by the events of the watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use understudy_client::{Client, ClientError, LeaseId, Reason};
use understudy_types::limits::TTL_MAX;

use crate::error::ImportError;
use crate::source::Source;

const CALLS_MAX: usize = 32;
const RENEWAL_POLL: Duration = Duration::from_millis(200);
/// For the lease of a key that was read just before the lease ended in etcd.
const ENDED_TTL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
struct Held {
    ttl: Duration,
    renewed: Instant,
}

pub(crate) struct Leases {
    copies: Arc<Copies>,
    source: Source,
    renewing: JoinHandle<()>,
}

struct Copies {
    client: Client,
    held: Mutex<BTreeMap<i64, Held>>,
    /// The leases that this import has created. Any other may have keys that are not part of the import.
    granted: Mutex<BTreeSet<i64>>,
    /// The copies that have expired since the comparison began.
    expired: Mutex<BTreeSet<i64>>,
}

impl Drop for Leases {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

pub(crate) fn lease_id(id: i64) -> LeaseId {
    LeaseId::new(id.cast_unsigned())
}

impl Leases {
    pub(crate) fn new(client: Client, source: Source) -> Self {
        let copies =
            Arc::new(Copies { client, held: Mutex::default(), granted: Mutex::default(), expired: Mutex::default() });
        Self { renewing: tokio::spawn(Arc::clone(&copies).keep_alive()), copies, source }
    }

    /// Grants those of the leases that the import does not hold yet. The id 0 stands for no lease.
    pub(crate) async fn grant(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), ImportError> {
        let is_new = |id: &i64| *id != 0 && !self.copies.held.lock().contains_key(id);
        let new: BTreeSet<i64> = ids.into_iter().filter(is_new).collect();
        for_each(new, |id| self.grant_one(id)).await
    }

    async fn grant_one(&self, id: i64) -> Result<(), ImportError> {
        let Copies { client, held, granted, .. } = &*self.copies;
        let wanted = self.source_ttl(id).await?.unwrap_or(ENDED_TTL);
        let renewed = Instant::now();
        let ttl = match client.grant_lease_with_id(lease_id(id), wanted).await {
            Ok(()) => {
                granted.lock().insert(id);
                wanted
            }
            // An earlier import may have granted the lease.
            Err(error @ ClientError::Invalid { .. }) => client.keep_alive(lease_id(id)).await.or(Err(error))?,
            Err(error) => return Err(error.into()),
        };
        held.lock().insert(id, Held { ttl, renewed });
        Ok(())
    }

    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, ImportError> {
        Ok(self.source.granted_ttl(id).await?.map(|ttl| ttl.min(TTL_MAX)))
    }

    pub(crate) fn forget(&self, ids: &[i64]) {
        let mut held = self.copies.held.lock();
        for id in ids {
            held.remove(id);
        }
    }

    /// Revokes the copies of the leases that have ended in etcd, or whose id now belongs to a lease with another time.
    /// A lease that the target had before is only no longer kept alive.
    pub(crate) async fn revoke_ended(&self) -> Result<(), ImportError> {
        let all = self.copies.held.lock().clone();
        for_each(all, |(id, held)| async move {
            if self.source_ttl(id).await? != Some(held.ttl) {
                self.forget(&[id]);
                let is_ours = self.copies.granted.lock().remove(&id);
                if is_ours {
                    unless_unknown(self.copies.client.revoke_lease(lease_id(id)).await)?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Forgets the copies that have expired so far, because the comparison restores them and their keys.
    pub(crate) async fn begin_comparison(&self) -> Result<(), ImportError> {
        self.copies.renew(|_| true).await?;
        self.copies.expired.lock().clear();
        Ok(())
    }

    /// Returns the number of leases. Fails if a copy has expired since the comparison began, and etcd still has its lease.
    pub(crate) async fn renew_all(&self) -> Result<u64, ImportError> {
        self.copies.renew(|_| true).await?;
        let expired = self.copies.expired.lock().clone();
        for id in expired {
            if self.source_ttl(id).await?.is_some() {
                return Err(ImportError::LeaseExpired { id });
            }
        }
        Ok(self.copies.held.lock().len() as u64)
    }
}

impl Copies {
    async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(RENEWAL_POLL).await;
            // A lease that was not renewed stays due. The next write of the import reports a lasting failure.
            self.renew(|held| held.renewed.elapsed() >= held.ttl / 3).await.ok();
        }
    }

    async fn renew(&self, is_due: impl Fn(&Held) -> bool) -> Result<(), ImportError> {
        let due: Vec<i64> = self.held.lock().iter().filter(|(_, held)| is_due(held)).map(|(id, _)| *id).collect();
        for_each(due, |id| async move {
            let renewed = Instant::now();
            let exists = unless_unknown(self.client.keep_alive(lease_id(id)).await)?.is_some();
            let mut held = self.held.lock();
            if exists {
                held.entry(id).and_modify(|held| held.renewed = renewed);
            } else if held.remove(&id).is_some() {
                self.granted.lock().remove(&id);
                self.expired.lock().insert(id);
            }
            Ok(())
        })
        .await
    }
}

async fn for_each<T, F: Future<Output = Result<(), ImportError>>>(
    items: impl IntoIterator<Item = T>,
    call: impl Fn(T) -> F,
) -> Result<(), ImportError> {
    stream::iter(items).map(call).buffer_unordered(CALLS_MAX).try_collect().await
}

/// `None` if the lease does not exist.
fn unless_unknown<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.reason() == Some(Reason::UnknownLease) => Ok(None),
        other => other.map(Some),
    }
}
