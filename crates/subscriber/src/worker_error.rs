//! Whether a worker waits or stops after an error, and what it tells the operator.

use std::time::Duration;

use understudy_api::convert::escape;
use understudy_api::error::{Reason, RpcError};
use understudy_client::CallError;
use understudy_engine::Connection;
use understudy_types::Backoff;
use understudy_types::text::{TlsSettingNames, bytes_text, cut, one_line};

/// Of the text that a source sends.
const CAUSE_CHARS_MAX: usize = 400;
const BACKOFF: Backoff = Backoff::from_millis(10, 2_000);
/// Each attempt may cost the source a check of the password, and a line in its audit log.
const BACKOFF_AFTER_REFUSAL: Backoff = Backoff::from_millis(1_000, 30_000);
const LOST_WRITES: &str = "a one-way resync also undoes the lost writes here, unless it has `--lost-writes keep`";

/// Why an attempt has ended. The texts are one line, and contain no key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum WorkerError {
    /// The subscription or the role of this node is changing, so there is nothing to report.
    Overtaken,
    Passing(String),
    /// The next attempt reads the files again.
    Refused(String),
    /// The subscription stops. The advice to resync is added when the reason is shown.
    Lasting(String),
}

impl WorkerError {
    pub fn of_source(error: &CallError, connection: &Connection) -> Self {
        let cause = cause(error, connection);
        let CallError::Refused(refusal) = error else {
            return match error.is_transient() {
                true => Self::Passing(format!("the source does not answer: {cause}; check its status and the network")),
                false => Self::Refused(cause),
            };
        };
        let lasting = |what: &str| Self::Lasting(what.to_owned());
        if refusal.reason == Reason::SlotLost {
            let why = one_line(&cut(refusal.without_advice(), CAUSE_CHARS_MAX));
            lasting(&format!("on the source, {why}"))
        } else if refusal.reason == Reason::UnknownSlot {
            lasting("its slot on the source was dropped")
        } else if refusal.reason == Reason::PositionAbandoned {
            lasting(&format!("the source has lost commits in a failover that are applied here; {LOST_WRITES}"))
        } else if refusal.reason == Reason::PositionTooOld {
            lasting("its slot on the source has moved past commits that are not applied here")
        } else if refusal.reason == Reason::WrongCluster {
            Self::Lasting(format!(
                "another cluster answers at the source's addresses; if they are wrong, resume with the right --from; if the \
                 source was restored, {LOST_WRITES}"
            ))
        } else {
            Self::Refused(format!("the source refuses: {cause}"))
        }
    }

    /// For an error of a merge on a node that is still the primary.
    pub fn of_commit(error: &RpcError) -> Self {
        let reason = error.reason;
        let fact = |name: &str| error.get(name).unwrap_or_default();

        // A merge is `Refused` only if its cursor has moved.
        if matches!(reason, Reason::NotPrimary | Reason::NoPrimary | Reason::Refused) {
            Self::Overtaken
        } else if matches!(reason, Reason::CommitOutcomeUnknown | Reason::NotConfirmed | Reason::NotReady) {
            let why = "the commits of this cluster are not acknowledged; check its standbys with `understudy status`";
            Self::Passing(why.to_owned())
        } else if matches!(reason, Reason::LimitExceeded | Reason::InvalidArgument) {
            let what = error.without_advice();
            Self::Lasting(format!(
                "a commit of the source is too large for this cluster ({what}), whose wal_segment_size should be \
                 at least that of the source"
            ))
        } else if reason == Reason::KeyLocked {
            Self::Passing(format!(
                "the prepared transaction \"{}\" locks a key that the source has changed; commit it, or roll it back",
                escape(fact("global_id").as_bytes(), CAUSE_CHARS_MAX)
            ))
        } else if reason == Reason::NoSpace {
            Self::Passing(format!(
                "the disk of this cluster's primary has {} free, writes need {}; free some space",
                bytes_text(fact("free_bytes").parse().unwrap_or(0)),
                bytes_text(fact("needed_bytes").parse().unwrap_or(0))
            ))
        } else if reason == Reason::QueueFull {
            Self::Passing("commits wait long in the queue of this cluster; understudy doctor says why".to_owned())
        } else {
            Self::Passing(one_line(&cut(&error.message, CAUSE_CHARS_MAX)))
        }
    }

    /// The source has sent what the slot of a subscription never sends.
    pub fn malformed(what: &str) -> Self {
        Self::Lasting(format!("the source has sent {what}"))
    }

    pub fn into_reason(self) -> Option<String> {
        match self {
            Self::Overtaken => None,
            Self::Passing(reason) | Self::Refused(reason) | Self::Lasting(reason) => Some(reason),
        }
    }
}

/// The pauses since the last success. Refusals have their own, longer ones.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pauses {
    refusals: Backoff,
    others: Backoff,
}

impl Default for Pauses {
    fn default() -> Self {
        Self { refusals: BACKOFF_AFTER_REFUSAL, others: BACKOFF }
    }
}

impl Pauses {
    /// Counts a failed attempt, and returns the pause before the next one.
    pub fn after(&mut self, worker_error: &WorkerError) -> Duration {
        match worker_error {
            WorkerError::Refused(_) => self.refusals.next_pause(),
            WorkerError::Overtaken | WorkerError::Passing(_) | WorkerError::Lasting(_) => self.others.next_pause(),
        }
    }
}

/// The error of a call to the source in one line. Advice that is meant for a client is left out or replaced.
pub fn cause(error: &CallError, connection: &Connection) -> String {
    let text = one_line(&cut(&error.to_string(), CAUSE_CHARS_MAX));
    let CallError::Refused(refusal @ RpcError { reason: Reason::Unauthenticated, .. }) = error else {
        return TlsSettingNames::SOURCE.reword(text.split("; try again").next().unwrap_or_default());
    };
    let advice = match (connection.password_file.as_str(), connection.tls) {
        ("", true) => "give --from-user with --from-password-file, or --from-tls-cert".to_owned(),
        ("", false) => "give --from-tls-ca for TLS, and --from-user with --from-password-file for a login".to_owned(),
        (_, true) => "check the password in its password file".to_owned(),
        (_, false) => {
            "check the password in its password file; for TLS, which it needs beyond loopback, give --from-tls-ca"
                .to_owned()
        }
    };
    format!("{}; {advice}", one_line(&cut(refusal.without_advice(), CAUSE_CHARS_MAX)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(reason: Reason) -> WorkerError {
        let message = "\x1b[2J\n".repeat(10_000);
        WorkerError::of_source(&CallError::Refused(RpcError::new(reason, message)), &Connection::default())
    }

    #[test]
    fn only_a_gap_or_another_cluster_stops_a_subscription() {
        use Reason::{PositionAbandoned, PositionTooOld, SlotLost, UnknownSlot, WrongCluster};
        for reason in Reason::ALL {
            let stops = [SlotLost, UnknownSlot, PositionAbandoned, PositionTooOld, WrongCluster].contains(&reason);
            assert_eq!(matches!(of(reason), WorkerError::Lasting(_)), stops, "{reason}");
            let text = of(reason).into_reason().unwrap();
            assert!(text.len() < 2_000 && one_line(&text) == text, "{reason}: {text}");
        }
    }

    #[test]
    fn pauses_grow_up_to_a_bound_and_spare_the_logins() {
        let away = WorkerError::of_source(&CallError::Unavailable { why: String::new() }, &Connection::default());
        let mut state = Pauses::default();
        let pauses: Vec<u128> = (0..100).map(|_| state.after(&away).as_millis()).collect();
        assert_eq!([pauses[0], pauses[1], pauses[99]], [10, 20, 2_000]);
        let pauses: Vec<u64> = (0..7).map(|_| state.after(&of(Reason::Unauthenticated)).as_secs()).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, 30]);
    }
}
