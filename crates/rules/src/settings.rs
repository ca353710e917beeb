//! The settings of the cluster. Validation, `config show` and docs/reference/configuration.md are all based on one table.
//!
//! Raft stores [`Settings`]. Operators change them as texts, `name=value`, through
//! [`crate::state::command::Command::Configure`]. [`SETTINGS`] is the only place that describes a setting: its name, type,
//! bounds, documentation, and when a change takes effect. [`apply_changes`] runs before a command is proposed, and again
//! on every node when the command is applied. Older versions know fewer spellings, so a command contains only
//! [`canonical_changes`].
//!
//! A value of `synchronous_standby_names` that matches no member is accepted, because the member may join later.
//! [`crate::sync::unsatisfiable_standby_names`] describes the consequences.

mod error;
pub mod etcd;
mod foreign;
mod nearest;
mod schedule;
mod setting;
mod table;
mod units;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use understudy_types::keyword::spells;
use understudy_types::{DurabilityLevel, SyncMode};

pub use self::error::SettingError;
pub use self::foreign::{counterpart, counterparts, instead_of};
pub use self::nearest::nearest;
pub use self::setting::{Kind, Number, Setting, Takes};
pub use self::table::SETTINGS;
pub use self::units::{format_bytes, format_ms, parse_bytes, parse_ms};

/// The settings of the whole cluster. [`SETTINGS`] describes each field.
///
/// A field that is missing in an older log or snapshot has its default value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// In PostgreSQL's syntax; see [`crate::sync::StandbyNames`]. If empty, commits wait for no standby.
    pub synchronous_standby_names: String,
    /// What happens if too few sync standbys are connected.
    pub sync_mode: SyncMode,
    /// The level of commits that do not specify one.
    pub default_durability: DurabilityLevel,
    /// How long a commit waits at most, whatever its own deadline is.
    pub commit_deadline_ms: u64,
    /// Whether every member takes writes and linearizable reads.
    pub forward_to_primary: bool,
    /// How long the primary may be unreachable before it is replaced, and unconfirmed before it stops acknowledging
    /// commits.
    pub primary_timeout_ms: u64,
    /// Whether a silent primary is replaced sooner while beats arrive regularly; see [`crate::health::silence`].
    pub adaptive_timeout: bool,
    /// Whether a failed primary is replaced without an operator.
    pub automatic_failover: bool,
    /// See [`crate::health::slow_disk`].
    pub slow_disk_failover: bool,
    /// How the primary ensures that no other node has been promoted before it answers a linearizable read.
    pub linearizable_reads: LinearizableReads,
    /// The length of a lease with [`LinearizableReads::Lease`].
    pub primary_lease_ms: u64,
    /// The part of a lease that the primary does not use, because clocks run at different rates.
    pub lease_drift_margin_percent: u64,
    /// In mode `async`: how far a standby may be behind the last known end of the primary's WAL and still be promoted.
    pub max_lag_on_failover_bytes: u64,
    /// A [`crate::sync::async_lag::LagLimit`]; empty if there is none.
    pub max_async_lag: String,
    /// Zero disables the timeout.
    pub wal_sender_timeout_ms: u64,
    /// Zero disables the timeout.
    pub wal_receiver_timeout_ms: u64,
    /// Zero: an acknowledgement is sent only when a position changes.
    pub wal_receiver_status_interval_ms: u64,
    /// The maximum number of streams to standbys, for each node.
    pub max_wal_senders: u64,
    /// WAL that is kept even if no node needs it.
    pub wal_keep_size_bytes: u64,
    /// The limit for the WAL that is kept for watches, slots and other members.
    pub max_slot_wal_keep_size_bytes: u64,
    pub max_replication_slots: u64,
    /// Zero disables the timeout.
    pub idle_replication_slot_timeout_ms: u64,
    /// The amount of WAL after which a checkpoint starts.
    pub max_wal_size_bytes: u64,
    /// The time after which a checkpoint starts.
    pub checkpoint_timeout_ms: u64,
    /// How long old versions of a key can be read.
    pub history_retention_ms: u64,
    /// Whether the primary keeps old versions for scans on standbys.
    pub hot_standby_feedback: bool,
    /// How long it keeps them for such scans.
    pub max_standby_streaming_delay_ms: u64,
    /// How long the outcome of a commit can be looked up by its request id.
    pub request_id_retention_ms: u64,
    /// A [`RepositoryUrl`]; empty if WAL is not archived there.
    pub archive_url: String,
    /// A shell command; empty if WAL is not archived by a command.
    pub archive_command: String,
    pub archive_mode: ArchiveMode,
    /// Whether the repository of `archive_url` is encrypted. The key is a setting of each server.
    pub archive_encryption: bool,
    /// The primary completes a segment in which something was written after this time.
    pub archive_timeout_ms: u64,
    /// A cron expression in UTC; empty if the cluster makes no base backups by itself.
    pub backup_schedule: String,
    /// The number of backups that remain after a scheduled one; zero for all.
    pub backup_keep: u64,
    /// How much each check of the repository reads.
    pub backup_check_size_bytes: u64,
    /// How often the primary compares the data of the members; zero for never.
    pub verify_interval_ms: u64,
    /// How long the token of a login is valid.
    pub token_lifetime_ms: u64,
    /// See [`etcd::version`].
    pub etcd_version: String,
    /// Whether each use of a token on an etcd port extends it there.
    pub etcd_extend_tokens: bool,
    /// See [`etcd::alarms`].
    pub etcd_alarms: String,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            synchronous_standby_names: "ANY 1 (*)".to_owned(),
            sync_mode: SyncMode::Preferred,
            default_durability: DurabilityLevel::On,
            commit_deadline_ms: 30_000,
            forward_to_primary: false,
            primary_timeout_ms: 1_000,
            adaptive_timeout: false,
            slow_disk_failover: true,
            automatic_failover: true,
            linearizable_reads: LinearizableReads::Quorum,
            primary_lease_ms: 1_000,
            lease_drift_margin_percent: 10,
            max_lag_on_failover_bytes: 1 << 20,
            max_async_lag: String::new(),
            wal_sender_timeout_ms: 5_000,
            wal_receiver_timeout_ms: 10_000,
            wal_receiver_status_interval_ms: 1_000,
            max_wal_senders: 10,
            wal_keep_size_bytes: 256 << 20,
            max_slot_wal_keep_size_bytes: 1 << 30,
            max_replication_slots: 32,
            idle_replication_slot_timeout_ms: 0,
            max_wal_size_bytes: 1 << 30,
            checkpoint_timeout_ms: 300_000,
            history_retention_ms: 300_000,
            hot_standby_feedback: true,
            max_standby_streaming_delay_ms: 86_400_000,
            request_id_retention_ms: 3_600_000,
            archive_url: String::new(),
            archive_command: String::new(),
            archive_mode: ArchiveMode::On,
            archive_encryption: false,
            archive_timeout_ms: 60_000,
            backup_schedule: String::new(),
            backup_keep: 7,
            backup_check_size_bytes: 1 << 30,
            verify_interval_ms: 0,
            token_lifetime_ms: 3_600_000,
            etcd_version: String::new(),
            etcd_extend_tokens: false,
            etcd_alarms: String::new(),
        }
    }
}

/// Which nodes archive WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ArchiveMode {
    /// The cluster has one archive. The primary fills it, and other nodes add what the primary lacks.
    On,
    /// Every node archives all WAL to a place of its own.
    Always,
}

impl ArchiveMode {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::On => "on",
            Self::Always => "always",
        }
    }
}

/// How the primary ensures that a linearizable read is current.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LinearizableReads {
    /// It asks a majority of voters after the read has arrived. This depends on no clock.
    Quorum,
    /// It uses leases of a majority. The rates of the nodes' clocks must not differ by more than the margin. See
    /// [`crate::reads::read_lease`].
    Lease,
}

impl LinearizableReads {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Quorum => "quorum",
            Self::Lease => "lease",
        }
    }
}

/// Twice as long as clients send a commit again.
const REQUEST_ID_RETENTION_MIN_MS: u64 = 10 * 60 * 1_000;

impl Settings {
    /// The defaults that operators see. [`Settings::default`] keeps the behavior of a cluster that is older than a setting.
    pub fn of_new_cluster() -> Self {
        Self {
            forward_to_primary: true,
            adaptive_timeout: true,
            verify_interval_ms: 86_400_000,
            etcd_extend_tokens: true,
            ..Self::default()
        }
    }

    /// Whether a failover may lose commits that are acknowledged at the default level.
    pub fn may_lose_commits(&self) -> bool {
        self.sync_mode == SyncMode::Async
            || matches!(self.default_durability, DurabilityLevel::Off | DurabilityLevel::Local)
    }

    /// How long nodes keep request ids, in milliseconds. This is longer than `request_id_retention` if clients need it. A
    /// higher minimum of the setting would not do: nodes apply old Raft commands again, and must accept what they accepted
    /// before.
    pub fn request_ids_kept_ms(&self) -> u64 {
        self.request_id_retention_ms.max(REQUEST_ID_RETENTION_MIN_MS)
    }

    /// Whether WAL is archived.
    pub fn is_archiving(&self) -> bool {
        !self.archive_url.is_empty() || !self.archive_command.is_empty()
    }

    /// The length of the leases that voters grant, in milliseconds; zero if leases are disabled.
    pub fn wanted_lease_ms(&self) -> u64 {
        match self.linearizable_reads {
            LinearizableReads::Quorum => 0,
            LinearizableReads::Lease => self.primary_lease_ms,
        }
    }
}

/// Whether the cluster or server setting `name` is a shell command. Such a value may contain a password.
pub fn is_shell_command(name: &str) -> bool {
    let commands = ["archive_command", "archive_cleanup_command", "restore_command", "on_role_change"];
    commands.iter().any(|command| spells(name, command))
}

/// The value of the setting `name` as a log may show it.
pub fn for_log<'a>(name: &str, value: &'a str) -> &'a str {
    if is_shell_command(name) && !value.is_empty() { "(hidden)" } else { value }
}

/// Applies all `changes` to a copy of the settings, or returns all errors up to a limit.
pub fn apply_changes(settings: &Settings, changes: &BTreeMap<String, String>) -> Result<Settings, Vec<SettingError>> {
    let mut next = settings.clone();
    let mut errors = Vec::new();
    for (name, text) in changes {
        if let Err(error) = Setting::find(name).and_then(|setting| setting.set(&mut next, text)) {
            errors.push(error);
        }
        if errors.len() >= ERRORS_MAX {
            return Err(errors);
        }
    }
    if errors.is_empty() {
        errors = check(&next);
    }
    if errors.is_empty() { Ok(next) } else { Err(errors) }
}

/// The `changes` that have led to `next`, with names and values as they are printed. Every released version reads this
/// spelling. A node that rejected a change which the others apply would have another cluster state from then on.
pub fn canonical_changes(next: &Settings, changes: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let changed = changes.keys().filter_map(|name| Setting::find(name).ok());
    changed.map(|setting| (setting.name.to_owned(), setting.get(next))).collect()
}

/// The maximum number of errors that are reported.
const ERRORS_MAX: usize = 32;

/// Finds all errors in `settings`: invalid values and conflicts between settings.
pub fn check(settings: &Settings) -> Vec<SettingError> {
    let itself = |setting: &Setting| setting.set(&mut settings.clone(), &setting.get(settings)).err();
    let mut errors: Vec<SettingError> = SETTINGS.iter().filter_map(itself).collect();
    let mut ordered = |first: (&str, u64), second: (&str, u64), rule: &str| {
        if first.1 > second.1 {
            errors.push(SettingError::Conflict {
                first: first.0.to_owned(),
                first_value: format_ms(first.1),
                second: second.0.to_owned(),
                second_value: format_ms(second.1),
                rule: rule.to_owned(),
            });
        }
    };
    ordered(
        ("commit_deadline", settings.commit_deadline_ms),
        ("request_id_retention", settings.request_id_retention_ms),
        "a request id must be kept until the commit has ended, so that its outcome can be looked up",
    );
    // If leases are disabled, their length does not matter.
    ordered(
        ("primary_lease", settings.wanted_lease_ms()),
        ("primary_timeout", settings.primary_timeout_ms),
        "with linearizable_reads = lease, a failover waits until leases have expired, and this must not take longer \
         than the detection of a failed primary",
    );
    if !settings.archive_url.is_empty() && !settings.archive_command.is_empty() {
        let (first, second) = ("archive_url".to_owned(), "archive_command".to_owned());
        errors.push(SettingError::Exclusive { first, second });
    }
    errors
}

#[cfg(test)]
mod tests;
