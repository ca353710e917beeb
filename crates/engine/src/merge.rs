//! Applies one commit of a source, or one page of the first copy, as one commit. That commit also compares and writes the
//! cursor of the subscription, so each step takes effect exactly once and in order (INV-APPLY-ONCE). For each
//! key, the higher [stamp](crate::stamps) wins.

use bytes::{Buf, BufMut, Bytes};
use understudy_store::{Space, Values};
use understudy_types::limits::{self, CONFLICT_VALUE_BYTES_MAX, LimitError};
use understudy_types::{ReplicationName, SubscriptionId, SystemId};
use understudy_wal::{KeyMeta, Stamp};

use crate::catalog::Catalog;
use crate::draft::{Draft, Halt};
use crate::request::Refusal;
use crate::stamps;
use crate::subscriptions::{Cursor, FirstCopy, Progress, SubscriptionState};
use crate::tables;

/// The conflicts of one step that are kept. Further ones are only counted.
const CONFLICTS_BYTES_MAX: u64 = 256 << 10;
/// More than a change needs in a record beyond its value and three times its key.
const CHANGE_OVERHEAD_BYTES: u64 = 96;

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Merge {
    pub name: ReplicationName,
    pub id: SubscriptionId,
    /// The step is refused unless the subscription is enabled and has this cursor.
    pub from: Cursor,
    pub to: Cursor,
    /// May be empty, to move only the cursor.
    pub changes: Vec<KeyChange>,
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
        draft: &mut Draft<'_>,
        catalog: &Catalog,
        time_us: i64,
        record_bytes_max: u64,
    ) -> Result<(), Halt> {
        let subscription = catalog.subscriptions.get(&self.name);
        let subscription = subscription.filter(|it| it.id == self.id && it.state == SubscriptionState::Enabled);
        let progress = Progress::read(draft, self.id)?.filter(|progress| progress.cursor == self.from);
        let (subscription, mut progress) =
            subscription.zip(progress).ok_or_else(|| Refusal::CursorMoved(self.name.clone()))?;
        let mut room = self.room_for_conflicts(record_bytes_max);
        // A source that sends other keys than were asked for must not write them.
        for change in self.changes.iter().filter(|change| subscription.keys.contains(&change.key)) {
            let Some([winner, loser]) = merge(draft, change, subscription.source, catalog.cluster)? else { continue };
            progress.conflicts += 1;
            let stored =
                Conflict { number: progress.conflicts, time_us, key: change.key.clone(), winner, loser }.encode();
            if let Some(left) = room.checked_sub(stored.len() as u64 + CHANGE_OVERHEAD_BYTES) {
                draft.set_system(tables::conflict_key(self.id, progress.conflicts), Some(stored));
                room = left;
            }
        }
        match self.from.copy {
            FirstCopy::From(_) => progress.copied_keys += self.changes.iter().flat_map(|it| &it.value).count() as u64,
            FirstCopy::Done(_) => progress.commits += u64::from(!self.changes.is_empty()),
        }
        Progress { cursor: self.to.clone(), ..progress }.write(draft, self.id);
        Ok(())
    }

    /// Conflicts must never make a commit too large that would fit without them.
    fn room_for_conflicts(&self, record_bytes_max: u64) -> u64 {
        let of_change = |it: &KeyChange| (3 * it.key.len() + it.value.as_ref().map_or(0, Bytes::len)) as u64;
        let needed: u64 = self.changes.iter().map(|change| of_change(change) + CHANGE_OVERHEAD_BYTES).sum();
        record_bytes_max.saturating_sub(needed + 2 * limits::KEY_BYTES_MAX as u64).min(CONFLICTS_BYTES_MAX)
    }
}

/// Writes the change if it wins. Returns the winner and the loser of a conflict.
fn merge(
    draft: &mut Draft<'_>,
    change: &KeyChange,
    source: SystemId,
    cluster: SystemId,
) -> Result<Option<[ConflictWrite; 2]>, Halt> {
    let (key, sent) = (&change.key, change.meta.stamp);
    let origin = Some(sent.origin.unwrap_or(source)).filter(|origin| *origin != cluster);
    let theirs = Stamp { time_us: sent.time_us.max(1), origin, ..sent };
    let present = draft.get(Space::User, key, Values::Omit)?;
    let ours = match &present {
        Some(present) => Some(present.meta.stamp),
        None => stamps::deletion(draft, key)?,
    };
    // Keys from before cluster version 8 have no time, and are sent with the lowest one.
    let order = |stamp: &Stamp| (stamp.time_us.max(1), stamp.origin.unwrap_or(cluster));
    let wins = ours.is_none_or(|ours| order(&theirs) > order(&ours));
    let mut conflict = None;
    if let Some(ours) = ours.filter(|ours| ours.origin != theirs.origin) {
        let (later, earlier) = if wins { (theirs, ours) } else { (ours, theirs) };
        // A write that knew a version has no conflict with the expiry of that version.
        let is_deletion = if wins { present.is_none() } else { change.value.is_none() };
        let known_us = later.seen_us.saturating_add(if is_deletion { stamps::EXPIRY_STEP_US } else { 0 });
        if known_us < order(&earlier).0 {
            let value = draft.get(Space::User, key, Values::Read)?.map(|present| present.value);
            if value != change.value {
                let [ours, theirs] =
                    [ConflictWrite::new(order(&ours), value), ConflictWrite::new(order(&theirs), change.value.clone())];
                conflict = Some(if wins { [theirs, ours] } else { [ours, theirs] });
            }
        }
    }
    if wins {
        if change.value.is_none() || (present.is_none() && ours.is_some()) {
            stamps::set_deletion(draft, key, change.value.is_none().then_some(theirs));
        }
        let before = present.map(|present| present.meta);
        let (created, writes) = before.map_or_else(Default::default, |before| (before.created, before.writes));
        let meta = KeyMeta { created, writes: writes.saturating_add(1), stamp: theirs, ..KeyMeta::default() };
        draft.set(key, before, change.value.clone().map(|value| (value, meta)));
    }
    Ok(conflict)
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
