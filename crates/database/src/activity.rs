//! Records what the clients of this node do, for `understudy activity`.
//!
//! | module | contents |
//! |---|---|
//! | `session` | one connection: its counters and its open calls |
//! | `current` | the call that this thread is polling, to which any code can add keys and stages |
//! | `stages` | where a call has spent its time |
//! | `commits` | divides the wait of a commit among the disk, the standbys and the store |
//! | `keys` | the sample of keys |
//!
//! An ordinary call allocates nothing here, and locks only its own connection. The lock of the node is for rarer events: a new or
//! closed connection, a sampled key, a lease, a slow call. Code that holds it never locks or drops a session.
//!
//! A forwarded call is recorded only on the node of its client, because the peer port has no sessions.

mod commits;
mod current;
mod keys;
mod session;
mod stages;

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use understudy_member::view::NodeView;
use understudy_rules::access::Name;
use understudy_types::{LeaseId, millis, unix_ms};

use self::commits::CommitLog;
pub use self::current::{OpenCall, current_session, note_caller, note_read, note_write, set_stage};
pub(crate) use self::current::{WatchGuard, note_lease, note_watch, stage};
use self::keys::Sampler;
pub use self::keys::{Sample, ShortKey};
use self::session::RecentCounts;
pub use self::session::{CallKind, CallReport, Counts, Session, SessionReport, Socket};
pub use self::stages::Stage;

/// Counters and samples cover this many seconds, including the present one.
const WINDOW_SECONDS: usize = 10;
const TICK: Duration = Duration::from_secs(1);
/// The closed connections of further clients are added up under a client without a host.
const PAST_CLIENTS_MAX: usize = 2_048;
/// Further leases are not counted.
const LEASES_MAX: usize = 50_000;
const SLOW_CALLS_MAX: usize = 200;
/// A stall makes thousands of calls slow at once. They must neither flood the log nor displace all earlier ones.
const SLOW_CALLS_PER_TICK_MAX: u64 = 5;

/// What the connections of one application have in common.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    pub api: &'static str,
    pub user: Option<Name>,
    pub host: Option<IpAddr>,
    pub agent: String,
}

/// A client, and the address of one of its connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId {
    pub client: Arc<ClientId>,
    pub address: SocketAddr,
}

#[derive(Debug, Clone)]
pub struct SlowCall {
    pub end_unix_ms: i64,
    pub from: ConnectionId,
    pub call: CallReport,
}

/// Contains keys, and has passed no check of a caller.
pub struct Snapshot {
    /// The time that the counts and the samples cover.
    pub window: Duration,
    pub sessions: Vec<SessionReport>,
    /// The counts of connections that have closed, or have changed their user.
    pub past: Vec<(Arc<ClientId>, Counts)>,
    pub leases: BTreeMap<ConnectionId, u64>,
    pub samples: Vec<Sample>,
    pub slow_calls: Vec<SlowCall>,
}

#[derive(Default)]
pub struct Activity {
    /// Zero if no call counts as slow.
    slow_call_ms: AtomicU64,
    sampler: Sampler,
    commits: CommitLog,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    next_session: u64,
    sessions: BTreeMap<u64, Weak<Session>>,
    past: BTreeMap<Arc<ClientId>, RecentCounts>,
    /// Who has granted or renewed each lease last, and when it expires.
    leases: BTreeMap<LeaseId, (ConnectionId, Instant)>,
    /// When each second of the window began, the newest first.
    ticks: VecDeque<Instant>,
    slow_calls: VecDeque<SlowCall>,
    slow_calls_in_tick: u64,
}

impl Activity {
    pub fn set_slow_call_ms(&self, slow_call_ms: u64) {
        self.slow_call_ms.store(slow_call_ms, Ordering::Relaxed);
    }

    /// The connection is listed until the result is dropped.
    pub fn open(
        self: &Arc<Self>,
        api: &'static str,
        address: SocketAddr,
        agent: String,
        socket: Box<dyn Socket>,
    ) -> Arc<Session> {
        let address = SocketAddr::new(address.ip().to_canonical(), address.port());
        let client = Arc::new(ClientId { api, user: None, host: Some(address.ip()), agent });

        let mut state = self.state.lock();
        let number = state.next_session;
        let session = Arc::new(Session::new(Arc::clone(self), number, ConnectionId { client, address }, socket));
        state.next_session += 1;
        state.sessions.insert(number, Arc::downgrade(&session));
        session
    }

    /// Closes the connection from `address`. Returns whether there is one.
    pub fn end_connection(&self, address: SocketAddr) -> bool {
        let mut sessions = self.sessions();
        sessions.retain(|session| session.id().address == address);
        sessions.iter().for_each(|session| session.close());
        !sessions.is_empty()
    }

    pub fn snapshot(&self) -> Snapshot {
        let now = Instant::now();
        // The sessions stay alive until the end, so that none is also counted as a past one.
        let open = self.sessions();
        let sessions = open.iter().map(|session| session.report(now)).collect();
        let samples = self.sampler.samples();

        let state = self.state.lock();
        let mut leases = BTreeMap::new();
        for (holder, _) in state.leases.values().filter(|(_, expires)| *expires > now) {
            *leases.entry(holder.clone()).or_default() += 1;
        }
        let window = state.ticks.back().map_or(TICK, |began| now.duration_since(*began).max(TICK));
        let past = state.past.iter().map(|(client, recent)| (Arc::clone(client), recent.sum())).collect();
        let slow_calls = state.slow_calls.iter().cloned().collect();
        drop(state);

        Snapshot { window, sessions, past, leases, samples, slow_calls }
    }

    /// Moves the window, and follows the progress of commits. Never returns.
    pub async fn run(self: Arc<Self>, view: watch::Receiver<Arc<NodeView>>) {
        let ticking = async {
            loop {
                self.tick();
                sleep(TICK).await;
            }
        };
        futures::future::join(ticking, self.commits.follow(view)).await;
    }

    fn tick(&self) {
        let now = Instant::now();
        self.sessions().iter().for_each(|session| session.tick());
        self.sampler.tick();

        let mut state = self.state.lock();
        state.ticks.push_front(now);
        state.ticks.truncate(WINDOW_SECONDS);
        state.past.values_mut().for_each(RecentCounts::advance);
        state.past.retain(|_, recent| recent.sum() != Counts::default());
        state.leases.retain(|_, (_, expires)| *expires > now);
        let left_out = std::mem::take(&mut state.slow_calls_in_tick).saturating_sub(SLOW_CALLS_PER_TICK_MAX);
        drop(state);

        if left_out > 0 {
            tracing::info!(left_out, "further calls were slow in the last second");
        }
    }

    fn sessions(&self) -> Vec<Arc<Session>> {
        self.state.lock().sessions.values().filter_map(Weak::upgrade).collect()
    }

    fn add_past(&self, client: &Arc<ClientId>, recent: &RecentCounts) {
        let mut state = self.state.lock();
        let has_room = state.past.len() < PAST_CLIENTS_MAX || state.past.contains_key(client);
        let client =
            if has_room { Arc::clone(client) } else { Arc::new(ClientId { api: client.api, ..ClientId::default() }) };
        state.past.entry(client).or_default().merge(recent);
    }

    /// A `ttl` of zero ends the lease.
    fn renew_lease(&self, lease: LeaseId, holder: ConnectionId, ttl: Duration) {
        let Some(expires) = Instant::now().checked_add(ttl) else { return };
        let mut state = self.state.lock();
        if state.leases.len() < LEASES_MAX || state.leases.contains_key(&lease) {
            state.leases.insert(lease, (holder, expires));
        }
    }

    fn is_slow(&self, duration: Duration) -> bool {
        let limit_ms = self.slow_call_ms.load(Ordering::Relaxed);
        limit_ms > 0 && duration >= Duration::from_millis(limit_ms)
    }

    /// The log gets no key, because its readers need no grant.
    fn add_slow_call(&self, from: ConnectionId, report: impl FnOnce() -> CallReport) {
        let mut state = self.state.lock();
        state.slow_calls_in_tick += 1;
        if state.slow_calls_in_tick > SLOW_CALLS_PER_TICK_MAX {
            return;
        }
        drop(state);

        let call = report();
        let stages = call.stages.iter().map(|(stage, time)| format!("{} {} ms", stage.as_str(), time.as_millis()));
        tracing::info!(
            method = call.method,
            took_ms = millis(call.duration),
            stages = stages.collect::<Vec<_>>().join(", "),
            user = from.client.user.as_ref().map(Name::as_str),
            client = %from.address,
            "slow call"
        );

        let mut state = self.state.lock();
        state.slow_calls.push_front(SlowCall { end_unix_ms: unix_ms(), from, call });
        state.slow_calls.truncate(SLOW_CALLS_MAX);
    }
}

#[cfg(test)]
mod tests;
