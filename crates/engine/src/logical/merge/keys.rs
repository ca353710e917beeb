//! What one step of a subscription does with each key: it applies the change or drops it, and a resync may overrule the stamps.

use bytes::Bytes;
use understudy_store::{Space, Values};
use understudy_types::{Lsn, Position, SystemId};
use understudy_wal::{Expiry, KeyMeta, Stamp};

use super::{ConflictWrite, KeyChange, Merge};
use crate::logical::catalog::Catalog;
use crate::logical::resync::{Evidence, Resync};
use crate::logical::stamps;
use crate::logical::subscriptions::{FirstCopy, Subscription};
use crate::logical::tally::Tally;
use crate::tables;
use crate::write::overlay::{OverlayError, TxnOverlay};

/// The version or the tombstone that a key has here.
#[derive(Clone, Copy)]
struct Held {
    stamp: Stamp,
    version: Position,
    /// `None` for a tombstone.
    meta: Option<KeyMeta>,
}

impl Held {
    fn read(overlay: &mut TxnOverlay<'_>, key: &[u8]) -> Result<Option<Self>, OverlayError> {
        if let Some(found) = overlay.get(Space::User, key, Values::Omit)? {
            return Ok(Some(Self { stamp: found.meta.stamp, version: found.version, meta: Some(found.meta) }));
        }
        let Some(found) = overlay.get(Space::System, &tables::deletion_key(key), Values::Read)? else {
            return Ok(None);
        };
        Ok(Some(Self { stamp: stamps::decode(&found.value)?, version: found.version, meta: None }))
    }
}

pub(super) struct KeyMerger<'a, 'd> {
    pub overlay: &'a mut TxnOverlay<'d>,
    pub step: &'a Merge,
    pub subscription: &'a Subscription,
    pub catalog: &'a Catalog,
    /// The time of the commit.
    pub time_us: i64,
    /// The end of the previous step.
    pub previous: Lsn,
    /// `None` until it is needed, which it is not in most steps.
    pub tally: Option<Tally>,
}

impl KeyMerger<'_, '_> {
    /// Returns the winner and the loser of a conflict.
    pub fn merge(&mut self, change: &KeyChange) -> Result<Option<[ConflictWrite; 2]>, OverlayError> {
        let sent = change.meta.stamp;
        let origin = Some(sent.origin.unwrap_or(self.subscription.source)).filter(|it| *it != self.catalog.cluster);
        let theirs = Stamp { time_us: sent.time_us.max(1), origin, ..sent };
        let Some(ours) = Held::read(self.overlay, &change.key)? else {
            if !change.is_absence() {
                self.write(change, theirs, None)?;
            }
            return Ok(None);
        };

        if !change.is_absence() && self.order(theirs) == self.order(ours.stamp) {
            self.clear_expiry(change, ours);
            return Ok(None);
        }
        let wins = !change.is_absence() && self.order(theirs) > self.order(ours.stamp);
        if let Some(resync) = self.resync()
            && self.overrule(resync, change, theirs, ours, wins)?
        {
            return Ok(None);
        }
        if change.is_absence() {
            self.count_absence(&change.key, ours)?;
            return Ok(None);
        }

        let conflict = self.conflict(change, theirs, ours, wins)?;
        if wins {
            self.write(change, theirs, Some(ours))?;
        } else {
            self.count_dropped(change, ours)?;
        }
        Ok(conflict)
    }

    /// Takes back the TTL that a [drop](crate::logical::handover) has given to the source's own write. The source may keep the key
    /// for longer, and its deletion arrives again.
    fn clear_expiry(&mut self, change: &KeyChange, ours: Held) {
        let (Some(before), Some(value)) = (ours.meta, &change.value) else { return };
        if before.stamp.origin == Some(self.subscription.source) && matches!(before.expiry, Expiry::At(_)) {
            let meta = KeyMeta { expiry: Expiry::Never, writes: before.writes.saturating_add(1), ..before };
            self.overlay.set(&change.key, Some(before), Some((value.clone(), meta)));
        }
    }

    /// `None` unless the step is a page of a resync.
    fn resync(&self) -> Option<Resync> {
        self.subscription.resync.filter(|_| matches!(self.step.from.copy, FirstCopy::From(_)))
    }

    /// Gives the key the state of the source if the resync allows that, and returns whether it has done so.
    fn overrule(
        &mut self,
        resync: Resync,
        change: &KeyChange,
        theirs: Stamp,
        ours: Held,
        wins: bool,
    ) -> Result<bool, OverlayError> {
        let key = &change.key;
        let evidence = Evidence {
            written: ours.version.lsn,
            is_copy: self.is_copy(key, ours)?,
            has_receipt: self.step.receipts.iter().any(|receipt| receipt.covers(key, ours.version)),
            has_lease: ours.meta.is_some_and(|meta| matches!(meta.expiry, Expiry::Lease(_))),
        };
        let is_equal = self.value(key)? == change.value;
        // A restored source sends the same write under its new id. With the old id, its next write would be a conflict.
        let is_renamed = evidence.is_copy && is_equal && change.value.is_some() && theirs.time_us == ours.stamp.time_us;
        if !is_renamed && !resync.yields(&evidence, change.value.is_some()) {
            return Ok(false);
        }

        self.tally()?.removed += u64::from(!wins && !is_equal);
        if wins || change.value.is_some() {
            self.write(change, theirs, Some(ours))?;
        } else if ours.meta.is_some() {
            self.overlay.set(key, ours.meta, None);
        } else if evidence.is_copy && ours.stamp.time_us >= self.time_us {
            // It would win over the source's next puts. An earlier tombstone stays, for older writes of other sources.
            stamps::set_deletion(self.overlay, key, None);
        }
        Ok(true)
    }

    /// Whether the version is known to have come from the source.
    fn is_copy(&mut self, key: &[u8], ours: Held) -> Result<bool, OverlayError> {
        let Some(origin) = ours.stamp.origin else { return Ok(false) };
        if origin == self.subscription.source {
            return Ok(true);
        }
        Ok(match self.tally()?.origins.get(&origin).copied() {
            None => false,
            Some(after) if after.is_valid() => ours.version.lsn > after && self.other_sources(key).next().is_none(),
            Some(_) => self.other_sources(key).all(|source| source != origin),
        })
    }

    fn other_sources(&self, key: &[u8]) -> impl Iterator<Item = SystemId> {
        let others = self.catalog.subscriptions.values().filter(|it| it.id != self.subscription.id);
        others.filter(move |it| it.keys.contains(key)).map(|it| it.source)
    }

    fn count_absence(&mut self, key: &Bytes, ours: Held) -> Result<(), OverlayError> {
        if ours.meta.is_none() {
            return Ok(());
        }
        if self.resync().is_some() {
            self.tally()?.kept += 1;
            self.tally()?.note_differing(key);
        } else {
            // A resync of the source has removed the key there.
            let tally = self.tally()?;
            tally.dropped += 1;
            tally.stale += u64::from(ours.stamp.origin.is_some());
        }
        Ok(())
    }

    fn count_dropped(&mut self, change: &KeyChange, ours: Held) -> Result<(), OverlayError> {
        // A page may already have brought a later version than a commit that was made during the copy.
        let is_replay = matches!(self.step.from.copy, FirstCopy::Done(end) if self.step.to.position.lsn <= end);
        let is_copy = self.is_copy(&change.key, ours)?;
        if (is_replay && is_copy) || self.value(&change.key)? == change.value {
            return Ok(());
        }

        if self.resync().is_some() {
            self.tally()?.note_differing(&change.key);
        }

        // The stamps from one source only rise, but another source may have been faster.
        let is_stale = is_copy && self.resync().is_none() && self.other_sources(&change.key).next().is_none();
        let tally = self.tally()?;
        tally.dropped += 1;
        tally.stale += u64::from(is_stale);
        Ok(())
    }

    fn conflict(
        &mut self,
        change: &KeyChange,
        theirs: Stamp,
        ours: Held,
        wins: bool,
    ) -> Result<Option<[ConflictWrite; 2]>, OverlayError> {
        let (later, earlier) = if wins { (theirs, ours.stamp) } else { (ours.stamp, theirs) };
        // A write that knew a version has no conflict with the expiry of that version.
        let is_deletion = if wins { ours.meta.is_none() } else { change.value.is_none() };
        let known_us = later.seen_us.saturating_add(if is_deletion { stamps::EXPIRY_STEP_US } else { 0 });
        if later.origin == earlier.origin || known_us >= self.order(earlier).0 {
            return Ok(None);
        }

        let value = self.value(&change.key)?;
        if value == change.value {
            return Ok(None);
        }
        let ours = ConflictWrite::new(self.order(ours.stamp), value);
        let theirs = ConflictWrite::new(self.order(theirs), change.value.clone());
        Ok(Some(if wins { [theirs, ours] } else { [ours, theirs] }))
    }

    fn write(&mut self, change: &KeyChange, stamp: Stamp, ours: Option<Held>) -> Result<(), OverlayError> {
        if let Some(relayed) = stamp.origin.filter(|origin| *origin != self.subscription.source) {
            let after = self.previous;
            self.tally()?.note_origin(relayed, after);
        }

        let before = ours.and_then(|ours| ours.meta);
        if change.value.is_none() || (before.is_none() && ours.is_some()) {
            stamps::set_deletion(self.overlay, &change.key, change.value.is_none().then_some(stamp));
        }
        let (created, writes) = before.map_or_else(Default::default, |before| (before.created, before.writes));
        let mut meta = KeyMeta { created, writes: writes.saturating_add(1), stamp, ..KeyMeta::default() };
        // A restored copy of this cluster sends the same write under its new id. That must not end a TTL or a lease.
        if let Some(before) = before
            && before.stamp.time_us == stamp.time_us
            && self.value(&change.key)? == change.value
        {
            meta.expiry = before.expiry;
        }
        self.overlay.set(&change.key, before, change.value.clone().map(|value| (value, meta)));
        Ok(())
    }

    /// Keys from before cluster version 8 have no time, and are sent with the lowest one.
    fn order(&self, stamp: Stamp) -> (i64, SystemId) {
        (stamp.time_us.max(1), stamp.origin.unwrap_or(self.catalog.cluster))
    }

    fn value(&mut self, key: &[u8]) -> Result<Option<Bytes>, OverlayError> {
        Ok(self.overlay.get(Space::User, key, Values::Read)?.map(|found| found.value))
    }

    fn tally(&mut self) -> Result<&mut Tally, OverlayError> {
        let tally = self.tally.take().map_or_else(|| Tally::read(self.overlay, self.subscription.id), Ok)?;
        Ok(self.tally.insert(tally))
    }
}
