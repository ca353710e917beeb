//! Watches: what is watched, and the stream of changes.

mod follower;
pub(crate) mod links;

use std::time::SystemTime;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use understudy_api::v1;
use understudy_types::Position;
use understudy_types::limits::{self, WATCH_KEYS_MAX};

use self::follower::Follower;
use crate::client::Client;
use crate::error::ClientError;
use crate::kv::keys::{Item, KeyInfo, Keys, check_keys};
use crate::kv::read::ReadPreference;
use crate::transport::call::position;

/// The keys to watch, and where to begin.
#[derive(Debug, Clone, PartialEq)]
#[must_use]
pub struct Watch {
    request: v1::WatchRequest,
    preference: ReadPreference,
    has_progress: bool,
}

impl Watch {
    pub fn new(keys: impl Into<Keys>) -> Self {
        Self { request: v1::WatchRequest::default(), preference: ReadPreference::Any, has_progress: false }.and(keys)
    }

    /// Watches more keys. A change that matches several selections is delivered once.
    pub fn and(mut self, keys: impl Into<Keys>) -> Self {
        self.request.keys.push(keys.into().into());
        self
    }

    /// Delivers the commits after `position`: that of a read, a commit, or an earlier watch. By default, the watch begins
    /// at the newest position of the primary, or of another node if the primary does not answer.
    pub fn after(mut self, position: Position) -> Self {
        self.request.after = Some(position.into());
        self
    }

    /// Delivers the previous item of each changed key.
    pub fn previous(mut self) -> Self {
        self.request.return_previous = true;
        self
    }

    /// Also delivers events without changes, about once a second. Their position tells how far the watch has come.
    pub fn progress(mut self) -> Self {
        self.has_progress = true;
        self
    }

    /// Determines which nodes are asked first.
    pub fn preference(mut self, preference: ReadPreference) -> Self {
        self.preference = preference;
        self
    }
}

/// The changes that one commit made to the watched keys.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The position of the commit. A watch after it continues without a hole or a repeat.
    pub position: Position,
    /// Each key at most once. Empty only with [`Watch::progress`].
    pub changes: Vec<Change>,
    /// The time of the commit, by the clock of the primary; `None` without changes.
    pub time: Option<SystemTime>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    pub key: Bytes,
    /// `None` if the key was deleted or has expired.
    pub value: Option<Bytes>,
    /// `None` for a deletion.
    pub info: Option<KeyInfo>,
    /// With [`Watch::previous`], the item before the commit, if the key existed.
    pub previous: Option<Item>,
    /// `previous` is left out, because the previous items of the commit are too large. The key may have existed.
    pub previous_omitted: bool,
}

impl WatchEvent {
    fn from_wire(message: v1::WatchResponse) -> Self {
        let change = |change: v1::Change| Change {
            key: change.key,
            value: change.value,
            info: change.info.map(KeyInfo::from_wire),
            previous: change.previous.map(Item::from_wire),
            previous_omitted: change.previous_omitted,
        };
        Self {
            position: position(message.position),
            changes: message.changes.into_iter().map(change).collect(),
            time: message.time.and_then(|time| time.try_into().ok()),
        }
    }
}

impl From<v1::SlotCommit> for WatchEvent {
    fn from(commit: v1::SlotCommit) -> Self {
        let change = |v1::SlotChange { key, value, info, .. }| v1::Change { key, value, info, ..v1::Change::default() };
        let changes = commit.changes.into_iter().map(change).collect();
        Self::from_wire(v1::WatchResponse { position: commit.position, changes, time: commit.time })
    }
}

/// The commits that change the watched keys, in order and each once. When its node fails or falls silent, the stream
/// continues at another one. Dropping it ends the watch.
pub struct WatchStream {
    events: BoxStream<'static, Result<WatchEvent, ClientError>>,
    position: Position,
    has_progress: bool,
}

impl WatchStream {
    /// Every change up to here has been returned by [`WatchStream::next`], and no later one.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Waits for the next event. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// [`ClientError::Unavailable`] when no node has answered for [`crate::Options::deadline`]; the next call tries again.
    /// After any other error the stream ends with `None`. [`ClientError::Abandoned`] means that changes are no longer
    /// available: read the keys again, and watch after the position of that read.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, ClientError>> {
        loop {
            let next = self.events.next().await?;
            if let Ok(event) = &next {
                self.position = event.position;
                if event.changes.is_empty() && !self.has_progress {
                    continue;
                }
            }
            return Some(next);
        }
    }

    /// Converts the watch into a stream of [`futures`].
    pub fn into_stream(self) -> BoxStream<'static, Result<WatchEvent, ClientError>> {
        stream::unfold(self, |mut watch| async move { watch.next().await.map(|event| (event, watch)) }).boxed()
    }
}

impl Client {
    /// Starts a watch. It delivers at least every commit that is made after this call has returned.
    ///
    /// ```no_run
    /// # use understudy_client::{Client, ClientError, Keys, Watch};
    /// # async fn example(client: Client) -> Result<(), ClientError> {
    /// let mut watch = client.watch(Watch::new(Keys::prefix("config/"))).await?;
    /// while let Some(event) = watch.next().await {
    ///     for change in event?.changes {
    ///         println!("{:?} is now {:?}", change.key, change.value);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`WatchStream::next`].
    pub async fn watch(&self, watch: Watch) -> Result<WatchStream, ClientError> {
        let Watch { request, preference, has_progress } = watch;
        limits::at_most("the watch", request.keys.len(), WATCH_KEYS_MAX, "keys and ranges")?;
        for keys in &request.keys {
            check_keys(Some(keys))?;
        }
        let follower = Follower::begin(self.clone(), request, preference).await?;
        let position = follower.position();
        // The stream owns the call in progress, so that cancelling `next` restarts neither a connection nor a timer.
        let events = stream::unfold(Some(follower), |follower| async move {
            let mut follower = follower?;
            let next = follower.next().await.map(WatchEvent::from_wire);
            let continues = matches!(next, Ok(_) | Err(ClientError::Unavailable { .. }));
            Some((next, continues.then_some(follower)))
        });
        Ok(WatchStream { events: events.fuse().boxed(), position, has_progress })
    }
}
