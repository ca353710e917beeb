//! `max_async_lag` holds back acknowledgements at every level.

use understudy_engine::{CancelWaiting, CommitError, Engine, UnknownReason, WaitStage};
use understudy_rules::sync::async_lag::LagLimit;
use understudy_types::{DurabilityLevel, Lsn};

use crate::common::*;
use crate::writes::Commit;

const LIMIT: LagLimit = LagLimit::Bytes(1_000);

fn large(level: DurabilityLevel) -> Commit {
    at(level, vec![put("large", &"v".repeat(1_000))])
}

/// Returns the end of the WAL once exactly `count` commits are held back.
async fn wait_held(engine: &Engine, count: u64) -> Lsn {
    while engine.async_lag().unwrap().held_commits != count {
        tokio::task::yield_now().await;
    }
    engine.wal().end().lsn
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_beyond_the_limit_waits_until_the_standbys_are_close_enough() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    engine.advance_remote_apply(Lsn::MAX);
    assert_eq!(engine.async_lag(), None);
    for level in [DurabilityLevel::Off, DurabilityLevel::Local, DurabilityLevel::On, DurabilityLevel::RemoteApply] {
        engine.set_async_lag(Some((LIMIT, engine.wal().end().lsn)));
        commit(&engine, at(level, vec![put("small", "v")])).await.unwrap();
        assert!(!engine.async_lag().unwrap().is_at_limit);

        let held = start(&engine, large(level));
        let end = wait_held(&engine, 1).await.get();
        engine.set_async_lag(Some((LIMIT, Lsn::new(end - 1_001))));
        let (waiting, state) = (engine.waiting().commits, engine.async_lag().unwrap());
        assert_eq!((waiting[0].stage, waiting[0].position.lsn.get()), (WaitStage::AsyncLag, end));
        assert_eq!((state.lag_bytes, state.is_at_limit), (1_001, true));
        engine.set_async_lag(Some((LIMIT, Lsn::new(end - 1_000))));
        held.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_higher_limit_and_its_removal_release_commits_and_a_new_limit_holds_them_again() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let replicated = engine.wal().end().lsn;
    for relaxed in [None, Some((LagLimit::Bytes(1 << 20), replicated))] {
        engine.set_async_lag(Some((LIMIT, replicated)));
        let held = start(&engine, large(DurabilityLevel::Off));
        wait_held(&engine, 1).await;
        engine.set_async_lag(relaxed);
        held.await.unwrap().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_time_limit_holds_commits_once_an_acknowledged_one_has_stayed_unreplicated() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let limit = LagLimit::Ms(1);
    engine.set_async_lag(Some((limit, engine.wal().end().lsn)));
    let first = commit(&engine, large(DurabilityLevel::Off)).await.unwrap().position;
    while !engine.async_lag().unwrap().is_at_limit {
        tokio::task::yield_now().await;
    }
    let held = start(&engine, large(DurabilityLevel::Off));
    wait_held(&engine, 1).await;
    engine.set_async_lag(Some((limit, first.lsn)));
    held.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_held_too_and_a_cancel_or_a_seal_leaves_the_outcome_unknown() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    engine.set_async_lag(Some((LIMIT, engine.wal().end().lsn)));
    for expected in [UnknownReason::Cancelled, UnknownReason::StepDown] {
        let held = start(&engine, Commit { request_id: request(1), ..large(DurabilityLevel::Local) });
        wait_held(&engine, 1).await;
        if expected == UnknownReason::Cancelled {
            assert_eq!(engine.cancel_waiting(CancelWaiting::All), 1);
        } else {
            engine.seal().unwrap();
        }
        let error = held.await.unwrap().unwrap_err();
        assert!(matches!(error, CommitError::Unknown { position: Some(_), why } if why == expected), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn padding_from_before_and_after_the_limit_was_set_holds_no_commit_back() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    let replicated = engine.wal().end().lsn;

    for _ in 0..2 {
        let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(30);
        engine.switch_segment(deadline).await.unwrap().expect("the segment has a record");
        engine.set_async_lag(Some((LIMIT, replicated)));
        assert!(!engine.async_lag().unwrap().is_at_limit);
        commit(&engine, at(DurabilityLevel::On, vec![put("small", "v")])).await.unwrap();
    }
    assert_eq!(engine.recent_padding().runs().count(), 2);

    let held = start(&engine, large(DurabilityLevel::On));
    let end = wait_held(&engine, 1).await;
    engine.set_async_lag(Some((LIMIT, end)));
    held.await.unwrap().unwrap();
}
