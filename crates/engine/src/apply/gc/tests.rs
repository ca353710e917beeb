use super::*;

fn lsn(lsn: u64) -> Lsn {
    Lsn::new(lsn)
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn retention(history: u64, request_ids: u64) -> HistoryRetention {
    let retention = HistoryRetention::default();
    retention.set_history(seconds(history));
    retention.set_request_ids(seconds(request_ids));
    retention
}

#[test]
fn defaults_are_five_minutes_and_one_hour() {
    assert_eq!(
        (HistoryRetention::default().history(), HistoryRetention::default().request_ids()),
        (seconds(300), seconds(3_600))
    );
}

/// A commit of 10 bytes is made each second and is visible at once. Horizons never cover anything younger than the
/// retention time, and they lag by no more than the intervals of samples and horizons.
#[test]
fn history_is_kept_for_the_retention_time_and_little_longer() {
    let (start, retention) = (Instant::now(), retention(100, 1_000));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1_000));
    let mut appended = Vec::new();
    for second in 0..2_000_u64 {
        let visible = lsn(1_000 + 10 * second);
        horizons.note_commit(visible);
        let Some(horizon) = horizons.next(start + seconds(second), visible, &retention) else { continue };
        let age = |below: Lsn| second - below.get().saturating_sub(1_000) / 10;
        assert!((100..=111).contains(&age(horizon.versions_below)), "at {second}: {horizon:?}");
        let requests_below = horizon.requests_below;
        assert!(
            !requests_below.is_valid() || (1_000..=1_061).contains(&age(requests_below)),
            "at {second}: {horizon:?}"
        );
        appended.push((second, horizon));
    }
    assert_eq!(appended[0].0, 100);
    assert!(appended.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 5), "at most every twentieth of the retention");
    assert!(appended.len() > 300, "{}", appended.len());
    assert!(horizons.held_here.lowered.0.len() <= 22 && horizons.visible_for_requests.0.len() <= 22);
}

#[test]
fn an_idle_primary_stops_appending_horizons() {
    let (start, retention) = (Instant::now(), retention(100, 1_000));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1_000));
    horizons.note_commit(lsn(2_000));
    // Each horizon extends the WAL and becomes visible itself.
    let mut visible = lsn(2_000);
    let mut appended = Vec::new();
    for second in 0..10_000 {
        if let Some(horizon) = horizons.next(start + seconds(second), visible, &retention) {
            visible = visible.advance(40);
            appended.push((second, horizon));
        }
    }
    let expected = [
        (100, GcHorizon { versions_below: lsn(2_000), requests_below: Lsn::INVALID }),
        (1_000, GcHorizon { versions_below: lsn(2_040), requests_below: lsn(2_000) }),
    ];
    assert_eq!(appended, expected);
}

#[test]
fn a_horizon_never_passes_the_visible_lsn() {
    let (start, retention) = (Instant::now(), retention(1, 1));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1_000));
    for second in 0..100 {
        horizons.note_commit(lsn(2_000 + second));
        let appended = horizons.next(start + seconds(second), lsn(1_500), &retention);
        assert!(appended.is_none_or(|appended| appended.versions_below == lsn(1_500)), "{appended:?}");
    }
}

#[test]
fn a_new_primary_never_lowers_the_horizon() {
    let (start, retention) = (Instant::now(), retention(10, 10));
    let appended = GcHorizon { versions_below: lsn(5_000), requests_below: lsn(1_000) };
    let mut horizons = Horizons::new(appended, lsn(6_000));
    for second in 0..10 {
        assert_eq!(horizons.next(start + seconds(second), lsn(4_000), &retention), None);
    }
    let next = horizons.next(start + seconds(10), lsn(4_000), &retention);
    assert_eq!(next, Some(GcHorizon { versions_below: lsn(5_000), requests_below: lsn(4_000) }));
}

/// A commit is made each second. A scan runs from second 50 to second 5,000.
#[test]
fn history_is_kept_for_a_running_scan_and_for_the_retention_time_after_it() {
    let (start, retention) = (Instant::now(), retention(100, 1_000));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1));
    for second in 0..5_200 {
        match second {
            50 => retention.set_needed(None, Some(lsn(1_050))),
            5_000 => retention.set_needed(None, None),
            _ => {}
        }
        horizons.note_commit(lsn(1_000 + second));
        horizons.next(start + seconds(second), lsn(1_000 + second), &retention);
        match second {
            200..5_100 => assert_eq!(horizons.appended.versions_below, lsn(1_050), "at {second}"),
            5_120.. => assert!(horizons.appended.versions_below >= lsn(6_000), "at {second}"),
            5_100.. => {}
            _ => assert!(horizons.appended.versions_below <= lsn(1_050), "at {second}"),
        }
    }
}

#[test]
fn a_scan_at_an_old_position_stops_the_horizon_at_once() {
    let (start, retention) = (Instant::now(), retention(100, 1_000));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1));
    for second in 0..1_000 {
        if second == 500 {
            retention.set_needed(Some(lsn(1_420)), None);
        }
        horizons.note_commit(lsn(1_000 + second));
        horizons.next(start + seconds(second), lsn(1_000 + second), &retention);
        assert!(horizons.appended.versions_below <= lsn(1_420), "at {second}");
    }
    assert_eq!(horizons.appended.versions_below, lsn(1_420));
}

/// A commit is made each minute, and a scan at the first one never ends. Returns the minute in which it fails.
fn end_of_hold(is_on_standby: bool, standby_delay: Option<Duration>) -> u64 {
    let (start, retention) = (Instant::now(), retention(600, 1_000));
    standby_delay.into_iter().for_each(|delay| retention.set_standby_delay(delay));
    let scan = Some(lsn(1_000));
    retention.set_needed(scan.filter(|_| !is_on_standby), scan.filter(|_| is_on_standby));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1));
    let has_failed = |minute: &u64| {
        horizons.note_commit(lsn(1_000 + minute));
        horizons.next(start + seconds(60 * minute), lsn(1_000 + minute), &retention);
        horizons.appended.versions_below > lsn(1_000)
    };
    (0..10_000).find(has_failed).expect("the hold ends")
}

#[test]
fn a_scan_holds_history_for_a_day_at_most() {
    assert_eq!([end_of_hold(false, None), end_of_hold(true, None)], [1_440 + 72; 2]);
}

#[test]
fn the_delay_limits_only_scans_on_standbys_and_never_shortens_the_retention_time() {
    let [none, hour, two_days] = [0, 3_600, 172_800].map(|delay| Some(seconds(delay)));
    assert_eq!([none, hour, two_days].map(|delay| end_of_hold(true, delay)), [10 + 1, 60 + 3, 2_880 + 144]);
    assert_eq!([none, hour, two_days].map(|delay| end_of_hold(false, delay)), [1_440 + 72; 3]);
}

#[test]
fn a_longer_retention_time_stops_the_horizon() {
    let (start, retention) = (Instant::now(), retention(10, 10));
    let mut horizons = Horizons::new(GcHorizon::default(), lsn(1));
    let mut next = |second: u64| {
        horizons.note_commit(lsn(100 + second));
        horizons.next(start + seconds(second), lsn(100 + second), &retention)
    };
    let appended: Vec<_> = (0..20).filter_map(&mut next).collect();
    assert_eq!(appended.last().map(|appended| appended.versions_below), Some(lsn(109)));
    retention.set_history(seconds(100));
    retention.set_request_ids(seconds(100));
    assert!((20..109).filter_map(&mut next).next().is_none());
    assert!((109..130).filter_map(&mut next).next().is_some());
}
