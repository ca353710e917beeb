//! Finds the watchers whose ranges contain any of some keys.
//!
//! The index is an interval tree: a treap that is ordered by the start of the ranges, in which each node knows the
//! highest end below it. A search passes all keys down at once, so it visits each range at most once, however many
//! keys lie in it.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;
use understudy_store::KeyRange;

use super::dispatcher::WatcherId;

/// The exclusive end of a range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn is_above(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < &end[..],
            Self::Unbounded => true,
        }
    }
}

type Tree = Option<Box<Node>>;

struct Node {
    start: Bytes,
    end: End,
    watcher: WatcherId,
    /// No node below has a higher one. It is random, which keeps the tree shallow whatever the ranges are.
    priority: u64,
    /// Of this node and all nodes below it.
    highest_end: End,
    left: Tree,
    right: Tree,
}

impl Node {
    fn compare(&self, start: &Bytes, watcher: WatcherId) -> Ordering {
        (&self.start, self.watcher).cmp(&(start, watcher))
    }

    fn update(&mut self) {
        let below = self.left.iter().chain(&self.right).map(|child| &child.highest_end);
        self.highest_end = below.fold(&self.end, Ord::max).clone();
    }
}

/// The ranges of one watcher must have different starts.
#[derive(Default)]
pub(super) struct Index {
    root: Tree,
    priorities: RandomState,
}

impl Index {
    pub fn insert(&mut self, watcher: WatcherId, range: &KeyRange) {
        let (start, end) = (range.start.clone(), range.end.clone().map_or(End::Unbounded, End::Before));
        let priority = self.priorities.hash_one((watcher, &start));
        let (lower, higher) = split(self.root.take(), &start, watcher);
        let node = Node { start, highest_end: end.clone(), end, watcher, priority, left: None, right: None };
        self.root = join(join(lower, Some(Box::new(node))), higher);
    }

    pub fn remove(&mut self, watcher: WatcherId, range: &KeyRange) {
        remove(&mut self.root, &range.start, watcher);
    }

    /// Calls `found` once for each range that contains any of `keys`, which must be sorted. The order of the calls does
    /// not depend on the shape of the tree.
    pub fn find(&self, keys: &[&[u8]], mut found: impl FnMut(WatcherId)) {
        find(&self.root, keys, &mut found);
    }
}

/// The nodes before the given place, and the others.
fn split(tree: Tree, start: &Bytes, watcher: WatcherId) -> (Tree, Tree) {
    let Some(mut node) = tree else { return (None, None) };
    if node.compare(start, watcher).is_lt() {
        let (lower, higher) = split(node.right.take(), start, watcher);
        node.right = lower;
        node.update();
        (Some(node), higher)
    } else {
        let (lower, higher) = split(node.left.take(), start, watcher);
        node.left = higher;
        node.update();
        (lower, Some(node))
    }
}

/// All nodes of `lower` must come before those of `higher`.
fn join(lower: Tree, higher: Tree) -> Tree {
    let mut top = match (lower, higher) {
        (None, tree) | (tree, None) => return tree,
        (Some(mut lower), Some(higher)) if lower.priority >= higher.priority => {
            lower.right = join(lower.right.take(), Some(higher));
            lower
        }
        (lower, Some(mut higher)) => {
            higher.left = join(lower, higher.left.take());
            higher
        }
    };
    top.update();
    Some(top)
}

fn remove(tree: &mut Tree, start: &Bytes, watcher: WatcherId) {
    let Some(node) = tree else { return };
    match node.compare(start, watcher) {
        Ordering::Less => remove(&mut node.right, start, watcher),
        Ordering::Greater => remove(&mut node.left, start, watcher),
        Ordering::Equal => {
            *tree = join(node.left.take(), node.right.take());
            return;
        }
    }
    node.update();
}

fn find(tree: &Tree, keys: &[&[u8]], found: &mut impl FnMut(WatcherId)) {
    let Some(node) = tree else { return };
    let keys = &keys[..keys.partition_point(|key| node.highest_end.is_above(key))];
    if keys.is_empty() {
        return;
    }
    find(&node.left, keys, found);
    let keys = &keys[keys.partition_point(|key| *key < &node.start[..])..];
    let Some(first) = keys.first() else { return };
    if node.end.is_above(first) {
        found(node.watcher);
    }
    find(&node.right, keys, found);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use understudy_store::KeySet;

    use super::*;

    fn any_key() -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![Just(0), Just(1), Just(7), Just(255)], 0..4).prop_map(Bytes::from)
    }

    fn any_range() -> impl Strategy<Value = KeyRange> {
        let end = proptest::option::weighted(0.9, any_key());
        let range = (any_key(), end).prop_map(|(start, end)| KeyRange { start, end });
        prop_oneof![any_key().prop_map(KeyRange::single), range]
    }

    fn depth(tree: &Tree) -> usize {
        tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    proptest! {
        #[test]
        fn finds_the_same_watchers_as_a_comparison_of_all(
            watchers in vec((vec(any_range(), 1..4), any::<bool>()), 0..30),
            mut keys in vec(any_key(), 0..4),
        ) {
            let mut index = Index::default();
            let merged: Vec<KeySet> = watchers.iter().map(|(ranges, _)| KeySet::new(ranges)).collect();
            for (watcher, ranges) in (0..).zip(&merged) {
                ranges.iter().for_each(|range| index.insert(watcher, range));
            }
            let mut expected = Vec::new();
            for (watcher, ((given, leaves), ranges)) in (0..).zip(watchers.iter().zip(&merged)) {
                if *leaves {
                    ranges.iter().for_each(|range| index.remove(watcher, range));
                } else if given.iter().any(|range| keys.iter().any(|key| range.contains(key))) {
                    expected.push(watcher);
                }
            }
            keys.sort();
            let mut found = Vec::new();
            index.find(&keys.iter().map(|key| &key[..]).collect::<Vec<_>>(), |watcher| found.push(watcher));
            found.sort_unstable();
            found.dedup();
            prop_assert_eq!(found, expected);
        }
    }

    #[test]
    fn ranges_that_arrive_in_order_leave_the_tree_shallow() {
        let mut index = Index::default();
        let range = |number: u64| KeyRange { start: number.to_be_bytes().to_vec().into(), end: None };
        (0..4_000).for_each(|number| index.insert(number, &range(number)));
        assert!(depth(&index.root) < 80, "{}", depth(&index.root));
        (0..4_000).for_each(|number| index.remove(number, &range(number)));
        assert!(index.root.is_none());
    }
}
