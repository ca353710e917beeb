//! Scans: the requested range, and the stream of entries.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_types::{Position, SessionToken};

use crate::classify::{Next, classify};
use crate::client::Client;
use crate::error::ClientError;
use crate::read::{ReadOptions, ReadPreference, parse_token};

/// A scan continues at another node when its node sends nothing for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// The pause before a scan continues after a failure.
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// A range of keys, read in byte order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use]
pub struct Scan {
    start: Bytes,
    end: Bytes,
    limit: u64,
    pub(crate) options: ReadOptions,
}

impl Scan {
    pub fn all() -> Self {
        Self::default()
    }

    /// The keys from `start`, inclusive, to `end`, exclusive. An empty `end` means no upper bound.
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { start: start.into(), end: end.into(), ..Self::default() }
    }

    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let start = prefix.into();
        let end = after_prefix(&start);
        Self { start, end, ..Self::default() }
    }

    /// The first key after the range; empty if there is no upper bound.
    pub fn end(&self) -> &Bytes {
        &self.end
    }

    /// The maximum number of entries; zero means no limit.
    pub fn limit(mut self, entries: u64) -> Self {
        self.limit = entries;
        self
    }

    /// Reads what one of the given endpoints has applied, instead of a linearizable read at the primary.
    pub fn eventual(self) -> Self {
        self.read(ReadOptions::eventual().preference(ReadPreference::Endpoints))
    }

    pub fn read(mut self, options: ReadOptions) -> Self {
        self.options = options;
        self
    }

    pub(crate) fn to_wire(&self) -> v1::ScanRequest {
        v1::ScanRequest {
            start: self.start.clone(),
            end: self.end.clone(),
            limit: self.limit,
            options: Some(self.options.to_wire()),
        }
    }
}

/// The first key after all keys that begin with `prefix`; empty when there is none.
fn after_prefix(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte != 0xff).map_or(0, |last| last + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub key: Bytes,
    pub value: Bytes,
    /// The position of the commit that wrote the value.
    pub version: Position,
}

/// The answer of one node to a scan or to the rest of one.
pub(crate) struct Part {
    stream: Streaming<v1::ScanResponse>,
    /// The entries of the last message that were not taken yet.
    entries: VecDeque<v1::Entry>,
    position: Position,
    token: Option<SessionToken>,
}

impl Part {
    /// Waits for the first message, so that a refusal can be retried.
    pub(crate) async fn begin(mut stream: Streaming<v1::ScanResponse>) -> Result<Self, Status> {
        let first = receive(&mut stream).await?.unwrap_or_default();
        let position = first.read_position.map(Position::from).unwrap_or_default();
        Ok(Self { stream, entries: first.entries.into(), position, token: parse_token(&first.token) })
    }
}

async fn receive(stream: &mut Streaming<v1::ScanResponse>) -> Result<Option<v1::ScanResponse>, Status> {
    timeout(IDLE_MAX, stream.message()).await.map_err(|_| idle()).flatten()
}

/// The entries of one scan, all read at one position.
///
/// When the node fails, the scan continues at the same position on another one. An error ends the stream; the entries
/// before it are valid.
pub struct ScanStream {
    client: Client,
    part: Part,
    /// What to request if the node fails: the entries after those of `part`. Its first key was already received, unless
    /// none was.
    rest: Scan,
    has_received: bool,
    /// Since when nodes have failed without sending a new entry.
    failing_since: Option<Instant>,
    ended: bool,
}

impl ScanStream {
    pub(crate) fn new(client: Client, scan: Scan, part: Part) -> Self {
        let options = ReadOptions::at(part.position).preference(scan.options.preference);
        let rest = scan.read(options);
        let mut stream = Self { client, part, rest, has_received: false, failing_since: None, ended: false };
        stream.note_entries();
        stream
    }

    /// Stands for the position of the scan; `None` when the node sent no token.
    pub fn token(&self) -> Option<SessionToken> {
        self.part.token
    }

    /// The position at which all entries are read; zero when the node did not send it.
    pub fn position(&self) -> Position {
        self.part.position
    }

    /// The next entry; `None` after the last one.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node could continue the scan until the deadline, and
    /// [`ClientError::Invalid`] when the history no longer reaches back to the position of the scan.
    pub async fn next(&mut self) -> Option<Result<Entry, ClientError>> {
        loop {
            if let Some(v1::Entry { key, value, version }) = self.part.entries.pop_front() {
                let version = version.map(Position::from).unwrap_or_default();
                return Some(Ok(Entry { key, value, version }));
            }
            if self.ended {
                return None;
            }
            match receive(&mut self.part.stream).await {
                Ok(Some(message)) => {
                    self.part.entries = message.entries.into();
                    self.note_entries();
                }
                Ok(None) => self.ended = true,
                Err(status) => {
                    if let Err(error) = self.resume(&status).await {
                        self.ended = true;
                        return Some(Err(error));
                    }
                }
            }
        }
    }

    /// Shortens the rest by the entries that have just arrived.
    fn note_entries(&mut self) {
        let Some(last) = self.part.entries.back() else { return };
        self.rest.start = last.key.clone();
        (self.has_received, self.failing_since) = (true, None);
        if self.rest.limit > 0 {
            self.rest.limit = self.rest.limit.saturating_sub(self.part.entries.len() as u64);
            self.ended = self.rest.limit == 0;
        }
    }

    /// Requests the rest from another node, or from the same one once it answers again.
    async fn resume(&mut self, status: &Status) -> Result<(), ClientError> {
        let failed = classify(status);
        // If the token has ended during the scan, the next request logs in again.
        if let Next::Reject(error) = failed.next
            && error.reason != Reason::Unauthenticated
        {
            return Err(ClientError::refused(error));
        }
        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        if self.part.position == Position::default() || failing_since.elapsed() >= self.client.options().deadline {
            return Err(ClientError::Unavailable { why: format!("the scan ended early: {}", failed.why) });
        }
        tracing::debug!(why = failed.why, "continuing a scan at another node");
        sleep(RESUME_PAUSE).await;
        let mut rest = self.rest.clone();
        if self.has_received && rest.limit > 0 {
            rest.limit += 1;
        }
        self.part = self.client.begin_scan(&rest).await?;
        // The last received key comes again: the next possible key, one byte longer, may exceed the limit of keys.
        if self.has_received {
            self.part.entries.pop_front();
        }
        self.note_entries();
        Ok(())
    }

    /// Converts the scan into a stream of [`futures`].
    pub fn into_stream(self) -> BoxStream<'static, Result<Entry, ClientError>> {
        futures::stream::unfold(self, |mut scan| async move { scan.next().await.map(|entry| (entry, scan)) }).boxed()
    }
}

fn idle() -> Status {
    Status::unavailable(format!("the node sent nothing for {} s", IDLE_MAX.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_prefix_ends_before_the_next_prefix() {
        assert_eq!(after_prefix(b"pkg/"), Bytes::from_static(b"pkg0"));
        assert_eq!(after_prefix(b"a\xff\xff"), Bytes::from_static(b"b"));
        assert_eq!(after_prefix(b"\xff"), Bytes::new());
        assert_eq!(after_prefix(b""), Bytes::new());
    }
}
