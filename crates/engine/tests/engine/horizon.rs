//! GC horizons: reads of dropped history fail instead of missing data, every node drops the same history, and present
//! values are never dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use understudy_engine::{CommitError, Condition, Engine, ReadError};
use understudy_store::{KeyRange, PageLimit, Scan, Store};
use understudy_types::{Lsn, Position, WatchExt};
use understudy_wal::{Decoder, GcHorizon, Record};

use crate::common::*;
use crate::writes::Commit;

const LIMIT: PageLimit = PageLimit { entries_max: 10, bytes_max: 1 << 20 };

async fn wait_horizon(engine: &Engine, lsn: Lsn) -> Lsn {
    *engine.horizon().wait_for(|horizon| *horizon >= lsn).await.unwrap()
}

/// The horizons in the WAL, each with the end of its record.
fn horizons(engine: &Engine) -> Vec<(GcHorizon, Position)> {
    let decoder = Decoder::new(SYSTEM, SIZE, &engine.wal().history());
    let mut reader = engine.wal().reader(SIZE.log_start());
    let mut found = Vec::new();
    while let Some(chunk) = reader.read(Lsn::MAX, 1 << 20).unwrap() {
        for record in decoder.decode(chunk.start, &chunk.bytes) {
            let record = record.unwrap();
            if let Record::GcHorizon(horizon) = record.record {
                found.push((horizon, Position::new(record.timeline, record.end)));
            }
        }
    }
    found
}

fn assert_refused(engine: &Engine, at: Lsn, expected: Lsn) {
    let is_refused = |error: ReadError| {
        assert!(error.to_string().contains(&expected.to_string()), "{error}");
        matches!(error, ReadError::BelowHorizon { at: asked, horizon } if asked == at && horizon == expected)
    };
    assert!(is_refused(engine.get(b"a", at).unwrap_err()));
    assert!(is_refused(engine.scan(&Scan::new(KeyRange::default(), LIMIT), at).unwrap_err()));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_refuses_reads_below_the_horizon() {
    let (first, second) = (Disk::new(), Disk::new());
    let (primary, standby) = (first.open_primary(), second.open());
    let safe = follow_flush(&primary);
    let old = commit(&primary, local(vec![put("a", "1")])).await.unwrap().position;
    let new = commit(&primary, local(vec![put("a", "2"), put("b", "1")])).await.unwrap().position;
    wait_visible(&primary, new.lsn).await;
    assert_eq!(primary.get(b"a", old.lsn).unwrap().unwrap().value, "1");
    assert_eq!(horizons(&primary), [], "nothing is old yet");
    primary.set_history_retention(Duration::ZERO);
    let dropped_below = wait_horizon(&primary, new.lsn).await;
    safe.abort();
    assert_refused(&primary, old.lsn, dropped_below);
    // A scan that is refused keeps nothing.
    assert!(primary.hold_history(old.lsn).is_none() && primary.hold_history(dropped_below).is_some());
    assert_eq!(primary.get(b"a", dropped_below).unwrap().unwrap().version, new);
    standby.begin_timeline(&primary.wal().history()).unwrap();
    replicate(&primary, &standby);
    standby.wal().flush().unwrap();
    standby.advance_safe(new.lsn);
    wait_visible(&standby, new.lsn).await;
    assert_eq!(standby.get(b"a", old.lsn).unwrap().unwrap().value, "1", "the horizon is not applied here yet");
    standby.advance_safe(primary.visible().get().lsn);
    assert_eq!(wait_horizon(&standby, dropped_below).await, dropped_below);
    // The applier raises the horizon before it publishes the position of its record.
    wait_visible(&standby, dropped_below).await;
    assert_refused(&standby, old.lsn, dropped_below);
    assert_eq!(standby.scan(&Scan::new(KeyRange::default(), LIMIT), dropped_below).unwrap().entries.len(), 2);
    for (horizon, end) in horizons(&primary) {
        assert!(horizon.versions_below < end.lsn && !horizon.requests_below.is_valid(), "{horizon:?}");
    }
    // The horizon survives a restart.
    standby.stop().unwrap();
    drop(standby);
    assert_refused(&second.open(), old.lsn, dropped_below);
}

/// The horizon rises while the store is being read, so the result may miss versions.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_fails_if_the_horizon_passes_it() {
    let disk = Disk::new();
    let raise_horizon = Arc::new(AtomicBool::new(false));
    let (store, raise_now) = (Arc::clone(&disk.store), Arc::clone(&raise_horizon));
    let engine = disk.open_read_watched(move || {
        if raise_now.swap(false, Ordering::SeqCst) {
            let horizon = GcHorizon { versions_below: store.applied().lsn, requests_below: Lsn::INVALID };
            store.apply(&[next_record(&store, Record::GcHorizon(horizon))]).unwrap();
        }
    });
    let start = SIZE.log_start();
    engine.open_primary(&history(&[(1, start)]), start).unwrap();
    confirm(&engine);
    for (key, scans) in [("a", false), ("b", true)] {
        let old = commit(&engine, local(vec![put(key, "1")])).await.unwrap().position;
        commit(&engine, local(vec![put(key, "2")])).await.unwrap();
        let end = make_all_safe(&engine).await;
        assert_eq!(engine.get(key.as_bytes(), old.lsn).unwrap().unwrap().value, "1");
        raise_horizon.store(true, Ordering::SeqCst);
        let error = match scans {
            true => engine.scan(&Scan::new(KeyRange::default(), LIMIT), old.lsn).unwrap_err(),
            false => engine.get(key.as_bytes(), old.lsn).unwrap_err(),
        };
        assert!(matches!(error, ReadError::BelowHorizon { horizon, .. } if horizon == end.lsn), "{error}");
        assert!(!raise_horizon.load(Ordering::SeqCst), "the horizon was raised");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn preconditions_still_work_after_history_is_dropped() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    let kept = commit(&engine, local(vec![put("kept", "1"), put("gone", "1")])).await.unwrap().position;
    let deleted = commit(&engine, local(vec![delete("gone")])).await.unwrap().position;
    engine.set_history_retention(Duration::ZERO);
    wait_horizon(&engine, deleted.lsn).await;
    let check = async |key, condition| {
        let preconditions = requires(key, condition);
        commit(&engine, Commit { preconditions, ..local(vec![put("other", "")]) }).await.map(|_| ())
    };
    assert_eq!(check("kept", Condition::VersionEquals(kept)).await, Ok(()));
    assert_eq!(check("kept", equals("1")).await, Ok(()));
    assert_eq!(check("gone", Condition::Absent).await, Ok(()));
    let error = check("gone", Condition::VersionEquals(kept)).await.unwrap_err();
    assert!(matches!(error, CommitError::PreconditionFailed { .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_id_is_known_for_its_retention_time() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let _safe = follow_flush(&engine);
    let once = || Commit { request_id: request(1), ..local(vec![put("a", "1")]) };
    let made = commit(&engine, once()).await.unwrap().position;
    wait_visible(&engine, made.lsn).await;
    engine.set_history_retention(Duration::ZERO);
    wait_horizon(&engine, made.lsn).await;
    let again = commit(&engine, once()).await.unwrap();
    assert!(again.already_done && again.position == made, "history is dropped, request ids are not");
    engine.set_request_id_retention(Duration::ZERO);
    // The horizon of request ids moves only together with the one of versions.
    while engine.store().horizon().requests_below <= made.lsn {
        let end = commit(&engine, local(vec![put("b", "1")])).await.unwrap().position;
        wait_horizon(&engine, end.lsn).await;
    }
    let anew = commit(&engine, once()).await.unwrap();
    assert!(!anew.already_done && anew.position.lsn > made.lsn);
}

/// INV-REDO with horizons in the WAL: a crash returns to an older horizon, and replay leads to the same one again.
#[tokio::test(flavor = "multi_thread")]
async fn a_crash_and_replay_lead_to_the_same_horizon() {
    for seed in 0..2 {
        let disk = Disk::new();
        let engine = disk.open_primary();
        let safe = follow_flush(&engine);
        engine.set_history_retention(Duration::ZERO);
        engine.set_request_id_retention(Duration::ZERO);
        for number in 0..20_u8 {
            let ops = vec![put("a", &number.to_string()), put(&format!("key-{}", number % 3), "x"), delete("key-1")];
            let made = commit(&engine, Commit { request_id: request(number), ..local(ops) }).await.unwrap().position;
            if number % 7 == seed {
                wait_horizon(&engine, made.lsn).await;
                disk.store.flush().unwrap();
            }
        }
        safe.abort();
        assert!(safe.await.unwrap_err().is_cancelled());
        // The safe LSN no longer moves, so the replay covers the same WAL.
        engine.seal().unwrap();
        let safe = engine.safe().get();
        let end = wait_visible(&engine, safe).await;
        drop(engine);
        let before = disk.store.horizon();
        disk.crash(u64::from(seed));
        let engine = disk.open();
        assert!(disk.store.horizon().versions_below <= before.versions_below);
        engine.advance_safe(end.lsn);
        wait_visible(&engine, end.lsn).await;
        assert_eq!(disk.store.horizon(), before, "seed {seed}");
        let expected = horizons(&engine)
            .into_iter()
            .filter(|(_, position)| position.lsn <= end.lsn)
            .fold(GcHorizon::default(), |highest, (horizon, _)| highest.max(horizon));
        assert_eq!(before, expected);
    }
}
