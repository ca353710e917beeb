//! The task that runs the walsender of one stream, on the upstream. The [`WalSender`] decides what to send, and this
//! task does the IO: it reads the WAL, sends the messages, and passes the standby's acknowledgements to the node.
//!
//! A message is created only when the channel has room for it, so each stream keeps only a few messages in memory.
//!
//! Recent WAL is in a ring buffer in memory, which the task reads directly. The WAL for a slow standby comes from the
//! segment files. Those are read on the blocking pool, because a stalled disk would otherwise block the other tasks of
//! the thread, and with them the heartbeats.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use understudy_api::error::RpcError;
use understudy_api::internal;
use understudy_engine::Mark;
use understudy_rules::health::observation::StreamState;
use understudy_rules::sync::{AckPosition, ConnectionId};
use understudy_types::{Lsn, NodeId, WatchReceiverExt};
use understudy_wal::segment::segment_file_name_at;
use understudy_wal::{Chunk, Decoder, Wal, WalError, WalReader};

use crate::hooks::{StandbyInfo, UpstreamHooks};
use crate::message::{FromStandby, FromUpstream};
use crate::padding::omit_zeros;
use crate::sender::{Transmit, WalSender};
use crate::serve::{SenderPermit, not_a_member};
use crate::waits::{changed, elapsed_ms, next_poll, wait_until};

/// How long the last message of a stream waits for a standby that does not read. The message only gives the reason for
/// the end, so losing it on a slow link does no harm.
const LAST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay before a standby is refused because of damaged WAL. The standby retries at once, and every attempt reads
/// the damaged WAL again.
const DAMAGE_PAUSE: Duration = Duration::from_secs(1);

/// The channel to the standby. An error ends the stream.
type Outbound = mpsc::Sender<Result<internal::FromUpstream, Status>>;

/// The registration of a standby with the node, through which the standby's acknowledgements count for commits.
/// Dropping the registration unregisters the standby.
pub(crate) struct Registration<H: UpstreamHooks> {
    hooks: Arc<H>,
    connection: ConnectionId,
    standby: StandbyInfo,
    /// The state that was last reported to the node.
    state: StreamState,
}

impl<H: UpstreamHooks> Registration<H> {
    pub(crate) fn new(hooks: Arc<H>, connection: ConnectionId, standby: StandbyInfo) -> Self {
        Self { hooks, connection, standby, state: StreamState::Startup }
    }

    fn set_state(&mut self, state: StreamState) {
        if self.state != state {
            self.state = state;
            self.hooks.state(self.connection, state);
        }
    }

    /// Reports that the WAL up to `sent` is handed to the connection.
    fn report_sent(&self, sent: Lsn) {
        self.hooks.sent(self.connection, sent);
    }

    /// Reports that a piece of WAL is about to be sent. Returns the traced commits in that piece.
    fn report_sending(&self, standby: NodeId, piece: Range<Lsn>, read_began: std::time::Instant) -> Vec<Mark> {
        self.hooks.sending(standby, piece, read_began)
    }

    /// Reports an acknowledgement, unless another process has taken the place of the standby's process since the stream
    /// began (INV-ONE-PROCESS).
    fn report_ack(&self, position: AckPosition) {
        if !self.hooks.has_rival(self.standby.node, self.standby.incarnation) {
            self.hooks.ack(self.connection, position);
        }
    }
}

impl<H: UpstreamHooks> Drop for Registration<H> {
    fn drop(&mut self) {
        self.hooks.disconnected(self.connection);
    }
}

/// The state of one stream.
pub(crate) struct WalSenderTask<H: UpstreamHooks> {
    pub(crate) sender: WalSender,
    pub(crate) standby: NodeId,
    /// Reads the WAL from where the last message ended. `None` only while a read runs on the blocking pool.
    pub(crate) reader: Option<WalReader>,
    /// The decoder for [`Self::check_first_record`]. `None` after the first piece of WAL.
    pub(crate) first_record: Option<Decoder>,
    /// `None` for a fetch and for a standby on an ancestor timeline, because their acknowledgements do not count.
    pub(crate) registration: Option<Registration<H>>,
    /// Whether the receiver is the winner of an election, which fetches the WAL that it lacks.
    pub(crate) is_fetch: bool,
    pub(crate) hooks: Arc<H>,
    pub(crate) wal: Wal,
    /// The end of the WAL, including what is not flushed yet.
    pub(crate) appended: watch::Receiver<Lsn>,
    pub(crate) safe: watch::Receiver<Lsn>,
    /// The permit that counts this stream against the limit of walsenders. It also tells when the standby has connected
    /// again.
    pub(crate) admission: SenderPermit,
    /// Cancelled when the timeline is no longer served.
    pub(crate) ended: CancellationToken,
    /// Cancelled when the node shuts down.
    pub(crate) stop: CancellationToken,
}

/// What has woken the task.
enum Event<'a> {
    /// The stream must end, for this reason.
    Stop(&'static str),
    Incoming(Result<Option<internal::FromStandby>, Status>),
    /// The channel to the standby has room for a message.
    Writable(mpsc::Permit<'a, Result<internal::FromUpstream, Status>>),
    WalAppended,
    SafeMoved,
    /// A deadline of the walsender has come.
    Tick,
}

/// Why WAL could not be read.
enum ReadError {
    Wal(Box<WalError>),
    /// The task on the blocking pool failed.
    Task(String),
}

/// Whether the standby is still there.
#[derive(PartialEq, Eq)]
enum ConnectionState {
    Open,
    Closed,
}

impl<H: UpstreamHooks> WalSenderTask<H> {
    /// Runs the stream to its end. After an error, the last message tells the standby the reason.
    pub(crate) async fn run(mut self, mut inbound: Streaming<internal::FromStandby>, outbound: Outbound) {
        let standby = self.hooks.name_of(self.standby);
        tracing::info!(standby, from = %self.sender.sent(), "walsender started");
        let outcome = self.stream(&mut inbound, &outbound).await;

        // Unregister first, so that the standby's acknowledgements no longer count while the last message waits.
        self.registration = None;

        let sent = self.sender.sent();
        match outcome {
            Ok(()) => tracing::info!(standby, %sent, "walsender ended"),
            Err(status) => {
                tracing::warn!(standby, %sent, reason = status.message(), "walsender ended");
                if tokio::time::timeout(LAST_MESSAGE_TIMEOUT, outbound.send(Err(status))).await.is_err() {
                    tracing::debug!(standby, "the standby did not read the reason for the end of its stream");
                }
            }
        }
    }

    /// Handles events until the walsender has sent its last message, the standby is gone, or an error occurs.
    async fn stream(
        &mut self,
        inbound: &mut Streaming<internal::FromStandby>,
        outbound: &Outbound,
    ) -> Result<(), Status> {
        let began = Instant::now();
        // Once the stream is stopping, this is the time until which its last message may wait for room.
        let mut give_up_at: Option<Instant> = None;

        while !self.sender.is_ended() {
            let now_ms = elapsed_ms(began);
            let has_message = self.sender.wants_to_transmit(now_ms);
            let poll_at = next_poll(began, self.sender.deadline_ms(), now_ms);
            let is_stopping = give_up_at.is_some();
            let event = tokio::select! {
                biased;
                reason = stop_reason(&self.stop, &self.ended, &self.admission), if !is_stopping => Event::Stop(reason),
                message = inbound.message() => Event::Incoming(message),
                room = outbound.reserve(), if has_message => match room {
                    Ok(permit) => Event::Writable(permit),
                    Err(_) => return Ok(()),
                },
                () = changed(&mut self.appended) => Event::WalAppended,
                () = changed(&mut self.safe) => Event::SafeMoved,
                () = wait_until(poll_at) => Event::Tick,
                () = wait_until(give_up_at) => return Ok(()),
            };

            let now_ms = elapsed_ms(began);
            match event {
                Event::Stop(reason) => {
                    self.sender.stop(reason);

                    // If the standby has connected again, there is no wait, because its new stream starts only after
                    // the end of this one.
                    let timeout =
                        if self.admission.replaced.is_cancelled() { Duration::ZERO } else { LAST_MESSAGE_TIMEOUT };
                    give_up_at = Some(Instant::now() + timeout);
                }
                Event::Incoming(message) => {
                    if self.on_message(message, now_ms)? == ConnectionState::Closed {
                        return Ok(());
                    }
                }
                Event::Writable(permit) => {
                    // The standby may have been removed from the cluster since the stream began.
                    if !self.hooks.is_member(self.standby) {
                        return Err(not_a_member(self.standby));
                    }
                    if let Some(message) = self.next_message(now_ms).await? {
                        permit.send(Ok(self.to_wire(message)));
                    }
                }
                Event::WalAppended => {
                    self.sender.set_end(self.appended.get_and_update());
                    // Ask after reading the end. A commit announces its durability level before it is appended, so the
                    // answer covers all commits up to that end.
                    self.sender.set_only_flush_awaited(self.hooks.is_only_flush_awaited());
                }
                Event::SafeMoved => self.sender.set_safe(self.safe.get_and_update()),
                Event::Tick => {}
            }

            // Check the timers after every event, because with steady commits there may be no tick.
            self.sender.handle_tick(now_ms).map_err(|error| Status::deadline_exceeded(error.to_string()))?;

            let state = self.sender.state();
            if let Some(registration) = &mut self.registration {
                registration.set_state(state);
            }
        }
        Ok(())
    }

    /// Handles what the standby has sent. After the handshake, only acknowledgements are valid.
    fn on_message(
        &mut self,
        message: Result<Option<internal::FromStandby>, Status>,
        now_ms: u64,
    ) -> Result<ConnectionState, Status> {
        // A standby disconnects with a clean end or with a connection error. Neither needs an answer.
        let message = match message {
            Ok(Some(message)) => message,
            Ok(None) => return Ok(ConnectionState::Closed),
            Err(status) if is_connection_error(&status) => return Ok(ConnectionState::Closed),
            Err(status) => return Err(Status::invalid_argument(status.message())),
        };

        let ack = match FromStandby::try_from(message) {
            Ok(FromStandby::Ack(ack)) => ack,
            Ok(FromStandby::Start(_)) => return Err(Status::invalid_argument("the standby sent Start a second time")),
            Err(error) => return Err(Status::invalid_argument(error.to_string())),
        };

        let position =
            self.sender.handle_ack(&ack, now_ms).map_err(|error| Status::invalid_argument(error.to_string()))?;
        if let Some(registration) = &self.registration {
            registration.report_ack(position);
        }
        Ok(ConnectionState::Open)
    }

    /// Builds the message that the walsender wants to send, and reads the WAL for it. Returns `None` if no message is
    /// due.
    async fn next_message(&mut self, now_ms: u64) -> Result<Option<FromUpstream>, Status> {
        let Some(transmit) = self.sender.poll_transmit(now_ms) else { return Ok(None) };

        let message = match transmit {
            Transmit::Started(started) => FromUpstream::Started(started),
            Transmit::Keepalive(keepalive) => FromUpstream::Keepalive(keepalive),
            Transmit::EndOfTimeline { next, switch_lsn } => FromUpstream::EndOfTimeline { next, switch_lsn },
            Transmit::FetchDone => FromUpstream::FetchDone,
            Transmit::Stopping { reason } => FromUpstream::Stopping { reason },
            Transmit::Read { from, upto, bytes_max } => {
                let read_began = std::time::Instant::now();
                let chunk = self.read_twice_if_damaged(from, upto, bytes_max).await?;
                let Some(chunk) = chunk else {
                    return Err(Status::internal(format!("the WAL has no complete record between {from} and {upto}")));
                };
                self.check_first_record(&chunk)?;

                let piece = chunk.start..chunk.end;
                let mut data = self.sender.data(chunk.start, chunk.bytes);
                if let Some(registration) = &self.registration {
                    data.marks = registration.report_sending(self.standby, piece, read_began);
                    registration.report_sent(self.sender.sent());
                }
                FromUpstream::Data(data)
            }
        };
        Ok(Some(message))
    }

    fn to_wire(&self, message: FromUpstream) -> internal::FromUpstream {
        let mut message = internal::FromUpstream::from(message);
        if let Some(internal::from_upstream::Message::Data(data)) = &mut message.message {
            omit_zeros(data, self.wal.segment_size());
        }
        message
    }

    /// Checks that the first piece of WAL begins with a record. If no record begins where the standby's WAL ends, that
    /// WAL is not a prefix of this node's. Later pieces are not checked.
    fn check_first_record(&mut self, chunk: &Chunk) -> Result<(), Status> {
        let Some(decoder) = self.first_record.take() else { return Ok(()) };
        match decoder.decode(chunk.start, &chunk.bytes).next() {
            Some(Ok(_)) => Ok(()),
            Some(Err(error)) => Err(not_a_prefix(chunk.start, &error)),
            None => Err(Status::internal(format!("the WAL has no record at {}", chunk.start))),
        }
    }

    /// Reads the next piece of WAL, which begins at `from`. Damage is reported only if a second read finds it, too.
    async fn read_twice_if_damaged(&mut self, from: Lsn, upto: Lsn, bytes_max: usize) -> Result<Option<Chunk>, Status> {
        let mut result = self.read(upto, bytes_max).await;
        if matches!(&result, Err(ReadError::Wal(error)) if is_corrupt(error)) {
            result = self.read(upto, bytes_max).await;
        }

        match result {
            Ok(chunk) => Ok(chunk),
            Err(ReadError::Wal(error)) if is_corrupt(&error) && !self.is_fetch => {
                Err(self.report_damage(from, *error).await)
            }
            Err(error) => Err(self.report_read_error(from, upto, error)),
        }
    }

    /// Reports damaged WAL to the node and to the log, and returns the status for the standby that needs this WAL.
    async fn report_damage(&self, from: Lsn, error: WalError) -> Status {
        let (segment, at, why) = if let WalError::Corrupt { segment, lsn, expected, found } = error {
            (segment, lsn, format!("expected {expected}, found {found}"))
        } else {
            (segment_file_name_at(&self.wal.history(), from, self.wal.segment_size()), from, error.to_string())
        };

        tokio::select! {
            () = tokio::time::sleep(DAMAGE_PAUSE) => {}
            reason = stop_reason(&self.stop, &self.ended, &self.admission) => return Status::unavailable(reason),
        }

        // The first read begins where the standby has asked. If no record begins there, intact WAL looks damaged, and
        // it is the standby's WAL that is wrong.
        if self.first_record.is_some() {
            let wal = self.wal.clone();
            match tokio::task::spawn_blocking(move || wal.is_record_end(from)).await {
                Ok(Ok(true)) => {}
                Ok(Err(error)) if is_corrupt(&error) => {}
                Ok(Ok(false)) => return not_a_prefix(from, &"a record spans this position"),
                Ok(Err(error)) => return Status::internal(error.to_string()),
                Err(error) => return Status::internal(error.to_string()),
            }
        }

        let standby = self.hooks.name_of(self.standby);
        let needs_seed = self.hooks.on_damaged_wal(self.standby, at);
        tracing::error!(standby, %segment, %at, why, seeds = needs_seed, "a standby needs wal that is damaged on this node");

        if needs_seed {
            let message = format!(
                "requested WAL segment {segment} is damaged on this node at {at}: {why}; the standby must be seeded"
            );
            return RpcError::wal_damaged(message, &segment, from).into();
        }
        Status::internal(format!(
            "WAL segment {segment} is damaged on this node at {at}: {why}; if no other node takes over, \
             remove the standby from the sync list so that it is seeded"
        ))
    }

    /// Logs a failed read, and returns the status for the standby. WAL that was removed is not logged here, and has its
    /// own error reason, so that the standby can ask for a seed.
    fn report_read_error(&self, from: Lsn, upto: Lsn, error: ReadError) -> Status {
        let why = match error {
            ReadError::Wal(error) => {
                if let WalError::Removed { asked, first, segment } = &*error {
                    return RpcError::wal_removed(error.to_string(), segment, *asked, *first).into();
                }
                error.to_string()
            }
            ReadError::Task(why) => why,
        };

        tracing::error!(standby = self.hooks.name_of(self.standby), %from, %upto, %why, "cannot read wal");
        Status::internal(format!("cannot read WAL from {from} to {upto}: {why}"))
    }

    /// Reads the next piece of WAL: from memory if it is there, and otherwise from the segment files.
    async fn read(&mut self, upto: Lsn, bytes_max: usize) -> Result<Option<Chunk>, ReadError> {
        let Some(mut reader) = self.reader.take() else {
            return Err(ReadError::Task("the last read did not finish".to_owned()));
        };

        let mut result = reader.read_from_memory(upto, bytes_max);
        if let Ok(None) = result {
            // The reader moves to the blocking pool, and comes back with the result.
            let task = tokio::task::spawn_blocking(move || (reader.read(upto, bytes_max), reader));
            (result, reader) = task.await.map_err(|error| ReadError::Task(error.to_string()))?;
        }

        self.reader = Some(reader);
        result.map_err(|error| ReadError::Wal(Box::new(error)))
    }
}

/// Whether a segment file has invalid content, or the disk cannot read it.
fn is_corrupt(error: &WalError) -> bool {
    matches!(error, WalError::Corrupt { .. } | WalError::Io { .. }) && error.is_file_fault()
}

/// The refusal of a standby whose WAL ends at `end`, where no record of this node ends.
fn not_a_prefix(end: Lsn, why: &dyn std::fmt::Display) -> Status {
    Status::failed_precondition(format!(
        "the standby's WAL is not a prefix of the upstream's, which has no record that ends at {end} ({why})"
    ))
}

/// Waits until the stream must end, and returns the reason.
async fn stop_reason(stop: &CancellationToken, ended: &CancellationToken, admission: &SenderPermit) -> &'static str {
    tokio::select! {
        () = stop.cancelled() => "the upstream is shutting down",
        () = ended.cancelled() => "the upstream no longer serves its timeline",
        () = admission.replaced.cancelled() => "the standby has connected again",
    }
}

/// Whether `status` means that the connection has failed, and not that a message was invalid.
fn is_connection_error(status: &Status) -> bool {
    use tonic::Code;
    matches!(status.code(), Code::Unknown | Code::Cancelled | Code::Unavailable)
}
