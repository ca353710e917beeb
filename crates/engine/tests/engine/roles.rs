//! Role changes: seal, rejoin, receive, promote.

use bytes::{Bytes, BytesMut};
use understudy_engine::{
    BeginTimelineError, CommitError, CommitReceipt, Condition, OpenPrimaryError, ReceiveError, RejoinError, Role,
    UnknownReason,
};
use understudy_testkit::wait::until_blocking;
use understudy_types::{DurabilityLevel, Lsn, TimelineId, WatchExt};
use understudy_wal::{Appender, Record};

use crate::common::*;
use crate::writes::Commit;

/// INV-SEALED: waiting commits end as unknown, commits that were never appended end as not written, and later ones are
/// refused.
#[tokio::test(flavor = "multi_thread")]
async fn a_seal_ends_waiting_commits_and_refuses_new_ones() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let before = engine.wal().end();
    let on = start(&engine, at(DurabilityLevel::On, vec![put("a", "1")]));
    wait_appended(&engine, before, 1).await;
    engine.set_confirmed_until(None);
    let held = start(&engine, at(DurabilityLevel::Off, vec![put("b", "1")]));
    wait_appended(&engine, before, 2).await;
    let undecided =
        start(&engine, Commit { preconditions: requires("a", Condition::Absent), ..local(vec![put("a", "2")]) });
    let end = tokio::task::block_in_place(|| engine.seal().unwrap());
    assert_eq!(engine.wal().flushed().get(), end.lsn);
    assert_eq!(tokio::task::block_in_place(|| engine.seal().unwrap()), end, "may be repeated");
    for waiting in [on, held] {
        let error = waiting.await.unwrap().unwrap_err();
        let CommitError::Unknown { position: Some(position), why: UnknownReason::StepDown } = error else {
            panic!("{error}")
        };
        assert!(position <= end);
    }
    let error = undecided.await.unwrap().unwrap_err();
    assert!(
        matches!(error, CommitError::NotDecided { why: UnknownReason::StepDown } | CommitError::NotPrimary),
        "{error}"
    );
    assert_eq!(commit(&engine, local(vec![put("c", "1")])).await, Err(CommitError::NotPrimary));
    assert_eq!((engine.primary_timeline(), engine.wal().end()), (None, end));
    // The safe LSN of a sealed node does not move, and the node receives no WAL.
    let safe = engine.safe().get();
    engine.advance_safe(Lsn::MAX);
    assert_eq!(engine.safe().get(), safe);
    assert!(matches!(engine.receive(end.lsn, Bytes::new()), Err(ReceiveError::Role(_))));
    assert!(matches!(engine.begin_timeline(&history(&[])), Err(BeginTimelineError::Role(_))));
    engine.unseal();
    assert_eq!(engine.role(), Role::Standby);
    assert_eq!(engine.receive(end.lsn, Bytes::new()).unwrap(), end.lsn);
}

/// INV-ORDER, INV-BYTES: WAL and store of both nodes are identical.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_all_wal_is_identical_to_the_primary() {
    let (first, second) = (Disk::new(), Disk::new());
    let primary = first.open_primary();
    let standby = second.open();
    assert!(matches!(standby.receive(Lsn::new(8), Bytes::new()), Err(ReceiveError::NotAtEnd { .. })));
    standby.begin_timeline(&primary.wal().history()).unwrap();
    // More than one segment, so that fillers and segment headers are included.
    let value = "x".repeat(100_000);
    for number in 0..25 {
        let key = format!("key-{number}");
        let ops = vec![put(&key, &number.to_string()), delete(&key), put(&key, &value)];
        commit(&primary, Commit { request_id: request(number), ..local(ops) }).await.unwrap();
        replicate(&primary, &standby);
    }
    let end = make_all_safe(&primary).await;
    standby.wal().flush().unwrap();
    // The safe LSN is beyond the received WAL: the standby applies what it has.
    standby.advance_safe(Lsn::MAX);
    assert_eq!(wait_visible(&standby, end.lsn).await, end);
    assert_eq!(primary.wal().end(), standby.wal().end());
    assert!(first.store.same_content(&second.store));
    let (ours, theirs) = (segments(&first, end.lsn), segments(&second, end.lsn));
    assert!(ours.iter().filter(|(_, content)| !content.is_empty()).count() > 1);
    assert_eq!(
        ours.iter().filter(|s| !s.1.is_empty()).collect::<Vec<_>>(),
        theirs.iter().filter(|s| !s.1.is_empty()).collect::<Vec<_>>()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_of_the_store_holds_back_the_applier_but_not_a_promotion() {
    let (first, second) = (Disk::new(), Disk::new());
    let (primary, standby) = (first.open_primary(), second.open_paused());
    standby.begin_timeline(&primary.wal().history()).unwrap();
    let end = commit(&primary, local(vec![put("a", "1")])).await.unwrap().position.lsn;
    replicate(&primary, &standby);
    tokio::task::block_in_place(|| {
        standby.seal().unwrap();
        standby.open_primary(&history(&[(1, SIZE.log_start()), (2, end)]), end).unwrap();
    });
    assert_eq!(value(&standby, "a").as_deref(), Some("1"));

    // The applier releases these commits. It has made a whole step between the two.
    confirm(&standby);
    standby.advance_safe(barrier(&standby).await.lsn);
    barrier(&standby).await;
    barrier(&standby).await;
    assert_eq!(standby.visible().get().lsn, end);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_applies_only_safe_and_flushed_wal() {
    let (first, second) = (Disk::new(), Disk::new());
    let (primary, standby) = (first.open_primary(), second.open());
    standby.begin_timeline(&primary.wal().history()).unwrap();
    // Create the segment file before its syncs are blocked.
    replicate(&primary, &standby);
    standby.wal().flush().unwrap();
    let one = commit(&primary, local(vec![put("a", "1")])).await.unwrap().position;
    let two = commit(&primary, local(vec![put("a", "2")])).await.unwrap().position;
    second.files.hold_syncs(true);
    replicate(&primary, &standby);
    standby.advance_safe(one.lsn);
    standby.wal().written().wait_for(|written| *written >= two.lsn).await.unwrap();
    assert!(standby.visible().get().lsn < one.lsn);
    second.files.hold_syncs(false);
    assert_eq!(wait_visible(&standby, one.lsn).await, one);
    standby.wal().flush().unwrap();
    assert_eq!(value(&standby, "a"), Some("1".into()));
    standby.advance_safe(two.lsn);
    wait_visible(&standby, two.lsn).await;
    assert_eq!(value(&standby, "a"), Some("2".into()));
    assert_eq!(commit(&standby, local(vec![put("a", "3")])).await, Err(CommitError::NotPrimary));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_that_waits_for_the_disk_does_not_block_a_stream() {
    let (first, second) = (Disk::new(), Disk::new());
    let (primary, standby) = (first.open_primary(), second.open());
    standby.begin_timeline(&primary.wal().history()).unwrap();
    replicate(&primary, &standby);
    standby.wal().flush().unwrap();

    let end = commit(&primary, local(vec![put("a", "1")])).await.unwrap().position.lsn;
    second.files.hold_syncs(true);
    replicate(&primary, &standby);
    let engine = standby.clone();
    let stopping = std::thread::spawn(move || engine.stop());
    until_blocking("the seal", || standby.role() != Role::Standby);

    let receiving = std::thread::spawn(move || standby.receive(end, Bytes::new()));
    until_blocking("the refusal of more WAL", || receiving.is_finished());
    assert!(matches!(receiving.join().unwrap(), Err(ReceiveError::Role(_))));

    second.files.hold_syncs(false);
    stopping.join().unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_foreign_wal_is_refused_entirely() {
    let (first, second) = (Disk::new(), Disk::new());
    let (primary, standby) = (first.open_primary(), second.open());
    standby.begin_timeline(&primary.wal().history()).unwrap();
    for number in 0..5 {
        commit(&primary, local(vec![put("a", &number.to_string())])).await.unwrap();
    }
    let start = standby.wal().end().lsn;
    let chunk = primary.wal().reader(start).read(Lsn::MAX, 1 << 20).unwrap().unwrap();
    for at in 0..chunk.bytes.len() {
        let mut damaged = chunk.bytes.to_vec();
        damaged[at] ^= 0x10;
        assert!(standby.receive(start, damaged.into()).is_err(), "byte {at}");
    }
    let cut = chunk.bytes.slice(..chunk.bytes.len() - 8);
    assert!(matches!(standby.receive(start, cut), Err(ReceiveError::Corrupt(_))));
    assert!(matches!(standby.receive(chunk.end, chunk.bytes.clone()), Err(ReceiveError::NotAtEnd { .. })));
    // A record of another timeline at the right position.
    let mut appender = Appender::new(SYSTEM, SIZE, TimelineId::new(2), start);
    let mut foreign = BytesMut::new();
    appender.append(&mut foreign, &Record::Noop, 0).unwrap();
    assert!(matches!(standby.receive(start, foreign.freeze()), Err(ReceiveError::Corrupt(_))));
    assert_eq!(standby.wal().end().lsn, start);
    assert_eq!(standby.receive(start, chunk.bytes).unwrap(), chunk.end);
}

/// Request ids stay unique across a failover: the promoted standby knows the request ids and versions in its WAL, both
/// applied and pending.
#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_standby_knows_received_request_ids_and_versions() {
    let (first, second) = (Disk::new(), Disk::new());
    let (old, new) = (first.open_primary(), second.open());
    new.begin_timeline(&old.wal().history()).unwrap();
    let once = |number, key: &str| Commit { request_id: request(number), ..local(vec![put(key, "old")]) };
    let applied = commit(&old, once(1, "a")).await.unwrap().position;
    let acknowledged = commit(&old, once(2, "b")).await.unwrap().position;
    let pending = commit(&old, once(3, "c")).await.unwrap().position;
    replicate(&old, &new);
    new.wal().flush().unwrap();
    new.advance_safe(applied.lsn);
    wait_visible(&new, applied.lsn).await;
    old.seal().unwrap();
    let switch = new.seal().unwrap().lsn;
    let timelines = history(&[(1, SIZE.log_start()), (2, switch)]);
    new.open_primary(&timelines, acknowledged.lsn).unwrap();
    confirm(&new);
    assert_eq!(new.role(), Role::Primary { timeline: TimelineId::new(2) });
    assert_eq!(new.primary_timeline(), Some(TimelineId::new(2)));
    // Every commit that may have been acknowledged is visible; the rest is pending.
    assert_eq!(new.visible().get(), acknowledged);
    assert_eq!(value(&new, "b"), Some("old".into()));
    assert_eq!(value(&new, "c"), None);
    let again = start(&new, once(3, "c"));
    let absent =
        start(&new, Commit { preconditions: requires("c", Condition::Absent), ..local(vec![put("c", "new")]) });
    let on_it =
        Commit { preconditions: requires("c", Condition::VersionEquals(pending)), ..local(vec![put("d", "new")]) };
    let fresh = commit(&new, on_it).await.unwrap();
    assert_eq!(fresh.position.timeline, TimelineId::new(2));
    assert!(!again.is_finished() && !absent.is_finished());
    make_all_safe(&new).await;
    for (number, key, position) in [(1, "a", applied), (2, "b", acknowledged)] {
        assert_eq!(commit(&new, once(number, key)).await, Ok(CommitReceipt { position, already_done: true }));
    }
    assert_eq!(again.await.unwrap(), Ok(CommitReceipt { position: pending, already_done: true }));
    assert!(matches!(absent.await.unwrap(), Err(CommitError::PreconditionFailed { .. })));
    // The old primary is not ahead, so it truncates nothing and follows the new one.
    old.rejoin(&timelines).unwrap();
    old.unseal();
    old.begin_timeline(&timelines).unwrap();
    replicate(&new, &old);
    old.wal().flush().unwrap();
    old.advance_safe(new.safe().get());
    wait_visible(&old, new.visible().get().lsn).await;
    assert!(first.store.same_content(&second.store));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deposed_primary_truncates_its_tail_and_follows() {
    let (first, second) = (Disk::new(), Disk::new());
    let (old, new) = (first.open_primary(), second.open());
    new.begin_timeline(&old.wal().history()).unwrap();
    let shared = commit(&old, local(vec![put("a", "shared")])).await.unwrap().position;
    replicate(&old, &new);
    let lost = Commit { request_id: request(9), ..local(vec![put("a", "lost"), put("only-there", "1")]) };
    commit(&old, lost.clone()).await.unwrap();
    new.wal().flush().unwrap();
    let switch = new.seal().unwrap();
    assert_eq!(switch, shared);
    let timelines = history(&[(1, SIZE.log_start()), (2, switch.lsn)]);
    new.open_primary(&timelines, switch.lsn).unwrap();
    confirm(&new);
    commit(&new, local(vec![put("a", "new")])).await.unwrap();
    make_all_safe(&new).await;
    assert!(matches!(old.rejoin(&timelines), Err(RejoinError::Role(_))), "refused while the node is the primary");
    // This LSN lies within a record that is truncated. It must not count for the record that replaces it.
    old.advance_safe(shared.lsn.advance(8));
    wait_visible(&old, shared.lsn).await;
    let end = old.seal().unwrap();
    let rejoined = old.rejoin(&timelines).unwrap();
    assert_eq!((rejoined.end, rejoined.truncated_bytes), (shared, end.lsn.get() - shared.lsn.get()));
    assert_eq!(old.safe().get(), shared.lsn);
    assert_eq!(old.rejoin(&timelines).unwrap().truncated_bytes, 0, "may be repeated");
    old.unseal();
    old.begin_timeline(&timelines).unwrap();
    replicate(&new, &old);
    old.wal().flush().unwrap();
    old.advance_safe(new.safe().get());
    wait_visible(&old, new.visible().get().lsn).await;
    assert!(first.store.same_content(&second.store));
    assert_eq!(value(&old, "a"), Some("new".into()));
    assert_eq!(value(&old, "only-there"), None);
    // The cluster never made the lost commit, so a retry takes effect now.
    assert!(!commit(&new, lost).await.unwrap().already_done);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_applied_diverged_wal_cannot_rejoin() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let kept = commit(&engine, local(vec![put("a", "1")])).await.unwrap().position;
    commit(&engine, local(vec![put("a", "2")])).await.unwrap();
    let applied = make_all_safe(&engine).await;
    let end = engine.seal().unwrap();
    let error = engine.rejoin(&history(&[(1, SIZE.log_start()), (2, kept.lsn)])).unwrap_err();
    assert!(matches!(error, RejoinError::NeedsUndo { applied: a, position } if a == applied && position == kept.lsn));
    assert_eq!(engine.wal().end(), end, "nothing was changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_safe_lsn_from_an_abandoned_branch_is_reset() {
    let (first, second) = (Disk::new(), Disk::new());
    let (old, standby) = (first.open_primary(), second.open());
    standby.begin_timeline(&old.wal().history()).unwrap();
    replicate(&old, &standby);
    standby.wal().flush().unwrap();
    standby.advance_safe(Lsn::MAX);
    let end = wait_visible(&standby, standby.wal().end().lsn).await;
    standby.rejoin(&history(&[(1, SIZE.log_start()), (2, end.lsn)])).unwrap();
    assert_eq!(standby.safe().get(), end.lsn);
}

/// INV-ONE-PRIMARY: a timeline that exists in the WAL is never opened again, not even after a restart.
#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_is_opened_once_and_only_where_it_begins() {
    let disk = Disk::new();
    let start = SIZE.log_start();
    let engine = disk.open();
    let open = |switches: &[(u32, Lsn)], safe| engine.open_primary(&history(switches), safe);
    assert!(matches!(open(&[], start), Err(OpenPrimaryError::NoTimeline)));
    assert!(matches!(open(&[(1, start.advance(8))], start), Err(OpenPrimaryError::NotAtSwitch { .. })));
    assert!(matches!(open(&[(1, start)], start.advance(8)), Err(OpenPrimaryError::SafeBeyondSwitch { .. })));
    open(&[(1, start)], start).unwrap();
    assert!(matches!(open(&[(1, start)], start), Err(OpenPrimaryError::Role(_))));
    let end = engine.seal().unwrap().lsn;
    assert!(matches!(open(&[(1, start)], start), Err(OpenPrimaryError::NotNew { .. })));
    drop(engine);
    let engine = disk.open();
    assert!(matches!(engine.open_primary(&history(&[(1, start)]), start), Err(OpenPrimaryError::NotNew { .. })));
    engine.open_primary(&history(&[(1, start), (2, end)]), end).unwrap();
    confirm(&engine);
    commit(&engine, local(vec![put("a", "1")])).await.unwrap();
}

/// INV-LINEAR: before a new primary takes a read or a commit, all commits that may have been acknowledged are visible.
#[tokio::test(flavor = "multi_thread")]
async fn a_timeline_opens_only_after_acknowledged_commits_are_visible() {
    let (first, second) = (Disk::new(), Disk::new());
    let applying = std::sync::Arc::new(std::sync::Barrier::new(2));
    let (old, new) = (first.open_primary(), {
        let applying = std::sync::Arc::clone(&applying);
        second.open_watched(move |_| {
            applying.wait();
        })
    });
    new.begin_timeline(&old.wal().history()).unwrap();
    let acknowledged = commit(&old, local(vec![put("a", "1")])).await.unwrap().position;
    replicate(&old, &new);
    let switch = new.seal().unwrap().lsn;
    let asked = new.clone();
    let mut opening = tokio::task::spawn_blocking(move || {
        new.open_primary(&history(&[(1, SIZE.log_start()), (2, switch)]), acknowledged.lsn).unwrap();
        new
    });
    let early = tokio::time::timeout(std::time::Duration::from_millis(100), &mut opening).await;
    let role = tokio::task::spawn_blocking(move || asked.role());
    let role = tokio::time::timeout(std::time::Duration::from_secs(10), role).await;
    tokio::task::block_in_place(|| applying.wait());
    assert!(early.is_err(), "opened before the acknowledged commits were visible");
    assert_eq!(
        role.expect("reading the role does not wait for a role change").unwrap(),
        Role::Sealed { fetch_until: None }
    );
    let new = opening.await.unwrap();
    assert_eq!(new.visible().get(), acknowledged);
}

/// The winner of an election is sealed and fetches WAL up to the switch LSN, but not beyond.
#[tokio::test(flavor = "multi_thread")]
async fn a_sealed_node_fetches_only_up_to_its_limit() {
    let (first, second) = (Disk::new(), Disk::new());
    let (ahead, winner) = (first.open_primary(), second.open());
    assert!(winner.allow_fetch(Lsn::MAX).is_err(), "only a sealed node fetches");
    winner.seal().unwrap();
    let until = commit(&ahead, local(vec![put("a", "1")])).await.unwrap().position.lsn;
    let beyond = commit(&ahead, local(vec![put("a", "2")])).await.unwrap().position.lsn;
    let mut reader = ahead.wal().reader(SIZE.log_start());
    let wanted = reader.read(until, 1 << 20).unwrap().unwrap();
    let rest = reader.read(beyond, 1 << 20).unwrap().unwrap();
    winner.allow_fetch(until).unwrap();
    winner.begin_timeline(&ahead.wal().history()).unwrap();
    assert_eq!(winner.receive(wanted.start, wanted.bytes).unwrap(), until);
    assert!(matches!(winner.receive(rest.start, rest.bytes.clone()), Err(ReceiveError::BeyondFetch { .. })));
    assert_eq!(winner.seal().unwrap().lsn, until);
    assert!(matches!(winner.receive(rest.start, rest.bytes), Err(ReceiveError::Role(_))), "a new seal ends it");
    winner.open_primary(&history(&[(1, SIZE.log_start()), (2, until)]), until).unwrap();
    assert_eq!(value(&winner, "a"), Some("1".into()));
}

/// The role changes repeatedly under load. Commits acknowledged at level `on` are kept, in WAL order.
#[tokio::test(flavor = "multi_thread")]
async fn seals_under_load_lose_no_acknowledged_commit() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let safe = follow_flush(&engine);
    let mut switches = vec![(1, SIZE.log_start())];
    for round in 0..10_u32 {
        let writers: Vec<_> = (0..8_u8)
            .map(|writer| {
                let engine = engine.clone();
                tokio::spawn(async move {
                    let mut acknowledged = Vec::new();
                    for number in 0_u32.. {
                        let key = format!("{round}/{writer}/{number}");
                        match commit(&engine, at(DurabilityLevel::On, vec![put(&key, &key)])).await {
                            Ok(made) => acknowledged.push((key, made.position)),
                            Err(_) => return acknowledged,
                        }
                    }
                    acknowledged
                })
            })
            .collect();
        engine.wal().flushed().changed().await.unwrap();
        let end = tokio::task::block_in_place(|| engine.seal().unwrap()).lsn;
        let mut acknowledged = Vec::new();
        for writer in writers {
            acknowledged.extend(writer.await.unwrap());
        }
        switches.push((round + 2, end));
        tokio::task::block_in_place(|| engine.open_primary(&history(&switches), end).unwrap());
        engine.advance_safe(engine.wal().flushed().get());
        let visible = engine.visible().get().lsn;
        for (key, position) in acknowledged {
            assert!(position.lsn <= end);
            assert_eq!(engine.get(key.as_bytes(), visible).unwrap().unwrap().version, position);
        }
    }
    safe.abort();
}
