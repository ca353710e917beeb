//! Stores what the files of `understudy apply` have set. It is in Raft, so it can change while the cluster accepts no writes.

use std::collections::BTreeMap;

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_rules::state::command::Command;
use understudy_types::WatchExt;
use understudy_types::limits::ACCESS_BYTES_MAX;

use super::{CHANGE, SET_TIMEOUT};
use crate::Admin;
use crate::members::propose;
use crate::permit::Permit;
use crate::switchover::require_majority;

/// What an entry costs besides its texts.
const ENTRY_BYTES: usize = 64;

impl Admin {
    pub(super) async fn set_managed(
        &self,
        permit: &Permit,
        request: v1::SetSettingsRequest,
    ) -> Result<v1::SetSettingsResponse, RpcError> {
        if !request.settings.is_empty() || !request.reset.is_empty() {
            return Err(RpcError::invalid_argument("the request has both managed and settings; send two requests"));
        }
        let entries = BTreeMap::from_iter(request.managed);
        require_majority(self.node.view.subscribe(), CHANGE).await?;

        let deadline = Instant::now() + SET_TIMEOUT;
        loop {
            let applied = self.node.control.state().get();
            let state = &applied.state;
            permit.check(state)?;
            check_record_size(&state.managed, &entries)?;

            let command = Command::SetManaged { generation: state.generation, entries: entries.clone() };
            if let Some(generation) = propose(&self.node, CHANGE, command, deadline).await? {
                self.wait_until_used(generation, deadline).await;
                return Ok(v1::SetSettingsResponse { generation: generation.get(), ..Default::default() });
            }
        }
    }
}

/// Nearly all of the record is a copy of roles and grants, so it has their limit.
pub fn check_record_size(
    stored: &BTreeMap<String, String>,
    entries: &BTreeMap<String, String>,
) -> Result<(), RpcError> {
    let kept = stored.iter().filter(|(key, _)| !entries.contains_key(*key));
    let bytes: usize = kept.chain(entries).map(|(key, text)| ENTRY_BYTES + key.len() + text.len()).sum();
    if bytes > ACCESS_BYTES_MAX {
        return Err(RpcError::limit_exceeded("the record of what files have set", bytes, ACCESS_BYTES_MAX, "bytes"));
    }
    Ok(())
}
