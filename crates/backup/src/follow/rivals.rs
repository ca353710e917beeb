//! A standby looks for the clusters that may take writes in place of the one that it follows (INV-IDENTITY).

use std::time::Duration;

use tokio::time::Instant;
use understudy_types::SystemId;

use crate::repository::line::describe_rival;
use crate::repository::{Repository, RepositoryError};

/// The longest pause between two searches, which read the history of every cluster in the repository.
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Remembers the last search. The default searches at once.
#[derive(Debug, Clone, Default)]
pub(super) struct RivalSearch {
    clusters: Vec<SystemId>,
    /// When `clusters` last changed.
    changed_at: Option<Instant>,
    due_at: Option<Instant>,
    /// Describes a rival that has a directory in the repository.
    pub found: Option<String>,
}

impl RivalSearch {
    pub async fn update(&mut self, followed: &Repository) -> Result<(), RepositoryError> {
        let clusters = Repository::clusters(followed.url()).await?;
        if clusters != self.clusters {
            *self = Self { clusters, changed_at: Some(Instant::now()), due_at: None, found: self.found.take() };
        }
        if self.clusters == [followed.system_id()] {
            self.found = None;
        } else if self.due_at.is_none_or(|at| Instant::now() >= at) {
            let line = followed.line(&followed.lifecycle().await?, &self.clusters).await?;
            let rival = line.rivals().into_iter().find(|rival| self.clusters.contains(rival));
            self.found = rival.map(|rival| describe_rival(&line, rival));
            // The pauses begin short, because the directory of a new cluster may appear before its history.
            self.due_at = self.changed_at.map(|at| Instant::now() + at.elapsed().min(SEARCH_INTERVAL_MAX));
        }
        Ok(())
    }
}
