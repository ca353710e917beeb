//! The hidden tables. They are system keys in the store, written by ordinary commits, so that failover, seeding, backups
//! and restores carry them. A key begins with the number of its table. Numbers in keys are big-endian, so that they sort;
//! those in values are little-endian.
//!
//! | table | rest of the key | value |
//! |---|---|---|
//! | 1 clock | nothing | the cluster clock in ms, 8 bytes |
//! | 2 leases | lease | see [`StoredLease`] |
//! | 3 keys of leases | lease, key | nothing |
//! | 4 deadlines | deadline in ms; then 0 and a key, or 1 and a lease | nothing |
//! | 5 prepared transactions | global id | see [`StoredPrepared`] |
//! | 6 slots | name | see [`crate::Slot`] |
//! | 7 subscriptions | name | see [`crate::Subscription`] |
//! | 8 swept | nothing | the highest time of a stamp that was removed from table 11, 8 bytes |
//! | 9 progress | subscription | see [`crate::SubscriptionProgress`] |
//! | 9 progress | subscription, 1 | see [`crate::Tally`] |
//! | 10 conflicts | subscription, number modulo `CONFLICTS_MAX` | see [`crate::Conflict`] |
//! | 11 deletions | key | its [stamp](crate::logical::stamps): time (8), origin or 0 (8), seen (8) |
//! | 12 revisions | 0 for the raise, 1 for the compaction | see [`crate::StoredRevisions`], 8 bytes |
//! | 13 last undo | nothing | [`crate::OldState::before`] for each write of the same commit, 8 bytes each; read only from the WAL |

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use understudy_store::{KeyRange, KeySet};
use understudy_types::limits::CONFLICTS_MAX;
use understudy_types::{GlobalId, LeaseId, Lsn, Position, ReplicationName, SubscriptionId, SystemId, TimelineId};
use understudy_wal::{Expiry, Op};

const CLOCK: u8 = 1;
const LEASES: u8 = 2;
const LEASE_KEYS: u8 = 3;
const DEADLINES: u8 = 4;
const PREPARED: u8 = 5;
pub(crate) const SLOTS: u8 = 6;
pub(crate) const SUBSCRIPTIONS: u8 = 7;
pub(crate) const SWEPT: u8 = 8;
const PROGRESS: u8 = 9;
const CONFLICTS: u8 = 10;
const DELETIONS: u8 = 11;
pub(crate) const REVISIONS: u8 = 12;
const LAST_UNDO: u8 = 13;

const DUE_KEY: u8 = 0;
const DUE_LEASE: u8 = 1;

pub(crate) const CLOCK_KEY: Bytes = Bytes::from_static(&[CLOCK]);
pub(crate) const SWEPT_KEY: Bytes = Bytes::from_static(&[SWEPT]);
pub(crate) const LAST_UNDO_KEY: Bytes = Bytes::from_static(&[LAST_UNDO]);
pub(crate) const RAISED_KEY: Bytes = Bytes::from_static(&[REVISIONS, 0]);
pub(crate) const COMPACTED_KEY: Bytes = Bytes::from_static(&[REVISIONS, 1]);

/// Whether the operation only keeps time or a position, or forgets a deletion. See [`crate::apply::contents`].
pub(crate) fn is_housekeeping(op: &Op) -> bool {
    let table = op.key().first().copied();
    match op {
        Op::Put { .. } => matches!(table, Some(CLOCK | LEASES | DEADLINES | SLOTS | SWEPT | PROGRESS)),
        Op::Delete { .. } => matches!(table, Some(DEADLINES | DELETIONS)),
    }
}

/// For lifetimes, so that nothing expires early.
pub(crate) fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

fn key_of(table: u8, number: u64, rest: &[&[u8]]) -> Bytes {
    let mut key = Vec::with_capacity(9 + rest.iter().map(|part| part.len()).sum::<usize>());
    key.push(table);
    key.put_u64(number);
    rest.iter().for_each(|part| key.extend_from_slice(part));
    key.into()
}

/// The number after the table, and the rest.
fn split(table: u8, key: &Bytes) -> Option<(u64, Bytes)> {
    let mut rest = key.clone();
    (rest.try_get_u8().ok()? == table).then_some(())?;
    Some((rest.try_get_u64().ok()?, rest))
}

/// The keys from `start` to the end of its table.
pub(crate) fn rest_of_table(start: Bytes) -> KeyRange {
    KeyRange { end: KeyRange::prefix(start.slice(..1)).end, start }
}

pub(crate) fn lease_key(lease: LeaseId) -> Bytes {
    key_of(LEASES, lease.get(), &[])
}

pub(crate) fn lease_of(key: &Bytes) -> Option<LeaseId> {
    split(LEASES, key).map(|(lease, _)| LeaseId::new(lease))
}

/// The entries of the keys that are attached to `lease`, from the key `start` on.
pub(crate) fn attached_from(lease: LeaseId, start: &[u8]) -> KeyRange {
    let all = KeyRange::prefix(key_of(LEASE_KEYS, lease.get(), &[]));
    KeyRange { start: key_of(LEASE_KEYS, lease.get(), &[start]), ..all }
}

/// The index entries of those keys of a lease that lie in `keys`.
pub(crate) fn attached_in(lease: LeaseId, keys: &KeyRange) -> KeyRange {
    let KeyRange { start, end } = attached_from(lease, &keys.start);
    KeyRange { start, end: keys.end.as_deref().map(|end| key_of(LEASE_KEYS, lease.get(), &[end])).or(end) }
}

pub(crate) fn attached_key(entry: &Bytes) -> Option<Bytes> {
    attachment(entry).map(|(_, key)| key)
}

pub(crate) fn attachment(entry: &Bytes) -> Option<(LeaseId, Bytes)> {
    split(LEASE_KEYS, entry).map(|(lease, key)| (LeaseId::new(lease), key))
}

/// The entry by which a key with this expiry is found.
pub(crate) fn index_key(key: &[u8], expiry: Expiry) -> Option<Bytes> {
    match expiry {
        Expiry::Never => None,
        Expiry::At(deadline_ms) => Some(key_of(DEADLINES, deadline_ms, &[&[DUE_KEY], key])),
        Expiry::Lease(lease) => Some(key_of(LEASE_KEYS, lease.get(), &[key])),
    }
}

pub(crate) fn lease_deadline_key(lease: LeaseId, deadline_ms: u64) -> Bytes {
    key_of(DEADLINES, deadline_ms, &[&[DUE_LEASE], &lease.get().to_be_bytes()])
}

pub(crate) fn first_deadline_key() -> Bytes {
    key_of(DEADLINES, 0, &[])
}

/// `None` for a key of another table.
pub(crate) fn deadline_of(entry: &Bytes) -> Option<u64> {
    split(DEADLINES, entry).map(|(deadline_ms, _)| deadline_ms)
}

/// What an entry of the deadlines stands for.
pub(crate) enum DeadlineTarget {
    Key(Bytes, Expiry),
    Lease(LeaseId),
}

impl DeadlineTarget {
    pub(crate) fn decode(entry: &Bytes) -> Option<Self> {
        let (deadline_ms, mut rest) = split(DEADLINES, entry)?;
        match rest.try_get_u8().ok()? {
            DUE_KEY => Some(Self::Key(rest, Expiry::At(deadline_ms))),
            DUE_LEASE => Some(Self::Lease(LeaseId::new(rest.try_get_u64().ok()?))),
            _ => None,
        }
    }
}

pub(crate) fn prepared_key(id: &GlobalId) -> Bytes {
    [&[PREPARED], id.as_str().as_bytes()].concat().into()
}

pub(crate) fn all_prepared() -> KeyRange {
    KeyRange::prefix(Bytes::from_static(&[PREPARED]))
}

pub(crate) fn global_id_of(key: &[u8]) -> Option<GlobalId> {
    std::str::from_utf8(key.strip_prefix(&[PREPARED])?).ok()?.parse().ok()
}

/// `table` is [`SLOTS`] or [`SUBSCRIPTIONS`].
pub(crate) fn named_key(table: u8, name: &ReplicationName) -> Bytes {
    [&[table], name.as_str().as_bytes()].concat().into()
}

/// The tables of which the [catalog](crate::Catalog) is a copy.
pub(crate) fn catalog() -> [KeyRange; 2] {
    let replication = KeyRange { start: Bytes::from_static(&[SLOTS]), end: Some(Bytes::from_static(&[PROGRESS])) };
    [replication, KeyRange::prefix(Bytes::from_static(&[REVISIONS]))]
}

pub(crate) fn progress_key(id: SubscriptionId) -> Bytes {
    key_of(PROGRESS, id.get(), &[])
}

pub(crate) fn tally_key(id: SubscriptionId) -> Bytes {
    key_of(PROGRESS, id.get(), &[&[1]])
}

pub(crate) fn subscription_of(progress: &Bytes) -> Option<SubscriptionId> {
    split(PROGRESS, progress).map(|(id, _)| SubscriptionId::new(id))
}

pub(crate) fn is_progress(key: &[u8]) -> bool {
    key.first() == Some(&PROGRESS)
}

/// A conflict replaces the one that is [`CONFLICTS_MAX`] older.
pub(crate) fn conflict_key(id: SubscriptionId, number: u64) -> Bytes {
    key_of(CONFLICTS, id.get(), &[&(number % CONFLICTS_MAX).to_be_bytes()])
}

pub(crate) fn deletion_key(key: &[u8]) -> Bytes {
    [&[DELETIONS], key].concat().into()
}

pub(crate) fn deletions_in(keys: &KeyRange) -> KeyRange {
    let start = deletion_key(&keys.start);
    match &keys.end {
        Some(end) => KeyRange { start, end: Some(deletion_key(end)) },
        None => rest_of_table(start),
    }
}

/// `None` for a key of another table.
pub(crate) fn deleted_key(entry: &Bytes) -> Option<Bytes> {
    entry.starts_with(&[DELETIONS]).then(|| entry.slice(1..))
}

pub(crate) fn put_text(out: &mut Vec<u8>, text: &[u8]) {
    out.put_u32_le(u32::try_from(text.len()).expect("a key or a name"));
    out.put_slice(text);
}

pub(crate) fn take_text(stored: &mut Bytes) -> Option<Bytes> {
    let length = stored.try_get_u32_le().ok()? as usize;
    (length <= stored.len()).then(|| stored.split_to(length))
}

pub(crate) fn take_string(stored: &mut Bytes) -> Option<String> {
    String::from_utf8(take_text(stored)?.into()).ok()
}

/// `timeline (4) | LSN (8)`
pub(crate) fn put_position(out: &mut Vec<u8>, position: Position) {
    out.put_u32_le(position.timeline.get());
    out.put_u64_le(position.lsn.get());
}

pub(crate) fn take_position(stored: &mut Bytes) -> Option<Position> {
    Some(Position::new(TimelineId::new(stored.try_get_u32_le().ok()?), Lsn::new(stored.try_get_u64_le().ok()?)))
}

pub(crate) fn take_system_id(stored: &mut Bytes) -> Option<SystemId> {
    stored.try_get_u64_le().ok().map(SystemId::new)
}

/// Each range is 0 and a key, 1 and a start, or 2, a start and an end. They come last in a value.
pub(crate) fn put_ranges<'a>(out: &mut Vec<u8>, ranges: impl Iterator<Item = &'a KeyRange>) {
    for range in ranges {
        let (kind, end) = match (range.as_single(), &range.end) {
            (Some(_), _) => (0, None),
            (None, None) => (1, None),
            (None, Some(end)) => (2, Some(end)),
        };
        out.put_u8(kind);
        [&range.start].into_iter().chain(end).for_each(|text| put_text(out, text));
    }
}

fn take_ranges(mut stored: Bytes) -> Option<Vec<KeyRange>> {
    let mut ranges = Vec::new();
    while let Ok(kind) = stored.try_get_u8() {
        let start = take_text(&mut stored)?;
        ranges.push(match kind {
            0 => KeyRange::single(start),
            1 => KeyRange { start, end: None },
            2 => KeyRange { start, end: Some(take_text(&mut stored)?) },
            _ => return None,
        });
    }
    Some(ranges)
}

pub(crate) fn take_key_set(stored: Bytes) -> Option<KeySet> {
    Some(KeySet::new(&take_ranges(stored)?))
}

/// A user is the text `NAME`, or `NAME#ID` if it has an id. No name contains `#`.
pub(crate) fn put_user(out: &mut Vec<u8>, name: &str, id: u64) {
    match id {
        0 => put_text(out, name.as_bytes()),
        _ => put_text(out, format!("{name}#{id}").as_bytes()),
    }
}

pub(crate) fn take_user(stored: &mut Bytes) -> Option<(String, u64)> {
    let text = take_string(stored)?;
    match text.split_once('#') {
        Some((name, id)) => Some((name.to_owned(), id.parse().ok()?)),
        None => Some((text, 0)),
    }
}

/// `ttl (8) | deadline (8) | user | ending, if it has ended`. A text is its length (4) and its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredLease {
    pub ttl_ms: u64,
    pub deadline_ms: u64,
    pub user: String,
    pub user_id: u64,
    /// Set once the lease has ended: its keys from this one on are not deleted yet.
    pub ending: Option<Bytes>,
}

impl StoredLease {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64_le(self.ttl_ms);
        out.put_u64_le(self.deadline_ms);
        put_user(&mut out, &self.user, self.user_id);
        if let Some(ending) = &self.ending {
            put_text(&mut out, ending);
        }
        out.into()
    }

    pub(crate) fn decode(mut stored: Bytes) -> Option<Self> {
        let (ttl_ms, deadline_ms) = (stored.try_get_u64_le().ok()?, stored.try_get_u64_le().ok()?);
        let (user, user_id) = take_user(&mut stored)?;
        let ending = if stored.is_empty() { None } else { Some(take_text(&mut stored)?) };
        Some(Self { ttl_ms, deadline_ms, user, user_id, ending })
    }
}

/// `cluster clock (8) | time (8) | user | number of writes (4) | writes, as in the WAL | ranges that were read`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredPrepared {
    pub clock_ms: u64,
    /// Unix time in microseconds.
    pub time_us: i64,
    pub user: String,
    pub user_id: u64,
    pub writes: Vec<Op>,
    pub reads: Vec<KeyRange>,
}

impl StoredPrepared {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_u64_le(self.clock_ms);
        out.put_i64_le(self.time_us);
        put_user(&mut out, &self.user, self.user_id);
        out.put_u32_le(u32::try_from(self.writes.len()).expect("the writes of one commit"));
        self.writes.iter().for_each(|op| op.encode(&mut out));
        put_ranges(&mut out, self.reads.iter());
        out.into()
    }

    pub(crate) fn decode(mut stored: Bytes) -> Option<Self> {
        let (clock_ms, time_us) = (stored.try_get_u64_le().ok()?, stored.try_get_i64_le().ok()?);
        let (user, user_id) = take_user(&mut stored)?;
        let count = stored.try_get_u32_le().ok()?;
        let writes = (0..count).map(|_| Op::decode(&mut stored).ok()).collect::<Option<_>>()?;
        Some(Self { clock_ms, time_us, user, user_id, writes, reads: take_ranges(stored)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_formats_are_fixed() {
        let lease = LeaseId::new(0x0A0B);
        assert_eq!(index_key(b"k", Expiry::At(258)).unwrap(), &b"\x04\0\0\0\0\0\0\x01\x02\0k"[..]);
        assert_eq!(index_key(b"k", Expiry::Lease(lease)).unwrap(), &b"\x03\0\0\0\0\0\0\x0A\x0Bk"[..]);
        assert_eq!(lease_deadline_key(lease, 1), &b"\x04\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\x0A\x0B"[..]);

        let stored =
            StoredLease { ttl_ms: 1, deadline_ms: 2, user: "u".into(), user_id: 0, ending: Some(Bytes::new()) };
        assert_eq!(stored.encode(), &b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0u\0\0\0\0"[..]);
        assert_eq!(StoredLease::decode(stored.encode()), Some(stored));

        let mut user = Vec::new();
        put_user(&mut user, "u", 12);
        assert_eq!(user, b"\x04\0\0\0u#12");
        assert_eq!(take_user(&mut Bytes::from(user)), Some(("u".to_owned(), 12)));

        let reads = vec![KeyRange::single("a".into()), KeyRange::default(), KeyRange::prefix("b".into())];
        let writes = vec![Op::Delete { key: "d".into() }];
        let stored = StoredPrepared { clock_ms: 1, time_us: 2, user: String::new(), user_id: 0, writes, reads };
        let expected: [&[u8]; 3] = [
            b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\0\0\0",
            b"\x01\0\0\0\x02\x01\0\0\0d",
            b"\0\x01\0\0\0a\x01\0\0\0\0\x02\x01\0\0\0b\x01\0\0\0c",
        ];
        assert_eq!(stored.encode(), expected.concat());
        assert_eq!(StoredPrepared::decode(stored.encode()), Some(stored));
    }
}
