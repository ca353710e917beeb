//! Whether this server may be reached without a user (INV-ACCESS).
//!
//! | the cluster | the server has | so it |
//! |---|---|---|
//! | has users | a peer port that requires TLS, or `allow_open_peer_port` | serves the users |
//! | has users | neither, but is the sole member, with its peer port on loopback | serves the users, and refuses peers |
//! | has users | neither | does not start: whoever reaches its peer port could act as a member |
//! | is open | `allow_open` | serves everybody |
//! | is open | `initial_admin` | serves only that admin, as if the cluster had no other user |
//! | is open | neither, and all ports on loopback | serves everybody |
//! | is open | neither, and only its HTTP port beyond loopback | answers only probes on that port |
//! | is open | neither | does not start |
//!
//! A node that joins or restores learns only later which row is its own. It serves no data until then, and ends if it must.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;
use understudy_api::convert::timestamp_from_millis;
use understudy_api::internal::IdentifyResponse;
use understudy_api::status::missing_protection;
use understudy_api::v1;
use understudy_net::tls::{ServerTls, TlsMode};
use understudy_rules::access::{Access, InitialAdmin};
use understudy_rules::state::ClusterState;
use understudy_types::WatchReceiverExt;

use crate::view::NodeView;

/// The ports of a server, and the settings that protect them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Exposure {
    /// Whether the port for clients, or that for etcd's, listens beyond loopback. Likewise for the next two.
    pub client_port: bool,
    pub peer_port: bool,
    pub http_port: bool,
    /// `None` without a certificate.
    pub tls_mode: Option<TlsMode>,
    pub has_initial_admin: bool,
    pub allow_open: bool,
    pub allow_open_peer_port: bool,
}

/// Why a server does not run in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unprotected {
    #[error(
        "this server listens beyond loopback without access control, so whoever reaches it could read and change all data; \
         protect it with TLS and --initial-admin (see docs/operate/security.md), or accept that with --allow-open"
    )]
    NoUsers,
    #[error(
        "this server admits only users, but its peer port does not require TLS, so whoever reaches that port bypasses them; \
         set --tls-cert, --tls-key and --tls-ca with --tls-mode require, or if only the members can reach the port, \
         --allow-open-peer-port"
    )]
    OpenPeerPort,
}

impl Unprotected {
    /// Refuses a new node that would end as a member of `cluster`.
    pub fn check_applicant(cluster: &ClusterState, applicant: &IdentifyResponse) -> Result<(), Self> {
        if cluster.access.enabled || applicant.admits_only_admin {
            return if applicant.refuses_access { Err(Self::OpenPeerPort) } else { Ok(()) };
        }
        if applicant.needs_users { Err(Self::NoUsers) } else { Ok(()) }
    }
}

pub fn is_beyond_loopback(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_loopback()
}

impl Exposure {
    /// Whether other machines reach the data of an open cluster here, although nobody has consented to that.
    pub(crate) fn needs_users(self) -> bool {
        !self.allow_open && (self.client_port || (self.peer_port && !self.requires_tls()))
    }

    /// Whether only the initial admin gets in while the cluster is open.
    pub(crate) fn admits_only_admin(self) -> bool {
        self.has_initial_admin && !self.allow_open
    }

    /// Whether peers without a certificate are refused while only users get in.
    pub(crate) fn needs_peer_tls(self) -> bool {
        !self.requires_tls() && !self.allow_open_peer_port
    }

    /// Whether the HTTP port hides the metrics, the console and all names, because nothing else would protect them.
    pub fn serves_only_probes(self, view: &NodeView) -> bool {
        self.http_port && !self.allow_open && !view.access().enabled
    }

    fn requires_tls(self) -> bool {
        self.tls_mode == Some(TlsMode::Require)
    }

    /// Whether a peer without a certificate could get in, also if the cluster had users.
    fn is_peer_port_open(self, has_peers: bool) -> bool {
        !self.requires_tls() && (self.peer_port || has_peers || self.allow_open_peer_port)
    }

    /// Whether the server may run in a cluster with this `access`, in which it `has_peers` or is the sole member.
    pub fn check(self, access: &Access, has_peers: bool) -> Result<(), Unprotected> {
        if access.enabled || self.admits_only_admin() {
            return self.check_peer_port(has_peers);
        }
        if self.needs_users() { Err(Unprotected::NoUsers) } else { Ok(()) }
    }

    /// The check for a server that admits only users.
    pub(crate) fn check_peer_port(self, has_peers: bool) -> Result<(), Unprotected> {
        if self.needs_peer_tls() && self.is_peer_port_open(has_peers) { Err(Unprotected::OpenPeerPort) } else { Ok(()) }
    }

    /// Whether this server deals with a peer that has no certificate. `applied` is the state in Raft. A new node goes on while it
    /// replays the log, in which access control may have been different.
    pub fn check_plain_peer(self, view: &NodeView, applied: &ClusterState) -> Result<(), Unprotected> {
        let is_settled = view.recovery.is_some() || applied.members.contains_key(&view.me);
        let has_users = view.access().enabled || applied.access.enabled;
        if is_settled && has_users { self.check_peer_port(true) } else { Ok(()) }
    }

    /// The value of [`NodeView::gate`] at the start.
    pub(crate) fn gate(self, admin: Option<&InitialAdmin>) -> Option<Arc<Access>> {
        (self.admits_only_admin() || self.needs_users()).then(|| Arc::new(Access::only(admin)))
    }

    pub(crate) fn security(self, tls: Option<&ServerTls>, cluster: &ClusterState, view: &NodeView) -> v1::NodeSecurity {
        let mode = match self.tls_mode {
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
            peer_port_open: self.is_peer_port_open(cluster.members.len() > 1),
            allow_open_peer_port: self.allow_open_peer_port,
            access_revision: cluster.access.revision,
            needs_users: self.needs_users(),
            only_admin: view.only_admin().map(ToString::to_string).unwrap_or_default(),
        }
    }

    /// Logs one warning if a port is not protected, and returns when the node must end.
    pub(crate) async fn guard(self, mut views: watch::Receiver<Arc<NodeView>>) -> Unprotected {
        let mut has_warned = false;
        loop {
            let view = views.get_and_update();
            if is_current(&view) {
                if let Err(unprotected) = self.check_running(&view) {
                    return unprotected;
                }
                if !std::mem::replace(&mut has_warned, true) {
                    self.warn(&view);
                }
            }

            // A view holds the engine, which a seed may have to replace.
            drop(view);
            if views.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Unlike [`Self::check`], this lets a node go on when an admin turns access control off.
    fn check_running(self, view: &NodeView) -> Result<(), Unprotected> {
        if !view.access().enabled {
            return Ok(());
        }
        self.check(&view.cluster.access, view.cluster.members.len() > 1)
    }

    fn warn(self, view: &NodeView) {
        if let Some(admin) = view.only_admin() {
            tracing::warn!(
                %admin,
                "the cluster is open, so this server admits only its initial_admin; add the users and run \"access enable\", or set allow_open"
            );
        } else if let Some(missing) =
            missing_protection(&self.security(None, &view.cluster, view), view.cluster.access.enabled)
        {
            tracing::warn!("this server listens beyond loopback {missing}; see docs/operate/security.md");
        }
    }
}

/// A node that replays the Raft log passes through states in which access control was different.
fn is_current(view: &NodeView) -> bool {
    let generation = view.cluster.generation;
    view.knows_users() && view.health.all_running().all(|(_, health)| health.report.generation <= generation)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use understudy_types::NodeId;

    use super::*;

    fn exposed() -> Exposure {
        Exposure { client_port: true, peer_port: true, ..Exposure::default() }
    }

    fn access(enabled: bool) -> Access {
        Access { enabled, ..Access::default() }
    }

    #[test]
    fn an_open_cluster_needs_consent_beyond_loopback() {
        let check = |exposure: Exposure| exposure.check(&access(false), true);
        let with_tls = Exposure { tls_mode: Some(TlsMode::Require), ..exposed() };

        assert_eq!(check(exposed()), Err(Unprotected::NoUsers));
        assert_eq!(check(Exposure { client_port: false, ..exposed() }), Err(Unprotected::NoUsers));
        assert_eq!(check(with_tls), Err(Unprotected::NoUsers));
        assert_eq!(check(Exposure { has_initial_admin: true, ..exposed() }), Err(Unprotected::OpenPeerPort));

        assert_eq!(check(Exposure { http_port: true, ..Exposure::default() }), Ok(()));
        assert_eq!(check(Exposure { allow_open: true, has_initial_admin: true, ..exposed() }), Ok(()));
        assert_eq!(check(Exposure { client_port: false, ..with_tls }), Ok(()));
        assert_eq!(check(Exposure { has_initial_admin: true, ..with_tls }), Ok(()));
    }

    #[test]
    fn users_need_a_closed_peer_port_unless_the_operator_insists() {
        let on = access(true);
        for tls_mode in [None, Some(TlsMode::Allow), Some(TlsMode::Prefer)] {
            let exposed = Exposure { tls_mode, allow_open: true, ..exposed() };
            let on_loopback = Exposure { peer_port: false, ..exposed };

            assert_eq!(exposed.check(&on, false), Err(Unprotected::OpenPeerPort));
            assert_eq!(on_loopback.check(&on, true), Err(Unprotected::OpenPeerPort));
            assert_eq!(on_loopback.check(&on, false), Ok(()));
            assert_eq!(Exposure { allow_open_peer_port: true, ..exposed }.check(&on, true), Ok(()));
        }
        assert_eq!(Exposure { tls_mode: Some(TlsMode::Require), ..exposed() }.check(&on, true), Ok(()));
    }

    #[test]
    fn every_interface_is_beyond_loopback() {
        let is_beyond = |text: &str| is_beyond_loopback(text.parse().expect("an address"));
        assert_eq!(["0.0.0.0:1", "[::]:1", "192.0.2.1:1"].map(is_beyond), [true; 3]);
        assert_eq!(["127.0.1.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"].map(is_beyond), [false; 3]);
    }

    /// Why a new member ends that learns these states of access control in turn.
    fn end_of(exposure: Exposure, states: &[bool]) -> Option<Unprotected> {
        let view = NodeView { gate: exposure.gate(None), ..NodeView::starting(NodeId::new(1)) };
        let views = watch::Sender::new(Arc::new(view));
        let mut guard = Box::pin(exposure.guard(views.subscribe()));
        assert_eq!(guard.as_mut().now_or_never(), None, "it does not know its users yet");

        states.iter().find_map(|enabled| {
            views.send_modify(|view| {
                let view = Arc::make_mut(view);
                view.cluster = Arc::new(ClusterState { access: Arc::new(access(*enabled)), ..ClusterState::default() });
                view.is_member = true;
                view.lift_gate();
            });
            guard.as_mut().now_or_never()
        })
    }

    #[test]
    fn a_node_ends_when_it_learns_of_a_cluster_that_its_ports_do_not_suit() {
        assert_eq!(end_of(exposed(), &[false]), Some(Unprotected::NoUsers));
        assert_eq!(end_of(Exposure { allow_open: true, ..exposed() }, &[false, true]), Some(Unprotected::OpenPeerPort));
    }

    #[test]
    fn a_node_goes_on_when_access_control_is_turned_off() {
        assert_eq!(end_of(Exposure { tls_mode: Some(TlsMode::Require), ..exposed() }, &[true, false]), None);
    }
}
