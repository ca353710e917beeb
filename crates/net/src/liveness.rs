//! Tells a slow connection from a dead one.
//!
//! An HTTP/2 ping and its answer wait behind all bytes that were sent before them, so a time limit for the answer would limit the
//! size of a message on a thin link. hyper therefore only sends the pings. This layer, between HTTP/2 and TLS, closes a connection if
//! a ping or a write waits while **no byte moves**.
//!
//! A sender cannot see its bytes move once they are in the buffers of its kernel or of a proxy. So an end that keeps receiving and
//! has nothing to say sends a *receipt*: an empty frame of an unassigned type, which every peer must ignore (RFC 9113, section 4.1).
//! With a peer that sends no receipts, its other frames and the writes that become possible again show the progress.

pub(crate) mod frames;

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep_until};

use self::frames::{FRAME_HEADER_BYTES, Frames};
use crate::ByteStream;

/// hyper's own limit for the answer to a ping, which cannot be turned off. Full windows cross any usable link sooner.
pub const PONG_WAIT_MAX: Duration = Duration::from_secs(60 * 60);

const RECEIPT: [u8; FRAME_HEADER_BYTES] = [0, 0, 0, 0xf5, 0, 0, 0, 0, 0];
/// Well below the time for which any sender waits.
const RECEIPT_INTERVAL: Duration = Duration::from_millis(500);
/// Half of the shortest `wal_sender_timeout`.
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
/// Less data causes neither a receipt nor a report. A link that passes only small packets delivers less on each new connection.
const STEP_BYTES: u64 = 4 << 10;
const READ_AHEAD_STEP_BYTES: usize = 4 << 10;
const READ_AHEAD_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Clone)]
pub(crate) struct PingTimes {
    pub interval: Duration,
    pub timeout: Duration,
    /// Raises `timeout`, also while the connection is open.
    pub round_trip_ms_max: Arc<AtomicU64>,
}

/// A connection that fails when its other end makes no progress.
pub(crate) struct Monitored {
    stream: Box<dyn ByteStream>,
    times: PingTimes,
    incoming: Frames,
    outgoing: Frames,
    /// When bytes last arrived, or a blocked write continued.
    progress_at: Instant,
    /// Set while a ping or a write waits.
    timer: Option<Pin<Box<Sleep>>>,
    is_write_blocked: bool,
    /// See [`Self::poll_read_ahead`].
    read_ahead: Vec<u8>,
    /// The first read after the last write.
    unanswered: Option<Mark>,
    /// The rest of a receipt that is partly written.
    receipt_left: &'static [u8],
    /// See [`crate::Dialer::counting`].
    counter: Option<(watch::Sender<u64>, Mark)>,
}

/// How much data had arrived at some time.
#[derive(Clone, Copy)]
struct Mark {
    at: Instant,
    data_bytes: u64,
}

impl Mark {
    fn is_step_after(self, earlier: Self, interval: Duration) -> bool {
        self.data_bytes >= earlier.data_bytes + STEP_BYTES && self.at >= earlier.at + interval
    }
}

impl Monitored {
    pub fn accepted(stream: Box<dyn ByteStream>, times: PingTimes) -> Self {
        Self {
            stream,
            times,
            incoming: Frames::from_client(),
            outgoing: Frames::default(),
            progress_at: Instant::now(),
            timer: None,
            is_write_blocked: false,
            read_ahead: Vec::new(),
            unanswered: None,
            receipt_left: &[],
            counter: None,
        }
    }

    pub fn dialed(stream: Box<dyn ByteStream>, times: PingTimes, counter: Option<watch::Sender<u64>>) -> Self {
        Self {
            incoming: Frames::default(),
            outgoing: Frames::from_client(),
            counter: counter.map(|counter| (counter, Mark { at: Instant::now(), data_bytes: 0 })),
            ..Self::accepted(stream, times)
        }
    }

    fn note_received(&mut self, bytes: &[u8], context: &mut Context<'_>) {
        self.incoming.advance(bytes);
        self.progress_at = Instant::now();
        let now = Mark { at: self.progress_at, data_bytes: self.incoming.data_bytes };

        if let Some((counter, reported)) = &mut self.counter
            && now.is_step_after(*reported, REPORT_INTERVAL)
        {
            counter.send_modify(|total| *total += now.data_bytes - reported.data_bytes);
            *reported = now;
        }

        let is_due = now.is_step_after(*self.unanswered.get_or_insert(now), RECEIPT_INTERVAL);
        if is_due && self.outgoing.is_at_gap() && self.receipt_left.is_empty() {
            self.unanswered = Some(now);
            self.send_receipt(context);
        }
    }

    /// Never waits. The next read or write reports a broken connection.
    fn send_receipt(&mut self, context: &mut Context<'_>) {
        if let Poll::Ready(Ok(written)) = Pin::new(&mut self.stream).poll_write(context, &RECEIPT) {
            self.receipt_left = &RECEIPT[written..];
            drop(Pin::new(&mut self.stream).poll_flush(context));
        }
    }

    fn poll_finish_receipt(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.receipt_left.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, self.receipt_left))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.receipt_left = &self.receipt_left[written..],
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Runs a write, a flush or the shutdown.
    fn poll_output<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut Box<dyn ByteStream>>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let result = match self.poll_finish_receipt(context)? {
            Poll::Ready(()) => operation(Pin::new(&mut self.stream), context),
            Poll::Pending => Poll::Pending,
        };

        let was_blocked = std::mem::replace(&mut self.is_write_blocked, result.is_pending());
        if result.is_pending() {
            return self.poll_dead(context).map(Err);
        }
        if was_blocked {
            self.progress_at = Instant::now();
        }
        result
    }

    fn note_sent(&mut self, bytes: &[u8], context: &Context<'_>) {
        let pings = self.outgoing.pings;
        self.outgoing.advance(bytes);
        self.unanswered = None;
        if self.outgoing.pings > pings {
            // The next read starts the timer.
            self.timer = None;
            context.waker().wake_by_ref();
        }
    }

    /// Ready when a ping or a write has waited for the timeout, and nothing has moved for one interval more.
    fn poll_dead(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        let waits = self.is_write_blocked || self.outgoing.pings > self.incoming.pongs;
        if !waits || self.incoming.is_foreign {
            self.timer = None;
            return Poll::Pending;
        }

        let round_trip = Duration::from_millis(self.times.round_trip_ms_max.load(Ordering::Relaxed));
        let timeout = self.times.timeout.max(round_trip);
        loop {
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + timeout)));
            ready!(timer.poll_unpin(context));

            let deadline = self.progress_at + self.times.interval + timeout;
            if deadline > timer.deadline() {
                timer.as_mut().reset(deadline);
            } else if self.poll_read_ahead(context).is_pending() {
                let why = format!("the other end has not responded for {:.0?}", self.progress_at.elapsed());
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
            }
        }
    }

    /// Ready if unread bytes have arrived. h2 reads nothing, not even receipts, while a ping or its answer waits for a blocked write.
    fn poll_read_ahead(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.read_ahead.len() >= READ_AHEAD_BYTES_MAX {
            return Poll::Pending;
        }

        let mut bytes = vec![0; READ_AHEAD_STEP_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        if ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer)).is_err() || buffer.filled().is_empty() {
            return Poll::Pending;
        }

        self.read_ahead.extend_from_slice(buffer.filled());
        self.progress_at = Instant::now();
        context.waker().wake_by_ref();
        Poll::Ready(())
    }
}

impl AsyncRead for Monitored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if !self.read_ahead.is_empty() {
            let count = self.read_ahead.len().min(buffer.remaining());
            buffer.put_slice(self.read_ahead.drain(..count).as_slice());
        } else if Pin::new(&mut self.stream).poll_read(context, buffer)?.is_pending() {
            return self.poll_dead(context).map(Err);
        }

        self.note_received(&buffer.filled()[before..], context);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Monitored {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(self.poll_output(context, |stream, context| stream.poll_write(context, bytes)))?;
        self.note_sent(&bytes[..written], context);
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.poll_output(context, |stream, context| stream.poll_write_vectored(context, slices)))?;

        let mut left = written;
        for slice in slices {
            let count = left.min(slice.len());
            self.note_sent(&slice[..count], context);
            left -= count;
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(context, AsyncWrite::poll_shutdown)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests;
