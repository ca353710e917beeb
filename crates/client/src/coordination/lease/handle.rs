//! Keeps a lease alive in the background, and tells when it may have ended.
//!
//! The cluster lets a lease last for its ttl from the arrival of a keep-alive. The handle counts from the moment at which
//! that keep-alive was sent, so it gives the lease up before the cluster does.

use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::sleep;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_types::{LeaseId, WatchExt};

use super::moment::Moment;
use super::service;
use crate::client::Client;
use crate::error::ClientError;
use crate::transport::call::{Delivery, attempts};

/// Keep-alives in one ttl. A failover may therefore take two thirds of the ttl.
const RENEWALS: u32 = 3;
/// The handle gives up this fraction of the ttl early, because clocks run at slightly different rates.
const DRIFT_DIVISOR: u32 = 100;
/// The pause after a keep-alive that has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// When the last successful keep-alive was sent; `None` once the lease is known to have ended.
type Renewed = watch::Sender<Option<Moment>>;

/// A lease that is kept alive until the handle is dropped, or until the lease may have ended. In both cases the lease is
/// then revoked in the background, or else it expires.
#[must_use = "dropping the handle revokes the lease"]
pub struct LeaseHandle {
    lease: Lease,
    /// Ends the task. Sending tells it that there is nothing to revoke.
    stop: oneshot::Sender<()>,
}

/// What the handle and its task share.
#[derive(Clone)]
struct Lease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    renewed: Renewed,
}

impl Client {
    /// Grants a lease, and keeps it alive in the background. Choose a `ttl` that is well above the time of a failover.
    ///
    /// # Errors
    /// As [`Client::grant_lease`].
    pub async fn hold_lease(&self, ttl: Duration) -> Result<LeaseHandle, ClientError> {
        let mut sent = Moment::now();
        let id = self.grant_lease(ttl).await?;
        if sent.elapsed() > ttl / RENEWALS {
            // The grant was slow, and it is not known which of its attempts started the lease.
            let left = self.options().deadline.saturating_sub(sent.elapsed());
            (sent, _) = self.with_deadline(left).renew(id).await?;
        }
        let lease = Lease { client: self.clone(), id, ttl, renewed: Renewed::new(Some(sent)) };
        let (stop, stopped) = oneshot::channel();
        tokio::spawn(lease.clone().run(stopped));
        Ok(LeaseHandle { lease, stop })
    }
}

impl LeaseHandle {
    pub fn id(&self) -> LeaseId {
        self.lease.id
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
        self.lease.revoke().await?;
        // The task has ended already if the lease was lost.
        self.stop.send(()).unwrap_or_default();
        Ok(())
    }

    /// Treats the lease as lost from now on.
    pub(crate) fn give_up(&self) {
        self.lease.renewed.send_replace(None);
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

    async fn run(self, stopped: oneshot::Receiver<()>) {
        tokio::select! {
            biased;
            revoked = stopped => if revoked.is_ok() { return },
            () = self.lost() => {}
            never = self.keep_alive() => match never {},
        }
        if let Err(error) = self.revoke().await {
            tracing::debug!(lease = %self.id, %error, "could not revoke a lease, which will expire");
        }
    }

    async fn keep_alive(&self) -> Infallible {
        while let Some(sent) = self.renewed.get() {
            sent.wait(self.ttl / RENEWALS).await;
            match self.client.renew(self.id).await {
                // A late answer must not revive a lease that the application may have seen as lost.
                Ok((sent, _)) => self.renewed.send_modify(|renewed| {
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

    async fn revoke(&self) -> Result<(), ClientError> {
        let delivery = Delivery::new();
        let request = v1::RevokeLeaseRequest { request_id: delivery.id_to_wire(), lease: self.id.get() };
        // Each attempt decides, because a refusal after a lost answer would otherwise be an unknown outcome.
        let send = attempts(request, |link, request| async move {
            service(link).revoke(request).await.or_else(|status| match RpcError::from_status(&status) {
                Some(error) if error.reason == Reason::UnknownLease => Ok(v1::RevokeLeaseResponse::default().into()),
                Some(_) | None => Err(status),
            })
        });
        self.client.write(delivery, send).await.map(drop)
    }
}
