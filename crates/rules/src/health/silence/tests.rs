use proptest::prelude::*;

use super::*;

const MINUTE_MS: u64 = 60_000;

/// A node that observes the primary.
struct Observer {
    state: ClusterState,
    watch: SilenceWatch,
    now_ms: u64,
    heard_at_ms: u64,
    /// Whether the primary was overdue clearly before `primary_timeout`.
    has_suspected: bool,
    mistakes: u32,
}

impl Observer {
    fn new() -> Self {
        let (settings, watch) = (Settings::of_new_cluster(), SilenceWatch::default());
        Self {
            state: ClusterState { settings, ..ClusterState::default() },
            watch,
            now_ms: 0,
            heard_at_ms: 0,
            has_suspected: false,
            mistakes: 0,
        }
    }

    fn calm() -> Self {
        let mut observer = Self::new();
        assert_eq!(observer.heartbeats_for(15_000), 250);
        observer
    }

    /// Returns the timeout.
    fn check(&mut self) -> u64 {
        let silence_ms = self.now_ms - self.heard_at_ms;
        let short_ms = self.watch.check(&self.state, silence_ms, self.now_ms);
        self.has_suspected |= short_ms.is_some_and(|short_ms| (short_ms..990).contains(&silence_ms));
        short_ms.unwrap_or(self.state.settings.primary_timeout_ms)
    }

    fn silence_for(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.now_ms += 10;
            self.check();
        }
    }

    fn heartbeat_after(&mut self, ms: u64) -> u64 {
        self.silence_for(ms);
        self.mistakes +=
            u32::from(self.watch.on_heartbeat(&self.state.settings, self.now_ms - self.heard_at_ms, self.now_ms));
        self.heard_at_ms = self.now_ms;
        self.check()
    }

    fn heartbeats_for(&mut self, ms: u64) -> u64 {
        for _ in 0..ms / HEARTBEAT_MS {
            self.heartbeat_after(HEARTBEAT_MS);
        }
        self.check()
    }
}

#[test]
fn the_timeout_starts_at_the_upper_bound_for_each_primary() {
    let mut observer = Observer::new();
    for _ in 0..2 {
        assert_eq!([0, 3_000, 6_000, 3_000].map(|ms| observer.heartbeats_for(ms)), [1_000, 800, 400, 250]);
        observer.watch.restart();
    }
}

#[test]
fn a_late_heartbeat_raises_the_timeout_at_once_and_is_forgotten_slowly() {
    let mut observer = Observer::calm();
    assert_eq!([130, 150, 240, 150].map(|ms| observer.heartbeat_after(ms)), [250, 300, 660, 659]);
    assert_eq!([30_000, 30_000, 30_000].map(|ms| observer.heartbeats_for(ms)), [494, 329, 250]);
    assert!(!observer.has_suspected);
}

#[test]
fn a_wrong_suspicion_is_remembered_for_long() {
    let mut observer = Observer::calm();
    assert_eq!(observer.heartbeat_after(300), 1_000);
    assert!(observer.has_suspected);
    observer.watch.restart();
    assert_eq!([3, 12, 9].map(|minutes| observer.heartbeats_for(minutes * MINUTE_MS)), [900, 500, 250]);
    assert_eq!(observer.mistakes, 1);
}

#[test]
fn a_real_failure_is_neither_jitter_nor_a_wrong_suspicion() {
    let mut observer = Observer::calm();
    assert_eq!(observer.heartbeat_after(5_000), 1_000);
    assert_eq!((observer.heartbeats_for(12_000), observer.mistakes), (250, 0));
}

#[test]
fn the_lower_bound_follows_the_settings() {
    let with = |name: &str, value: &str| {
        let changes = [(name.to_owned(), value.to_owned())].into();
        let settings = crate::settings::apply_changes(&Settings::of_new_cluster(), &changes).expect("valid");
        timeout_ms_min(&ClusterState { settings, ..ClusterState::default() })
    };
    assert_eq!(["500ms", "1s", "10s"].map(|value| with("primary_timeout", value)), [250, 250, 2_500].map(Some));
    for (name, value) in [("adaptive_timeout", "off"), ("sync_mode", "async"), ("default_durability", "local")] {
        assert_eq!(with(name, value), None, "{name}");
    }
}

#[test]
fn only_a_planned_pause_leaves_the_timeout_alone() {
    let mut observer = Observer::calm();
    observer.watch.pause(HEARTBEAT_MS);
    for timeout_ms in [250, 300] {
        observer.now_ms += HEARTBEAT_MS;
        assert_eq!(observer.heartbeat_after(0), timeout_ms);
    }
}

proptest! {
    #[test]
    fn a_prolonged_pause_is_not_silence(before_ms in 0..=HEARTBEAT_MS, planned_ms in 0..200u64, pause_ms in 0..1_200u64) {
        let mut observer = Observer::calm();
        observer.silence_for(before_ms);
        observer.watch.pause(planned_ms);
        observer.now_ms += pause_ms;
        observer.check();
        observer.heartbeat_after(10);
        prop_assert!(!observer.has_suspected);
    }

    #[test]
    fn a_pause_of_the_observer_is_not_silence(before_ms in 0..=HEARTBEAT_MS, pause_ms in 0..3_000u64) {
        let mut observer = Observer::calm();
        observer.silence_for(before_ms);
        observer.now_ms += pause_ms;
        observer.check();
        // The heartbeats that arrived during the pause are read a moment later.
        observer.heartbeat_after(CHECK_MS);
        prop_assert!(!observer.has_suspected);
    }

    #[test]
    fn the_timeout_stays_within_its_bounds(gaps_ms in prop::collection::vec(0..1_500u64, 1..20)) {
        let mut observer = Observer::calm();
        for gap_ms in gaps_ms {
            let timeout_ms = observer.heartbeat_after(gap_ms);
            prop_assert!((250..=1_000).contains(&timeout_ms) && timeout_ms >= gap_ms.min(1_000));
        }
    }
}
