//! The IO of a walreceiver. The [`WalReceiver`] decides what to do. A [`WalReceiverIo`] carries out those actions on the
//! connection and on the standby's WAL, and reports the results to the walreceiver.
//!
//! It runs on the receiving node, in the task of [`mod@crate::follow`] or [`mod@crate::fetch`]. That task also
//! waits for other events, so it may drop a [step](WalReceiverIo::step) at any point. Nothing is lost then, because all
//! unfinished futures are stored in its fields.
//!
//! Sending an acknowledgement has priority over receiving a message, because commits on the primary wait for it.

use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use understudy_api::error::{Reason, RpcError};
use understudy_api::internal;
use understudy_api::internal::replication_client::ReplicationClient;
use understudy_net::dial::describe;
use understudy_net::{Dialer, MemberChannel, Tuning};
use understudy_types::{Lsn, Position, TimelineHistory, WatchReceiverExt};

use crate::MESSAGE_BYTES_MAX;
use crate::activity::{Activity, note_time};
use crate::apply_pace::ApplyPace;
use crate::error::Failure;
use crate::log::{LogError, LogSink};
use crate::message::{FromStandby, FromUpstream, Start};
use crate::receiver::{Action, ReceiverConfig, ReceiverTiming, WalReceiver};
use crate::serve::is_not_a_member;
use crate::waits::{changed, elapsed_ms, next_poll, wait_until};

/// How many messages may wait for the connection. An acknowledgement is created only when there is room for it.
const OUTBOUND_MESSAGES_MAX: usize = 4;

/// An interval that in effect turns the pings of HTTP/2 off. Such a ping would keep the upstream from reading
/// acknowledgements while its socket is full. The stream has its own pings.
const NO_PINGS: Duration = Duration::from_secs(24 * 60 * 60);
/// How long sent bytes may stay unacknowledged by TCP before the operating system ends the connection. This limit
/// applies only if `wal_receiver_timeout` is disabled.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(10);

/// An attempt to open a stream.
type OpenFuture = Pin<Box<dyn Future<Output = Result<Box<OpenStream>, OpenError>> + Send>>;

/// What has woken a step.
enum Event {
    /// The written, flushed or applied position of the standby's WAL has moved.
    LogMoved,
    /// The switch to a new timeline has finished or failed.
    SwitchEnded(Result<(), String>),
    /// The attempt to open a stream has succeeded or failed.
    OpenEnded(Result<Box<OpenStream>, OpenError>),
    /// The channel to the upstream has room for a message.
    Writable,
    Incoming(Result<Option<internal::FromUpstream>, tonic::Status>),
    /// Bytes have arrived, which may be only a part of a message.
    BytesArrived,
    /// A deadline of the walreceiver has come.
    Tick,
}

/// Why no stream was opened.
enum OpenError {
    /// The call that opens the stream has failed with this status.
    Refused(Box<tonic::Status>),
    /// There is no connection, or the upstream has not answered in time.
    Unreachable(String),
}

impl From<String> for OpenError {
    fn from(reason: String) -> Self {
        Self::Unreachable(reason)
    }
}

/// The two halves of a new stream, and the connection that carries them.
struct OpenStream {
    channel: MemberChannel,
    outbound: mpsc::Sender<internal::FromStandby>,
    inbound: Streaming<internal::FromUpstream>,
}

/// How to reach the upstream, and the configuration of the walreceiver.
#[derive(Debug, Clone)]
pub struct StreamConfig {
    pub dialer: Dialer,
    /// `host:port` of the upstream.
    pub address: String,
    pub receiver: ReceiverConfig,
}

/// A walreceiver with its log and its connection.
pub(crate) struct WalReceiverIo<L> {
    pub(crate) receiver: WalReceiver,
    /// The bytes received from the upstream, including those of unfinished messages: see [`Dialer::counting`].
    pub(crate) received_bytes: watch::Receiver<u64>,
    /// When WAL, or a part of a message, last arrived.
    pub(crate) last_data_at: Option<Instant>,
    pub(crate) activity: Activity,
    log: Arc<L>,
    dialer: Dialer,
    address: String,
    timing: ReceiverTiming,
    /// Time zero of the walreceiver's clock.
    began: Instant,
    /// Defers the safe LSN while nobody reads, so that the standby applies WAL in batches.
    apply_pace: ApplyPace,
    written: watch::Receiver<Lsn>,
    flushed: watch::Receiver<Lsn>,
    visible: watch::Receiver<Position>,
    /// The connection to the upstream. It is kept at the end of a timeline, so that the next stream can use it.
    channel: Option<MemberChannel>,
    /// The attempt to open a stream, while one is in progress.
    opening: Option<OpenFuture>,
    outbound: Option<mpsc::Sender<internal::FromStandby>>,
    inbound: Option<Streaming<internal::FromUpstream>>,
    /// The switch to a new timeline, while one runs on the blocking pool.
    switching: Option<JoinHandle<Result<(), LogError>>>,
}

impl<L: LogSink> WalReceiverIo<L> {
    pub(crate) fn new(log: Arc<L>, config: StreamConfig, history: TimelineHistory) -> Self {
        let StreamConfig { dialer, address, receiver } = config;
        let (dialer, received_bytes) = dialer.counting();
        let timing = receiver.timing;

        // Subscribe before reading the positions, so that no change in between is missed.
        let written = log.written();
        let flushed = log.flushed();
        let visible = log.visible();

        // The walreceiver starts at time zero, because this clock starts now.
        let receiver = WalReceiver::new(receiver, log.positions(), history, 0);
        Self {
            receiver,
            received_bytes,
            last_data_at: None,
            activity: Activity::default(),
            log,
            dialer,
            address,
            timing,
            began: Instant::now(),
            apply_pace: ApplyPace::default(),
            written,
            flushed,
            visible,
            channel: None,
            opening: None,
            outbound: None,
            inbound: None,
            switching: None,
        }
    }

    /// Changes the timing of the walreceiver at once. The timeouts of the connection change only with the next
    /// connection.
    pub(crate) fn set_timing(&mut self, timing: ReceiverTiming) {
        self.timing = timing;
        self.receiver.set_timing(timing);
    }

    /// Carries out the due actions, then waits for one event and handles it. The future may be dropped at any point.
    pub(crate) async fn step(&mut self) {
        self.run_actions();

        let now_ms = self.now_ms();
        let deadline = next_poll(self.began, self.receiver.deadline_ms(), now_ms);
        let has_message = self.receiver.wants_to_transmit(now_ms);
        let wants_input = self.receiver.wants_input();
        let wants_all_positions = self.receiver.wants_all_positions();

        // The order of the branches is their priority: all that leads to an acknowledgement comes before the next
        // message.
        let event = tokio::select! {
            biased;
            () = changed(&mut self.flushed) => Event::LogMoved,
            () = changed(&mut self.written), if wants_all_positions => Event::LogMoved,
            () = changed(&mut self.visible), if wants_all_positions => Event::LogMoved,
            result = switch_result(&mut self.switching) => Event::SwitchEnded(result),
            result = open_result(&mut self.opening) => Event::OpenEnded(result),
            () = wait_for_room(&mut self.outbound), if has_message => Event::Writable,
            message = next_message(&mut self.inbound), if wants_input => Event::Incoming(message),
            () = changed(&mut self.received_bytes) => Event::BytesArrived,
            () = wait_until(deadline) => Event::Tick,
        };

        let now_ms = self.now_ms();
        match event {
            Event::LogMoved => self.read_positions(),
            Event::SwitchEnded(result) => self.on_switch_ended(result, now_ms),
            Event::OpenEnded(result) => self.on_open_ended(result, now_ms),
            Event::Writable => self.transmit(now_ms),
            Event::Incoming(message) => self.on_incoming(message, now_ms),
            Event::BytesArrived => {
                self.last_data_at = Some(Instant::now());
                self.receiver.handle_bytes(now_ms);
            }
            Event::Tick => self.receiver.handle_tick(now_ms),
        }

        self.run_actions();
    }

    /// Closes the connection, and waits for a timeline switch that is still running. Afterwards, nothing of this link
    /// touches the log.
    pub(crate) async fn finish(mut self) {
        self.release_deferred_safe();
        self.disconnect();

        if let Some(switching) = self.switching.take()
            && let Err(error) = switching.await
        {
            tracing::warn!(%error, "the switch to a new timeline was interrupted");
        }
    }

    /// Gives the walreceiver a new timeline history from the cluster state.
    pub(crate) fn set_history(&mut self, history: TimelineHistory) {
        let now_ms = self.now_ms();
        self.receiver.handle_history(history, now_ms);
        self.run_actions();
    }

    fn now_ms(&self) -> u64 {
        elapsed_ms(self.began)
    }

    /// Carries out all actions that the walreceiver has ready.
    fn run_actions(&mut self) {
        let mut has_appended = false;
        while let Some(action) = self.receiver.poll_action(self.now_ms()) {
            // A safe LSN is never deferred beyond the end of its stream or timeline.
            if !matches!(action, Action::Append { .. } | Action::AdvanceSafe(_)) {
                self.release_deferred_safe();
            }

            match action {
                Action::Connect(start) => self.opening = Some(self.open(start)),
                Action::Disconnect => self.disconnect(),
                Action::Append { start, bytes } => {
                    has_appended = true;
                    self.append(start, bytes);
                }
                // Only a safe LSN that comes with WAL may be deferred.
                Action::AdvanceSafe(lsn) if has_appended => self.offer_safe(lsn),
                Action::AdvanceSafe(lsn) => self.log.advance_safe(lsn),
                Action::SwitchTimeline(history) => {
                    let log = Arc::clone(&self.log);
                    // The switch creates and syncs files, which would block other tasks on this thread.
                    self.switching = Some(tokio::task::spawn_blocking(move || log.begin_timeline(&history)));
                }
            }
        }

        // Nothing stays deferred while the upstream wants to know what is applied. That is so while commits use
        // `remote_write` or `remote_apply`, and once no WAL has arrived for a moment.
        if self.receiver.wants_all_positions() {
            self.release_deferred_safe();
        }
    }

    /// Queues received WAL for writing, and tells the walreceiver the result.
    fn append(&mut self, start: Lsn, bytes: Bytes) {
        match self.log.receive(start, bytes) {
            Ok(end) => {
                self.last_data_at = Some(Instant::now());
                self.receiver.appended(end);
            }
            Err(error) => {
                let now_ms = self.now_ms();
                self.receiver.log_failed(error.to_string(), now_ms);
            }
        }
    }

    /// Passes a safe LSN to the log, unless the [`ApplyPace`] defers it.
    fn offer_safe(&mut self, safe: Lsn) {
        let now_ms = self.now_ms();
        if self.log.take_was_read() {
            self.apply_pace.note_reader(now_ms);
        }

        if let Some(safe) = self.apply_pace.offer(safe, now_ms) {
            self.log.advance_safe(safe);
        }
    }

    /// Passes the deferred safe LSN to the log, if there is one.
    fn release_deferred_safe(&mut self) {
        if let Some(safe) = self.apply_pace.take() {
            self.log.advance_safe(safe);
        }
    }

    /// Drops the previous stream, and returns a future that opens the next one within the connect timeout.
    fn open(&mut self, start: Start) -> OpenFuture {
        self.outbound = None;
        self.inbound = None;
        self.activity.start = Some(Position::new(start.timeline, start.start_lsn));

        let timeout = Duration::from_millis(self.timing.connect_timeout_ms);
        let opening = open_stream(self.channel.clone(), self.dialer.clone(), self.address.clone(), self.timing, start);
        let address = self.address.clone();
        Box::pin(async move {
            match tokio::time::timeout(timeout, opening).await {
                Ok(outcome) => outcome,
                Err(_) => Err(format!("{address} did not answer within {} ms", timeout.as_millis()).into()),
            }
        })
    }

    fn disconnect(&mut self) {
        self.channel = None;
        self.opening = None;
        self.outbound = None;
        self.inbound = None;
    }

    /// Sends the next acknowledgement. The channel must have room for it.
    fn transmit(&mut self, now_ms: u64) {
        let Some(outbound) = &self.outbound else { return };
        let Some(message) = self.receiver.poll_transmit(now_ms) else { return };

        // Only this task sends, so there is still room. A closed stream is detected by its inbound half.
        match outbound.try_send(message.into()) {
            Ok(()) => note_time(&mut self.activity.reply_at),
            Err(error) => tracing::debug!(%error, "could not send an acknowledgement"),
        }
    }

    fn on_open_ended(&mut self, result: Result<Box<OpenStream>, OpenError>, now_ms: u64) {
        self.opening = None;
        match result {
            Ok(stream) => {
                let OpenStream { channel, outbound, inbound } = *stream;
                self.channel = Some(channel);
                self.outbound = Some(outbound);
                self.inbound = Some(inbound);
                self.receiver.handle_connected(now_ms);
            }
            Err(OpenError::Unreachable(reason)) => {
                self.receiver.handle_connect_failed(Failure::Connect { reason }, now_ms)
            }
            Err(OpenError::Refused(status)) => match lost_segment(&status) {
                Some(segment) => {
                    self.receiver.handle_wal_gone(segment, status.message().to_owned(), now_ms);
                }
                None => self.receiver.handle_connect_failed(failure_of(&status), now_ms),
            },
        }
    }

    /// Handles what the inbound half has returned: a message, the end of the stream, or an error.
    fn on_incoming(&mut self, incoming: Result<Option<internal::FromUpstream>, tonic::Status>, now_ms: u64) {
        match incoming {
            Ok(Some(message)) => match FromUpstream::try_from(message) {
                Ok(message) => self.on_message(message, now_ms),
                Err(error) => self.on_closed(Some(error.to_string()), now_ms),
            },
            Ok(None) => self.on_closed(None, now_ms),
            Err(status) => match lost_segment(&status) {
                Some(segment) => {
                    self.inbound = None;
                    self.receiver.handle_wal_gone(segment, status.message().to_owned(), now_ms);
                }
                None => self.on_closed(Some(describe(&status)), now_ms),
            },
        }
    }

    fn on_message(&mut self, message: FromUpstream, now_ms: u64) {
        note_time(&mut self.activity.message_at);

        if let FromUpstream::Data(data) = &message {
            // The log must know the traced commits before it receives their WAL.
            if !data.marks.is_empty() {
                self.log.mark(&data.marks);
            }
        } else {
            // A message without WAL ends the batch that the standby is collecting to apply.
            self.release_deferred_safe();
        }

        self.receiver.handle_message(message, now_ms);
    }

    /// Handles the end of the stream. `error` is `None` if the upstream has ended the stream cleanly.
    fn on_closed(&mut self, error: Option<String>, now_ms: u64) {
        self.inbound = None;
        self.receiver.handle_closed(error, now_ms);
    }

    fn on_switch_ended(&mut self, result: Result<(), String>, now_ms: u64) {
        self.switching = None;
        match result {
            Ok(()) => self.receiver.switched(now_ms),
            Err(reason) => self.receiver.log_failed(reason, now_ms),
        }
    }

    /// Gives the walreceiver the present positions of the standby's WAL.
    fn read_positions(&mut self) {
        // The order of these reads ensures applied <= flushed <= written.
        let applied = self.visible.get_and_update().lsn;
        let flushed = self.flushed.get_and_update();
        let written = self.written.get_and_update();
        self.receiver.set_positions(written, flushed, applied);
    }
}

/// Opens a stream, with `start` as its first message. Connects first if there is no `channel` yet.
async fn open_stream(
    channel: Option<MemberChannel>,
    dialer: Dialer,
    address: String,
    timing: ReceiverTiming,
    start: Start,
) -> Result<Box<OpenStream>, OpenError> {
    let channel = match channel {
        Some(channel) => channel,
        None => MemberChannel::connect(&dialer, &address, &tuning(&timing)).await.map_err(|error| error.to_string())?,
    };

    // The upstream answers the call only after it has read `Start`, so that message is queued first.
    let (outbound, messages) = mpsc::channel(OUTBOUND_MESSAGES_MAX);
    outbound.try_send(FromStandby::Start(start).into()).map_err(|error| error.to_string())?;

    let mut client = ReplicationClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let answer = client.stream(ReceiverStream::new(messages)).await;
    let inbound = answer.map_err(|status| OpenError::Refused(Box::new(status)))?.into_inner();
    Ok(Box::new(OpenStream { channel, outbound, inbound }))
}

/// Returns the file name of a WAL segment if `status` says that the upstream has removed the segment or found it
/// damaged.
fn lost_segment(status: &tonic::Status) -> Option<String> {
    let error = RpcError::from_status(status)?;
    if !matches!(error.reason, Reason::WalRemoved | Reason::WalDamaged) {
        return None;
    }
    Some(error.get("segment").unwrap_or_default().to_owned())
}

/// Converts the status with which the opening of a stream has failed.
fn failure_of(refusal: &tonic::Status) -> Failure {
    let reason = describe(refusal);
    if is_not_a_member(refusal) { Failure::NotAMember { reason } } else { Failure::Connect { reason } }
}

/// The settings of the connection to the upstream.
fn tuning(timing: &ReceiverTiming) -> Tuning {
    let unacknowledged_max = if timing.timeout_ms == 0 { Some(UNACKNOWLEDGED_MAX) } else { None };
    let connect_timeout = Duration::from_millis(timing.connect_timeout_ms);
    Tuning { connect_timeout, ping_interval: NO_PINGS, sends_progress_pings: false, unacknowledged_max, ..Tuning::PEER }
}

/// Waits for the end of the timeline switch. Never returns if none is running.
async fn switch_result(switching: &mut Option<JoinHandle<Result<(), LogError>>>) -> Result<(), String> {
    let Some(task) = switching else { return pending().await };
    match task.await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Waits for the end of the attempt to open a stream. Never returns if none is in progress.
async fn open_result(opening: &mut Option<OpenFuture>) -> Result<Box<OpenStream>, OpenError> {
    let Some(opening) = opening else { return pending().await };
    opening.await
}

/// Waits until there is room for a message. Never returns without an open stream: a closed stream is detected by its
/// inbound half.
async fn wait_for_room(outbound: &mut Option<mpsc::Sender<internal::FromStandby>>) {
    let Some(sender) = outbound else { return pending().await };
    match sender.reserve().await {
        Ok(permit) => drop(permit),
        Err(_) => pending().await,
    }
}

/// Waits for the next message of the upstream. Never returns if there is no stream.
async fn next_message(
    inbound: &mut Option<Streaming<internal::FromUpstream>>,
) -> Result<Option<internal::FromUpstream>, tonic::Status> {
    let Some(stream) = inbound else { return pending().await };
    stream.message().await
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An upstream of 0.5.0 would stop reading acknowledgements at a ping, and then commit without its standbys.
    #[test]
    fn a_standby_sends_no_ping_of_http_2() {
        let tuning = tuning(&ReceiverTiming::default());
        assert!(!tuning.sends_progress_pings);
        assert!(tuning.ping_interval >= NO_PINGS);
    }
}
