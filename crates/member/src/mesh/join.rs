//! Joins an existing cluster: a new node asks a member to add it.
//!
//! ```text
//! new node                        member                              Raft leader
//!    |-- Joining.Join -------------> |                                    |
//!    | <------------ Mesh.Identify --|  which node is at this address?    |
//!    |                               |-- AddMember ---------------------> |
//!    | <----------- the Raft log, from which the node learns of its cluster
//! ```
//!
//! The member checks what needs contact to the new node ([`service`]). The rules that keep the cluster safe are checked
//! when the command is applied ([`understudy_rules::state::command`]). After that the node is a member like any other: it seeds
//! itself, and the Raft leader makes it a voter ([`understudy_rules::members::membership`]).
//!
//! The change is one command in Raft, so a crash leaves nothing half done. A node that is restarted before it knows its
//! cluster asks again, and may reach a member that lags and knows nothing of it. Two rules keep such a member from ending the node:
//! no refusal is final for a node that has a Raft log, and a member refuses an empty node only on a state that Raft has confirmed.
//!
//! With [`automatic`], the same request also replaces a lost member.

pub mod automatic;
mod service;

use std::time::Duration;

use tonic::Code;
use understudy_api::internal::joining_client::JoiningClient;
use understudy_api::internal::{JoinRequest, JoinResponse};
use understudy_net::Tuning;
use understudy_net::dial::describe;
use understudy_types::SystemId;
use understudy_types::text::KEEP_OLD_DIRECTORY;

pub use self::service::JoinService;
use crate::error::NodeError;
use crate::mesh::bootstrap::identify;
use crate::node::NodeHandles;

/// The time limit of a request: longer than the member needs to reach this node and the Raft leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A member did not add this node.
enum Refusal {
    /// Nothing changes this while the process runs.
    Forever(String),
    ForNow(String),
}

/// Asks the members at the addresses in the configuration to add this node, until the caller stops this because the
/// cluster state has arrived. Returns only if the node can never join.
pub(crate) async fn ask_to_join(node: &NodeHandles) -> NodeError {
    loop {
        node.report_waiting_to_join(match ask_all(node, &node.config.join).await {
            Ok(answer) => describe_added(&answer),
            Err(Refusal::ForNow(why)) => why,
            Err(Refusal::Forever(why)) => return NodeError::CannotJoin { why },
        });
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn describe_added(answer: &JoinResponse) -> String {
    format!("cluster {} has added this node, which waits for the Raft log", SystemId::new(answer.system_id))
}

/// Asks one address after the other until a member has added this node.
async fn ask_all(node: &NodeHandles, addresses: &[String]) -> Result<JoinResponse, Refusal> {
    let mut reasons: Vec<String> = Vec::new();
    for address in addresses {
        match ask(node, address).await {
            Err(Refusal::ForNow(why)) if reasons.iter().any(|known| known.ends_with(&why)) => {}
            Err(Refusal::ForNow(why)) => reasons.push(format!("{address}: {why}")),
            decided => return decided,
        }
    }
    Err(Refusal::ForNow(reasons.join("; ")))
}

async fn ask(node: &NodeHandles, address: &str) -> Result<JoinResponse, Refusal> {
    let asking = async {
        let channel = node.machine.dialer.connect(address, &Tuning::PEER).await;
        let channel = channel.map_err(|error| Refusal::ForNow(error.to_string()))?;
        let request = JoinRequest {
            node_id: node.me.node_id.get(),
            address: node.config.address.clone(),
            auto_join: node.config.auto_join.is_some(),
            auto_replace: node.config.auto_join.as_ref().is_some_and(|auto| auto.replaces),
        };
        let answer = JoiningClient::new(channel).join(request).await.map_err(|status| {
            if status.code() == Code::InvalidArgument && node.control.is_pristine() {
                Refusal::Forever(format!("{address}: {}", status.message()))
            } else if status.code() == Code::Unimplemented {
                Refusal::ForNow(
                    "it does not know this request; give the address of its --peer-listen, not the one for clients"
                        .to_owned(),
                )
            } else {
                Refusal::ForNow(describe(&status))
            }
        })?;
        Ok(answer.into_inner())
    };
    let late = |_| Refusal::ForNow(format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()));
    tokio::time::timeout(REQUEST_TIMEOUT, asking).await.map_err(late)?
}

/// A node that belongs to a cluster ignores the addresses. Logs an error if they belong to another cluster, because the
/// node was probably meant to join that one.
pub(crate) async fn warn_about_other_cluster(node: &NodeHandles, mine: SystemId) {
    for address in &node.config.join {
        let Some(answer) = identify(&node.machine.dialer, address).await else { continue };
        let theirs = SystemId::new(answer.system_id);
        if theirs != mine && theirs != SystemId::default() {
            tracing::error!(
                data_dir = %node.config.data_dir.display(), %address,
                "did not join cluster {theirs}, because the data directory belongs to cluster {mine}, and this node continues \
                 there; to join the other cluster, start with a new, empty data directory; {KEEP_OLD_DIRECTORY}"
            );
        }
    }
}
