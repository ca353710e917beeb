//! Turns the errors of the engine into errors for clients.
//!
//! A failed precondition depends on this node being the primary, as a linearizable read does, and is confirmed in the
//! same way: a deposed primary must not report what its data no longer decides (INV-VISIBLE).

use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_engine::{CommitError, Condition, LossReason, Precondition, Refusal, UnknownReason};
use understudy_types::limits::SUBSCRIPTIONS_MAX;
use understudy_types::{Position, ReplicationName, TimelineId, WatchExt, command_for};

use crate::Database;

/// What was found out about the role of this node after some writes were decided. They share one round to the voters, and one
/// wait for the next primary.
#[derive(Default)]
pub(super) struct RoleCheck {
    confirmed: Option<(TimelineId, Result<(), RpcError>)>,
    has_awaited_primary: bool,
}

impl Database {
    /// The error for the client, after the last attempt on `timeline` has failed.
    pub(super) async fn confirmed_error(
        &self,
        operation: &str,
        timeline: TimelineId,
        error: CommitError,
        role: &mut RoleCheck,
        deadline: Instant,
    ) -> RpcError {
        if depends_on_data(&error) {
            if role.confirmed.as_ref().is_none_or(|(checked, _)| *checked != timeline) {
                role.confirmed = Some((timeline, self.reads.confirm(operation, timeline, deadline).await));
            }
            if let Some((_, Err(unconfirmed))) = &role.confirmed {
                return unconfirmed.clone();
            }
        }

        if error == CommitError::NotPrimary && !role.has_awaited_primary {
            self.reads.wait_for_primary(deadline).await;
            role.has_awaited_primary = true;
        }
        self.commit_error(error)
    }

    pub(crate) fn commit_error(&self, error: CommitError) -> RpcError {
        match error {
            CommitError::Unreadable => RpcError::not_ready("a commit", crate::reads::threads::UNREADABLE),
            CommitError::NotPrimary => self.reads.refuse("a commit"),
            CommitError::PreconditionFailed { precondition: Precondition { key, condition }, found } => {
                RpcError::precondition_failed(&key, &describe(&condition), &describe_found(found))
            }
            CommitError::Refused(ref refusal @ Refusal::RestoredSubscription(ref name)) => {
                let resync =
                    command_for(self.reads.view().get().cluster.system_id, format!("subscription resync {name}"));
                RpcError::new(Reason::Refused, format!("{refusal}; to follow its source, run `{resync}`"))
            }
            CommitError::Refused(refusal) => refusal_error(&refusal),
            CommitError::RequestIdReused { request_id, position } => RpcError::request_id_reused(request_id, position),
            CommitError::QueueFull { bytes_max, .. } => {
                RpcError::new(Reason::QueueFull, error.to_string()).with("limit_bytes", bytes_max)
            }
            CommitError::NoSpace { free_bytes, needed_bytes } => {
                let view = self.reads.view().get();
                RpcError::no_space(&view.cluster.name_of(view.me), free_bytes, needed_bytes)
            }
            CommitError::Invalid(error) => error.into(),
            error @ CommitError::NotDecided { .. } => RpcError::not_ready("a commit", &error.to_string()),
            CommitError::Unknown { position, why } => {
                if let (UnknownReason::Deadline, Some(cause)) = (why, self.own_delay(position)) {
                    return RpcError::commit_unconfirmed(position, UnknownWhy::Deadline, cause);
                }
                let why = match why {
                    UnknownReason::Deadline => UnknownWhy::Deadline,
                    UnknownReason::StepDown => UnknownWhy::StepDown,
                    UnknownReason::Stopping | UnknownReason::Failed => UnknownWhy::Stopping,
                    UnknownReason::Cancelled => UnknownWhy::Cancelled,
                };
                RpcError::commit_outcome_unknown(position, why)
            }
        }
    }

    /// The stage of this node in which the commit at `position` waits; `None` if it waits for other nodes.
    fn own_delay(&self, position: Option<Position>) -> Option<&'static str> {
        let Some(Position { lsn, .. }) = position else {
            return Some("the primary was still checking it at its deadline");
        };
        let view = self.view();
        let engine = view.engine.as_ref()?;
        if engine.wal().flushed().get() < lsn {
            return Some("the disk of the primary did not flush it before its deadline");
        }
        let is_unapplied = engine.visible().get().lsn < lsn && lsn <= engine.safe().get();
        is_unapplied.then_some("the store of the primary did not apply it before its deadline")
    }
}

/// Whether the error depends on the present data, and not only on the commit itself.
fn depends_on_data(error: &CommitError) -> bool {
    matches!(
        error,
        CommitError::PreconditionFailed { .. } | CommitError::RequestIdReused { .. } | CommitError::Refused(_)
    )
}

pub(crate) fn refusal_error(refusal: &Refusal) -> RpcError {
    match refusal {
        Refusal::TooLarge(error) => (*error).into(),
        Refusal::TooMuch { max, .. } => {
            let problem = format!("{refusal}, and nothing was done");
            RpcError::advised(Reason::LimitExceeded, problem, "give its ranges a limit, or split it").with("limit", max)
        }
        Refusal::MissingKey { key } => {
            RpcError::precondition_failed(key, &describe(&Condition::Present), &describe_found(None))
        }
        Refusal::NotANumber { key } => RpcError::not_a_number(key),
        Refusal::Overflow { key, value, by } => RpcError::number_overflow(key, *value, *by),
        Refusal::UnknownLease(lease) => RpcError::unknown_lease(*lease),
        Refusal::LeaseExists(lease) => RpcError::lease_exists(*lease),
        Refusal::NotOwner { .. } => {
            RpcError::new(Reason::PermissionDenied, format!("{refusal}; only that user or an admin can use it"))
        }
        Refusal::NotGranted { .. } => {
            RpcError::new(Reason::PermissionDenied, format!("{refusal}; an admin can do this, or grant the key"))
        }
        Refusal::Locked { key, holder } => RpcError::key_locked(key, holder),
        Refusal::GlobalIdInUse(id) => RpcError::global_id_in_use(id),
        Refusal::UnknownGlobalId(id) => RpcError::unknown_global_id(id),
        Refusal::TooManyPrepared { limit, unit } => RpcError::too_many_prepared(*limit, unit),
        Refusal::NameInUse { kind, name } => RpcError::name_in_use(kind, name),
        Refusal::UnknownSlot(name) => RpcError::unknown_slot(name),
        Refusal::SlotLost { name, why } => slot_lost(name, *why),
        Refusal::TooManySlots(limit) | Refusal::TooManyOwnedSlots(limit) => {
            let message = format!("not created: {refusal}; raise that setting, or drop a slot that nobody needs");
            RpcError::new(Reason::LimitExceeded, message).with("limit", limit)
        }
        Refusal::UnknownSubscription(name) => RpcError::unknown_subscription(name),
        Refusal::TooManySubscriptions => {
            let message = format!("not created: {refusal}; drop one, or give one several prefixes");
            RpcError::new(Reason::LimitExceeded, message).with("limit", SUBSCRIPTIONS_MAX)
        }
        Refusal::HistoryGone(_) => RpcError::not_ready("an undo", &refusal.to_string()),
        Refusal::CursorMoved(_) | Refusal::RestoredSubscription(_) => {
            RpcError::new(Reason::Refused, refusal.to_string())
        }
    }
}

pub(crate) fn slot_lost(name: &ReplicationName, why: LossReason) -> RpcError {
    let (why, cause) = match why {
        LossReason::WalRemoved => ("wal_removed", "its WAL exceeded max_slot_wal_keep_size or the free space"),
        LossReason::IdleTimeout => ("idle_timeout", "it had no consumer for idle_replication_slot_timeout"),
        LossReason::Restored => ("restored", "it belongs to the cluster from whose data this one was restored"),
    };
    RpcError::slot_lost(name, why, cause)
}

fn describe(condition: &Condition) -> String {
    match condition {
        Condition::Absent => "no value".to_owned(),
        Condition::Present => "a value".to_owned(),
        Condition::ValueEquals(value) => format!("a certain value of {} bytes", value.len()),
        Condition::VersionEquals(version) => format!("version {version}"),
    }
}

/// The version of the value that a precondition met; `None` when there is no value.
fn describe_found(found: Option<Position>) -> String {
    found.map_or_else(|| "no value".to_owned(), |version| format!("version {version}"))
}

#[cfg(test)]
mod tests {
    use understudy_types::Lsn;

    use super::*;

    #[test]
    fn a_failed_precondition_names_the_version_that_it_met() {
        assert_eq!(describe_found(None), "no value");
        let version = Position::new(TimelineId::new(2), Lsn::new(0xA0));
        assert_eq!(describe_found(Some(version)), "version 0/000000A0@2");
    }
}
