//! Findings about subscriptions, which only the primary reports.

use understudy_api::v1::{self, Finding, SubscriptionState};
use understudy_types::{SystemId, command_for};

use super::{Kind, failure, risk};

pub(super) fn of(cluster: SystemId, subscription: &v1::Subscription) -> impl Iterator<Item = Finding> {
    let v1::Subscription { name, reason, conflicts, stale_changes, .. } = subscription;
    let resync = command_for(cluster, format!("subscription resync {name}"));
    let resume = command_for(cluster, format!("subscription resume {name}"));

    let state = match subscription.state() {
        SubscriptionState::Stopped => Some(failure(
            Kind::SubscriptionStopped,
            format!("subscription {name} has stopped: {reason}"),
            format!(
                "run: {resync}; or, once the cause is gone: {resume}; \
                 until then, the tombstones of its keys stay on disk"
            ),
        )),
        SubscriptionState::Waiting => Some(failure(
            Kind::SubscriptionWaits,
            format!("subscription {name} waits: {reason}"),
            "check that the source accepts writes, and that this primary reaches it with the subscription's user and files; \
             the subscription continues automatically, unless the source's max_slot_wal_keep_size is reached first",
        )),
        SubscriptionState::Paused => Some(risk(
            Kind::SubscriptionPaused,
            format!("subscription {name} is paused, so the source keeps WAL for it"),
            format!("run: {resume}"),
        )),
        SubscriptionState::Unspecified | SubscriptionState::Copying | SubscriptionState::Streaming => None,
    };
    let conflicts = (*conflicts > 0).then(|| {
        let writes = if *conflicts == 1 { "1 write has".to_owned() } else { format!("{conflicts} writes have") };
        risk(
            Kind::SubscriptionConflicts,
            format!("in subscription {name}, {writes} lost a conflict"),
            format!(
                "write each key in one cluster only; to see the values, run: understudy subscription conflicts {name}"
            ),
        )
    });
    let stale = (*stale_changes > 0).then(|| {
        failure(
            Kind::SubscriptionStale,
            format!("subscription {name} has stale copies, and has dropped {stale_changes} of the source's changes"),
            format!("run: {resync}"),
        )
    });
    state.into_iter().chain(stale).chain(conflicts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_subscription_that_cannot_continue_is_failing() {
        let failing = |state: SubscriptionState, conflicts| -> Vec<bool> {
            of(SystemId::new(7), &v1::Subscription { state: state.into(), conflicts, ..Default::default() })
                .map(|it| it.failing)
                .collect()
        };
        assert!(failing(SubscriptionState::Copying, 0).is_empty());
        assert_eq!(failing(SubscriptionState::Streaming, 3), [false]);
        assert_eq!(failing(SubscriptionState::Paused, 0), [false]);
        assert_eq!(failing(SubscriptionState::Waiting, 0), [true]);
        assert_eq!(failing(SubscriptionState::Stopped, 1), [true, false]);
    }
}
