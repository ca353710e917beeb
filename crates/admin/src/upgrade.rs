//! The end of an upgrade: when it is due, and an operator's order to finish it now.

use std::time::Duration;

use tokio::time::{Instant, timeout};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_member::node::NodeHandles;
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_rules::state::command::Command;
use understudy_rules::upgrade::{self, Upgrade};
use understudy_types::{ClusterVersion, WatchExt};

use crate::Admin;
use crate::members::{RETRY_TIMEOUT, propose};
use crate::permit::Permit;

const ASKED: &str = "the end of the upgrade";
/// The first report of a member that has just been restarted may still be on its way.
const REPORT_WAIT: Duration = Duration::from_secs(2);

impl Admin {
    pub async fn finish_upgrade(&self, caller: &Caller) -> Result<v1::FinishUpgradeResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, ASKED).await?;
        permit.audited("", finish(&self.node, &permit).await)
    }
}

/// Restored data that belongs to no cluster yet has no upgrade.
fn pending(view: &NodeView) -> Option<Upgrade> {
    upgrade::pending(&view.cluster, &view.health).filter(|_| view.recovery.is_none())
}

/// How long it takes until the version rises automatically; `None` unless every member runs the new binary.
pub(crate) fn trial_left_ms(view: &NodeView) -> Option<u64> {
    let Upgrade::OnTrial { left_ms, .. } = pending(view)? else { return None };
    Some(left_ms)
}

async fn finish(node: &NodeHandles, permit: &Permit) -> Result<v1::FinishUpgradeResponse, RpcError> {
    let mut views = node.view.subscribe();
    let is_ready = |view: &NodeView| view.cluster.version == ClusterVersion::NEWEST || trial_left_ms(view).is_some();
    drop(timeout(REPORT_WAIT, views.wait_for(|view| is_ready(view))).await);

    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        let view = node.view.get();
        let cluster = &view.cluster;
        permit.check(cluster)?;

        let version = match pending(&view) {
            Some(Upgrade::OnTrial { version, .. }) => version,
            Some(Upgrade::Incomplete { missing }) => {
                let names = cluster.names_of(&missing).join(", ");
                let why = format!("every member must run the new binary; first start it on {names}");
                return Err(RpcError::refused(ASKED, &why));
            }
            None if cluster.version == ClusterVersion::NEWEST => {
                return Ok(v1::FinishUpgradeResponse { cluster_version: cluster.version.get(), already_done: true });
            }
            None => return Err(RpcError::not_ready(ASKED, "this node does not take part in a cluster yet")),
        };

        let command = Command::RaiseVersion { generation: cluster.generation, version };
        if propose(node, ASKED, command, until).await?.is_some() {
            return Ok(v1::FinishUpgradeResponse { cluster_version: version.get(), already_done: false });
        }
    }
}
