//! Why no new cluster is made.

use understudy_types::SystemId;

use super::Claim;

#[derive(Debug, thiserror::Error)]
pub enum SuccessionError {
    #[error("a copy cannot replace its cluster; leave out --replace, or restore again")]
    CopyReplaces,
    /// The evidence forbids it, and the old cluster is not affected.
    #[error("{0}")]
    Refused(String),
    /// After a claim, a failure may leave no cluster that accepts writes, so it names the way back.
    #[error("{why}; the old cluster stays fenced, so repeat this, or give up with: {}", .claim.unfence())]
    StaysFenced { why: String, claim: Claim },
    #[error("an operator has lifted the fence of cluster {old} meanwhile, so no new cluster is made")]
    Lifted { old: SystemId },
    #[error(
        "cluster {old} has turned the claim down, so no new cluster is made: this member still runs there, or an operator has \
         lifted the fence; for a test on a copied disk, give --copy"
    )]
    TurnedDown { old: SystemId },
}
