//! GC horizons: how long history and request ids are kept.
//!
//! The primary decides by service time, and the WAL carries the decision to every node. From time to time the sequencer
//! records the visible LSN. Once such a sample is as old as the retention time, every version that was superseded up to
//! its LSN has been superseded for at least that long. The LSN then becomes the horizon: the sequencer appends it as a
//! record, and each node drops what lies below it when it applies the record. So all nodes refuse the same reads.
//!
//! A scan may take longer than the retention time. While it runs, the samples are lowered to its position, so the
//! horizon stays below it, and stays there for another retention time after its end: enough to continue a broken scan
//! on another node. To limit the space for old versions, a scan on the primary holds the horizon for at most
//! [`HISTORY_HELD_MAX`], and one on a standby for `max_standby_streaming_delay`.
//!
//! A sample is visible and therefore safe: no failover takes it back, and the horizon lies below its own record. A new
//! primary starts with the samples of [`ages`]. An idle primary appends no more
//! horizons once the last one covers the last commit.

pub(crate) mod ages;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use understudy_types::{Lsn, millis};
use understudy_wal::GcHorizon;

/// The default of `history_retention`.
const HISTORY_RETENTION: Duration = Duration::from_secs(5 * 60);
/// The default of `request_id_retention`.
const REQUEST_ID_RETENTION: Duration = Duration::from_secs(60 * 60);
/// How long scans on the primary can keep history, and the default for scans on standbys.
const HISTORY_HELD_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Samples for each retention time. History is kept up to a twentieth longer than configured.
const SAMPLES_PER_RETENTION: u32 = 20;
/// The shortest interval between samples, and between horizons.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The retention times of the cluster settings, and what running scans need. All may change at any time.
#[derive(Debug)]
pub(crate) struct HistoryRetention {
    history_ms: AtomicU64,
    request_ids_ms: AtomicU64,
    own_scans: Scans,
    standby_scans: Scans,
}

/// The running scans of some nodes.
#[derive(Debug)]
struct Scans {
    /// Their lowest position; the highest LSN if there is none.
    needed_from: AtomicU64,
    held_ms_max: AtomicU64,
}

impl Default for Scans {
    fn default() -> Self {
        Self { needed_from: AtomicU64::new(u64::MAX), held_ms_max: AtomicU64::new(millis(HISTORY_HELD_MAX)) }
    }
}

impl Default for HistoryRetention {
    fn default() -> Self {
        let (history_ms, request_ids_ms) = (AtomicU64::new(0), AtomicU64::new(0));
        let retention =
            Self { history_ms, request_ids_ms, own_scans: Scans::default(), standby_scans: Scans::default() };
        retention.set_history(HISTORY_RETENTION);
        retention.set_request_ids(REQUEST_ID_RETENTION);
        retention
    }
}

impl HistoryRetention {
    pub(crate) fn set_history(&self, retention: Duration) {
        self.history_ms.store(millis(retention), Ordering::Relaxed);
    }

    pub(crate) fn set_request_ids(&self, retention: Duration) {
        self.request_ids_ms.store(millis(retention), Ordering::Relaxed);
    }

    pub(crate) fn set_needed(&self, here: Option<Lsn>, by_standbys: Option<Lsn>) {
        for (scans, from) in [(&self.own_scans, here), (&self.standby_scans, by_standbys)] {
            scans.needed_from.store(from.unwrap_or(Lsn::MAX).get(), Ordering::Relaxed);
        }
    }

    pub(crate) fn set_standby_delay(&self, delay: Duration) {
        self.standby_scans.held_ms_max.store(millis(delay), Ordering::Relaxed);
    }

    pub(crate) fn history(&self) -> Duration {
        Duration::from_millis(self.history_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn request_ids(&self) -> Duration {
        Duration::from_millis(self.request_ids_ms.load(Ordering::Relaxed))
    }
}

fn sample_interval(retention: Duration) -> Duration {
    (retention / SAMPLES_PER_RETENTION).max(SAMPLE_INTERVAL_MIN)
}

/// Samples of the visible LSN, oldest first: one that is older than the retention time, and about
/// [`SAMPLES_PER_RETENTION`] newer ones. They are lowered to what scans need.
#[derive(Debug, Default)]
struct VisibleSamples(VecDeque<(Instant, Lsn)>);

impl VisibleSamples {
    fn record(&mut self, now: Instant, visible: Lsn, retention: Duration) {
        let is_new = self.0.back().is_none_or(|(taken, lsn)| {
            visible > *lsn && now.saturating_duration_since(*taken) >= sample_interval(retention)
        });
        if is_new {
            self.0.push_back((now, visible));
        }
    }

    /// Lowers all samples to `needed_from` at most.
    fn hold(&mut self, needed_from: Lsn) {
        self.0.iter_mut().for_each(|(_, lsn)| *lsn = needed_from.min(*lsn));
    }

    /// The highest LSN that has been visible, and not needed by any scan, for at least `retention`; invalid if there is
    /// none.
    fn visible_for(&mut self, now: Instant, retention: Duration) -> Lsn {
        let is_old = |(taken, _): &(Instant, Lsn)| now.saturating_duration_since(*taken) >= retention;
        while self.0.get(1).is_some_and(is_old) {
            self.0.pop_front();
        }
        self.0.front().filter(|sample| is_old(sample)).map_or(Lsn::INVALID, |(_, lsn)| *lsn)
    }
}

/// The history that one group of [`Scans`] keeps.
#[derive(Debug, Default)]
struct HeldHistory {
    lowered: VisibleSamples,
    /// Not lowered, to find out what the scans have held for too long.
    plain: VisibleSamples,
}

impl HeldHistory {
    /// Takes a sample, and returns the highest horizon that the scans and `retention` allow.
    fn allowed(&mut self, now: Instant, visible: Lsn, retention: Duration, scans: &Scans) -> Lsn {
        let needed_from = Lsn::new(scans.needed_from.load(Ordering::Relaxed));
        let held_max = Duration::from_millis(scans.held_ms_max.load(Ordering::Relaxed)).max(retention);
        self.lowered.hold(needed_from);
        self.lowered.record(now, visible.min(needed_from), retention);
        self.plain.record(now, visible, held_max);
        self.lowered.visible_for(now, retention).max(self.plain.visible_for(now, held_max))
    }
}

/// Decides when the primary of one timeline appends a horizon, and which one.
#[derive(Debug)]
pub(crate) struct Horizons {
    held_here: HeldHistory,
    held_by_standbys: HeldHistory,
    visible_for_requests: VisibleSamples,
    /// The last horizon in the WAL.
    appended: GcHorizon,
    appended_at: Option<Instant>,
    /// End of the last commit. A horizon beyond it would drop nothing more.
    last_commit: Lsn,
}

impl Horizons {
    /// For a timeline that begins with all commits up to `last_commit` in the WAL and with the horizon `appended`.
    pub(crate) fn new(appended: GcHorizon, last_commit: Lsn) -> Self {
        Self {
            held_here: HeldHistory::default(),
            held_by_standbys: HeldHistory::default(),
            visible_for_requests: VisibleSamples::default(),
            appended,
            appended_at: None,
            last_commit,
        }
    }

    pub(crate) fn note_commit(&mut self, lsn: Lsn) {
        self.last_commit = lsn;
    }

    /// The horizon to append now; `None` if none is due. Must be called about once a second.
    pub(crate) fn next(&mut self, now: Instant, visible: Lsn, retention: &HistoryRetention) -> Option<GcHorizon> {
        let (history, request_ids) = (retention.history(), retention.request_ids());
        let allowed_here = self.held_here.allowed(now, visible, history, &retention.own_scans);
        let allowed_by_standbys = self.held_by_standbys.allowed(now, visible, history, &retention.standby_scans);
        self.visible_for_requests.record(now, visible, request_ids);
        let pause = sample_interval(history.min(request_ids));
        if self.appended_at.is_some_and(|appended_at| now.saturating_duration_since(appended_at) < pause) {
            return None;
        }
        let horizon = self.appended.max(GcHorizon {
            versions_below: allowed_here.min(allowed_by_standbys),
            requests_below: self.visible_for_requests.visible_for(now, request_ids),
        });
        let advances = |appended: Lsn, next: Lsn| next > appended && appended < self.last_commit;
        if !advances(self.appended.versions_below, horizon.versions_below)
            && !advances(self.appended.requests_below, horizon.requests_below)
        {
            return None;
        }
        (self.appended, self.appended_at) = (horizon, Some(now));
        Some(horizon)
    }
}

#[cfg(test)]
mod tests;
