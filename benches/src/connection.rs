//! A client's connection to one of the compared systems. All of them offer the same calls.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use tokio_postgres::binary_copy::BinaryCopyInWriter;
use tokio_postgres::types::Type;
use tokio_postgres::{NoTls, Statement};
use tonic::transport::{Channel, Endpoint};
use understudy_client::{Client, Commit, Scan};
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::request_op::Request;
use understudy_etcd_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::dataset::{self, Dataset, key};

/// The free space in each page lets PostgreSQL update a row without changing the index.
const TABLE: &str = "CREATE TABLE kv (key bytea NOT NULL, value bytea NOT NULL) WITH (fillfactor = 90)";
const PUT: &str = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET value = excluded.value";
const GET: &str = "SELECT value FROM kv WHERE key = $1";
const SCAN: &str = "SELECT key, value FROM kv WHERE key >= $1 ORDER BY key LIMIT $2";

/// The size of the commits that load a dataset. etcd refuses requests above 1.5 MiB.
const LOAD_BYTES: usize = 1_000_000;
const LOAD_KEYS_MAX: usize = 2_000;
/// etcd's default limit for the operations of a transaction.
const ETCD_LOAD_KEYS_MAX: usize = 128;

pub enum Connection {
    Understudy(Client),
    Postgres(Box<Session>),
    /// To etcd, or to Understudy's etcd port.
    Etcd(KvClient<Channel>),
}

/// A connection to PostgreSQL with its prepared statements.
pub struct Session {
    client: tokio_postgres::Client,
    put: Statement,
    get: Statement,
    scan: Statement,
}

impl Connection {
    /// The table must exist: see [`load_postgres`].
    pub async fn postgres(config: &tokio_postgres::Config) -> Result<Self> {
        let client = connect_postgres(config).await?;
        let (put, get, scan) = tokio::try_join!(client.prepare(PUT), client.prepare(GET), client.prepare(SCAN))?;
        Ok(Self::Postgres(Box::new(Session { client, put, get, scan })))
    }

    pub async fn etcd(address: &str) -> Result<Self> {
        Ok(Self::Etcd(etcd_kv(address).await?))
    }

    /// Returns when the value is on the disks of two nodes, or of the only one.
    pub async fn put(&self, key: Bytes, value: Bytes) -> Result<()> {
        match self {
            Self::Understudy(client) => client.put(key, value).await.map(drop)?,
            Self::Postgres(session) => {
                session.client.execute(&session.put, &[&&key[..], &&value[..]]).await.map(drop)?;
            }
            Self::Etcd(kv) => kv.clone().put(PutRequest { key, value, ..PutRequest::default() }).await.map(drop)?,
        }
        Ok(())
    }

    /// Returns whether the key exists. The read is linearizable, except in PostgreSQL.
    pub async fn get(&self, key: Bytes) -> Result<bool> {
        Ok(match self {
            Self::Understudy(client) => client.get(key).await?.found.is_some(),
            Self::Postgres(session) => session.client.query_opt(&session.get, &[&&key[..]]).await?.is_some(),
            Self::Etcd(kv) => {
                let range = RangeRequest { key, ..RangeRequest::default() };
                !kv.clone().range(range).await?.into_inner().kvs.is_empty()
            }
        })
    }

    pub async fn get_existing(&self, key: Bytes) -> Result<()> {
        ensure!(self.get(key).await?, "a written key is missing");
        Ok(())
    }

    /// Reads up to `limit` keys from `start` on, with their values. Returns how many it has read.
    pub async fn scan(&self, start: Bytes, limit: u16) -> Result<usize> {
        Ok(match self {
            Self::Understudy(client) => {
                let mut entries = client.scan(Scan::range(start, dataset::END).limit(limit.into())).await?;
                let mut count = 0;
                while entries.next().await.transpose()?.is_some() {
                    count += 1;
                }
                count
            }
            Self::Postgres(session) => {
                session.client.query(&session.scan, &[&&start[..], &i64::from(limit)]).await?.len()
            }
            Self::Etcd(kv) => {
                let (range_end, limit) = (dataset::END.into(), limit.into());
                let range = RangeRequest { key: start, range_end, limit, ..RangeRequest::default() };
                kv.clone().range(range).await?.into_inner().kvs.len()
            }
        })
    }

    async fn put_all(&self, entries: impl Iterator<Item = (Bytes, Bytes)>) -> Result<()> {
        match self {
            Self::Understudy(client) => {
                let commit = entries.fold(Commit::new(), |commit, (key, value)| commit.put(key, value));
                client.commit(commit).await.map(drop)?;
            }
            Self::Postgres(_) => bail!("PostgreSQL is loaded with COPY"),
            Self::Etcd(kv) => {
                let success = entries.map(|(key, value)| put_operation(key, value)).collect();
                kv.clone().txn(TxnRequest { success, ..TxnRequest::default() }).await.map(drop)?;
            }
        }
        Ok(())
    }
}

pub fn put_operation(key: Bytes, value: Bytes) -> RequestOp {
    RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })) }
}

/// Opens a new connection to `host:port`.
pub async fn channel(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true);
    endpoint.connect().await.with_context(|| format!("cannot connect to {address}"))
}

pub async fn etcd_kv(address: &str) -> Result<KvClient<Channel>> {
    Ok(KvClient::new(channel(address).await?).max_decoding_message_size(usize::MAX))
}

async fn connect_postgres(config: &tokio_postgres::Config) -> Result<tokio_postgres::Client> {
    let (client, connection) = config.connect(NoTls).await.context("cannot connect to PostgreSQL")?;
    // The task ends with the client. If the connection fails, the client's next call fails.
    tokio::spawn(connection);
    Ok(client)
}

/// Writes all keys of the dataset in large commits, on all connections at once.
pub async fn load(connections: &[Connection], dataset: Dataset) -> Result<()> {
    let next = AtomicU64::new(0);
    let loader = async |connection: &Connection| {
        let most = if matches!(connection, Connection::Etcd(_)) { ETCD_LOAD_KEYS_MAX } else { LOAD_KEYS_MAX };
        let step = (LOAD_BYTES / dataset.value_bytes).clamp(1, most) as u64;
        loop {
            let first = next.fetch_add(step, Ordering::Relaxed);
            if first >= dataset.keys {
                return anyhow::Ok(());
            }
            let numbers = first..dataset.keys.min(first + step);
            connection.put_all(numbers.map(|number| (key(number), dataset.value(number)))).await?;
        }
    };
    try_join_all(connections.iter().map(loader)).await.map(drop)
}

/// Creates the table and fills it as PostgreSQL's manual recommends: with `COPY`, and with the index last.
pub async fn load_postgres(config: &tokio_postgres::Config, dataset: Dataset) -> Result<()> {
    let client = connect_postgres(config).await?;
    client.batch_execute(&format!("BEGIN; {TABLE}")).await?;
    let sink = client.copy_in("COPY kv FROM STDIN (FORMAT binary, FREEZE)").await?;
    let mut rows = pin!(BinaryCopyInWriter::new(sink, &[Type::BYTEA, Type::BYTEA]));
    for number in 0..dataset.keys {
        rows.as_mut().write(&[&&key(number)[..], &&dataset.value(number)[..]]).await?;
    }
    rows.finish().await?;
    Ok(client.batch_execute("ALTER TABLE kv ADD PRIMARY KEY (key); ANALYZE kv; COMMIT").await?)
}
