//! Checks that nothing expires early, and that locks exclude each other.
//!
//! A TTL counts from the time at which the client sent its request, and an end from the time at which any client learned
//! of it. Both times are on the clients' clock, so the checks need no tolerance.

use std::collections::BTreeMap;

use understudy_types::{Lsn, Position};

use super::{Rule, Violation};
use crate::checker::Floor;
use crate::history::{History, Nanos};

/// A key with a TTL or a lease.
#[derive(Debug, Clone, Default)]
pub struct Lifetime {
    pub key: String,
    pub value: String,
    /// `None` if the lease ended before the key could be attached.
    pub written: Option<Position>,
    /// The key must last until this time: the TTL after the last acknowledged request, or the time of a revocation.
    pub promised: Nanos,
    /// When the owner was told that the lease or the lock was gone.
    pub found_gone: Option<Nanos>,
    pub revoked: Option<Position>,
    /// Set if the key is the lock.
    pub tenure: Option<Tenure>,
}

/// The time in which a client holds the lock.
#[derive(Debug, Clone, Default)]
pub struct Tenure {
    pub invoked: Nanos,
    pub acquired: Nanos,
    pub token: Lsn,
    /// The commits that succeeded under the condition that the lock still has this token.
    pub writes: Vec<Position>,
}

pub fn check(history: &History, violations: &mut Vec<Violation>) {
    // When a watcher first received each deletion.
    let mut deletions: BTreeMap<(&[u8], Lsn), Nanos> = BTreeMap::new();
    let changes = history.applications.streams.iter().flat_map(|stream| stream.expiring_changes());
    for (message, change) in changes.filter(|(_, change)| change.value.is_none()) {
        let first = deletions.entry((&change.key, message.position.lsn)).or_insert(Nanos::MAX);
        *first = message.received.min(*first);
    }
    for lifetime in &history.applications.lifetimes {
        let key = lifetime.key.as_bytes();
        let deleted = lifetime.written.and_then(|at| deletions.range((key, at.lsn)..=(key, Lsn::MAX)).next());
        let gone = deleted.map(|(_, received)| *received).into_iter().chain(lifetime.found_gone).min();
        if let Some(gone) = gone.filter(|gone| *gone < lifetime.promised) {
            let early_us = (lifetime.promised - gone) / 1_000;
            violations.push(Rule::NotEarly.violated(format!("a key ended {early_us} us early: {lifetime:?}")));
        }
        let writes = lifetime.tenure.iter().flat_map(|tenure| &tenure.writes);
        let mut positions = lifetime.written.iter().chain(&lifetime.revoked).chain(writes);
        if let Some(lost) = positions.find(|position| history.timelines.position(**position) != position.lsn) {
            violations.push(Rule::Durable.violated(format!("a failover took back {lost}: {lifetime:?}")));
        }
    }
    check_tenures(&history.applications.lifetimes, violations);
}

fn check_tenures(lifetimes: &[Lifetime], violations: &mut Vec<Violation>) {
    let mut holders: Vec<(Lsn, &Lifetime, &Tenure)> = lifetimes
        .iter()
        .filter_map(|lifetime| Some((lifetime.written?.lsn, lifetime, lifetime.tenure.as_ref()?)))
        .collect();
    holders.sort_by_key(|(written, ..)| *written);
    let tokens = Floor::new(holders.iter().map(|(_, _, tenure)| (tenure.acquired, tenure.token)));
    for ((_, old, old_tenure), (taken, new, new_tenure)) in holders.iter().zip(holders.iter().skip(1)) {
        let problems = [
            (new_tenure.acquired < old.promised, "the lock has two holders"),
            (new_tenure.token <= old_tenure.token.max(tokens.before(new_tenure.invoked)), "the token does not rise"),
            (old_tenure.writes.iter().any(|write| write.lsn > *taken), "an old token allowed a write"),
        ];
        for (_, problem) in problems.into_iter().filter(|(is_found, _)| *is_found) {
            violations.push(Rule::Fenced.violated(format!("{problem}: first {old:?}, then {new:?}")));
        }
    }
}
