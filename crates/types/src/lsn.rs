//! Log sequence numbers: byte positions in the write-ahead log.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::TimelineId;

/// A byte position in the log, end-exclusive. It is printed as `X/XXXXXXXX`, like PostgreSQL's `pg_lsn`.
///
/// Zero is invalid: the log begins at segment 1, so no record is ever at position zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Lsn(u64);

impl Lsn {
    /// Stands for "no position"; smaller than every valid one.
    pub const INVALID: Lsn = Lsn(0);
    pub const MAX: Lsn = Lsn(u64::MAX);

    /// `bytes` counts from position zero, which lies one segment before the first byte of the log.
    pub const fn new(bytes: u64) -> Self {
        Self(bytes)
    }

    pub const fn get(self) -> u64 {
        self.0
    }

    pub const fn is_valid(self) -> bool {
        self.0 != 0
    }

    /// `None` if the result does not fit into 64 bits.
    pub fn checked_add(self, bytes: u64) -> Option<Lsn> {
        self.0.checked_add(bytes).map(Lsn)
    }

    /// Panics if the result does not fit into 64 bits; at 1 GB/s that takes 584 years.
    pub fn advance(self, bytes: u64) -> Lsn {
        self.checked_add(bytes).expect("an LSN stays within 64 bits")
    }

    /// The number of bytes from `earlier` to `self`; zero if `self` lies before `earlier`.
    pub fn saturating_since(self, earlier: Lsn) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// The number of bytes from `earlier` to `self`; `None` if `self` lies before `earlier`.
    pub fn checked_since(self, earlier: Lsn) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:08X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

impl fmt::Debug for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not an LSN: expected two hexadecimal numbers of at most 8 digits as in 16/B374D848")]
pub struct ParseLsnError {
    pub text: String,
}

impl FromStr for Lsn {
    type Err = ParseLsnError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let half = |part: &str| -> Option<u64> {
            let fits = (1..=8).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_hexdigit());
            fits.then(|| u64::from_str_radix(part, 16).ok()).flatten()
        };
        text.split_once('/')
            .and_then(|(high, low)| Some(Lsn(half(high)? << 32 | half(low)?)))
            .ok_or_else(|| ParseLsnError { text: text.to_owned() })
    }
}

/// A position on one timeline: the version of a value, a read position, or the end of a node's WAL.
///
/// An LSN alone is ambiguous: after a failover the new timeline may use the same LSNs again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Position {
    /// The timeline of the record that ends at `lsn`; zero if nothing was written yet.
    pub timeline: TimelineId,
    pub lsn: Lsn,
}

impl Position {
    pub const fn new(timeline: TimelineId, lsn: Lsn) -> Self {
        Self { timeline, lsn }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.lsn, self.timeline)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn prints_like_postgresql() {
        assert_eq!(Lsn::new(0x16_B374_D848).to_string(), "16/B374D848");
        assert_eq!(Lsn::new(0x0100_0000).to_string(), "0/01000000");
        assert_eq!(Lsn::INVALID.to_string(), "0/00000000");
    }

    #[test]
    fn rejects_malformed_lsns() {
        for text in ["", "/", "1", "1/", "/1", "1/2/3", "g/0", "123456789/0", "0/123456789", "+1/0", "-1/0", " 1/0"] {
            assert_eq!(text.parse::<Lsn>(), Err(ParseLsnError { text: text.to_owned() }), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn parses_what_it_prints(bytes: u64) {
            let lsn = Lsn::new(bytes);
            prop_assert_eq!(lsn.to_string().parse::<Lsn>(), Ok(lsn));
        }
    }
}
