//! The format of WAL records.
//!
//! ```text
//! offset  bytes  what
//!      0      4  total length in bytes: this header, the body and the padding; a multiple of 8
//!      4      4  CRC32C, see below
//!      8      1  kind: 1 commit, 2 end of recovery, 3 filler, 4 no-op, 5 GC horizon, 6 restore point,
//!                7 commit with metadata, 8 commit with its user
//!      9      1  flags, zero
//!     10      1  padding: the number of padding bytes at the end, at most 23
//!     11      5  zeros
//!     16      8  commit time, microseconds since 1970, signed
//!     24         body, then padding of zeros
//! ```
//!
//! The CRC covers bytes 0 to 3, bytes 8 to the end, the LSN of the record's first byte (8 bytes) and its
//! timeline (4 bytes), in this order. Stale bytes of another position or timeline therefore never pass. For a
//! filler the CRC covers only the header, and the body must be zeros.
//!
//! Bodies (all integers little-endian):
//!
//! ```text
//! commit               see [`commit`], for all its kinds
//! end of recovery   4  the previous timeline
//! filler               zeros, to the end of the segment or up to 1 MiB with the header
//! no-op                nothing
//! GC horizon        8  nothing is read below this LSN, and versions that a newer one replaced there may be dropped
//!                   8  the request ids of commits that end below this LSN are forgotten
//! restore point        the name: 1 to 63 bytes of UTF-8
//! ```
//!
//! Programs of the first cluster version know neither restore points nor fillers that end before their segment. These
//! and commits with metadata or a user are written only when the cluster version allows it.

pub mod commit;
mod meta;

use bytes::{BufMut, Bytes, BytesMut};
use understudy_types::{Lsn, RestorePointName, TimelineId};

pub use self::commit::{CommitRecord, Op, Outcome, ops_digest};
pub use self::meta::{Expiry, KeyMeta, Stamp};
use crate::segment::{u32_at, u64_at};

pub const RECORD_HEADER_BYTES: u64 = 24;
/// At most 7 bytes to reach a multiple of 8, and 16 bytes at the end of a segment, where no record fits.
pub(crate) const PADDING_BYTES_MAX: u64 = 23;
/// A segment that is ended early gets fillers of this length with their headers, and a last one of any length, so that
/// no record is too large for memory or for a message.
pub(crate) const FILLER_BYTES_MAX: u64 = 1 << 20;

const GC_HORIZON_BYTES: usize = 16;

/// Determines how much history is kept. Once a node has applied it, the node answers no reads below
/// `versions_below`, whether it has already dropped the versions or not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GcHorizon {
    /// The oldest LSN that can be read at: of all versions of a key at or below it, only the newest is kept.
    /// Invalid means that everything is kept.
    pub versions_below: Lsn,
    /// The request ids of commits that end below it are forgotten. Invalid means that none are.
    pub requests_below: Lsn,
}

impl GcHorizon {
    /// The higher value of each field: a horizon never moves back.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            versions_below: self.versions_below.max(other.versions_below),
            requests_below: self.requests_below.max(other.requests_below),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Record {
    Commit(CommitRecord),
    /// The first record of a timeline, written after a promotion.
    EndOfRecovery {
        /// The timeline of the preceding record.
        previous: TimelineId,
    },
    /// Fills the rest of a segment that ends early or is too small for the next record. Only the appender creates it.
    Filler,
    /// Has no effect except that the log grows.
    Noop,
    GcHorizon(GcHorizon),
    /// A named position to which a backup can be restored.
    RestorePoint(RestorePointName),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Commit = 1,
    EndOfRecovery = 2,
    Filler = 3,
    Noop = 4,
    GcHorizon = 5,
    RestorePoint = 6,
    CommitWithMetadata = 7,
    CommitWithUser = 8,
}

impl Kind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Commit,
        Self::EndOfRecovery,
        Self::Filler,
        Self::Noop,
        Self::GcHorizon,
        Self::RestorePoint,
        Self::CommitWithMetadata,
        Self::CommitWithUser,
    ];

    fn parse(kind: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|known| *known as u8 == kind)
    }
}

impl Record {
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Record::Commit(commit) if !commit.user.is_empty() => Kind::CommitWithUser,
            Record::Commit(commit) if commit.has_metadata() => Kind::CommitWithMetadata,
            Record::Commit(_) => Kind::Commit,
            Record::EndOfRecovery { .. } => Kind::EndOfRecovery,
            Record::Filler => Kind::Filler,
            Record::Noop => Kind::Noop,
            Record::GcHorizon(_) => Kind::GcHorizon,
            Record::RestorePoint(_) => Kind::RestorePoint,
        }
    }

    /// The length of the body without padding. The length of a filler depends on its segment.
    pub(crate) fn body_bytes(&self) -> u64 {
        match self {
            Record::Commit(commit) => commit.encoded_bytes(),
            Record::EndOfRecovery { .. } => 4,
            Record::Filler | Record::Noop => 0,
            Record::GcHorizon(_) => GC_HORIZON_BYTES as u64,
            Record::RestorePoint(name) => name.as_str().len() as u64,
        }
    }

    pub(crate) fn encode_body(&self, out: &mut BytesMut) {
        match self {
            Record::Commit(commit) => commit.encode(out),
            Record::EndOfRecovery { previous } => out.put_u32_le(previous.get()),
            Record::Filler | Record::Noop => {}
            Record::GcHorizon(horizon) => {
                out.put_u64_le(horizon.versions_below.get());
                out.put_u64_le(horizon.requests_below.get());
            }
            Record::RestorePoint(name) => out.put_slice(name.as_str().as_bytes()),
        }
    }

    /// The error describes what is wrong with the body.
    pub(crate) fn decode(kind: Kind, body: Bytes) -> Result<Record, &'static str> {
        match kind {
            Kind::Commit | Kind::CommitWithMetadata => {
                CommitRecord::decode(body, kind == Kind::CommitWithMetadata).map(Record::Commit)
            }
            Kind::CommitWithUser => CommitRecord::decode_with_user(body).map(Record::Commit),
            Kind::EndOfRecovery if body.len() == 4 => {
                Ok(Record::EndOfRecovery { previous: TimelineId::new(u32_at(&body, 0)) })
            }
            Kind::EndOfRecovery => Err("an end-of-recovery record whose body is not 4 bytes long"),
            Kind::Filler => Ok(Record::Filler),
            Kind::Noop if body.is_empty() => Ok(Record::Noop),
            Kind::Noop => Err("a no-op record with a body"),
            Kind::GcHorizon if body.len() == GC_HORIZON_BYTES => Ok(Record::GcHorizon(GcHorizon {
                versions_below: Lsn::new(u64_at(&body, 0)),
                requests_below: Lsn::new(u64_at(&body, 8)),
            })),
            Kind::GcHorizon => Err("a GC horizon record whose body is not 16 bytes long"),
            Kind::RestorePoint => {
                let name = std::str::from_utf8(&body).ok().and_then(|text| text.parse().ok());
                name.map(Record::RestorePoint).ok_or("a restore point with an invalid name")
            }
        }
    }
}

/// The commit time in a record header.
pub(crate) fn time_us_of(header: &[u8]) -> i64 {
    u64_at(header, 16).cast_signed()
}

/// The first 24 bytes of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    /// The length of the whole record with header and padding.
    pub total: u32,
    pub crc: u32,
    pub kind: Kind,
    pub padding: u8,
    pub time_us: i64,
}

impl RecordHeader {
    pub(crate) fn encode(&self) -> [u8; RECORD_HEADER_BYTES as usize] {
        let mut bytes = [0; RECORD_HEADER_BYTES as usize];
        bytes[0..4].copy_from_slice(&self.total.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.crc.to_le_bytes());
        bytes[8] = self.kind as u8;
        bytes[10] = self.padding;
        bytes[16..24].copy_from_slice(&self.time_us.to_le_bytes());
        bytes
    }

    /// Checks everything that can be checked without the body. `bytes` has at least 24 bytes; `room` is the
    /// number of bytes that the segment has left for the record. The error contains what was expected and what
    /// was found.
    pub(crate) fn parse(bytes: &[u8], room: u64) -> Result<Self, (String, String)> {
        let (total, padding) = (u32_at(bytes, 0), bytes[10]);
        if bytes[..RECORD_HEADER_BYTES as usize].iter().all(|byte| *byte == 0) {
            return Err(("a record".to_owned(), "zeros".to_owned()));
        }
        let length = u64::from(total);
        if length < RECORD_HEADER_BYTES || length % 8 != 0 || length > room {
            let expected = format!("a length from {RECORD_HEADER_BYTES} to {room} that is a multiple of 8");
            return Err((expected, total.to_string()));
        }
        let Some(kind) = Kind::parse(bytes[8]) else {
            return Err(("a record of kind 1 to 8".to_owned(), format!("kind {}", bytes[8])));
        };
        if bytes[9] != 0 || bytes[11..16].iter().any(|byte| *byte != 0) {
            return Err(("zeros in the reserved fields".to_owned(), format!("{:02x?}", &bytes[8..16])));
        }
        if u64::from(padding) > PADDING_BYTES_MAX.min(length - RECORD_HEADER_BYTES) {
            return Err(("at most 23 bytes of padding, within the record".to_owned(), padding.to_string()));
        }
        Ok(Self { total, crc: u32_at(bytes, 4), kind, padding, time_us: time_us_of(bytes) })
    }

    /// The CRC of `record`, which is the whole record including this header.
    pub(crate) fn checksum(kind: Kind, record: &[u8], start: Lsn, timeline: TimelineId) -> u32 {
        let covered = match kind {
            Kind::Filler => &record[8..RECORD_HEADER_BYTES as usize],
            Kind::Commit
            | Kind::CommitWithMetadata
            | Kind::CommitWithUser
            | Kind::EndOfRecovery
            | Kind::Noop
            | Kind::GcHorizon
            | Kind::RestorePoint => &record[8..],
        };
        let crc = crc32c::crc32c(&record[0..4]);
        let crc = crc32c::crc32c_append(crc, covered);
        let crc = crc32c::crc32c_append(crc, &start.get().to_le_bytes());
        crc32c::crc32c_append(crc, &timeline.get().to_le_bytes())
    }
}

#[cfg(test)]
mod fuzz_tests;
#[cfg(test)]
mod tests;
