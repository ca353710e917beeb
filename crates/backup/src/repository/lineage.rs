//! Which cluster descends from which.
//!
//! A new cluster continues the timeline history of the one that its data comes from.

use std::collections::BTreeMap;
use std::fmt;

use chrono::{DateTime, SecondsFormat, Utc};
use understudy_rules::state::HistoryEntry;
use understudy_rules::state::rewind::{Cause, Rewind};
use understudy_types::{NodeId, Position, SystemId};

use super::{Encryption, Repository, RepositoryError};

/// The repository and the cluster that the directory of `node` followed until its promotion; `None` if it never was such a
/// standby. `timelines` has the primary and the rewind of each timeline that has one, oldest first.
pub fn followed_by(node: NodeId, timelines: &[(NodeId, Rewind)]) -> Option<(&str, SystemId)> {
    let (founder, _) = timelines.iter().rfind(|(_, rewind)| rewind.parent.is_some())?;
    // A later `recover` keeps the directory, and with it the command of the server.
    let (_, last) = timelines.iter().rfind(|(_, rewind)| matches!(rewind.cause, Cause::Restore | Cause::Promotion))?;
    (*founder == node && last.cause == Cause::Promotion).then_some((&last.source, last.parent?))
}

/// The cluster that the data of another one comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parent {
    pub system_id: SystemId,
    /// The two clusters have the same commits up to here.
    pub at: Position,
}

impl Parent {
    pub fn of(history: &[HistoryEntry]) -> Option<Self> {
        history.iter().rev().find_map(|entry| {
            let system_id = entry.parent_cluster()?;
            Some(Self { system_id, at: Position::new(entry.switch.parent, entry.switch.switch_lsn) })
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

    /// All clusters in the repository, the newest first, if each has replaced the next. `None` if they are no such line.
    pub async fn line_of_replacements(&self) -> Result<Option<Vec<SystemId>>, RepositoryError> {
        let clusters = Self::clusters(self.url()).await?;
        let mut replaced_by = BTreeMap::new();
        for &cluster in &clusters {
            let successors = self.of_other(cluster).lifecycle().await?.successors;
            let fencing = successors.all().filter(|it| it.successor_kind.fences()).map(|it| it.system_id);
            replaced_by.insert(cluster, Vec::from_iter(fencing.filter(|it| clusters.contains(it))));
        }

        // Each step takes away the only cluster that none of the remaining ones has replaced.
        let mut line: Vec<SystemId> = Vec::new();
        while !replaced_by.is_empty() {
            let newest = replaced_by.iter().filter(|(_, by)| by.iter().all(|it| line.contains(it)));
            let [(&newest, by)] = Vec::from_iter(newest)[..] else { return Ok(None) };
            if line.last().is_some_and(|last| !by.contains(last)) {
                return Ok(None);
            }
            line.push(newest);
            replaced_by.remove(&newest);
        }
        Ok(Some(line))
    }

    /// Like [`Repository::of_cluster`] without a system id, for a caller that neither fences nor deletes. Of a line of replacements,
    /// it takes the newest cluster that has a backup and `fits`, and returns a text that says so.
    pub async fn newest_of_line(
        url: &str,
        encryption: Encryption,
        fits: impl AsyncFn(SystemId) -> bool,
    ) -> Result<(Self, Option<String>), RepositoryError> {
        let several = match Self::of_cluster(url, None, encryption.clone()).await {
            Err(several @ RepositoryError::SeveralClusters { .. }) => several,
            only => return Ok((only?, None)),
        };
        let any = Self::open(url, SystemId::default(), encryption)?;
        let Some(line) = any.line_of_replacements().await? else { return Err(several) };

        let mut chosen = None;
        for (index, &cluster) in line.iter().enumerate() {
            if any.of_other(cluster).newest_backup(DateTime::<Utc>::MAX_UTC).await?.is_none() {
                continue;
            }
            if fits(cluster).await {
                chosen = Some(index);
                break;
            }
            chosen = chosen.or(Some(index));
        }

        let index = chosen.unwrap_or_default();
        let cluster = line[index];
        let which = match line[..index].last() {
            None => "the newest in a line of replacements".to_owned(),
            Some(next) => {
                format!("although cluster {next} has replaced it, because no later one has a backup that fits")
            }
        };
        let text = format!(
            "{} has several clusters; this is cluster {cluster}, {which}; --system-id chooses another",
            any.url()
        );
        Ok((any.of_other(cluster), Some(text)))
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
            rewind: None,
        };
        let history: Vec<_> = (0..).zip(reasons).map(entry).collect();
        Parent::of(&history).map(|parent| (parent.system_id.get(), parent.at.timeline.get()))
    }

    #[test]
    fn the_last_restore_or_recovery_names_the_parent() {
        // Repositories contain these texts.
        let restored = "restored from file:///a, cluster b, cluster 0000000000000007, up to 0/00000100 (a time)";
        let recovered = "recovered from b after the loss of a majority of cluster 0000000000000008";
        assert_eq!(parent(&["new cluster", "a switchover"]), None);
        assert_eq!(parent(&["new cluster", restored, "a switchover"]), Some((7, 1)));
        assert_eq!(parent(&["new cluster", restored, recovered]), Some((8, 2)));
    }

    #[test]
    fn only_the_directory_of_a_promoted_standby_has_followed_a_cluster() {
        let [me, other] = [1, 2].map(NodeId::new);
        let has_followed = |timelines: &[(NodeId, Cause)]| {
            let rewind = |cause| Rewind { cause, parent: Some(SystemId::new(7)), ..Rewind::default() };
            followed_by(me, &Vec::from_iter(timelines.iter().map(|&(node, cause)| (node, rewind(cause))))).is_some()
        };

        assert!(has_followed(&[(me, Cause::Promotion)]));
        assert!(has_followed(&[(other, Cause::Promotion), (me, Cause::Recovery)]));
        assert!(!has_followed(&[]));
        assert!(!has_followed(&[(me, Cause::Recovery)]));
        assert!(!has_followed(&[(other, Cause::Promotion)]), "it has joined later");
        assert!(!has_followed(&[(other, Cause::Promotion), (me, Cause::Restore)]));
    }
}
