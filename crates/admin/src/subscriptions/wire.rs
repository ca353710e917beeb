//! Conversions between protobuf and the engine's types for subscriptions.

use understudy_api::{convert, v1};
use understudy_engine::{
    Conflict, ConflictWrite, Connection, KeyChange, Progress, Subscription, SubscriptionState as State,
};
use understudy_store::KeyRange;
use understudy_types::{ReplicationName, SystemId};
use understudy_wal::{KeyMeta, Stamp};

use super::live::{Live, is_copied, later};

pub(super) const RESTORED: &str =
    "it belongs to the cluster from whose data this one was restored; drop it, and create a new one";

/// Leaves the keys empty.
pub(super) fn subscription(
    name: &ReplicationName,
    subscription: &Subscription,
    progress: &Progress,
    live: &Live,
) -> v1::Subscription {
    let (state, reason) = match (&subscription.state, &live.problem) {
        (State::Enabled, Some(problem)) => (v1::SubscriptionState::Waiting, problem.as_str()),
        (State::Enabled, None) if is_copied(&progress.cursor) => (v1::SubscriptionState::Streaming, ""),
        (State::Enabled, None) => (v1::SubscriptionState::Copying, ""),
        (State::Paused, _) => (v1::SubscriptionState::Paused, ""),
        (State::Stopped(reason), _) => (v1::SubscriptionState::Stopped, reason.as_str()),
        (State::Restored, _) => (v1::SubscriptionState::Stopped, RESTORED),
    };
    let applied = later(live.applied, progress.cursor.position);
    let Connection { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file } =
        subscription.connection.clone();
    let source =
        v1::SubscriptionSource { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file };
    v1::Subscription {
        name: name.to_string(),
        state: state.into(),
        reason: reason.to_owned(),
        source: Some(source),
        source_system_id: subscription.source.to_string(),
        slot: subscription.slot.to_string(),
        keys: Vec::new(),
        applied: Some(applied.into()),
        received: live.received.map(|received| later(Some(received), applied).into()),
        newest: live.newest.map(|newest| later(Some(newest), applied).into()),
        lag_bytes: live.newest.map_or(0, |newest| newest.lsn.saturating_since(applied.lsn)),
        staleness: live.caught_up_at.map(|instant| convert::duration_message(instant.elapsed())),
        last_message_sent: live.message_sent_ms.map(convert::timestamp_from_millis),
        last_message_received: live.message_received_us.map(convert::timestamp_from_micros),
        copied_keys: progress.copied_keys,
        applied_commits: progress.commits,
        conflicts: progress.conflicts,
        keys_to_copy: live.keys_to_copy,
    }
}

pub(super) fn range(range: &KeyRange) -> v1::keys::Range {
    v1::keys::Range { start: range.start.clone(), end: range.end.clone().unwrap_or_default() }
}

pub(super) fn conflict(Conflict { number, time_us, key, winner, loser }: Conflict) -> v1::Conflict {
    let write = |ConflictWrite { origin, time_us, value, value_bytes }| {
        let time = Some(convert::timestamp_from_micros(time_us));
        Some(v1::ConflictWrite { value, value_bytes, origin: origin.to_string(), time })
    };
    v1::Conflict {
        number,
        key,
        time: Some(convert::timestamp_from_micros(time_us)),
        winner: write(winner),
        loser: write(loser),
    }
}

/// The year 10000. No later write could get a higher stamp than one near the end of the numbers.
const STAMP_US_MAX: i64 = 253_402_300_800_000_000;

/// `None` if the change has no valid stamp.
pub(super) fn change(change: v1::SlotChange) -> Option<KeyChange> {
    let v1::Stamp { time_us, origin, seen_us } = change.stamp.filter(|stamp| stamp.time_us < STAMP_US_MAX)?;
    let stamp = Stamp { time_us, origin: (origin != 0).then(|| SystemId::new(origin)), seen_us };
    Some(KeyChange { key: change.key, value: change.value, meta: KeyMeta { stamp, ..KeyMeta::default() } })
}
