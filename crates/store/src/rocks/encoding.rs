//! The stored form of the format, positions, horizons and values; the table in [`super`] describes it.

use understudy_types::{Lsn, Position, SystemId, TimelineId};
use understudy_wal::{GcHorizon, KeyMeta, Op};

use crate::key;

pub(super) const FORMAT_PLAIN: u32 = 1;
/// From the first commit with metadata on. Until then, an older binary can still open the store.
pub(super) const FORMAT_WITH_METADATA: u32 = 2;

pub(super) const TAG_DELETION: u8 = 0;
const TAG_PUT: u8 = 1;
const TAG_PUT_WITH_METADATA: u8 = 2;

pub(super) fn encode_format(has_metadata: bool, system_id: SystemId) -> Vec<u8> {
    let version = if has_metadata { FORMAT_WITH_METADATA } else { FORMAT_PLAIN };
    [&version.to_le_bytes()[..], &system_id.get().to_le_bytes()].concat()
}

pub(super) fn encode_position(position: Position) -> [u8; 12] {
    let mut out = [0; 12];
    out[..8].copy_from_slice(&position.lsn.get().to_le_bytes());
    out[8..].copy_from_slice(&position.timeline.get().to_le_bytes());
    out
}

pub(super) fn decode_position(stored: &[u8]) -> Option<Position> {
    let (lsn, timeline) = stored.split_first_chunk::<8>()?;
    let timeline: [u8; 4] = timeline.try_into().ok()?;
    Some(Position::new(TimelineId::new(u32::from_le_bytes(timeline)), Lsn::new(u64::from_le_bytes(*lsn))))
}

pub(super) fn encode_horizon(horizon: GcHorizon) -> Vec<u8> {
    [horizon.versions_below.get().to_le_bytes(), horizon.requests_below.get().to_le_bytes()].concat()
}

pub(super) fn decode_horizon(stored: &[u8]) -> Option<GcHorizon> {
    let (versions, requests) = stored.split_first_chunk::<8>()?;
    let requests: [u8; 8] = requests.try_into().ok()?;
    let lsn = |bytes| Lsn::new(u64::from_le_bytes(bytes));
    Some(GcHorizon { versions_below: lsn(*versions), requests_below: lsn(requests) })
}

/// The version that an operation writes. `time_us` completes its stamp; with 0, a plain put stays plain.
pub(super) fn encode_value(op: &Op, timeline: TimelineId, time_us: i64) -> Vec<u8> {
    let (tag, meta) = match op {
        Op::Delete { .. } => (TAG_DELETION, None),
        Op::Put { meta, .. } if meta.is_plain() && time_us == 0 => (TAG_PUT, None),
        Op::Put { meta, .. } => (TAG_PUT_WITH_METADATA, Some(meta.committed_at(time_us))),
    };
    let meta_bytes = meta.and_then(|meta| usize::try_from(meta.encoded_bytes()).ok()).unwrap_or_default();
    let mut out = Vec::with_capacity(5 + meta_bytes + op.value().len());
    out.push(tag);
    out.extend_from_slice(&timeline.get().to_le_bytes());
    if let Some(meta) = meta {
        meta.encode(&mut out);
    }
    out.extend_from_slice(op.value());
    out
}

/// One version of a key, as it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Version<'a> {
    /// The encoded key without its version.
    pub prefix: &'a [u8],
    pub lsn: Lsn,
    pub stored: &'a [u8],
}

impl<'a> Version<'a> {
    /// `None` if the key is malformed.
    pub(super) fn of(encoded: &'a [u8], stored: &'a [u8]) -> Option<Self> {
        key::split_version(encoded).map(|(prefix, lsn)| Self { prefix, lsn, stored })
    }

    pub(super) fn is_deletion(self) -> bool {
        self.stored.first() == Some(&TAG_DELETION)
    }
}

pub(super) enum StoredValue<'a> {
    Deletion,
    Put { timeline: TimelineId, meta: KeyMeta, value: &'a [u8] },
}

/// `None` if the version is malformed.
pub(super) fn decode_value(stored: &[u8]) -> Option<StoredValue<'_>> {
    let (tag, rest) = stored.split_first()?;
    let (timeline, mut value) = rest.split_first_chunk::<4>()?;
    let meta = match *tag {
        TAG_DELETION => return Some(StoredValue::Deletion),
        TAG_PUT => KeyMeta::default(),
        TAG_PUT_WITH_METADATA => KeyMeta::decode(&mut value)?,
        _ => return None,
    };
    Some(StoredValue::Put { timeline: TimelineId::new(u32::from_le_bytes(*timeline)), meta, value })
}
