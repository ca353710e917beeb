//! The position of a linearizable read on any node, whatever `forward_to_primary` is.

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_types::{Position, WatchExt};

use super::{Consistency, Reads};

impl Reads {
    /// The position is visible on this node.
    pub(crate) async fn latest_on_any_node(&self, operation: &str, deadline: Instant) -> Result<Position, RpcError> {
        let latest = Consistency::Linearizable { token: None };
        if self.parts.view.with(|view| view.primary_of.is_some() || !view.can_forward()) {
            return Ok(self.linearizable(operation, &latest, deadline).await?.1);
        }
        self.engine(operation)?;
        Ok(self.linearizable_on_standby(operation, &latest, deadline).await?.1)
    }
}
