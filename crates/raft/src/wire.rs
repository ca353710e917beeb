//! Type aliases for the consensus library, and the encoding of its messages.

mod append_reply;

use bytes::Bytes;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, StoredMembershipOf, VoteOf, WatchReceiverOf};
use openraft::{BasicNode, RaftMetrics};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use understudy_rules::state::command::{Command, Outcome};

use crate::state_machine::StateMachine;

pub(crate) use append_reply::AppendReply;

openraft::declare_raft_types!(
    /// The log contains commands, and applying a command returns an outcome.
    pub(crate) TypeConfig:
        D = Command,
        R = Outcome,
        Node = BasicNode,
);

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;
pub(crate) type Entry = EntryOf<TypeConfig>;
pub(crate) type LogId = LogIdOf<TypeConfig>;
pub(crate) type Vote = VoteOf<TypeConfig>;
pub(crate) type Metrics = RaftMetrics<TypeConfig>;
pub(crate) type WatchedMetrics = WatchReceiverOf<TypeConfig, Metrics>;
pub(crate) type Membership = openraft::Membership<u64, BasicNode>;
pub(crate) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<TypeConfig>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, Vec<u8>>;

pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type AppendResult = openraft::raft::AppendResult<TypeConfig>;
pub(crate) type BallotRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type BallotReply = openraft::raft::VoteResponse<TypeConfig>;
pub(crate) type SnapshotReply = openraft::raft::SnapshotResponse<TypeConfig>;
pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
pub(crate) type TransferReply = openraft::raft::TransferLeaderResponse<TypeConfig>;

/// The library's result of writing a command.
pub(crate) type WriteResult = Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    openraft::error::RaftError<TypeConfig, openraft::error::ClientWriteError<TypeConfig>>,
>;

/// The first message of a snapshot.
#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    /// The vote of the leader that sends the snapshot.
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
    /// Length of the data that follows. Without it, a cancelled stream would look complete.
    pub(crate) data_bytes: u64,
}

/// Metadata of a refused proposal: the id of the leader, 16 hexadecimal digits.
pub(crate) const LEADER_KEY: &str = "understudy-raft-leader";

pub(crate) fn encode<T: Serialize>(message: &T) -> Bytes {
    Bytes::from(serde_json::to_vec(message).expect("all map keys in messages are valid in JSON"))
}

pub(crate) fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(payload)
}
