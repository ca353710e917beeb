//! Selections of keys, and what is known about a key.

use std::time::Duration;

use bytes::Bytes;
use understudy_api::convert;
use understudy_api::v1::{self, keys};
use understudy_types::limits::{self, KEY_BYTES_MAX, LimitError};
use understudy_types::{LeaseId, Lsn, Position};

use crate::kv::scan::Scan;

/// One key, a prefix, or a range. Text and bytes convert into one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys(keys::Keys);

impl Keys {
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self(keys::Keys::Key(key.into()))
    }

    /// The keys that begin with `prefix`; all keys if it is empty.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self(keys::Keys::Prefix(prefix.into()))
    }

    /// The keys from `start`, inclusive, to `end`, exclusive. An empty `end` means no upper bound.
    pub fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self(keys::Keys::Range(keys::Range { start: start.into(), end: end.into() }))
    }

    pub(crate) fn to_scan(&self) -> Scan {
        match &self.0 {
            keys::Keys::Key(key) => Scan::range(key.clone(), after_key(key)),
            keys::Keys::Prefix(prefix) => Scan::prefix(prefix.clone()),
            keys::Keys::Range(range) => Scan::range(range.start.clone(), range.end.clone()),
        }
    }

    /// The lowest key that the selection can have.
    pub(crate) fn first_key(&self) -> Self {
        let mut start = self.to_scan().start;
        start.truncate(KEY_BYTES_MAX);
        Self::key(if start.is_empty() { Bytes::from_static(b"\0") } else { start })
    }

    /// The keys of this selection from `start` on. `start` must be one of them.
    pub(crate) fn starting_at(&self, start: Bytes) -> Self {
        match &self.0 {
            keys::Keys::Key(_) => self.clone(),
            keys::Keys::Prefix(prefix) => Self::range(start, after_prefix(prefix)),
            keys::Keys::Range(range) => Self::range(start, range.end.clone()),
        }
    }
}

/// The range of the scan, whatever its limit is.
impl From<Scan> for Keys {
    fn from(scan: Scan) -> Self {
        Self::range(scan.start, scan.end)
    }
}

/// A message without keys becomes the empty key, which every call refuses.
impl From<v1::Keys> for Keys {
    fn from(message: v1::Keys) -> Self {
        message.keys.map_or_else(|| Self::key(""), Self)
    }
}

impl From<Keys> for v1::Keys {
    fn from(keys: Keys) -> Self {
        Self { keys: Some(keys.0) }
    }
}

macro_rules! one_key_from {
    ($($source:ty),*) => {
        $(impl From<$source> for Keys {
            fn from(key: $source) -> Self {
                Self::key(key)
            }
        })*
    };
}

one_key_from!(&'static str, String, &'static [u8], Vec<u8>, Bytes);

/// Checks the limits of a selection, and returns its size in bytes.
pub(crate) fn check_keys(keys: Option<&v1::Keys>) -> Result<usize, LimitError> {
    // A range that begins or ends after a key has a bound that is one byte longer.
    let bound =
        |key: &Bytes| limits::at_most("a bound of a range", key.len(), KEY_BYTES_MAX + 1, "bytes").map(|()| key.len());
    match keys.and_then(|keys| keys.keys.as_ref()) {
        None => Err(LimitError::EmptyKey),
        Some(keys::Keys::Key(key)) => limits::check_key(key).map(|()| key.len()),
        Some(keys::Keys::Prefix(prefix)) => bound(prefix),
        Some(keys::Keys::Range(range)) => Ok(bound(&range.start)? + bound(&range.end)?),
    }
}

/// The first key after all keys that begin with `prefix`; empty when there is none.
pub(crate) fn after_prefix(prefix: &[u8]) -> Bytes {
    let kept = prefix.iter().rposition(|byte| *byte != 0xff).map_or(0, |last| last + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// The first possible key after `key`; empty when there is none.
pub(crate) fn after_key(key: &[u8]) -> Bytes {
    if key.len() < KEY_BYTES_MAX { [key, &[0]].concat().into() } else { after_prefix(key) }
}

/// What the database records about a key, besides its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyInfo {
    /// The commit that created the key. The LSN rises each time the key is deleted and created again.
    pub created_lsn: Lsn,
    /// The number of commits that have written the key since then, at least 1.
    pub write_count: u64,
    /// The lease with which the key ends.
    pub lease: Option<LeaseId>,
    /// The time until the key expires, unless its lease is kept alive. `None` if it never expires, and in a watch.
    pub ttl: Option<Duration>,
}

impl KeyInfo {
    pub(crate) fn from_wire(info: v1::KeyInfo) -> Self {
        Self {
            created_lsn: Lsn::new(info.created_lsn),
            write_count: info.write_count,
            lease: (info.lease != 0).then_some(LeaseId::new(info.lease)),
            ttl: info.ttl.and_then(convert::duration),
        }
    }
}

/// A key with its value and everything else that is known about it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    pub key: Bytes,
    /// Empty if only keys were requested.
    pub value: Bytes,
    /// The position of the commit that wrote the value.
    pub version: Position,
    /// `None` only from a server that is too old to send it.
    pub info: Option<KeyInfo>,
}

impl Item {
    pub(crate) fn from_wire(entry: v1::Entry) -> Self {
        let v1::Entry { key, value, version, info } = entry;
        Self {
            key,
            value,
            version: version.map(Position::from).unwrap_or_default(),
            info: info.map(KeyInfo::from_wire),
        }
    }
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

    #[test]
    fn the_key_after_the_longest_key_is_within_the_limit() {
        assert_eq!(after_key(b"a"), Bytes::from_static(b"a\0"));
        let after = after_key(&[b'a'; KEY_BYTES_MAX]);
        assert_eq!((after.len(), after.last()), (KEY_BYTES_MAX, Some(&b'b')));
    }
}
