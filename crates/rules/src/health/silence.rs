//! The adaptive timeout: how long the primary may be silent before it is suspected, with the setting `adaptive_timeout`.
//!
//! Each voter keeps a [`SilenceWatch`] and reports the resulting timeout in its heartbeats. An election begins early
//! only if a majority of voters finds the primary overdue, so one noisy link changes nothing. The timeout lies between
//! [`timeout_ms_min`] and `primary_timeout`. An event raises the timeout at once, and its effect then fades linearly:
//!
//! | event | raises the timeout to | fades within |
//! |---|---|---|
//! | a new primary or election, or a pause of at least `primary_timeout` | `primary_timeout` | 15 s |
//! | a heartbeat of the primary is late, or the observing node itself is | one heartbeat interval plus four times the delay | 2 min |
//! | an overdue primary is heard again within `primary_timeout` | `primary_timeout` | 30 min |
//!
//! A pause of the observing node raises the timeout by more than the pause adds to the silence, so such a pause
//! causes no early suspicion.
//!
//! No invariant depends on this module, which only lets an election begin sooner: an election is safe at any time.
//! Confirmations, read leases, seals and the sync list use the fixed settings.

use crate::failover::election::after_failure;
use crate::health::assess::{Assessment, Health, Liveness};
use crate::state::{ClusterState, Settings, majority};

/// The time between two heartbeats, in milliseconds.
pub const HEARTBEAT_MS: u64 = 100;
/// The longest planned time between two [checks](SilenceWatch::check), in milliseconds, unless the cluster
/// [is idle](is_idle).
pub const CHECK_MS: u64 = 50;

/// The lower bound of the timeout. It allows for one missing heartbeat, and for a late one after that.
const TIMEOUT_MS_MIN: u64 = HEARTBEAT_MS * 5 / 2;
/// The timeout allows for a delay that is this many times as long as the longest recent delay.
const DELAY_FACTOR: u64 = 4;
/// How long the timeout stays raised after a new primary, an election or a long pause.
const RESTART_FADES_MS: u64 = 15_000;
/// How long the timeout stays raised after a late heartbeat or a late check.
const JITTER_FADES_MS: u64 = 2 * 60_000;
/// How long the timeout stays raised after a wrong suspicion.
const MISTAKE_FADES_MS: u64 = 30 * 60_000;

/// The shortest timeout that `state` allows; `None` if the timeout is always `primary_timeout`.
///
/// The result grows with `primary_timeout`, because a lost packet delays heartbeats for a round trip, and operators
/// match that setting to their round trips.
pub fn timeout_ms_min(state: &ClusterState) -> Option<u64> {
    let settings = &state.settings;
    // Where a failover loses acknowledged commits, a wrong suspicion costs more than a longer outage.
    if !settings.adaptive_timeout || state.may_lose_commits() {
        return None;
    }
    Some(TIMEOUT_MS_MIN.max(settings.primary_timeout_ms / 4))
}

/// Whether an election may begin before `primary_timeout`. Such an election must be able to end without the primary, or
/// it would only prolong the outage.
pub(crate) fn may_elect_early(state: &ClusterState, nodes: &Assessment) -> bool {
    let is_led_by_primary = state.primary().is_some_and(|primary| nodes.raft_leader == Some(primary.node));
    timeout_ms_min(state).is_some() && !is_led_by_primary && after_failure(state, nodes).is_ok()
}

/// The silence after which a majority of voters would suspect the primary now, in milliseconds.
pub fn timeout_in_effect_ms(state: &ClusterState, nodes: &Assessment) -> u64 {
    let voters = state.present_voters();
    let primary = state.primary().map(|primary| primary.node);
    let others = voters.iter().filter(|voter| Some(**voter) != primary).filter_map(|voter| nodes.running(*voter));
    let mut timeouts_ms: Vec<u64> = others.filter_map(|voter| voter.report.peers.short_timeout_ms).collect();
    timeouts_ms.sort_unstable();

    // The voters suspect the primary in the order of their timeouts. The voter that completes a majority decides.
    if let Some(timeout_ms) = timeouts_ms.get(majority(voters.len()) - 1)
        && may_elect_early(state, nodes)
    {
        return *timeout_ms;
    }
    state.settings.primary_timeout_ms
}

/// Whether all voters are healthy and have applied the same WAL, so that one check in each heartbeat interval is
/// enough. A member stops counting as healthy here after a silence of half of `primary_timeout`.
pub fn is_idle(state: &ClusterState, nodes: &Assessment) -> bool {
    let Some(primary) = state.primary().and_then(|primary| nodes.of(primary.node)) else { return false };
    if state.election.is_some() {
        return false;
    }

    let is_healthy =
        |health: &Health| health.liveness == Liveness::Up && health.is_responsive && health.handicaps.is_empty();
    let has_applied_all = |health: &Health| health.report.wal.apply_lsn == primary.report.wal.end.lsn;
    state.members.iter().filter(|(_, member)| member.kind.gets_vote()).all(|(node, member)| {
        nodes.of(*node).is_some_and(|health| is_healthy(health) && (!member.kind.has_data() || has_applied_all(health)))
    })
}

/// A timeout that falls linearly from its peak to zero within `FADES_MS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct FadingTimeout<const FADES_MS: u64> {
    peak_ms: u64,
    /// When the timeout was at its peak.
    since_ms: u64,
}

impl<const FADES_MS: u64> FadingTimeout<FADES_MS> {
    fn at(self, now_ms: u64) -> u64 {
        let elapsed_ms = now_ms.saturating_sub(self.since_ms);
        let left_ms = FADES_MS.saturating_sub(elapsed_ms);
        self.peak_ms.saturating_mul(left_ms) / FADES_MS
    }

    /// Starts to fade again from `peak_ms`, unless the timeout is still higher than that.
    fn raise(&mut self, peak_ms: u64, now_ms: u64) {
        if peak_ms >= self.at(now_ms) {
            *self = Self { peak_ms, since_ms: now_ms };
        }
    }
}

/// The adaptive timeout of one node: the highest of three fading timeouts, one for each kind of event. Times are
/// milliseconds of the node's monotonic clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SilenceWatch {
    after_restart: FadingTimeout<RESTART_FADES_MS>,
    after_jitter: FadingTimeout<JITTER_FADES_MS>,
    after_mistake: FadingTimeout<MISTAKE_FADES_MS>,
    /// The time of the last check; `None` until the first check after a [restart](Self::restart).
    checked_at_ms: Option<u64>,
    /// The time of the last check that found the primary overdue.
    overdue_at_ms: Option<u64>,
    /// The planned time from the last check to the next one; `None` for [`CHECK_MS`].
    pause_ms: Option<u64>,
}

impl SilenceWatch {
    /// Makes the next check raise the timeout to `primary_timeout`, because little is known about the present primary.
    pub fn restart(&mut self) {
        self.checked_at_ms = None;
    }

    /// Records a heartbeat that has arrived `gap_ms` after one in which the same process was a primary. That process
    /// may have been replaced meanwhile. Returns whether the heartbeat shows that a suspicion was wrong.
    pub fn on_heartbeat(&mut self, settings: &Settings, gap_ms: u64, now_ms: u64) -> bool {
        // A suspicion during the gap was a mistake if the fixed `primary_timeout` would have avoided it.
        let was_suspected = self.overdue_at_ms.is_some_and(|at_ms| now_ms.saturating_sub(at_ms) < gap_ms);
        let is_mistake = was_suspected && (TIMEOUT_MS_MIN..settings.primary_timeout_ms).contains(&gap_ms);
        if is_mistake {
            self.after_mistake.raise(settings.primary_timeout_ms, now_ms);
        }

        self.on_interval(settings, gap_ms, HEARTBEAT_MS, now_ms);
        is_mistake
    }

    /// Plans the next check for `ms` after the last one, so that this pause does not count as a delay of this node.
    pub fn pause(&mut self, ms: u64) {
        self.pause_ms = Some(ms.clamp(CHECK_MS, HEARTBEAT_MS));
    }

    /// Returns the present timeout if it is shorter than `primary_timeout`. `silence_ms` is the time since the primary
    /// was last heard. The caller must check every [`CHECK_MS`], or after the planned [pause](Self::pause).
    pub fn check(&mut self, state: &ClusterState, silence_ms: u64, now_ms: u64) -> Option<u64> {
        let settings = &state.settings;

        // A late check shows that this node itself was delayed.
        let expected_ms = self.pause_ms.take().unwrap_or(CHECK_MS);
        if let Some(checked_at_ms) = self.checked_at_ms {
            self.on_interval(settings, now_ms.saturating_sub(checked_at_ms), expected_ms, now_ms);
        }

        // The watch was restarted, by the caller or by a long delay just now.
        if self.checked_at_ms.is_none() {
            self.after_restart.raise(settings.primary_timeout_ms, now_ms);
        }
        self.checked_at_ms = Some(now_ms);

        let timeout_ms = timeout_ms_min(state)?
            .max(self.after_restart.at(now_ms))
            .max(self.after_jitter.at(now_ms))
            .max(self.after_mistake.at(now_ms));
        if timeout_ms >= settings.primary_timeout_ms {
            return None;
        }

        if silence_ms >= timeout_ms {
            self.overdue_at_ms = Some(now_ms);
        }
        Some(timeout_ms)
    }

    /// Records the time between two heartbeats or two checks, and raises the timeout for the delay in it.
    fn on_interval(&mut self, settings: &Settings, interval_ms: u64, expected_ms: u64, now_ms: u64) {
        // An interval that exceeds every timeout is a failure, and says nothing about the jitter.
        if interval_ms >= settings.primary_timeout_ms {
            self.restart();
            return;
        }

        let delay_ms = interval_ms.saturating_sub(expected_ms);
        let peak_ms = (HEARTBEAT_MS + DELAY_FACTOR * delay_ms).min(settings.primary_timeout_ms);
        self.after_jitter.raise(peak_ms, now_ms);
    }
}

#[cfg(test)]
mod tests;
