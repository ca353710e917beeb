//! Decides an election, and when it gives up WAL.
//!
//! The winner needs all WAL up to the switch point S, and fetches what it lacks. A fetch can fail, or take minutes on a thin link, while the
//! cluster has no primary (INV-ALIVE). So [`decide`] tries the election again without the **sources** of that WAL:
//!
//! | the attempt ends with | the next attempt gives up | when |
//! |---|---|---|
//! | a fetch that [fails](Attempt::fails) | its source | at once; in mode `async`, not [early](Patience::Early) |
//! | no candidate, because none reaches the newest WAL | all nodes with that WAL | not early, unless a fetch was given up |
//! | a fetch that works | all nodes with the WAL to fetch | [late](Patience::Late), unless [that WAL matters](Attempt::needless_sources) |
//!
//! The last attempt that finds a winner decides, or in its place a node that needs no fetch: an [equally fit](Attempt::equally_fit)
//! one, or the [last resort](Attempt::last_resort).
//!
//! Giving up is safe, because every attempt must [qualify](super::qualify) with the
//! nodes that are left: the WAL that it does without has no commit that was acknowledged at `remote_write` or above. In mode
//! `async`, that WAL counts for `max_lag_on_failover`. The folder `transcripts` has an example of each case.

use std::collections::BTreeSet;

use understudy_types::{Lsn, NodeId, SyncMode};

use super::qualify::{Basis, QualifiedReports, may_promote};
use super::rank::{Criterion, NotWinner, Ranking, rank};
use super::{BlockedElection, Decision, Promotion, Reports, new_sync_list, primary_padding};
use crate::health::assess::{Assessment, Handicap};
use crate::health::observation::{FetchOrder, NodeReport};
use crate::state::{ClusterState, Member};

/// What an election still waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Patience {
    /// For connections that may still come, and for a fetch. This holds until `primary_timeout`.
    Early,
    /// Only for a fetch that works. A rehearsal uses this to see how an election ends if the primary stays away.
    ForFetch,
    /// Only for a fetch that it needs.
    Late,
}

/// Decides the election of `state` from `reports`.
///
/// `primary_end` is the last known position of the old primary, dead or alive. Only mode `async` uses this position.
pub fn decide(
    state: &ClusterState,
    reports: &Reports<'_>,
    primary_end: Option<Lsn>,
    nodes: &Assessment,
    patience: Patience,
) -> Result<Decision, BlockedElection> {
    let mut attempt = Attempt { state, reports, nodes, primary_end, given_up: BTreeSet::new() };
    let mut outcome = attempt.choose();

    // Connections may still come. In mode `async` the WAL to fetch may be acknowledged, so the winner keeps trying.
    if patience == Patience::Early && (outcome.is_err() || attempt.is_async()) {
        return outcome;
    }

    // Still counts the sources whose fetch has failed. Their WAL may matter, so a fetch that works is not given up because of them.
    let mut unfailed = attempt.clone();
    let mut decided = outcome.clone();
    loop {
        let sources = match &outcome {
            Ok(Decision::Promote(_)) => return outcome,
            Ok(fetch @ Decision::Fetch { order, ranking }) => {
                let fails = attempt.fails(order);
                let is_late = patience == Patience::Late;

                // The result, if no further attempt finds a winner.
                let last_resort = attempt.last_resort(order);
                let shortcut = is_late.then(|| unfailed.equally_fit(order, ranking)).flatten();
                decided = Ok(last_resort.or(shortcut.clone()).unwrap_or_else(|| fetch.clone()));

                if fails {
                    BTreeSet::from([order.source])
                } else if is_late && shortcut.is_none() {
                    let needless = unfailed.needless_sources(order);
                    unfailed.given_up.extend(&needless);
                    needless
                } else {
                    BTreeSet::new()
                }
            }
            Err(_) => attempt.nodes_with_newest_wal(),
        };
        if sources.is_empty() {
            return decided;
        }

        attempt.give_up(sources);
        outcome = attempt.choose();
    }
}

/// The election without the WAL of some nodes.
#[derive(Clone)]
struct Attempt<'a> {
    state: &'a ClusterState,
    reports: &'a Reports<'a>,
    nodes: &'a Assessment,
    primary_end: Option<Lsn>,
    /// These nodes run and their seals count, but their WAL does not.
    given_up: BTreeSet<NodeId>,
}

impl Attempt<'_> {
    fn is_async(&self) -> bool {
        self.state.sync.mode == SyncMode::Async
    }

    fn qualify(&self) -> Result<QualifiedReports, BlockedElection> {
        let padding = primary_padding(self.state, self.nodes);
        may_promote(self.state, self.reports, &self.given_up, self.primary_end, &padding)
    }

    /// Checks that the reports allow a promotion, and chooses the winner.
    fn choose(&self) -> Result<Decision, BlockedElection> {
        let qualified = self.qualify()?;
        let ranking = rank(self.state, self.reports, &qualified, self.nodes)?;

        // The ranking names a source if the winner is behind S.
        if let Some(source) = ranking.source {
            let election = self.state.newest_timeline();
            let order = FetchOrder { election, winner: ranking.winner, source, until: qualified.switch_lsn };
            return Ok(Decision::Fetch { order, ranking });
        }
        Ok(Decision::Promote(self.promotion(&qualified, ranking)))
    }

    fn give_up(&mut self, sources: BTreeSet<NodeId>) {
        // The old primary has come at least as far as S, so the WAL that is given up counts for `max_lag_on_failover`.
        self.primary_end = self.primary_end.max(self.qualify().ok().map(|qualified| qualified.switch_lsn));
        self.given_up.extend(sources);
    }

    /// Whether a fetch has failed in this election, or the one of `order` is likely to.
    fn fails(&self, order: &FetchOrder) -> bool {
        // Each try may take seconds. Only in mode `async` is the WAL worth a try of every candidate.
        if self.is_async() {
            return self.has_failed_to_fetch(order.winner);
        }

        // The report of a failed fetch names no source, so that fetch may have had another one.
        let has_failed = self.reports.keys().any(|node| self.has_failed_to_fetch(*node));
        // A source with this handicap is a primary from which the standbys have just tried for seconds to get WAL.
        has_failed || self.nodes.of(order.source).is_some_and(|health| health.has(Handicap::WithoutStandbys))
    }

    fn has_failed_to_fetch(&self, node: NodeId) -> bool {
        let has_failed = |report: &&NodeReport| report.health.could_not_fetch == Some(self.state.newest_timeline());
        self.reports.get(&node).is_some_and(has_failed)
    }

    /// Empty unless the reports qualify, because giving up WAL helps only if just a candidate is missing.
    fn nodes_with_newest_wal(&self) -> BTreeSet<NodeId> {
        self.qualify().map(|qualified| qualified.nodes_with(qualified.switch_lsn)).unwrap_or_default()
    }

    /// The nodes that have the WAL of `order`. Empty if that WAL is worth waiting for.
    fn needless_sources(&self, order: &FetchOrder) -> BTreeSet<NodeId> {
        let sources = self.qualify().map(|qualified| qualified.nodes_with(order.until)).unwrap_or_default();

        // Where ordinary commits wait for no standby, this WAL has acknowledged ones. A primary that is stopped in order waits
        // until it has handed all of its WAL over.
        let is_stopping = |source: &NodeId| self.reports[source].is_stopping;
        if self.state.may_lose_commits() || sources.iter().any(is_stopping) { BTreeSet::new() } else { sources }
    }

    /// The ranking prefers nodes whose fetch has not failed, so if the winner's has, no equally healthy candidate is left to try.
    /// A node with all WAL then wins whatever its handicaps, or the healthier ones would try forever.
    fn last_resort(&self, order: &FetchOrder) -> Option<Decision> {
        self.has_failed_to_fetch(order.winner).then(|| self.without_fetch()).flatten().map(Decision::Promote)
    }

    /// The promotion of a candidate that has the WAL of `order`, and has lost in `ranking` only by a preference.
    fn equally_fit(&self, order: &FetchOrder, ranking: &Ranking) -> Option<Decision> {
        let promotion = self.without_fetch().filter(|promotion| promotion.switch_lsn == order.until)?;
        let node = promotion.node;
        if self.state.leaving == Some(node) || !self.state.members.get(&node).is_some_and(Member::is_eligible) {
            return None;
        }

        // The criteria from the priority on are preferences. Those before it concern health, or an operator's request.
        let (_, why) = ranking.rejected.iter().find(|(rejected, _)| *rejected == node)?;
        matches!(why, NotWinner::Outranked { by } if *by >= Criterion::Priority).then_some(Decision::Promote(promotion))
    }

    /// The promotion of the best candidate that has all WAL up to S.
    fn without_fetch(&self) -> Option<Promotion> {
        let qualified = self.qualify().ok()?;
        let mut up_to_date = qualified.clone();
        up_to_date.positions.retain(|_, position| *position >= qualified.switch_lsn);
        let ranking = rank(self.state, self.reports, &up_to_date, self.nodes).ok()?;

        // The new sync list is chosen among all counted nodes, also those that are behind S.
        Some(self.promotion(&qualified, ranking))
    }

    /// The winner of `ranking` must have all WAL up to S.
    fn promotion(&self, qualified: &QualifiedReports, ranking: Ranking) -> Promotion {
        debug_assert!(
            qualified.safe_lsn <= qualified.switch_lsn,
            "INV-DURABLE: a new timeline begins at or above the highest LSN that may have been acknowledged"
        );
        debug_assert!(
            qualified.nodes_with(qualified.switch_lsn).contains(&ranking.winner),
            "INV-DURABLE: the promoted node has all WAL up to the beginning of its timeline"
        );

        Promotion {
            node: ranking.winner,
            incarnation: ranking.incarnation,
            switch_lsn: qualified.switch_lsn,
            safe_lsn: qualified.safe_lsn,
            sync: new_sync_list(self.state, qualified, ranking.winner),
            is_lossy: qualified.basis == Basis::LossAccepted,
            ranking,
        }
    }
}
