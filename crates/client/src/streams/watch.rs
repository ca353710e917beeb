//! Watches: what is watched, and the stream of changes.

mod crowd;
mod follower;
pub(crate) mod links;

use std::time::SystemTime;

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use understudy_api::v1;
use understudy_types::Position;
use understudy_types::limits::{self, WATCH_KEYS_MAX};

pub(crate) use self::crowd::Watches;
use self::follower::Follower;
use crate::client::Client;
use crate::error::{ClientError, Error};
use crate::kv::keys::{Item, KeyInfo, Keys, check_keys};
use crate::kv::read::{ReadOptions, ReadPreference};
use crate::kv::session::Session;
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
    events: BoxStream<'static, Result<WatchEvent, Error>>,
    position: Position,
    has_progress: bool,
    has_ended: bool,
}

impl WatchStream {
    /// Every change up to here has been returned by [`WatchStream::next`], and no later one. Beyond 128 watches at a node, the
    /// position of an idle one may lag by a minute, unless it has [`Watch::progress`].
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
        while !self.has_ended {
            match self.next_message().await {
                Ok(event) if event.changes.is_empty() && !self.has_progress => {}
                Ok(event) => return Some(Ok(event)),
                Err(error) => {
                    self.has_ended = !error.is_transient();
                    return Some(Err(error.into()));
                }
            }
        }
        None
    }

    /// Like [`WatchStream::next`], but also returns each event without changes, and tries again after any error.
    pub async fn next_message(&mut self) -> Result<WatchEvent, Error> {
        let event = self.events.next().await.expect("the stream has no end")?;
        self.position = event.position;
        Ok(event)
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
        Ok(self.open_watch(watch).await?)
    }

    pub(crate) async fn open_watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        let Watch { request, preference, has_progress } = watch;
        limits::at_most("the watch", request.keys.len(), WATCH_KEYS_MAX, "keys and ranges")?;
        for keys in &request.keys {
            check_keys(Some(keys))?;
        }
        let follower = Follower::begin(self.clone(), request, preference, !has_progress).await?;
        let position = follower.position();
        // The stream owns the call in progress, so that cancelling `next` restarts neither a connection nor a timer.
        let events = stream::unfold(follower, |mut follower| async move {
            Some((follower.next().await.map(WatchEvent::from_wire), follower))
        });
        Ok(WatchStream { events: events.boxed(), position, has_progress, has_ended: false })
    }
}

impl Session {
    /// As [`Client::watch`]. Without [`Watch::after`], the watch begins at the position of a read with `options`, so it repeats no
    /// change that such a read has shown, whichever node answers.
    pub async fn watch_with(&self, mut watch: Watch, options: ReadOptions) -> Result<WatchStream, Error> {
        if watch.request.after.is_none() {
            let first = Keys::from(watch.request.keys[0].clone()).first_key();
            watch = watch.after(self.count_with(first, options).await?.position);
        }
        self.client().open_watch(watch).await
    }
}
