//! Accompanies a write while it waits for its turn before the WAL.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use understudy_api::error::RpcError;
use understudy_engine::QueueHandle;
use understudy_rules::access::Caller;
use understudy_rules::writes::Flow;

use super::AdmittedWrite;
use super::repeat::ends_in_time;
use crate::Database;
use crate::activity::{Stage, stage};

/// How often the rights of a queued write are checked again (INV-RIGHTS).
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a batch looks at a full queue.
const FULL_INTERVAL: Duration = Duration::from_millis(20);

impl Database {
    /// Returns only after it has withdrawn the write because the caller's rights have changed: with the refusal, or with `Ok` if
    /// the write must be submitted again.
    pub(super) async fn watch_rights(
        &self,
        caller: &Caller,
        admitted: &AdmittedWrite,
        queue_handle: Option<QueueHandle>,
    ) -> Result<(), RpcError> {
        let write = &admitted.write;
        let mut queued = None;
        let mut checked = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(queue_handle) = queue_handle.as_ref().filter(|queue_handle| queue_handle.is_queued()) else {
                break;
            };
            queued.get_or_insert_with(|| stage(Stage::Queue));

            let view = self.view();
            if checked.replace(view.access().revision) == Some(view.access().revision) {
                continue;
            }
            let rights = self.guard.authorize_write(&view, caller, &write.action);
            // The author decides nothing about the writes of a batch.
            let may_stay = rights.as_ref().is_ok_and(|(author, _)| write.is_ordered || *author == write.author);
            if !may_stay && queue_handle.withdraw() {
                return rights.map(drop);
            }
        }
        drop(queued);
        std::future::pending().await
    }

    /// A queued commit needs much more memory than its front has counted for it in a batch.
    pub(super) async fn wait_for_room(&self, flow: Flow, deadline: Instant) -> Result<(), RpcError> {
        let _stage = stage(Stage::Queue);
        while let Some(Err(full)) = self.view().engine.as_ref().map(|engine| engine.check_room(flow)) {
            if !ends_in_time(sleep(FULL_INTERVAL), deadline).await {
                return Err(self.commit_error(full));
            }
        }
        Ok(())
    }
}
