//! The format of a stored request id entry.
//!
//! ```text
//! timeline u32 LE | commit time i64 LE, microseconds | digest of the operations u64 LE
//! ```
//!
//! Entries that an earlier program version wrote have no digest.

use understudy_types::{Lsn, Position, TimelineId};
use understudy_wal::{Op, ops_digest};

use crate::api::UsedRequest;

pub(super) const STORED_BYTES: usize = 20;

pub(super) fn encode(timeline: TimelineId, time_us: i64, ops: &[Op]) -> Vec<u8> {
    let mut out = Vec::with_capacity(STORED_BYTES);
    out.extend_from_slice(&timeline.get().to_le_bytes());
    out.extend_from_slice(&time_us.to_le_bytes());
    out.extend_from_slice(&ops_digest(ops).to_le_bytes());
    out
}

/// Decodes the entry of the commit that ends at `lsn`; `None` if it is malformed.
pub(super) fn decode(stored: &[u8], lsn: Lsn) -> Option<UsedRequest> {
    let (timeline, rest) = stored.split_first_chunk::<4>()?;
    let (_time_us, rest) = rest.split_first_chunk::<8>()?;
    let digest = rest.first_chunk::<8>().map(|digest| u64::from_le_bytes(*digest));
    Some(UsedRequest { position: Position::new(TimelineId::new(u32::from_le_bytes(*timeline)), lsn), digest })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn an_entry_of_an_earlier_version_has_no_digest() {
        let (timeline, lsn) = (TimelineId::new(3), Lsn::new(80));
        let ops = vec![Op::Delete { key: Bytes::from_static(b"a") }];
        let (position, digest) = (Position::new(timeline, lsn), Some(ops_digest(&ops)));
        let stored = encode(timeline, -5, &ops);
        assert_eq!(decode(&stored, lsn), Some(UsedRequest { position, digest }));
        assert_eq!(decode(&stored[..12], lsn), Some(UsedRequest { position, digest: None }));
        assert_eq!(decode(&stored[..11], lsn), None);
    }
}
