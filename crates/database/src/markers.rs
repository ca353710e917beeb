//! Restore points, and the early end of a WAL segment.

use tokio::time::Instant;
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{CommitError, RestorePoint};
use understudy_rules::access::{Caller, Need};
use understudy_types::{Position, RestorePointName};

use crate::Database;
use crate::access::RequestTarget;

impl Database {
    /// Writes a restore point, and returns when no failover can take it back.
    pub async fn restore_point(
        &self,
        caller: &Caller,
        name: RestorePointName,
        deadline: Instant,
    ) -> Result<RestorePoint, RpcError> {
        const OPERATION: &str = "a restore point";
        self.guard.authorize(caller, OPERATION, Need::Admin, RequestTarget::Primary)?;
        let (engine, _) = self.reads.primary(OPERATION)?;
        self.view().check_not_cut_off(OPERATION)?;
        engine.restore_point(name, deadline).await.map_err(|error| self.marker_error(OPERATION, error))
    }

    /// Ends the current WAL segment and returns the start of the next one. Afterwards, the WAL has a record with the present
    /// time, so that every earlier moment can be restored. `None` if the segment is empty and there is no archive.
    pub async fn switch_segment(&self, caller: &Caller, deadline: Instant) -> Result<Option<Position>, RpcError> {
        const OPERATION: &str = "the switch to a new WAL segment";
        self.guard.authorize(caller, OPERATION, Need::Admin, RequestTarget::Primary)?;
        let (engine, _) = self.reads.primary(OPERATION)?;
        self.view().check_not_cut_off(OPERATION)?;
        let switching = async {
            if let Some(next) = engine.switch_segment(deadline).await? {
                return Ok(Some(next));
            }
            // `wal receive` copies this record at once, but an archive takes only whole segments.
            engine.mark_time(deadline).await?;
            let view = self.view();
            let settings = &view.cluster.settings;
            let has_archive = !settings.archive_url.is_empty() || !settings.archive_command.is_empty();
            if has_archive { engine.switch_segment(deadline).await } else { Ok(None) }
        };
        switching.await.map_err(|error| self.marker_error(OPERATION, error))
    }

    fn marker_error(&self, operation: &str, error: CommitError) -> RpcError {
        if error == CommitError::NotPrimary {
            return self.reads.refuse(operation);
        }
        if let CommitError::Unknown { why, .. } = &error {
            let message = format!("{operation} is unconfirmed: {why}; try again, which does no harm");
            return RpcError::new(Reason::Internal, message);
        }
        self.commit_error(error)
    }
}
