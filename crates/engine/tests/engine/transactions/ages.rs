//! The retention time of five minutes continues over promotions and restarts.

use understudy_engine::Step;
use understudy_types::{Lsn, WatchExt};

use super::rig::*;

/// Passes two minutes, and returns the horizon.
async fn pass(rig: &Rig, cluster_serves: bool, scans_from: Option<Lsn>) -> Lsn {
    for _ in 0..1_200 {
        rig.move_clock_ms(100);
        rig.engine.age_history(cluster_serves, scans_from);
    }
    rig.advance_ms(0).await;
    rig.engine.horizon().get()
}

async fn write(rig: &Rig) -> Lsn {
    rig.run(vec![Step::put("a", "1")]).await.unwrap();
    rig.visible()
}

#[tokio::test]
async fn history_ages_over_promotions_and_restarts_but_not_in_an_outage() {
    // INV-NO-COST: history ages only while clients can read it, whichever process is the primary.
    let mut rig = Rig::new();
    let written = write(&rig).await;
    assert!(pass(&rig, true, None).await < written);
    rig.fail_over();
    assert!(pass(&rig, false, None).await < written);
    rig.fail_over();
    assert!(pass(&rig, true, None).await < written);

    let younger = write(&rig).await;
    rig.restart().await;
    assert!((written..younger).contains(&pass(&rig, true, None).await));
}

#[tokio::test]
async fn a_new_primary_keeps_the_history_of_a_scan_that_has_just_ended() {
    let mut rig = Rig::new();
    let scan = write(&rig).await;
    write(&rig).await;
    for _ in 0..4 {
        pass(&rig, true, Some(scan)).await;
        rig.fail_over();
    }
    assert_eq!(pass(&rig, true, None).await, scan);
}
