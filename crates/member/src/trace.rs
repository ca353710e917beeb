//! How a `tracing` span gets into a trace.
//!
//! Only spans with [`TARGET`] are exported, and no event is, because log lines may quote keys. No field of such a span may have
//! a key, a value or a secret. Without a collector, their callsites are disabled.

use std::fmt;

use tracing::field::Empty;
use tracing::{Level, Span};
use understudy_rules::state::ClusterState;
use understudy_types::{SystemId, TimelineId};

pub const TARGET: &str = "otel";

/// A field with an [`ElectionTraceId`]. The span becomes the root of that trace if its name is [`ELECTION`], and otherwise a child
/// of that root.
pub const ELECTION_FIELD: &str = "understudy.election";
/// A field of a span in an election: it began this many microseconds before it was created.
pub const ELAPSED_FIELD: &str = "understudy.elapsed_us";

pub const ELECTION: &str = "election";
pub const SEED: &str = "seed";
pub const BACKUP: &str = "backup";

/// Every node derives this id, so no message has to carry it. All versions must derive the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionTraceId(u128);

impl ElectionTraceId {
    /// One for each entry of the history. A timeline from before a restore was elected in an earlier cluster.
    pub fn of_history(cluster: &ClusterState) -> Vec<Self> {
        let mut system_id = cluster.system_id;
        let mut ids = Vec::with_capacity(cluster.history.len());
        for entry in cluster.history.iter().rev() {
            ids.push(Self::new(system_id, entry.switch.timeline));
            system_id = entry.parent_cluster().unwrap_or(system_id);
        }
        ids.reverse();
        ids
    }

    /// Both halves depend on both numbers, because some programs show only the first digits, and others keep only the last.
    pub fn new(cluster: SystemId, timeline: TimelineId) -> Self {
        const ODD_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let mixed = u64::from(timeline.get()).wrapping_mul(ODD_MULTIPLIER);
        let high = cluster.get().wrapping_add(mixed);
        let low = cluster.get().wrapping_sub(mixed);
        Self((u128::from(high) << 64) | u128::from(low))
    }
}

impl fmt::Display for ElectionTraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

pub fn is_on() -> bool {
    tracing::span_enabled!(target: TARGET, Level::INFO)
}

/// A part of the current call, until the result is dropped. It has a span only if the call has one.
pub fn step(name: &'static str) -> Span {
    if !is_on() || Span::current().metadata().is_none_or(|call| call.target() != TARGET) {
        return Span::none();
    }
    tracing::info_span!(target: TARGET, "step", otel.name = name)
}

/// One attempt to copy the data of the member `source`.
pub fn seed(source: &str) -> Span {
    tracing::info_span!(
        target: TARGET, parent: None, SEED,
        understudy.source = source, understudy.bytes = Empty, otel.status_code = Empty
    )
}

pub fn backup() -> Span {
    tracing::info_span!(target: TARGET, parent: None, BACKUP, understudy.backup = Empty, otel.status_code = Empty)
}

/// The text of an error stays in the log, because it may quote a key or a URL.
pub fn set_outcome<T, E>(span: &Span, outcome: &Result<T, E>) {
    if outcome.is_err() {
        set_failed(span);
    }
}

pub fn set_failed(span: &Span) {
    span.record("otel.status_code", "error");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_an_election_is_the_same_in_every_version() {
        let id =
            |cluster, timeline| ElectionTraceId::new(SystemId::new(cluster), TimelineId::new(timeline)).to_string();
        assert_eq!(id(1, 1), "9e3779b97f4a7c1661c8864680b583ec");
        assert_eq!(id(1, 2), "3c6ef372fe94f82bc3910c8d016b07d7");
        assert_eq!(id(2, 1), "9e3779b97f4a7c1761c8864680b583ed");
    }
}
