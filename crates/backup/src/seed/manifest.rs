//! The contents of a seed: a position, the timeline history up to it, and a list of files.
//!
//! The list comes from the network, so it is checked: names must be unique and without a path, there are at most
//! [`FILES_MAX`] files, and the number and total size must match the announcement. Memory is allocated only for
//! received entries, not for announced ones.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use understudy_api::internal;
use understudy_types::{Lsn, Position, TimelineHistory, TimelineId, TimelineSwitch};

use super::digest::Algorithm;

/// The maximum number of files in a seed. With table files of 64 MiB, this is enough for 12 TiB.
pub const FILES_MAX: usize = 200_000;
/// The maximum number of entries in one `SeedFiles` message.
pub const FILES_PER_MESSAGE_MAX: usize = 512;
const NAME_BYTES_MAX: usize = 255;

/// A digest of 32 bytes. Its text has 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Digest(pub [u8; 32]);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a digest has 64 hexadecimal digits")]
pub struct ParseDigestError;

impl FromStr for Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        hex::FromHex::from_hex(text).map(Self).map_err(|_| ParseDigestError)
    }
}

impl TryFrom<String> for Digest {
    type Error = ParseDigestError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Digest> for String {
    fn from(digest: Digest) -> String {
        digest.to_string()
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// One file of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileEntry {
    /// Without a path.
    pub name: String,
    /// In bytes.
    pub size: u64,
    pub digest: Digest,
}

/// The contents of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The files contain all commits up to here.
    pub at: Position,
    /// The timelines up to that position.
    pub history: TimelineHistory,
    /// Of all digests in `files`.
    pub algorithm: Algorithm,
    /// The protocol identifies a file by its index in this list.
    pub files: Vec<FileEntry>,
}

impl Manifest {
    /// The total size of the files.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }
}

/// Whether `name` is a possible name of a file in a store's directory: a plain name without a path.
pub fn is_plain(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.starts_with('.') && name.bytes().all(allowed)
}

/// Collects and checks the list of files, which arrives in several messages.
#[derive(Debug)]
pub struct Listing {
    count: usize,
    bytes: u64,
    listed_bytes: u64,
    names: BTreeSet<String>,
    files: Vec<FileEntry>,
}

impl Listing {
    /// Starts a list with the announced number of files and total size.
    pub fn announced(count: u32, bytes: u64) -> Result<Self, String> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        if count > FILES_MAX {
            return Err(format!("a list of {count} files, which is more than the limit of {FILES_MAX}"));
        }
        Ok(Self { count, bytes, listed_bytes: 0, names: BTreeSet::new(), files: Vec::new() })
    }

    /// Adds the entries of one message.
    pub fn add(&mut self, piece: Vec<internal::SeedFile>) -> Result<(), String> {
        for file in piece {
            let internal::SeedFile { name, size, digest } = file;
            if !is_plain(&name) {
                return Err(format!("the name {name:?}, which is not a plain file name"));
            }
            let digest =
                <[u8; 32]>::try_from(&digest[..]).map_err(|_| format!("a digest of {} bytes", digest.len()))?;
            if !self.names.insert(name.clone()) {
                return Err(format!("the name {name} twice"));
            }
            self.listed_bytes = self
                .listed_bytes
                .checked_add(size)
                .filter(|listed| *listed <= self.bytes)
                .ok_or_else(|| format!("files of more than the {} bytes that it announced", self.bytes))?;
            if self.files.len() == self.count {
                return Err(format!("more than the {} files that it announced", self.count));
            }
            self.files.push(FileEntry { name, size, digest: Digest(digest) });
        }
        Ok(())
    }

    /// Returns the complete list.
    pub fn finish(self) -> Result<Vec<FileEntry>, String> {
        if self.files.len() != self.count || self.listed_bytes != self.bytes {
            return Err(format!(
                "{} files of {} bytes, but had announced {} of {}",
                self.files.len(),
                self.listed_bytes,
                self.count,
                self.bytes
            ));
        }
        Ok(self.files)
    }
}

pub fn history_to_wire(history: &TimelineHistory) -> Vec<internal::SeedSwitch> {
    let switch = |switch: &TimelineSwitch| internal::SeedSwitch {
        timeline: switch.timeline.get(),
        parent: switch.parent.get(),
        switch_lsn: switch.switch_lsn.get(),
    };
    history.switches().iter().map(switch).collect()
}

pub fn history_from_wire(switches: &[internal::SeedSwitch]) -> Result<TimelineHistory, String> {
    let mut history = TimelineHistory::new();
    for switch in switches {
        let switch = TimelineSwitch {
            timeline: TimelineId::new(switch.timeline),
            parent: TimelineId::new(switch.parent),
            switch_lsn: Lsn::new(switch.switch_lsn),
        };
        history.push(switch).map_err(|error| format!("an invalid timeline history: {error}"))?;
    }
    Ok(history)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, size: u64) -> internal::SeedFile {
        internal::SeedFile { name: name.to_owned(), size, digest: vec![7; 32].into() }
    }

    #[test]
    fn names_with_a_path_are_refused() {
        for name in ["CURRENT", "MANIFEST-000005", "000012.sst", "OPTIONS-000007"] {
            assert!(is_plain(name), "{name}");
        }
        let long = "x".repeat(256);
        for name in ["", ".", "..", "../x", "a/b", "/etc/passwd", "a\\b", "a\0b", ".hidden", "ä", long.as_str()] {
            assert!(!is_plain(name), "{name}");
            let refused = Listing::announced(1, 1).unwrap().add(vec![file(name, 1)]);
            assert!(refused.unwrap_err().contains("not a plain file name"));
        }
    }

    #[test]
    fn a_list_must_match_its_announcement() {
        let list = |count, bytes, files: &[(&str, u64)]| {
            let mut listing = Listing::announced(count, bytes)?;
            listing.add(files.iter().map(|(name, size)| file(name, *size)).collect())?;
            listing.finish()
        };
        assert_eq!(list(2, 30, &[("a", 10), ("b", 20)]).unwrap().len(), 2);
        assert!(list(2, 30, &[("a", 10), ("a", 20)]).unwrap_err().contains("twice"));
        assert!(list(1, 30, &[("a", 10), ("b", 20)]).unwrap_err().contains("more than the 1 files"));
        assert!(list(3, 30, &[("a", 10), ("b", 20)]).unwrap_err().contains("had announced 3"));
        assert!(list(2, 29, &[("a", 10), ("b", 20)]).unwrap_err().contains("more than the 29 bytes"));
        assert!(list(2, 31, &[("a", 10), ("b", 20)]).unwrap_err().contains("of 31"));
        assert!(list(2, 31, &[("a", 10), ("b", u64::MAX)]).unwrap_err().contains("more than"));
        assert!(list(u32::MAX, 1, &[]).unwrap_err().contains("more than the limit"));
        let short = internal::SeedFile { digest: vec![7; 31].into(), ..file("a", 1) };
        assert!(Listing::announced(1, 1).unwrap().add(vec![short]).unwrap_err().contains("31 bytes"));
    }
}
