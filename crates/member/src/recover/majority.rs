//! Asks who runs at the addresses of the members that a recovery takes for lost.

use futures::future::join_all;
use tokio::time::timeout;
use understudy_net::tls::ServerTls;
use understudy_net::{Dialer, Tuning};
use understudy_rules::lifecycle::{Successor, SuccessorKind};
use understudy_rules::replacement::Kind;
use understudy_rules::state::{ClusterState, Member, majority};
use understudy_types::{NodeId, SystemId};

use crate::mesh::bootstrap::identify;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Listener {
    Member,
    Unidentified,
    /// It belongs to a cluster that was recovered from another member.
    Recovered(SystemId),
}

/// The survivor counts, too, because its directory may be a copy.
pub(super) struct Listeners<'a> {
    state: &'a ClusterState,
    found: Vec<(&'a Member, Listener)>,
}

impl<'a> Listeners<'a> {
    /// `certificates` are those that may be the survivor's.
    pub async fn find(state: &'a ClusterState, certificates: &[ServerTls]) -> Self {
        let asked = state.members.iter().map(|(id, member)| async move {
            Some((member, ask(state.system_id, *id, &member.address, certificates).await?))
        });
        Self { state, found: join_all(asked).await.into_iter().flatten().collect() }
    }

    /// The clusters that would fence the survivor at its next start.
    pub fn successors(&self) -> impl Iterator<Item = Successor> {
        self.found.iter().filter_map(|(member, listener)| {
            let Listener::Recovered(system_id) = *listener else { return None };
            let source = format!("the server at {}", member.address);
            Some(Successor { system_id, successor_kind: SuccessorKind::Recovered, source })
        })
    }

    /// `None` if no majority can be running.
    pub fn majority(&self) -> Option<(Kind, String)> {
        let voters = |wanted| {
            let found = self.found.iter().filter(|(member, listener)| member.voter && *listener == wanted);
            Vec::from_iter(found.map(|(member, _)| member.name.as_str()))
        };
        let members = voters(Listener::Member);
        let unidentified = voters(Listener::Unidentified);
        let needed = majority(self.state.present_voters().len());
        let cluster = self.state.system_id;

        if members.len() >= needed {
            let why = format!(
                "servers run at the addresses of {}, a majority of cluster {cluster}, which may have later commits; use \
                 that cluster, or stop these servers; for a drill, use recover --copy",
                members.join(", ")
            );
            return Some((Kind::MajorityAnswers, why));
        }
        let why = format!(
            "unidentified servers listen at the addresses of {}, so a majority of cluster {cluster} may still run; stop \
             them, or if they use TLS, give this node's --tls-ca, --tls-cert and --tls-key to identify them",
            unidentified.join(", ")
        );
        (members.len() + unidentified.len() >= needed).then_some((Kind::Unknown, why))
    }
}

/// `None` if nothing listens at `address`, or a node that has nothing to do with `cluster`.
async fn ask(cluster: SystemId, member: NodeId, address: &str, certificates: &[ServerTls]) -> Option<Listener> {
    let plain = Dialer::default();
    timeout(plain.round_trip_max() * 3, plain.connect(address, &Tuning::PEER)).await.ok()?.ok()?;

    let secure = certificates.iter().map(|tls| Dialer::default().with_server_tls(tls.clone()));
    for dialer in Vec::from_iter(secure.chain([plain])) {
        let Some(answer) = identify(&dialer, address).await else { continue };
        if answer.recovered_from == cluster.get() {
            return Some(Listener::Recovered(SystemId::new(answer.system_id)));
        }
        return (answer.node_id == member.get()).then_some(Listener::Member);
    }
    Some(Listener::Unidentified)
}
