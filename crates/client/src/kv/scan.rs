//! Scans: the requested range, and the stream of entries.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataValue;
use tonic::{Status, Streaming};
use tracing::Instrument;
use understudy_api::error::Reason;
use understudy_api::scan::{EncodedEntries, EntryReader};
use understudy_api::v1;
use understudy_types::{Position, SessionToken};

use crate::client::{Client, with_timeout};
use crate::error::{ClientError, Error};
use crate::kv::keys::{Item, after_key, after_prefix};
use crate::kv::read::{ReadOptions, ReadPreference, parse_token};
use crate::transport::call::position;
use crate::transport::classify::{Next, classify};
use crate::transport::last_byte::LastByte;
use crate::transport::link::Link;
use crate::transport::nodes::kv;
use crate::transport::pipeline::short_scan;

/// A scan continues at another node when its node sends nothing for this long.
const IDLE_MAX: Duration = Duration::from_secs(10);
/// Asks for empty messages while the node passes deleted keys, which can take longer than [`IDLE_MAX`].
const PROGRESS_HEADER: &str = "understudy-scan-progress";

/// The pause before a scan continues after a failure.
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// A range of keys, read in byte order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[must_use]
pub struct Scan {
    pub(crate) start: Bytes,
    pub(crate) end: Bytes,
    pub(crate) limit: u64,
    pub(crate) reverse: bool,
    pub(crate) keys_only: bool,
    pub(crate) options: ReadOptions,
    /// The range before [`Scan::after`] has cut it, and that key, for a later change of the direction.
    pub(crate) uncut: Option<Box<[Bytes; 3]>>,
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

    /// The first key of the range; empty if there is no lower bound.
    pub fn start(&self) -> &Bytes {
        &self.start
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

    /// Begins with the last key of the range.
    pub fn reverse(mut self) -> Self {
        self.reverse = true;
        let Some(uncut) = self.uncut.take() else { return self };
        let [start, end, key] = *uncut;
        Self { start, end, ..self }.after(key)
    }

    /// Begins with the entry that follows `key` in the order of the scan. It never leaves the range, so the key may be a cursor
    /// from a browser. An empty key changes nothing.
    pub fn after(mut self, key: impl Into<Bytes>) -> Self {
        let key = key.into();
        if key.is_empty() {
            return self;
        }

        let (start, end) = self.uncut.take().map_or((self.start, self.end), |uncut| {
            let [start, end, _] = *uncut;
            (start, end)
        });
        let below_end = |key: Bytes| if end.is_empty() { key } else { key.min(end.clone()) };
        (self.start, self.end) = match after_key(&key) {
            _ if self.reverse => (start.clone(), below_end(key.clone()).max(start.clone())),
            next if next.is_empty() => (below_end(key.clone()), below_end(key.clone())),
            next => (below_end(next).max(start.clone()), end.clone()),
        };
        self.uncut = Some(Box::new([start, end, key]));
        self
    }

    /// Leaves the values empty.
    pub fn keys_only(mut self) -> Self {
        self.keys_only = true;
        self
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.start[..] <= *key && (self.end.is_empty() || *key < self.end[..])
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let start = (&self.start).max(&other.start);
        self.contains(start) && other.contains(start)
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
            reverse: self.reverse,
            keys_only: self.keys_only,
        }
    }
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
    /// `None` if one message had all entries.
    stream: Option<Pages>,
    /// The entries of the first message, until the stream takes them.
    first: EncodedEntries,
    position: Position,
    token: Option<SessionToken>,
}

impl Part {
    /// Waits for the first message, so that a refusal can be retried.
    pub(crate) async fn begin(link: Link, request: v1::ScanRequest, left: Duration) -> Result<Self, Status> {
        if let Some(whole) = short_scan(&link, &request, left).await {
            return Ok(Self::new(whole?, None));
        }

        let mut request = with_timeout(request, left);
        request.metadata_mut().insert(PROGRESS_HEADER, MetadataValue::from_static("1"));

        let (link, last_byte) = LastByte::observe(link);
        let messages = kv(link).scan(request).await?.into_inner();
        let mut stream = Pages { messages, last_byte, is_awaited: false };
        let first = stream.receive().await?.unwrap_or_default();
        Ok(Self::new(first, Some(stream)))
    }

    fn new(first: v1::ScanResponse, stream: Option<Pages>) -> Self {
        let position = position(first.read_position);
        Self { stream, first: first.entries, position, token: parse_token(&first.token) }
    }
}

struct Pages {
    messages: Streaming<v1::ScanResponse>,
    last_byte: LastByte,
    /// A dropped call has begun to wait for the next message, and its time still counts.
    is_awaited: bool,
}

impl Pages {
    async fn receive(&mut self) -> Result<Option<v1::ScanResponse>, Status> {
        if !std::mem::replace(&mut self.is_awaited, true) {
            self.last_byte.restart();
        }
        let received = self.last_byte.wait(IDLE_MAX, self.messages.message()).await;
        self.is_awaited = false;
        received.map_err(|_| idle()).flatten()
    }
}

/// The entries of one scan, all read at one position.
///
/// When the node fails, the scan continues at the same position on another one. An error ends the stream; the entries
/// before it are valid.
pub struct ScanStream {
    client: Client,
    part: Part,
    /// The entries of the last message that were not taken yet.
    entries: EntryReader,
    /// What to request if the node fails: the entries after those.
    rest: Scan,
    /// Since when nodes have failed without sending a new entry.
    failing_since: Option<Instant>,
    /// The request for `rest` after `part` has failed. It is a task, so that it outlasts a dropped call, but not the scan.
    resuming: JoinSet<Result<Part, Error>>,
    /// No node has continued the scan after the last failure.
    is_broken: bool,
    ended: bool,
}

impl ScanStream {
    pub(crate) fn new(client: Client, scan: Scan, mut part: Part) -> Self {
        let first = std::mem::take(&mut part.first);
        let options = ReadOptions::at(part.position).preference(scan.options.preference);
        let rest = scan.read(options);
        let mut stream = Self {
            client,
            part,
            entries: EntryReader::default(),
            rest,
            failing_since: None,
            resuming: JoinSet::new(),
            is_broken: false,
            ended: false,
        };
        stream.accept(first);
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

    /// The next entry; `None` after the last one. Cancelling the call skips no entry.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node could continue the scan until the deadline, and
    /// [`ClientError::Invalid`] when the history no longer reaches back to the position of the scan.
    pub async fn next(&mut self) -> Option<Result<Entry, ClientError>> {
        Some(self.next_item().await?.map(|Item { key, value, version, .. }| Entry { key, value, version }))
    }

    /// Like [`ScanStream::next`], with the [`crate::KeyInfo`] of the entry.
    pub async fn next_item(&mut self) -> Option<Result<Item, ClientError>> {
        loop {
            if let Some(entry) = self.entries.next() {
                self.ended |= entry.is_err();
                return Some(entry.map(Item::from_wire).map_err(|error| ended_early(&error.to_string()).into()));
            }
            if self.ended {
                return None;
            }
            if let Err(error) = self.advance().await {
                self.ended = true;
                return Some(Err(error.into()));
            }
        }
    }

    /// The items that have arrived together: at least one, or none after the last. Unlike [`ScanStream::next`], the next call after
    /// an error tries to continue the scan. Cancelling the call skips no item.
    pub async fn next_page(&mut self) -> Result<Vec<Item>, Error> {
        loop {
            let page = self.take_page()?;
            if !page.is_empty() || self.ended {
                return Ok(page);
            }
            self.advance().await?;
        }
    }

    /// Like [`ScanStream::next_page`], but does not wait, so the page may be empty before the end.
    pub fn take_page(&mut self) -> Result<Vec<Item>, Error> {
        let page: Result<Vec<Item>, _> = self.entries.by_ref().map(|entry| entry.map(Item::from_wire)).collect();
        self.ended |= page.is_err();
        page.map_err(|error| ended_early(&error.to_string()))
    }

    /// Whether no further page follows those that have arrived.
    pub fn has_all_pages(&self) -> bool {
        self.ended || self.part.stream.is_none()
    }

    /// Waits for the next message, or for the node that continues the scan.
    async fn advance(&mut self) -> Result<(), Error> {
        if self.is_broken && self.resuming.is_empty() {
            self.failing_since = None;
            self.request_rest(self.client.options().deadline);
        }

        if let Some(resumed) = self.resuming.join_next().await {
            self.part = resumed.map_err(|error| ended_early(&error.to_string()))??;
            self.is_broken = false;
            let first = std::mem::take(&mut self.part.first);
            self.accept(first);
        } else if let Some(stream) = &mut self.part.stream {
            match stream.receive().await {
                Ok(Some(message)) => self.accept(message.entries),
                Ok(None) => self.ended = true,
                Err(status) => self.resume(&status)?,
            }
        } else {
            self.ended = true;
        }
        Ok(())
    }

    /// Takes the entries that have just arrived, and shortens the rest by them.
    fn accept(&mut self, entries: EncodedEntries) {
        let count = entries.len() as u64;
        let last = entries.last_key();
        self.entries = entries.into_iter();

        // A malformed entry ends the scan when it is taken.
        let Some(last) = last.ok().flatten() else { return };
        self.failing_since = None;
        if self.rest.reverse {
            self.rest.end = last;
        } else {
            self.rest.start = after_key(&last);
            self.ended = self.rest.start.is_empty();
        }
        if self.rest.limit > 0 {
            self.rest.limit = self.rest.limit.saturating_sub(count);
            self.ended |= self.rest.limit == 0;
        }
    }

    /// Requests the rest from another node, or from the same one once it answers again.
    fn resume(&mut self, status: &Status) -> Result<(), Error> {
        self.is_broken = true;
        let failed = classify(status);
        // If the token has ended during the scan, the next request logs in again.
        if let Next::Reject(error) = failed.next
            && error.reason != Reason::Unauthenticated
        {
            return Err(Error::refused(error));
        }

        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        let left = self.client.options().deadline.saturating_sub(failing_since.elapsed());
        if self.part.position == Position::default() || left.is_zero() {
            return Err(ended_early(&failed.why));
        }

        tracing::debug!(why = failed.why, "continuing a scan at another node");
        self.request_rest(left);
        Ok(())
    }

    fn request_rest(&mut self, left: Duration) {
        let rest = self.rest.clone();
        let client = self.client.with_deadline(left);
        let request = async move {
            sleep(RESUME_PAUSE).await;
            client.begin_scan(&rest).await
        };
        self.resuming.spawn(request.in_current_span());
    }

    /// Converts the scan into a stream of [`futures`].
    pub fn into_stream(self) -> BoxStream<'static, Result<Entry, ClientError>> {
        futures::stream::unfold(self, |mut scan| async move { scan.next().await.map(|entry| (entry, scan)) }).boxed()
    }
}

fn ended_early(why: &str) -> Error {
    Error::unavailable(format!("the scan ended early: {why}"), None)
}

fn idle() -> Status {
    Status::unavailable(format!("the node sent nothing for {} s", IDLE_MAX.as_secs()))
}

#[cfg(test)]
mod tests {
    use understudy_types::limits::KEY_BYTES_MAX;

    use super::*;

    #[test]
    fn a_scan_after_a_key_has_the_later_keys_of_its_range() {
        let keys: Vec<Bytes> = ["a", "b", "b\0", "c", "d", "e"].map(Bytes::from).into();
        let keys = [keys, vec![vec![u8::MAX; KEY_BYTES_MAX].into()]].concat();
        for scan in [Scan::all(), Scan::range("b", "d"), Scan::range("c", ""), Scan::range("", "c")] {
            assert_eq!(scan.clone().after(""), scan);
            for cursor in &keys {
                let forward = scan.clone().after(cursor.clone());
                let reverse = scan.clone().reverse().after(cursor.clone());
                assert_eq!(forward.clone().reverse(), reverse);
                for key in &keys {
                    assert_eq!(forward.contains(key), scan.contains(key) && key > cursor);
                    assert_eq!(reverse.contains(key), scan.contains(key) && key < cursor);
                }
            }
        }
    }
}
