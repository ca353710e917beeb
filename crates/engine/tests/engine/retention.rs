//! Checkpoints and the removal of WAL (INV-RETAIN).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use understudy_engine::{Action, Engine, EngineFailure, Retention, RetentionSettings, Slot, SlotAction, Write};
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::retention::WalStatus;
use understudy_store::Store;
use understudy_types::{DurabilityLevel, Lsn, Position, SegmentNo, WatchExt};
use understudy_wal::{Record, WalError};

use crate::common::*;
use crate::writes::Submit;

const MIB: u64 = 1 << 20;

fn settings() -> RetentionSettings {
    RetentionSettings {
        wal_keep_size_bytes: MIB,
        max_slot_wal_keep_size_bytes: 0,
        max_wal_size_bytes: 6 * MIB,
        checkpoint_timeout: NEVER,
    }
}

/// Writes about `bytes` and waits until they are visible.
async fn fill(engine: &Engine, bytes: u64) -> Lsn {
    let value = "v".repeat(50_000);
    for number in 0..bytes.div_ceil(50_000) {
        commit(engine, local(vec![put(&format!("key-{}", number % 7), &value)])).await.unwrap();
    }
    make_all_safe(engine).await.lsn
}

async fn wait_for_retention(engine: &Engine, what: &str, wanted: impl FnMut(&Retention) -> bool) -> Retention {
    let mut watched = engine.watch_retention();
    let reached = tokio::time::timeout(NEVER, watched.wait_for(wanted)).await;
    *reached.unwrap_or_else(|_| panic!("timed out waiting for {what}: {:?}", engine.retention())).unwrap()
}

fn boundary(segment: u64) -> Lsn {
    SIZE.start_of(SegmentNo::new(segment))
}

#[tokio::test(flavor = "multi_thread")]
async fn half_of_max_wal_size_starts_a_checkpoint_and_old_wal_is_removed() {
    // INV-RETAIN.
    let disk = Disk::new();
    let engine = disk.open_primary();
    engine.set_retention(settings());
    assert_eq!((engine.retention().oldest, engine.retention().checkpoints), (SIZE.log_start(), 0));
    fill(&engine, 5 * MIB).await;
    wait_for_retention(&engine, "a checkpoint", |retention| retention.checkpoints >= 1).await;
    let end = fill(&engine, 5 * MIB).await;
    let kept = wait_for_retention(&engine, "the next", |retention| retention.checkpoints >= 2).await;
    assert!(kept.checkpoint_at_us.is_some());
    assert!(kept.checkpoint_lsn.saturating_since(SIZE.log_start()) >= 6 * MIB, "{kept:?}");
    let kept = wait_for_retention(&engine, "a removal", |retention| retention.oldest >= boundary(6)).await;
    assert!(kept.segments_removed >= 5, "{kept:?}");
    // `wal_keep_size` is a minimum, and the WAL from the start of redo is kept.
    assert!(end.saturating_since(engine.retention().oldest) >= MIB);
    assert!(engine.retention().oldest <= disk.store.durable_applied().unwrap().lsn);
    assert_eq!(engine.retention().wal_bytes, end.saturating_since(engine.retention().oldest));
    // The node opens after a crash.
    disk.crash(1);
    drop(engine);
    let engine = disk.open();
    assert!(engine.wal().first() > SIZE.log_start());
    assert!(matches!(engine.wal().reader(SIZE.log_start()).read(Lsn::MAX, 10), Err(WalError::Removed { .. })));
    assert_eq!(engine.wal().end().lsn, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeout_starts_a_checkpoint_if_anything_was_written() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let end = fill(&engine, 1).await;
    engine.set_retention(RetentionSettings { checkpoint_timeout: Duration::from_millis(20), ..settings() });
    wait_for_retention(&engine, "a checkpoint", |retention| retention.checkpoint_lsn == end).await;
    let before = engine.retention().checkpoints;
    let more = fill(&engine, 1).await;
    wait_for_retention(&engine, "the next", |retention| retention.checkpoint_lsn == more).await;
    assert_eq!(engine.retention().checkpoints, before + 1, "none in between: nothing was written");
    assert_eq!(disk.store.durable_applied().unwrap().lsn, more);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_other_nodes_need_is_kept_until_released() {
    // INV-RETAIN: WAL is kept for a node that is being seeded.
    let disk = Disk::new();
    let engine = disk.open_primary();
    let hold = engine.hold_wal("a test", boundary(2).advance(100));
    let _later = engine.hold_wal("another test", boundary(7));
    engine.set_retention(settings());
    fill(&engine, 8 * MIB).await;
    wait_for_retention(&engine, "a checkpoint", |retention| retention.checkpoints >= 1).await;
    let kept = wait_for_retention(&engine, "segment 1 gone", |retention| retention.oldest > SIZE.log_start()).await;
    assert_eq!(kept.oldest, boundary(2));
    drop(hold);
    wait_for_retention(&engine, "the rest gone", |retention| retention.oldest >= boundary(6)).await;
}

/// A primary that has kept seven segments only for watches.
async fn keeping_wal_for_watches(disk: &Disk) -> (Engine, RetentionSettings) {
    let engine = disk.open_primary();
    let end = fill(&engine, 8 * MIB).await;
    let settings = RetentionSettings { max_slot_wal_keep_size_bytes: 64 * MIB, ..settings() };
    engine.set_retention(settings);
    let kept = wait_for_retention(&engine, "a pass", |retention| retention.consumer_floor.is_some()).await;
    assert_eq!((kept.checkpoint_lsn, kept.oldest), (end, SIZE.log_start()));
    (engine, settings)
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_for_watches_is_kept_within_its_limit_until_the_horizon_passes_it() {
    // INV-RETAIN.
    let disk = Disk::new();
    let (engine, settings) = keeping_wal_for_watches(&disk).await;
    engine.set_retention(RetentionSettings { max_slot_wal_keep_size_bytes: 5 * MIB, ..settings });
    let kept = wait_for_retention(&engine, "a removal", |retention| retention.oldest > SIZE.log_start()).await;
    assert!((5 * MIB..6 * MIB).contains(&kept.wal_bytes), "{kept:?}");
    engine.set_history_retention(Duration::from_millis(1));
    let mut flushed = engine.wal().flushed();
    let applying_horizons = async {
        loop {
            engine.advance_safe(understudy_types::WatchReceiverExt::get_and_update(&mut flushed));
            flushed.changed().await.unwrap();
        }
    };
    tokio::select! {
        _ = wait_for_retention(&engine, "the rest gone", |retention| retention.oldest >= boundary(7)) => {}
        () = applying_horizons => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tight_disk_takes_only_the_missing_space_from_the_oldest_wal() {
    let disk = Disk::new();
    let (engine, _) = keeping_wal_for_watches(&disk).await;
    let space = DiskSpace::with_reserve(100 * MIB).measured(198 * MIB);
    assert!(!space.refuses_writes);
    engine.set_space(space);
    let kept = wait_for_retention(&engine, "a removal", |retention| retention.oldest > SIZE.log_start()).await;
    assert_eq!(kept.oldest, boundary(3));
    assert_eq!(engine.slot_status(boundary(2)).wal_status, WalStatus::Lost);
    assert_eq!(engine.slot_status(boundary(8)).wal_status, WalStatus::Reserved);

    // A full disk still keeps the last segments.
    engine.set_space(space.measured(0));
    wait_for_retention(&engine, "the rest gone", |retention| retention.oldest >= boundary(7)).await;
    assert_eq!(engine.slot_status(engine.wal().end().lsn).wal_status, WalStatus::Reserved);
}

async fn change_slot(engine: &Engine, action: SlotAction) -> Position {
    let action = Action::Slot("s".parse().unwrap(), Arc::new(action));
    let request = Write::new(action, DurabilityLevel::On);
    engine.execute(request, deadline()).await.unwrap().committed.position
}

/// Moves the GC horizon past the WAL so far, so that watches do not need it. The safe LSN must follow the flushes.
async fn forget_history(engine: &Engine) {
    let (end, mut horizon) = (engine.visible().get().lsn, engine.horizon());
    engine.set_history_retention(Duration::from_millis(1));
    tokio::time::timeout(NEVER, horizon.wait_for(|horizon| *horizon >= end)).await.unwrap().unwrap();
}

/// Waits for a checkpoint of all that is visible, after which the WAL is kept exactly from the segment of `from` on.
async fn assert_kept_from(engine: &Engine, from: Lsn) {
    let (end, start) = (engine.visible().get().lsn, SIZE.start_of(SIZE.segment_of(from)));
    let kept = wait_for_retention(engine, "a removal", |kept| kept.checkpoint_lsn >= end && kept.oldest >= start).await;
    assert_eq!(kept.oldest, start);
}

fn with_bound(max_slot_wal_keep_size_bytes: u64) -> RetentionSettings {
    RetentionSettings { max_slot_wal_keep_size_bytes, checkpoint_timeout: Duration::from_millis(10), ..settings() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_and_a_standby_keep_the_wal_of_a_slot_until_it_moves_or_exceeds_the_bound() {
    // INV-RETAIN.
    let (upstream, disk) = (Disk::new(), Disk::new());
    let (primary, standby) = (upstream.open_primary(), disk.open());
    let _safe = follow_flush(&primary);
    fill(&primary, MIB).await;
    let created = change_slot(&primary, SlotAction::Create { slot: Slot::default(), slots_max: 1 }).await;
    fill(&primary, 2 * MIB).await;
    let later = primary.visible().get();
    fill(&primary, 5 * MIB).await;
    forget_history(&primary).await;
    // The standby gets the slot and its WAL in one go, as it would from the archive.
    standby.set_retention(with_bound(64 * MIB));
    standby.begin_timeline(&primary.wal().history()).unwrap();
    replicate(&primary, &standby);
    make_all_safe(&standby).await;
    primary.set_retention(with_bound(64 * MIB));
    for engine in [&primary, &standby] {
        assert_kept_from(engine, created.lsn).await;
        assert_eq!(engine.slot_status(created.lsn).wal_status, WalStatus::Extended);
    }

    change_slot(&primary, SlotAction::Advance { position: later, is_lazy: false }).await;
    assert_kept_from(&primary, later.lsn).await;
    assert_eq!(primary.slot_status(later.lsn).wal_status, WalStatus::Reserved);

    let hold = primary.hold_wal("a test", later.lsn);
    primary.set_retention(with_bound(2 * MIB));
    assert_eq!(primary.slot_status(later.lsn).wal_status, WalStatus::Unreserved);
    drop(hold);
    wait_for_retention(&primary, "the bound", |kept| kept.oldest > later.lsn).await;
    assert_eq!(primary.slot_status(later.lsn).wal_status, WalStatus::Lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_for_other_members_is_kept_within_the_bound() {
    // INV-RETAIN.
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    let end = fill(&engine, 8 * MIB).await;
    forget_history(&engine).await;
    engine.set_members_need(Some(boundary(2).advance(100)));
    engine.set_retention(with_bound(64 * MIB));
    assert_kept_from(&engine, boundary(2)).await;
    let fillers = records(&engine).into_iter().filter(|it| it.record == Record::Filler && it.start > boundary(4));
    let padding: u64 = fillers.map(|filler| filler.end.saturating_since(filler.start)).sum();
    engine.set_retention(with_bound(end.saturating_since(boundary(4)) - padding));
    assert_kept_from(&engine, boundary(4)).await;
    engine.set_members_need(None);
    wait_for_retention(&engine, "the rest gone", |retention| retention.oldest >= boundary(7)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn padding_counts_against_no_consumer_also_after_a_restart() {
    // INV-NO-COST: with an archive, a quiet cluster writes far more padding than commits.
    let disk = Disk::new();
    let engine = disk.open_primary();
    let safe = follow_flush(&engine);
    let needed = fill(&engine, 3 * MIB / 2).await;
    for _ in 0..8 {
        barrier(&engine).await;
        engine.switch_segment(deadline()).await.unwrap();
    }
    forget_history(&engine).await;
    engine.set_members_need(Some(needed));
    engine.set_retention(with_bound(2 * MIB));
    assert_kept_from(&engine, needed).await;
    let status = engine.slot_status(needed);
    assert!(status.safe_bytes > 2 * MIB - 10_000, "{status:?}");
    safe.abort();
    engine.stop().unwrap();

    // The last 100,000 bytes that count begin before all the padding.
    let engine = disk.open();
    engine.set_members_need(Some(Lsn::INVALID));
    engine.set_retention(with_bound(100_000));
    let kept = wait_for_retention(&engine, "a floor", |kept| kept.consumer_floor.is_some_and(Lsn::is_valid)).await;
    assert!(kept.consumer_floor < Some(needed), "{kept:?}");
    assert_eq!(kept.oldest, boundary(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_is_needed_since_a_checkpoint_began_is_kept() {
    // INV-RETAIN.
    let disk = Disk::new();
    let (asking, held) = (Arc::new(Mutex::new(None::<Engine>)), Arc::new(Mutex::new(None)));
    let (asks, holds) = (Arc::clone(&asking), Arc::clone(&held));
    let engine = disk.open_flush_watched(move || {
        if let Some(engine) = asks.lock().take() {
            *holds.lock() = Some(engine.hold_wal("a test", boundary(2)));
        }
    });
    promote(&engine);
    *asking.lock() = Some(engine.clone());
    engine.set_retention(settings());
    fill(&engine, 8 * MIB).await;
    let kept = wait_for_retention(&engine, "segment 1 gone", |retention| retention.oldest > SIZE.log_start()).await;
    assert_eq!(kept.oldest, boundary(2));
    drop(held.lock().take());
}

#[tokio::test(flavor = "multi_thread")]
async fn wal_that_is_flushed_but_not_applied_is_kept() {
    // INV-RETAIN: nothing is safe, so nothing is applied, and redo needs all WAL.
    let disk = Disk::new();
    let engine = disk.open_primary();
    engine.set_retention(RetentionSettings { checkpoint_timeout: Duration::from_millis(10), ..settings() });
    let safe = fill(&engine, 1).await;
    wait_for_retention(&engine, "a checkpoint", |retention| retention.checkpoint_lsn == safe).await;
    for _ in 0..120 {
        commit(&engine, local(vec![put("key", &"v".repeat(50_000))])).await.unwrap();
    }
    let end = engine.wal().flush().unwrap();
    assert_eq!(engine.retention().oldest, SIZE.log_start());
    disk.crash(3);
    drop(engine);
    let engine = disk.open();
    assert_eq!(engine.wal().end().lsn, end);
    engine.advance_safe(end);
    wait_visible(&engine, end).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_removal_ends_the_engine() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    fill(&engine, 8 * MIB).await;
    disk.files.fail_removals(true);
    engine.set_retention(settings());
    let mut failure = engine.failure();
    let latched = tokio::time::timeout(NEVER, failure.wait_for(Option::is_some)).await.unwrap().unwrap().clone();
    assert!(matches!(latched.as_deref(), Some(EngineFailure::Wal(_))), "{latched:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_also_checkpoints_and_removes_wal() {
    // This is a restartpoint.
    let (upstream, disk) = (Disk::new(), Disk::new());
    let primary = upstream.open_primary();
    let end = fill(&primary, 8 * MIB).await;
    let standby = disk.open();
    standby.set_retention(settings());
    standby.begin_timeline(&primary.wal().history()).unwrap();
    let mut reader = primary.wal().reader(SIZE.log_start());
    while let Some(chunk) = reader.read(Lsn::MAX, 1 << 20).unwrap() {
        standby.receive(chunk.start, chunk.bytes).unwrap();
        standby.advance_safe(chunk.end);
        wait_visible(&standby, chunk.end).await;
    }
    wait_for_retention(&standby, "a removal", |retention| retention.oldest > SIZE.log_start()).await;
    assert!(standby.retention().oldest <= disk.store.durable_applied().unwrap().lsn);
    assert_eq!(standby.wal().end().lsn, end);
}
