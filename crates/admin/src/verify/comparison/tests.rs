use std::hash::{DefaultHasher, Hash, Hasher};

use futures::FutureExt;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use understudy_engine::DigestPage;
use understudy_store::KeyRange;

use super::*;
use crate::verify::replica::response;

/// Values by whether the key is a system key, and the key. `None` is a tombstone, which counts for the size of a page.
type Data = BTreeMap<(bool, u8), Option<u8>>;

#[derive(Clone)]
struct Fake {
    data: Data,
    page_keys: usize,
    answers_left: usize,
    counted_keys: Option<u64>,
}

impl Replica for Fake {
    async fn page(&mut self, request: DigestRequest) -> Result<DigestResponse, String> {
        self.answers_left = self.answers_left.checked_sub(1).ok_or("is gone")?;
        let counted_keys = self.counted_keys.filter(|_| !request.system && request.start.is_empty());
        let range = KeyRange { start: request.start, end: request.end };
        let entries =
            self.data.iter().filter(|((system, key), _)| *system == request.system && range.contains(&[*key]));
        let mut entries = entries.map(|((_, key), value)| (Bytes::from(vec![*key]), *value));

        let digest = |(key, value): (Bytes, Option<u8>)| {
            let mut hasher = DefaultHasher::new();
            (&key, value?).hash(&mut hasher);
            Some((key, u128::from(hasher.finish())))
        };
        let digests: Vec<_> = entries.by_ref().take(self.page_keys).filter_map(digest).collect();
        let sum = digests.iter().fold(0, |sum, (_, digest)| sum ^ digest);
        let keys = digests.len() as u64;
        let digests = if request.list { digests } else { Vec::new() };
        let page = DigestPage { sum, keys, digests, bytes: 0, next: entries.next().map(|(key, _)| key) };
        Ok(DigestResponse { counted_keys, ..response(page) })
    }
}

fn fake(value: impl Fn(u8) -> Option<u8>) -> Fake {
    Fake {
        data: (0..=u8::MAX).map(|key| ((false, key), value(key))).collect(),
        page_keys: 7,
        answers_left: usize::MAX,
        counted_keys: None,
    }
}

fn compare(replicas: Vec<Fake>) -> Comparison<Fake> {
    let mut replicas = (0..).map(NodeId::new).zip(replicas);
    let mut comparison = Comparison::new(replicas.next().unwrap(), replicas.collect());
    while !comparison.is_done() {
        comparison.step(Position::default()).now_or_never().unwrap().unwrap();
    }
    comparison
}

#[test]
fn consecutive_keys_are_one_range_across_pages() {
    let damaged = fake(|key| (!(10..40).contains(&key)).then_some(u8::from(key == 40 || key == 42)));
    let found = compare(vec![damaged, fake(|_| Some(0)), fake(|_| Some(0))]).differences;

    let ranges: Vec<_> =
        found.ranges.iter().map(|it| (it.first[0], it.last[0], it.keys, it.groups[1].is_absent)).collect();
    assert_eq!(ranges, [(10, 39, 30, true), (40, 40, 1, false), (42, 42, 1, false)]);
}

#[test]
fn a_page_that_was_read_ahead_is_not_used_at_a_newer_position() {
    let [primary, standby] = [0, 1].map(NodeId::new);
    let mut comparison = Comparison::new((primary, fake(|_| Some(0))), [(standby, fake(|_| Some(0)))].into());
    for _ in 0..2 {
        comparison.step(Position::default()).now_or_never().unwrap().unwrap();
    }

    comparison.primary.1 = fake(|_| Some(1));
    let newer = Position { lsn: understudy_types::Lsn::new(9), ..Position::default() };
    comparison.step(newer).now_or_never().unwrap().unwrap();
    assert_eq!(comparison.differences.keys, 7);
}

#[test]
fn differences_beyond_the_last_range_are_counted() {
    let found = compare(vec![fake(|_| Some(0)), fake(|key| Some(key % 2))]).differences;
    assert_eq!(found.keys, 128);
    assert_eq!(found.ranges.iter().map(|range| range.keys).collect::<Vec<_>>(), [1; RANGES_MAX]);
}

#[test]
fn a_replica_that_fails_is_skipped_and_not_blamed() {
    for answers_left in 0..6 {
        let comparison = compare(vec![fake(Some), Fake { answers_left, ..fake(Some) }, fake(|_| None)]);
        assert_eq!(comparison.compared(), BTreeSet::from([0, 2].map(NodeId::new)));
        assert_eq!(comparison.skipped[&NodeId::new(1)], "is gone");
        assert!(!comparison.differences.pairs.contains(&(NodeId::new(0), NodeId::new(1))));
    }
}

#[test]
fn a_replica_is_not_blamed_for_data_that_was_replaced() {
    let [first, second, third] = [0, 1, 2].map(NodeId::new);
    let mut comparison = compare(vec![fake(Some), fake(|_| None), fake(|_| Some(0))]);
    comparison.forget_replaced(second);
    assert_eq!(comparison.differences.pairs, BTreeSet::from([(first, third)]));
    assert_eq!(comparison.compared(), BTreeSet::from([first, third]));
    assert!(comparison.skipped.contains_key(&second));

    let mut equal = compare(vec![fake(Some), fake(Some)]);
    equal.forget_replaced(second);
    assert_eq!(equal.compared(), BTreeSet::from([first, second]));
}

#[test]
fn a_count_is_compared_with_the_users_keys_of_its_own_replica() {
    let counting = |counted, fake| Fake { counted_keys: Some(counted), ..fake };
    let mut with_system_key = counting(256, fake(Some));
    with_system_key.data.insert((true, 0), Some(0));
    let comparison = compare(vec![
        counting(255, fake(Some)),
        counting(257, Fake { page_keys: 3, ..fake(Some) }),
        counting(256, Fake { answers_left: 9, ..fake(Some) }),
        counting(0, fake(|_| None)),
        with_system_key,
        fake(Some),
    ]);

    let wrong = comparison.wrong_counts().map(|(node, count)| (node.get(), count.counted, count.read));
    assert_eq!(Vec::from_iter(wrong), [(0, 255, 256), (1, 257, 256)]);
}

#[test]
fn a_count_is_not_compared_with_keys_of_a_newer_position() {
    let mut comparison =
        Comparison::new((NodeId::new(0), Fake { counted_keys: Some(9), ..fake(Some) }), BTreeMap::new());
    let mut at = Position::default();
    while !comparison.is_done() {
        comparison.step(at).now_or_never().unwrap().unwrap();
        at.lsn = at.lsn.advance(1);
    }
    assert_eq!(comparison.wrong_counts().count(), 0);
}

fn data(keys_max: usize) -> impl Strategy<Value = Data> {
    btree_map((any::<bool>(), 0..30_u8), proptest::option::of(0..2_u8), 0..keys_max)
}

proptest! {
    #[test]
    fn exactly_the_differing_keys_are_found(common in data(40), changes in vec((data(4), 1..9_usize), 1..5)) {
        let changed = |(changes, page_keys): (Data, usize)| {
            Fake { data: common.clone().into_iter().chain(changes).collect(), page_keys, ..fake(Some) }
        };
        let replicas: Vec<Fake> = changes.into_iter().map(changed).collect();

        let mut keys = BTreeSet::new();
        let mut pairs = BTreeSet::new();
        for (one, first) in (0..).map(NodeId::new).zip(&replicas) {
            for (other, second) in (0..).map(NodeId::new).zip(&replicas) {
                for (key, value) in &first.data {
                    if second.data.get(key).copied().flatten() != *value {
                        keys.insert(*key);
                        pairs.insert(pair(one, other));
                    }
                }
            }
        }

        let found = compare(replicas).differences;
        prop_assert_eq!(found.pairs, pairs);
        prop_assert_eq!(found.keys, keys.len() as u64);
        for range in found.ranges {
            let within = keys.range((range.is_system, range.first[0])..=(range.is_system, range.last[0]));
            prop_assert_eq!(within.count() as u64, range.keys);
        }
    }
}
