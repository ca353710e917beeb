use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use understudy_engine::{Action, ConflictWrite, Lifetime, Refusal, Step, SubscriptionAction, SubscriptionState};
use understudy_store::{KeyRange, PageLimit, Scan};
use understudy_types::limits::{CONFLICT_VALUE_BYTES_MAX, CONFLICTS_MAX};
use understudy_types::{LeaseId, SystemId};

use super::link::{Link, cluster_of, settle};
use super::rig::*;
use crate::writes::Submit;

pub fn rigs<const N: usize>() -> [Rig; N] {
    std::array::from_fn(|index| Rig::in_cluster(SystemId::new(index as u64 + 1)))
}

pub async fn link<'a>(source: &'a Rig, subscriber: &'a Rig) -> Link<'a> {
    Link::new(source, subscriber, &[KeyRange::default()]).await
}

pub async fn both_ways<'a>(a: &'a Rig, b: &'a Rig) -> [Link<'a>; 2] {
    let links = [link(a, b).await, link(b, a).await];
    settle(&links).await;
    links
}

pub fn contents(rig: &Rig) -> Vec<(Bytes, Bytes)> {
    let everything = Scan::new(KeyRange::default(), PageLimit { entries_max: 99_999, bytes_max: usize::MAX });
    let page = rig.engine.scan(&everything, rig.visible()).unwrap();
    assert_eq!(page.next, None);
    page.entries.into_iter().map(|item| (item.key, item.value)).collect()
}

pub fn step(key: impl Into<Bytes>, value: Option<String>) -> Step {
    match value {
        Some(value) => Step::put(key.into(), Bytes::from(value)),
        None => Step::Delete { key: key.into(), previous: false },
    }
}

pub async fn write(rig: &Rig, key: &'static str, value: Option<&str>) {
    rig.run(vec![step(key, value.map(str::to_owned))]).await.unwrap();
}

pub fn value(rig: &Rig, key: &str) -> Option<Bytes> {
    rig.get(key).map(|item| item.value)
}

fn deletions(rig: &Rig) -> Vec<Bytes> {
    rig.engine.deletions(Bytes::new(), rig.visible(), rig.visible()).unwrap().items
}

pub async fn sweep(rig: &Rig) {
    rig.execute(None, Action::Sweep { keys: deletions(rig).into(), written: rig.visible() }).await.unwrap();
}

/// INV-AFTER-RESTORE: the copy sends the write under its new system id and without a TTL, so it can win over itself.
#[tokio::test]
async fn a_write_that_returns_from_a_restored_copy_still_expires() {
    // The higher system id wins between equal times.
    let [original, copy] = rigs();
    original.run(vec![put_for("k", ttl_ms(5_000))]).await.unwrap();
    let everything = understudy_store::KeySet::new(&[KeyRange::default()]);
    let restored = original.engine.copy_page(&everything, &Bytes::new(), original.visible()).unwrap();

    let Some(Action::Merge(mut page)) = link(&copy, &original).await.next() else { panic!("no first page") };
    Arc::make_mut(&mut page).changes = restored.items;
    original.execute(None, Action::Merge(page)).await.unwrap();

    assert!(original.get("k").unwrap().ttl.is_some());
    original.advance_ms(6_000).await;
    original.until_gone("k").await;
}

/// Returns whether all keys have fit into the commit.
async fn expire(link: &Link<'_>, keys: &[&'static str]) -> bool {
    let keys = keys.iter().map(|key| (Bytes::from(*key), Duration::from_secs(5))).collect();
    let action = Action::Subscription(link.name.clone(), SubscriptionAction::Expire { id: link.id, keys }.into());
    link.subscriber.execute(None, action).await.unwrap().succeeded
}

/// INV-REPAIR
#[tokio::test]
async fn only_copies_get_an_expiry_and_it_overrules_no_write_of_the_source() {
    let [a, b] = rigs();
    let links = both_ways(&a, &b).await;
    for key in ["first", "second", "own"] {
        write(&a, key, Some("copied")).await;
    }
    settle(&links).await;
    write(&b, "own", Some("of b")).await;
    write(&a, "second", Some("later")).await;

    assert!(expire(&links[0], &["first", "second", "own", "missing"]).await);
    assert_eq!(["first", "second", "own"].map(|key| b.get(key).unwrap().ttl.is_some()), [true, true, false]);

    b.advance_ms(6_000).await;
    b.until_gone("first").await;
    b.until_gone("second").await;
    settle(&links).await;
    assert_eq!(contents(&a), [("own".into(), "of b".into()), ("second".into(), "later".into())]);
    assert_eq!(contents(&a), contents(&b));
}

#[tokio::test]
async fn a_new_copy_takes_back_the_expiry_of_a_drop() {
    let [a, b] = rigs();
    write(&a, "key", Some("copied")).await;
    let links = [link(&a, &b).await];
    settle(&links).await;
    assert!(expire(&links[0], &["key"]).await);
    assert!(b.get("key").unwrap().ttl.is_some());

    links[0].resync(None).await;
    settle(&links).await;
    assert_eq!(b.get("key").unwrap().ttl, None);
    assert_eq!(contents(&b), contents(&a));
}

#[tokio::test]
async fn large_copies_get_their_expiry_in_several_commits() {
    let [a, b] = rigs();
    let keys = ["first", "second"];
    for key in keys {
        write(&a, key, Some(&"v".repeat(300 << 10))).await;
    }
    let links = [link(&a, &b).await];
    settle(&links).await;

    assert!(!expire(&links[0], &keys).await);
    assert!(expire(&links[0], &keys).await);
    assert_eq!(keys.map(|key| b.get(key).unwrap().ttl.is_some()), [true, true]);
}

/// INV-APPLY-ONCE
#[tokio::test]
async fn a_step_takes_effect_once_and_only_while_the_subscription_is_enabled() {
    let [a, b] = rigs();
    let link = link(&a, &b).await;
    link.step().await;
    a.run(vec![Step::put("x", "1"), Step::put("y", "1")]).await.unwrap();
    let next = link.next().unwrap();
    let set = |state| SubscriptionAction::Change { id: link.id, state, connection: None };
    link.change(set(SubscriptionState::Paused)).await;
    assert!(matches!(refusal(b.execute(None, next.clone()).await), Refusal::CursorMoved(_)));
    link.change(set(SubscriptionState::Enabled)).await;

    let prepare = Action::Prepare { id: "t".parse().unwrap(), txn: Arc::new(steps(vec![Step::put("y", "2")])) };
    b.execute(None, prepare).await.unwrap();
    assert!(matches!(refusal(b.execute(None, next.clone()).await), Refusal::Locked { .. }));
    assert_eq!(contents(&b), []);
    b.execute(None, Action::Finish { id: "t".parse().unwrap(), commit: false }).await.unwrap();

    let twice = vec![asked(None, next.clone()), asked(None, next)];
    let mut outcomes = b.engine.execute_all(twice, crate::common::deadline()).await;
    assert!(matches!(refusal(outcomes.remove(1)), Refusal::CursorMoved(_)));
    let position = outcomes.remove(0).unwrap().committed.position;
    assert_eq!(["x", "y"].map(|key| b.get(key).unwrap().version), [position; 2]);
    assert_eq!(link.progress().commits, 1);
}

#[tokio::test]
async fn the_first_copy_continues_while_the_source_changes() {
    let [a, b] = rigs();
    let key = |prefix, number: u32| format!("{prefix}/{number:04}");
    for prefix in ["a", "b", "c"] {
        a.run((0..2_500).map(|number| step(key(prefix, number), Some("old".into()))).collect()).await.unwrap();
    }
    let link = Link::new(&a, &b, &["a/", "c/"].map(|prefix| KeyRange::prefix(prefix.into()))).await;
    a.run((100..2_400).map(|number| step(key("c", number), None)).collect()).await.unwrap();
    for round in 0..8 {
        let changes = ["a", "b", "c"].map(|prefix| {
            [step(key(prefix, round), None), step(key(prefix, 2_499 - round % 2), Some(round.to_string()))]
        });
        a.run(changes.concat()).await.unwrap();
        link.step().await;
    }
    settle(std::slice::from_ref(&link)).await;
    let expected: Vec<_> = contents(&a).into_iter().filter(|(key, _)| !key.starts_with(b"b/")).collect();
    assert_eq!((contents(&b), link.progress().conflicts), (expected, 0));
}

#[tokio::test]
async fn the_later_write_wins_also_among_keys_from_before_the_subscriptions() {
    let [a, b] = rigs();
    for (first, second, key) in [(&a, &b, "x"), (&b, &a, "y")] {
        write(first, key, Some("earlier")).await;
        [&a, &b].iter().for_each(|rig| rig.shift_wall_s(1));
        write(second, key, Some("later")).await;
    }
    both_ways(&a, &b).await;
    for rig in [&a, &b] {
        assert_eq!(contents(rig), [("x".into(), "later".into()), ("y".into(), "later".into())]);
    }
}

#[tokio::test]
async fn only_writes_that_did_not_know_each_other_are_conflicts_whatever_the_clocks_say() {
    let [a, b] = rigs();
    a.shift_wall_s(600);
    let links = both_ways(&a, &b).await;
    for (rig, written) in [(&a, Some("1")), (&b, Some("2")), (&a, None), (&b, Some("3")), (&b, Some("4"))] {
        write(rig, "k", written).await;
        settle(&links).await;
        assert_eq!([&a, &b].map(|rig| value(rig, "k")), [written; 2].map(|text| text.map(Bytes::from)));
    }
    assert_eq!(links.each_ref().map(|link| link.progress().conflicts), [0, 0]);

    a.shift_wall_s(1);
    let long = "b".repeat(CONFLICT_VALUE_BYTES_MAX + 1);
    write(&a, "k", None).await;
    write(&b, "k", Some(&long)).await;
    settle(&links).await;
    assert_eq!([&a, &b].map(contents), [[], []]);
    for link in &links {
        let [conflict] = link.conflicts().try_into().unwrap();
        let told = |write: ConflictWrite| (write.origin, write.value.map(|value| value.len()), write.value_bytes);
        assert_eq!((conflict.key, told(conflict.winner)), ("k".into(), (cluster_of(&a), None, 0)));
        assert_eq!(told(conflict.loser), (cluster_of(&b), Some(CONFLICT_VALUE_BYTES_MAX), long.len() as u64));
    }
}

#[tokio::test]
async fn all_conflicts_are_counted_and_the_newest_are_kept() {
    let [a, b] = rigs();
    let links = both_ways(&a, &b).await;
    let total = CONFLICTS_MAX + 200;
    for (rig, value) in [(&a, "a"), (&b, "b")] {
        rig.run((0..total).map(|number| step(number.to_string(), Some(value.into()))).collect()).await.unwrap();
    }
    settle(&links).await;
    let numbers: Vec<u64> = links[0].conflicts().iter().map(|conflict| conflict.number).collect();
    assert_eq!((links[0].progress().conflicts, numbers), (total, (201..=total).rev().collect()));
    links[0].change(SubscriptionAction::Drop { id: links[0].id }).await;
    assert_eq!(links[0].conflicts(), []);
}

#[tokio::test]
async fn a_key_that_returns_after_a_sweep_wins_although_the_clock_went_back() {
    let [a, b] = rigs();
    let links = [link(&a, &b).await];
    write(&a, "k", Some("1")).await;
    write(&a, "k", None).await;
    settle(&links).await;
    sweep(&a).await;
    assert_eq!(deletions(&a), ["k"], "its time has not come");
    a.shift_wall_s(1);
    sweep(&a).await;
    assert_eq!((deletions(&a), deletions(&b)), (Vec::new(), vec!["k".into()]));
    a.shift_wall_s(-600);
    write(&a, "k", Some("2")).await;
    settle(&links).await;
    assert_eq!((value(&b, "k"), deletions(&b)), (Some("2".into()), Vec::new()));
}

#[tokio::test]
async fn a_deletion_that_was_swept_comes_around_a_ring() {
    let [a, b, c] = rigs();
    let links = [link(&a, &b).await, link(&b, &c).await, link(&c, &a).await];
    write(&a, "k", Some("1")).await;
    settle(&links).await;
    write(&b, "k", Some("2")).await;
    a.shift_wall_s(1);
    write(&a, "k", None).await;
    settle(&links[..1]).await;
    a.shift_wall_s(1);
    sweep(&a).await;
    assert!(deletions(&a).is_empty());
    settle(&links).await;
    assert_eq!([&a, &b, &c].map(contents), [[], [], []]);
}

#[tokio::test]
async fn a_subscriber_can_store_the_largest_commit_that_its_source_accepts() {
    let [a, b] = rigs();
    let links = [link(&a, &b).await];
    let puts = |bytes| (0..2_000).map(|number| step(format!("{number:04}"), Some("v".repeat(bytes)))).collect();
    a.run(puts(1)).await.unwrap();
    settle(&links).await;
    let mut bytes = 500;
    while let Err(error) = a.run(puts(bytes)).await {
        assert!(matches!(refusal::<()>(Err(error)), Refusal::TooLarge(_)));
        bytes -= 5;
    }
    settle(&links).await;
    assert!(bytes < 500 && contents(&b) == contents(&a));
}

#[tokio::test]
async fn a_key_expires_by_the_deletion_of_its_source() {
    let [a, b] = rigs();
    let links = [link(&a, &b).await];
    a.run(vec![put_for("k", ttl_ms(5_000))]).await.unwrap();
    settle(&links).await;
    assert_eq!(b.get("k").unwrap().ttl, None);
    a.advance_ms(5_001).await;
    a.until_gone("k").await;
    settle(&links).await;
    assert_eq!(contents(&b), []);
}

/// INV-REPAIR: with the time of its commit as its stamp, an expiry would win over the newer write.
#[tokio::test]
async fn the_end_of_a_ttl_or_lease_spares_a_version_that_another_cluster_has_written() {
    for skew_s in [-600, 1] {
        // The old cluster has the higher id, so it would win a tie.
        let [new, old] = rigs();
        new.shift_wall_s(skew_s);
        let links = both_ways(&old, &new).await;
        for (key, id, seconds) in [("expired", 1, 5), ("revoked", 2, 60)] {
            let lease = LeaseId::new(id);
            old.execute(None, Action::Grant { lease, ttl: Duration::from_secs(seconds) }).await.unwrap();
            let keys = [key, &format!("{key}/untouched")].map(|key| put_for(key, Lifetime::Lease(lease)));
            old.run(keys.into()).await.unwrap();
        }
        old.run(vec![put_for("ttl", ttl_ms(5_000))]).await.unwrap();
        settle(&links).await;

        let keys = ["expired", "revoked", "ttl"];
        new.run(keys.map(|key| Step::put(key, "new")).into()).await.unwrap();
        old.shift_wall_s(6);
        old.advance_ms(6_000).await;
        old.execute(None, Action::Revoke(LeaseId::new(2))).await.unwrap();
        for key in keys {
            old.until_gone(key).await;
        }

        settle(&links).await;
        for link in &links {
            assert_eq!(contents(link.subscriber), keys.map(|key| (Bytes::from(key), Bytes::from("new"))));
            assert_eq!(link.progress().conflicts, 0);
        }
    }
}

#[derive(Debug, Clone)]
enum Move {
    /// The cluster, and the keys with whether each is put.
    Write(usize, Vec<(u8, bool)>),
    Clock(usize, i64),
    /// One step of a link.
    Link(usize),
    /// A link skips what it has not applied, and copies again.
    Resync(usize),
}

/// A ring, a line and a full mesh, as pairs of a source and a subscriber.
const SHAPES: [&[(usize, usize)]; 3] =
    [&[(0, 1), (1, 2), (2, 0)], &[(0, 1), (1, 0), (1, 2), (2, 1)], &[(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)]];

async fn converge(shape: &[(usize, usize)], moves: Vec<Move>) {
    let rigs: [Rig; 3] = rigs();
    let mut links = Vec::new();
    for (source, subscriber) in shape {
        links.push(link(&rigs[*source], &rigs[*subscriber]).await);
    }
    for (number, next) in moves.into_iter().enumerate() {
        match next {
            Move::Write(rig, keys) => {
                let steps = keys.iter().map(|(key, is_put)| step(vec![*key], is_put.then(|| number.to_string())));
                rigs[rig].run(steps.collect()).await.unwrap();
            }
            Move::Clock(rig, seconds) => rigs[rig].shift_wall_s(seconds),
            Move::Resync(index) => links[index % links.len()].resync(None).await,
            Move::Link(index) => drop(links[index % links.len()].step().await),
        }
    }
    settle(&links).await;
    assert_eq!([contents(&rigs[1]), contents(&rigs[2])], [contents(&rigs[0]), contents(&rigs[0])]);
    for link in &links {
        assert_eq!(link.tally().removed, 0, "no cluster has lost or forgotten anything");
        assert_eq!(link.tally().stale, 0);
    }
    // A write that follows all others wins, also on the cluster with the slowest clock.
    for (index, rig) in rigs.iter().enumerate() {
        rig.run((0..3).map(|key| step(vec![key], Some(index.to_string()))).collect()).await.unwrap();
        let written = contents(rig);
        settle(&links).await;
        assert!(rigs.iter().all(|rig| contents(rig) == written));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    /// INV-CONVERGE
    #[test]
    fn clusters_converge_whatever_the_order_of_arrival_and_the_clocks(
        shape in 0..SHAPES.len(),
        moves in vec(prop_oneof![
            4 => (0..3_usize, vec((0..3_u8, prop::bool::weighted(0.6)), 1..3)).prop_map(|(rig, keys)| Move::Write(rig, keys)),
            1 => (0..3_usize, -300..300_i64).prop_map(|(rig, seconds)| Move::Clock(rig, seconds)),
            1 => (0..12_usize).prop_map(Move::Resync),
            6 => (0..12_usize).prop_map(Move::Link),
        ], 1..60),
    ) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(converge(SHAPES[shape], moves));
    }
}
