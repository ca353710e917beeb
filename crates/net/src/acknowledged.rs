//! Ends a connection whose peer no longer acknowledges what is sent.
//!
//! Linux has `TCP_USER_TIMEOUT` for this, but that also ends a connection whose window is merely closed, as by a tunnel that pauses.
//! Here only retransmissions and probes without an answer count.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// One may only be early, as after a sudden rise of the round trip.
const UNANSWERED_MIN: u8 = 2;
/// The kernel's own limit comes this much later, and also ends what a process has left behind. Pings end a connection that pauses for
/// so long earlier. It is set only while data is on its way, because it would also delay the end of an idle connection.
const KERNEL_GRACE: Duration = Duration::from_secs(9);
/// Between two checks while data is on its way.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct AcknowledgedStream {
    stream: TcpStream,
    limit: Duration,
    /// Set from a write until the kernel has nothing left to send.
    check: Option<Pin<Box<Sleep>>>,
}

impl AcknowledgedStream {
    pub fn new(stream: TcpStream, limit: Duration) -> Self {
        Self { stream, limit, check: None }
    }

    /// Ready if the peer has acknowledged nothing for the limit.
    fn poll_lost(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while let Some(check) = &mut self.check {
            ready!(check.poll_unpin(context));
            let info = match tcp_info(&self.stream) {
                Ok(info) => info,
                Err(error) => return Poll::Ready(error),
            };

            let silence = Duration::from_millis(info.tcpi_last_ack_recv.into());
            if info.tcpi_retransmits.max(info.tcpi_probes) >= UNANSWERED_MIN && silence >= self.limit {
                // Otherwise the kernel would go on sending, and a request might arrive long after it was given up.
                SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)).ok();
                let why = format!("the other end has acknowledged nothing for {silence:.0?}");
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            // The kernel backs off while it probes a closed window.
            if info.tcpi_unacked > 0 || info.tcpi_backoff > 0 || info.tcpi_probes > 0 {
                check.as_mut().reset(Instant::now() + CHECK_INTERVAL);
            } else {
                self.check = None;
                SockRef::from(&self.stream).set_tcp_user_timeout(None).ok();
            }
        }
        Poll::Pending
    }

    fn after_write(&mut self, context: &mut Context<'_>, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.check.is_none() || written.is_pending() {
            self.check.get_or_insert_with(|| {
                SockRef::from(&self.stream).set_tcp_user_timeout(Some(self.limit + KERNEL_GRACE)).ok();
                Box::pin(sleep(self.limit))
            });
            if let Poll::Ready(error) = self.poll_lost(context) {
                return Poll::Ready(Err(error));
            }
        }
        written
    }
}

/// What is still being retransmitted belongs to calls that were given up.
impl Drop for AcknowledgedStream {
    fn drop(&mut self) {
        if tcp_info(&self.stream).is_ok_and(|info| info.tcpi_retransmits > 0 || info.tcpi_backoff > 0) {
            SockRef::from(&self.stream).set_linger(Some(Duration::ZERO)).ok();
        }
    }
}

#[expect(unsafe_code, reason = "no safe library offers TCP_INFO")]
fn tcp_info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    let mut length = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).expect("a small structure");
    // SAFETY: The structure has only integers, and the kernel writes at most `length` bytes into it.
    let (info, result) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let pointer = (&raw mut info).cast();
        let result = libc::getsockopt(stream.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_INFO, pointer, &raw mut length);
        (info, result)
    };
    if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}

impl AsyncRead for AcknowledgedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            Poll::Pending => self.poll_lost(context).map(Err),
            read @ Poll::Ready(_) => read,
        }
    }
}

impl AsyncWrite for AcknowledgedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.after_write(context, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        self.after_write(context, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use socket2::{SockFilter, SockRef};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    const LIMIT: Duration = Duration::from_millis(200);

    async fn pair() -> (AcknowledgedStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        (AcknowledgedStream::new(stream, LIMIT), listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn a_closed_window_ends_nothing() {
        let (mut stream, mut peer) = pair().await;
        let bytes = vec![7; 32 << 20];
        let mut writing = std::pin::pin!(stream.write_all(&bytes));
        assert!(timeout(8 * LIMIT, &mut writing).await.is_err());

        let mut received = vec![0; bytes.len()];
        tokio::try_join!(writing, peer.read_exact(&mut received)).unwrap();
    }

    #[tokio::test]
    async fn a_black_hole_ends_the_connection_and_nothing_arrives_later() {
        const RETURN_NOTHING: u16 = 0x06;
        let (mut stream, mut peer) = pair().await;
        SockRef::from(&peer).attach_filter(&[SockFilter::new(RETURN_NOTHING, 0, 0, 0)]).unwrap();

        stream.write_all(b"lost").await.unwrap();
        let error = timeout(Duration::from_secs(30), stream.read_u8()).await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);

        SockRef::from(&peer).detach_filter().unwrap();
        drop(stream);
        assert_eq!(peer.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}
