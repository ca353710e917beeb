//! The nodes that the client knows, with one multiplexed connection to each, and further ones for watches and urgent calls.
//!
//! Two kinds of addresses: those that the caller gave, which stay, and those learnt from the members of the
//! cluster, which follow the latest list. A connection is made when it is first used and again after it
//! broke.
//!
//! A connection whose other end has gone without a word must not hold up its requests. Nothing is broken off for being
//! slow, though: a large value on a slow link would be sent again for ever. So the operating system decides: it gives a
//! connection up when nothing of what was sent is acknowledged. While a request is under way there is always something
//! to acknowledge, because of HTTP/2 pings. A process that is frozen has an operating system that still acknowledges:
//! see [`crate::transport::locate`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::client::GrpcService;
use understudy_api::v1::StatusResponse;
use understudy_api::v1::access_client::AccessClient;
use understudy_api::v1::backup_client::BackupClient;
use understudy_api::v1::cluster_client::ClusterClient;
use understudy_api::v1::kv_client::KvClient;
use understudy_net::{Dialer, Tuning, dial};

use crate::client::Builder;
use crate::error::ClientError;
use crate::options::{EndpointError, parse_endpoint};
use crate::streams::watch::links::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES, WatchLinks};
use crate::transport::detour::{Detour, Gateways};
use crate::transport::link::{Credentials, Link};

/// The largest message either way, in bytes: a commit of 12 MiB with its framing.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The largest answer with keys and values. Results of 12 MiB grow with their framing and with the key at which each range
/// delete has stopped. The limit must never be reached, because the commit of such an answer would seem refused.
pub(crate) const ANSWER_BYTES_MAX: usize = 256 << 20;
/// A WAL record may be a little larger than the request that made it.
const RECORDS_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// Between two HTTP/2 pings while a request is under way and nothing arrives.
const PING_INTERVAL: Duration = Duration::from_millis(500);
/// Counts only while no byte moves, so a ping may wait longer behind a large value.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection ends when nothing of what was sent is acknowledged for this long. Any progress restarts the time, so size
/// does not matter. Only retransmissions count, which follow the measured round trip.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two effective calls of [`Nodes::reconnect`]. A new connection may cost a handshake and a login.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// Addresses learnt from one list of members, at most.
const LEARNT_MAX: usize = understudy_types::limits::MEMBERS_MAX;

pub(crate) struct Nodes {
    seeds: Vec<String>,
    connector: Arc<Connector>,
    gateways: Arc<Mutex<Gateways>>,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    learnt: BTreeSet<String>,
    /// The cluster to which `generation` belongs.
    system_id: String,
    generation: u64,
    links: BTreeMap<String, Link>,
    watch_links: BTreeMap<String, WatchLinks>,
    reconnected_at: Option<Instant>,
}

impl Nodes {
    /// Makes no connection yet.
    pub(crate) fn new(builder: &Builder) -> Result<Self, ClientError> {
        let Builder { seeds, options, security, tls, discovers } = builder;
        let tuning = Tuning {
            connect_timeout: options.connect_timeout,
            ping_interval: PING_INTERVAL,
            ping_timeout: PING_TIMEOUT,
            ping_while_idle: false,
            sends_progress_pings: true,
            unacknowledged_max: Some(UNACKNOWLEDGED_MAX),
        };
        let dialer = tls.as_ref().map_or_else(Dialer::default, |tls| Dialer::default().with_client_tls(tls.unshared()));
        let credentials = Credentials::new(security.clone(), options)?;
        let connector = Arc::new(Connector { dialer, tuning, credentials, discovers: *discovers });
        Ok(Self { seeds: seeds.clone(), connector, gateways: Arc::default(), inner: Mutex::default() })
    }

    /// See [`Builder::discover`].
    pub(crate) fn discovers(&self) -> bool {
        self.connector.discovers
    }

    pub(crate) fn may_use(&self, address: &str) -> bool {
        self.discovers() || self.is_seed(address)
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.connector.tuning.connect_timeout
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.connector.credentials
    }

    /// The addresses that the caller gave, in their order.
    pub(crate) fn seeds(&self) -> &[String] {
        &self.seeds
    }

    /// Every known address, each once.
    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        let mut all: BTreeSet<String> = self.seeds.iter().cloned().collect();
        if self.discovers() {
            all.extend(self.inner.lock().learnt.iter().cloned());
        }
        all
    }

    /// Learns the members from the status that came from `address`, and whether they can be reached through it.
    pub(crate) fn note_status(&self, address: &str, status: &StatusResponse) {
        if self.is_seed(address) {
            self.gateways.lock().note(address, status);
        }

        let mut inner = self.inner.lock();
        if status.generation > 0 && inner.system_id != status.system_id {
            inner.system_id.clone_from(&status.system_id);
            inner.generation = 0;
        }
        drop(inner);
        self.learn(status.generation, status.members.iter().map(|member| member.address.as_str()));
    }

    /// Takes over the members' addresses of a cluster state, unless a later one was seen before. Connections to
    /// nodes that are no longer known are dropped.
    pub(crate) fn learn<'a>(&self, generation: u64, addresses: impl Iterator<Item = &'a str>) {
        let learnt: BTreeSet<String> =
            addresses.filter_map(|text| parse_endpoint(text).ok()).take(LEARNT_MAX).collect();
        let mut inner = self.inner.lock();
        if generation < inner.generation || learnt.is_empty() {
            return;
        }
        inner.generation = generation;
        inner.learnt = learnt;
        let Inner { learnt, links, watch_links, .. } = &mut *inner;
        links.retain(|address, _| learnt.contains(address) || self.seeds.contains(address));
        watch_links.retain(|address, _| learnt.contains(address) || self.seeds.contains(address));
    }

    /// Adds one address, from a redirect.
    pub(crate) fn learn_one(&self, address: &str) -> Result<String, EndpointError> {
        let address = parse_endpoint(address)?;
        let mut inner = self.inner.lock();
        if inner.learnt.len() < LEARNT_MAX {
            inner.learnt.insert(address.clone());
        }
        Ok(address)
    }

    /// Gives up the connections to `address`, because they have reached another member than the one that advertises it. Open
    /// calls continue. The next call looks the name up again.
    pub(crate) fn reconnect(&self, address: &str) {
        let mut inner = self.inner.lock();
        if inner.reconnected_at.is_none_or(|at| at.elapsed() >= RECONNECT_INTERVAL) {
            inner.reconnected_at = Some(Instant::now());
            inner.links.remove(address);
            inner.watch_links.remove(address);
        }
    }

    /// For asking `address` about the cluster.
    pub(crate) fn cluster(&self, address: &str) -> Result<ClusterClient<Link>, EndpointError> {
        self.link(address).map(cluster)
    }

    pub(crate) fn link(&self, address: &str) -> Result<Link, EndpointError> {
        let mut inner = self.inner.lock();
        if let Some(link) = inner.links.get(address) {
            return Ok(link.clone());
        }
        let link = self.open(address, Purpose::Calls)?;
        inner.links.insert(address.to_owned(), link.clone());
        Ok(link)
    }

    /// A connection for one watch or large answer at `address`. The caller must hold the result while it lasts.
    pub(crate) fn watch_link(&self, address: &str) -> Result<Arc<Link>, EndpointError> {
        let open = || self.new_link(address, STREAM_WINDOW_BYTES, CONNECTION_WINDOW_BYTES);
        self.inner.lock().watch_links.entry(address.to_owned()).or_default().take(open)
    }

    /// How many watches and large answers use the node at `address`.
    pub(crate) fn watches_at(&self, address: &str) -> usize {
        self.inner.lock().watch_links.get(address).map_or(0, WatchLinks::users)
    }

    /// A connection that no other call shares, with these flow-control windows.
    pub(crate) fn new_link(
        &self,
        address: &str,
        stream_window_bytes: u32,
        connection_window_bytes: u32,
    ) -> Result<Link, EndpointError> {
        self.open(address, Purpose::Streams { stream_window_bytes, connection_window_bytes })
    }

    fn open(&self, address: &str, purpose: Purpose) -> Result<Link, EndpointError> {
        let detour = (!self.is_seed(address)).then(|| {
            let connector = Arc::clone(&self.connector);
            let open = move |endpoint: &str| connector.open(endpoint, purpose, None).ok();
            Detour::new(Arc::clone(&self.gateways), Box::new(open))
        });
        self.connector.open(address, purpose, detour)
    }

    pub(crate) fn is_seed(&self, address: &str) -> bool {
        self.seeds.iter().any(|seed| seed == address)
    }
}

#[derive(Clone, Copy)]
enum Purpose {
    Calls,
    Streams { stream_window_bytes: u32, connection_window_bytes: u32 },
}

/// The largest window that HTTP/2 allows for a connection. A scan that is not read keeps the window of its stream filled, and other
/// calls stop when such scans fill that of the connection.
const CALLS_WINDOW_BYTES: u32 = i32::MAX.cast_unsigned();

struct Connector {
    dialer: Dialer,
    tuning: Tuning,
    credentials: Credentials,
    discovers: bool,
}

impl Connector {
    fn open(&self, address: &str, purpose: Purpose, detour: Option<Detour>) -> Result<Link, EndpointError> {
        let Self { dialer, tuning, credentials, discovers } = self;
        let channel = || {
            let channel = match purpose {
                Purpose::Calls => {
                    dialer.channel_with_windows(address, tuning, dial::STREAM_WINDOW_BYTES, CALLS_WINDOW_BYTES)
                }
                Purpose::Streams { stream_window_bytes, connection_window_bytes } => {
                    dialer.channel_with_windows(address, tuning, stream_window_bytes, connection_window_bytes)
                }
            };
            channel.map_err(|_| EndpointError { text: address.to_owned() })
        };

        let urgent = matches!(purpose, Purpose::Calls).then(channel).transpose()?;
        Ok(Link::new(channel()?, urgent, address, credentials, detour, !discovers))
    }
}

/// For reading and writing.
pub(crate) fn kv<S: GrpcService<Body, ResponseBody = Body>>(link: S) -> KvClient<S> {
    KvClient::new(link).max_decoding_message_size(ANSWER_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn cluster(link: Link) -> ClusterClient<Link> {
    ClusterClient::new(link).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

pub(crate) fn backup(link: Link) -> BackupClient<Link> {
    BackupClient::new(link).max_decoding_message_size(RECORDS_BYTES_MAX)
}

pub(crate) fn access(link: Link) -> AccessClient<Link> {
    AccessClient::new(link).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Options, Security};

    fn nodes(endpoints: &[&str]) -> Nodes {
        Nodes::new(&Builder::new(endpoints.iter().copied(), Options::default(), Security::new()).unwrap()).unwrap()
    }

    fn known(nodes: &Nodes) -> Vec<String> {
        nodes.addresses().into_iter().collect()
    }

    #[test]
    fn members_are_learnt_and_forgotten_with_the_latest_list() {
        let nodes = nodes(&["a:1", "http://a:1", "b:1"]);
        assert_eq!(nodes.seeds(), ["a:1", "b:1"]);
        nodes.learn(5, ["a:1", "c:1"].into_iter());
        assert_eq!(known(&nodes), ["a:1", "b:1", "c:1"]);
        nodes.learn(4, std::iter::once("old:1"));
        assert_eq!(known(&nodes), ["a:1", "b:1", "c:1"]);
        nodes.learn(6, std::iter::once("d:1"));
        assert_eq!(known(&nodes), ["a:1", "b:1", "d:1"]);
    }

    #[test]
    fn no_endpoint_is_refused() {
        assert!(Builder::new([""; 0], Options::default(), Security::new()).is_err());
    }
}
