//! Why no new cluster is made, and the way back after a claim.

use std::fmt;

use understudy_types::text::with_causes;
use understudy_types::{SystemId, command_for};

/// Why [paused data](super::PausedData) cannot go on.
pub type DataError = Box<dyn std::error::Error + Send + Sync>;

/// The note in the repository with which a new cluster fences the old one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    pub old: SystemId,
    pub new: SystemId,
}

impl Claim {
    fn unfence(self) -> String {
        command_for(self.old, format!("unfence {}", self.new))
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the claim is written, and fences cluster {} once it is read there, also after an interruption; to give up, \
             stop the restore or the new server, and run: {}",
            self.old,
            self.unfence()
        )
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ReplacementError {
    #[error("a copy cannot replace its cluster; leave out --replace, or restore again")]
    CopyReplaces,
    /// The evidence forbids it, and the old cluster is not affected.
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Data(#[from] DataError),
    #[error("the caller has given up")]
    Cancelled,
    /// After a claim, a failure may leave no cluster that accepts writes, so it names the way back.
    #[error("{why}; the old cluster stays fenced, so repeat this, or give up with: {}", .claim.unfence())]
    StaysFenced { why: String, claim: Claim },
    #[error(
        "no new cluster is made, because the claim on cluster {old} is void: an operator has lifted the fence, or another \
         replacement has fenced this one, or the primary still hears the member that was to take over"
    )]
    Lifted { old: SystemId },
}

impl ReplacementError {
    /// Adds the way back if the old cluster stays fenced.
    pub(crate) fn after(self, claim: Option<Claim>) -> Self {
        match claim {
            Some(claim) if !matches!(self, Self::Lifted { .. }) => Self::StaysFenced { why: with_causes(&self), claim },
            Some(_) | None => self,
        }
    }
}
