//! The cluster versions at which the meaning of a command has changed. **This table is a stored format.**
//!
//! Most clusters replay their Raft log from its beginning at every start, so [`apply`](super::command::apply) must treat each
//! old command as the release did that wrote it. Otherwise a command that was rejected would be accepted, the generation would
//! shift, and all later promotions would be rejected as stale. So no line here may change or go, although no cluster runs at most of
//! these versions any more.

use understudy_types::ClusterVersion;

/// A rule of `apply` that holds only from a certain cluster version on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    /// Tags change during an election, and the replacement or removal of another member cancels a removal.
    Repairs,
    /// The address of a member changes during an election.
    MovesInElections,
    /// A new cluster records strict rights, and a new user gets an id that tells it from earlier users of its name.
    StrictRights,
    /// An election may begin above a seal that Raft has never recorded.
    SkippedTimelines,
    /// A verification or a reseed records which backups have become suspect.
    BackupChecks,
    /// The timeline history has a field for restores and accepted losses.
    Rewinds,
    /// A switchover to the spare of a sole voter can be scheduled.
    Swaps,
    /// A cluster that replaces another one leaves out the numbers of that one's next timelines.
    TimelineGap,
    /// The named spare of a sole voter is a sync standby; see [`crate::sync::spare`].
    SyncSpares,
    /// The names of removed users are remembered.
    RemovedUsers,
}

impl Since {
    /// Whether the rule applies to a command that meets a cluster state of this `version`.
    pub(crate) fn holds_in(self, version: ClusterVersion) -> bool {
        let first = match self {
            Self::Repairs => 5,
            Self::MovesInElections => 6,
            Self::StrictRights => 9,
            Self::SkippedTimelines | Self::BackupChecks => 10,
            Self::Rewinds => 11,
            Self::Swaps | Self::TimelineGap => 13,
            Self::SyncSpares | Self::RemovedUsers => 14,
        };
        version.get() >= first
    }
}
