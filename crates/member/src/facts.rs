//! The values that a node reports only for display.
//!
//! They are fields of [`v1::MemberStatus`]. Beats carry them encoded, the rules never read them, and `status` copies them whole.

use understudy_api::status::{decode, encode};
use understudy_api::v1;
use understudy_rules::observation::NodeReport;
use understudy_rules::state::ClusterState;
use understudy_types::NodeId;

use crate::node::NodeHandles;
use crate::view::NodeView;

/// The value of [`NodeReport::facts`] on this node.
pub(crate) fn own(node: &NodeHandles, cluster: &ClusterState) -> Vec<u8> {
    let security = node.config.exposure.security(&node.machine.dialer, &cluster.access);
    encode(&v1::MemberStatus { security: Some(security), ..v1::MemberStatus::default() })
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
