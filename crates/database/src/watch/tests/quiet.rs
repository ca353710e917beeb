use super::*;

fn delete(key: &'static str) -> Op {
    Op::Delete { key: key.into() }
}

#[tokio::test]
async fn a_watch_skips_removed_history_only_if_it_misses_nothing() {
    let node = primary().await;
    let database = database(&node);
    write(&node, ["quiet", "gone before", "recent", "changed", "deleted", "back"].map(|key| put(key, "1")).into())
        .await;
    let begin = write(&node, vec![delete("gone before")]).await;
    write(&node, vec![put("changed", "1"), put("new", "1"), put("brief", "1"), delete("back")]).await;
    write(&node, vec![delete("deleted"), delete("brief"), put("back", "1")]).await;
    for _ in 0..4 {
        node.put("other", vec![0; usize::try_from(SegmentSize::MIN.get() / 2).unwrap()]).await;
    }
    let end = node.make_safe().await;
    node.engine.wal().remove_before(end.lsn, 0).unwrap();
    let recent = write(&node, vec![delete("recent"), delete("changed")]).await;
    node.make_safe().await;

    for keys in [KeyRange::single, KeyRange::prefix] {
        let resumed = async |key: &'static str| {
            let ranges = vec![keys(Bytes::from(key))];
            let after = database.skip_quiet(&Caller::Server, &ranges, begin).await.unwrap();
            WatchRequest { ranges, after: Some(after), with_previous: true }
        };
        for (key, expected) in [("quiet", None), ("gone before", None), ("absent", None), ("recent", Some(recent))] {
            let mut watch = open(&database, resumed(key).await).await;
            assert_eq!(positions_until(&mut watch, recent).await, Vec::from_iter(expected), "{key}");
        }
        for key in ["changed", "new", "deleted", "brief", "back"] {
            assert_eq!(refusal(&database, resumed(key).await).await, Reason::PositionTooOld, "{key}");
        }
    }
}
