//! Who holds the memory of one class of answers, and whose turn it is.
//!
//! **A connection gets more while it holds less than is free**, whatever the size of the answer. One connection thus gets half, and
//! a few slow ones leave room for the others. Of those that wait, the one that holds the least goes first.
//!
//! Many clients that do not read can still fill a class, and only the end of a connection takes back what HTTP/2 has
//! buffered. While calls wait and such clients hold more than half, they are therefore disconnected: the largest first, and
//! only as many as necessary.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

/// A client that takes nothing for this long, while a scan waits for its other scans, is itself waiting for that scan.
pub(super) const DEADLOCK_AFTER: Duration = Duration::from_secs(2);
/// A client that takes nothing for this long has stalled.
pub(super) const STALL_MAX: Duration = Duration::from_secs(3);
/// So has a client that leaves one message for this long, whatever else it takes.
pub(super) const UNSENT_MAX: Duration = Duration::from_secs(30);
/// Pings and keep-alives, which are smaller, do not count as progress.
const PROGRESS_BYTES_MIN: u64 = 16 << 10;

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

pub(super) type Address = Option<SocketAddr>;

#[derive(Default)]
pub(super) struct Ledger {
    bytes_max: usize,
    bytes: usize,
    holders: BTreeMap<Address, Holder>,
    /// The holders that have waiters.
    waiting: BTreeSet<Address>,
    last_id: u64,
    pub is_supervised: bool,
}

#[derive(Default)]
struct Holder {
    bytes: usize,
    /// By the tiers that wait, and by the id of the grant. The limits of requests and streams bound them.
    waiters: [BTreeMap<u64, Waiter>; 2],
    /// The last id when it began to wait, or was served. Connections that hold the same take turns by it.
    turn: u64,
    /// When the connection got each message that it has not sent yet, by the id of the grant.
    unsent: BTreeMap<u64, Instant>,
    connection: Option<Arc<dyn Connection>>,
    /// When progress was last seen, and the sent bytes at that time.
    progress: Option<(Instant, u64)>,
}

struct Waiter {
    bytes: usize,
    refusal: Option<oneshot::Sender<usize>>,
}

impl Ledger {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// If this holds, no call of the connection waits in this tier, and no call of a connection that holds less.
    pub fn has_room(&self, tier: Tier, address: Address) -> bool {
        let limit = match tier {
            Tier::Encoded => 2 * self.bytes_max,
            Tier::Unread => self.bytes_max,
            Tier::Spare => self.bytes_max / 2,
        };
        self.bytes + self.holders.get(&address).map_or(0, |holder| holder.bytes) < limit
    }

    pub fn has_waiters(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn add(&mut self, address: Address, bytes: usize) {
        self.bytes += bytes;
        self.holders.entry(address).or_default().bytes += bytes;
    }

    /// The result is closed when the bytes are granted. A refusal sends the bytes that the connection holds.
    pub fn enqueue(&mut self, address: Address, id: u64, tier: Tier, bytes: usize) -> oneshot::Receiver<usize> {
        let (refusal, refused) = oneshot::channel();
        let holder = self.holders.entry(address).or_default();
        holder.waiters[tier as usize].insert(id, Waiter { bytes, refusal: Some(refusal) });
        if self.waiting.insert(address) {
            holder.turn = id;
        }
        self.serve(tier);
        refused
    }

    pub fn note_unsent(&mut self, address: Address, id: u64, connection: Option<Arc<dyn Connection>>) {
        if let Some(holder) = self.holders.get_mut(&address) {
            holder.unsent.insert(id, Instant::now());
            holder.connection = connection;
        }
    }

    /// Ends the wait of `id`, or takes back its `bytes`.
    pub fn release(&mut self, address: Address, id: u64, bytes: usize) {
        let Some(holder) = self.holders.get_mut(&address) else { return };
        if !holder.waiters.iter_mut().any(|waiters| waiters.remove(&id).is_some()) {
            self.bytes -= bytes;
            holder.bytes -= bytes;
            holder.unsent.remove(&id);
        }
        if !holder.has_waiters() {
            self.waiting.remove(&address);
            if holder.bytes == 0 {
                self.holders.remove(&address);
            }
        }

        self.serve(Tier::Unread);
        self.serve(Tier::Encoded);
    }

    fn serve(&mut self, tier: Tier) {
        while let Some(address) = self.next_in(tier).filter(|address| self.has_room(tier, *address)) {
            let turn = self.next_id();
            let holder = self.holders.entry(address).or_default();
            let Some((_, waiter)) = holder.waiters[tier as usize].pop_first() else { return };
            holder.turn = turn;
            if !holder.has_waiters() {
                self.waiting.remove(&address);
            }
            self.add(address, waiter.bytes);
        }
    }

    fn next_in(&self, tier: Tier) -> Option<Address> {
        let holders = self.waiting.iter().filter_map(|address| self.holders.get_key_value(address));
        let in_tier = holders.filter(|(_, holder)| !holder.waiters[tier as usize].is_empty());
        in_tier.min_by_key(|(_, holder)| (holder.bytes, holder.turn)).map(|(address, _)| *address)
    }

    /// Returns the connections to close. If `is_for_scans`, it refuses the calls that wait for their own connection.
    pub fn end_stalls(&mut self, now: Instant, is_for_scans: bool) -> Vec<Arc<dyn Connection>> {
        // Each client with unsent messages, for how long it has taken nothing, and whether one of them is overdue.
        let mut slow = Vec::new();
        for holder in self.holders.values_mut() {
            let Some(unsent_for) = holder.unsent.values().min().map(|since| now - *since) else { continue };
            let idle_for = holder.idle_for(now).min(unsent_for);
            slow.push((holder, idle_for, unsent_for >= UNSENT_MAX));
        }
        slow.retain(|(_, idle_for, is_overdue)| *idle_for >= DEADLOCK_AFTER || *is_overdue);
        slow.sort_by_key(|(holder, ..)| Reverse(holder.bytes));

        let has_stalled = |idle_for, is_overdue| idle_for >= STALL_MAX || is_overdue;
        let stalled = slow.iter().filter(|(_, idle_for, is_overdue)| has_stalled(*idle_for, *is_overdue));
        let mut stalled_bytes: usize = stalled.map(|(holder, ..)| holder.bytes).sum();
        let mut slow_bytes: usize = slow.iter().map(|(holder, ..)| holder.bytes).sum();
        let mut remaining = self.bytes;
        let mut closing = Vec::new();
        for (holder, idle_for, is_overdue) in slow {
            // It would have no room even if all other clients took their answers. It may be waiting for one of its answers before it
            // reads the others.
            let blocks_itself = holder.has_waiters() && slow_bytes + holder.bytes >= self.bytes_max;
            // If other slow clients help to fill the class, their disconnection comes first.
            let may_get_room = slow_bytes >= self.bytes_max && holder.bytes < self.bytes_max / 2;
            if blocks_itself && is_for_scans && !may_get_room {
                holder.refuse_waiters();
            }

            // Slow clients may hold half. The other half turns over without a disconnection.
            let blocks_all = remaining >= self.bytes_max && stalled_bytes > self.bytes_max / 2;
            let is_stuck = blocks_itself && !is_for_scans && is_overdue && idle_for >= STALL_MAX;
            if is_stuck || (blocks_all && has_stalled(idle_for, is_overdue)) {
                remaining -= holder.bytes;
                stalled_bytes -= holder.bytes;
                slow_bytes -= holder.bytes;
                closing.extend(holder.connection.clone());
            }
        }
        closing
    }
}

impl Holder {
    fn has_waiters(&self) -> bool {
        !self.waiters.iter().all(BTreeMap::is_empty)
    }

    /// Each stays in the queue until its call has woken up, so that it is released like any other.
    fn refuse_waiters(&mut self) {
        for refusal in self.waiters.iter_mut().flat_map(BTreeMap::values_mut).filter_map(|it| it.refusal.take()) {
            refusal.send(self.bytes).ok();
        }
    }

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
