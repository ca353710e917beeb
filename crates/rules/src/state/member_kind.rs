//! The kinds of members. A guard that asks "does this member count?" asks its kind.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a member is there for. A witness stays one; the others change their kind when a vote is given or taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(from = "KindFlags", into = "KindFlags")]
pub enum MemberKind {
    /// Holds data, and votes once it has joined.
    #[default]
    Regular,
    /// Votes, and holds no data.
    Witness,
    /// Holds data, and has no vote. Its WAL, its seal and its marks count (INV-NON-VOTER). Commits wait for it only as a
    /// [synchronous spare](crate::sync::spare).
    NonVoter,
}

impl MemberKind {
    /// The kind that the settings `witness` and `non_voter` stand for. They exclude each other.
    pub const fn from_flags(witness: bool, non_voter: bool) -> Self {
        match (witness, non_voter) {
            (true, _) => Self::Witness,
            (false, true) => Self::NonVoter,
            (false, false) => Self::Regular,
        }
    }

    pub const fn has_data(self) -> bool {
        match self {
            Self::Regular | Self::NonVoter => true,
            Self::Witness => false,
        }
    }

    /// Whether such a member is a voter, or will be one when it has joined.
    pub const fn gets_vote(self) -> bool {
        match self {
            Self::Regular | Self::Witness => true,
            Self::NonVoter => false,
        }
    }

    /// Whether the cluster can go on with the data of such a member, as the next primary.
    pub const fn is_relied_on(self) -> bool {
        self.has_data() && self.gets_vote()
    }

    /// How a server of this kind is started. Completes "start it ...".
    pub const fn flags(self) -> &'static str {
        match self {
            Self::Regular => "without --witness and --non-voter",
            Self::Witness => "with --witness",
            Self::NonVoter => "with --non-voter",
        }
    }
}

impl fmt::Display for MemberKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Regular => "a voter with data",
            Self::Witness => "a witness",
            Self::NonVoter => "a non-voter",
        })
    }
}

/// How Raft stores a kind. Binaries before cluster version 12 know only `witness`.
#[derive(Serialize, Deserialize)]
struct KindFlags {
    #[serde(default)]
    witness: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    non_voter: bool,
}

impl From<KindFlags> for MemberKind {
    fn from(flags: KindFlags) -> Self {
        Self::from_flags(flags.witness, flags.non_voter)
    }
}

impl From<MemberKind> for KindFlags {
    fn from(kind: MemberKind) -> Self {
        Self { witness: !kind.has_data(), non_voter: !kind.gets_vote() }
    }
}
