//! Checks that the node at an address can take the place of a member.

use std::sync::Arc;

use understudy_api::error::RpcError;
use understudy_api::{internal, v1};
use understudy_member::exposure::Unprotected;
use understudy_member::mesh::bootstrap::{identify_new, kind_of, runs_at, tags_of};
use understudy_member::view::NodeView;
use understudy_net::Dialer;
use understudy_rules::state::command::Command;
use understudy_rules::state::{ClusterState, Member};
use understudy_types::text::{KEEP_OLD_DIRECTORY, shown};
use understudy_types::{ClusterVersion, NodeId, NodeName};

use super::parse_address;
use crate::parse_name;

/// Prepares the command, after all checks that are possible on this node.
pub(super) async fn plan_replacement(
    view: Arc<NodeView>,
    dialer: &Dialer,
    request: &v1::ReplaceMemberRequest,
) -> Result<(Command, (NodeId, NodeId)), RpcError> {
    let name = parse_name(&request.name)?;
    let old = view.member_named(&name)?;
    if old == view.me {
        return Err(still_running(&name));
    }
    let (cluster, member) = (Arc::clone(&view.cluster), view.cluster.members[&old].clone());
    // The view would keep the store open.
    drop(view);
    let given = &request.peer_address;
    let address = if given.is_empty() { &member.address } else { given };
    let address = parse_address("the peer address of the new node", address)?;
    if address != member.address && runs_at(dialer, old, &member.address).await {
        return Err(still_running(&name));
    }
    let Some(answer) = identify_new(dialer, &address).await else {
        return Err(RpcError::invalid_argument(format!(
            "no node answers at {address}: first start the server of {name} there, with an empty data directory, or give its \
             new address with --peer-address"
        )));
    };
    check_answer(&cluster, &name, old, &member, &address, &answer)?;
    let new = NodeId::new(answer.node_id);
    let command = Command::ReplaceMember { generation: cluster.generation, old, new, address, tags: tags_of(&answer) };
    Ok((command, (old, new)))
}

fn still_running(name: &NodeName) -> RpcError {
    RpcError::invalid_argument(format!(
        "{name} still runs with its data directory, so it cannot be replaced; to replace it anyway, stop it, check that \
         the others accept writes, start it with a new data directory, and ask another node; {KEEP_OLD_DIRECTORY}"
    ))
}

/// Checks whether the node that answered can replace the member.
fn check_answer(
    cluster: &ClusterState,
    name: &NodeName,
    old: NodeId,
    member: &Member,
    address: &str,
    answer: &internal::IdentifyResponse,
) -> Result<(), RpcError> {
    if NodeId::new(answer.node_id) == old {
        return Err(still_running(name));
    }
    let is_named = answer.name.parse::<NodeName>().is_ok_and(|given| given == *name);
    let why = match () {
        () if !is_named => format!("it is named {}: start it with --name {name}", shown(&answer.name)),
        () if answer.system_id != 0 || !answer.empty => {
            format!(
                "its data directory is not empty: check the address, or start it with a new one; {KEEP_OLD_DIRECTORY}"
            )
        }
        () if kind_of(answer).has_data() != member.kind.has_data() => {
            format!("{name} is {}: start it {}", member.kind, member.kind.flags())
        }
        () if ClusterVersion::new(answer.newest_version) < cluster.version => format!(
            "its binary supports cluster versions up to {}, but the cluster has version {}: start a newer binary",
            ClusterVersion::new(answer.newest_version),
            cluster.version
        ),
        () if answer.address != address => {
            format!(
                "it advertises {}: start it with --peer-advertise {address}, or give that address",
                shown(&answer.address)
            )
        }
        () => match Unprotected::check_applicant(cluster, answer) {
            Ok(()) => return Ok(()),
            Err(unprotected) => unprotected.to_string(),
        },
    };
    Err(RpcError::invalid_argument(format!("the node at {address} cannot replace {name}: {why}")))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use understudy_api::error::Reason;
    use understudy_rules::state::{MemberKind, Tags};

    use super::*;

    #[tokio::test]
    async fn very_long_arguments_are_truncated_in_the_error() {
        let member = Member {
            name: "b".parse().expect("a name"),
            address: "127.0.0.1:1".to_owned(),
            voter: true,
            kind: MemberKind::Regular,
            tags: Tags { failover_priority: 1, client_address: "127.0.0.1:2".to_owned(), ..Tags::default() },
        };
        let cluster = ClusterState { members: BTreeMap::from([(NodeId::new(2), member)]), ..ClusterState::default() };
        let view = NodeView { cluster: Arc::new(cluster), ..NodeView::starting(NodeId::new(1)) };
        let view = Arc::new(view);
        let long = "x".repeat(4 << 20);
        for (name, address) in [(long.as_str(), ""), ("b", long.as_str()), ("b", &format!("{long}:7400"))] {
            let request = v1::ReplaceMemberRequest { name: name.to_owned(), peer_address: address.to_owned() };
            let Err(error) = plan_replacement(Arc::clone(&view), &Dialer::default(), &request).await else {
                panic!("it was accepted")
            };
            assert_eq!(error.reason, Reason::InvalidArgument);
            assert!(error.message.len() < 400, "{} bytes", error.message.len());
            assert!(error.message.contains(&"x".repeat(80)), "{}", error.message);
        }
    }
}
