//! The clients that put keys with a TTL, and that compete for a lock with leases.

use std::time::Duration;

use tokio::time::sleep;
use understudy_api::v1;
use understudy_api::v1::compare::Target;
use understudy_api::v1::put_step::Expiry;
use understudy_api::v1::step::Step;
use understudy_api::v1::step_result::Result as Outcome;
use understudy_types::Lsn;

use super::{Client, Reply, Unanswered, position, request_id};
use crate::applications::EXPIRING;
use crate::applications::generate::{always, equals, key, put, steps};
use crate::applications::lifetimes::{Lifetime, Tenure};
use crate::history::Nanos;

const LOCK: &str = "expiring/lock";
/// The holder of the lock writes this key.
const PROTECTED: &str = "protected";
/// A key gets the first TTL, and sometimes the second one afterwards.
const TTLS_MS: [[u64; 2]; 3] = [[100, 700], [800, 1_500], [1_500, 2_000]];
/// A lease of more than a minute stores its deadline. It is always revoked, because no test waits that long.
const LONG_LEASE: Duration = Duration::from_secs(90);
const LEASES: [Duration; 4] = [Duration::from_secs(1), Duration::from_secs(1), Duration::from_secs(2), LONG_LEASE];
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(700);

fn after(time: Nanos, ttl: Duration) -> Nanos {
    time + u64::try_from(ttl.as_nanos()).expect("a TTL of a test is short")
}

/// A lease, and the keys that are attached to it.
struct Lease {
    id: u64,
    own: Lifetime,
    lock: Option<Lifetime>,
}

impl Client {
    pub(super) async fn put_with_ttl_forever(mut self) {
        while self.session.should_run() {
            let (value, ttls) = (self.session.value(), self.random.pick(&TTLS_MS));
            let key = format!("{EXPIRING}{value}");
            for ttl in ttls.map(Duration::from_millis).into_iter().take(self.random.pick(&[1, 2])) {
                let Ok(reply) = self.write(always([put(&key, &value, ttl.try_into().ok().map(Expiry::Ttl))])).await
                else {
                    return;
                };
                let promised = after(if reply.response.already_done { reply.invoked } else { reply.sent }, ttl);
                let (key, value, written) = (key.clone(), value.clone(), Some(position(reply.response.position)));
                self.record(Lifetime { key, value, written, promised, ..Lifetime::default() });
                self.count("put with ttl");
                self.session.rest().await;
            }
        }
    }

    pub(super) async fn lock_forever(mut self) {
        while self.session.should_run() {
            let (value, ttl) = (self.session.value(), self.random.pick(&LEASES));
            let request = v1::GrantLeaseRequest { request_id: request_id(), ttl: ttl.try_into().ok(), lease: 0 };
            let Ok(grant) = self.insist(request, |node, request| async move { node.grant_lease(request).await }).await
            else {
                return;
            };
            self.count("lease");
            let (key, promised) = (format!("{EXPIRING}{value}"), after(grant.invoked, ttl));
            let own = Lifetime { key, value, promised, ..Lifetime::default() };
            let mut lease = Lease { id: grant.response.lease, own, lock: None };
            if self.use_lease(&mut lease, ttl).await == Err(Unanswered::UnknownLease) {
                lease.own.found_gone = Some(self.now());
            }
            let Lease { own, lock, .. } = lease;
            if let Some(lock) = lock {
                self.record(Lifetime { promised: own.promised, revoked: own.revoked, ..lock });
            }
            self.record(own);
            self.session.rest().await;
        }
    }

    /// Keeps the lease alive for a while. Then revokes it, or lets it expire.
    async fn use_lease(&mut self, lease: &mut Lease, ttl: Duration) -> Result<(), Unanswered> {
        for _ in 0..self.random.pick(&[1, 2, 4]) {
            if lease.lock.is_none() {
                self.try_lock(lease).await?;
            }
            if !self.session.should_run() {
                break;
            }
            sleep(KEEP_ALIVE_INTERVAL).await;
            let kept = self.insist(lease.id, |node, id| async move { node.keep_alive(id).await }).await?;
            lease.own.promised = after(kept.sent, ttl);
            self.count("keep-alive");
        }
        self.write_with_token(lease).await?;
        if ttl == LONG_LEASE || self.random.pick(&[true, false, false]) {
            lease.own.promised = lease.own.promised.min(self.now());
            let request = v1::RevokeLeaseRequest { request_id: request_id(), lease: lease.id };
            let reply = self.insist(request, |node, request| async move { node.revoke_lease(request).await }).await?;
            lease.own.revoked = Some(position(reply.response.position));
            self.count("revoke");
        } else if lease.lock.is_some() && self.session.should_run() {
            // The holder stalls, and then acts as if it still had the lock.
            sleep(ttl + KEEP_ALIVE_INTERVAL).await;
            self.write_with_token(lease).await?;
        }
        Ok(())
    }

    /// Attaches the client's own key to the lease in any case.
    async fn try_lock(&mut self, lease: &mut Lease) -> Result<(), Unanswered> {
        let attach = |key: &str| put(key, &lease.own.value, Some(Expiry::Lease(lease.id)));
        let txn = v1::Txn {
            compares: vec![equals(key(LOCK), Target::Exists(false))],
            then: steps([attach(&lease.own.key), attach(LOCK), Step::Get(v1::GetStep { key: LOCK.into() })]),
            otherwise: steps([attach(&lease.own.key)]),
        };
        let Reply { mut response, invoked, returned, .. } = self.write(txn).await?;
        let written = position(response.position);
        lease.own.written.get_or_insert(written);
        if response.succeeded {
            let token = match response.results.pop().and_then(|result| result.result) {
                Some(Outcome::Get(got)) => {
                    Lsn::new(got.entry.and_then(|lock| lock.info).unwrap_or_default().created_lsn)
                }
                // The results have expired.
                _ => written.lsn,
            };
            let tenure = Some(Tenure { invoked, acquired: returned, token, writes: Vec::new() });
            lease.lock = Some(Lifetime { key: LOCK.to_owned(), written: Some(written), tenure, ..lease.own.clone() });
        }
        Ok(())
    }

    async fn write_with_token(&mut self, lease: &mut Lease) -> Result<(), Unanswered> {
        let Some(Lifetime { value, found_gone, tenure: Some(tenure), .. }) = &mut lease.lock else { return Ok(()) };
        let compares = vec![equals(key(LOCK), Target::CreatedLsn(tenure.token.get()))];
        let reply = self.write(v1::Txn { compares, ..always([put(PROTECTED, value, None)]) }).await?;
        if reply.response.succeeded {
            tenure.writes.push(position(reply.response.position));
        } else {
            found_gone.get_or_insert(reply.returned);
            self.count("old token refused");
        }
        Ok(())
    }

    async fn write(&mut self, txn: v1::Txn) -> Result<Reply<v1::TxnResponse>, Unanswered> {
        let durability = v1::Durability::On.into();
        let request = v1::TxnRequest { request_id: request_id(), txn: Some(txn), durability, options: None };
        self.insist(request, |node, request| async move { node.txn(request).await }).await
    }

    fn record(&self, lifetime: Lifetime) {
        self.session.recorder.with(|history| history.applications.lifetimes.push(lifetime));
    }
}
