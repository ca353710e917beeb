//! The cluster version: the newest formats that every member can read.
//!
//! Members run different programs while a cluster is being updated. A node that cannot read a command, a WAL record or a
//! message would have to stop, so new kinds are written only after every member supports them. The cluster state holds
//! the cluster version. It rises when an upgrade is finished, and never goes back. Until then, every member may return to the
//! release before, so that release must be able to read all that a member stores, also in the repository.
//!
//! This binary works only in clusters of [`ClusterVersion::OLDEST`] or newer. It reads what older versions have stored, and
//! raises such a cluster to that version before it opens any data.
//!
//! To add something that older programs cannot read: add a [`Feature`] (with a new version, if a program with the newest
//! version was released), and write the new kind only after [`ClusterVersion::check`] on the version in the cluster
//! state has succeeded.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(u32);

/// What a cluster uses only from a certain version on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// Every change of the cluster state, except those that the rise to [`ClusterVersion::OLDEST`] needs.
    Changes,
    /// A non-voter of a sole voter is on the sync list.
    SyncSpare,
    /// The liveness note in a repository changes its name regularly.
    RotatedLivenessNotes,
    /// `archive_command` also stores the users.
    ArchivedUsers,
}

/// Some member may not be able to read a new format yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{feature} needs cluster version {}, but the cluster has version {present}; {}",
    .feature.since(),
    .feature.since().how_to_reach()
)]
pub struct NotAllowedYet {
    pub feature: Feature,
    pub present: ClusterVersion,
}

/// The program of this node cannot read what the cluster may write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has version {cluster}, but this binary supports only versions up to {}; start a newer binary",
    ClusterVersion::NEWEST
)]
pub struct ProgramTooOld {
    pub cluster: ClusterVersion,
}

/// Another server is too old to run beside this one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{peer} runs a release before 0.7.0, and this binary cannot run beside it; upgrade all members to 0.7.0 first, or stop all \
     members and start them on this binary"
)]
pub struct OldRelease {
    pub peer: String,
}

impl ClusterVersion {
    pub const FIRST: Self = Self(1);
    /// The oldest version in which this program works, that of 0.7.0.
    pub const OLDEST: Self = Self(13);
    /// The newest version that this program supports.
    pub const NEWEST: Self = Self(14);

    /// Zero stands for a node or a message from before there were cluster versions.
    pub const fn new(number: u32) -> Self {
        if number == 0 { Self::FIRST } else { Self(number) }
    }

    pub const fn get(self) -> u32 {
        self.0
    }

    /// Whether `feature` may be used now. `self` is the version in the cluster state.
    pub fn check(self, feature: Feature) -> Result<(), NotAllowedYet> {
        if self >= feature.since() { Ok(()) } else { Err(NotAllowedYet { feature, present: self }) }
    }

    /// Whether this program can run beside a `peer` whose newest version is `self`.
    pub fn check_peer(self, peer: impl FnOnce() -> String) -> Result<(), OldRelease> {
        if self >= Self::OLDEST { Ok(()) } else { Err(OldRelease { peer: peer() }) }
    }

    /// Whether this program can read what a cluster of this version has stored.
    pub fn check_supported(self) -> Result<(), ProgramTooOld> {
        if self <= Self::NEWEST { Ok(()) } else { Err(ProgramTooOld { cluster: self }) }
    }

    /// What an operator does to raise a cluster to this version.
    fn how_to_reach(self) -> &'static str {
        if self <= Self::OLDEST {
            "start the new binary on a majority of the voters, and the version rises automatically"
        } else {
            "start the new binary on every member, and run the command finish-upgrade"
        }
    }
}

impl Feature {
    /// The first cluster version that allows it.
    pub const fn since(self) -> ClusterVersion {
        match self {
            Self::Changes => ClusterVersion::OLDEST,
            Self::SyncSpare | Self::RotatedLivenessNotes | Self::ArchivedUsers => ClusterVersion(14),
        }
    }
}

/// The version of everything that does not tell one.
impl Default for ClusterVersion {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The subject of a sentence in the singular.
impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Changes => "a change of the cluster",
            Self::SyncSpare => "a synchronous spare",
            Self::RotatedLivenessNotes => "the rotation of liveness notes",
            Self::ArchivedUsers => "the archiving of users with a command",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_is_refused_until_the_cluster_has_its_version() {
        let refused = ClusterVersion::FIRST.check(Feature::Changes).expect_err("too early");
        assert_eq!(
            refused.to_string(),
            "a change of the cluster needs cluster version 13, but the cluster has version 1; start the new binary on a \
             majority of the voters, and the version rises automatically"
        );
        assert_eq!(ClusterVersion::OLDEST.check(Feature::Changes), Ok(()));
        assert_eq!(ClusterVersion::NEWEST.check(Feature::Changes), Ok(()));
    }

    #[test]
    fn the_way_to_the_newest_version_names_the_command() {
        assert!(ClusterVersion::NEWEST.how_to_reach().ends_with("finish-upgrade"));
    }

    #[test]
    fn a_program_supports_its_newest_version_and_all_before_it() {
        assert_eq!(ClusterVersion::new(0), ClusterVersion::FIRST);
        assert_eq!(ClusterVersion::FIRST.check_supported(), Ok(()));
        assert_eq!(ClusterVersion::NEWEST.check_supported(), Ok(()));
        let next = ClusterVersion::new(ClusterVersion::NEWEST.get() + 1);
        let refused = next.check_supported().expect_err("too new").to_string();
        assert!(refused.contains("version 15") && refused.contains("up to 14"), "{refused}");
    }
}
