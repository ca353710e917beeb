//! Counts the bytes of answers, and grants them in the order of arrival.
//!
//! **An answer waits only for answers of its own class.** The classes are the small and the large ones of each [`Kind`], and each has
//! a limit of its own. So a large answer never delays a small one, and paused scans delay only other scans, once their class is full.
//!
//! A reservation is granted while its class is below the limit, whatever its size. A connection that holds half of the limit is
//! passed over, so one slow client delays nobody else.
//!
//! Several clients that do not read can still fill a class, and only the end of a connection takes back what HTTP/2 has
//! buffered. While calls wait and such clients hold more than half, they are therefore disconnected: the largest first, and
//! only as many as necessary.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};
use understudy_api::error::RpcError;
use understudy_rules::resources::memory::answer_classes;

use super::SMALL_BYTES_MAX;

/// The memory for pages has room for those of so many paused scans.
const PAUSED_SCANS: usize = 256;
/// The pages that a standby fetches for its clients are smaller.
const LARGE_PAGE_BYTES_MIN: usize = 512 << 10;

/// A client that takes nothing for this long has stalled.
pub(super) const STALL_MAX: Duration = Duration::from_secs(3);
/// So has a client that leaves one message for this long, whatever else it takes.
pub(super) const UNSENT_MAX: Duration = Duration::from_secs(30);
/// Pings and keep-alives, which are smaller, do not count as progress.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The connection of a client.
pub trait Connection: Send + Sync {
    /// Counts from the beginning of the connection.
    fn sent_bytes(&self) -> u64;
    /// Drops all that is not sent yet. May be called repeatedly.
    fn close(&self);
}

#[derive(Clone, Copy)]
pub(super) enum Tier {
    /// A message that is small, or cannot be read again. It is in memory already, so it may use twice the limit.
    Encoded,
    /// An answer that is read when it has its memory.
    Unread,
    /// What can also be read later, or in parts. It never waits, and leaves half of the limit to the others.
    Spare,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The client waits for it.
    Answer,
    /// A part of a longer scan. The client may pause for an hour before it takes the page.
    Page,
}

#[derive(Clone, Copy)]
enum Class {
    Small,
    Large,
    Page,
    /// Has one large value.
    LargePage,
}

type Address = Option<SocketAddr>;

pub struct AnswerPool {
    /// By [`Class`].
    classes: [Mutex<State>; 4],
    page_bytes: usize,
}

#[derive(Default)]
struct State {
    bytes_max: usize,
    bytes: usize,
    holders: BTreeMap<Address, Holder>,
    /// By the tiers that wait, and by the id of the grant. The limits of requests and streams bound them.
    waiting: [BTreeMap<u64, Waiter>; 2],
    last_id: u64,
    is_supervised: bool,
}

#[derive(Default)]
struct Holder {
    bytes: usize,
    /// When the connection got each message that it has not sent yet, by the id of the grant.
    unsent: BTreeMap<u64, Instant>,
    connection: Option<Arc<dyn Connection>>,
    /// When progress was last seen, and the sent bytes at that time.
    progress: Option<(Instant, u64)>,
}

struct Waiter {
    address: Address,
    bytes: usize,
    /// Dropping it wakes the waiter.
    _granted: oneshot::Sender<()>,
}

impl AnswerPool {
    /// `bytes_max` is the limit of large answers, from which those of the other classes follow.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        let limits = answer_classes(bytes_max);
        let classes = limits.map(|bytes_max| Mutex::new(State { bytes_max, ..State::default() }));
        Arc::new(Self { classes, page_bytes: limits[Class::Page as usize] / PAUSED_SCANS })
    }

    /// Accounts with the same `address` share the limit of one connection.
    pub fn account(self: &Arc<Self>, address: Option<SocketAddr>, connection: Option<Arc<dyn Connection>>) -> Account {
        Account { pool: Arc::clone(self), address, connection }
    }

    pub fn held_bytes(&self) -> usize {
        self.classes.iter().map(|state| state.lock().bytes).sum()
    }

    fn class_of(&self, kind: Kind, bytes: usize) -> Class {
        match kind {
            Kind::Answer if bytes <= SMALL_BYTES_MAX => Class::Small,
            Kind::Answer => Class::Large,
            // Beside its keys and values, a page needs up to as much for its entries.
            Kind::Page if bytes <= LARGE_PAGE_BYTES_MIN.max(2 * self.page_bytes) => Class::Page,
            Kind::Page => Class::LargePage,
        }
    }

    fn lock(&self, class: Class) -> MutexGuard<'_, State> {
        self.classes[class as usize].lock()
    }

    /// Runs while calls wait.
    async fn supervise(self: Arc<Self>, class: Class) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let stalled = {
                let mut state = self.lock(class);
                if !state.has_waiters() {
                    state.is_supervised = false;
                    return;
                }
                state.connections_to_close(Instant::now())
            };
            for connection in stalled {
                connection.close();
            }
        }
    }
}

impl State {
    fn limit(&self, tier: Tier) -> usize {
        match tier {
            Tier::Encoded => 2 * self.bytes_max,
            Tier::Unread => self.bytes_max,
            Tier::Spare => self.bytes_max / 2,
        }
    }

    /// If this holds, no call of the tier waits that could be served, so a new one overtakes nobody.
    fn has_room(&self, tier: Tier, address: Address) -> bool {
        let limit = self.limit(tier);
        self.bytes < limit && self.holders.get(&address).map_or(0, |holder| holder.bytes) < limit / 2
    }

    fn has_waiters(&self) -> bool {
        !self.waiting.iter().all(BTreeMap::is_empty)
    }

    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn add(&mut self, address: Address, bytes: usize) {
        self.bytes += bytes;
        self.holders.entry(address).or_default().bytes += bytes;
    }

    fn release(&mut self, address: Address, id: u64, bytes: usize) {
        self.bytes -= bytes;
        if let Some(holder) = self.holders.get_mut(&address) {
            holder.bytes -= bytes;
            holder.unsent.remove(&id);
            if holder.bytes == 0 {
                self.holders.remove(&address);
            }
        }

        self.serve(Tier::Unread);
        self.serve(Tier::Encoded);
    }

    fn serve(&mut self, tier: Tier) {
        let mut from = 0;
        while self.bytes < self.limit(tier) {
            let mut waiting = self.waiting[tier as usize].range(from..);
            let Some((&id, waiter)) = waiting.find(|(_, waiter)| self.has_room(tier, waiter.address)) else { return };
            let Waiter { address, bytes, .. } = *waiter;

            self.add(address, bytes);
            self.waiting[tier as usize].remove(&id);
            from = id;
        }
    }

    fn connections_to_close(&mut self, now: Instant) -> Vec<Arc<dyn Connection>> {
        // Each stalled client, and whether it is both idle and overdue.
        let mut stalled = Vec::new();
        for (address, holder) in &mut self.holders {
            let Some(unsent_for) = holder.unsent.values().min().map(|since| now - *since) else { continue };
            let is_idle = holder.idle_for(now).min(unsent_for) >= STALL_MAX;
            let is_overdue = unsent_for >= UNSENT_MAX;
            if is_idle || is_overdue {
                stalled.push((address, &*holder, is_idle && is_overdue));
            }
        }
        stalled.sort_by_key(|(_, holder, _)| Reverse(holder.bytes));

        let mut remaining = self.bytes;
        let mut stalled_bytes: usize = stalled.iter().map(|(_, holder, _)| holder.bytes).sum();
        let mut closing = Vec::new();
        for (address, holder, is_stuck) in stalled {
            // Slow clients may hold half. The other half turns over without a disconnection.
            let blocks_all = remaining >= self.bytes_max && stalled_bytes > self.bytes_max / 2;
            // The client may be waiting for one of its answers before it reads the others.
            let blocks_itself = is_stuck
                && holder.bytes >= self.bytes_max / 2
                && self.waiting.iter().flat_map(BTreeMap::values).any(|waiter| waiter.address == *address);
            if blocks_all || blocks_itself {
                remaining -= holder.bytes;
                stalled_bytes -= holder.bytes;
                closing.extend(holder.connection.clone());
            }
        }
        closing
    }
}

impl Holder {
    fn idle_for(&mut self, now: Instant) -> Duration {
        let sent = self.connection.as_ref().map_or(0, |connection| connection.sent_bytes());
        match self.progress {
            Some((since, before)) if sent.abs_diff(before) < PROGRESS_BYTES_MIN => now - since,
            Some(_) | None => {
                self.progress = Some((now, sent));
                Duration::ZERO
            }
        }
    }
}

/// The access of one connection to the pool.
#[derive(Clone)]
pub struct Account {
    pool: Arc<AnswerPool>,
    address: Address,
    connection: Option<Arc<dyn Connection>>,
}

impl Account {
    /// For a message that is encoded already.
    pub fn try_hold(&self, bytes: usize) -> Result<Grant, RpcError> {
        self.try_reserve(Kind::Answer, Tier::Encoded, bytes).ok_or_else(|| self.refusal(Kind::Answer, bytes))
    }

    /// Like [`Self::try_hold`], but waits.
    pub async fn hold(self, bytes: usize) -> Grant {
        self.reserve(Kind::Answer, Tier::Encoded, bytes).await
    }

    /// Like [`Grant::send`], for a conversion of a message that had a grant.
    pub fn send_converted(&self, message: Bytes) -> Bytes {
        let class = self.pool.class_of(Kind::Answer, message.len());
        let id = self.pool.lock(class).next_id();
        self.grant(class, id, 0).send(message)
    }

    /// The keys and values of a page of a scan. One entry may go beyond it.
    pub(super) fn page_bytes(&self) -> usize {
        self.pool.page_bytes
    }

    pub(super) fn refusal(&self, kind: Kind, bytes: usize) -> RpcError {
        let bytes_max = self.pool.lock(self.pool.class_of(kind, bytes)).bytes_max;
        RpcError::node_busy("the read", bytes_max, "bytes of answers wait for their clients")
    }

    pub(super) fn try_reserve(&self, kind: Kind, tier: Tier, bytes: usize) -> Option<Grant> {
        let class = self.pool.class_of(kind, bytes);
        let mut state = self.pool.lock(class);
        if !state.has_room(tier, self.address) {
            return None;
        }
        state.add(self.address, bytes);
        Some(self.grant(class, state.next_id(), bytes))
    }

    /// Whether an ordinary page could be read ahead.
    pub(super) fn has_spare_page(&self) -> bool {
        self.pool.lock(Class::Page).has_room(Tier::Spare, self.address)
    }

    fn grant(&self, class: Class, id: u64, bytes: usize) -> Grant {
        Grant { account: self.clone(), class, id, bytes, watcher: None }
    }

    pub(super) async fn reserve(&self, kind: Kind, tier: Tier, bytes: usize) -> Grant {
        let class = self.pool.class_of(kind, bytes);
        let (sender, granted) = oneshot::channel();
        let (id, was_supervised) = {
            let mut state = self.pool.lock(class);
            let id = state.next_id();
            state.waiting[tier as usize].insert(id, Waiter { address: self.address, bytes, _granted: sender });
            state.serve(tier);
            (id, std::mem::replace(&mut state.is_supervised, true))
        };
        // If the caller gives up, dropping this leaves the queue.
        let grant = self.grant(class, id, bytes);

        if !was_supervised {
            tokio::spawn(Arc::clone(&self.pool).supervise(class));
        }
        granted.await.ok();
        grant
    }
}

/// Reserved bytes. Dropping the grant returns them.
pub struct Grant {
    account: Account,
    class: Class,
    id: u64,
    bytes: usize,
    /// Tells a [`HeldPages`](super::HeldPages) that this grant still exists.
    pub(super) watcher: Option<watch::Receiver<()>>,
}

impl Grant {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts `message` instead of the reserved bytes, until the result is dropped.
    pub fn attach(mut self, message: Bytes) -> Bytes {
        drop(self.resize(message.len()));
        Bytes::from_owner(Counted { message, _grant: self })
    }

    /// Like [`Self::attach`], for a message that from now on waits only for its client.
    pub fn send(mut self, message: Bytes) -> Bytes {
        let Self { account: Account { address, .. }, id, .. } = self;
        let connection = self.account.connection.clone();
        if let Some(holder) = self.resize(message.len()).holders.get_mut(&address) {
            holder.unsent.insert(id, Instant::now());
            holder.connection = connection;
        }
        Bytes::from_owner(Counted { message, _grant: self })
    }

    fn resize(&mut self, bytes: usize) -> MutexGuard<'_, State> {
        let mut state = self.account.pool.lock(self.class);
        if bytes != self.bytes {
            state.add(self.account.address, bytes);
            state.release(self.account.address, self.id, std::mem::replace(&mut self.bytes, bytes));
        }
        state
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        let mut state = self.account.pool.lock(self.class);
        let was_waiting = state.waiting.iter_mut().any(|waiting| waiting.remove(&self.id).is_some());
        if !was_waiting {
            state.release(self.account.address, self.id, self.bytes);
        }
    }
}

struct Counted {
    message: Bytes,
    _grant: Grant,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}
