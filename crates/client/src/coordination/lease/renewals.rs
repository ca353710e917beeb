//! Renews the leases of a client together. A keep-alive that is due takes those along that will be due soon, so thousands of
//! leases need a few calls, and keep the same rhythm from then on.

use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;
use understudy_api::v1::{self, keep_alive_result};
use understudy_types::LeaseId;

use super::service;
use crate::client::Client;
use crate::error::Error;
use crate::moment::Moment;
use crate::transport::call::attempts;

/// The limit of `KeepAliveMany`.
const LEASES_MAX: usize = 1_000;
/// The time in which other leases can join a keep-alive.
const GATHER_TIME: Duration = Duration::from_millis(2);

/// Gets the time at which the lease was renewed. It is dropped if the lease must be renewed alone, which also gives its error.
type Reply = oneshot::Sender<Moment>;

#[derive(Default)]
pub(crate) struct Renewals {
    gathered: Mutex<Vec<(LeaseId, Reply)>>,
    gathering: Notify,
}

impl Renewals {
    /// Returns when another lease is about to be renewed.
    pub(super) async fn next_gathering(&self) {
        self.gathering.notified().await;
    }
}

impl Client {
    /// Returns when the successful keep-alive was sent.
    pub(super) async fn renew_with_others(&self, lease: LeaseId) -> Result<Moment, Error> {
        let (reply, renewed) = oneshot::channel();
        let is_first = {
            let mut gathered = self.renewals().gathered.lock();
            gathered.push((lease, reply));
            gathered.len() == 1
        };
        if is_first {
            tokio::spawn(self.clone().renew_gathered());
        }

        match renewed.await {
            Ok(sent) => Ok(sent),
            Err(_) => Ok(self.renew(lease).await?.0),
        }
    }

    async fn renew_gathered(self) {
        self.renewals().gathering.notify_waiters();
        sleep(GATHER_TIME).await;

        let mut gathered = std::mem::take(&mut *self.renewals().gathered.lock());
        let mut calls = Vec::new();
        while gathered.len() > 1 {
            calls.push(self.renew_many(gathered.split_off(gathered.len().saturating_sub(LEASES_MAX))));
        }
        drop(gathered);
        join_all(calls).await;
    }

    /// Tries for as long as a lease waits for the answer. In an outage, single calls would fail, too.
    async fn renew_many(&self, leases: Vec<(LeaseId, Reply)>) {
        let request = v1::KeepAliveManyRequest { leases: leases.iter().map(|(lease, _)| lease.get()).collect() };
        let send = attempts(request, |link, request| async move { service(link).keep_alive_many(request).await });
        let timed = |link, left| {
            let sent = Moment::now();
            send(link, left).map_ok(move |answer| (sent, answer.results)).boxed()
        };

        let (sent, results) = loop {
            match self.ask_primary(&timed).await {
                Ok(answer) => break answer,
                Err(error) if error.is_transient() && leases.iter().any(|(_, reply)| !reply.is_closed()) => {
                    sleep(super::handle::RETRY_PAUSE).await;
                }
                Err(_) => return,
            }
        };
        for ((_, reply), result) in leases.into_iter().zip(results) {
            if matches!(result.result, Some(keep_alive_result::Result::Ttl(_))) {
                reply.send(sent).ok();
            }
        }
    }
}
