//! Durability levels and sync modes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::keyword::choose;

/// Determines when a commit is acknowledged (PostgreSQL's `synchronous_commit`).
///
/// | level | acknowledged when |
/// |---|---|
/// | `off` | the primary has appended it in memory |
/// | `local` | the primary has flushed it |
/// | `remote_write` | the primary has flushed it, and the sync standbys have written it |
/// | `on` | the primary and the sync standbys have flushed it |
/// | `remote_apply` | as `on`, and the sync standbys have applied it, so that reads there see it |
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DurabilityLevel {
    Off,
    Local,
    RemoteWrite,
    #[default]
    On,
    RemoteApply,
}

impl DurabilityLevel {
    /// In ascending order of durability.
    pub const ALL: [Self; 5] = [Self::Off, Self::Local, Self::RemoteWrite, Self::On, Self::RemoteApply];

    /// The name in settings.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Local => "local",
            Self::RemoteWrite => "remote_write",
            Self::On => "on",
            Self::RemoteApply => "remote_apply",
        }
    }
}

impl fmt::Display for DurabilityLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a durability level: expected off, local, remote_write, on or remote_apply")]
pub struct ParseLevelError {
    pub text: String,
}

impl FromStr for DurabilityLevel {
    type Err = ParseLevelError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        choose(text, &Self::ALL, Self::as_str).ok_or_else(|| ParseLevelError { text: text.to_owned() })
    }
}

/// Determines what the primary does when fewer sync standbys are connected than it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SyncMode {
    /// Commits do not wait for standbys; a failover may lose commits that no standby has received.
    Async,
    /// Commits continue without standbys as soon as Raft has recorded that only the primary is eligible.
    #[default]
    Preferred,
    /// Commits wait, and end as "unknown" at their deadline.
    Required,
}

impl SyncMode {
    /// The name in settings.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Async => "async",
            Self::Preferred => "preferred",
            Self::Required => "required",
        }
    }
}

impl fmt::Display for SyncMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not a sync mode: expected async, preferred or required")]
pub struct ParseModeError {
    pub text: String,
}

impl FromStr for SyncMode {
    type Err = ParseModeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        choose(text, &[Self::Async, Self::Preferred, Self::Required], Self::as_str)
            .ok_or_else(|| ParseModeError { text: text.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_modes_round_trip_through_text() {
        for level in DurabilityLevel::ALL {
            assert_eq!(level.to_string().parse(), Ok(level));
        }
        for mode in [SyncMode::Async, SyncMode::Preferred, SyncMode::Required] {
            assert_eq!(mode.to_string().parse(), Ok(mode));
        }
        assert_eq!("remote_apply".parse(), Ok(DurabilityLevel::RemoteApply));
        assert_eq!(("ON".parse(), "false".parse()), (Ok(DurabilityLevel::On), Ok(DurabilityLevel::Off)));
        assert!("".parse::<SyncMode>().is_err());
    }
}
