//! The settings of the cluster. Validation, `config show` and docs/reference/configuration.md are all based on one table.
//!
//! Raft stores [`Settings`]. Operators change them as texts, `name=value`, through
//! [`crate::state::command::Command::Configure`]. One entry in `table.rs` declares a setting: its names, type, defaults,
//! bounds, documentation, and when a change takes effect. [`apply_changes`] runs before a command is proposed, and again
//! on every node when the command is applied. Older versions know fewer spellings, so a command contains only
//! [`canonical_changes`].
//!
//! A value of `synchronous_standby_names` that matches no member is accepted, because the member may join later.
//! [`crate::sync::unsatisfiable_standby_names`] describes the consequences.

mod declaration;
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

pub use self::error::SettingError;
pub use self::foreign::{counterpart, counterparts, instead_of};
pub use self::nearest::nearest;
pub use self::setting::{Kind, Number, Setting, TakesEffect};
pub use self::table::{SETTINGS, Settings};
pub use self::units::{format_bytes, format_ms, parse_bytes, parse_ms};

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
