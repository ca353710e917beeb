//! The values of the settings for the etcd port.

use std::collections::BTreeSet;

use super::Settings;

/// The newest release of etcd with which the differential tests have passed. kubeadm 1.34.3 needs at least 3.5.24.
const VERSION: &str = "3.5.30";
const ALARMS_MAX: usize = 64;

/// The release of etcd that the port claims to be.
pub fn version(settings: &Settings) -> &str {
    if settings.etcd_version.is_empty() { VERSION } else { &settings.etcd_version }
}

/// [`version`] with the patch level 0.
pub fn cluster_version(settings: &Settings) -> String {
    format!("{}0", version(settings).trim_end_matches(|digit: char| digit.is_ascii_digit()))
}

pub(super) fn is_version(text: &str) -> bool {
    let is_number = |part: &str| part.parse::<u16>().is_ok_and(|number| number.to_string() == part);
    text.split('.').count() == 3 && text.split('.').all(is_number)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AlarmKind {
    NoSpace,
    Corrupt,
}

impl AlarmKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoSpace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: AlarmKind,
    /// Any number, as in etcd. The alarm affects all members.
    pub member_id: u64,
}

/// The alarms that an operator has raised.
pub fn alarms(settings: &Settings) -> BTreeSet<Alarm> {
    parse_alarms(&settings.etcd_alarms).unwrap_or_default()
}

pub(super) fn parse_alarms(text: &str) -> Option<BTreeSet<Alarm>> {
    let parse = |entry: &str| {
        let (name, id) = entry.trim().split_once(':')?;
        let kind = [AlarmKind::NoSpace, AlarmKind::Corrupt].into_iter().find(|kind| kind.as_str() == name)?;
        Some(Alarm { kind, member_id: u64::from_str_radix(id, 16).ok()? })
    };
    let alarms: BTreeSet<Alarm> = text.split_terminator(',').map(parse).collect::<Option<_>>()?;
    (alarms.len() <= ALARMS_MAX).then_some(alarms)
}

pub fn format_alarms(alarms: &BTreeSet<Alarm>) -> String {
    let entries = alarms.iter().map(|alarm| format!("{}:{:x}", alarm.kind.as_str(), alarm.member_id));
    entries.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_three_plain_numbers() {
        assert!(is_version(VERSION));
        for text in ["3.5", "v3.5.1", "3.5.01", "3.5.+1", "3.5.1.2", "3..1"] {
            assert!(!is_version(text), "{text}");
        }
        assert_eq!(cluster_version(&Settings { etcd_version: "3.6.12".to_owned(), ..Settings::default() }), "3.6.0");
    }
}
