//! Reaches a member through a given endpoint if its advertised address does not work here, as behind a forwarded port.
//!
//! A [`Link`] decides this before it sends a request, so no request goes both ways, and the rest of the client treats every
//! member as reachable. Once the advertised address has answered, the link uses no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use understudy_api::v1;
use understudy_types::WatchExt;

use crate::transport::link::Link;

/// How long the first requests wait for the advertised address. A firewall or a name server may never answer.
const DIRECT_WAIT: Duration = Duration::from_millis(250);
/// The time limit of a probe of the advertised address, and the time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The given endpoints that relay calls.
#[derive(Default)]
pub(crate) struct Gateways {
    /// Each endpoint with the member that answered there; the latest answer is last.
    endpoints: Vec<(String, String)>,
    /// By advertised address.
    names: BTreeMap<String, String>,
}

impl Gateways {
    pub(crate) fn note(&mut self, endpoint: &str, status: &v1::StatusResponse) {
        self.endpoints.retain(|(known, _)| known != endpoint);
        if status.relays {
            self.endpoints.push((endpoint.to_owned(), status.answered_by.clone()));
            self.names = status.members.iter().map(|member| (member.address.clone(), member.name.clone())).collect();
        }
    }

    /// The endpoint for the member that advertises `address`, and its name. The member's own endpoint saves a hop.
    fn choose(&self, address: &str) -> Option<(String, String)> {
        let name = self.names.get(address)?;
        let own = self.endpoints.iter().find(|(_, answered_by)| answered_by == name);
        let (endpoint, _) = own.or(self.endpoints.last())?;
        Some((endpoint.clone(), name.clone()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direct {
    Unknown,
    Fails,
    Works,
}

/// Opens a link of the same kind to an endpoint.
type Open = Box<dyn Fn(&str) -> Option<Link> + Send + Sync>;

/// The other way to one advertised address.
pub(crate) struct Detour {
    gateways: Arc<Mutex<Gateways>>,
    open: Open,
    /// By endpoint.
    links: Arc<Mutex<BTreeMap<String, Link>>>,
    direct: watch::Sender<Direct>,
    probed_at: Mutex<Option<Instant>>,
}

impl Detour {
    pub(crate) fn new(gateways: Arc<Mutex<Gateways>>, open: Open) -> Self {
        let direct = watch::Sender::new(Direct::Unknown);
        Self { gateways, open, links: Arc::default(), direct, probed_at: Mutex::default() }
    }

    /// The link to use instead of `link`, and the name of the member. `None` means the direct way.
    pub(crate) async fn instead_of(&self, link: &Link) -> Option<(Link, HeaderValue)> {
        if self.direct.get() == Direct::Works {
            return None;
        }
        let (endpoint, name) = self.gateways.lock().choose(link.address())?;

        let probed_at = self.probe_if_due(link);
        let mut direct = self.direct.subscribe();
        timeout_at(probed_at + DIRECT_WAIT, direct.wait_for(|direct| *direct != Direct::Unknown)).await.ok();
        if self.direct.get() == Direct::Works {
            return None;
        }

        let mut links = self.links.lock();
        let gateway = links.get(&endpoint).cloned().or_else(|| (self.open)(&endpoint))?;
        links.insert(endpoint, gateway.clone());
        Some((gateway, name.parse().ok()?))
    }

    /// Returns when the latest probe began.
    fn probe_if_due(&self, link: &Link) -> Instant {
        let mut probed_at = self.probed_at.lock();
        if let Some(at) = *probed_at
            && at.elapsed() < PROBE_INTERVAL
        {
            return at;
        }

        let link = link.clone();
        let direct = self.direct.clone();
        let links = Arc::clone(&self.links);
        tokio::spawn(async move {
            let works = matches!(timeout(PROBE_INTERVAL, link.connect()).await, Ok(Ok(())));
            direct.send_replace(if works { Direct::Works } else { Direct::Fails });
            if works {
                links.lock().clear();
                link.pipeline().renew();
            }
        });
        *probed_at.insert(Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(answered_by: &str, relays: bool) -> v1::StatusResponse {
        let member =
            |name: &str| v1::MemberStatus { name: name.into(), address: format!("{name}:1"), ..Default::default() };
        let members = ["a", "b", "c"].map(member).into();
        v1::StatusResponse { answered_by: answered_by.into(), relays, members, ..Default::default() }
    }

    #[test]
    fn a_member_is_reached_at_its_own_endpoint_or_else_at_the_latest_that_relays() {
        let mut gateways = Gateways::default();
        gateways.note("port:1", &status("a", false));
        assert_eq!(gateways.choose("c:1"), None);

        gateways.note("port:1", &status("a", true));
        gateways.note("port:2", &status("b", true));
        assert_eq!(gateways.choose("a:1"), Some(("port:1".into(), "a".into())));
        assert_eq!(gateways.choose("c:1"), Some(("port:2".into(), "c".into())));
        assert_eq!(gateways.choose("stranger:1"), None);

        gateways.note("port:2", &status("b", false));
        assert_eq!(gateways.choose("c:1"), Some(("port:1".into(), "c".into())));
    }
}
