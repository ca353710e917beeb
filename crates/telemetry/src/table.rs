//! The table of all metrics: name, kind, labels and help text.
//!
//! `/metrics` shows only metrics of this table, and a test checks that `docs/reference/metrics.md` lists the same ones. To add
//! a gauge, add a line here and a call in the server's module `metrics`.
//!
//! Names begin with `understudy_` and contain the base unit; counters end with `_total`. The values of a label are
//! bounded: they are constants of the program, gRPC methods, or members of the cluster.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Only increases, from zero at the start of the process.
    Counter,
    Gauge,
    /// Durations, in seconds.
    Histogram,
}

impl Kind {
    /// The name of the kind in Prometheus.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

#[derive(Debug)]
pub struct Metric {
    pub name: &'static str,
    pub kind: Kind,
    /// The names of the labels, in the order in which their values are passed.
    pub labels: &'static [&'static str],
    pub help: &'static str,
}

/// Defines a table of metrics. [`Metric`] and [`Kind`] must be in scope.
#[macro_export]
macro_rules! metrics {
    ($($id:ident = $kind:ident $name:literal [$($label:literal),*] $help:literal;)*) => {
        $(
            #[doc = $help]
            pub static $id: Metric =
                Metric { name: $name, kind: Kind::$kind, labels: &[$($label),*], help: $help };
        )*
        /// All metrics, in the order in which they are printed.
        pub static TABLE: &[&Metric] = &[$(&$id),*];
    };
}

metrics! {
    INFO = Gauge "understudy_info" ["version", "node", "node_id"] "Always 1; the labels identify the node.";
    ROLE = Gauge "understudy_role" ["role"] "1 for the current role of this node (starting, standby, sealed, primary or witness), 0 for the others.";
    TIMELINE = Gauge "understudy_timeline" [] "The current timeline, as far as this node knows; 0 before the first promotion.";
    RECENT_ELECTIONS = Gauge "understudy_recent_elections" [] "The unplanned elections of the last ten minutes.";
    GENERATION = Gauge "understudy_generation" [] "The version of the cluster state that this node has applied.";
    ELECTION_OPEN = Gauge "understudy_election_open" [] "1 while a primary for the next timeline is being elected.";
    FAILOVER_PAUSED = Gauge "understudy_failover_paused" [] "1 while automatic failover is off, so that a failed primary is not replaced.";
    PRIMARY_TIMEOUT = Gauge "understudy_primary_timeout_seconds" [] "How long the primary may be silent now before an election begins: primary_timeout, or less with adaptive_timeout.";
    VERIFY_TIME = Gauge "understudy_verify_last_timestamp_seconds" [] "When the data of the members was last compared; 0 if it never was.";
    VERIFY_DIFFERS = Gauge "understudy_verify_differs" ["member"] "1 if the data of the member differs from that of the majority, or from another member without a majority.";
    WRITABLE = Gauge "understudy_writable" [] "1 if the primary accepts writes now, as far as this node knows.";
    NOT_WRITABLE = Gauge "understudy_not_writable" ["reason"] "1 for the reason why the primary accepts no writes now, 0 for the others.";
    RAFT_LEADER = Gauge "understudy_raft_leader" [] "1 on the Raft leader.";
    RAFT_HAS_LEADER = Gauge "understudy_raft_has_leader" [] "1 if this node knows the Raft leader.";
    RAFT_TERM = Gauge "understudy_raft_term" [] "The Raft term of this node.";
    RAFT_APPLIED_INDEX = Gauge "understudy_raft_applied_index" [] "The index of the last Raft entry that this node has applied.";
    SYNC_STANDBYS = Gauge "understudy_sync_standbys" [] "The number of nodes on the sync list.";
    SYNC_ACKS = Gauge "understudy_sync_acks" [] "How many nodes of the sync list must flush a commit before it is acknowledged at level on.";
    READ_LEASE = Gauge "understudy_read_lease" [] "1 on the primary while it holds a lease and answers linearizable reads alone; 0 while they need a quorum.";
    WAL_POSITION = Gauge "understudy_wal_position_bytes" ["position"] "The LSNs of this node: appended, written, flushed, safe and applied.";
    WAL_UNWRITTEN = Gauge "understudy_wal_unwritten_bytes" [] "Appended WAL that is not yet written to a file.";
    WAL_MEMORY = Gauge "understudy_wal_memory_bytes" [] "Memory used by the end of the WAL.";
    WAL_SYNC_AGE = Gauge "understudy_wal_sync_age_seconds" [] "How long the current write and fsync has been running; 0 if there is none.";
    WAL_OLDEST = Gauge "understudy_wal_oldest_bytes" [] "The first LSN of the retained WAL.";
    WAL_KEPT = Gauge "understudy_wal_kept_bytes" [] "The amount of retained WAL, up to the flushed end.";
    ARCHIVE_POSITION = Gauge "understudy_archive_position_bytes" [] "The LSN up to which WAL is archived; absent if it is unknown or WAL is not archived.";
    ARCHIVE_WAITING = Gauge "understudy_archive_waiting_bytes" [] "The amount of WAL that is not archived yet, including the segment that is being written; 0 if only housekeeping waits; absent if WAL is not archived.";
    ARCHIVE_GAP = Gauge "understudy_archive_gap_bytes" [] "The amount of WAL that is missing in the archive because no node had it any more; absent if WAL is not archived.";
    ARCHIVE_FAILING = Gauge "understudy_archive_failing" [] "1 if the last attempt of this node to archive WAL failed, or the current one hangs; absent if WAL is not archived.";
    ARCHIVE_COMMAND = Gauge "understudy_archive_by_command" [] "1 if WAL is archived with archive_command, so that the cluster has no repository for base backups.";
    ARCHIVED = Counter "understudy_archived_segments_total" [] "WAL segments that this node has archived.";
    ARCHIVE_FAILURES = Counter "understudy_archive_failures_total" [] "Failed attempts of this node to archive WAL.";
    RECOVERY_TIME = Gauge "understudy_recovery_time_seconds" [] "On a server that follows an archive: the Unix time of the last commit that it has; absent on other servers.";
    RECOVERY_FAILING = Gauge "understudy_recovery_failing" [] "On a server that follows an archive: 1 while it cannot replay the archive; absent on other servers.";
    CHECKPOINT_POSITION = Gauge "understudy_checkpoint_position_bytes" [] "The LSN at which redo would begin; up to it, the store is on disk.";
    CHECKPOINT_TIME = Gauge "understudy_checkpoint_time_seconds" [] "The Unix time of the last checkpoint; absent until this process has made one.";
    STORE_FILES = Gauge "understudy_store_level_files" ["family", "level"] "The SST files at each level of the column families data and requests. Writes are paced from 12 files at level 0 of data on.";
    STORE_BYTES = Gauge "understudy_store_level_bytes" ["family", "level"] "The size of the SST files at each level.";
    STORE_MEMTABLES = Gauge "understudy_store_memtable_bytes" ["family"] "The size of the memtables that are not flushed yet.";
    STORE_PENDING_COMPACTION = Gauge "understudy_store_pending_compaction_bytes" ["family"] "RocksDB's estimate of what compactions must rewrite until each level is within its target size; always 0 for requests.";
    STORE_COMPACTIONS = Gauge "understudy_store_running_compactions" [] "The compactions that are running now.";
    STORE_WRITTEN = Counter "understudy_store_written_bytes_total" ["by"] "What flush and compaction have written to SST files. Their sum divided by flush is the write amplification.";
    STORE_STALLED = Gauge "understudy_store_write_stalled" [] "1 while RocksDB delays or stops writes.";
    STORE_STALL = Counter "understudy_store_write_stall_seconds_total" [] "How long RocksDB has delayed or stopped writes.";
    STORE_PACING = Counter "understudy_store_pacing_seconds_total" [] "The pauses that the store has asked of the applier, so that compactions catch up before a write stall.";
    STORE_CACHE = Gauge "understudy_store_block_cache_bytes" [] "The memory that the block cache uses.";
    STORE_CACHE_CAPACITY = Gauge "understudy_store_block_cache_capacity_bytes" [] "The memory that the other caches of the store leave to the block cache.";
    STORE_CACHE_LOOKUPS = Counter "understudy_store_block_cache_lookups_total" ["result"] "Lookups of data, index and filter blocks: hit or miss. A read that goes to the disk can miss a block twice.";
    STORE_GARBAGE = Gauge "understudy_store_garbage_bytes" [] "An estimate from samples of the versions and request ids that have expired since the start and still await a compaction, uncompressed.";
    BACKUP_TIME = Gauge "understudy_backup_time_seconds" [] "On the primary: the Unix time at which the newest base backup began; absent without a backup.";
    RESTORABLE_FROM = Gauge "understudy_restorable_from_seconds" [] "On the primary: the Unix time from which every moment can be restored; absent without a whole backup.";
    RESTORABLE_UNTIL = Gauge "understudy_restorable_until_seconds" [] "On the primary: the Unix time up to which every moment can be restored; absent without a whole backup.";
    REPOSITORY_CHECK_TIME = Gauge "understudy_repository_check_time_seconds" [] "On the primary: the Unix time of the last check of the repository; absent before the first one.";
    REPOSITORY_PROBLEMS = Gauge "understudy_repository_problems" [] "On the primary: the objects in the repository that are damaged or missing, and the backups that are suspect.";
    REPOSITORY_FAILING = Gauge "understudy_repository_failing" [] "On the primary: 1 while the newest backup or the WAL after it is damaged, missing or suspect, or a check cannot read an object.";
    BACKUP_FAILURES = Gauge "understudy_backup_failures" [] "On the primary: how often a scheduled base backup, or the removal of old ones, has failed since the last success.";
    TASK_FAILING = Gauge "understudy_task_failing" ["task"] "1 while a task of this node fails or hangs: backup, repository (its checks, scheduled backups and expiries), archive_key (the key of the repository), repository_access (a standby could not continue the archive), hook (on_role_change), archive_cleanup (archive_cleanup_command), identity (another cluster may be mistaken for this one), successor (a cluster was promoted from this one), claims (the primary would miss a fence), liveness_note (storing it in the repository), lost_commits (the replaced cluster has archived commits that this one lacks), demotion (archiving the rest), source (a standby of an archive is behind, or can get nothing more), users (storing them in the repository) or shell_commands (a command is set, but not allowed).";
    WAL_FSYNC = Histogram "understudy_wal_fsync_seconds" [] "Duration of fdatasync on the WAL.";
    MEMBER_POSITION = Gauge "understudy_member_position_bytes" ["member", "position"] "The LSNs that each member last reported to this node: appended, flushed, safe and applied.";
    MEMBER_LAG = Gauge "understudy_member_lag_bytes" ["member"] "How far the applied LSN of a member is behind the end of the primary's WAL.";
    MEMBER_APPLY_DELAY = Gauge "understudy_member_apply_delay_seconds" ["member"] "The recovery_min_apply_delay of a delayed standby; absent for other members.";
    MEMBER_DATA_AGE = Gauge "understudy_member_data_age_seconds" ["member"] "The age of the oldest commit that a delayed standby holds back; absent while it has no stream.";
    MEMBER_HEARD = Gauge "understudy_member_heard_age_seconds" ["member"] "The time since this node last received a report from the member; 0 for itself.";
    MEMBER_STATE = Gauge "understudy_member_state" ["member", "state"] "1 for the state of each member as shown by status, 0 for the others.";
    MEMBER_SYNC_STATE = Gauge "understudy_member_sync_state" ["member", "sync_state"] "1 for the sync state of each standby (sync, quorum, potential or async), 0 for the others; the primary has none of them.";
    MEMBER_NON_VOTER = Gauge "understudy_member_non_voter" ["member"] "1 for a non-voter, 0 for the others.";
    MEMBER_HISTORY_HELD = Gauge "understudy_member_history_held_from_bytes" ["member"] "The LSN from which old versions are kept for the scans on a standby; absent if none are kept for it.";
    MEMBER_DAMAGED = Gauge "understudy_member_damaged" ["member"] "1 for a member that may lack WAL that it has acknowledged; it does not count for commits and elections.";
    MEMBER_HANDICAP = Gauge "understudy_member_handicap" ["member", "handicap"] "1 for each handicap that a member has, 0 for the others; the failover documentation lists them.";
    MEMBER_SEED = Gauge "understudy_member_seed_bytes" ["member", "part"] "The progress of a member that is being seeded: total, done, and the reused part of done; total is 0 until it is known.";
    MEMBER_DISK_FREE = Gauge "understudy_member_disk_free_bytes" ["member"] "The free space on the disk of each member's data directory, including its reserve file.";
    MEMBER_DISK_RESERVE = Gauge "understudy_member_disk_reserve_bytes" ["member"] "With less free space than this, a member accepts no writes as the primary.";
    MEMBER_KEYS = Gauge "understudy_member_keys" ["member"] "The keys that each member has; an estimate beyond a few megabytes.";
    MEMBER_DATA = Gauge "understudy_member_data_bytes" ["member", "kind"] "The keys and values of each member before compression, live or history; an estimate beyond a few megabytes.";
    MEMBER_STORAGE = Gauge "understudy_member_storage_bytes" ["member", "kind"] "The space that each member uses: store, with its memtables, and wal, with spare segments.";
    MEMBER_FLUSH_STUCK = Gauge "understudy_member_flush_stuck_seconds" ["member"] "How long a member's WAL has been waiting for a flush without any progress; its disk hangs if this keeps growing.";
    STANDBY_CONNECTED = Gauge "understudy_standby_connected" ["member"] "On the primary: 1 for a standby that streams from it.";
    STANDBY_LAG_BYTES = Gauge "understudy_standby_lag_bytes" ["member", "position"] "On the primary: how much WAL a standby has not yet written, flushed and applied.";
    STANDBY_LAG_SECONDS = Gauge "understudy_standby_lag_seconds" ["member", "position"] "On the primary: how long ago the oldest WAL was sent that a standby has not yet written, flushed or applied; if there is none, how long the last WAL took; absent if nothing was sent for a while.";
    STANDBY_SENT = Gauge "understudy_standby_sent_bytes" ["member"] "On the primary: the LSN up to which WAL was sent to a standby.";
    COMMITS = Counter "understudy_commits_total" ["level", "result"] "Commits requested from this node, by durability level and result.";
    COMMITS_IN_FLIGHT = Gauge "understudy_commits_in_flight" [] "Requested commits without an answer yet: queued, or waiting for their durability level.";
    COMMITS_WAITING = Gauge "understudy_commits_waiting" [] "On the primary: commits that are in the WAL and wait for their durability level.";
    COMMITS_OLDEST = Gauge "understudy_commits_waiting_oldest_seconds" [] "On the primary: how long the oldest waiting commit has waited; 0 if there is none.";
    ASYNC_LAG = Gauge "understudy_async_lag_bytes" [] "On the primary, with max_async_lag: the WAL that a failover could lose now, including commits that were not acknowledged.";
    ASYNC_LAG_HELD = Gauge "understudy_async_lag_held_commits" [] "On the primary, with max_async_lag: commits whose acknowledgement waits because of this limit.";
    COMMIT_SECONDS = Histogram "understudy_commit_seconds" ["level"] "The time from the arrival of a commit to its acknowledgement; commits without acknowledgement are not counted.";
    COMMIT_STAGE = Histogram "understudy_commit_stage_seconds" ["stage"] "The duration of each stage: queue for each commit; append, flush, remote_flush, safe and apply for each batch of commits.";
    TRANSACTIONS = Counter "understudy_transactions_total" [] "Transactions that this node has written or prepared as the primary.";
    FAILED_COMPARES = Counter "understudy_transactions_failed_compares_total" [] "Transactions that this node has written as the primary, and whose compares did not hold.";
    EXPIRED_KEYS = Counter "understudy_expired_keys_total" [] "Keys that this node has deleted as the primary, because they or their lease had expired.";
    EXPIRED_LEASES = Counter "understudy_expired_leases_total" [] "Leases that this node has ended as the primary, because they were not kept alive.";
    KEEP_ALIVES = Counter "understudy_lease_keep_alives_total" [] "Keep-alives of leases that this node has accepted as the primary.";
    PREPARED = Gauge "understudy_prepared_transactions" [] "On the primary: prepared transactions that are neither committed nor rolled back.";
    PREPARED_OLDEST = Gauge "understudy_prepared_oldest_seconds" [] "On the primary: the age of the oldest prepared transaction; 0 if there is none.";
    LOCK_CONFLICTS = Counter "understudy_prepared_lock_conflicts_total" [] "Attempts to write that had to wait for the locks of a prepared transaction; a write counts with each attempt.";
    READ_SECONDS = Histogram "understudy_read_seconds" ["consistency"] "The time from the arrival of a read to its answer; for a scan, until its position is known and, if required, confirmed.";
    SCAN_CONFLICTS = Counter "understudy_scan_conflicts_total" [] "Scans and counts on this standby that have failed because replay removed their versions.";
    GRPC_REQUESTS = Counter "understudy_grpc_requests_total" ["method", "code"] "Answered gRPC requests, by method and status; for a stream, the status with which it began.";
    FORWARDED = Counter "understudy_forwarded_requests_total" ["kind"] "Requests that this node has sent to the primary for its clients, including retries: write, read (a whole read, or a page of a scan) or position (shared by linearizable reads that this node answers).";
    FORWARD_RETRIES = Counter "understudy_forward_retries_total" [] "With forward_to_primary: attempts that failed in a way that this node retries, as during a failover.";
    GRPC_CONNECTIONS = Gauge "understudy_grpc_connections" ["port"] "Open gRPC connections: on the client port, on the peer port, and of operators beyond the limit of the client port.";
    GRPC_CONNECTIONS_MAX = Gauge "understudy_grpc_connections_max" ["port"] "The maximum number of connections to the port.";
    GRPC_REFUSED = Counter "understudy_grpc_connections_refused_total" ["port", "why"] "Closed gRPC connections: full (the limit is reached), displaced (by an operator), tls (a refused handshake, or none), or silent (no HTTP/2 preface).";
    TLS_EXPIRY = Gauge "understudy_tls_expiry_time_seconds" [] "The Unix time at which the certificate of this node or its CA expires; absent without TLS.";
    TLS_FAILING = Gauge "understudy_tls_failing" [] "1 while the TLS files on disk cannot be used, or the certificate is no longer valid; absent without TLS.";
    WATCHES = Gauge "understudy_watches" [] "Open watches on this node.";
    WATCH_CHANGES = Counter "understudy_watch_changes_total" [] "Changes of keys that this node has sent, counted once for each watch.";
    WATCHES_FAILED = Counter "understudy_watches_failed_total" ["reason"] "Open watches that this node has ended, by the reason of the error; those that end for lack of memory count as refused answers.";
    SLOT_ACTIVE = Gauge "understudy_slot_active" ["slot"] "On the primary: 1 while a consumer has the slot.";
    SLOT_RETAINED = Gauge "understudy_slot_retained_bytes" ["slot"] "On the primary: the WAL after the confirmed position of the slot; 0 if it is lost.";
    SLOT_SAFE = Gauge "understudy_slot_safe_bytes" ["slot"] "On the primary: how much more WAL can be written before the slot is unreserved.";
    SLOT_AT_RISK = Gauge "understudy_slot_at_risk" ["slot"] "On the primary: 1 if the slot has used three quarters of the WAL that can be kept for it.";
    SLOT_STATUS = Gauge "understudy_slot_wal_status" ["slot", "wal_status"] "On the primary: 1 for the status of each slot (reserved, extended, unreserved or lost), 0 for the others.";
    SUBSCRIPTION_STATE = Gauge "understudy_subscription_state" ["subscription", "state"] "On the primary: 1 for the state of each subscription (copying, streaming, waiting, paused or stopped), 0 for the others.";
    SUBSCRIPTION_LAG = Gauge "understudy_subscription_lag_bytes" ["subscription"] "On the primary: the source's WAL that is not applied yet, as of its last message; absent until the source has answered.";
    SUBSCRIPTION_STALENESS = Gauge "understudy_subscription_staleness_seconds" ["subscription"] "On the primary: everything that the source had this long ago is applied; absent until this primary has caught up once.";
    SUBSCRIPTION_COPIED = Gauge "understudy_subscription_copied_keys" ["subscription"] "On the primary: the keys that the first copy has received.";
    SUBSCRIPTION_COMMITS = Gauge "understudy_subscription_applied_commits" ["subscription"] "On the primary: the source's commits that were applied since the subscription was created.";
    SUBSCRIPTION_CONFLICTS = Gauge "understudy_subscription_conflicts" ["subscription"] "On the primary: the conflicts that were found since the subscription was created.";
    SUBSCRIPTION_DROPPED = Gauge "understudy_subscription_dropped_changes" ["subscription"] "On the primary: the source's changes that were not applied, because the key had a later version.";
    SUBSCRIPTION_STALE = Gauge "understudy_subscription_stale_changes" ["subscription"] "On the primary: the dropped changes that call for a resync.";
    ANSWERS_REFUSED = Counter "understudy_answers_refused_total" [] "Answers to reads that ended early, because clients did not take what they had asked for.";
    HTTP_REFUSED = Counter "understudy_http_refused_total" [] "Connections to the HTTP port that were closed because too many were open.";
    LOGINS = Counter "understudy_logins_total" ["outcome"] "Logins with a password on this node, by outcome (ok or failed).";
    REFUSALS = Counter "understudy_access_refusals_total" ["reason"] "Requests and logins that were refused because of their caller (unauthenticated, permission_denied or rate_limited).";
    LOG_DROPPED = Counter "understudy_log_dropped_lines_total" [] "Log lines that were dropped because standard error did not take them.";
    TRACE_DROPPED = Counter "understudy_trace_dropped_total" ["what"] "Traced commits (mark) and spans (span) that were dropped because too many were waiting.";
    TRACE_EXPORTS = Counter "understudy_trace_exports_total" ["result"] "Batches of spans that the collector accepted (ok) or that could not be exported (failed).";
    PROCESS_START = Gauge "understudy_process_start_time_seconds" [] "The start time of the process, in Unix time.";
    PROCESS_MEMORY = Gauge "understudy_process_resident_memory_bytes" [] "The resident memory of the process.";
    PROCESS_FDS = Gauge "understudy_process_open_fds" [] "Open file descriptors of the process.";
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_labels_and_help_texts_follow_the_rules() {
        let mut seen = BTreeSet::new();
        for metric in TABLE {
            let Metric { name, kind, labels, help } = metric;
            assert!(seen.insert(*name), "{name} is defined twice");
            assert!(name.starts_with("understudy_"), "{name}");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            assert!(*kind != Kind::Histogram || name.ends_with("_seconds"), "{name}");
            assert!(name.bytes().all(|b| b.is_ascii_lowercase() || b == b'_'), "{name}");
            assert!(help.ends_with('.') && !help.contains(['|', '\\', '\n']), "{name}: {help}");
            assert!(!labels.contains(&"le"), "{name}");
        }
    }

    #[test]
    fn the_documentation_lists_the_same_metrics() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
        let text = std::fs::read_to_string(path).expect("docs/reference/metrics.md");
        let listed: Vec<&str> = text.lines().filter(|line| line.starts_with("| `understudy_")).collect();
        let expected: Vec<String> = TABLE
            .iter()
            .map(|Metric { name, kind, labels, help }| {
                format!("| `{name}` | {} | {} | {help} |", kind.as_str(), labels.join(", "))
            })
            .collect();
        assert_eq!(listed, expected, "\ndocs/reference/metrics.md should have:\n{}\n", expected.join("\n"));
    }
}
