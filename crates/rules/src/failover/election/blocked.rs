//! Why no node can be promoted yet. The text is shown in the log and by `understudy status`.

use std::fmt;

use understudy_types::TimelineId;

use super::rank::NotWinner;
use crate::settings::format_bytes;

/// An election that waits. It continues as soon as the conditions are met.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlockedElection {
    pub timeline: TimelineId,
    /// The conditions that are not met. Never empty.
    pub unmet: Vec<UnmetCondition>,
    /// Fencing is complete and only data is missing, so an operator could accept the loss. Never true without a
    /// majority of voters, because fencing cannot be overridden.
    pub safe_override: bool,
}

/// A condition that is not met. Nodes are given by name, for display.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnmetCondition {
    /// (a) Too few voters have sealed, so an older primary may still be confirmed.
    Voters {
        /// How many voters have sealed.
        sealed: usize,
        voters: usize,
        /// How many voters must seal.
        needed: usize,
        /// The voters that have not sealed.
        missing: Vec<String>,
    },
    /// (b) The old primary may still answer reads by leases. This ends when the leases expire.
    Leases {
        /// The voters whose leases may still run.
        bound: Vec<String>,
    },
    /// (c) The nodes that sealed may all lack an acknowledged commit.
    SyncList {
        /// How many members of the sync list are counted.
        counted: usize,
        /// How many members the sync list has.
        members: usize,
        /// How many members must be counted.
        needed: usize,
        /// The members that are not counted, with the reason if it is known.
        missing: Vec<String>,
        /// This node would be enough instead.
        old_primary: String,
    },
    /// (c) when only the old primary is eligible.
    OldPrimary {
        /// Its name, with the reason why it is not counted, if known.
        old_primary: String,
    },
    /// (c) in mode `async`: a promotion would lose more than `max_lag_on_failover`.
    TooFarBehind {
        /// How far the best sealed node is behind the last known end of the old primary's WAL.
        lag_bytes: u64,
        /// The setting `max_lag_on_failover`.
        lag_bytes_max: u64,
        /// This node would be enough in any case.
        old_primary: String,
    },
    /// No undamaged node with data has sealed.
    Data {
        /// The nodes with data.
        missing: Vec<String>,
    },
    /// There is enough data, but no node can open the timeline.
    Candidate {
        /// Every member, with the reason.
        rejected: Vec<(String, NotWinner)>,
    },
}

impl BlockedElection {
    /// Replaces the reason why the member `name` is no candidate, if the candidates are listed.
    pub(super) fn set_reason(&mut self, name: &str, reason: NotWinner) {
        for unmet in &mut self.unmet {
            if let UnmetCondition::Candidate { rejected } = unmet
                && let Some((_, why)) = rejected.iter_mut().find(|(member, _)| member == name)
            {
                *why = reason.clone();
            }
        }
    }
}

impl fmt::Display for BlockedElection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no node can be promoted to timeline {} yet: ", self.timeline)?;
        for (index, unmet) in self.unmet.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{unmet}")?;
        }
        Ok(())
    }
}

impl fmt::Display for UnmetCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Voters { voters: 1, missing, .. } => {
                write!(f, "the only voter has not sealed: bring back {}", missing.join(", "))
            }
            Self::Voters { sealed, voters, needed, missing } => {
                let more = needed.saturating_sub(*sealed);
                write!(f, "{sealed} of {voters} voters sealed, {needed} are needed: ")?;
                write!(f, "bring back {more} of {}", missing.join(", "))
            }
            Self::Leases { bound } => {
                write!(f, "leases that {} granted to the old primary may still run: ", bound.join(", "))?;
                f.write_str("they expire within primary_lease")
            }
            Self::SyncList { counted, members, needed, missing, old_primary } => {
                let more = needed.saturating_sub(*counted);
                write!(f, "{counted} of {members} sync standbys sealed undamaged, {needed} are needed, ")?;
                write!(f, "because a missing one may be the only node with an acknowledged commit: ")?;
                write!(f, "bring back {more} of {}, or the old primary {old_primary}", missing.join(", "))
            }
            Self::OldPrimary { old_primary } => {
                write!(f, "only the old primary has all acknowledged commits: bring back {old_primary}")
            }
            Self::TooFarBehind { lag_bytes, lag_bytes_max, old_primary } => {
                write!(
                    f,
                    "the best standby is {lag_bytes} bytes behind the last known end of the old primary's WAL, "
                )?;
                let limit = format_bytes(*lag_bytes_max);
                write!(f, "but max_lag_on_failover is {limit}: bring back the old primary {old_primary}, ")?;
                f.write_str("or a standby with more WAL")
            }
            Self::Data { missing } => {
                write!(f, "no undamaged node with data has sealed: bring back one of {}", missing.join(", "))
            }
            Self::Candidate { rejected } => {
                f.write_str("no member can take over: ")?;
                for (index, (name, why)) in rejected.iter().enumerate() {
                    let separator = if index == 0 { "" } else { ", " };
                    write!(f, "{separator}{name} ({why})")?;
                }
                Ok(())
            }
        }
    }
}
