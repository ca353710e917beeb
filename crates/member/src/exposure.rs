//! Which ports of this node other machines can reach, and what follows from that.
//!
//! Whoever reaches a peer port that does not require TLS can act as a member, and so read and change everything. Users would protect
//! nothing then. A node with such a port therefore does not run while access control is on, unless its operator insists.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use understudy_api::convert::timestamp_from_millis;
use understudy_api::status::missing_protection;
use understudy_api::v1;
use understudy_net::Dialer;
use understudy_net::tls::{ServerTls, TlsMode};
use understudy_rules::access::Access;
use understudy_rules::state::ClusterState;

use crate::view::NodeView;

/// Whether each port listens beyond loopback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Exposure {
    pub client_port: bool,
    pub peer_port: bool,
    pub http_port: bool,
    pub allow_open_peer_port: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "access control is on, but the peer port listens beyond loopback without requiring TLS, so whoever reaches it bypasses users \
     and roles; set --tls-cert, --tls-key and --tls-ca with --tls-mode require, or if a firewall admits only the members, \
     --allow-open-peer-port"
)]
pub struct OpenPeerPort;

pub fn is_beyond_loopback(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

impl Exposure {
    /// `tls_mode` is `None` without a certificate.
    fn is_peer_port_open(self, tls_mode: Option<TlsMode>) -> bool {
        self.peer_port && tls_mode != Some(TlsMode::Require)
    }

    /// Whether the node may run while access control is on.
    pub fn suits_access(self, tls_mode: Option<TlsMode>) -> bool {
        self.allow_open_peer_port || !self.is_peer_port_open(tls_mode)
    }

    pub fn check(self, tls_mode: Option<TlsMode>, access: &Access) -> Result<(), OpenPeerPort> {
        if access.enabled && !self.suits_access(tls_mode) { Err(OpenPeerPort) } else { Ok(()) }
    }

    pub(crate) fn security(self, dialer: &Dialer, access: &Access) -> v1::NodeSecurity {
        let tls = dialer.tls();
        let mode = match tls_mode(dialer) {
            None => v1::TlsMode::Off,
            Some(TlsMode::Allow) => v1::TlsMode::Allow,
            Some(TlsMode::Prefer) => v1::TlsMode::Prefer,
            Some(TlsMode::Require) => v1::TlsMode::Require,
        };
        let certificates = tls.into_iter().flat_map(ServerTls::validities_ms).map(|validity| v1::CertificateValidity {
            begins: Some(timestamp_from_millis(*validity.start())),
            expires: Some(timestamp_from_millis(*validity.end())),
        });
        v1::NodeSecurity {
            tls_mode: mode.into(),
            certificates: certificates.collect(),
            tls_problem: tls.and_then(ServerTls::problem).unwrap_or_default(),
            client_port_exposed: self.client_port,
            peer_port_exposed: self.peer_port,
            http_port_exposed: self.http_port,
            peer_port_open: self.is_peer_port_open(tls_mode(dialer)),
            allow_open_peer_port: self.allow_open_peer_port,
            access_revision: access.revision,
        }
    }

    /// Logs one warning if a port is not protected, and returns when the node must end. `stored` is the cluster state at the start. A
    /// new node learns only later whether its cluster has users.
    pub(crate) async fn guard(
        self,
        dialer: &Dialer,
        stored: &ClusterState,
        mut views: watch::Receiver<Arc<NodeView>>,
    ) -> OpenPeerPort {
        let access = match stored.is_bootstrapped() {
            true => Some(Arc::clone(&stored.access)),
            false => views.wait_for(|view| is_current(view)).await.ok().map(|view| Arc::clone(&view.cluster.access)),
        };
        let missing = access.and_then(|access| missing_protection(&self.security(dialer, &access), access.enabled));
        if let Some(missing) = missing {
            tracing::warn!("this server listens beyond loopback {missing}; see docs/operate/security.md");
        }
        let is_refused = |view: &Arc<NodeView>| view.cluster.access.enabled && is_current(view);
        if !self.suits_access(tls_mode(dialer)) && views.wait_for(is_refused).await.is_ok() {
            return OpenPeerPort;
        }
        std::future::pending().await
    }
}

pub(crate) fn tls_mode(dialer: &Dialer) -> Option<TlsMode> {
    dialer.tls().map(ServerTls::mode)
}

/// A node that replays the Raft log passes through states in which access control was different.
fn is_current(view: &NodeView) -> bool {
    let generation = view.cluster.generation;
    view.cluster.is_bootstrapped()
        && view.health.all_running().all(|(_, health)| health.report.generation <= generation)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use understudy_types::{NodeId, SystemId};

    use super::*;

    const OPEN: Exposure =
        Exposure { client_port: true, peer_port: true, http_port: false, allow_open_peer_port: false };

    #[test]
    fn users_need_a_closed_peer_port_unless_the_operator_insists() {
        let on = Access { enabled: true, ..Access::default() };
        for mode in [None, Some(TlsMode::Allow), Some(TlsMode::Prefer)] {
            assert_eq!(OPEN.check(mode, &on), Err(OpenPeerPort));
            assert_eq!(OPEN.check(mode, &Access::default()), Ok(()));
            assert_eq!(Exposure { allow_open_peer_port: true, ..OPEN }.check(mode, &on), Ok(()));
            assert_eq!(Exposure { peer_port: false, ..OPEN }.check(mode, &on), Ok(()));
        }
        assert_eq!(OPEN.check(Some(TlsMode::Require), &on), Ok(()));
    }

    #[test]
    fn every_interface_is_beyond_loopback() {
        let is_beyond = |text: &str| is_beyond_loopback(text.parse().expect("an address"));
        assert_eq!(["0.0.0.0:1", "[::]:1", "192.0.2.1:1"].map(is_beyond), [true; 3]);
        assert_eq!(["127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"].map(is_beyond), [false; 3]);
    }

    #[test]
    fn a_node_ends_when_it_learns_that_its_cluster_has_users() {
        let (dialer, stored) = (Dialer::default(), ClusterState::default());
        let views = watch::Sender::new(Arc::new(NodeView::starting(NodeId::new(1))));
        let learn = |enabled| {
            let access = Arc::new(Access { enabled, ..Access::default() });
            let cluster = ClusterState { system_id: SystemId::new(1), access, ..ClusterState::default() };
            views.send_modify(|view| Arc::make_mut(view).cluster = Arc::new(cluster));
        };
        let mut open = Box::pin(OPEN.guard(&dialer, &stored, views.subscribe()));
        let insisting = Exposure { allow_open_peer_port: true, ..OPEN }.guard(&dialer, &stored, views.subscribe());
        learn(false);
        assert_eq!(open.as_mut().now_or_never(), None);
        learn(true);
        assert_eq!((open.now_or_never(), insisting.now_or_never()), (Some(OpenPeerPort), None));
    }
}
