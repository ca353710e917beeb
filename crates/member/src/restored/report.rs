//! What a promotion tells its caller. The server starts again after it, so the file `promoted` keeps this for a repeated call.

use std::path::Path;

use serde::{Deserialize, Serialize};
use understudy_backup::replacement::Promoted;
use understudy_rules::replacement::Kind;
use understudy_types::data_dir::PROMOTED;
use understudy_types::text::without_credentials;
use understudy_types::{Position, RevisionBump, SystemId, run_blocking};
use understudy_wal::{RealFiles, small_file};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionReport {
    pub system_id: SystemId,
    pub old_system_id: SystemId,
    pub end: Position,
    /// Of the last commit, as Unix time.
    pub last_time_us: i64,
    /// Without credentials.
    pub old_archive_command: String,
    pub bump: Option<RevisionBump>,
    /// The old cluster stays out, and the new one has all its commits.
    pub is_complete: bool,
    /// Why the repository may have later commits; empty if nothing suggests that.
    pub problem: String,
    pub warnings: Vec<String>,
}

impl PromotionReport {
    pub fn of(Promoted { cluster, is_complete, mut warnings }: Promoted) -> Self {
        let problems = warnings.extract_if(.., |(kind, _)| *kind == Kind::Unreplayed);
        let problem = Vec::from_iter(problems.map(|(_, text)| text)).join("; ");
        Self {
            system_id: cluster.system_id,
            old_system_id: cluster.old_system_id,
            end: cluster.end,
            last_time_us: cluster.last_time_us,
            old_archive_command: without_credentials(&cluster.old_archive_command),
            bump: cluster.bump(),
            is_complete,
            problem,
            warnings: warnings.into_iter().map(|(_, text)| text).collect(),
        }
    }

    /// Keeps the report of `promoted` for a repeated call.
    pub(crate) async fn keep(promoted: &Promoted, data_dir: &Path) {
        let report = Self::of(promoted.clone());
        let path = data_dir.join(PROMOTED);
        if let Err(error) = run_blocking(move || small_file::write(&RealFiles, &path, &report)).await {
            tracing::warn!(%error, "cannot keep the result of the promotion for a repeated call");
        }
    }

    /// `None` unless the file is whole, and tells of the promotion that has made `cluster`. Blocks on IO.
    pub fn find(data_dir: &Path, cluster: SystemId) -> Option<Self> {
        let found = small_file::read::<Self>(&RealFiles, &data_dir.join(PROMOTED)).ok()?;
        found.intact().filter(|report| report.system_id == cluster)
    }
}
