//! Byte streams between processes. Production uses TCP; a simulation implements [`Transport`] itself.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tower::Service;
use understudy_types::text::causes;

use crate::names::Names;

/// The interval of TCP keepalive probes on an idle connection.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for accepted connections. HTTP/1.1 has no pings, so only these probes find that a waiting client has vanished.
const ACCEPTED_PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// Linux wakes a writer only when a third of its buffer is free, which has megabytes. A peer that reads slowly would seem dead. This
/// limits only the bytes that are not on their way yet.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A connection that transfers bytes in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketOptions {
    pub connect_timeout: Duration,
    /// The connection is closed if sent data is not acknowledged within this time. `None` means
    /// the default of the operating system, which is many minutes.
    pub unacknowledged_max: Option<Duration>,
}

/// Opens and accepts connections.
pub trait Transport: fmt::Debug + Send + Sync + 'static {
    /// The authority of `address` is `host:port`.
    fn connect(&self, address: Uri, options: SocketOptions) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;

    fn bind(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>>;
}

/// A bound port.
pub trait Listener: fmt::Debug + Send + Sync + 'static {
    /// The next connection, with its remote address.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>>;

    fn local_address(&self) -> io::Result<SocketAddr>;
}

/// The operating system's network.
#[derive(Debug, Clone, Copy)]
pub struct Tcp;

impl Transport for Tcp {
    fn connect(&self, address: Uri, options: SocketOptions) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        // The connector resolves host names, and tries both IPv4 and IPv6 addresses.
        let mut connector = HttpConnector::new_with_resolver(Names);
        connector.enforce_http(false);
        connector.set_connect_timeout(Some(options.connect_timeout));
        connector.set_nodelay(true);
        connector.set_keepalive(Some(IDLE_PROBE_INTERVAL));
        connector.set_keepalive_interval(Some(IDLE_PROBE_INTERVAL));
        connector.set_keepalive_retries(options.unacknowledged_max.map(unanswered_probes_max));
        let connecting = connector.call(address);
        async move {
            match connecting.await {
                Ok(stream) => monitored(stream.into_inner(), options.unacknowledged_max),
                Err(error) => Err(io_error(error)),
            }
        }
        .boxed()
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        async move { Ok(Box::new(TcpListener::bind(address).await?) as Box<dyn Listener>) }.boxed()
    }
}

/// An idle connection ends after about the same time as one that sends.
fn unanswered_probes_max(unacknowledged_max: Duration) -> u32 {
    u32::try_from(unacknowledged_max.as_secs() / IDLE_PROBE_INTERVAL.as_secs()).unwrap_or(u32::MAX).max(1)
}

#[cfg(target_os = "linux")]
fn monitored(stream: TcpStream, unacknowledged_max: Option<Duration>) -> io::Result<Box<dyn ByteStream>> {
    SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    Ok(match unacknowledged_max {
        Some(limit) => Box::new(crate::acknowledged::AcknowledgedStream::new(stream, limit)),
        None => Box::new(stream),
    })
}

#[cfg(not(target_os = "linux"))]
fn monitored(stream: TcpStream, _unacknowledged_max: Option<Duration>) -> io::Result<Box<dyn ByteStream>> {
    Ok(Box::new(stream))
}

/// Keeps the kind of the original error. A failover starts faster if connections to the primary are refused.
fn io_error(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    let kind = causes(&error).find_map(|cause| cause.downcast_ref::<io::Error>()).map(io::Error::kind);
    io::Error::new(kind.unwrap_or(io::ErrorKind::Other), error)
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        async move {
            let (stream, address) = TcpListener::accept(self).await?;
            // Disable Nagle's algorithm, which delays small messages.
            stream.set_nodelay(true)?;
            let probes = TcpKeepalive::new().with_time(ACCEPTED_PROBE_INTERVAL).with_interval(ACCEPTED_PROBE_INTERVAL);
            SockRef::from(&stream).set_tcp_keepalive(&probes)?;
            Ok((monitored(stream, None)?, address))
        }
        .boxed()
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::task::unconstrained;

    use super::*;

    /// A writer that waits behind megabytes would see no progress of a slow reader for a long time.
    #[tokio::test]
    async fn the_kernel_takes_little_more_than_the_peer_has_room_for() {
        let listener = Tcp.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let peer = tokio::net::TcpSocket::new_v4().unwrap();
        peer.set_recv_buffer_size(32 << 10).unwrap();
        let _peer = peer.connect(listener.local_address().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();

        let bytes = [0; 16 << 10];
        let mut taken = stream.write(&bytes).await.unwrap();
        while let Some(written) = unconstrained(stream.write(&bytes)).now_or_never() {
            taken += written.unwrap();
        }
        assert!(taken < 512 << 10, "the kernel has taken {taken} bytes");
    }
}
