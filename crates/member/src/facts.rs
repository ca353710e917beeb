//! The values that a node reports only for display.
//!
//! They are fields of [`v1::MemberStatus`]. Heartbeats carry them encoded, the rules never read them, and `status` copies them whole.

use understudy_api::status::{decode, encode};
use understudy_api::{convert, v1};
use understudy_backup::base_backup::create::TransferProgress;
use understudy_engine::Engine;
use understudy_rules::health::observation::{NodeReport, StreamState};
use understudy_rules::state::ClusterState;
use understudy_types::{NodeId, WatchExt};

use crate::agent::upstream::BackupDestination;
use crate::node::NodeHandles;
use crate::view::NodeView;

/// The value of [`NodeReport::facts`] on this node.
pub(crate) fn own(
    node: &NodeHandles,
    cluster: &ClusterState,
    engine: Option<&Engine>,
    receiver: Option<v1::ReceiverStatus>,
) -> Vec<u8> {
    let security = node.config.exposure.security(node.machine.dialer.tls(), cluster, &node.view.get());
    let delayed = engine.filter(|_| cluster.is_delayed(node.me.node_id));
    let data_age = delayed.map(|engine| convert::duration_message(engine.delayed_data_age()));
    let backups = node.upstream.backups().into_iter().map(running_backup).collect();
    encode(&v1::MemberStatus { security: Some(security), data_age, receiver, backups, ..node.server_facts.get() })
}

fn running_backup((destination, progress): (BackupDestination, TransferProgress)) -> v1::RunningBackup {
    let TransferProgress { phase, bytes_total, bytes_done, bytes_reused } = progress;
    let fetched = destination == BackupDestination::Client;
    v1::RunningBackup { phase: phase.as_str().to_owned(), bytes_total, bytes_done, bytes_reused, fetched }
}

/// The state of a standby that is connected to its upstream, or tries to be.
pub fn stream_state(state: StreamState, is_delayed: bool) -> v1::MemberState {
    match state {
        StreamState::Startup => v1::MemberState::Startup,
        StreamState::Catchup => v1::MemberState::Catchup,
        StreamState::Streaming if is_delayed => v1::MemberState::Delayed,
        StreamState::Streaming => v1::MemberState::Streaming,
    }
}

/// The facts in a report. A field that the node's binary does not know has its default value.
pub fn of(report: &NodeReport) -> v1::MemberStatus {
    decode(&report.facts).unwrap_or_default()
}

/// How the ports of `member` are protected, and which revision of the access rules it has applied, from its last report. This
/// works for this node, too. `None` if the member has sent no report yet, or if its binary supports neither TLS nor users. The
/// report of a member that has stopped stays, so ask `view.health.runs(member)` whether it is current.
pub fn security_of(view: &NodeView, member: NodeId) -> Option<v1::NodeSecurity> {
    of(&view.nodes.get(&member)?.report).security
}
