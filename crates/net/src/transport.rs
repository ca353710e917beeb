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
use tokio::net::TcpListener;
use tower::Service;
use understudy_types::text::causes;

use crate::names::Names;

/// The interval of TCP keepalive probes on an idle connection.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The same for accepted connections. HTTP/1.1 has no pings, so only these probes find that a waiting client has vanished.
const ACCEPTED_PROBE_INTERVAL: Duration = Duration::from_secs(15);

/// A connection that transfers bytes in both directions.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SocketOptions {
    pub connect_timeout: Duration,
    /// The connection is closed if sent data is not acknowledged within this time (`TCP_USER_TIMEOUT`). `None` means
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
        #[cfg(target_os = "linux")]
        connector.set_tcp_user_timeout(options.unacknowledged_max);
        let connecting = connector.call(address);
        async move {
            match connecting.await {
                Ok(stream) => Ok(Box::new(stream.into_inner()) as Box<dyn ByteStream>),
                Err(error) => Err(io_error(error)),
            }
        }
        .boxed()
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        async move { Ok(Box::new(TcpListener::bind(address).await?) as Box<dyn Listener>) }.boxed()
    }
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
            Ok((Box::new(stream) as Box<dyn ByteStream>, address))
        }
        .boxed()
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        self.local_addr()
    }
}
