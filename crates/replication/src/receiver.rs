//! The walreceiver as a state machine without IO: it decides how a standby reacts to the stream of its upstream.
//!
//! | event | result |
//! |---|---|
//! | start: the WAL ends at 0/01000100 on timeline 1, and the primary is on timeline 2 | `Connect` with `Start` |
//! | `Started` from the primary of timeline 2 | `AdvanceSafe`, a first acknowledgement, catchup |
//! | `Data` from 0/01000100 on | `Append`, `AdvanceSafe` |
//! | the standby has written, flushed or applied WAL | one acknowledgement of all new positions, at once |
//! | the same, but the last `Data` says that only flushes are awaited | the other positions wait for the next flush, or 10 ms |
//! | bytes of an unfinished message arrive | the timeout begins anew; an acknowledgement tells the upstream |
//! | `EndOfTimeline` 2 at 0/01000500 | `SwitchTimeline` once the cluster state contains timeline 2, then `Connect` |
//! | the stream ends otherwise, breaks, or is silent for the timeout | `Disconnect`, then `Connect` after a pause |
//!
//! Each followed upstream has a task that owns a `WalReceiver` ([`crate::follow()`], or [`crate::fetch()`] for the
//! winner of an election). Times are milliseconds of the task's monotonic clock. The task carries out the actions from
//! `poll_action` in order. It calls `poll_transmit` only when there is room to send a message, so acknowledgements
//! never queue up.
//!
//! INV-SEALED: the standby appends and acknowledges nothing before `Started` has named exactly the timeline of the
//! primary to follow, which must not be below the standby's seal. To seal, the node first stops the task and waits for
//! its end, so no acknowledgement is sent afterwards.
//!
//! The walreceiver rejects WAL that does not continue the standby's WAL, and does not begin a timeline that the cluster
//! state does not contain. It stops reading while the standby's disk is more than [`AHEAD_BYTES_MAX`] behind, which
//! bounds the memory (`wants_input`).

use std::collections::VecDeque;

use understudy_rules::health::observation::StreamState;
use understudy_rules::sync::AckPosition;
use understudy_types::{Lsn, TimelineHistory, TimelineId};

use crate::error::Failure;
use crate::message::{Ack, FromStandby, FromUpstream};

use self::pace::Pace;
use self::phase::Phase;

pub use self::config::{Action, LogPositions, ReceiverConfig, ReceiverTiming};

mod config;
mod messages;
mod pace;
mod phase;

/// The maximum amount of received WAL that is not written to files yet. Above it, the stream is not read.
pub const AHEAD_BYTES_MAX: u64 = 32 << 20;

/// How long after the last WAL the positions that no commit awaits may stay unacknowledged.
const UNAWAITED_DELAY_MS: u64 = 10;

/// The state machine of one followed upstream.
///
/// Invariants: an acknowledgement never exceeds the positions of the standby's WAL; the standby's WAL is a prefix of
/// the upstream's.
#[derive(Debug)]
pub struct WalReceiver {
    config: ReceiverConfig,
    history: TimelineHistory,
    own: LogPositions,
    phase: Phase,
    actions: VecDeque<Action>,
    pace: Pace,
    failure: Option<Failure>,
    upstream_end: Lsn,
    upstream_safe: Lsn,
    caught_up: bool,
    ack_due: bool,
    /// See [`Ack::is_receiving`].
    is_receiving: bool,
    acked: AckPosition,
    only_flushes_until_ms: Option<u64>,
}

impl WalReceiver {
    /// The first [`Self::poll_action`] connects.
    pub fn new(config: ReceiverConfig, own: LogPositions, history: TimelineHistory, now_ms: u64) -> Self {
        Self {
            pace: Pace::new(config.timing, now_ms),
            config,
            history,
            own,
            phase: Phase::Pause { until_ms: now_ms },
            actions: VecDeque::new(),
            failure: None,
            upstream_end: Lsn::INVALID,
            upstream_safe: Lsn::INVALID,
            caught_up: false,
            ack_due: false,
            is_receiving: false,
            acked: AckPosition::default(),
            only_flushes_until_ms: None,
        }
    }

    pub fn set_timing(&mut self, timing: ReceiverTiming) {
        self.config.timing = timing;
        self.pace.set_timing(timing);
    }

    /// Startup while not connected; streaming after the standby has reached the end of the upstream's WAL once.
    pub fn state(&self) -> StreamState {
        match self.phase {
            Phase::Open { .. } if self.caught_up => StreamState::Streaming,
            Phase::Open { .. } => StreamState::Catchup,
            Phase::Pause { .. } | Phase::Connecting | Phase::Handshake => StreamState::Startup,
            Phase::AwaitHistory { .. } | Phase::Switching { .. } | Phase::Done => StreamState::Startup,
        }
    }

    /// Why the last attempt failed; `None` after a `Started`.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.as_ref()
    }

    /// The end of the upstream's WAL, from its last message.
    pub fn upstream_end(&self) -> Lsn {
        self.upstream_end
    }

    /// The safe LSN, from the last message of the upstream.
    pub fn upstream_safe(&self) -> Lsn {
        self.upstream_safe
    }

    /// Whether a fetch is complete.
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// The timeline that must appear in the cluster state before streaming continues.
    pub fn awaited_timeline(&self) -> Option<TimelineId> {
        match self.phase {
            Phase::AwaitHistory { next, .. } => Some(next),
            Phase::Pause { .. } | Phase::Connecting | Phase::Handshake => None,
            Phase::Open { .. } | Phase::Switching { .. } | Phase::Done => None,
        }
    }

    /// Whether to read from the stream. False while too much received WAL is still to be written.
    pub fn wants_input(&self) -> bool {
        self.own.end.saturating_since(self.own.written) < AHEAD_BYTES_MAX
    }

    /// The next action for the caller.
    pub fn poll_action(&mut self, now_ms: u64) -> Option<Action> {
        if let Some(action) = self.actions.pop_front() {
            return Some(action);
        }
        match self.phase {
            Phase::Pause { until_ms } if until_ms <= now_ms => match self.next_timeline() {
                Some(next) => {
                    self.phase = Phase::Switching { next };
                    Some(Action::SwitchTimeline(self.history.up_to(next)))
                }
                None => {
                    self.phase = Phase::Connecting;
                    Some(Action::Connect(self.start_message()))
                }
            },
            Phase::Pause { .. } | Phase::Connecting | Phase::Handshake => None,
            Phase::Open { .. } | Phase::AwaitHistory { .. } | Phase::Switching { .. } | Phase::Done => None,
        }
    }

    /// Whether [`Self::poll_transmit`] has a message.
    pub fn wants_to_transmit(&self, now_ms: u64) -> bool {
        let Phase::Open { .. } = self.phase else { return false };
        let moved = self.config.fetch.is_none() && self.has_moved();
        self.ack_due || self.is_receiving || moved || self.pace.ack_is_due(now_ms) || self.pace.ping_is_due(now_ms)
    }

    /// Whether a position has moved since the last acknowledgement. Commits at level `remote_write` wait for the
    /// written position, at `on` for the flushed one, and at `remote_apply` for the applied one.
    fn has_moved(&self) -> bool {
        let AckPosition { write, flush, apply } = self.acked;
        self.own.flushed > flush
            || (self.wants_all_positions() && (self.own.written > write || self.own.applied > apply))
    }

    /// Whether [`Self::set_positions`] must also be called when only the written or the applied position has moved.
    pub fn wants_all_positions(&self) -> bool {
        self.only_flushes_until_ms.is_none()
    }

    /// The next acknowledgement. Must be called only when there is room to send it.
    pub fn poll_transmit(&mut self, now_ms: u64) -> Option<FromStandby> {
        if !self.wants_to_transmit(now_ms) {
            return None;
        }
        let Phase::Open { upstream } = self.phase else { return None };
        let reply_requested = self.pace.ping_is_due(now_ms);
        self.pace.ack_sent(now_ms, reply_requested);
        self.ack_due = false;
        let LogPositions { written, flushed, applied, .. } = self.own;
        self.acked = match self.config.fetch {
            None => AckPosition { write: written, flush: flushed, apply: applied },
            // A fetching node has sealed, so it only shows that it is alive and acknowledges no position (INV-SEALED).
            Some(_) => AckPosition::default(),
        };
        let is_receiving = std::mem::take(&mut self.is_receiving);
        Some(FromStandby::Ack(Ack { timeline: upstream, position: self.acked, reply_requested, is_receiving }))
    }

    /// When to call [`Self::handle_tick`], [`Self::poll_action`] and [`Self::poll_transmit`] again if there is no other
    /// event.
    pub fn deadline_ms(&self) -> Option<u64> {
        match self.phase {
            Phase::Pause { until_ms } => Some(until_ms),
            Phase::Handshake => self.pace.deadline_ms(false),
            Phase::Open { .. } => self.pace.deadline_ms(true).into_iter().chain(self.only_flushes_until_ms).min(),
            Phase::Connecting | Phase::AwaitHistory { .. } | Phase::Switching { .. } | Phase::Done => None,
        }
    }

    /// Checks the timeout.
    pub fn handle_tick(&mut self, now_ms: u64) {
        self.only_flushes_until_ms.take_if(|until_ms| *until_ms <= now_ms);
        match self.phase {
            Phase::Handshake | Phase::Open { .. } => {}
            Phase::Pause { .. } | Phase::Connecting | Phase::AwaitHistory { .. } => return,
            Phase::Switching { .. } | Phase::Done => return,
        }
        if !self.wants_input() {
            // The stream is not read at the moment, so the upstream is not to blame.
            self.pace.message_received(now_ms);
        } else if let Some(timed_out) = self.pace.timed_out(now_ms) {
            self.fail(timed_out.into(), now_ms);
        }
    }

    /// The stream is open and `Start` is sent.
    pub fn handle_connected(&mut self, now_ms: u64) {
        if self.phase == Phase::Connecting {
            self.phase = Phase::Handshake;
            self.pace.message_received(now_ms);
        }
    }

    /// The stream could not be opened.
    pub fn handle_connect_failed(&mut self, failure: Failure, now_ms: u64) {
        if self.phase == Phase::Connecting {
            self.fail(failure, now_ms);
        }
    }

    /// The stream has ended. `broken` is the error; `None` for a clean end.
    pub fn handle_closed(&mut self, broken: Option<String>, now_ms: u64) {
        match self.phase {
            Phase::Handshake | Phase::Open { .. } => {
                let failure = broken.map_or(Failure::Ended, |reason| Failure::Broken { reason });
                self.fail(failure, now_ms);
            }
            // The stream has ended with an end message, or there is none.
            Phase::AwaitHistory { .. } | Phase::Switching { .. } | Phase::Done => {}
            Phase::Pause { .. } | Phase::Connecting => {}
        }
    }

    /// The upstream refuses or ends the stream because the next WAL is removed or damaged.
    pub fn handle_wal_gone(&mut self, segment: String, reason: String, now_ms: u64) {
        match self.phase {
            Phase::Connecting | Phase::Handshake | Phase::Open { .. } => {
                self.fail(Failure::WalGone { segment, reason }, now_ms);
            }
            Phase::Pause { .. } | Phase::AwaitHistory { .. } | Phase::Switching { .. } | Phase::Done => {}
        }
    }

    /// The file name of the next segment if the upstream has removed it or found it damaged, so that the standby must
    /// be seeded.
    pub fn wal_gone(&self) -> Option<&str> {
        match &self.failure {
            Some(Failure::WalGone { segment, .. }) => Some(segment),
            Some(_) | None => None,
        }
    }

    /// Bytes have arrived that complete no message yet.
    pub fn handle_bytes(&mut self, now_ms: u64) {
        self.pace.message_received(now_ms);
        // While WAL waits for the disk, only writing it is progress. Otherwise commits would keep waiting for a disk that hangs.
        self.is_receiving = self.own.written == self.own.end;
    }

    pub fn handle_message(&mut self, message: FromUpstream, now_ms: u64) {
        let outcome = match (self.phase, message) {
            (Phase::Handshake, FromUpstream::Started(started)) => self.on_started(started, now_ms),
            (Phase::Handshake, FromUpstream::Stopping { reason }) => Err(Failure::Stopping { reason }),
            (Phase::Handshake, other) => Err(unexpected(&other, "before Started")),
            (Phase::Open { .. }, message) => self.on_message(message, now_ms),
            // The stream has already ended. The remaining messages are ignored.
            (Phase::Pause { .. } | Phase::Connecting | Phase::AwaitHistory { .. }, _) => Ok(()),
            (Phase::Switching { .. } | Phase::Done, _) => Ok(()),
        };
        if let Err(failure) = outcome {
            self.fail(failure, now_ms);
        }
    }

    /// The result of [`Action::Append`]: the new end of the standby's WAL.
    pub fn appended(&mut self, end: Lsn) {
        self.own.end = end;
        self.update_caught_up();
    }

    /// [`Action::Append`] or [`Action::SwitchTimeline`] has failed.
    pub fn log_failed(&mut self, reason: String, now_ms: u64) {
        self.fail(Failure::Log { reason }, now_ms);
    }

    /// The positions of the standby's WAL have moved. They are read one after another, so each one is limited to the
    /// one before it.
    pub fn set_positions(&mut self, written: Lsn, flushed: Lsn, applied: Lsn) {
        self.own.written = written.min(self.own.end);
        self.own.flushed = flushed.min(self.own.written);
        self.own.applied = applied.min(self.own.flushed);
    }

    /// The timeline history of the cluster state has changed.
    pub fn handle_history(&mut self, history: TimelineHistory, now_ms: u64) {
        self.history = history;
        if let Phase::AwaitHistory { next, switch_lsn } = self.phase
            && let Err(failure) = self.try_switch(next, switch_lsn)
        {
            self.fail(failure, now_ms);
        }
    }

    /// [`Action::SwitchTimeline`] is done.
    pub fn switched(&mut self, now_ms: u64) {
        if let Phase::Switching { next } = self.phase {
            self.own.timeline = next;
            self.phase = Phase::Pause { until_ms: now_ms };
        }
    }

    fn update_caught_up(&mut self) {
        if let Phase::Open { upstream } = self.phase
            && self.own.timeline == upstream
            && self.own.end >= self.upstream_end
        {
            self.caught_up = true;
        }
    }

    fn fail(&mut self, failure: Failure, now_ms: u64) {
        self.failure = Some(failure);
        self.phase = Phase::Pause { until_ms: now_ms.saturating_add(self.pace.next_pause_ms()) };
        self.actions.push_back(Action::Disconnect);
    }
}

fn unexpected(message: &FromUpstream, when: &'static str) -> Failure {
    Failure::Unexpected { message: message.name(), when }
}

#[cfg(test)]
mod tests;
