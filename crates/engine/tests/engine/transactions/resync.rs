//! What a resync removes and what it keeps, in each arrangement of clusters (INV-REPAIR).

use std::slice::from_ref;

use understudy_engine::{Action, LostWrites, OwnWrites, Refusal, SlotAction, Step, SubscriptionAction};

use super::link::{Link, settle};
use super::rig::{Rig, refusal};
use super::subscriptions::{both_ways, contents, link, rigs, step, sweep, value, write};

fn keys(rig: &Rig) -> Vec<String> {
    contents(rig).iter().map(|(key, _)| key.escape_ascii().to_string()).collect()
}

async fn put(rig: &Rig, keys: &[&'static str]) {
    rig.run(keys.iter().map(|key| Step::put(*key, "1")).collect()).await.unwrap();
}

/// Deletes keys, and leaves no tombstone.
async fn forget(rig: &Rig, keys: &[&'static str]) {
    rig.run(keys.iter().map(|key| step(*key, None)).collect()).await.unwrap();
    rig.shift_wall_s(1);
    sweep(rig).await;
}

async fn resync(link: &Link<'_>, lost_writes: Option<LostWrites>) {
    link.resync(lost_writes).await;
    settle(from_ref(link)).await;
}

async fn drop_slot(link: &Link<'_>) {
    link.source.execute(None, Action::Slot(link.name.clone(), SlotAction::Drop.into())).await.unwrap();
}

#[tokio::test]
async fn both_ways_only_what_the_source_has_received_and_deleted_is_removed() {
    let [a, b] = rigs();
    let links = both_ways(&a, &b).await;
    put(&a, &["of a", "same", "deleted at b"]).await;
    put(&b, &["of b"]).await;
    settle(&links).await;
    let version = b.get("same").unwrap().version;

    forget(&a, &["of a", "of b"]).await;
    put(&a, &["missed"]).await;
    put(&b, &["unsent"]).await;
    write(&b, "deleted at b", None).await;
    resync(&links[0], None).await;
    let tally = links[0].tally();
    assert_eq!([tally.removed, tally.kept, tally.dropped, tally.stale], [2, 1, 1, 0]);
    assert_eq!(keys(&b), ["missed", "same", "unsent"]);
    assert_eq!(b.get("same").unwrap().version, version);

    settle(&links).await;
    assert_eq!(contents(&a), contents(&b));
}

#[tokio::test]
async fn a_subscriber_counts_the_removals_of_its_source_and_follows_by_its_own_resync() {
    let [a, b, c] = rigs();
    let links = [link(&a, &b).await, link(&b, &c).await];
    put(&a, &["gone", "stays"]).await;
    settle(&links).await;
    forget(&a, &["gone"]).await;
    b.shift_wall_s(60);

    links[0].resync(None).await;
    settle(&links).await;
    assert_eq!(keys(&b), ["stays"]);
    assert_eq!(keys(&c), ["gone", "stays"]);
    assert_eq!(links[1].tally().stale, 1);

    resync(&links[1], None).await;
    assert_eq!(keys(&c), ["stays"]);
    assert_eq!(links[1].tally().stale, 0);
}

#[tokio::test]
async fn the_keys_of_other_sources_stay_also_after_their_subscription_is_dropped() {
    let [a, b, c] = rigs();
    let links = [link(&a, &c).await, link(&b, &c).await];
    put(&a, &["of a"]).await;
    put(&b, &["of b"]).await;
    settle(&links).await;
    forget(&a, &["of a"]).await;

    resync(&links[0], None).await;
    assert_eq!(keys(&c), ["of b"]);
    links[1].change(SubscriptionAction::Drop { id: links[1].id }).await;
    resync(&links[0], Some(LostWrites::Discard)).await;
    assert_eq!(keys(&c), ["of b"]);
}

#[tokio::test]
async fn a_version_that_overtakes_a_page_on_another_way_stays() {
    let [a, b, c] = rigs();
    let links = [link(&a, &c).await, link(&a, &b).await, link(&b, &c).await];
    put(&a, &["k"]).await;
    settle(&links).await;

    links[0].resync(None).await;
    let page = links[0].next().unwrap();
    write(&a, "k", Some("2")).await;
    settle(&links[1..]).await;
    c.execute(None, page).await.unwrap();
    assert_eq!(value(&c, "k").unwrap(), "2");
}

#[tokio::test]
async fn lost_writes_that_were_kept_stay_until_they_are_discarded() {
    let [restored, a, b] = rigs();
    let mut link = link(&a, &b).await;
    for rig in [&a, &restored] {
        put(rig, &["changed", "deleted", "same"]).await;
    }
    a.run(vec![Step::put("changed", "2"), step("deleted", None), Step::put("new", "2")]).await.unwrap();
    settle(from_ref(&link)).await;

    link.source = &restored;
    for lost_writes in [Some(LostWrites::Keep), None] {
        resync(&link, lost_writes).await;
        assert_eq!(contents(&b), contents(&a));
    }
    resync(&link, Some(LostWrites::Discard)).await;
    assert_eq!(contents(&b), contents(&restored));
    assert_eq!(link.tally().removed, 3);

    let conflicts = link.progress().conflicts;
    write(&restored, "same", Some("3")).await;
    settle(from_ref(&link)).await;
    assert_eq!(link.progress().conflicts, conflicts);
}

#[tokio::test]
async fn tombstones_from_a_clock_that_was_ahead_are_reported_and_forgotten() {
    let [a, b, corrected] = rigs();
    let mut link = link(&a, &b).await;
    put(&a, &["early", "late"]).await;
    a.shift_wall_s(600);
    a.run(vec![step("early", None), step("late", None)]).await.unwrap();
    settle(from_ref(&link)).await;

    link.source = &corrected;
    resync(&link, Some(LostWrites::Keep)).await;
    put(&corrected, &["early"]).await;
    settle(from_ref(&link)).await;
    assert_eq!([link.tally().dropped, link.tally().stale], [1, 1]);

    resync(&link, Some(LostWrites::Discard)).await;
    put(&corrected, &["late"]).await;
    settle(from_ref(&link)).await;
    assert_eq!(keys(&b), ["early", "late"]);
}

#[tokio::test]
async fn a_resync_of_many_pages_keeps_the_common_keys_readable_and_can_begin_again() {
    let [a, b] = rigs();
    let link = link(&a, &b).await;
    let change = async |part: u32, value: Option<&str>| {
        let steps = (0..1_500).map(|number| step(format!("{part}/{number:0100}"), value.map(str::to_owned)));
        a.run(steps.collect()).await.unwrap();
    };
    for part in [0, 1, 2, 5] {
        change(part, Some("old")).await;
    }
    settle(from_ref(&link)).await;
    drop_slot(&link).await;
    for (part, value) in [(0, None), (1, None), (3, Some("new")), (4, Some("new")), (5, None)] {
        change(part, value).await;
    }

    link.resync(None).await;
    let before = b.visible();
    let outdated = link.next().unwrap();
    link.resync(None).await;
    assert_eq!(b.engine.progress(link.id, before).unwrap(), None);
    assert!(matches!(refusal(b.execute(None, outdated).await), Refusal::CursorMoved(_)));
    while link.step().await {
        assert_eq!(keys(&b).iter().filter(|key| key.starts_with("2/")).count(), 1_500);
    }
    assert!(contents(&b) == contents(&a));
    assert_eq!(link.tally().removed, 4_500);
}

#[tokio::test]
async fn own_writes_are_reported_until_the_source_wins() {
    let [a, b] = rigs();
    let link = link(&a, &b).await;
    put(&a, &["changed", "deleted", "equal"]).await;
    settle(from_ref(&link)).await;
    b.shift_wall_s(60);
    put(&b, &["added", "equal"]).await;
    write(&b, "changed", Some("stray")).await;
    write(&b, "deleted", None).await;

    resync(&link, None).await;
    assert_eq!(link.tally().differing, Some(3));
    assert_eq!(link.tally().differing_examples, ["added", "changed", "deleted"]);

    link.resync_with(None, OwnWrites::Discard).await;
    settle(from_ref(&link)).await;
    assert_eq!(contents(&a), contents(&b));
    assert_eq!((link.tally().removed, link.tally().differing), (3, Some(0)));

    // No stamp of the discarded writes remains, although their clock was ahead.
    for key in ["added", "changed", "deleted", "equal"] {
        write(&a, key, Some("2")).await;
    }
    settle(from_ref(&link)).await;
    assert_eq!(contents(&a), contents(&b));
}
