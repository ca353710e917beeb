//! Leases: keys that last as long as their client is alive. [`crate::PutStep::lease`] attaches a key to a lease.

mod handle;
mod renewals;

use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryFutureExt};
use understudy_api::v1::leases_client::LeasesClient;
use understudy_api::{convert, v1};
use understudy_types::limits::LEASE_TTL_MIN;
use understudy_types::{LeaseId, Position, SessionToken};

pub use self::handle::LeaseHandle;
pub(crate) use self::renewals::Renewals;
use crate::client::Client;
use crate::error::{ClientError, Error};
use crate::kv::read::parse_token;
use crate::kv::txn::check_ttl;
use crate::moment::Moment;
use crate::transport::call::{Delivery, attempts, position};
use crate::transport::link::Link;
use crate::transport::nodes::ANSWER_BYTES_MAX;

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseInfo {
    pub id: LeaseId,
    /// As it was granted.
    pub ttl: Duration,
    /// The time until the lease ends, unless it is kept alive. It is never less than the true time.
    pub remaining: Duration,
    /// Empty if access control was off.
    pub user: String,
}

impl LeaseInfo {
    fn from_wire(lease: v1::Lease) -> Self {
        Self {
            id: LeaseId::new(lease.lease),
            ttl: lease.ttl.and_then(convert::duration).unwrap_or_default(),
            remaining: lease.remaining.and_then(convert::duration).unwrap_or_default(),
            user: lease.user,
        }
    }
}

/// The result of [`Client::revoke_lease`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoked {
    /// All keys of the lease are deleted at this position.
    pub position: Position,
    pub token: Option<SessionToken>,
}

pub(crate) fn service(link: Link) -> LeasesClient<Link> {
    LeasesClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Client {
    /// Creates a lease that ends after `ttl`, from 1 second to 100 years, unless it is kept alive.
    /// [`Client::hold_lease`] also keeps it alive.
    ///
    /// # Errors
    /// Never [`ClientError::Unknown`]: a lease whose id nobody knows has no keys, and expires.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, ClientError> {
        Ok(self.grant(LeaseId::default(), ttl).await?)
    }

    /// Like [`Client::grant_lease`], with an id other than 0 that the caller has chosen.
    ///
    /// # Errors
    /// Also [`ClientError::Invalid`] if another lease has this id. After [`ClientError::Unavailable`], the lease may exist.
    pub async fn grant_lease_with_id(&self, lease: LeaseId, ttl: Duration) -> Result<(), ClientError> {
        if lease == LeaseId::default() {
            return Err(ClientError::invalid("the id of a lease is 0; choose another one"));
        }
        Ok(self.grant(lease, ttl).await.map(drop)?)
    }

    /// The server chooses the id if `lease` is 0.
    async fn grant(&self, lease: LeaseId, ttl: Duration) -> Result<LeaseId, Error> {
        check_ttl(ttl, LEASE_TTL_MIN)?;
        let delivery = Delivery::new();
        let ttl = Some(convert::duration_message(ttl));
        let request = v1::GrantLeaseRequest { request_id: delivery.id_to_wire(), ttl, lease: lease.get() };
        let send = attempts(request, |link, request| async move { service(link).grant(request).await });
        let response = self.write(delivery, send).await.map_err(Error::without_doubt)?;
        Ok(LeaseId::new(response.lease))
    }

    /// Lets the lease last for its ttl, counted from the beginning of this call at least. Returns the ttl.
    ///
    /// # Errors
    /// [`ClientError::Aborted`] with [`crate::Reason::UnknownLease`] if the lease has ended. The same holds for all
    /// calls that name a lease.
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, ClientError> {
        Ok(self.renew(lease).await?.1)
    }

    /// Returns when the successful keep-alive was sent, and the ttl.
    async fn renew(&self, lease: LeaseId) -> Result<(Moment, Duration), Error> {
        let request = v1::KeepAliveRequest { lease: lease.get() };
        let send = attempts(request, |link, request| async move { service(link).keep_alive(request).await });
        let timed = move |link, left| {
            let sent = Moment::now();
            send(link, left)
                .map_ok(move |answer| (sent, answer.ttl.and_then(convert::duration).unwrap_or_default()))
                .boxed()
        };
        self.ask_primary(timed).await
    }

    /// Ends the lease, and returns when its keys are deleted.
    ///
    /// # Errors
    /// As [`Client::commit`]. After [`ClientError::Unknown`], calling again is safe.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<Revoked, ClientError> {
        Ok(self.revoke_lease_with_start(lease).await?.1)
    }

    /// Like [`Client::revoke_lease`], and also returns the position of the first of its commits. Servers of cabef20 do
    /// not send that.
    pub async fn revoke_lease_with_start(&self, lease: LeaseId) -> Result<(Option<Position>, Revoked), ClientError> {
        let delivery = Delivery::new();
        let request = v1::RevokeLeaseRequest { request_id: delivery.id_to_wire(), lease: lease.get() };
        let send = attempts(request, |link, request| async move { service(link).revoke(request).await });
        let response = self.write(delivery, send).await?;
        let revoked = Revoked { position: position(response.position), token: parse_token(&response.token) };
        Ok((response.first_position.map(Position::from), revoked))
    }

    /// The lease and its keys. More than 1,000 keys are not read at one position.
    pub async fn show_lease(&self, lease: LeaseId) -> Result<(LeaseInfo, Vec<Bytes>), ClientError> {
        let (mut keys, mut start) = (Vec::new(), Bytes::new());
        loop {
            let request = v1::ShowLeaseRequest { lease: lease.get(), start };
            let send = attempts(request, |link, request| async move { service(link).show(request).await });
            let page = self.read_at_primary(send).await?;
            keys.extend(page.keys);
            if page.next.is_empty() {
                return Ok((LeaseInfo::from_wire(page.lease.unwrap_or_default()), keys));
            }
            start = page.next;
        }
    }

    /// The leases that this user can use, by id.
    pub async fn leases(&self) -> Result<Vec<LeaseInfo>, ClientError> {
        let (mut leases, mut start) = (Vec::new(), 0);
        loop {
            let request = v1::ListLeasesRequest { start };
            let send = attempts(request, |link, request| async move { service(link).list(request).await });
            let page = self.read_at_primary(send).await?;
            leases.extend(page.leases.into_iter().map(LeaseInfo::from_wire));
            if page.next == 0 {
                return Ok(leases);
            }
            start = page.next;
        }
    }
}
