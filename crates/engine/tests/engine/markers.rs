//! Restore points, and WAL segments that end early.

use std::time::Duration;

use understudy_engine::{CommitError, Engine, EngineConfig, RestorePoint, UnknownReason};
use understudy_types::{Lsn, Position, SegmentSize, TimelineId, WatchExt};
use understudy_wal::Record;

use crate::common::*;

/// The last record with its end and commit time.
fn last_record(engine: &Engine) -> (Record, RestorePoint) {
    let last = records(engine).pop().unwrap();
    (last.record.clone(), RestorePoint { position: last.position(), time_us: last.time_us })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_point_is_acknowledged_when_no_failover_can_take_it_back() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let acknowledged = barrier(&engine).await;
    let name: understudy_types::RestorePointName = "before migration".parse().unwrap();
    let soon = tokio::time::Instant::now() + Duration::from_millis(50);
    let waiting = engine.restore_point(name.clone(), soon).await.unwrap_err();
    assert!(matches!(waiting, CommitError::Unknown { why: UnknownReason::Deadline, .. }), "{waiting}");
    let safe = follow_flush(&engine);
    let made = engine.restore_point(name.clone(), deadline()).await.unwrap();
    assert!(made.position > acknowledged && engine.safe().get() >= made.position.lsn);
    assert_eq!(last_record(&engine), (Record::RestorePoint(name.clone()), made));
    safe.abort();
    engine.seal().unwrap();
    assert_eq!(engine.restore_point(name, deadline()).await, Err(CommitError::NotPrimary));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_segment_ends_early_only_if_something_was_written_to_it() {
    let (first, second) = (Disk::new(), Disk::new());
    let (engine, standby) = (first.open_primary(), second.open());
    let safe = follow_flush(&engine);
    let segment = |number: u64| Lsn::new(number * SIZE.get());
    let on = |timeline, lsn| Some(Position::new(TimelineId::new(timeline), lsn));
    barrier(&engine).await;
    assert_eq!(engine.switch_segment(deadline()).await, Ok(on(1, segment(2))));
    assert_eq!(engine.wal().end().lsn, segment(2));
    assert_eq!(engine.switch_segment(deadline()).await, Ok(None), "an empty segment");
    engine.restore_point("a".parse().unwrap(), deadline()).await.unwrap();
    assert_eq!(engine.switch_segment(deadline()).await, Ok(on(1, segment(3))));
    barrier(&engine).await;
    safe.abort();

    // The new primary has to archive the commit of the old one.
    let end = engine.seal().unwrap().lsn;
    standby.begin_timeline(&engine.wal().history()).unwrap();
    replicate(&engine, &standby);
    let start = SIZE.log_start();
    standby.open_primary(&history(&[(1, start), (2, end)]), start).unwrap();
    confirm(&standby);
    let safe = follow_flush(&standby);
    assert_eq!(standby.switch_segment(deadline()).await, Ok(on(2, segment(4))));

    // Another failover leaves nothing but the start of a timeline in the new segment. That is archived, too.
    safe.abort();
    standby.seal().unwrap();
    standby.open_primary(&history(&[(1, start), (2, end), (3, segment(4))]), start).unwrap();
    let safe = follow_flush(&standby);
    assert_eq!(standby.switch_segment(deadline()).await, Ok(on(3, segment(5))));
    assert_eq!(standby.switch_segment(deadline()).await, Ok(None));
    standby.mark_time(deadline()).await.unwrap();
    assert_eq!(last_record(&standby).0, Record::Noop);
    assert_eq!(standby.switch_segment(deadline()).await, Ok(on(3, segment(6))));
    safe.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_continue_while_a_large_segment_is_filled() {
    let disk = Disk::new();
    let size = SegmentSize::new(16 << 20).unwrap();
    // Less than a segment: filling it at once would block commits.
    let limits = EngineConfig { segment_size: size, queue_bytes_max: 4 << 20, ..config() };
    let engine = disk.try_open(limits).unwrap();
    engine.open_primary(&history(&[(1, size.log_start())]), size.log_start()).unwrap();
    confirm(&engine);
    let safe = follow_flush(&engine);
    barrier(&engine).await;
    let filling = tokio::spawn({
        let engine = engine.clone();
        async move { engine.switch_segment(deadline()).await }
    });
    let mut commits = 0;
    while !filling.is_finished() {
        barrier(&engine).await;
        commits += 1;
    }
    let next = size.start_of(size.segment_of(size.log_start()).next());
    assert_eq!(filling.await.unwrap().unwrap().map(|position| position.lsn), Some(next));
    assert!(commits > 1);
    let between = records(&engine).into_iter().skip_while(|record| record.record != Record::Filler);
    assert!(between.take_while(|record| record.end < next).any(|record| matches!(record.record, Record::Commit(_))));
    safe.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn segments_with_commits_end_after_the_timeout() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let safe = follow_flush(&engine);
    let switching = tokio::spawn({
        let engine = engine.clone();
        async move { engine.switch_segments_after(Duration::from_millis(10)).await }
    });
    for segment in 2..5 {
        barrier(&engine).await;
        let next = Lsn::new(segment * SIZE.get());
        engine.wal().appended().wait_for(|appended| *appended >= next).await.unwrap();
        assert_eq!(engine.wal().end().lsn, next);
    }
    safe.abort();
    engine.seal().unwrap();
    switching.await.unwrap();
}
