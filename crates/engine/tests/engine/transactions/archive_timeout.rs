//! Which records start `archive_timeout`, and that nothing restarts it (INV-NO-COST).

use std::sync::Arc;
use std::time::Duration;

use understudy_engine::{Action, RetentionSettings, Slot, SlotAction, Step};
use understudy_types::{LeaseId, WatchExt};

use super::rig::*;
use crate::common::*;

#[tokio::test]
async fn the_timeout_continues_over_a_promotion_and_a_restart() {
    // The second clock is behind the one that wrote the commit.
    for (restarts, passed_s) in [(false, 3_600), (false, -10), (true, 3_600)] {
        let mut rig = Rig::new();
        rig.run(vec![Step::put("a", "1")]).await.unwrap();
        rig.shift_wall_s(passed_s);
        if restarts {
            rig.restart().await;
        } else {
            rig.fail_over();
        }
        rig.engine.set_retention(RetentionSettings::default());

        let ended = tokio::time::timeout(NEVER, wait_visible(&rig.engine, SIZE.log_start().advance(SIZE.get())));
        tokio::select! {
            () = rig.engine.switch_segments_after(Duration::from_secs(3_600)) => panic!("it is the primary"),
            ended = ended => assert!(ended.is_ok(), "restart: {restarts}, after {passed_s} s"),
        }
    }
}

#[tokio::test]
async fn housekeeping_ends_no_segment_and_is_no_backlog() {
    let rig = Rig::new();
    let lease = LeaseId::new(7);
    let slot = |action| Action::Slot("s".parse().unwrap(), Arc::new(action));
    rig.run(vec![put_for("a", ttl_ms(1_000_000))]).await.unwrap();
    rig.execute(request(1), Action::Grant { lease, ttl: Duration::from_secs(500) }).await.unwrap();
    rig.execute(request(2), slot(SlotAction::Create { slot: Slot::default(), slots_max: 1 })).await.unwrap();
    let position = rig.engine.switch_segment(deadline()).await.unwrap().unwrap();

    let housekeeping = async {
        rig.move_clock_ms(400_000);
        rig.engine.horizon().wait_for(|horizon| horizon.is_valid()).await.unwrap();
        rig.execute(None, Action::KeepAlive(lease)).await.unwrap();
        rig.execute(None, slot(SlotAction::Advance { position, is_lazy: true })).await.unwrap();
    };
    tokio::select! {
        () = rig.engine.switch_segments_after(Duration::from_millis(1)) => panic!("it is the primary"),
        () = housekeeping => {}
    }
    assert!(rig.engine.safe().get() > position.lsn);
    assert!(rig.engine.is_only_housekeeping_from(position.lsn));
    assert!(!rig.engine.is_only_housekeeping_from(SIZE.log_start()));

    rig.run(vec![Step::put("b", "1")]).await.unwrap();
    assert!(!rig.engine.is_only_housekeeping_from(position.lsn));
}
