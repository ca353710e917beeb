//! Reading the committed changes from the WAL.

use understudy_engine::{ChangesError, Engine};
use understudy_types::{Lsn, Position, WatchExt};

use crate::common::*;

/// The positions of all commits after `after`, and the end of the last page.
fn read_all(engine: &Engine, mut after: Lsn, bytes_max: usize) -> (Vec<Position>, Lsn) {
    let mut positions = Vec::new();
    while let Some(changes) = engine.changes(after, bytes_max).unwrap() {
        assert!(changes.end.lsn > after);
        positions.extend(changes.commits.iter().map(|commit| commit.position));
        after = changes.end.lsn;
    }
    (positions, after)
}

/// Commits that fill more than two segments.
async fn fill(engine: &Engine) -> Vec<Position> {
    let value = "v".repeat(usize::try_from(SIZE.get() / 5).unwrap());
    let mut positions = Vec::new();
    for index in 0..20 {
        let value = if index % 2 == 0 { &value } else { "small" };
        positions.push(commit(engine, local(vec![put("k", value)])).await.unwrap().position);
    }
    make_all_safe(engine).await;
    positions
}

#[tokio::test]
async fn only_visible_commits_are_changes() {
    let engine = Disk::new().open_primary();
    let ops = vec![put("a", "1"), put("b", "2")];
    let first = commit(&engine, local(ops)).await.unwrap().position;
    make_all_safe(&engine).await;
    commit(&engine, local(vec![delete("a")])).await.unwrap();

    let changes = engine.changes(Lsn::INVALID, 1 << 20).unwrap().unwrap();
    assert_eq!((changes.commits.len(), changes.commits[0].position, changes.end), (1, first, first));
    let pairs: Vec<_> = changes.commits[0].ops.iter().map(|op| (&op.key()[..], op.value())).collect();
    assert_eq!(pairs, [(&b"a"[..], &b"1"[..]), (b"b", b"2")]);
    assert_eq!(engine.changes(first.lsn, 1 << 20).unwrap(), None);

    make_all_safe(&engine).await;
    assert_eq!(engine.changes(first.lsn, 1 << 20).unwrap().unwrap().commits[0].ops, [delete("a")]);
}

#[tokio::test]
async fn any_lsn_is_a_valid_start_in_memory_and_in_files() {
    let disk = Disk::new();
    let engine = disk.open_primary();
    let positions = fill(&engine).await;
    let around = |lsn: Lsn| [-8, -1, 0, 1, 8, 64].map(|by| Lsn::new(lsn.get().saturating_add_signed(by)));
    let second_segment = SIZE.log_start().advance(SIZE.get());
    let starts = [positions[0].lsn, positions[7].lsn, positions[18].lsn, second_segment].map(around).concat();
    let check = |engine: &Engine| {
        for after in &starts {
            let expected = positions.iter().copied().filter(|position| position.lsn > *after).collect();
            let end = engine.visible().get().lsn.max(*after);
            assert_eq!(read_all(engine, *after, 4 << 10), (expected, end), "after {after}");
        }
    };
    check(&engine);
    engine.stop().unwrap();
    drop(engine);
    check(&disk.open());
}

#[tokio::test]
async fn removed_wal_is_an_error_and_never_a_hole() {
    let engine = Disk::new().open_primary();
    let positions = fill(&engine).await;
    engine.wal().remove_before(positions[19].lsn, 0).unwrap();
    let first = engine.wal().first();
    assert!(first > positions[0].lsn);
    for after in [Lsn::INVALID, positions[0].lsn, Lsn::new(first.get() - 1)] {
        assert!(matches!(engine.changes(after, 1), Err(ChangesError::Removed { first: found }) if found == first));
    }
    let kept: Vec<Position> = positions.into_iter().filter(|position| position.lsn > first).collect();
    assert_eq!(read_all(&engine, first, 1).0, kept);
}
