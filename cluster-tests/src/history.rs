//! The recorded history: every client operation with its start time, end time and result.
//!
//! The workload records it, and the checker evaluates it. Times are nanoseconds since the start of the recording, on
//! one clock: all clients of a test run in one process.

use understudy_types::{Lsn, Position, TimelineHistory, TimelineId};

use crate::applications::Applications;
use crate::ledger::Ledger;

/// Nanoseconds since the start of the recording.
pub type Nanos = u64;

/// All recorded operations, and the final timeline history.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Commits at level `on`, with one put each.
    pub writes: Vec<Write>,
    /// Reads of one key during the test.
    pub reads: Vec<Read>,
    /// Reads of every key on every node after all clients had stopped and all nodes had caught up.
    pub finals: Vec<Read>,
    pub ledger: Ledger,
    pub applications: Applications,
    /// Whether answers may have come by way of another node.
    pub any_node: bool,
    /// The timeline history at the end of the test.
    pub timelines: TimelineHistory,
}

/// A commit that puts one value. No other commit in the history puts the same value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    /// When the client sent the first attempt.
    pub invoked: Nanos,
    /// When the client received the final response or gave up.
    pub returned: Nanos,
    pub key: String,
    pub value: String,
    pub expected: Expected,
    pub outcome: WriteOutcome,
}

/// The precondition of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    Anything,
    Absent,
    Version(Position),
}

/// The outcome of a write, as the client knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write is durable.
    Acknowledged(Acknowledgement),
    /// The write was not applied and never will be.
    Refused,
    /// The write may have been applied, may still be applied later, or may never be applied.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acknowledgement {
    /// The id of the node that acknowledged the commit.
    pub node: String,
    pub position: Position,
    /// Whether an earlier attempt had applied the commit. The position is then that of the earlier attempt, possibly on
    /// an earlier timeline.
    pub already_done: bool,
    /// When the client sent the attempt that was acknowledged.
    pub sent: Nanos,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The read must see everything that was acknowledged before it started.
    Linearizable,
    /// The read returns whatever the node has applied.
    Eventual,
}

/// A successful read. Failed reads are not recorded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Read {
    pub invoked: Nanos,
    pub returned: Nanos,
    pub key: String,
    pub consistency: Consistency,
    pub node: String,
    /// The value and the position of the commit that wrote it; `None` if the key has no value.
    pub seen: Option<(String, Position)>,
    /// The position at which the node read.
    pub read_position: Position,
}

impl Write {
    pub fn acknowledgement(&self) -> Option<&Acknowledgement> {
        match &self.outcome {
            WriteOutcome::Acknowledged(acknowledgement) => Some(acknowledgement),
            WriteOutcome::Refused | WriteOutcome::Unknown => None,
        }
    }
}

impl History {
    /// Sets the final timeline history, and completes the positions that lack a timeline because they were revisions. A commit
    /// that was lost then shows as a wrong value or as a position with two commits.
    pub fn add_timelines(&mut self, timelines: TimelineHistory) {
        let complete = |position: &mut Position| {
            if position.timeline == TimelineId::NONE {
                let last_byte = Lsn::new(position.lsn.get().saturating_sub(1));
                position.timeline = timelines.timeline_at(last_byte).unwrap_or_default();
            }
        };
        for write in &mut self.writes {
            if let WriteOutcome::Acknowledged(acknowledgement) = &mut write.outcome {
                complete(&mut acknowledgement.position);
            }
            if let Expected::Version(position) = &mut write.expected {
                complete(position);
            }
        }
        for read in &mut self.reads {
            complete(&mut read.read_position);
            read.seen.iter_mut().for_each(|(_, position)| complete(position));
        }
        self.timelines = timelines;
    }

    /// The highest acknowledged LSN.
    pub fn highest(&self) -> Lsn {
        let acknowledged = self.writes.iter().filter_map(Write::acknowledgement);
        let transferred = self.ledger.acknowledged().map(|(_, acknowledgement)| acknowledgement);
        let positions = acknowledged.chain(transferred).map(|done| done.position).chain(self.applications.commits());
        positions.map(|position| position.lsn).max().unwrap_or(Lsn::INVALID)
    }

    /// The number of acknowledged writes, transfers and transactions.
    pub fn acknowledged(&self) -> usize {
        let writes = self.writes.iter().filter(|write| write.acknowledgement().is_some()).count();
        writes + self.ledger.acknowledged().count() + self.applications.commits().count()
    }
}
