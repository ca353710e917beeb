//! Clients that use transactions, two-phase commit, watches, slots, expiry and locks, and the checks of what they saw.
//!
//! These clients repeat a request under its request id until they get an answer. Every commit therefore has a known
//! position, and a replay in the order of the LSNs gives the only correct results. They run if
//! [`Load::applications`](crate::workload::Load::applications) is set. The checks assume that no operator accepts a
//! loss, also not by mode `async`.
//!
//! | module | what it contains |
//! |---|---|
//! | [`clients`] | the clients |
//! | [`generate`] | random transactions |
//! | [`model`] | a second, simple implementation of transactions |
//! | [`replay`] | checks transactions and two-phase commit |
//! | [`watches`] | checks what the watchers received |
//! | [`slots`] | checks what the consumer of a slot received, and the position of the slot |
//! | [`lifetimes`] | checks expiry, leases and locks |

pub mod clients;
pub mod generate;
pub mod lifetimes;
pub mod model;
pub mod replay;
pub mod slots;
pub mod watches;

use std::collections::BTreeMap;
use std::fmt;

use understudy_types::{Lsn, Position};

use self::lifetimes::Lifetime;
use self::replay::{Action, Call};
use self::slots::{Event, Slot};
use self::watches::Stream;
use crate::history::{History, Nanos};

/// Only recorded calls change the keys with this prefix.
const MODELLED: &str = "txn/";
/// All keys with this prefix have a TTL or a lease.
const EXPIRING: &str = "expiring/";

/// What the clients have recorded.
#[derive(Debug, Clone, Default)]
pub struct Applications {
    pub calls: Vec<Call>,
    pub streams: Vec<Stream>,
    pub slots: Vec<Slot>,
    /// Whether the nodes have kept no WAL for slots at some time, because of a setting or a full disk.
    pub may_lose_slots: bool,
    pub lifetimes: Vec<Lifetime>,
    /// The violations that a client noticed itself.
    pub noticed: Vec<Violation>,
    /// The numbers of events that leave no other record, by name.
    pub events: BTreeMap<&'static str, u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A valid request is not refused permanently, and a healthy cluster answers it.
    Answered,
    /// Every position that a client has seen is in the final timeline history.
    Durable,
    /// An operation comes after all that had completed before it began.
    RealTime,
    /// Branches and results are those of the replay.
    Results,
    /// A repeated request gets the first answer, and no two requests share a commit.
    ExactlyOnce,
    /// No commit changes what a prepared transaction has read or written.
    Locked,
    /// A transaction is listed as prepared until it is finished, and no longer.
    Listed,
    /// A watcher receives exactly the committed changes, in order.
    Watched,
    /// The consumer of a slot receives exactly the committed changes, in order.
    Consumed,
    /// A slot is never beyond the positions that its consumer has confirmed.
    SlotNotAhead,
    /// A slot keeps every acknowledged confirmation, and its WAL.
    SlotKept,
    /// A key or lease lasts for its TTL from the time at which the request was sent.
    NotEarly,
    /// A key or lease ends after its TTL, or when it is revoked.
    Ends,
    /// A lock has one holder at a time, tokens rise, and an old token allows no write.
    Fenced,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    pub text: String,
}

impl Rule {
    fn violated(self, text: String) -> Violation {
        Violation { rule: self, text }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rule {:?}: {}", self.rule, self.text)
    }
}

pub fn check(history: &History) -> Vec<Violation> {
    let mut violations = history.applications.noticed.clone();
    let commits = replay::check(history, &mut violations);
    watches::check(history, &commits, &mut violations);
    slots::check(history, &commits, &mut violations);
    lifetimes::check(history, &mut violations);
    violations
}

impl Applications {
    /// The positions of the calls that have made a commit.
    pub fn commits(&self) -> impl Iterator<Item = Position> {
        self.calls.iter().filter(|call| call.commits()).map(|call| call.answer.position)
    }

    /// The times of the answers that every later operation must see, each with its LSN.
    pub fn completed(&self) -> impl Iterator<Item = (Nanos, Lsn)> + Clone {
        let calls = self.calls.iter().filter(|call| call.is_linearizable());
        calls.map(|call| (call.answer.returned, call.answer.position.lsn))
    }

    /// How many operations of each kind ran.
    pub fn counts(&self) -> BTreeMap<&'static str, u64> {
        let mut counts = self.events.clone();
        let mut add = |name, count: usize| *counts.entry(name).or_default() += count as u64;
        for call in &self.calls {
            let name = match call.action {
                Action::Txn(_) if call.answer.succeeded => "txn then",
                Action::Txn(_) => "txn otherwise",
                Action::Commit(_) => "plain commit",
                Action::Read(..) => "read-only txn",
                Action::Prepare { .. } if call.answer.succeeded => "prepare",
                Action::Prepare { .. } => "prepare otherwise",
                Action::Finish { commit: true, .. } => "commit prepared",
                Action::Finish { commit: false, .. } => "rollback prepared",
            };
            add(name, 1);
            add("repeated request", usize::from(call.repeated.is_some()));
        }
        for message in self.streams.iter().flat_map(|stream| &stream.messages) {
            add("watched change", message.changes.len());
        }
        for slot in &self.slots {
            add("slot lost", usize::from(slot.is_lost));
            for event in &slot.events {
                match event {
                    Event::Began(stream) => {
                        add("start from slot", 1);
                        add("consumed change", stream.messages.iter().map(|message| message.changes.len()).sum());
                    }
                    Event::Confirmed { answer, .. } => add("confirmation", usize::from(answer.is_some())),
                }
            }
        }
        for tenure in self.lifetimes.iter().filter_map(|lifetime| lifetime.tenure.as_ref()) {
            add("lock", 1);
            add("fenced write", tenure.writes.len());
        }
        counts
    }
}

#[cfg(test)]
mod tests;
