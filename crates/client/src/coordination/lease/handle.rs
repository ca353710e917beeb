//! Keeps a lease alive in the background, and tells when it may have ended.
//!
//! The cluster lets a lease last for its ttl from the arrival of a keep-alive. The handle counts from the moment at which
//! that keep-alive was sent, so it gives the lease up before the cluster does.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{RwLock, watch};
use tokio::time::sleep;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_types::{LeaseId, WatchExt};

use crate::client::Client;
use crate::client::background::Ticket;
use crate::error::{ClientError, Error};
use crate::kv::session::Session;
use crate::kv::write::{Request, Write};
use crate::moment::Moment;
use crate::transport::call::Delivery;

/// Keep-alives in one ttl. A failover may therefore take two thirds of the ttl.
const RENEWALS: u32 = 3;
/// The handle gives up this fraction of the ttl early, because clocks run at slightly different rates.
const DRIFT_DIVISOR: u32 = 100;
/// The pause after a keep-alive that has failed.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A lease that is kept alive until the handle is dropped, or until the lease may have ended. In both cases the lease is
/// then revoked in the background, or else it expires. [`Client::flush`] waits for that.
#[must_use = "dropping the handle revokes the lease"]
pub struct LeaseHandle {
    lease: Arc<Lease>,
}

/// What the handle and its task share.
struct Lease {
    session: Session,
    id: LeaseId,
    ttl: Duration,
    /// When the last successful keep-alive was sent; `None` once the lease is given up.
    renewed: watch::Sender<Option<Moment>>,
    revocation: Mutex<Revocation>,
    /// Callers hold it while they revoke the lease. The task waits for them, and takes over unless one has succeeded.
    revoking: RwLock<()>,
}

enum Revocation {
    NotRequested,
    Requested {
        _ticket: Ticket,
    },
    /// The lease is revoked, or left to expire.
    Over,
}

impl Client {
    /// Grants a lease, and keeps it alive in the background. Choose a `ttl` that is well above the time of a failover.
    ///
    /// # Errors
    /// As [`Client::grant_lease`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<LeaseHandle, ClientError> {
        Ok(self.session().hold_lease(ttl).await?)
    }
}

impl Session {
    /// As [`Client::hold_lease`]. Later reads of the session see the revocation.
    pub async fn hold_lease(&self, ttl: Duration) -> Result<LeaseHandle, Error> {
        let client = self.client();
        let mut sent = Moment::now();
        let id = client.grant(LeaseId::default(), ttl).await?;
        if sent.elapsed() > ttl / RENEWALS {
            // The grant was slow, and it is not known which of its attempts started the lease.
            let left = client.options().deadline.saturating_sub(sent.elapsed());
            (sent, _) = client.with_deadline(left).renew(id).await?;
        }

        let lease = Arc::new(Lease {
            session: self.clone(),
            id,
            ttl,
            renewed: watch::Sender::new(Some(sent)),
            revocation: Mutex::new(Revocation::NotRequested),
            revoking: RwLock::default(),
        });
        tokio::spawn(Arc::clone(&lease).run());
        Ok(LeaseHandle { lease })
    }
}

impl LeaseHandle {
    pub fn id(&self) -> LeaseId {
        self.lease.id
    }

    /// As it was granted.
    pub fn ttl(&self) -> Duration {
        self.lease.ttl
    }

    /// The time for which the lease certainly does not expire. Once it is zero, it stays zero. If someone else revokes
    /// the lease, that shows only with the next keep-alive.
    pub fn remaining(&self) -> Duration {
        self.lease.renewed.with(|renewed| self.lease.remaining(*renewed))
    }

    /// Whether [`LeaseHandle::remaining`] is above zero.
    pub fn is_alive(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns when the lease has ended, or may have.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Ends the lease, and returns when its keys are deleted. A lease that has ended already is no error.
    ///
    /// # Errors
    /// As [`Client::revoke_lease`]. After an error or a cancelled call, the lease is no longer kept alive: it is revoked
    /// in the background, or else it expires.
    pub async fn revoke(self) -> Result<(), ClientError> {
        Ok(self.end().await?)
    }

    /// Like [`LeaseHandle::revoke`], for a handle that is shared. It can be called again after an error.
    pub async fn end(&self) -> Result<(), Error> {
        let _revoking = self.lease.revoking.read().await;
        self.abandon();
        self.lease.revoke().await?;
        *self.lease.revocation.lock() = Revocation::Over;
        Ok(())
    }

    /// Treats the lease as lost from now on, and revokes it in the background.
    pub fn abandon(&self) {
        let mut revocation = self.lease.revocation.lock();
        if matches!(*revocation, Revocation::NotRequested) {
            *revocation = Revocation::Requested { _ticket: self.lease.session.client().background().begin() };
        }
        self.lease.renewed.send_replace(None);
    }
}

impl Drop for LeaseHandle {
    fn drop(&mut self) {
        self.abandon();
    }
}

impl std::fmt::Debug for LeaseHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaseHandle").field("id", &self.id()).field("remaining", &self.remaining()).finish()
    }
}

impl Lease {
    fn lifetime(&self) -> Duration {
        self.ttl - self.ttl / DRIFT_DIVISOR
    }

    fn remaining(&self, renewed: Option<Moment>) -> Duration {
        renewed.map_or(Duration::ZERO, |sent| self.lifetime().saturating_sub(sent.elapsed()))
    }

    async fn lost(&self) {
        let mut renewed = self.renewed.subscribe();
        while let Some(sent) = renewed.with(|sent| sent.filter(|_| !self.remaining(*sent).is_zero())) {
            tokio::select! {
                () = sent.wait(self.lifetime()) => {}
                _ = renewed.changed() => {}
            }
        }
    }

    async fn run(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.lost() => {}
            never = self.keep_alive() => match never {},
        }

        drop(self.revoking.write().await);
        let is_over = matches!(*self.revocation.lock(), Revocation::Over);
        if !is_over && let Err(error) = self.revoke().await {
            tracing::debug!(lease = %self.id, %error, "could not revoke a lease, which will expire");
        }
        *self.revocation.lock() = Revocation::Over;
    }

    async fn keep_alive(&self) -> Infallible {
        let client = self.session.client();
        let interval = self.ttl / RENEWALS;
        while let Some(sent) = self.renewed.get() {
            sent.wait(interval / 2).await;
            tokio::select! {
                () = sent.wait(interval) => {}
                () = client.renewals().next_gathering() => {}
            }

            match client.renew_with_others(self.id).await {
                // A late answer must not revive a lease that the application may have seen as lost.
                Ok(sent) => self.renewed.send_modify(|renewed| {
                    *renewed = (!self.remaining(*renewed).is_zero()).then_some(sent);
                }),
                Err(error) if error.reason() == Some(Reason::UnknownLease) => self.renewed.send_modify(|renewed| {
                    *renewed = None;
                }),
                Err(error) => {
                    tracing::debug!(lease = %self.id, %error, "a keep-alive failed");
                    sleep(RETRY_PAUSE).await;
                }
            }
        }
        std::future::pending().await
    }

    async fn revoke(&self) -> Result<(), Error> {
        let request = v1::RevokeLeaseRequest { lease: self.id.get(), ..Default::default() };
        self.session.send(Write::new(Request::RevokeLease(request.into()), Delivery::new())).await.map(drop)
    }
}
