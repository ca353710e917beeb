//! Quorum confirmation: does a majority of voters still accept this node as the primary?
//!
//! The primary keeps one [`Confirmation`] for each timeline that it opens. In a round it sends a heartbeat to every voter,
//! and each voter answers whether it has sealed a newer timeline. A promotion needs a majority that has sealed. So as
//! long as a majority has not sealed, no newer primary can have acknowledged anything (INV-LINEAR, INV-SEALED). Clocks
//! of different nodes are never compared. A paused process is safe too, because every answer belongs to a round.
//!
//! ```text
//! round        4 sent at 100   5 sent at 200   6 sent at 250 for a read that arrived at 250
//! this voter   confirms        confirms        confirms
//! b            confirms 5   -> also confirms 4, because the answer was given after 4 was sent
//! c            no answer
//! confirmed_round() = 5; the read waits for 6; commits may be acknowledged until 200 + primary_timeout
//! ```
//!
//! With `linearizable_reads = lease` an answer may also grant a lease ([`crate::reads::read_lease`]). Leases are counted in the
//! same way: a majority of the current voters is needed, and this node counts as one of them until it seals.
//!
//! An answer never counts for a round that was started after the heartbeat that it answers. A later refusal does not revoke
//! an earlier confirmation, because the confirmation was true when it was given.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smallvec::SmallVec;
use understudy_types::{NodeId, TimelineId};

use crate::state::majority;

/// Rounds whose send time is remembered. Beyond this number, every second one is dropped. The send time of an older
/// round then stands in for a newer one, which only makes the primary more careful.
const ROUNDS_MAX: usize = 256;

/// The confirmations that one primary has received on one timeline.
#[derive(Debug, Clone)]
pub struct Confirmation {
    me: NodeId,
    timeline: TimelineId,
    voters: BTreeSet<NodeId>,
    /// This node has sealed a newer timeline and no longer confirms itself.
    sealed: bool,
    newest: Option<u64>,
    /// When the first round was sent.
    first_at_ms: Option<u64>,
    /// The newest round that each voter confirmed, including this node.
    confirmed: BTreeMap<NodeId, u64>,
    /// For each other voter, the time until which its lease counts.
    granted_until_ms: BTreeMap<NodeId, u64>,
    /// Started rounds and their send times, in order. At most [`ROUNDS_MAX`]; only the first one may be confirmed
    /// already.
    sent: VecDeque<(u64, u64)>,
}

/// Whether a node that sealed `sealed` confirms a primary that opened `timeline`. A node persists its seal before it
/// gives the first answer that depends on it (INV-SEALED).
pub fn confirms(sealed: TimelineId, timeline: TimelineId) -> bool {
    timeline > TimelineId::NONE && sealed <= timeline
}

impl Confirmation {
    /// `me` is the primary that opened `timeline`. It confirms itself if it is one of `voters`.
    pub fn new(me: NodeId, timeline: TimelineId, voters: BTreeSet<NodeId>) -> Self {
        Self {
            me,
            timeline,
            voters,
            sealed: false,
            newest: None,
            first_at_ms: None,
            confirmed: BTreeMap::new(),
            granted_until_ms: BTreeMap::new(),
            sent: VecDeque::with_capacity(ROUNDS_MAX),
        }
    }

    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// Starts round `round` at `now_ms`. Round numbers increase, possibly with gaps; a round that is not newer is
    /// ignored.
    pub fn start_round(&mut self, round: u64, now_ms: u64) {
        if self.newest.is_some_and(|newest| round <= newest) {
            return;
        }
        self.newest = Some(round);
        self.first_at_ms.get_or_insert(now_ms);
        if self.sent.len() >= ROUNDS_MAX {
            let mut index = 0_usize;
            self.sent.retain(|_| {
                index += 1;
                index % 2 == 1
            });
        }
        self.sent.push_back((round, now_ms));
        if self.voters.contains(&self.me) && !self.sealed {
            self.confirmed.insert(self.me, round);
        }
        self.drop_old_rounds();
    }

    /// Handles the answer of `voter` to heartbeat number `round`. Heartbeats are numbered in the order in which they are sent,
    /// and not every heartbeat starts a round, so an answer counts for all rounds up to its number. Answers of nodes that
    /// are not voters are ignored.
    pub fn on_reply(&mut self, voter: NodeId, round: u64, confirmed: bool) {
        let Some(newest) = self.newest else { return };
        if !confirmed || voter == self.me || !self.voters.contains(&voter) {
            return;
        }
        let round = round.min(newest);
        let highest = self.confirmed.entry(voter).or_insert(round);
        *highest = round.max(*highest);
        self.drop_old_rounds();
    }

    /// Records a lease that `voter` granted and that counts until `until_ms` ([`crate::reads::read_lease::counted_until_ms`]). A
    /// shorter grant does not shorten an earlier one. Grants of nodes that are not voters are ignored.
    pub fn on_grant(&mut self, voter: NodeId, until_ms: u64) {
        if voter != self.me && self.voters.contains(&voter) {
            let latest = self.granted_until_ms.entry(voter).or_insert(until_ms);
            *latest = until_ms.max(*latest);
        }
    }

    /// Drops all leases, because the cluster no longer uses them.
    pub fn forget_grants(&mut self) {
        self.granted_until_ms.clear();
    }

    /// The time until which a majority of voters has granted a lease; `None` without a majority. In a cluster with one
    /// voter the lease never ends.
    pub fn leased_until_ms(&self) -> Option<u64> {
        let own = (self.voters.contains(&self.me) && !self.sealed).then_some(u64::MAX);
        self.reached_by_majority(self.granted_until_ms.values().copied().chain(own))
    }

    /// Replaces the voters. Confirmations of nodes that stay voters remain valid, because majorities of two successive
    /// voter sets share a node (see [`crate::members::membership`]).
    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        self.confirmed.retain(|node, _| voters.contains(node));
        self.granted_until_ms.retain(|node, _| voters.contains(node));
        self.voters = voters;
        self.drop_old_rounds();
    }

    /// This node has sealed a newer timeline: from now on it does not confirm itself.
    pub fn seal(&mut self) {
        self.sealed = true;
    }

    /// The newest round that a majority of voters has confirmed. Each of them had not sealed a newer timeline at some
    /// moment after the round was sent, so reads that arrived before the round was started may be answered.
    pub fn confirmed_round(&self) -> Option<u64> {
        self.reached_by_majority(self.confirmed.values().copied())
    }

    /// When the newest confirmed round was sent, or a slightly earlier time.
    pub fn confirmed_at_ms(&self) -> Option<u64> {
        let confirmed = self.confirmed_round()?;
        self.sent.iter().rev().find(|(round, _)| *round <= confirmed).map(|(_, at_ms)| *at_ms)
    }

    /// The time until which the primary may acknowledge commits: `primary_timeout_ms` after the newest confirmed round
    /// was *sent*. `None` if no round is confirmed yet.
    pub fn confirmed_until_ms(&self, primary_timeout_ms: u64) -> Option<u64> {
        self.confirmed_at_ms().map(|at_ms| at_ms.saturating_add(primary_timeout_ms))
    }

    /// The value of [`crate::health::observation::NodeReport::confirmed`] in the primary's heartbeats: false if no majority has
    /// confirmed the primary for `primary_timeout_ms`. The time starts with the first round, so that a new primary does
    /// not count as unconfirmed before a voter could answer.
    pub fn is_confirmed(&self, now_ms: u64, primary_timeout_ms: u64) -> bool {
        let since_ms = self.confirmed_at_ms().or(self.first_at_ms);
        since_ms.is_none_or(|since_ms| now_ms < since_ms.saturating_add(primary_timeout_ms))
    }

    /// The highest value that a majority has reached, given at most one value for each voter.
    fn reached_by_majority(&self, values: impl Iterator<Item = u64>) -> Option<u64> {
        // Each round asks this several times, so a cluster of a usual size does not allocate.
        let mut values: SmallVec<[u64; 7]> = values.collect();
        values.sort_unstable_by(|a, b| b.cmp(a));
        values.get(majority(self.voters.len()) - 1).copied()
    }

    /// Drops the send times that are older than the newest confirmed round.
    fn drop_old_rounds(&mut self) {
        let Some(confirmed) = self.confirmed_round() else { return };
        while self.sent.get(1).is_some_and(|(round, _)| *round <= confirmed) {
            self.sent.pop_front();
        }
    }
}

#[cfg(test)]
mod tests;
