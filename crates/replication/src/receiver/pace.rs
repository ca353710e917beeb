//! The timers of a walreceiver: timeout, pings, acknowledgements, and the pauses between attempts.

use crate::error::TimedOut;

use super::config::ReceiverTiming;

/// Invariant: at most one ping is sent between two messages of the upstream.
#[derive(Debug)]
pub(super) struct Pace {
    timing: ReceiverTiming,
    last_message_ms: u64,
    ping_sent: bool,
    last_ack_ms: u64,
    /// Failures since the last `Started`.
    failed_attempts: u32,
}

impl Pace {
    pub(super) fn new(timing: ReceiverTiming, now_ms: u64) -> Self {
        Self { timing, last_message_ms: now_ms, ping_sent: false, last_ack_ms: now_ms, failed_attempts: 0 }
    }

    pub(super) fn set_timing(&mut self, timing: ReceiverTiming) {
        self.timing = timing;
    }

    /// The upstream has sent a message, or a part of one.
    pub(super) fn message_received(&mut self, now_ms: u64) {
        self.last_message_ms = now_ms;
        self.ping_sent = false;
    }

    /// The handshake is complete.
    pub(super) fn started(&mut self, now_ms: u64) {
        self.failed_attempts = 0;
        self.last_ack_ms = now_ms;
        self.message_received(now_ms);
    }

    /// An acknowledgement is sent; with `with_ping` it requests a reply.
    pub(super) fn ack_sent(&mut self, now_ms: u64, with_ping: bool) {
        self.last_ack_ms = now_ms;
        self.ping_sent |= with_ping;
    }

    /// Counts a failed attempt and returns the pause before the next one.
    pub(super) fn next_pause_ms(&mut self) -> u64 {
        let ReceiverTiming { pause_min_ms, pause_max_ms, .. } = self.timing;
        let pause_ms = pause_min_ms.saturating_mul(1 << self.failed_attempts.min(16)).min(pause_max_ms);
        self.failed_attempts = self.failed_attempts.saturating_add(1);
        pause_ms
    }

    pub(super) fn ping_is_due(&self, now_ms: u64) -> bool {
        let timeout_ms = self.timing.timeout_ms;
        timeout_ms > 0 && !self.ping_sent && now_ms.saturating_sub(self.last_message_ms) >= timeout_ms / 2
    }

    pub(super) fn ack_is_due(&self, now_ms: u64) -> bool {
        let interval_ms = self.timing.status_interval_ms;
        interval_ms > 0 && now_ms.saturating_sub(self.last_ack_ms) >= interval_ms
    }

    /// The error if the upstream has been silent for the whole timeout.
    pub(super) fn timed_out(&self, now_ms: u64) -> Option<TimedOut> {
        let (timeout_ms, silent_ms) = (self.timing.timeout_ms, now_ms.saturating_sub(self.last_message_ms));
        (timeout_ms > 0 && silent_ms >= timeout_ms).then_some(TimedOut { peer: "upstream", silent_ms, timeout_ms })
    }

    /// When the next timer expires. `open` means that pings and acknowledgements can be sent.
    pub(super) fn deadline_ms(&self, open: bool) -> Option<u64> {
        let ReceiverTiming { timeout_ms, status_interval_ms, .. } = self.timing;
        let wait_ms = if self.ping_sent || !open { timeout_ms } else { timeout_ms / 2 };
        let timeout_at_ms = (timeout_ms > 0).then(|| self.last_message_ms.saturating_add(wait_ms));
        let ack_at_ms = (open && status_interval_ms > 0).then(|| self.last_ack_ms.saturating_add(status_interval_ms));
        timeout_at_ms.into_iter().chain(ack_at_ms).min()
    }
}
