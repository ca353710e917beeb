//! A client's connection, which offers the same operations on every API.
//!
//! A write returns when it is on the disks of two nodes. Reads are linearizable, except in PostgreSQL.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio_postgres::{NoTls, Statement};
use tonic::transport::Channel;
use understudy_api::v1;
use understudy_api::v1::operation::Operation;
use understudy_client::{Client, Commit, Keys, Options, ReadOptions, ReadPreference, Scan, Security};
use understudy_etcd_api::etcdserverpb as etcd;
use understudy_etcd_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use understudy_etcd_api::etcdserverpb::request_op::Request;
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_net::{Dialer, Tuning};

use crate::floor::FloorClient;
use crate::systems::Api;

const MINUTE: Duration = Duration::from_secs(60);
/// An overloaded server keeps its connections, and etcd would close one that pings often.
const TUNING: Tuning = Tuning { connect_timeout: MINUTE, ping_interval: MINUTE, ping_timeout: MINUTE, ..Tuning::PEER };
const UPSERT: &str = "ON CONFLICT (key) DO UPDATE SET value = excluded.value";

/// Where the clients of a system connect.
pub struct Target {
    pub api: Api,
    pub dialer: Dialer,
    pub security: Security,
    /// The `host:port` of each node; for PostgreSQL, the connection string.
    pub addresses: Vec<String>,
}

/// The number of changes in each message of a watch.
pub type Watch = BoxStream<'static, Result<usize>>;

#[derive(Clone)]
pub enum Connection {
    Stub(Channel),
    /// Finds the primary, retries, and sends concurrent calls through a pipeline.
    RustClient(Client),
    Etcd(Channel),
    Floor(Channel),
    Postgres(Arc<SqlSession>),
}

pub struct SqlSession {
    client: tokio_postgres::Client,
    put: Statement,
    delete: Statement,
    get: Statement,
    scan: Statement,
}

impl Target {
    pub async fn connect(&self, node: usize) -> Result<Connection> {
        let address = &self.addresses[node];
        let channel = self.dialer.connect(address, &TUNING);
        Ok(match self.api {
            Api::RustClient => Connection::RustClient(
                Client::connect_with([address.clone()], Options::default(), self.security.clone()).await?,
            ),
            Api::Stub => Connection::Stub(channel.await?),
            Api::Etcd => Connection::Etcd(channel.await?),
            Api::Floor => Connection::Floor(channel.await?),
            Api::Postgres => Connection::Postgres(Arc::new(SqlSession::connect(address).await?)),
        })
    }

    pub async fn rust_client(&self) -> Result<Client> {
        self.rust_client_with(Options::default()).await
    }

    pub async fn rust_client_with(&self, options: Options) -> Result<Client> {
        Ok(Client::connect_with(self.addresses.clone(), options, self.security.clone()).await?)
    }
}

impl SqlSession {
    async fn connect(address: &str) -> Result<Self> {
        let (client, socket) = tokio_postgres::connect(address, NoTls).await.context("cannot connect to PostgreSQL")?;
        // The task ends with the client. If the connection fails, the client's next call fails.
        tokio::spawn(socket);

        Ok(Self {
            put: client.prepare(&format!("INSERT INTO kv VALUES ($1, $2) {UPSERT}")).await?,
            delete: client.prepare("DELETE FROM kv WHERE key = $1").await?,
            get: client.prepare("SELECT value FROM kv WHERE key = $1").await?,
            scan: client
                .prepare("SELECT key, value FROM kv WHERE key >= $1 AND key < $2 ORDER BY key LIMIT $3")
                .await?,
            client,
        })
    }
}

impl Connection {
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            Self::Stub(_) | Self::RustClient(_) | Self::Floor(_) => self.put_all(vec![(key, value)]).await?,
            Self::Etcd(channel) => {
                etcd_kv(channel).put(etcd::PutRequest { key, value, ..Default::default() }).await?;
            }
            Self::Postgres(sql) => {
                sql.client.execute(&sql.put, &[&&key[..], &&value[..]]).await?;
            }
        }
        Ok(())
    }

    /// Writes the keys and values in one commit.
    pub async fn put_all(&self, entries: Vec<(Bytes, Bytes)>) -> Result<()> {
        match self {
            Self::Stub(channel) => {
                kv(channel).commit(commit_of_puts(entries)).await?;
            }
            Self::Floor(channel) => {
                FloorClient::new(channel.clone()).commit(commit_of_puts(entries)).await?;
            }
            Self::RustClient(client) => {
                let commit = entries.into_iter().fold(Commit::new(), |commit, (key, value)| commit.put(key, value));
                client.commit(commit).await?;
            }
            Self::Etcd(channel) => {
                let success = entries.into_iter().map(|(key, value)| etcd_put(key, value)).collect();
                etcd_kv(channel).txn(etcd::TxnRequest { success, ..Default::default() }).await?;
            }
            Self::Postgres(sql) => {
                let (keys, values): (Vec<_>, Vec<_>) =
                    entries.iter().map(|(key, value)| (&key[..], &value[..])).unzip();
                let insert = format!("INSERT INTO kv SELECT * FROM unnest($1::bytea[], $2::bytea[]) {UPSERT}");
                sql.client.execute(insert.as_str(), &[&keys, &values]).await?;
            }
        }
        Ok(())
    }

    pub async fn delete(&self, key: Bytes) -> Result<()> {
        match self {
            Self::Stub(channel) => {
                kv(channel).commit(commit_of([Operation::Delete(v1::Delete { key })])).await?;
            }
            Self::RustClient(client) => {
                client.delete(key).await?;
            }
            Self::Etcd(channel) => {
                etcd_kv(channel).delete_range(etcd::DeleteRangeRequest { key, ..Default::default() }).await?;
            }
            Self::Postgres(sql) => {
                sql.client.execute(&sql.delete, &[&&key[..]]).await?;
            }
            Self::Floor(_) => bail!("the floor stores no keys"),
        }
        Ok(())
    }

    /// Fails unless the key exists.
    pub async fn get(&self, key: Bytes) -> Result<()> {
        let exists = match self {
            Self::Stub(channel) => {
                kv(channel).get(v1::GetRequest { key, options: Some(linearizable()) }).await?.get_ref().value.is_some()
            }
            Self::RustClient(client) => client.get(key).await?.found.is_some(),
            Self::Etcd(channel) => {
                etcd_kv(channel).range(etcd::RangeRequest { key, ..Default::default() }).await?.get_ref().kvs.len() == 1
            }
            Self::Postgres(sql) => sql.client.query_opt(&sql.get, &[&&key[..]]).await?.is_some(),
            Self::Floor(channel) => {
                FloorClient::new(channel.clone()).get(v1::GetRequest { key, options: Some(linearizable()) }).await?;
                return Ok(());
            }
        };
        ensure!(exists, "a written key is missing");
        Ok(())
    }

    /// Reads the first `limit` keys of a range with their values. Fails unless there are that many.
    pub async fn scan(&self, keys: Range<Bytes>, limit: u64) -> Result<()> {
        let Range { start, end } = keys;
        let mut found = 0;
        match self {
            Self::Stub(channel) | Self::Floor(channel) => {
                let scan = v1::ScanRequest { start, end, limit, options: Some(linearizable()), ..Default::default() };
                let answer = if let Self::Floor(_) = self {
                    FloorClient::new(channel.clone()).scan(scan).await
                } else {
                    kv(channel).scan(scan).await
                };
                let mut pages = answer?.into_inner();
                while let Some(page) = pages.message().await? {
                    found += page.entries.decode()?.len();
                }
            }
            Self::RustClient(client) => {
                let mut entries = client.scan(Scan::range(start, end).limit(limit)).await?;
                while entries.next().await.transpose()?.is_some() {
                    found += 1;
                }
            }
            Self::Etcd(channel) => {
                let range =
                    etcd::RangeRequest { key: start, range_end: end, limit: limit as i64, ..Default::default() };
                found = etcd_kv(channel).range(range).await?.get_ref().kvs.len();
            }
            Self::Postgres(sql) => {
                found = sql.client.query(&sql.scan, &[&&start[..], &&end[..], &(limit as i64)]).await?.len();
            }
        }
        ensure!(found as u64 == limit, "a scan has returned {found} keys instead of {limit}");
        Ok(())
    }

    /// Fails unless the range has `expected` keys.
    pub async fn count(&self, keys: Range<Bytes>, expected: u64) -> Result<()> {
        let Range { start, end } = keys;
        let found = match self {
            Self::RustClient(client) => client.count(Keys::range(start, end), ReadOptions::linearizable()).await?.count,
            Self::Etcd(channel) => {
                let range = etcd::RangeRequest { key: start, range_end: end, count_only: true, ..Default::default() };
                etcd_kv(channel).range(range).await?.get_ref().count as u64
            }
            Self::Postgres(sql) => {
                let count = "SELECT count(*) FROM kv WHERE key >= $1 AND key < $2";
                sql.client.query_one(count, &[&&start[..], &&end[..]]).await?.try_get::<_, i64>(0)? as u64
            }
            Self::Stub(_) | Self::Floor(_) => bail!("this connection does not count"),
        };
        ensure!(found == expected, "a count has returned {found} instead of {expected}");
        Ok(())
    }

    /// Kubernetes' transaction: put the key if it still has `revision`, and otherwise read it. Returns the new revision.
    pub async fn update(&self, key: Bytes, value: Bytes, revision: i64) -> Result<i64> {
        let Self::Etcd(channel) = self else { bail!("Kubernetes needs etcd's API") };
        let unchanged = etcd::Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let read = Request::RequestRange(etcd::RangeRequest { key: key.clone(), ..Default::default() });
        let txn = etcd::TxnRequest {
            compare: vec![unchanged],
            success: vec![etcd_put(key, value)],
            failure: vec![etcd::RequestOp { request: Some(read) }],
        };

        let answer = etcd_kv(channel).txn(txn).await?.into_inner();
        ensure!(answer.succeeded, "a key that only one client writes has changed");
        Ok(answer.header.unwrap_or_default().revision)
    }

    /// Returns when the node has confirmed the watch.
    pub async fn watch(&self, key: Bytes) -> Result<Watch> {
        let mut watch: Watch = match self {
            Self::Stub(channel) => {
                let keys = vec![v1::Keys { keys: Some(v1::keys::Keys::Key(key)) }];
                let messages = kv(channel).watch(v1::WatchRequest { keys, ..Default::default() }).await?;
                messages.into_inner().map_ok(|message| message.changes.len()).err_into().boxed()
            }
            Self::Etcd(channel) => {
                let create = RequestUnion::CreateRequest(etcd::WatchCreateRequest { key, ..Default::default() });
                let requests =
                    stream::iter([etcd::WatchRequest { request_union: Some(create) }]).chain(stream::pending());
                let messages = etcd::watch_client::WatchClient::new(channel.clone()).watch(requests).await?;
                messages.into_inner().map_ok(|message| message.events.len()).err_into().boxed()
            }
            Self::RustClient(client) => {
                let watch = understudy_client::Watch::new(Keys::key(key)).preference(ReadPreference::Endpoints);
                let events = client.watch(watch).await?.into_stream();
                return Ok(events.map_ok(|event| event.changes.len()).err_into().boxed());
            }
            Self::Floor(_) | Self::Postgres(_) => bail!("this connection has no watches"),
        };
        watch.try_next().await?.context("a watch has ended")?;
        Ok(watch)
    }
}

fn kv(channel: &Channel) -> v1::kv_client::KvClient<Channel> {
    v1::kv_client::KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

fn etcd_kv(channel: &Channel) -> etcd::kv_client::KvClient<Channel> {
    etcd::kv_client::KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX)
}

fn linearizable() -> v1::ReadOptions {
    v1::ReadOptions { consistency: v1::Consistency::Linearizable.into(), ..Default::default() }
}

fn commit_of_puts(entries: Vec<(Bytes, Bytes)>) -> v1::CommitRequest {
    commit_of(entries.into_iter().map(|(key, value)| Operation::Put(v1::Put { key, value })))
}

/// The request id begins with the time, as the API recommends.
fn commit_of(operations: impl IntoIterator<Item = Operation>) -> v1::CommitRequest {
    let id = (UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() << 80) | fastrand::u128(..1 << 80);
    v1::CommitRequest {
        request_id: Bytes::copy_from_slice(&id.to_be_bytes()),
        operations: operations.into_iter().map(|operation| v1::Operation { operation: Some(operation) }).collect(),
        ..Default::default()
    }
}

fn etcd_put(key: Bytes, value: Bytes) -> etcd::RequestOp {
    etcd::RequestOp { request: Some(Request::RequestPut(etcd::PutRequest { key, value, ..Default::default() })) }
}
