//! Applies one commit of a source, or one page of the first copy, as one commit. That commit also compares and writes the
//! cursor of the subscription, so each step takes effect exactly once and in order (INV-APPLY-ONCE). For each
//! key, the higher [stamp](crate::logical::stamps) wins.

mod keys;

use bytes::{Buf, BufMut, Bytes};
use understudy_types::limits::{self, CONFLICT_VALUE_BYTES_MAX, LimitError};
use understudy_types::{ReplicationName, SubscriptionId, SystemId};
use understudy_wal::{KeyMeta, Stamp};

use self::keys::KeyMerger;
use crate::logical::catalog::Catalog;
use crate::logical::resync::{Receipt, Resync};
use crate::logical::subscriptions::{Cursor, FirstCopy, SubscriptionProgress, SubscriptionState};
use crate::logical::tally::Tally;
use crate::tables;
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::request::Refusal;

/// The conflicts of one step that are kept. Further ones are only counted.
const CONFLICTS_BYTES_MAX: u64 = 256 << 10;
/// More than a change needs in a record beyond its value and three times its key.
const CHANGE_OVERHEAD_BYTES: u64 = 96;
/// The stamp of [`KeyChange::absent`]. It is the lowest one also for an older subscriber, which takes it for a deletion.
const ABSENCE: Stamp = Stamp { time_us: -1, origin: Some(SystemId::new(1)), seen_us: 0 };

/// A write as it travels between clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Bytes,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
    /// Its stamp always has a time, and has no origin if the write was made in the cluster that sends it. A subscriber
    /// ignores the rest: the source's deletion arrives when a key expires.
    pub meta: KeyMeta,
}

impl KeyChange {
    /// Says that a cluster lacks the key, without a deletion that could win anywhere.
    pub(crate) fn absent(key: Bytes) -> Self {
        Self { key, value: None, meta: KeyMeta { stamp: ABSENCE, ..KeyMeta::default() } }
    }

    fn is_absence(&self) -> bool {
        self.value.is_none() && self.meta.stamp == ABSENCE
    }

    pub(crate) fn record_bytes_max(&self) -> u64 {
        (3 * self.key.len() + self.value.as_ref().map_or(0, Bytes::len)) as u64 + CHANGE_OVERHEAD_BYTES
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merge {
    pub name: ReplicationName,
    pub id: SubscriptionId,
    /// Of the subscription for which the step was made. A later resync refuses the step.
    pub resync: Option<Resync>,
    /// The step is refused unless the subscription is enabled and has this cursor.
    pub from: Cursor,
    pub to: Cursor,
    /// May be empty, to move only the cursor.
    pub changes: Vec<KeyChange>,
    /// Of a page.
    pub receipts: Vec<Receipt>,
}

/// Two clusters have written different values, and the later write did not follow the earlier one.
///
/// Stored as `number (8) | time (8) | key | winner | loser`. A write is `origin (8) | time (8) | size (8) | 1 and the
/// value, or 0`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    /// Counts from 1 for each subscription.
    pub number: u64,
    /// When this cluster found it, in microseconds since 1970.
    pub time_us: i64,
    pub key: Bytes,
    pub winner: ConflictWrite,
    pub loser: ConflictWrite,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictWrite {
    pub origin: SystemId,
    pub time_us: i64,
    /// At most [`CONFLICT_VALUE_BYTES_MAX`] of it; `None` for a deletion.
    pub value: Option<Bytes>,
    pub value_bytes: u64,
}

impl Merge {
    /// Returns the size of the keys and values. They come from another cluster, so they are checked like a client's.
    pub(crate) fn check(&self) -> Result<usize, LimitError> {
        let entries = self.changes.iter().map(|change| (&change.key[..], change.value.as_deref().unwrap_or_default()));
        let mut bytes = 0;
        for (key, value) in entries {
            limits::check_key(key)?;
            limits::at_most("a value", value.len(), limits::VALUE_BYTES_MAX, "bytes")?;
            bytes += key.len() + value.len();
        }
        Ok(bytes)
    }

    /// `time_us` is the time of the commit, and `record_bytes_max` its largest size.
    pub(crate) fn run(
        &self,
        overlay: &mut TxnOverlay<'_>,
        catalog: &Catalog,
        time_us: i64,
        record_bytes_max: u64,
    ) -> Result<(), OverlayError> {
        let subscription = catalog.subscriptions.get(&self.name);
        let subscription = subscription
            .filter(|it| it.id == self.id && it.resync == self.resync && it.state == SubscriptionState::Enabled);
        let progress = SubscriptionProgress::read_with_version(overlay, self.id)?
            .filter(|(progress, _)| progress.cursor == self.from);
        let (subscription, (mut progress, previous)) =
            subscription.zip(progress).ok_or_else(|| Refusal::CursorMoved(self.name.clone()))?;

        let mut merger =
            KeyMerger { overlay: &mut *overlay, step: self, subscription, catalog, time_us, previous, tally: None };
        let mut room = self.room_for_conflicts(record_bytes_max);
        // A source that sends other keys than were asked for must not write them.
        for change in self.changes.iter().filter(|change| subscription.keys.contains(&change.key)) {
            let Some([winner, loser]) = merger.merge(change)? else { continue };
            progress.conflicts += 1;
            let stored =
                Conflict { number: progress.conflicts, time_us, key: change.key.clone(), winner, loser }.encode();
            if let Some(left) = room.checked_sub(stored.len() as u64 + CHANGE_OVERHEAD_BYTES) {
                merger.overlay.set_system(tables::conflict_key(self.id, progress.conflicts), Some(stored));
                room = left;
            }
        }

        if let Some(tally) = merger.tally
            && tally != Tally::read(overlay, self.id)?
        {
            tally.write(overlay, self.id);
        }
        match self.from.copy {
            FirstCopy::From(_) => progress.copied_keys += self.changes.iter().flat_map(|it| &it.value).count() as u64,
            FirstCopy::Done(_) => progress.commits += u64::from(!self.changes.is_empty()),
        }
        SubscriptionProgress { cursor: self.to.clone(), ..progress }.write(overlay, self.id);
        Ok(())
    }

    /// Conflicts must never make a commit too large that would fit without them.
    fn room_for_conflicts(&self, record_bytes_max: u64) -> u64 {
        let needed = self.changes.iter().map(KeyChange::record_bytes_max).sum::<u64>() + Tally::BYTES_MAX;
        record_bytes_max.saturating_sub(needed + 2 * limits::KEY_BYTES_MAX as u64).min(CONFLICTS_BYTES_MAX)
    }
}

impl ConflictWrite {
    fn new((time_us, origin): (i64, SystemId), value: Option<Bytes>) -> Self {
        let value_bytes = value.as_ref().map_or(0, Bytes::len);
        let value = value.map(|value| value.slice(..value_bytes.min(CONFLICT_VALUE_BYTES_MAX)));
        Self { origin, time_us, value, value_bytes: value_bytes as u64 }
    }

    fn decode(stored: &mut Bytes) -> Option<Self> {
        let origin = tables::take_system_id(stored)?;
        let (time_us, value_bytes) = (stored.try_get_i64_le().ok()?, stored.try_get_u64_le().ok()?);
        let value = if stored.try_get_u8().ok()? == 0 { None } else { Some(tables::take_text(stored)?) };
        Some(Self { origin, time_us, value, value_bytes })
    }
}

impl Conflict {
    fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64_le(self.number);
        out.put_i64_le(self.time_us);
        tables::put_text(&mut out, &self.key);
        for write in [&self.winner, &self.loser] {
            out.put_u64_le(write.origin.get());
            out.put_i64_le(write.time_us);
            out.put_u64_le(write.value_bytes);
            out.put_u8(u8::from(write.value.is_some()));
            write.value.iter().for_each(|value| tables::put_text(&mut out, value));
        }
        out.into()
    }

    pub(crate) fn decode(mut stored: Bytes) -> Option<Self> {
        let (number, time_us) = (stored.try_get_u64_le().ok()?, stored.try_get_i64_le().ok()?);
        let key = tables::take_text(&mut stored)?;
        let (winner, loser) = (ConflictWrite::decode(&mut stored)?, ConflictWrite::decode(&mut stored)?);
        Some(Self { number, time_us, key, winner, loser })
    }
}
