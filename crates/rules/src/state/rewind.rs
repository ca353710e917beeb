//! Timelines that begin before commits which clients may have seen, and use their LSNs again. A failover in mode `async` does not count.
//!
//! Releases before 0.4.0 store and read this only in the reason of the timeline, so the texts here are a stored format.

use std::fmt::Display;

use serde::{Deserialize, Serialize};
use understudy_types::{RevisionBump, SystemId};

const RESTORED: [&str; 2] = ["restored from ", ", cluster "];
const RECOVERED: [&str; 2] = ["recovered from ", " after the loss of a majority of cluster "];
const BY_RESTORE: &str = ", with understudy restore";
const BUMPED: &str = "; revisions bumped by ";
const LOSS_ACCEPTED: &str = "; an operator accepted the loss of commits after ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    #[default]
    AcceptedLoss,
    Restore,
    /// Of a standby of the archive.
    Promotion,
    Recovery,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Rewind {
    pub cause: Cause,
    /// The cluster that the data comes from, if the timeline is the first one of a new cluster.
    pub parent: Option<SystemId>,
    /// The URL of the repository that the operator has given, or the name of the survivor.
    pub source: String,
    /// `None` if the revisions of etcd's API come from the clock.
    pub bump: Option<RevisionBump>,
    /// The logical slots of `parent` go on in the new cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_slots: bool,
}

impl Rewind {
    /// The reason of a timeline that continues the data at `end`.
    pub fn reason(&self, end: impl Display) -> String {
        let source = &self.source;
        let parent = self.parent.unwrap_or_default();
        let from = |[begin, before_id]: [&str; 2]| format!("{begin}{source}{before_id}{parent}");
        let bump = self.bump.map_or_else(String::new, |bump| format!("{BUMPED}{bump}"));
        match self.cause {
            Cause::AcceptedLoss => format!("{LOSS_ACCEPTED}{end}"),
            Cause::Restore => format!("{}, up to {end}{BY_RESTORE}{bump}", from(RESTORED)),
            Cause::Promotion => format!("{}, up to {end}{bump}", from(RESTORED)),
            Cause::Recovery => from(RECOVERED) + &bump,
        }
    }

    /// `stored`, or else what an earlier release has put into `reason`.
    pub fn of(stored: Option<&Self>, reason: &str) -> Option<Self> {
        let parse = |[begin, before_id]: [&str; 2], cause| {
            let (source, rest) = reason.strip_prefix(begin)?.rsplit_once(before_id).unwrap_or_default();
            let parent = rest.split([',', ';', ' ']).next().and_then(|id| id.parse().ok());
            let bump = reason.rsplit_once(BUMPED).and_then(|(_, number)| number.parse().ok());
            Some(Self { cause, parent, source: source.to_owned(), bump, keeps_slots: false })
        };
        stored
            .cloned()
            .or_else(|| parse(RESTORED, if reason.contains(BY_RESTORE) { Cause::Restore } else { Cause::Promotion }))
            .or_else(|| parse(RECOVERED, Cause::Recovery))
            .or_else(|| reason.contains(LOSS_ACCEPTED).then(Self::default))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_texts_of_earlier_releases_are_read_and_written_and_a_field_outranks_them() {
        let restored = "restored from a, cluster b, cluster 0000000000000007, up to 0/100";
        let recovered = "recovered from a, cluster b after the loss of a majority of cluster 0000000000000007";
        for (cause, bump, text) in [
            (Cause::Promotion, "", restored.to_owned()),
            (Cause::Restore, "70", format!("{restored}, with understudy restore; revisions bumped by 70")),
            (Cause::Recovery, "", recovered.to_owned()),
            (Cause::Recovery, "5", format!("{recovered}; revisions bumped by 5")),
        ] {
            let source = "a, cluster b".to_owned();
            let rewind =
                Rewind { cause, parent: Some(SystemId::new(7)), source, bump: bump.parse().ok(), keeps_slots: false };
            assert_eq!(rewind.reason("0/100"), text);
            assert_eq!(Rewind::of(None, &text).as_ref(), Some(&rewind));
            assert_eq!(Rewind::of(Some(&rewind), "other words"), Some(rewind));
        }

        let lossy = "a is down; an operator accepted the loss of commits after 0/100";
        assert_eq!(Rewind::of(None, lossy), Some(Rewind::default()));
        assert_eq!(Rewind::of(None, "a switchover"), None);
    }
}
