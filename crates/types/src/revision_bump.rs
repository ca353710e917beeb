//! How far the revisions of etcd's API jump in a new cluster, if an operator chooses that instead of the clock.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Follows the reason of a timeline. This text is a stored format.
const IN_REASON: &str = "; revisions bumped by ";
/// Leaves room for several bumps below 2^53.
const MAX: u64 = 1_000_000_000_000_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u64")]
pub struct RevisionBump(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the bump of the revisions must be a number from 1 to 10^15, for example 1000000000000")]
pub struct RevisionBumpError;

impl RevisionBump {
    pub fn get(self) -> u64 {
        self.0
    }

    /// Records the bump in the reason of a new cluster's first timeline, in place of an earlier one.
    pub fn record_in(self, reason: &mut String) {
        let plain = split(reason).map_or(reason.as_str(), |(plain, _)| plain);
        *reason = format!("{plain}{IN_REASON}{self}");
    }

    pub fn recorded_in(reason: &str) -> Option<Self> {
        split(reason).map(|(_, bump)| bump)
    }
}

fn split(reason: &str) -> Option<(&str, RevisionBump)> {
    let (plain, number) = reason.rsplit_once(IN_REASON)?;
    Some((plain, number.parse().ok()?))
}

impl TryFrom<u64> for RevisionBump {
    type Error = RevisionBumpError;

    fn try_from(number: u64) -> Result<Self, RevisionBumpError> {
        if (1..=MAX).contains(&number) { Ok(Self(number)) } else { Err(RevisionBumpError) }
    }
}

impl FromStr for RevisionBump {
    type Err = RevisionBumpError;

    fn from_str(text: &str) -> Result<Self, RevisionBumpError> {
        text.parse::<u64>().map_err(|_| RevisionBumpError)?.try_into()
    }
}

impl fmt::Display for RevisionBump {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_has_the_last_bump_at_its_end() {
        let mut reason = "restored from x".to_owned();
        RevisionBump(5).record_in(&mut reason);
        RevisionBump(70).record_in(&mut reason);
        assert_eq!(reason, "restored from x; revisions bumped by 70");
        assert_eq!(RevisionBump::recorded_in(&reason), Some(RevisionBump(70)));
        assert_eq!(RevisionBump::recorded_in(&format!("{reason}, cluster 7")), None);
        assert_eq!("0".parse::<RevisionBump>(), Err(RevisionBumpError));
    }
}
