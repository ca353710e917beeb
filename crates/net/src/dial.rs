//! Opens gRPC channels to other nodes.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint};
use understudy_types::text::{causes, with_causes};
use understudy_types::{NodeId, NodeName};

use crate::liveness::{MonitoredStream, PONG_WAIT_MAX, PingTimes};
use crate::tls::{self, ClientTls, DialerTls, MemberNames, ServerTls, TlsMode};
use crate::transport::{Listener, SocketOptions, Tcp, Transport};

/// The size of HTTP/2 frames on both ends. Large frames save system calls, but a call sees its bytes arrive only frame by frame.
/// This size needs half a second at 1 Mbit/s.
pub const FRAME_BYTES_MAX: u32 = 64 << 10;
/// How much data a stream can send before it is read, on both ends. This limits the memory for a peer that does not
/// read.
pub const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// The same for all streams of a connection together.
pub const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// The time limit of a TLS handshake is this many times that of connecting. Unlike connecting, it needs the other process to run.
const HANDSHAKE_TIMEOUT_FACTOR: u32 = 4;

/// The timeouts of a channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuning {
    /// Raised to [`Dialer::round_trip_max`], if that was set.
    pub connect_timeout: Duration,
    /// The interval of HTTP/2 pings.
    pub ping_interval: Duration,
    /// How long a ping may wait [while no byte moves](crate::liveness). Raised like `connect_timeout`.
    pub ping_timeout: Duration,
    /// Send pings also while there is no request.
    pub ping_while_idle: bool,
    /// Show the server [that its answer still arrives](crate::liveness). Other gRPC servers than ours take that for abuse.
    pub sends_progress_pings: bool,
    /// See [`SocketOptions::unacknowledged_max`].
    pub unacknowledged_max: Option<Duration>,
}

impl Tuning {
    /// For connections between nodes. Pings detect a dead connection even if nothing else is sent.
    pub const PEER: Self = Self {
        connect_timeout: Duration::from_millis(500),
        ping_interval: Duration::from_secs(1),
        ping_timeout: Duration::from_secs(2),
        ping_while_idle: true,
        sends_progress_pings: true,
        unacknowledged_max: None,
    };
}

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("\"{0}\" is not an address: use host:port")]
    Address(String),
    /// The host is reachable, but no process listens on the port.
    #[error("{0} refuses connections: no server listens there")]
    Refused(String),
    #[error("cannot connect to {address}: {reason}")]
    Failed { address: String, reason: String },
}

/// Opens connections. Clones share the transport and the limit of a round trip.
#[derive(Debug, Clone)]
pub struct Dialer {
    transport: Arc<dyn Transport>,
    /// Zero until it is set.
    round_trip_ms_max: Arc<AtomicU64>,
    tls: Option<DialerTls>,
    /// The name that the certificate of the other end must have. If it is empty, the first connection sets it.
    member: Option<Arc<OnceLock<MemberNames>>>,
    target: Option<NodeId>,
    stream_window_bytes: u32,
    counter: Option<watch::Sender<u64>>,
}

impl Default for Dialer {
    fn default() -> Self {
        Self::over(Arc::new(Tcp))
    }
}

impl Dialer {
    pub fn over(transport: Arc<dyn Transport>) -> Self {
        Self {
            transport,
            round_trip_ms_max: Arc::default(),
            tls: None,
            member: None,
            target: None,
            stream_window_bytes: STREAM_WINDOW_BYTES,
            counter: None,
        }
    }

    /// Connects with TLS to client ports, or to other gRPC servers.
    #[must_use]
    pub fn with_client_tls(self, tls: ClientTls) -> Self {
        Self { tls: Some(DialerTls::Client(tls)), ..self }
    }

    /// Connects as a member to peer ports; with TLS, unless the mode is [`TlsMode::Allow`].
    #[must_use]
    pub fn with_server_tls(self, tls: ServerTls) -> Self {
        Self { tls: Some(DialerTls::Member(tls)), ..self }
    }

    /// `None` unless this is the dialer of a server with a certificate.
    pub fn tls(&self) -> Option<&ServerTls> {
        match self.tls.as_ref()? {
            DialerTls::Member(tls) => Some(tls),
            DialerTls::Client(_) => None,
        }
    }

    /// Only this node accepts the requests of a [`MemberChannel`](crate::MemberChannel) that is made with the result.
    #[must_use]
    pub fn to_node(&self, node: NodeId) -> Self {
        Self { target: Some(node), ..self.clone() }
    }

    pub(crate) fn target(&self) -> Option<NodeId> {
        self.target
    }

    /// Like [`Self::to_node`]. With TLS, the result also accepts only the certificate of this member.
    #[must_use]
    pub fn to_member(&self, node: NodeId, name: &NodeName) -> Self {
        Self { member: Some(Arc::new(MemberNames::from(name.clone()).into())), ..self.to_node(node) }
    }

    /// With TLS, the result stays with the member that it reaches first. [`Self::may_be`] then checks who that is.
    #[must_use]
    pub fn to_one_member(&self) -> Self {
        Self { member: Some(self.member.clone().unwrap_or_default()), ..self.clone() }
    }

    /// False if the certificate of the other end names another member.
    pub fn may_be(&self, name: &str) -> bool {
        let certified = self.dialing().and(self.member.as_deref()).and_then(OnceLock::get);
        certified.is_none_or(|certified| certified.matches(name))
    }

    /// The channels of the result buffer at most this much of each answer that is not read.
    #[must_use]
    pub fn with_stream_window(self, stream_window_bytes: u32) -> Self {
        Self { stream_window_bytes, ..self }
    }

    /// Also returns how many bytes of answers the channels of the result have received, including those of unfinished messages.
    /// The number shows progress: it rises in steps of some kilobytes, a few times a second.
    pub fn counting(&self) -> (Self, watch::Receiver<u64>) {
        let (counter, received_bytes) = watch::channel(0);
        (Self { counter: Some(counter), ..self.clone() }, received_bytes)
    }

    /// How many round trips TLS adds to a new connection.
    pub fn handshake_round_trips(&self) -> u32 {
        self.dialing().is_some().into()
    }

    /// `None` if connections are opened without TLS.
    fn dialing(&self) -> Option<&DialerTls> {
        self.tls.as_ref().filter(|_| self.tls().is_none_or(|tls| tls.mode() != TlsMode::Allow))
    }

    /// The longest round trip to another node that must work. Short time limits between nodes are multiples of it.
    pub fn round_trip_max(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms_max.load(Ordering::Relaxed)).max(Tuning::PEER.connect_timeout)
    }

    /// Also applies to the later connections of existing channels.
    pub fn set_round_trip_ms_max(&self, round_trip_ms_max: u64) {
        self.round_trip_ms_max.store(round_trip_ms_max, Ordering::Relaxed);
    }

    pub async fn bind(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        self.transport.bind(address).await
    }

    /// A channel that connects when it is first used, and reconnects after an error.
    pub fn channel(&self, address: &str, tuning: &Tuning) -> Result<Channel, DialError> {
        Ok(self.endpoint(address, tuning)?.connect_with_connector_lazy(self.connector(tuning)))
    }

    /// Like [`Self::channel`], for code that sets no time limit on its calls.
    pub fn channel_with_timeout(
        &self,
        address: &str,
        tuning: &Tuning,
        timeout: Duration,
    ) -> Result<Channel, DialError> {
        Ok(self.endpoint(address, tuning)?.timeout(timeout).connect_with_connector_lazy(self.connector(tuning)))
    }

    /// Like [`Self::channel`], with other flow-control windows for each stream and for all streams together.
    pub fn channel_with_windows(
        &self,
        address: &str,
        tuning: &Tuning,
        stream_bytes: u32,
        connection_bytes: u32,
    ) -> Result<Channel, DialError> {
        let endpoint = self.endpoint(address, tuning)?.initial_stream_window_size(stream_bytes);
        Ok(endpoint
            .initial_connection_window_size(connection_bytes)
            .connect_with_connector_lazy(self.connector(tuning)))
    }

    /// Connects immediately.
    pub async fn connect(&self, address: &str, tuning: &Tuning) -> Result<Channel, DialError> {
        let endpoint = self.endpoint(address, tuning)?;
        endpoint.connect_with_connector(self.connector(tuning)).await.map_err(|error| match is_refused(&error) {
            true => DialError::Refused(address.to_owned()),
            false => DialError::Failed { address: address.to_owned(), reason: with_causes(&error) },
        })
    }

    fn endpoint(&self, address: &str, tuning: &Tuning) -> Result<Endpoint, DialError> {
        let endpoint = endpoint(address, tuning)?.initial_stream_window_size(self.stream_window_bytes);
        if self.dialing().is_none() {
            return Ok(endpoint);
        }
        // Only the requests name the scheme, because the connector adds TLS and not the library.
        let origin = format!("https://{address}").parse().map_err(|_| DialError::Address(address.to_owned()))?;
        Ok(endpoint.origin(origin))
    }

    fn connector(
        &self,
        tuning: &Tuning,
    ) -> impl tower::Service<Uri, Response = TokioIo<MonitoredStream>, Error = io::Error, Future: Send + 'static>
    + Clone
    + Send
    + 'static {
        let Self { transport, round_trip_ms_max, member, counter, .. } = self.clone();
        let dialing = self.dialing().cloned();
        // The transport applies the timeout. With a timeout of the endpoint, a caller could not recognize that its
        // request was never sent.
        let Tuning { connect_timeout, unacknowledged_max, ping_interval, ping_timeout, sends_progress_pings, .. } =
            *tuning;
        let times =
            PingTimes { interval: ping_interval, timeout: ping_timeout, round_trip_ms_max, sends_progress_pings };
        tower::service_fn(move |address: Uri| {
            let round_trip = Duration::from_millis(times.round_trip_ms_max.load(Ordering::Relaxed));
            let options = SocketOptions { connect_timeout: connect_timeout.max(round_trip), unacknowledged_max };
            let connecting = transport.connect(address.clone(), options);
            let (dialing, member) = (dialing.clone(), member.clone());
            let (times, counter) = (times.clone(), counter.clone());
            let monitor = move |stream| TokioIo::new(MonitoredStream::dialed(stream, times, counter));
            async move {
                let Some(dialing) = dialing else { return connecting.await.map(monitor) };
                // A channel polls this only while a request waits. The task lets the handshake outlast an impatient one.
                let securing = tokio::spawn(async move {
                    let address = address.authority().map_or("", |authority| authority.as_str());
                    let limit = options.connect_timeout.saturating_mul(HANDSHAKE_TIMEOUT_FACTOR);
                    io::Result::Ok(tls::connect(&dialing, connecting.await?, address, member.as_deref(), limit).await?)
                });
                securing.await.map_err(io::Error::other)?.map(monitor)
            }
        })
    }
}

fn endpoint(address: &str, tuning: &Tuning) -> Result<Endpoint, DialError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    Ok(endpoint
        .map_err(|_| DialError::Address(address.to_owned()))?
        .http2_keep_alive_interval(tuning.ping_interval)
        .keep_alive_timeout(PONG_WAIT_MAX)
        .keep_alive_while_idle(tuning.ping_while_idle)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX))
}

fn is_refused(error: &tonic::transport::Error) -> bool {
    let io = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>());
    io.is_some_and(|io| matches!(io.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset))
}

/// The message of a status with its innermost cause, because a message like "transport error" says too little.
pub fn describe(status: &tonic::Status) -> String {
    let message = status.message();
    match causes(status).last().map(ToString::to_string) {
        Some(cause) if !message.contains(&cause) => format!("{message}: {cause}"),
        Some(_) | None if message.is_empty() => format!("{:?}", status.code()),
        Some(_) | None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connecting_to_a_port_without_a_server_is_refused() {
        let free = Dialer::default().bind("127.0.0.1:0".parse().expect("an address")).await.expect("a port");
        let address = free.local_address().expect("bound").to_string();
        drop(free);
        let error = Dialer::default().connect(&address, &Tuning::PEER).await.expect_err("no server");
        assert!(matches!(error, DialError::Refused(_)), "{error:?}");
    }

    #[tokio::test]
    async fn an_invalid_address_is_an_error() {
        let error = Dialer::default().connect("no address", &Tuning::PEER).await.expect_err("no address");
        assert!(error.to_string().contains("host:port"), "{error}");
    }
}
