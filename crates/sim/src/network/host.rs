//! The network as the program on one host uses it: streams and ports.

use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use understudy_net::transport::SocketOptions;
use understudy_net::{ByteStream, Listener, Transport};

use super::{BUFFER_BYTES, BUFFER_TIME, End, Event, Network, PIECE_BYTES, Piece, Port, wake};

/// One end of a connection.
pub(super) struct Stream {
    pub network: Arc<Network>,
    pub id: u64,
    pub end: End,
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (id, end) = (self.id, self.end);
        self.network.change(|state, later| {
            let Some(connection) = state.connections.get_mut(&id) else {
                return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
            };
            let is_reset = connection.is_reset[end];
            let pipe = &mut connection.pipes[1 - end];
            let mut has_read = false;
            while buffer.remaining() > 0
                && let Some(bytes) = pipe.arrived.front_mut()
            {
                let count = bytes.len().min(buffer.remaining());
                buffer.put_slice(&bytes[..count]);
                bytes.advance(count);
                pipe.held -= count;
                if bytes.is_empty() {
                    pipe.arrived.pop_front();
                }
                has_read = true;
            }
            if has_read {
                wake(&mut pipe.writer, later);
                return Poll::Ready(Ok(()));
            }
            if is_reset {
                return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
            }
            if pipe.has_ended {
                return Poll::Ready(Ok(()));
            }
            pipe.reader = Some(context.waker().clone());
            Poll::Pending
        })
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let (id, end) = (self.id, self.end);
        self.network.change(|state, _| {
            let connection = state.connections.get_mut(&id).filter(|connection| !connection.is_reset[end]);
            let Some(connection) = connection else { return Poll::Ready(Err(ErrorKind::BrokenPipe.into())) };
            let pipe = &mut connection.pipes[end];
            if pipe.held >= BUFFER_BYTES || pipe.busy_until > state.now + BUFFER_TIME {
                pipe.writer = Some(context.waker().clone());
                return Poll::Pending;
            }

            let hosts = connection.hosts;
            let is_thin = state.link(hosts[end], hosts[1 - end]).kbit_per_s.is_some();
            let count = if is_thin { bytes.len().min(PIECE_BYTES) } else { bytes.len() };
            state.send(id, end, Piece::Bytes(Bytes::copy_from_slice(&bytes[..count])));
            Poll::Ready(Ok(count))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.change(|state, _| state.send(self.id, self.end, Piece::End));
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let (id, end) = (self.id, self.end);
        self.network.change(|state, _| {
            let Some(connection) = state.connections.get(&id) else { return };
            if !state.dark.contains(&connection.hosts[end]) {
                state.send(id, end, Piece::End);
            }
            let Some(connection) = state.connections.get_mut(&id) else { return };
            connection.is_open[end] = false;
            if connection.is_open == [false, false] {
                state.connections.remove(&id);
            }
        });
    }
}

/// The network as one host sees it.
#[derive(Debug)]
pub struct HostNetwork {
    pub network: Arc<Network>,
    pub host: IpAddr,
}

impl Transport for HostNetwork {
    fn connect(&self, address: Uri, options: SocketOptions) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        let to = address.authority().and_then(|authority| authority.as_str().parse::<SocketAddr>().ok());
        let Some(to) = to else {
            return futures::future::ready(Err(io::Error::other(format!("{address} is no IP address")))).boxed();
        };
        let (answer, answered) = oneshot::channel();
        let from = self.host;
        self.network.change(|state, _| {
            // There and back.
            let at = state.now + state.delay(state.link(from, to.ip())) * 2;
            state.schedule(at, Event::Connect { from, to, options, answer });
        });
        async move {
            match tokio::time::timeout(options.connect_timeout, answered).await {
                Ok(Ok(connected)) => connected.map(|stream| Box::new(stream) as Box<dyn ByteStream>),
                Ok(Err(_)) | Err(_) => Err(ErrorKind::TimedOut.into()),
            }
        }
        .boxed()
    }

    fn bind(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let is_free = self.network.change(|state, _| match state.ports.entry(address) {
            Entry::Vacant(port) => {
                port.insert(Port::default());
                true
            }
            Entry::Occupied(_) => false,
        });
        let bound = BoundPort { network: Arc::clone(&self.network), address };
        let bound = if is_free { Ok(Box::new(bound) as Box<dyn Listener>) } else { Err(ErrorKind::AddrInUse.into()) };
        futures::future::ready(bound).boxed()
    }
}

#[derive(Debug)]
struct BoundPort {
    network: Arc<Network>,
    address: SocketAddr,
}

impl Listener for BoundPort {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn ByteStream>, SocketAddr)>> {
        futures::future::poll_fn(|context| {
            self.network.change(|state, _| {
                let port = state.ports.get_mut(&self.address).expect("bound");
                match port.waiting.pop_front() {
                    Some((stream, remote)) => Poll::Ready(Ok((Box::new(stream) as Box<dyn ByteStream>, remote))),
                    None => {
                        port.waker = Some(context.waker().clone());
                        Poll::Pending
                    }
                }
            })
        })
        .boxed()
    }

    fn local_address(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl Drop for BoundPort {
    fn drop(&mut self) {
        let port = self.network.change(|state, _| state.ports.remove(&self.address));
        // Connections that nobody accepted are closed, which changes the network again.
        drop(port);
    }
}
