//! Intervals and limits of the control plane, with their reasons.
//!
//! Raft decides on failovers of the primary. Its stability therefore matters more than a fast replacement of its own
//! leader: leadership is kept off the primary, and the death of the Raft leader affects no client. The core task of the
//! consensus library waits for each fsync of its log and does nothing else meanwhile, so every interval must tolerate a
//! slow fsync on a busy machine.
//!
//! The intervals of the library are fixed while it runs. They work up to a round trip of one second. Our own limits are multiples of
//! [`understudy_net::Dialer::round_trip_max`], which follows `primary_timeout` and is 500 ms by default.

use std::time::Duration;

use understudy_types::Backoff;

use openraft::{Config, SnapshotPolicy};
use understudy_types::millis;

/// The interval of a leader's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// The shortest time from the end of a leader's lease until a follower stands for election. A candidate also waits only
/// this long for a vote, which takes a round trip and an fsync.
pub const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(1_200);

/// The longest such time, and also the length of a leader's lease: for this long after a message from the leader,
/// voters refuse other candidates. Several heartbeats fit into it, so one or two lost heartbeats, or one fsync of a
/// second, change nothing. A dead leader is replaced within 2.7 to 3 seconds.
pub const ELECTION_TIMEOUT_MAX: Duration = Duration::from_millis(1_500);

/// An unfit node stands for election only after this time without a leader, which gives the others two attempts.
pub(crate) const UNFIT_CANDIDATE_DELAY: Duration = Duration::from_millis(3 * 1_500);
/// How often an unfit leader tries to transfer leadership.
pub(crate) const HANDOVER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often an unfit node checks whether it should leave leadership to others.
pub(crate) const FITNESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A leader without answers from a majority alternates between this long a silence and a new attempt. During the
/// silence, the others may elect a leader that they can reach.
const QUORUM_LOSS_PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// Limit for a command to be committed and applied on the leader. Every call into the library has a time limit, because
/// a task of the library that died may leave its callers waiting. A command is small, and needs one round trip and two fsyncs.
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit for the answer to a message, in round trips. It includes a new connection and the fsync of the other node.
pub(crate) const ANSWER_ROUND_TRIPS: u32 = 4;

/// How long a follower waits to apply its own command, in round trips: one for the entry, and one for its commit.
pub(crate) const CATCH_UP_ROUND_TRIPS: u32 = 2;

/// How often a command is retried while the leader has no lease, for at most one round trip.
pub(crate) const LEASE_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Limit for handling a message of the library, and for the other calls into it. These are local, so distance does not matter.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Limit for sending, receiving, installing and syncing a snapshot. Its few kilobytes take one round trip, even on a thin link.
pub(crate) const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause before an unreachable node is tried again. It does not grow, because a node that has restarted refuses messages until
/// it is admitted, and then cannot rejoin before it has the log.
pub(crate) const BACKOFF: Duration = Duration::from_millis(50);
/// Nothing waits for a non-voter, so the pause for one that stays away grows.
pub(crate) const NON_VOTER_BACKOFF: Backoff = Backoff::from_millis(50, 1_000).growing_by_half();

/// Limit for each step of a handover, in round trips: the target receives the complete log, accepts, and is elected.
pub(crate) const HANDOVER_ROUND_TRIPS: u32 = 2;

/// Limit for closing the database of the log after a shutdown.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Size limit of an encoded message. Entries have a few hundred bytes, snapshots a few kilobytes.
pub const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Size limit of a received snapshot.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = 64 << 20;
/// Snapshots are sent in pieces of this size.
pub(crate) const SNAPSHOT_PIECE_BYTES: usize = 1 << 20;
const APPEND_ENTRIES_MAX: u64 = 256;
/// Entries between two snapshots. Commands are rare. A restart replays at most this many entries, plus the kept ones.
const SNAPSHOT_ENTRIES: u64 = 512;
/// Entries kept below a snapshot, so that a node that was down briefly needs no snapshot.
const KEPT_ENTRIES: u64 = 512;

pub(crate) fn raft_config() -> Config {
    Config {
        cluster_name: "understudy".to_owned(),
        heartbeat_interval: millis(HEARTBEAT_INTERVAL),
        election_timeout_min: millis(ELECTION_TIMEOUT_MIN),
        election_timeout_max: millis(ELECTION_TIMEOUT_MAX),
        install_snapshot_timeout: millis(SNAPSHOT_TIMEOUT),
        max_payload_entries: APPEND_ENTRIES_MAX,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: KEPT_ENTRIES,
        replication_lag_threshold: SNAPSHOT_ENTRIES + KEPT_ENTRIES,
        // A node that cannot win an election does not disturb the others.
        enable_pre_vote: Some(true),
        quorum_loss_probe_interval: Some(millis(QUORUM_LOSS_PROBE_INTERVAL)),
        // A restarted leader may lack the end of the committed log, so it must be elected again.
        enable_leader_restore: Some(false),
        // A follower whose disk went back gets the log again. `recall` makes this safe.
        allow_log_reversion: Some(true),
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_settings_are_consistent() {
        let config = raft_config().validate().expect("valid");
        assert!(config.election_timeout_max >= 5 * config.heartbeat_interval * 3 / 2);
        assert!(UNFIT_CANDIDATE_DELAY >= 3 * ELECTION_TIMEOUT_MAX);
        assert!(BACKOFF < ELECTION_TIMEOUT_MIN);
    }
}
