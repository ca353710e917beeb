//! The format of a stored request id entry.
//!
//! ```text
//! timeline u32 LE | commit time i64 LE, microseconds | digest of the request u64 LE | 1 if its compares failed
//! ```
//!
//! Entries that an earlier program version wrote have no digest. The last byte is absent unless it is 1.

use understudy_types::{Lsn, Position, TimelineId};
use understudy_wal::Outcome;

use crate::api::UsedRequest;

pub(super) const STORED_BYTES: usize = 20;

pub(super) fn encode(timeline: TimelineId, time_us: i64, outcome: Outcome) -> Vec<u8> {
    let mut out = Vec::with_capacity(STORED_BYTES);
    out.extend_from_slice(&timeline.get().to_le_bytes());
    out.extend_from_slice(&time_us.to_le_bytes());
    out.extend_from_slice(&outcome.digest.to_le_bytes());
    out.extend((!outcome.succeeded).then_some(1));
    out
}

/// Decodes the entry of the commit that ends at `lsn`; `None` if it is malformed.
pub(super) fn decode(stored: &[u8], lsn: Lsn) -> Option<UsedRequest> {
    let (timeline, rest) = stored.split_first_chunk::<4>()?;
    let (_time_us, rest) = rest.split_first_chunk::<8>()?;
    let digest = rest.first_chunk::<8>().map(|digest| u64::from_le_bytes(*digest));
    let position = Position::new(TimelineId::new(u32::from_le_bytes(*timeline)), lsn);
    Some(UsedRequest { position, digest, succeeded: rest.get(8) != Some(&1) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_earlier_versions_lack_the_branch_or_the_digest() {
        let (timeline, lsn) = (TimelineId::new(3), Lsn::new(80));
        let used = |digest, succeeded| Some(UsedRequest { position: Position::new(timeline, lsn), digest, succeeded });
        let stored = encode(timeline, -5, Outcome { digest: 7, succeeded: false });
        assert_eq!(decode(&stored, lsn), used(Some(7), false));
        assert_eq!(decode(&stored[..STORED_BYTES], lsn), used(Some(7), true));
        assert_eq!(decode(&stored[..12], lsn), used(None, true));
        assert_eq!(decode(&stored[..11], lsn), None);
    }
}
