//! The declarations of all cluster settings, in the syntax of [`cluster_settings`]. Their texts also appear in
//! docs/reference/configuration.md.

use understudy_types::limits::SLOTS_MAX;
use understudy_types::{DurabilityLevel, RepositoryUrl, SyncMode};

use super::declaration::cluster_settings;
use super::schedule::parse_schedule;
use super::{ArchiveMode, LinearizableReads, etcd};
use crate::sync::async_lag::LagLimit;

const SECOND_MS: u64 = 1_000;
const HOUR_MS: u64 = 3_600 * SECOND_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const TIB: u64 = 1 << 40;
/// The shortest `primary_timeout`.
const FIVE_HEARTBEATS_MS: u64 = 500;

const COMMAND_BYTES_MAX: usize = 4096;

cluster_settings! {
    /// The standbys for which a commit waits, in PostgreSQL's syntax; empty: none
    "synchronous_standby_names" => synchronous_standby_names: String = "ANY 1 (*)".to_owned(),
        standby_names();

    /// If too few sync standbys are connected: preferred continues with fewer, but with at least one if two members could be sync
    /// standbys; required waits; async waits for standbys only beyond max_async_lag
    "sync_mode" => sync_mode: SyncMode = SyncMode::Preferred,
        choice(SyncMode::{Async, Preferred, Required});

    /// The durability level of commits that do not specify one, unless their user has a default
    "default_durability" => default_durability: DurabilityLevel = DurabilityLevel::On,
        choice(DurabilityLevel::{Off, Local, RemoteWrite, On, RemoteApply});

    /// The longest time that a commit waits for its acknowledgement before its outcome is unknown; it also caps a
    /// longer deadline of the client
    "commit_deadline" => commit_deadline_ms: u64 = 30_000,
        time(10, HOUR_MS);

    /// Whether every node passes writes on to the primary, answers linearizable reads, and repeats both over a
    /// failover; while it is off, only the primary accepts them
    "forward_to_primary" => forward_to_primary: bool = false,
        switch(), new_cluster: true;

    /// How long the primary may be unreachable before it is replaced, and unconfirmed before it stops acknowledging
    /// commits
    "primary_timeout" => primary_timeout_ms: u64 = 1_000,
        time(FIVE_HEARTBEATS_MS, HOUR_MS);

    /// Whether a silent primary is replaced sooner while its heartbeats have been regular: at best after a quarter of
    /// primary_timeout, but at least 250ms; off in a cluster that was created before cluster version 8
    "adaptive_timeout" => adaptive_timeout: bool = false,
        switch(), new_cluster: true;

    /// Whether the cluster replaces a failed primary automatically; while it is off, a primary that has crashed
    /// continues after its restart, and only an operator can promote another node
    "automatic_failover" => automatic_failover: bool = true,
        switch();

    /// Whether a standby takes over when the primary's flushes have taken at least 200ms, and ten times as long as its
    /// own, for 20s; never if a failover may lose commits, or while automatic_failover is off
    "slow_disk_failover" => slow_disk_failover: bool = true,
        switch();

    /// How the primary ensures that a linearizable read is current: quorum asks a majority of voters; lease answers
    /// without asking while a majority has granted leases, and relies on the rate of the nodes' clocks
    "linearizable_reads" => linearizable_reads: LinearizableReads = LinearizableReads::Quorum,
        choice(LinearizableReads::{Quorum, Lease});

    /// With linearizable_reads = lease: how long a lease lasts; at most primary_timeout; a failover may take this much
    /// longer
    "primary_lease" => primary_lease_ms: u64 = 1_000,
        time(100, HOUR_MS);

    /// With linearizable_reads = lease: how much the rates of two nodes' clocks may differ; the primary shortens its
    /// lease by this percentage
    "lease_drift_margin_percent" => lease_drift_margin_percent: u64 = 10,
        count(1, 50);

    /// In mode async: how much WAL a standby may lack and still be promoted
    "max_lag_on_failover" => max_lag_on_failover_bytes: u64 = MIB,
        size(0, TIB);

    /// In mode async: commits are acknowledged only while a failover would lose at most this much of them, so they wait
    /// if no standby keeps up; empty or 0: no limit
    "max_async_lag" => max_async_lag: String = String::new(),
        text(LagLimit::EXPECTED, parse_lag_limit);

    /// A node disconnects a standby that has acknowledged nothing new for this time
    "wal_sender_timeout" => wal_sender_timeout_ms: u64 = 5_000,
        time(100, DAY_MS, zero: "never"), takes: NextConnection;

    /// A standby disconnects from an upstream from which it has received nothing for this time
    "wal_receiver_timeout" => wal_receiver_timeout_ms: u64 = 10_000,
        time(100, DAY_MS, zero: "never"), takes: NextConnection;

    /// A standby sends an acknowledgement at least this often
    "wal_receiver_status_interval" => wal_receiver_status_interval_ms: u64 = 1_000,
        time(10, HOUR_MS, zero: "only on progress"), takes: NextConnection;

    /// The maximum number of standbys that a node streams to or seeds at the same time; non-voters do not count
    "max_wal_senders" => max_wal_senders: u64 = 10,
        count(1, 1_000), takes: NextConnection;

    /// How much WAL is kept even if no node is known to need it
    "wal_keep_size" => wal_keep_size_bytes: u64 = 256 * MIB,
        size(0, TIB);

    /// At most this much WAL, without padding, is kept for slots, for watches, and for members that are away or behind;
    /// less on a node whose disk is nearly full
    "max_slot_wal_keep_size" => max_slot_wal_keep_size_bytes: u64 = GIB,
        size(0, TIB);

    /// No slot is created while the cluster has this many, including lost ones
    "max_replication_slots" => max_replication_slots: u64 = 32,
        count(0, SLOTS_MAX as u64);

    /// A slot that has not been used for this long is lost, and keeps no WAL; the time begins again at each promotion
    "idle_replication_slot_timeout" => idle_replication_slot_timeout_ms: u64 = 0,
        time(SECOND_MS, 365 * DAY_MS, zero: "never");

    /// A checkpoint starts when half of this much WAL was written since the last one
    "max_wal_size" => max_wal_size_bytes: u64 = GIB,
        size(2 * MIB, TIB);

    /// A checkpoint starts when this much time has passed since the last one
    "checkpoint_timeout" => checkpoint_timeout_ms: u64 = 300_000,
        time(SECOND_MS, DAY_MS);

    /// How long old versions of a key can be read
    "history_retention" => history_retention_ms: u64 = 300_000,
        time(SECOND_MS, 30 * DAY_MS);

    /// Whether old versions are kept beyond history_retention for scans that run on standbys
    "hot_standby_feedback" => hot_standby_feedback: bool = true,
        switch();

    /// With hot_standby_feedback: how long old versions are kept for a scan on a standby, also while the standby is
    /// unreachable; the scan then fails, because replay never waits
    "max_standby_streaming_delay" => max_standby_streaming_delay_ms: u64 = DAY_MS,
        time(0, 30 * DAY_MS);

    /// How long the outcome of a commit can be looked up by its request id; at least commit_deadline
    "request_id_retention" => request_id_retention_ms: u64 = HOUR_MS,
        time(SECOND_MS, 30 * DAY_MS);

    /// The directory or bucket in which WAL is archived; credentials come from the environment of the servers, such as
    /// AWS_ACCESS_KEY_ID
    "archive_url" => archive_url: String = String::new(),
        text(RepositoryUrl::EXPECTED, parse_url);

    /// A shell command that archives a file of the WAL, instead of archive_url: %p is its path, %f its name; it must
    /// return 0 only if the file is stored durably, and must not replace another file
    "archive_command" => archive_command: String = String::new(),
        text("a shell command of at most 4KiB", parse_command);

    /// With archive_url or archive_command: on archives WAL once for the cluster; always archives it on every node,
    /// with archive_url in a directory with the name of the node
    "archive_mode" => archive_mode: ArchiveMode = ArchiveMode::On,
        choice(ArchiveMode::{On, Always});

    /// Whether the repository of archive_url is encrypted; that needs a new repository, and archive_key_file on every
    /// server with data
    "archive_encryption" => archive_encryption: bool = false,
        switch();

    /// WAL is archived at the latest after this time, if something was written
    "archive_timeout" => archive_timeout_ms: u64 = 60_000,
        time(SECOND_MS, DAY_MS, zero: "never");

    /// When the cluster makes a base backup, in UTC; needs archive_url
    "backup_schedule" => backup_schedule: String = String::new(),
        text("a cron expression such as 0 2 * * *, 0 2 * * sun or @daily", parse_schedule);

    /// After a scheduled backup, all but this many of the newest backups are removed
    "backup_keep" => backup_keep: u64 = 7,
        count(1, 10_000, zero: "all");

    /// How much of the repository is read to find damage, before each backup and every verify_interval
    "backup_check_size" => backup_check_size_bytes: u64 = GIB,
        size(0, TIB);

    /// How often the primary checks, at a gentle pace, that all members have the same data
    "verify_interval" => verify_interval_ms: u64 = 0,
        time(SECOND_MS, 365 * DAY_MS, zero: "never"), new_cluster: DAY_MS;

    /// How long the token of a login is valid; tokens that were issued before keep their time
    "token_lifetime" => token_lifetime_ms: u64 = HOUR_MS,
        time(SECOND_MS, 30 * DAY_MS);

    /// The version that the etcd port reports instead of its own; it changes no behavior
    "etcd_version" => etcd_version: String = String::new(),
        text("a version such as 3.5.30", parse_etcd_version);

    /// Whether a token stays valid on the etcd port of a node for token_lifetime after its last use there
    "etcd_extend_tokens" => etcd_extend_tokens: bool = false,
        switch(), new_cluster: true;

    /// The alarms that were raised through etcd's API; they make the etcd port refuse writes
    "etcd_alarms" => etcd_alarms: String = String::new(),
        text("up to 64 alarms with member ids, such as NOSPACE:0,CORRUPT:1f", parse_etcd_alarms);
}

fn parse_lag_limit(text: &str) -> Option<String> {
    LagLimit::parse(text).map(|limit| limit.as_ref().map_or_else(String::new, LagLimit::to_string))
}

fn parse_url(text: &str) -> Option<String> {
    RepositoryUrl::from_url_or_path(text).ok().map(|url| url.to_string())
}

fn parse_command(text: &str) -> Option<String> {
    (text.len() <= COMMAND_BYTES_MAX && !text.contains('\0')).then(|| text.to_owned())
}

fn parse_etcd_version(text: &str) -> Option<String> {
    etcd::is_version(text).then(|| text.to_owned())
}

fn parse_etcd_alarms(text: &str) -> Option<String> {
    etcd::parse_alarms(text).map(|alarms| etcd::format_alarms(&alarms))
}
