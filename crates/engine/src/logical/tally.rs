//! What a subscription has dropped or removed, and whose writes it has brought. It is apart from the progress, which every
//! step reads and writes.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes};
use understudy_store::{Space, Values};
use understudy_types::{Lsn, SubscriptionId, SystemId};

use crate::tables;
use crate::write::overlay::{OverlayError, TxnOverlay};

/// A resync treats the writes of further clusters like local ones.
const ORIGINS_MAX: usize = 64;
const EXAMPLES_MAX: usize = 10;
/// Of all examples together.
const EXAMPLES_BYTES_MAX: usize = 1 << 10;

/// Stored as `dropped (8) | stale (8) | removed (8) | kept (8)`, followed by `cluster (8) | LSN (8)` for each origin, and
/// optionally by `0 (8) | differing (8) | examples`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tally {
    /// The changes that were not applied, and that differ from what the key has here.
    pub dropped: u64,
    /// Those since the last resync which show that the source has gone back behind a copied version.
    pub stale: u64,
    /// The keys that the last resync has removed or set back.
    pub removed: u64,
    /// The keys that it has kept although the source lacks them.
    pub kept: u64,
    /// The keys that it has left different from the source's; `None` if they were not counted.
    pub differing: Option<u64>,
    pub differing_examples: Vec<Bytes>,
    /// The other clusters whose writes the source has relayed, each with a local LSN before the first such write. An
    /// earlier source has an invalid LSN.
    pub(crate) origins: BTreeMap<SystemId, Lsn>,
}

impl Tally {
    /// In a record.
    pub(crate) const BYTES_MAX: u64 = (80 + 16 * ORIGINS_MAX + 4 * EXAMPLES_MAX + EXAMPLES_BYTES_MAX) as u64;

    /// Whether the source has ever sent a write of another cluster.
    pub fn has_relayed_writes(&self) -> bool {
        self.origins.values().any(|after| after.is_valid())
    }

    pub(crate) fn read(overlay: &mut TxnOverlay<'_>, id: SubscriptionId) -> Result<Self, OverlayError> {
        match overlay.get(Space::System, &tables::tally_key(id), Values::Read)? {
            Some(stored) => {
                Self::decode(stored.value).ok_or_else(|| OverlayError::malformed("the tally of a subscription"))
            }
            None => Ok(Self::default()),
        }
    }

    pub(crate) fn write(&self, overlay: &mut TxnOverlay<'_>, id: SubscriptionId) {
        overlay.set_system(tables::tally_key(id), Some(self.encode()));
    }

    pub(crate) fn note_origin(&mut self, origin: SystemId, after: Lsn) {
        if self.origins.len() < ORIGINS_MAX {
            let known = self.origins.entry(origin).or_insert(after);
            *known = after.min(*known);
        }
    }

    pub(crate) fn note_differing(&mut self, key: &Bytes) {
        let Some(count) = &mut self.differing else { return };
        *count += 1;

        let examples = &mut self.differing_examples;
        let bytes = key.len() + examples.iter().map(Bytes::len).sum::<usize>();
        if examples.len() < EXAMPLES_MAX && bytes <= EXAMPLES_BYTES_MAX {
            examples.push(key.clone());
        }
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for count in [self.dropped, self.stale, self.removed, self.kept] {
            out.put_u64_le(count);
        }
        for (origin, after) in &self.origins {
            out.put_u64_le(origin.get());
            out.put_u64_le(after.get());
        }
        if let Some(differing) = self.differing {
            out.put_u64_le(0);
            out.put_u64_le(differing);
            self.differing_examples.iter().for_each(|key| tables::put_text(&mut out, key));
        }
        out.into()
    }

    fn decode(mut stored: Bytes) -> Option<Self> {
        let mut count = || stored.try_get_u64_le().ok();
        let mut tally =
            Self { dropped: count()?, stale: count()?, removed: count()?, kept: count()?, ..Self::default() };
        while !stored.is_empty() {
            let origin = tables::take_system_id(&mut stored)?;
            let number = stored.try_get_u64_le().ok()?;
            if origin == SystemId::default() {
                tally.differing = Some(number);
                break;
            }
            tally.origins.insert(origin, Lsn::new(number));
        }
        while !stored.is_empty() {
            tally.differing_examples.push(tables::take_text(&mut stored)?);
        }
        Some(tally)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_fixed_and_bounded() {
        let mut tally = Tally { dropped: 1, stale: 2, removed: 3, kept: 4, ..Tally::default() };
        tally.note_origin(SystemId::new(5), Lsn::new(6));
        tally.note_origin(SystemId::new(5), Lsn::new(7));
        assert_eq!(tally.encode(), [1, 2, 3, 4, 5, 6].map(u64::to_le_bytes).concat());

        tally.differing = Some(0);
        for bytes in [2_000].into_iter().chain([102; 20]) {
            tally.note_differing(&vec![7; bytes].into());
        }
        assert_eq!(tally.encode()[48..64], [0, 21].map(u64::to_le_bytes).concat());

        (1..1_000).for_each(|id| tally.note_origin(SystemId::new(id), Lsn::INVALID));
        assert!((tally.encode().len() as u64) < Tally::BYTES_MAX);
        assert_eq!(Tally::decode(tally.encode()), Some(tally));
    }
}
