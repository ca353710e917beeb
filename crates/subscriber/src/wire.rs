//! Conversions between protobuf and the engine's types for subscriptions.

use understudy_api::{convert, v1};
use understudy_engine::{
    Conflict, ConflictWrite, Connection, KeyChange, Receipt, Subscription, SubscriptionProgress,
    SubscriptionState as State,
};
use understudy_store::{KeyRange, KeySet};
use understudy_types::{ReplicationName, SystemId, command_for};
use understudy_wal::{KeyMeta, Stamp};

use crate::dropping_state;
use crate::live::{WorkerStatus, is_copied, later};

const RESTORED: &str = "it belongs to the cluster from whose data this one was restored, and a new copy also brings back \
                        what the restore has undone, if the source has that";

/// Why a subscription has stopped, and what to do; `None` if it has not stopped.
pub fn stop_reason(cluster: SystemId, name: &ReplicationName, state: &State) -> Option<String> {
    if *state == dropping_state() {
        let drop = command_for(cluster, format!("subscription drop {name}"));
        return Some(format!("its drop has begun; if that was interrupted, run `{drop}`"));
    }

    let cause = match state {
        State::Enabled | State::Paused => return None,
        State::Stopped(stored) => without_unsafe_advice(stored),
        State::Restored => RESTORED,
    };
    Some(format!("{cause}; to copy again, run `{}`", command_for(cluster, format!("subscription resync {name}"))))
}

/// The stored reason why a subscription has stopped, without the advice that earlier releases have put at its end. To follow that
/// advice would delete the keys in other clusters, too.
fn without_unsafe_advice(reason: &str) -> &str {
    let advice = "drop the subscription, delete its keys here, and create it again";
    reason.trim_end_matches(advice).trim_end_matches(", or ").trim_end_matches("; ")
}

/// Leaves the keys and the examples empty.
pub fn subscription(
    cluster: SystemId,
    name: &ReplicationName,
    subscription: &Subscription,
    progress: &SubscriptionProgress,
    live: &WorkerStatus,
) -> v1::Subscription {
    let (state, reason) = match (&subscription.state, &live.problem) {
        (State::Enabled, Some(problem)) => (v1::SubscriptionState::Waiting, problem.as_str()),
        (State::Enabled, None) if is_copied(&progress.cursor) => (v1::SubscriptionState::Streaming, ""),
        (State::Enabled, None) => (v1::SubscriptionState::Copying, ""),
        (State::Paused, _) => (v1::SubscriptionState::Paused, ""),
        // A drop in progress is no failure.
        (state, _) if *state == dropping_state() => (v1::SubscriptionState::Paused, ""),
        (State::Stopped(_) | State::Restored, _) => (v1::SubscriptionState::Stopped, ""),
    };
    let applied = later(live.applied, progress.cursor.position);
    // A first copy can be complete before the stream of commits has had a message.
    let received = live.received.or(live.newest.and(is_copied(&progress.cursor).then_some(applied)));

    let Connection { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file } =
        subscription.connection.clone();
    let source =
        v1::SubscriptionSource { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file };
    v1::Subscription {
        name: name.to_string(),
        state: state.into(),
        reason: stop_reason(cluster, name, &subscription.state).unwrap_or_else(|| reason.to_owned()),
        source: Some(source),
        source_system_id: subscription.source.to_string(),
        slot: subscription.slot.to_string(),
        keys: Vec::new(),
        applied: Some(applied.into()),
        received: received.map(|received| later(Some(received), applied).into()),
        newest: live.newest.map(|newest| later(Some(newest), applied).into()),
        lag_bytes: live.newest.map_or(0, |newest| newest.lsn.saturating_since(applied.lsn)),
        staleness: live.caught_up_at.map(|instant| convert::duration_message(instant.elapsed())),
        last_message_sent: live.message_sent_ms.map(convert::timestamp_from_millis),
        last_message_received: live.message_received_us.map(convert::timestamp_from_micros),
        copied_keys: progress.copied_keys,
        applied_commits: progress.commits,
        conflicts: progress.conflicts,
        keys_to_copy: live.keys_to_copy,
        dropped_changes: live.tally.dropped,
        stale_changes: live.tally.stale,
        removed_keys: live.tally.removed,
        kept_keys: live.tally.kept,
        differing_keys: live.tally.differing,
        differing_examples: Vec::new(),
    }
}

pub fn range(range: &KeyRange) -> v1::keys::Range {
    v1::keys::Range { start: range.start.clone(), end: range.end.clone().unwrap_or_default() }
}

/// `None` if it has no position.
pub(crate) fn receipt(receipt: v1::SlotReceipt) -> Option<Receipt> {
    let range = |v1::keys::Range { start, end }| KeyRange { start, end: (!end.is_empty()).then_some(end) };
    let ranges: Vec<KeyRange> = receipt.keys.into_iter().map(range).collect();
    Some(Receipt { keys: KeySet::new(&ranges), position: receipt.position?.into() })
}

pub fn conflict(Conflict { number, time_us, key, winner, loser }: Conflict) -> v1::Conflict {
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
pub(crate) fn change(change: v1::SlotChange) -> Option<KeyChange> {
    let v1::Stamp { time_us, origin, seen_us } = change.stamp.filter(|stamp| stamp.time_us < STAMP_US_MAX)?;
    let stamp = Stamp { time_us, origin: (origin != 0).then(|| SystemId::new(origin)), seen_us };
    Some(KeyChange { key: change.key, value: change.value, meta: KeyMeta { stamp, ..KeyMeta::default() } })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// INV-REPAIR: the stored advice was to delete the keys, which other clusters would copy.
    #[test]
    fn a_reason_that_an_earlier_release_has_stored_gets_the_safe_advice() {
        let advice = "drop the subscription, delete its keys here, and create it again";
        for stored in ["gap".to_owned(), format!("gap; {advice}"), format!("gap, or {advice}")] {
            let shown = stop_reason(SystemId::new(7), &"s".parse().unwrap(), &State::Stopped(stored)).unwrap();
            assert_eq!(
                shown,
                "gap; to copy again, run `understudy subscription resync s --expect-cluster 0000000000000007`"
            );
        }
    }
}
