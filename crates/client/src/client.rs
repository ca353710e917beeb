//! [`Client`] and its calls.

pub(crate) mod background;
mod builder;
pub(crate) mod status;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Request;
use understudy_api::v1;
use understudy_types::{Position, SessionToken, limits};

use self::background::Background;
pub use self::builder::Builder;
use crate::coordination::lease::Renewals;
use crate::error::{ClientError, Error};
use crate::kv::commit::{Commit, CommitOutcome};
use crate::kv::contention::Contention;
use crate::kv::keys::KeyInfo;
use crate::kv::read::{ReadOptions, ReadPreference};
use crate::kv::scan::{Part, Scan, ScanStream};
use crate::kv::session::Session;
use crate::options::{EndpointError, Options, parse_endpoint};
use crate::security::Security;
use crate::streams::watch::Watches;
use crate::transport::call::Attempt;
use crate::transport::link::Link;
use crate::transport::locate::{self, Locator};
use crate::transport::nodes::Nodes;
use crate::transport::pipeline::{commit_at, get_from};
use crate::transport::route::{CallKind, Failure, route};
use crate::transport::spread::{ReadTarget, Spread};

/// Keeps the arithmetic with times in range: ten years.
const DEADLINE_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// A handle on a cluster. Clones share the connections and the known primary.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    options: Arc<Options>,
}

struct Inner {
    locator: Arc<Locator>,
    spread: Arc<Spread>,
    contention: Arc<Contention>,
    renewals: Renewals,
    watches: Watches,
    background: Background,
    task: JoinHandle<()>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A value and the commit that wrote it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned {
    pub value: Bytes,
    /// The position of the commit that wrote the value; see [`Commit::if_version`].
    pub version: Position,
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    /// `None` when the key does not exist.
    pub found: Option<Versioned>,
    /// The read sees exactly what was written up to here.
    pub position: Position,
    /// Stands for `position`: a later read with this token sees at least as much. `None` when the node sent no token.
    pub token: Option<SessionToken>,
}

/// The answer of one node.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeAnswer<T> {
    pub address: String,
    /// The answer, or why there is none.
    pub answer: Result<T, String>,
}

impl Client {
    /// Creates a client of the cluster to which the nodes at `endpoints` (`host:port`) belong. One endpoint is enough
    /// to find the other nodes; with several, the client also starts while some nodes are down. Returns at once:
    /// connections are made when they are needed, and a cluster that is down shows with the first call.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] for a malformed endpoint, or when there is none.
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError, Options};
    /// # async fn example() -> Result<(), ClientError> {
    /// let client = Client::connect(["127.0.0.1:7400"], Options::default()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<E>(endpoints: E, options: Options) -> Result<Self, ClientError>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        // This function has always refused `https://`.
        let endpoints: Result<Vec<_>, _> = endpoints.into_iter().map(|text| parse_endpoint(&text.into())).collect();
        Self::connect_with(endpoints?, options, Security::new()).await
    }

    /// Like [`Client::connect`], with TLS and credentials. An endpoint may begin with `https://`, which means TLS for all nodes.
    ///
    /// # Errors
    /// Also [`ClientError::Invalid`] when a certificate or a key cannot be read. A wrong password shows with the first call.
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError, Options, Security};
    /// # async fn example(password: String) -> Result<(), ClientError> {
    /// let security = Security::new().ca("certs/ca.crt").password("shop", password);
    /// let client = Client::connect_with(["10.0.0.1:7400"], Options::default(), security).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect_with<E>(endpoints: E, options: Options, security: Security) -> Result<Self, ClientError>
    where
        E: IntoIterator,
        E::Item: Into<String>,
    {
        Builder::new(endpoints, options, security)?.build()
    }

    fn start(builder: &Builder) -> Result<Self, ClientError> {
        let options = Options { deadline: builder.options.deadline.min(DEADLINE_MAX), ..builder.options.clone() };
        let locator = Arc::new(Locator::new(Nodes::new(builder)?, &options));
        let inner = Inner {
            task: tokio::spawn(locate::run(Arc::clone(&locator))),
            locator,
            spread: Arc::default(),
            contention: Arc::default(),
            renewals: Renewals::default(),
            watches: Watches::default(),
            background: Background::default(),
        };
        Ok(Self { inner: Arc::new(inner), options: Arc::new(options) })
    }

    /// Starts a session: its reads see its own commits, and never less than its earlier reads, whichever node answers.
    pub fn session(&self) -> Session {
        Session::new(self.clone())
    }

    /// Reads one key at the primary. The read sees every commit that was acknowledged at level `on` or `remote_apply`
    /// before this call.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] at the deadline, [`ClientError::Invalid`] for a key that is empty or too long.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Read, ClientError> {
        self.read(key, ReadOptions::linearizable()).await
    }

    /// Reads one key from the endpoints given to [`Client::connect`], in turn. The value may be old. No failover
    /// undoes it, except in mode `async`.
    pub async fn get_eventual(&self, key: impl Into<Bytes>) -> Result<Read, ClientError> {
        self.read(key, ReadOptions::eventual().preference(ReadPreference::Endpoints)).await
    }

    /// Reads one key as `options` say: how consistent, how fresh, and from which nodes.
    ///
    /// # Errors
    /// As [`Client::get`]. Also [`ClientError::Abandoned`] when a failover lost the position of a token or of the read,
    /// and [`ClientError::Invalid`] when the history no longer reaches back to the position.
    pub async fn read(&self, key: impl Into<Bytes>, options: ReadOptions) -> Result<Read, ClientError> {
        Ok(self.read_with_info(key, options).await?.0)
    }

    /// Like [`Client::read`]. The info is `None` if the key does not exist, or the server is too old to send it.
    pub async fn read_with_info(
        &self,
        key: impl Into<Bytes>,
        options: ReadOptions,
    ) -> Result<(Read, Option<KeyInfo>), ClientError> {
        Ok(self.read_key(key.into(), options).await?)
    }

    pub(crate) async fn read_key(&self, key: Bytes, options: ReadOptions) -> Result<(Read, Option<KeyInfo>), Error> {
        let request = Arc::new(v1::GetRequest { key, options: Some(options.to_wire()) });
        limits::check_key(&request.key)?;
        self.read_within(self.options().deadline, options, move |link, left| get_from(link, request.clone(), left))
            .await
    }

    /// Reads a range of keys in byte order. All entries are read at one position, also when the scan continues at
    /// another node after a failure.
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError, Scan};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let mut scan = client.scan(Scan::prefix("pkg/").limit(10)).await?;
    /// while let Some(entry) = scan.next().await {
    ///     println!("{:?}", entry?.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::get`]. Errors after the first entries are returned by [`ScanStream::next`].
    pub async fn scan(&self, scan: Scan) -> Result<ScanStream, ClientError> {
        Ok(self.open_scan(scan).await?)
    }

    pub(crate) async fn open_scan(&self, scan: Scan) -> Result<ScanStream, Error> {
        let part = self.begin_scan(&scan).await?;
        Ok(ScanStream::new(self.clone(), scan, part))
    }

    pub(crate) async fn begin_scan(&self, scan: &Scan) -> Result<Part, Error> {
        let request = scan.to_wire();
        let send = move |link, left| Part::begin(link, request.clone(), left).boxed();
        self.read_within(self.options().deadline, scan.options, send).await
    }

    /// Sets `key` to `value`.
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<CommitOutcome, ClientError> {
        self.commit(Commit::new().put(key, value)).await
    }

    /// Deletes `key`. Succeeds also when the key does not exist.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<CommitOutcome, ClientError> {
        self.commit(Commit::new().delete(key)).await
    }

    /// Makes a commit. Retries it until its deadline, through lost connections, failovers and full queues, always with
    /// the same request id, so that it takes effect once. The servers do not know the request id for ever, so retries end
    /// 5 minutes after the first attempt that may have taken effect, even if the deadline is later.
    ///
    /// # Errors
    /// After [`ClientError::Unknown`], sending the same commit with the same request id reports the outcome: see
    /// [`Commit::request_id`].
    pub async fn commit(&self, commit: Commit) -> Result<CommitOutcome, ClientError> {
        commit.check()?;
        let (delivery, request) = (commit.delivery, Arc::new(commit.into_wire(self.options.durability)));
        let response = self.write(delivery, move |link, left| commit_at(link, request.clone(), left)).await?;
        Ok(CommitOutcome::from_wire(response, delivery.request_id))
    }

    /// Waits for what this client has begun in the background: the revocations of leases and locks that were dropped, and the
    /// confirmations of consumers. Call it before the program exits. A failure of that work ends the wait, too.
    pub async fn flush(&self) {
        self.inner.background.finish().await;
    }

    /// Ends the calls of this client and its clones, and refuses later ones. A write that was sent already ends as unknown. Leases
    /// and locks expire.
    pub fn close(&self) {
        self.inner.locator.close();
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// A clone with another [`Options::deadline`], for the steps of a compound call.
    pub(crate) fn with_deadline(&self, deadline: Duration) -> Self {
        let options = Options { deadline: deadline.min(DEADLINE_MAX), ..self.options().clone() };
        Self { inner: Arc::clone(&self.inner), options: Arc::new(options) }
    }

    pub(crate) fn contention(&self) -> &Arc<Contention> {
        &self.inner.contention
    }

    pub(crate) fn renewals(&self) -> &Renewals {
        &self.inner.renewals
    }

    pub(crate) fn watches(&self) -> &Watches {
        &self.inner.watches
    }

    pub(crate) fn background(&self) -> &Background {
        &self.inner.background
    }

    /// The error of a compound call whose time is over between the errors of its steps.
    pub(crate) fn timed_out(&self, what: &str) -> Error {
        let why =
            self.inner.locator.why_no_primary().unwrap_or_else(|| "the cluster did not answer in time".to_owned());
        Error::unavailable(format!("{what}: {why}"), None)
    }

    pub(crate) fn nodes(&self) -> &Nodes {
        &self.inner.locator.nodes
    }

    /// Sends a request that only the primary answers; see [`route`].
    pub(crate) async fn at_primary<T>(
        &self,
        deadline: Duration,
        kind: CallKind,
        send: impl Fn(Link, Duration) -> Attempt<T>,
    ) -> Result<T, Failure> {
        let deadline = Instant::now() + deadline.min(DEADLINE_MAX);
        route(&self.inner.locator, self.options.attempt_timeout, deadline, kind, send).await
    }

    /// Sends a read that only the primary answers.
    pub(crate) async fn read_at_primary<T>(
        &self,
        send: impl Fn(Link, Duration) -> Attempt<T>,
    ) -> Result<T, ClientError> {
        Ok(self.ask_primary(send).await?)
    }

    /// Like [`Self::read_at_primary`], with the details of an error.
    pub(crate) async fn ask_primary<T>(&self, send: impl Fn(Link, Duration) -> Attempt<T>) -> Result<T, Error> {
        self.at_primary(self.options().deadline, CallKind::Query, send).await.map_err(Failure::into_error)
    }

    /// Sends a read to the nodes that `options` allow.
    pub(crate) async fn read_within<T>(
        &self,
        deadline: Duration,
        options: ReadOptions,
        send: impl Fn(Link, Duration) -> Attempt<T>,
    ) -> Result<T, Error> {
        if options.needs_primary() {
            return self.at_primary(deadline, CallKind::Read, send).await.map_err(Failure::into_error);
        }
        let send = move |address: &str, left| Ok(send(self.nodes().link(address)?, left));
        self.at_any_node(deadline, options.preference, ReadTarget::Data, send).await
    }

    /// Sends a read that standbys may answer, too; see [`Spread::read`].
    pub(crate) async fn at_any_node<T>(
        &self,
        deadline: Duration,
        preference: ReadPreference,
        wanted: ReadTarget,
        send: impl Fn(&str, Duration) -> Result<Attempt<T>, EndpointError>,
    ) -> Result<T, Error> {
        let options = Options { deadline: deadline.min(DEADLINE_MAX), ..self.options().clone() };
        self.inner.spread.read(&self.inner.locator, &options, preference, wanted, send).await
    }

    /// How often the client has moved to another cluster.
    pub(crate) fn moves(&self) -> u64 {
        self.inner.locator.moves()
    }

    /// Asks the nodes in the background. No error tells a stream that its cluster was fenced, and that another one goes on.
    pub(crate) fn look_for_move(&self) {
        if self.nodes().seeds().len() > 1 {
            self.inner.spread.refresh_if_due(&self.inner.locator);
        }
    }

    /// Makes reads ask the node at `address` last, for a short time.
    pub(crate) fn avoid(&self, address: String) {
        self.inner.spread.avoid(address);
    }
}

pub(crate) fn with_timeout<T>(message: T, left: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(left);
    crate::transport::trace::inject(request.metadata_mut());
    request
}
