//! The task that runs the walreceiver of a standby.
//!
//! The node starts [`follow`] when the cluster state names a primary, and cancels it when the primary changes or when
//! the node seals. The function returns only after its last access to the WAL. No acknowledgement is sent afterwards
//! (INV-SEALED), so the position that the node then reports with its seal covers everything that it has acknowledged.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use understudy_rules::health::observation::StreamState;
use understudy_types::{Lsn, TimelineHistory, WatchExt, WatchReceiverExt};

use crate::activity::Activity;
use crate::error::Failure;
use crate::log::LogSink;
use crate::receiver::ReceiverTiming;
use crate::waits::changed;
use crate::walreceiver::{StreamConfig, WalReceiverIo};

/// A standby without a stream logs a warning after this time. A restart or an election takes less.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The state of a walreceiver, for heartbeats, status and logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverStatus {
    pub state: StreamState,
    /// The end of the upstream's WAL, from its last message; invalid before the first one.
    pub upstream_end: Lsn,
    /// When WAL arrived last. Keepalives do not count. Arriving WAL shows that the primary is alive, even if its heartbeats
    /// are missing.
    pub last_received: Option<Instant>,
    /// Rises while WAL arrives, also within a record.
    pub received_bytes: u64,
    /// Why there is no stream; `None` during a stream and before the end of the first attempt.
    pub problem: Option<String>,
    /// The file name of the next segment if the upstream has removed it or found it damaged, so that this node must be
    /// seeded.
    pub wal_gone: Option<String>,
    pub activity: Activity,
}

impl Default for ReceiverStatus {
    fn default() -> Self {
        Self {
            state: StreamState::Startup,
            upstream_end: Lsn::INVALID,
            last_received: None,
            received_bytes: 0,
            problem: None,
            wal_gone: None,
            activity: Activity::default(),
        }
    }
}

/// Streams from the upstream into `log` until `cancel`. `history` is the timeline history of the cluster state, and
/// `pace` replaces the timing in `config`.
///
/// After a failure the task pauses and connects again. `report` gets the status after each event. It is no channel, because a
/// task that wakes itself makes Tokio wake another thread.
pub async fn follow<L: LogSink>(
    log: Arc<L>,
    mut config: StreamConfig,
    mut pace: watch::Receiver<ReceiverTiming>,
    mut history: watch::Receiver<Arc<TimelineHistory>>,
    cancel: CancellationToken,
    mut report: impl FnMut(ReceiverStatus),
) {
    config.receiver.timing = pace.get_and_update();
    let (upstream_address, timeline) = (config.address.clone(), config.receiver.timeline);
    let known = TimelineHistory::clone(&history.get_and_update());
    let mut io = WalReceiverIo::new(log, config, known);
    let mut problem_log = ProblemLog::default();
    let mut state = StreamState::Startup;
    loop {
        let history_changed = tokio::select! {
            () = cancel.cancelled() => break,
            () = changed(&mut history) => true,
            () = changed(&mut pace) => {
                io.set_timing(pace.get_and_update());
                false
            }
            () = io.step() => false,
        };
        if history_changed {
            let known = TimelineHistory::clone(&history.get_and_update());
            io.set_history(known);
        }
        let new = status_of(&io);
        problem_log.update(new.problem.as_deref(), io.receiver.failure(), &upstream_address);
        if std::mem::replace(&mut state, new.state) != new.state {
            tracing::info!(upstream = %upstream_address, state = state.as_str(), end = %new.upstream_end, "stream state changed");
        }
        report(new);
    }

    let last = ReceiverStatus { state: StreamState::Startup, ..status_of(&io) };
    io.finish().await;
    report(last);
    tracing::info!(upstream = %upstream_address, %timeline, "stopped following the upstream");
}

fn status_of<L: LogSink>(io: &WalReceiverIo<L>) -> ReceiverStatus {
    let awaited = io.receiver.awaited_timeline();
    let waiting = awaited.map(|next| format!("waiting for timeline {next} to appear in the cluster state"));
    ReceiverStatus {
        state: io.receiver.state(),
        upstream_end: io.receiver.upstream_end(),
        last_received: io.last_data_at,
        received_bytes: io.received_bytes.get(),
        problem: io.receiver.failure().map(ToString::to_string).or(waiting),
        wal_gone: io.receiver.wal_gone().map(str::to_owned),
        activity: io.activity,
    }
}

/// Logs why there is no stream: each reason once, and as a warning after [`WARN_AFTER`].
#[derive(Debug, Default)]
struct ProblemLog {
    since: Option<Instant>,
    last_logged: String,
    warned: bool,
}

impl ProblemLog {
    fn update(&mut self, problem: Option<&str>, failure: Option<&Failure>, upstream: &str) {
        let Some(problem) = problem else {
            *self = Self::default();
            return;
        };
        let lasts = self.since.get_or_insert_with(Instant::now).elapsed() >= WARN_AFTER;
        if self.last_logged == problem && (self.warned || !lasts) {
            return;
        }
        if lasts {
            tracing::warn!(%upstream, problem, "still no stream from the upstream; retrying");
        } else if matches!(failure, Some(Failure::NotAMember { .. })) {
            tracing::info!(%upstream, "the primary does not know this node yet, it may still be starting; retrying");
        } else {
            tracing::info!(%upstream, problem, "no stream from the upstream yet; retrying");
        }
        problem.clone_into(&mut self.last_logged);
        self.warned = lasts;
    }
}
