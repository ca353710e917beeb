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
use understudy_etcd_snapshot::SnapshotReader;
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

/// Where the TTLs of etcd's leases come from.
pub(crate) enum LeaseSource {
    Etcd(Source),
    Snapshot(Arc<SnapshotReader>),
}

pub(crate) struct Leases {
    copies: Arc<Copies>,
    source: LeaseSource,
    renewing: JoinHandle<()>,
}

struct Copies {
    client: Client,
    known: Mutex<Known>,
}

/// What the import knows about the leases of the target.
#[derive(Default)]
struct Known {
    held: BTreeMap<i64, Held>,
    /// The leases that this import has created. Any other may have keys that are not part of the import.
    granted: BTreeSet<i64>,
    /// The copies that have expired since the comparison began.
    expired: BTreeSet<i64>,
}

impl Known {
    fn hold(&mut self, id: i64, held: Held, is_created: bool) {
        self.held.insert(id, held);
        if is_created {
            self.granted.insert(id);
        }
    }

    /// Ends the keep-alives for a lease. Returns whether the import may revoke it.
    fn release(&mut self, id: i64) -> bool {
        self.held.remove(&id);
        self.granted.remove(&id)
    }

    /// Takes the answer to a keep-alive that was sent at `renewed`. The lease may have been released meanwhile.
    fn note_keep_alive(&mut self, id: i64, renewed: Instant, exists: bool) {
        if exists {
            self.held.entry(id).and_modify(|held| held.renewed = renewed);
        } else if self.held.remove(&id).is_some() {
            self.granted.remove(&id);
            self.expired.insert(id);
        }
    }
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
    pub(crate) fn new(client: Client, source: LeaseSource) -> Self {
        let copies = Arc::new(Copies { client, known: Mutex::default() });
        Self { renewing: tokio::spawn(Arc::clone(&copies).keep_alive()), copies, source }
    }

    /// Grants those of the leases that the import does not hold yet. The id 0 stands for no lease.
    pub(crate) async fn grant(&self, ids: impl IntoIterator<Item = i64>) -> Result<(), ImportError> {
        let is_new = |id: &i64| *id != 0 && !self.copies.known.lock().held.contains_key(id);
        let new: BTreeSet<i64> = ids.into_iter().filter(is_new).collect();
        for_each(new, |id| self.grant_one(id)).await
    }

    async fn grant_one(&self, id: i64) -> Result<(), ImportError> {
        let Copies { client, known } = &*self.copies;
        let wanted = self.source_ttl(id).await?.unwrap_or(ENDED_TTL);
        let renewed = Instant::now();
        let (ttl, is_created) = match client.grant_lease_with_id(lease_id(id), wanted).await {
            Ok(()) => (wanted, true),
            // An earlier import may have granted the lease.
            Err(error @ ClientError::Invalid { .. }) => (client.keep_alive(lease_id(id)).await.or(Err(error))?, false),
            Err(error) => return Err(error.into()),
        };
        known.lock().hold(id, Held { ttl, renewed }, is_created);
        Ok(())
    }

    async fn source_ttl(&self, id: i64) -> Result<Option<Duration>, ImportError> {
        let ttl = match &self.source {
            LeaseSource::Etcd(source) => source.granted_ttl(id).await?,
            LeaseSource::Snapshot(file) => file.leases.get(&id).map(|ttl| Duration::from_secs(ttl.unsigned_abs())),
        };
        Ok(ttl.map(|ttl| ttl.min(TTL_MAX)))
    }

    pub(crate) fn forget(&self, ids: &[i64]) {
        let mut known = self.copies.known.lock();
        for id in ids {
            known.held.remove(id);
        }
    }

    /// Revokes the copies of the leases that have ended in etcd, or whose id now belongs to a lease with another time.
    /// A lease that the target had before is only no longer kept alive.
    pub(crate) async fn revoke_ended(&self) -> Result<(), ImportError> {
        let all = self.copies.known.lock().held.clone();
        for_each(all, |(id, held)| async move {
            if self.source_ttl(id).await? != Some(held.ttl) {
                let is_ours = self.copies.known.lock().release(id);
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
        self.copies.known.lock().expired.clear();
        Ok(())
    }

    /// Returns the number of leases. Fails if a copy has expired since the comparison began, and etcd still has its lease.
    pub(crate) async fn renew_all(&self) -> Result<u64, ImportError> {
        self.copies.renew(|_| true).await?;
        let expired = self.copies.known.lock().expired.clone();
        for id in expired {
            if self.source_ttl(id).await?.is_some() {
                return Err(ImportError::LeaseExpired { id });
            }
        }
        Ok(self.copies.known.lock().held.len() as u64)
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
        let due: Vec<i64> = self.known.lock().held.iter().filter(|(_, held)| is_due(held)).map(|(id, _)| *id).collect();
        for_each(due, |id| async move {
            let renewed = Instant::now();
            let exists = unless_unknown(self.client.keep_alive(lease_id(id)).await)?.is_some();
            self.known.lock().note_keep_alive(id, renewed, exists);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> Held {
        Held { ttl: ENDED_TTL, renewed: Instant::now() }
    }

    #[test]
    fn only_a_lease_that_the_import_has_created_is_revoked() {
        let mut known = Known::default();
        known.hold(1, held(), true);
        known.hold(2, held(), false);
        // This copy expires, and somebody else grants a lease with its id.
        known.hold(3, held(), true);
        known.note_keep_alive(3, Instant::now(), false);
        known.hold(3, held(), false);
        assert_eq!([1, 2, 3].map(|id| known.release(id)), [true, false, false]);
        assert!(known.held.is_empty());
    }

    #[test]
    fn a_missing_copy_has_expired_unless_it_was_released() {
        let mut known = Known::default();
        for id in 1..=4 {
            known.hold(id, held(), true);
        }
        assert!(known.release(3) && known.release(4));
        let later = Instant::now() + ENDED_TTL;
        for (id, exists) in [(1, true), (2, false), (3, true), (4, false)] {
            known.note_keep_alive(id, later, exists);
        }
        assert_eq!(known.expired, BTreeSet::from([2]));
        assert_eq!(known.held.iter().map(|(id, held)| (*id, held.renewed)).collect::<Vec<_>>(), [(1, later)]);
    }
}
