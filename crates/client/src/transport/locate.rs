//! Finds the primary. One background task per client searches, and all calls share the result.
//!
//! The task sleeps until a call reports that an attempt failed (the primary is lost) or has no answer (the primary is
//! in doubt). It then requests the status of every known node, in one loop per node with a pause of 5 to 50 ms, so
//! that a dead or frozen node does not delay the others. The search ends when a node reports that it is itself the
//! primary and accepts writes. Reports about another node are not enough: after a crash the nodes still name the dead
//! primary for a while. A node whose timeline is below the latest reported one is ignored.
//!
//! A call without an answer triggers the search repeatedly, so that it follows a failover at once when the primary is
//! frozen or cut off. If the primary answers that it is still the primary, the call is only waiting, for example for a
//! sync standby, and the nodes are asked less often. `suspicion` decides when a call begins to do this.

mod search;
mod stand_in;
mod suspicion;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_types::WatchExt;

use self::search::no_primary_reason;
pub(crate) use self::search::run;
use self::suspicion::SuspicionTimer;
use crate::options::Options;
use crate::transport::clusters::Clusters;
use crate::transport::nodes::Nodes;
use crate::transport::reached::KnownAddresses;

/// For this time after the primary confirmed its role, no call triggers a new search. It is shorter while the client looks
/// early, or it would miss a failover that comes just after it has connected.
const ROLE_VALID: Duration = Duration::from_millis(500);
/// After this time without an answer, a node counts as silent, or is asked again. Raised to `connect_timeout`, which also has to
/// cover one round trip.
const STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Enough for the greatest supported distance. A generous `connect_timeout` must not delay the search for a primary.
const STATUS_TIMEOUT_MAX: Duration = Duration::from_millis(1_500);

pub(crate) const CLOSED: &str = "the client is closed; create a new one";

/// The node that receives requests for the primary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Primary {
    pub(crate) name: String,
    pub(crate) address: String,
    /// Zero if the node is only known from a redirect, or only forwards to the primary.
    pub(crate) timeline: u32,
}

/// What is known about the primary. The epoch grows whenever a primary is found, so that late reports about an earlier
/// primary have no effect.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct View {
    pub(crate) epoch: u64,
    pub(crate) primary: Option<Primary>,
    /// Set when no node can be reached, or when the only endpoint belongs to no cluster: the time of the oldest failed
    /// attempt, and the reason. Only set if calls fail in this case.
    pub(crate) unreachable: Option<(Instant, String)>,
    /// Set when a search has ended because the cluster does not admit this client: the time, and the reason.
    pub(crate) denied: Option<(Instant, RpcError)>,
}

impl View {
    fn of(epoch: u64, primary: Option<Primary>) -> Self {
        Self { epoch, primary, unreachable: None, denied: None }
    }
}

pub(crate) struct Locator {
    pub(crate) nodes: Nodes,
    view: watch::Sender<View>,
    search: Notify,
    /// Why no primary is known, for the error of a call.
    no_primary_reason: Mutex<String>,
    clusters: Mutex<Clusters>,
    reached: Mutex<KnownAddresses>,
    /// When the current primary last confirmed its role.
    primary_confirmed: Mutex<Option<Instant>>,
    suspicion: Mutex<SuspicionTimer>,
    /// The name of the node that was last found to be the primary.
    last_found: Mutex<String>,
    is_closed: AtomicBool,
    wait_for_nodes: bool,
}

impl Locator {
    fn status_timeout(&self) -> Duration {
        self.nodes.connect_timeout().clamp(STATUS_TIMEOUT, STATUS_TIMEOUT_MAX)
    }

    pub(crate) fn new(nodes: Nodes, options: &Options) -> Self {
        let no_primary_reason = Mutex::new("no node answered".to_owned());
        Self {
            nodes,
            view: watch::Sender::new(View::default()),
            search: Notify::new(),
            no_primary_reason,
            clusters: Mutex::default(),
            reached: Mutex::default(),
            primary_confirmed: Mutex::default(),
            suspicion: Mutex::default(),
            last_found: Mutex::default(),
            is_closed: AtomicBool::new(false),
            wait_for_nodes: options.wait_for_nodes,
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<View> {
        self.view.subscribe()
    }

    /// Ends the calls in progress, and refuses later ones.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.view.send_modify(|_| {});
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Whether there may never be an error that starts the search for a better node. A fenced primary still answers some calls,
    /// and a node that forwards answers all of them.
    pub(crate) fn may_miss_change(&self) -> bool {
        self.is_fenced() || (!self.nodes.discovers() && self.nodes.seeds().len() > 1)
    }

    /// Reports that the primary of `epoch` does not work, which starts a search.
    pub(crate) fn lost(&self, epoch: u64) {
        self.view.send_if_modified(|view| view.epoch == epoch && view.primary.take().is_some());
        self.search.notify_one();
    }

    /// When an attempt that begins at `now` should first call [`Self::suspect`].
    pub(crate) fn suspect_at(&self, now: Instant, attempt_timeout: Duration) -> Instant {
        now + self.lock_timeout().within(now, attempt_timeout)
    }

    fn lock_timeout(&self) -> MutexGuard<'_, SuspicionTimer> {
        self.suspicion.lock()
    }

    /// Reports that a call has no answer, so there may be a new primary. The known primary stays in use until one is
    /// found.
    pub(crate) fn suspect(&self) {
        if !self.is_settled() {
            self.search.notify_one();
        }
    }

    /// Whether a primary is known, and has confirmed its role a moment ago.
    fn is_settled(&self) -> bool {
        let confirmed_at = *self.primary_confirmed.lock();
        let valid = self.lock_timeout().within(Instant::now(), ROLE_VALID);
        confirmed_at.is_some_and(|at| at.elapsed() < valid) && self.view.with(|view| view.primary.is_some())
    }

    fn note_primary_confirmed(&self) {
        *self.primary_confirmed.lock() = Some(Instant::now());
    }

    /// Whether calls fail while no node can be reached.
    pub(crate) fn fails_if_unreachable(&self) -> bool {
        let has_answered = !self.clusters.lock().is_empty();
        !self.wait_for_nodes && !has_answered
    }

    /// Records that no known node can be reached. `absent` has the time and the reason by address.
    fn note_unreachable(&self, absent: &BTreeMap<String, (Instant, String)>) {
        if let Some(oldest) = absent.values().map(|(at, _)| *at).min()
            && self.fails_if_unreachable()
        {
            let each: Vec<String> = absent.iter().map(|(address, (_, why))| format!("{address}: {why}")).collect();
            let why = format!("no node answers ({})", each.join("; "));
            self.view.send_modify(|view| view.unreachable = Some((oldest, why)));
        }
    }

    /// Fails the calls that wait for a primary.
    fn note_denied(&self, denied: RpcError) {
        self.view.send_modify(|view| view.denied = Some((Instant::now(), denied)));
    }

    /// Records that the only endpoint has no primary until an operator promotes it.
    fn note_recovering(&self, status: &v1::StatusResponse) {
        if self.nodes.seeds().len() == 1 && !self.wait_for_nodes {
            let why = no_primary_reason(status);
            self.view.send_modify(|view| view.unreachable = Some((Instant::now(), why)));
        }
    }

    /// The node at `from`, the primary of `epoch`, redirected to the primary `name` at `address`.
    pub(crate) fn redirect(&self, epoch: u64, from: &str, name: String, address: &str) {
        let Ok(advertised) = self.nodes.learn_one(address) else { return self.lost(epoch) };
        let address = self.reached.lock().redirect_target(from, &name, &advertised).to_owned();
        if address == from || !self.nodes.may_use(&address) {
            // A load balancer or a host name may lead a new connection to the primary.
            self.nodes.reconnect(from);
            return self.lost(epoch);
        }
        self.view.send_if_modified(|view| {
            if view.epoch != epoch {
                return false;
            }
            self.log_change(&name, &address);
            *view = View::of(epoch + 1, Some(Primary { name, address, timeline: 0 }));
            true
        });
    }

    fn has_conflict(&self) -> bool {
        self.clusters.lock().conflict().is_some()
    }

    /// The error of a call if the nodes belong to two clusters. They are asked again first, because one cluster may have been
    /// fenced since its last answer.
    pub(crate) async fn conflict(&self, deadline: Instant) -> Option<String> {
        if !self.has_conflict() {
            return None;
        }

        let asked_at = Instant::now();
        let mut answers: FuturesUnordered<_> =
            self.nodes.addresses().into_iter().map(|address| self.fetch_status(address)).collect();
        while self.has_conflict()
            && let Ok(Some((address, status))) = timeout_at(deadline, answers.next()).await
        {
            if let Some(status) = status {
                self.learn(&address, &status);
            }
        }
        if answers.is_empty() {
            drop(self.change_clusters(|clusters| clusters.forget_writable_before(asked_at)));
        }
        self.clusters.lock().conflict()
    }

    pub(crate) async fn fetch_status(&self, address: String) -> (String, Option<v1::StatusResponse>) {
        let answer = async {
            let mut client = self.nodes.cluster(&address).ok()?;
            Some(timeout(self.status_timeout(), client.status(v1::StatusRequest {})).await.ok()?.ok()?.into_inner())
        };
        let answer = answer.await;
        (address, answer)
    }

    /// See [`Clusters::moves`]. What was learnt before a move is about another cluster.
    pub(crate) fn moves(&self) -> u64 {
        self.clusters.lock().moves()
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.clusters.lock().is_chosen_fenced()
    }

    pub(crate) fn passes_over(&self, address: &str) -> bool {
        self.clusters.lock().passes_over(address)
    }

    pub(crate) fn note_fenced(&self, address: &str) {
        drop(self.change_clusters(|clusters| clusters.note_fenced(address)));
    }

    /// Records the cluster and the members that the node at `address` reports. Returns `false` if its cluster is passed over, or
    /// if there is a conflict.
    pub(crate) fn learn(&self, address: &str, status: &v1::StatusResponse) -> bool {
        let clusters = self.change_clusters(|clusters| clusters.note(address, self.nodes.is_seed(address), status));
        if clusters.conflict().is_some() || clusters.passes_over(address) {
            return false;
        }

        // A standby of the archive lists only itself, perhaps under the name of a member.
        if !status.system_id.is_empty() && status.recovery.is_none() {
            self.nodes.note_status(address, status);
            self.note_reached(address, status);
            self.lock_timeout().learn(status);
        }
        true
    }

    fn change_clusters(&self, change: impl FnOnce(&mut Clusters)) -> MutexGuard<'_, Clusters> {
        let mut clusters = self.clusters.lock();
        let before = (clusters.moves(), clusters.conflict());
        change(&mut clusters);

        if before != (clusters.moves(), clusters.conflict()) {
            *self.reached.lock() = KnownAddresses::default();
            // Wakes the calls that wait for a primary, so that they search again or fail.
            self.view.send_modify(|view| *view = View::of(view.epoch + 1, None));
        }
        clusters
    }

    /// The timeline of the known primary; zero if there is none, or if it is only known from a redirect.
    pub(crate) fn timeline(&self) -> u32 {
        self.view.with(|view| view.primary.as_ref().map_or(0, |primary| primary.timeline))
    }

    /// The address at which the member `name` answers; `None` if it never did.
    pub(crate) fn reached(&self, name: &str) -> Option<String> {
        self.reached.lock().address(name).map(str::to_owned)
    }

    /// Records which member answers at `address`.
    fn note_reached(&self, address: &str, status: &v1::StatusResponse) {
        let named = |name: &str| status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name));
        let Some(member) = named(&status.answered_by) else { return };
        let addresses = self.nodes.addresses();
        let mut reached = self.reached.lock();
        reached.retain(|name| named(name).is_some(), &addresses);
        reached.note(&member.name, &member.address, address, Instant::now());
    }

    /// Why the last search found no primary.
    pub(crate) fn no_primary_reason(&self) -> String {
        self.no_primary_reason.lock().clone()
    }

    /// Like [`Self::no_primary_reason`], but `None` while a primary is known.
    pub(crate) fn why_no_primary(&self) -> Option<String> {
        self.view.with(|view| view.primary.is_none()).then(|| self.no_primary_reason())
    }

    fn log_change(&self, name: &str, address: &str) {
        let before = std::mem::replace(&mut *self.last_found.lock(), name.to_owned());
        if !before.is_empty() && before != name {
            tracing::info!(before, now = name, address, "the primary has changed");
        }
    }

    fn set_no_primary_reason(&self, text: String) {
        *self.no_primary_reason.lock() = text;
    }

    fn found(&self, primary: Primary) {
        tracing::debug!(name = primary.name, address = primary.address, timeline = primary.timeline, "primary found");
        self.log_change(&primary.name, &primary.address);
        self.choose(primary);
    }

    /// Sends the calls for the primary to this node.
    fn choose(&self, primary: Primary) {
        self.note_primary_confirmed();
        self.view.send_modify(|view| *view = View::of(view.epoch + 1, Some(primary)));
    }
}

#[cfg(test)]
mod tests {
    use understudy_api::convert;

    use super::*;
    use crate::{Builder, Security};

    #[tokio::test(start_paused = true)]
    async fn a_primary_that_was_just_found_is_doubted_before_the_earliest_failover() {
        let (address, options) = ("127.0.0.1:1".to_owned(), Options::default());
        let builder = Builder::new([address.clone()], options.clone(), Security::new()).unwrap();
        let locator = Locator::new(Nodes::new(&builder).unwrap(), &options);
        let shortest = Some(convert::duration_from_millis(250));
        let adaptive_timeout = Some(v1::AdaptiveTimeoutStatus { shortest, ..Default::default() });
        locator.lock_timeout().learn(&v1::StatusResponse { adaptive_timeout, ..Default::default() });
        locator.found(Primary { name: "n1".to_owned(), address, timeline: 1 });
        assert!(locator.is_settled());
        tokio::time::advance(Duration::from_millis(200)).await;
        assert!(!locator.is_settled());

        locator.lock_timeout().note_needless_search(Instant::now());
        assert!(locator.is_settled(), "a slow primary is not asked more often");
    }
}
