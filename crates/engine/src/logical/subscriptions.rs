//! Subscriptions as they are stored, and the commits that change them. The engine does not talk to a source: its caller
//! does, and hands in each commit as a [step](crate::logical::merge).

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use understudy_store::{KeySet, Space, Values};
use understudy_types::limits::{CONFLICTS_MAX, SUBSCRIPTIONS_MAX};
use understudy_types::{Lsn, Position, ReplicationName, SubscriptionId, SystemId};

use crate::logical::catalog::Catalog;
use crate::logical::handover;
use crate::logical::resync::{LostWrites, OwnWrites, Resync};
use crate::logical::tally::Tally;
use crate::tables::{self, SUBSCRIPTIONS, put_text, take_string};
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::request::Refusal;

/// Flags in the stored state.
const RESYNCED: u8 = 128;
const SOURCE_WINS: u8 = 64;

/// Stored as `cluster (8) | id (8) | source (8) | state: 0 enabled, 1 paused, 2 stopped, plus 128 after a resync, and 64
/// if the source wins in it (1) | the LSNs of that resync (16) | reason | slot | connection | ranges`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    pub id: SubscriptionId,
    pub source: SystemId,
    pub state: SubscriptionState,
    /// Its slot on the source.
    pub slot: ReplicationName,
    pub connection: Connection,
    pub keys: KeySet,
    pub resync: Option<Resync>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionState {
    Enabled,
    Paused,
    /// With the reason, for people.
    Stopped(String),
    /// It belongs to the cluster from whose data this one was restored, and can only be resynced or dropped.
    Restored,
}

/// How to reach the source; an empty text is not set. It has the paths of secrets, never their content.
///
/// Stored as `TLS (1) | user | the four paths | number of endpoints (4) | endpoints`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Connection {
    pub endpoints: Vec<String>,
    pub user: String,
    pub password_file: String,
    pub tls: bool,
    pub tls_ca_file: String,
    pub tls_cert_file: String,
    pub tls_key_file: String,
}

/// How far a subscription has come. Its positions are those of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    /// The commits of the slot up to here are applied.
    pub position: Position,
    pub copy: FirstCopy,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FirstCopy {
    /// The next page begins with this key.
    From(Bytes),
    /// The last page was read at this LSN. The keys are a state of the source once the position has reached it.
    Done(Lsn),
}

/// Stored as `copied keys (8) | commits (8) | conflicts (8) | position | 0 and the next key, or 1 and an LSN (8)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubscriptionProgress {
    pub cursor: Cursor,
    pub copied_keys: u64,
    pub commits: u64,
    pub conflicts: u64,
}

/// All but `Create` name the id too, so that they never meet a later subscription of the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubscriptionAction {
    /// `position` is that of the new slot.
    Create {
        subscription: Subscription,
        position: Position,
    },
    Change {
        id: SubscriptionId,
        state: SubscriptionState,
        connection: Option<Connection>,
    },
    /// Enables the subscription, and begins a new copy.
    Resync {
        /// With the present id, and the new source, slot and connection.
        subscription: Subscription,
        /// Of the new slot.
        position: Position,
        /// `None` discards those that no earlier resync has kept.
        lost_writes: Option<LostWrites>,
        own_writes: OwnWrites,
    },
    /// Gives the copies among `keys` a TTL, before a drop. Succeeds if all fit into one commit; otherwise it must be repeated.
    Expire {
        id: SubscriptionId,
        keys: Vec<(Bytes, Duration)>,
    },
    Drop {
        id: SubscriptionId,
    },
}

impl Subscription {
    fn encode(&self, cluster: SystemId) -> Bytes {
        let mut out = Vec::new();
        [cluster.get(), self.id.get(), self.source.get()].into_iter().for_each(|id| out.put_u64_le(id));
        let (state, reason) = match &self.state {
            SubscriptionState::Enabled => (0, ""),
            SubscriptionState::Paused | SubscriptionState::Restored => (1, ""),
            SubscriptionState::Stopped(reason) => (2, reason.as_str()),
        };
        out.put_u8(state | self.resync.map_or(0, |it| if it.source_wins { RESYNCED | SOURCE_WINS } else { RESYNCED }));
        if let Some(Resync { began, kept_until, .. }) = self.resync {
            out.put_u64_le(began.get());
            out.put_u64_le(kept_until.get());
        }
        [reason, self.slot.as_str()].iter().for_each(|text| put_text(&mut out, text.as_bytes()));
        let Connection { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file } =
            &self.connection;
        out.put_u8(u8::from(*tls));
        for text in [user, password_file, tls_ca_file, tls_cert_file, tls_key_file] {
            put_text(&mut out, text.as_bytes());
        }
        out.put_u32_le(u32::try_from(endpoints.len()).expect("the addresses of one cluster"));
        endpoints.iter().for_each(|text| put_text(&mut out, text.as_bytes()));
        tables::put_ranges(&mut out, self.keys.iter());
        out.into()
    }

    pub(crate) fn decode(mut stored: Bytes, cluster: SystemId) -> Option<Self> {
        let owner = tables::take_system_id(&mut stored)?;
        let (id, source) = (SubscriptionId::new(stored.try_get_u64_le().ok()?), tables::take_system_id(&mut stored)?);
        let state = stored.try_get_u8().ok()?;
        let source_wins = state & SOURCE_WINS != 0;
        let mut lsn = || stored.try_get_u64_le().ok().map(Lsn::new);
        let resync =
            if state & RESYNCED == 0 { None } else { Some(Resync { began: lsn()?, kept_until: lsn()?, source_wins }) };
        let state = match (state & !(RESYNCED | SOURCE_WINS), take_string(&mut stored)?) {
            _ if owner != cluster => SubscriptionState::Restored,
            (0, _) => SubscriptionState::Enabled,
            (1, _) => SubscriptionState::Paused,
            (2, reason) => SubscriptionState::Stopped(reason),
            _ => return None,
        };
        let slot = take_string(&mut stored)?.parse().ok()?;
        let connection = Connection {
            tls: stored.try_get_u8().ok()? != 0,
            user: take_string(&mut stored)?,
            password_file: take_string(&mut stored)?,
            tls_ca_file: take_string(&mut stored)?,
            tls_cert_file: take_string(&mut stored)?,
            tls_key_file: take_string(&mut stored)?,
            endpoints: (0..stored.try_get_u32_le().ok()?).map(|_| take_string(&mut stored)).collect::<Option<_>>()?,
        };
        Some(Self { id, source, state, slot, connection, keys: tables::take_key_set(stored)?, resync })
    }
}

impl SubscriptionProgress {
    pub(crate) fn read(overlay: &mut TxnOverlay<'_>, id: SubscriptionId) -> Result<Option<Self>, OverlayError> {
        Ok(Self::read_with_version(overlay, id)?.map(|(progress, _)| progress))
    }

    /// Also returns the end of the commit that has written it.
    pub(crate) fn read_with_version(
        overlay: &mut TxnOverlay<'_>,
        id: SubscriptionId,
    ) -> Result<Option<(Self, Lsn)>, OverlayError> {
        let Some(stored) = overlay.get(Space::System, &tables::progress_key(id), Values::Read)? else {
            return Ok(None);
        };
        let progress =
            Self::decode(stored.value).ok_or_else(|| OverlayError::malformed("the progress of a subscription"))?;
        Ok(Some((progress, stored.version.lsn)))
    }

    pub(crate) fn write(&self, overlay: &mut TxnOverlay<'_>, id: SubscriptionId) {
        overlay.set_system(tables::progress_key(id), Some(self.encode()));
    }

    fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(48);
        [self.copied_keys, self.commits, self.conflicts].into_iter().for_each(|count| out.put_u64_le(count));
        tables::put_position(&mut out, self.cursor.position);
        out.put_u8(u8::from(matches!(self.cursor.copy, FirstCopy::Done(_))));
        match &self.cursor.copy {
            FirstCopy::From(key) => out.put_slice(key),
            FirstCopy::Done(lsn) => out.put_u64_le(lsn.get()),
        }
        out.into()
    }

    fn decode(mut stored: Bytes) -> Option<Self> {
        let mut count = || stored.try_get_u64_le().ok();
        let (copied_keys, commits, conflicts) = (count()?, count()?, count()?);
        let position = tables::take_position(&mut stored)?;
        let copy = match stored.try_get_u8().ok()? {
            0 => FirstCopy::From(stored),
            1 => FirstCopy::Done(Lsn::new(stored.try_get_u64_le().ok()?)),
            _ => return None,
        };
        Some(Self { cursor: Cursor { position, copy }, copied_keys, commits, conflicts })
    }
}

/// No user's key has changed after `keys_changed`. Returns whether the action has succeeded.
pub(crate) fn run(
    overlay: &mut TxnOverlay<'_>,
    catalog: &Catalog,
    name: &ReplicationName,
    action: &SubscriptionAction,
    keys_changed: Lsn,
    now_ms: u64,
) -> Result<bool, OverlayError> {
    let key = tables::named_key(SUBSCRIPTIONS, name);
    // The read makes the answer wait for a pending change of the subscription.
    let found = overlay.get(Space::System, &key, Values::Omit)?.and(catalog.subscriptions.get(name));
    let with_id = |id| found.filter(|it| it.id == id).ok_or_else(|| Refusal::UnknownSubscription(name.clone()));
    let changed = match action {
        SubscriptionAction::Create { .. } if found.is_some() => {
            return Err(Refusal::NameInUse { kind: "subscription", name: name.clone() }.into());
        }
        SubscriptionAction::Create { .. } if catalog.subscriptions.len() >= SUBSCRIPTIONS_MAX => {
            return Err(Refusal::TooManySubscriptions.into());
        }
        SubscriptionAction::Create { subscription, position } => {
            let cursor = Cursor { position: *position, copy: FirstCopy::From(Bytes::new()) };
            SubscriptionProgress { cursor, copied_keys: 0, commits: 0, conflicts: 0 }.write(overlay, subscription.id);
            Some(subscription.clone())
        }
        SubscriptionAction::Change { id, state, connection } => {
            let present = with_id(*id)?.clone();
            if present.state == SubscriptionState::Restored {
                return Err(Refusal::RestoredSubscription(name.clone()).into());
            }
            let connection = connection.clone().unwrap_or(present.connection);
            Some(Subscription { state: state.clone(), connection, ..present })
        }
        SubscriptionAction::Resync { subscription, position, lost_writes, own_writes } => {
            let present = with_id(subscription.id)?;
            let began = restart_copy(overlay, present, *position, *own_writes)?.max(keys_changed);
            let kept_until = match lost_writes {
                Some(LostWrites::Keep) => began,
                Some(LostWrites::Discard) => Lsn::INVALID,
                None => present.resync.map_or(Lsn::INVALID, |earlier| earlier.kept_until),
            };
            let resync = Some(Resync { began, kept_until, source_wins: *own_writes == OwnWrites::Discard });
            Some(Subscription { state: SubscriptionState::Enabled, resync, ..subscription.clone() })
        }
        SubscriptionAction::Expire { id, keys } => {
            return handover::set_expiry(overlay, catalog, with_id(*id)?, keys, now_ms);
        }
        &SubscriptionAction::Drop { id } => {
            with_id(id)?;
            let conflicts = SubscriptionProgress::read(overlay, id)?.map_or(0, |progress| progress.conflicts);
            for number in 1..=conflicts.min(CONFLICTS_MAX) {
                overlay.set_system(tables::conflict_key(id, number), None);
            }
            overlay.set_system(tables::progress_key(id), None);
            overlay.set_system(tables::tally_key(id), None);
            None
        }
    };
    overlay.set_system(key, changed.map(|subscription| subscription.encode(catalog.cluster)));
    Ok(true)
}

/// Forgets the cursor and the counts of the earlier copy. Returns the end of its last step.
fn restart_copy(
    overlay: &mut TxnOverlay<'_>,
    present: &Subscription,
    position: Position,
    own_writes: OwnWrites,
) -> Result<Lsn, OverlayError> {
    let progress = SubscriptionProgress::read_with_version(overlay, present.id)?;
    let (progress, last_step) = progress.ok_or_else(|| OverlayError::malformed("the progress of a subscription"))?;
    let cursor = Cursor { position, copy: FirstCopy::From(Bytes::new()) };
    SubscriptionProgress { cursor, copied_keys: 0, ..progress }.write(overlay, present.id);

    let Tally { dropped, origins, .. } = Tally::read(overlay, present.id)?;
    let differing = (own_writes != OwnWrites::Keep).then_some(0);
    let mut tally = Tally { dropped, origins, differing, ..Tally::default() };
    tally.note_origin(present.source, Lsn::INVALID);
    tally.write(overlay, present.id);
    Ok(last_step)
}

#[cfg(test)]
mod tests {
    use understudy_store::KeyRange;
    use understudy_types::TimelineId;

    use super::*;

    #[test]
    fn the_formats_are_fixed_and_a_subscription_of_another_cluster_is_inert() {
        let subscription = Subscription {
            id: SubscriptionId::new(2),
            source: SystemId::new(3),
            state: SubscriptionState::Stopped("r".into()),
            slot: "s".parse().unwrap(),
            connection: Connection {
                endpoints: vec!["e".into()],
                user: "u".into(),
                tls: true,
                ..Connection::default()
            },
            keys: KeySet::new(&[KeyRange::default()]),
            resync: None,
        };
        let stored = subscription.encode(SystemId::new(1));
        let expected: [&[u8]; 4] = [
            b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0",
            b"\x02\x01\0\0\0r\x01\0\0\0s\x01\x01\0\0\0u",
            &[0; 16],
            b"\x01\0\0\0\x01\0\0\0e\x01\0\0\0\0",
        ];
        assert_eq!(stored, expected.concat());

        let resync = Some(Resync { began: Lsn::new(8), kept_until: Lsn::new(9), source_wins: false });
        let resynced = Subscription { resync, ..subscription.clone() };
        let longer = resynced.encode(SystemId::new(1));
        assert_eq!(longer, [&stored[..24], b"\x82\x08\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0", &stored[25..]].concat());
        assert_eq!(Subscription::decode(longer, SystemId::new(1)), Some(resynced));
        assert_eq!(Subscription::decode(stored.clone(), SystemId::new(1)), Some(subscription));
        assert_eq!(Subscription::decode(stored, SystemId::new(7)).unwrap().state, SubscriptionState::Restored);

        let cursor =
            Cursor { position: Position::new(TimelineId::new(4), Lsn::new(5)), copy: FirstCopy::From("k".into()) };
        let progress = SubscriptionProgress { cursor, copied_keys: 1, commits: 2, conflicts: 3 };
        assert_eq!(progress.encode(), [expected[0], b"\x04\0\0\0\x05\0\0\0\0\0\0\0\0k"].concat());
        assert_eq!(SubscriptionProgress::decode(progress.encode()), Some(progress));
    }
}
