//! Receives the messages of one watch from whichever node answers, and keeps the position between nodes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};
use tracing::Instrument;
use understudy_api::v1;
use understudy_types::{Backoff, Position};

use super::crowd::{LOUD_WATCHES_MAX, Pulse};
use crate::client::{Client, with_timeout};
use crate::error::Error;
use crate::kv::read::ReadPreference;
use crate::transport::call::position;
use crate::transport::classify::{Next, classify, describe};
use crate::transport::last_byte::LastByte;
use crate::transport::link::Link;
use crate::transport::nodes::kv;
use crate::transport::spread::ReadTarget;

/// A node sends progress about once a second. After this time without a byte, the watch moves to another node.
const SILENCE_MIN: Duration = Duration::from_secs(4);
/// The time doubles up to this while nodes stay silent, because many watches may share a slow connection.
const SILENCE_MAX: Duration = Duration::from_secs(128);
/// Asks for progress only after this many seconds.
const PROGRESS_HEADER: &str = "understudy-watch-progress";
const QUIET_SECONDS: u64 = 60;
/// A stream has no backlog if a message takes this long.
const DRAINED_WAIT: Duration = Duration::from_millis(100);
/// The pause before a watch continues. It doubles while streams end before their second message.
const BACKOFF: Backoff = Backoff::from_millis(10, 1_000);
/// After this many streams in a row that end with a refusal before their second message, the refusal is final.
const REFUSALS_MAX: u32 = 8;

pub(super) struct Follower {
    client: Client,
    /// Its `after` is the position of the last message.
    request: v1::WatchRequest,
    preference: ReadPreference,
    may_be_quiet: bool,
    source: Option<Source>,
    silence: Duration,
    backoff: Backoff,
    refusals: u32,
}

/// The stream from one node.
struct Source {
    /// How often the client had moved to another cluster when this was made.
    moves: u64,
    address: String,
    messages: Streaming<v1::WatchResponse>,
    last_byte: LastByte,
    /// `None` unless the watch is quiet.
    pulse: Option<Arc<Pulse>>,
    /// Occupies a place on the connection.
    _link: Arc<Link>,
}

impl Source {
    /// `None` if the node is silent.
    async fn receive(&mut self, silence_max: Duration) -> Option<Result<Option<v1::WatchResponse>, Status>> {
        self.last_byte.restart();
        let Some(pulse) = &self.pulse else {
            return self.last_byte.wait(silence_max, self.messages.message()).await.ok();
        };

        let silence_max = silence_max + Duration::from_secs(QUIET_SECONDS);
        tokio::select! {
            biased;
            message = self.last_byte.wait(silence_max, self.messages.message()) => message.ok(),
            () = pulse.stopped() => self.last_byte.wait(DRAINED_WAIT, self.messages.message()).await.ok(),
        }
    }
}

impl Follower {
    pub(super) async fn begin(
        client: Client,
        mut request: v1::WatchRequest,
        preference: ReadPreference,
        may_be_quiet: bool,
    ) -> Result<Self, Error> {
        // A standby that lags would begin with changes that the caller has already seen.
        let first = match preference {
            ReadPreference::Any if request.after.is_none() => ReadPreference::Primary,
            ReadPreference::Any
            | ReadPreference::Primary
            | ReadPreference::PreferStandby
            | ReadPreference::Endpoints => preference,
        };
        let (source, start) = open(client.clone(), request.clone(), first, may_be_quiet).await?;
        request.after = request.after.or(start);
        let source = Some(source);
        Ok(Self {
            client,
            request,
            preference,
            may_be_quiet,
            source,
            silence: SILENCE_MIN,
            backoff: BACKOFF,
            refusals: 0,
        })
    }

    pub(super) fn position(&self) -> Position {
        position(self.request.after)
    }

    /// The next commit or progress.
    pub(super) async fn next(&mut self) -> Result<v1::WatchResponse, Error> {
        loop {
            let mut source = match self.source.take() {
                Some(source) => source,
                None => self.open_again().await?,
            };
            let asked_at = Instant::now();
            let status = match source.receive(self.silence).await {
                Some(Ok(Some(message))) => {
                    if message.changes.is_empty() {
                        self.client.look_for_move();
                    }
                    self.silence = SILENCE_MIN;
                    self.backoff = BACKOFF;
                    self.refusals = 0;

                    // The next cluster has no earlier changes, so the backlog of this one comes first.
                    let is_over = asked_at.elapsed() >= DRAINED_WAIT && source.moves != self.client.moves();
                    self.source = (!is_over).then_some(source);
                    if message.changes.is_empty() && position(message.position) < self.position() {
                        // The node has not reached the position of the watch yet.
                        continue;
                    }
                    self.request.after = message.position;
                    return Ok(message);
                }
                Some(Ok(None)) => ended(),
                Some(Err(status)) => status,
                None => {
                    self.silence = (self.silence * 2).min(SILENCE_MAX);
                    Status::unavailable("the node sends no progress")
                }
            };
            tracing::debug!(address = source.address, why = describe(&status), "continuing a watch at another node");
            self.client.avoid(source.address.clone());
            drop(source);
            // A refusal may concern one node or one token, so a new request decides. But nodes may accept each new
            // request, and then fail at the same commit.
            if let Next::Reject(error) = classify(&status).next {
                self.refusals += 1;
                if self.refusals >= REFUSALS_MAX {
                    return Err(ReadTarget::Changes.refused(error));
                }
            }
            sleep(self.backoff.next_pause()).await;
        }
    }

    /// Runs in a task, because a watch that nobody reads must not keep its turn to open.
    async fn open_again(&self) -> Result<Source, Error> {
        let mut task = JoinSet::new();
        let opening = open(self.client.clone(), self.request.clone(), self.preference, self.may_be_quiet);
        task.spawn(opening.in_current_span());
        let opened = task.join_next().await.expect("there is a task");
        Ok(opened.map_err(|error| Error::unavailable(error.to_string(), None))??.0)
    }
}

/// Starts a stream at some node, and waits for its first message, which tells where it begins.
async fn open(
    client: Client,
    request: v1::WatchRequest,
    preference: ReadPreference,
    may_be_quiet: bool,
) -> Result<(Source, Option<v1::Position>), Error> {
    let began = Instant::now();
    let deadline = client.options().deadline;
    let turn = timeout(deadline, client.watches().openings.acquire()).await;
    let _turn = turn.map_err(|_| client.timed_out("the watch has not begun"))?;

    let send = |address: &str, left| {
        let link = client.nodes().watch_link(address)?;
        let mut request = with_timeout(request.clone(), left);
        let is_quiet = may_be_quiet && client.nodes().watches_at(address) > LOUD_WATCHES_MAX;
        if is_quiet {
            request.metadata_mut().insert(PROGRESS_HEADER, MetadataValue::from(QUIET_SECONDS));
        }

        let pulse = is_quiet.then(|| Pulse::of(&client, address));
        let address = address.to_owned();
        let moves = client.moves();
        let attempt = async move {
            let (observed, last_byte) = LastByte::observe(Link::clone(&link));
            let mut messages = kv(observed).watch(request).await?.into_inner();
            let first = messages.message().await?.ok_or_else(ended)?;
            Ok((Source { moves, address, messages, last_byte, pulse, _link: link }, first.position))
        };
        Ok(attempt.boxed())
    };
    client.at_any_node(deadline.saturating_sub(began.elapsed()), preference, ReadTarget::Changes, send).await
}

fn ended() -> Status {
    Status::unavailable("the node ended the watch")
}
