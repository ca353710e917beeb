//! Which cluster descends from which.
//!
//! A new cluster continues the timeline history of the one that its data comes from. The only stored trace of that cluster
//! is the reason of the first own timeline, so the texts of these reasons are a stored format.

use std::fmt;

use chrono::{DateTime, SecondsFormat, Utc};
use understudy_rules::state::{HistoryEntry, RECOVERED_FROM, RESTORED_FROM};
use understudy_types::{NodeId, NodeName, Position, SystemId};

use super::{Repository, RepositoryError};

const RESTORED: [&str; 2] = [RESTORED_FROM, ", cluster "];
const RECOVERED: [&str; 2] = [RECOVERED_FROM, " after the loss of a majority of cluster "];
/// Tells a restore from the promotion of a standby. Earlier versions do not add it.
pub(crate) const BY_RESTORE: &str = ", with understudy restore";

pub(crate) fn restored_reason(url: &str, parent: SystemId, end: impl fmt::Display) -> String {
    format!("{}{url}{}{parent}, up to {end}", RESTORED[0], RESTORED[1])
}

pub fn recovered_reason(survivor: &NodeName, parent: SystemId) -> String {
    format!("{}{survivor}{}{parent}", RECOVERED[0], RECOVERED[1])
}

/// The URL or the survivor that `reason` names, and the cluster.
fn parse<'a>(reason: &'a str, [begin, before_id]: [&str; 2]) -> Option<(&'a str, SystemId)> {
    let (source, rest) = reason.strip_prefix(begin)?.rsplit_once(before_id)?;
    Some((source, rest.split([',', ';', ' ']).next()?.parse().ok()?))
}

/// The cluster that the data comes from, if a timeline with this reason is the first one of a new cluster.
pub fn parent_in(reason: &str) -> Option<SystemId> {
    parse(reason, RESTORED).or_else(|| parse(reason, RECOVERED)).map(|(_, parent)| parent)
}

/// The repository and the cluster that the directory of `node` followed until its promotion; `None` if it never was such a
/// standby. `timelines` has the primary and the reason of each timeline, oldest first.
pub fn followed_by<'a>(node: NodeId, timelines: &[(NodeId, &'a str)]) -> Option<(&'a str, SystemId)> {
    let (founder, _) = timelines.iter().rfind(|(_, reason)| parent_in(reason).is_some())?;
    // A later `recover` keeps the directory, and with it the command of the server.
    let &(_, reason) = timelines.iter().rfind(|(_, reason)| parse(reason, RESTORED).is_some())?;
    parse(reason, RESTORED).filter(|_| *founder == node && !reason.contains(BY_RESTORE))
}

/// The cluster that the data of another one comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    pub system_id: SystemId,
    /// The two clusters have the same commits up to here.
    pub at: Position,
}

impl Parent {
    fn of(history: &[HistoryEntry]) -> Option<Self> {
        history.iter().rev().find_map(|HistoryEntry { reason, switch, .. }| {
            let system_id = parent_in(reason)?;
            Some(Self { system_id, at: Position::new(switch.parent, switch.switch_lsn) })
        })
    }
}

/// What tells the clusters in a repository apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterSummary {
    pub system_id: SystemId,
    /// When the newest backup began.
    pub newest_backup: Option<DateTime<Utc>>,
    /// `None` if the cluster began without data, or if its history cannot be read.
    pub parent: Option<Parent>,
}

impl fmt::Display for ClusterSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let backup = |time: DateTime<Utc>| format!("newest backup {}", time.to_rfc3339_opts(SecondsFormat::Secs, true));
        write!(f, "{} ({})", self.system_id, self.newest_backup.map_or_else(|| "no backup".to_owned(), backup))?;
        self.parent.map_or(Ok(()), |Parent { system_id, at }| write!(f, " which descends from {system_id} at {at}"))
    }
}

impl Repository {
    /// From the archive, or else from the newest backup. Empty after an error, because whatever is wrong with one cluster must
    /// not hide the others.
    pub(super) async fn any_history(&self) -> Vec<HistoryEntry> {
        match self.history(None).await {
            Ok(history) => history,
            Err(_) => {
                let newest = self.backups().await.ok().and_then(|mut backups| backups.readable.pop());
                newest.map(|backup| backup.history).unwrap_or_default()
            }
        }
    }

    /// All clusters in the repository.
    pub async fn summaries(&self) -> Result<Vec<ClusterSummary>, RepositoryError> {
        let mut summaries = Vec::new();
        for system_id in Self::clusters(self.url()).await? {
            let repository = self.of_other(system_id);
            let history = repository.any_history().await;
            let newest_backup = repository.newest_backup(DateTime::<Utc>::MAX_UTC).await.unwrap_or_default();
            summaries.push(ClusterSummary { system_id, newest_backup, parent: Parent::of(&history) });
        }
        Ok(summaries)
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::{Incarnation, Lsn, TimelineId, TimelineSwitch};

    use super::*;

    fn parent(reasons: &[&str]) -> Option<(u64, u32)> {
        let entry = |(number, reason): (u32, &&str)| HistoryEntry {
            switch: TimelineSwitch {
                timeline: TimelineId::new(number + 1),
                parent: TimelineId::new(number),
                switch_lsn: Lsn::new(256),
            },
            safe_lsn: Lsn::new(256),
            node: NodeId::new(1),
            incarnation: Incarnation::new(1),
            reason: (*reason).to_owned(),
            time_ms: 0,
        };
        let history: Vec<_> = (0..).zip(reasons).map(entry).collect();
        Parent::of(&history).map(|parent| (parent.system_id.get(), parent.at.timeline.get()))
    }

    #[test]
    fn the_last_restore_or_recovery_names_the_parent() {
        // Repositories contain these texts.
        let restored = "restored from file:///a, cluster b, cluster 0000000000000007, up to 0/00000100 (a time)";
        let recovered = "recovered from b after the loss of a majority of cluster 0000000000000008";
        assert_eq!(restored_reason("file:///a, cluster b", SystemId::new(7), "0/00000100 (a time)"), restored);
        assert_eq!(recovered_reason(&"b".parse().expect("a name"), SystemId::new(8)), recovered);
        assert_eq!(parent(&["new cluster", "a switchover"]), None);
        assert_eq!(parent(&["new cluster", restored, "a switchover"]), Some((7, 1)));
        assert_eq!(parent(&["new cluster", restored, recovered]), Some((8, 2)));
    }

    #[test]
    fn only_the_directory_of_a_promoted_standby_has_followed_a_cluster() {
        let [me, other] = [1, 2].map(NodeId::new);
        let promoted = restored_reason("file:///a", SystemId::new(7), "0/100");
        let restored = promoted.clone() + BY_RESTORE;
        let recovered = recovered_reason(&"b".parse().expect("a name"), SystemId::new(8));
        let followed = Some(("file:///a", SystemId::new(7)));

        assert_eq!(followed_by(me, &[(other, "new cluster"), (me, &promoted), (other, "a switchover")]), followed);
        assert_eq!(followed_by(me, &[(other, &promoted), (me, &recovered)]), followed);
        assert_eq!(followed_by(me, &[(me, "new cluster")]), None);
        assert_eq!(followed_by(me, &[(me, &recovered)]), None);
        assert_eq!(followed_by(me, &[(other, &promoted), (me, "a switchover")]), None, "it has joined later");
        assert_eq!(followed_by(me, &[(other, &promoted), (me, &restored)]), None);
        assert_eq!(parent_in(&restored), Some(SystemId::new(7)));
    }
}
