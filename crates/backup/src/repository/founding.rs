//! Finds the clusters in a repository that empty nodes may have belonged to.
//!
//! Empty disks look the same at an installation and after the loss of all data. Only the repository tells the two apart: after a
//! loss, it has backups that nodes with the same names have made. Clusters with other node names may share the repository.

use std::collections::BTreeSet;

use understudy_types::{NodeName, SystemId};

use super::lifecycle::{EndReason, Outcome};
use super::{Listing, Repository, RepositoryError};

impl Repository {
    /// When the newest backup of this cluster began, as Unix time in microseconds. `None` if none of its backups comes from one of
    /// `nodes`, or if the cluster has ended.
    pub async fn backup_to_restore(&self, nodes: &BTreeSet<NodeName>) -> Result<Option<i64>, RepositoryError> {
        let Listing { readable, mut unreadable } = self.manifests().await?;
        let is_of_nodes = readable.iter().any(|backup| nodes.contains(&backup.node));
        let is_unknown = readable.is_empty() && !unreadable.is_empty();
        if !(is_of_nodes || is_unknown) || self.is_demoted().await? || self.has_replacement_with_backup().await? {
            return Ok(None);
        }

        match readable.last() {
            Some(newest) => Ok(Some(newest.started_us)),
            None => Err(unreadable.swap_remove(0)),
        }
    }

    /// Whether the last demotion is complete, and the cluster has not gone on after it.
    pub async fn is_demoted(&self) -> Result<bool, RepositoryError> {
        let notes = self.lifecycle().await?;
        let completed = notes.demotion.filter(|number| notes.ended.contains(&EndReason::Demotion(*number)));
        let Some(number) = completed else { return Ok(false) };
        Ok(match self.outcome_of(number).await? {
            None => true,
            Some(Outcome::Promoted(winner)) => !notes.successors.is_dismissed(winner),
            Some(Outcome::Cancelled { .. }) => false,
        })
    }

    /// A claim alone does not end a cluster: until a replacement has a backup, a restore needs those of the old cluster.
    async fn has_replacement_with_backup(&self) -> Result<bool, RepositoryError> {
        let mut visited = BTreeSet::from([self.system_id]);
        let mut replaced: Vec<SystemId> = vec![self.system_id];
        while let Some(cluster) = replaced.pop() {
            let successors = self.of_other(cluster).lifecycle().await?.successors;
            for successor in successors.all() {
                if !successor.successor_kind.fences() || !visited.insert(successor.system_id) {
                    continue;
                }
                if !self.of_other(successor.system_id).manifest_names().await?.is_empty() {
                    return Ok(true);
                }
                replaced.push(successor.system_id);
            }
        }
        Ok(false)
    }
}
