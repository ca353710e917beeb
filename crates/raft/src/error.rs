//! Errors of the control plane, one enum for each group of operations.

use std::path::PathBuf;
use std::time::Duration;

use understudy_types::text::KEEP_OLD_DIRECTORY;
use understudy_types::{NodeId, NotAllowedYet, ProgramTooOld};

/// The control plane cannot start or continue.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ControlError {
    #[error("cannot open the raft log in {path}: {why}; check that no other server uses it and that the disk works")]
    Open { path: PathBuf, why: String },
    #[error(transparent)]
    ProgramTooOld(#[from] ProgramTooOld),
    #[error(
        "the raft log in {path} belongs to node {found}, but this is node {expected}; give each node its own data directory"
    )]
    WrongNode { path: PathBuf, found: NodeId, expected: NodeId },
    #[error(
        "the raft log in {path} is damaged: {what}; if the other members accept writes, start with a new, empty data \
         directory and replace the member, and otherwise see docs/operate/troubleshooting.md; {KEEP_OLD_DIRECTORY}"
    )]
    Damaged { path: PathBuf, what: String },
    #[error("cannot start the writer thread of the raft log: {why}")]
    Thread { why: String },
    #[error("raft stopped: {why}; restart the node")]
    Stopped { why: String },
    /// The membership was not changed, or the change is not known to be committed.
    #[error("cannot change the raft membership: {why}")]
    Membership { why: String },
    #[error("cannot initialize the cluster: {why}")]
    Initialize { why: String },
    #[error("raft did not {action} within {after:?}; restart the node if this repeats")]
    TimedOut { action: &'static str, after: Duration },
}

/// A command was not carried out, or its outcome is unknown.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// Nothing was proposed. Retry later.
    #[error("no raft leader is known; one is elected when a majority of voters is running")]
    NoLeader,
    /// Nothing was proposed. Retry.
    #[error("the asked node is not the raft leader; {}", leader_text(*.leader))]
    NotLeader {
        /// The leader, if the asked node knows it.
        leader: Option<NodeId>,
    },
    /// Nothing was proposed. Do not repeat the command unchanged.
    #[error("raft leader {leader} refused the command: {why}")]
    Refused { leader: NodeId, why: String },
    /// Nothing was proposed, because some members could not read the command.
    #[error(transparent)]
    NotAllowedYet(#[from] NotAllowedYet),
    /// The command may have been carried out, or may still be. Check the cluster state. Proposing it again is safe,
    /// because a command carries the generation that it was planned for.
    #[error("the outcome of the command is unknown: {why}")]
    Unknown { why: String },
}

fn leader_text(leader: Option<NodeId>) -> String {
    leader.map_or_else(|| "it knows no leader".to_owned(), |id| format!("node {id} is"))
}

/// Leadership was not transferred. This node continues to lead, unless another node was elected.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HandoverError {
    #[error("this node is not the raft leader")]
    NotLeader,
    /// A command is not committed yet, and leadership cannot be transferred before it is.
    #[error("a command is not committed yet; check that a majority of voters is running")]
    Busy,
    #[error("node {to} cannot lead, because it is not a raft voter")]
    NotVoter { to: NodeId },
    #[error("node {to} did not catch up with the raft log within {after:?}")]
    Behind { to: NodeId, after: Duration },
    /// The target did not answer, or it refused.
    #[error("node {to} did not accept raft leadership: {why}")]
    Refused { to: NodeId, why: String },
    /// The target started an election but did not win it in time.
    #[error("node {to} did not become raft leader within {after:?}")]
    NotElected { to: NodeId, after: Duration },
}
