//! The application of one site. It holds a lock, and writes through both APIs, one key after the other.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::wait::until;
use futures::future::try_join_all;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use understudy_client::{Client, Lock, Step, Txn};
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::{DeleteRangeRequest, PutRequest};
use understudy_testkit::random::Random;

use super::model::{Model, SHARED};
use super::site::Site;

/// However short an event is, an application makes so many writes.
const WRITES_MIN: usize = 25;
const PAUSE: Duration = Duration::from_millis(30);
const SHORT_TTL: Duration = Duration::from_secs(1);
const LONG_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
const LOCK_TTL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
enum Write {
    Put,
    Delete,
    ShortTtl,
    LongTtl,
    RevokedLease,
    EtcdPut,
    EtcdDelete,
}

const WRITES: [Write; 7] = [
    Write::Put,
    Write::Delete,
    Write::ShortTtl,
    Write::LongTtl,
    Write::RevokedLease,
    Write::EtcdPut,
    Write::EtcdDelete,
];

pub struct Application<'a> {
    site: &'static str,
    client: Client,
    etcd: Vec<KvClient<Channel>>,
    /// The numbers of the keys that it writes. Concurrent applications have different ones, so that the model is exact.
    numbers: Vec<u32>,
    model: &'a Model,
    random: Random,
}

/// Runs the applications from before `work` until after it.
pub async fn under_load<T>(applications: Vec<Application<'_>>, work: impl Future<Output = Result<T>>) -> Result<T> {
    let is_over = Cell::new(false);
    let locks = try_join_all(applications.iter().map(|it| it.client.lock("locks/application", LOCK_TTL))).await?;

    let run = async |(mut application, lock): (Application<'_>, Lock)| {
        application.model.must_rise(application.site, "fencing token", lock.revision().context("a revision")?)?;
        application.write_until(&is_over).await?;

        let guarded = Txn::new().when(lock.guard()).then(Step::delete("locks/unused"));
        ensure!(application.client.txn(guarded).await?.succeeded, "{} has lost its lock", application.site);
        Ok(lock.unlock().await?)
    };
    let work = async {
        let outcome = work.await;
        is_over.set(true);
        outcome
    };
    Ok(tokio::try_join!(work, try_join_all(applications.into_iter().zip(locks).map(run)))?.0)
}

impl<'a> Application<'a> {
    pub async fn new(site: &Site<'_>, numbers: Range<u32>, model: &'a Model, random: Random) -> Result<Self> {
        let client = site.client("app").await?;
        let etcd = site.etcd_channels("app")?.into_iter().map(KvClient::new).collect();
        Ok(Self { site: site.name, client, etcd, numbers: numbers.collect(), model, random })
    }

    async fn write_until(&mut self, is_over: &Cell<bool>) -> Result<()> {
        let own = format!("{}/", self.site);
        for _ in (0..).take_while(|count| *count < WRITES_MIN || !is_over.get()) {
            let prefix = self.random.pick(&[SHARED, SHARED, own.as_str()]);
            let key = format!("{prefix}{}", self.random.pick(&self.numbers));
            let write = self.random.pick(&WRITES);

            let value = self.write(write, key.clone()).await;
            let value = value.with_context(|| format!("{write:?} of {key} in {}", self.site))?;
            self.model.record(key, value);
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns the value that the key keeps. The native client must hide every event, so it gets one attempt.
    async fn write(&mut self, write: Write, key: String) -> Result<Option<String>> {
        let value = self.model.next_value();
        let kept = matches!(write, Write::Put | Write::LongTtl | Write::EtcdPut).then(|| value.clone());

        match write {
            Write::Put => self.client.put(key, value).await.map(drop)?,
            Write::Delete => self.client.delete(key).await.map(drop)?,
            Write::ShortTtl => self.client.put_with_ttl(key, value, SHORT_TTL).await.map(drop)?,
            Write::LongTtl => self.client.put_with_ttl(key, value, LONG_TTL).await.map(drop)?,
            Write::RevokedLease => {
                let lease = self.client.grant_lease(LONG_TTL).await?;
                self.client.txn(Txn::new().then(Step::put(key, value).lease(lease))).await?;
                self.client.revoke_lease(lease).await?;
            }
            Write::EtcdPut => {
                let request = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
                let answer = self.call_etcd(async |mut kv| kv.put(request.clone()).await).await?;
                let revision = answer.header.context("a header")?.revision;
                self.model.must_rise(self.site, "revision", revision.try_into()?)?;
            }
            Write::EtcdDelete => {
                let request = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
                self.call_etcd(async |mut kv| kv.delete_range(request.clone()).await).await?;
            }
        }
        Ok(kept)
    }

    /// Tries the nodes in turn while the error is a passing one.
    async fn call_etcd<T>(
        &mut self,
        call: impl AsyncFn(KvClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        until("an answer on the etcd port", async || {
            self.etcd.rotate_left(1);
            let status = match call(self.etcd[0].clone()).await {
                Ok(answer) => return Ok(Some(answer.into_inner())),
                Err(status) => status,
            };

            let is_of_connection = std::error::Error::source(&status).is_some();
            let is_full = status.message().contains("database space exceeded");
            ensure!(is_of_connection || is_full || status.code() == Code::Unavailable, "a final error: {status:?}");
            Ok(None)
        })
        .await
    }
}
