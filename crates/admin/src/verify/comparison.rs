//! Finds the keys in which replicas differ, with the memory of one page for each replica.
//!
//! The primary reads a page, and the others send one sum for the same range. Only if a sum differs, all replicas list the digest of
//! each key in that range. The primary thus chooses the ranges, but its data counts no more than that of another replica.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::{join, join_all};
use understudy_api::internal::{DigestRequest, DigestResponse};
use understudy_rules::members::verification::pair;
use understudy_types::{NodeId, Position};

/// Further differences are only counted.
const RANGES_MAX: usize = 100;

pub(super) trait Replica: Send {
    /// After an error, the replica is not asked again.
    fn page(&mut self, request: DigestRequest) -> impl Future<Output = Result<DigestResponse, String>> + Send;
}

/// Replicas that agree about a key.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Group {
    pub nodes: BTreeSet<NodeId>,
    pub is_absent: bool,
}

/// Consecutive keys with the same groups.
#[derive(Debug)]
pub(super) struct DifferingRange {
    pub is_system: bool,
    pub first: Bytes,
    pub last: Bytes,
    pub keys: u64,
    pub groups: Vec<Group>,
}

#[derive(Debug, Default)]
pub(super) struct Differences {
    pub keys: u64,
    pub ranges: Vec<DifferingRange>,
    pub pairs: BTreeSet<(NodeId, NodeId)>,
    /// Whether the last range ends with the previous key.
    is_adjacent: bool,
}

impl Differences {
    /// `digests` has the replicas that have the key.
    fn check(&mut self, is_system: bool, key: Bytes, nodes: &[NodeId], digests: &BTreeMap<NodeId, Bytes>) {
        let mut by_digest: BTreeMap<Option<&Bytes>, BTreeSet<NodeId>> = BTreeMap::new();
        for node in nodes {
            by_digest.entry(digests.get(node)).or_default().insert(*node);
        }
        if by_digest.len() == 1 {
            self.is_adjacent = false;
            return;
        }

        self.keys += 1;
        for one in nodes {
            let others = nodes.iter().filter(|other| digests.get(*other) != digests.get(one));
            self.pairs.extend(others.map(|other| pair(*one, *other)));
        }

        let mut groups: Vec<Group> =
            by_digest.into_iter().map(|(digest, nodes)| Group { nodes, is_absent: digest.is_none() }).collect();
        groups.sort_by_key(|group| (Reverse(group.nodes.len()), group.nodes.first().copied()));
        if let Some(range) = self.ranges.last_mut()
            && self.is_adjacent
            && range.is_system == is_system
            && range.groups == groups
        {
            range.last = key;
            range.keys += 1;
            return;
        }

        self.is_adjacent = self.ranges.len() < RANGES_MAX;
        if self.is_adjacent {
            self.ranges.push(DifferingRange { is_system, first: key.clone(), last: key, keys: 1, groups });
        }
    }
}

/// What a replica has answered for one range.
#[derive(Default)]
struct Summary {
    sum: u128,
    keys: u64,
    counted_keys: Option<u64>,
}

impl Summary {
    fn with_page(self, page: &DigestResponse) -> Result<Self, String> {
        let sum = page.sum[..].try_into().map(u128::from_le_bytes).map_err(|_| "sends a malformed digest")?;
        let counted_keys = self.counted_keys.or(page.counted_keys);
        Ok(Self { sum: self.sum ^ sum, keys: self.keys + page.keys, counted_keys })
    }
}

/// The users' keys of one replica: as its applier has counted them, and as they were read so far.
pub(super) struct KeyCount {
    at: Position,
    pub counted: u64,
    pub read: u64,
}

pub(super) struct Comparison<R> {
    primary: (NodeId, R),
    others: BTreeMap<NodeId, R>,
    /// Whether the next key is a system key, and that key. `None` at the end.
    next: Option<(bool, Bytes)>,
    /// The next page of the primary, which it has read while the others read the last one.
    ahead: Option<(Position, DigestResponse)>,
    /// The number and the size of the primary's keys so far.
    pub keys: u64,
    pub bytes: u64,
    pub skipped: BTreeMap<NodeId, String>,
    pub differences: Differences,
    counts: BTreeMap<NodeId, KeyCount>,
}

impl<R: Replica> Comparison<R> {
    pub fn new(primary: (NodeId, R), others: BTreeMap<NodeId, R>) -> Self {
        let next = Some((true, Bytes::new()));
        Self {
            primary,
            others,
            next,
            ahead: None,
            keys: 0,
            bytes: 0,
            skipped: BTreeMap::new(),
            differences: Differences::default(),
            counts: BTreeMap::new(),
        }
    }

    pub fn is_done(&self) -> bool {
        self.next.is_none()
    }

    /// The replicas that have answered every request.
    pub fn compared(&self) -> BTreeSet<NodeId> {
        self.others.keys().copied().chain([self.primary.0]).collect()
    }

    /// For a comparison that is done.
    pub fn wrong_counts(&self) -> impl Iterator<Item = (&NodeId, &KeyCount)> {
        self.counts.iter().filter(|(node, count)| count.counted != count.read && !self.skipped.contains_key(node))
    }

    /// Skips a replica whose data was replaced, if it has differed from another one. The report still lists those keys.
    pub fn forget_replaced(&mut self, node: NodeId) {
        let involves_node = |(one, other): &(NodeId, NodeId)| *one == node || *other == node;
        if !self.differences.pairs.iter().any(involves_node) {
            return;
        }

        self.differences.pairs.retain(|differing| !involves_node(differing));
        self.others.remove(&node);
        self.skipped.insert(node, "was seeded or replaced meanwhile; verify again".to_owned());
    }

    /// Compares the range of the primary's next page. Fails if the primary cannot read it.
    pub async fn step(&mut self, at: Position) -> Result<(), String> {
        let Some((system, start)) = self.next.clone() else { return Ok(()) };
        let mut request =
            DigestRequest { timeline: at.timeline.get(), lsn: at.lsn.get(), system, start, end: None, list: false };
        let own = match self.ahead.take() {
            Some((position, page)) if position == at => page,
            Some(_) | None => self.primary.1.page(request.clone()).await?,
        };
        let own_summary = Summary::default().with_page(&own)?;
        request.end = own.next.clone();

        let asked: Vec<_> = self.others.values_mut().map(|replica| summary_of(replica, request.clone())).collect();
        let read_ahead = async {
            let next = DigestRequest { start: own.next.clone()?, end: None, ..request.clone() };
            Some(self.primary.1.page(next).await)
        };
        let (summaries, ahead) = join(join_all(asked), read_ahead).await;
        self.ahead = ahead.transpose()?.map(|page| (at, page));

        let summaries = self.keep_answering(summaries);
        self.count_keys(self.primary.0, &own_summary, at);
        for (node, summary) in &summaries {
            self.count_keys(*node, summary, at);
        }

        if summaries.values().any(|summary| summary.sum != own_summary.sum) {
            self.compare_keys(DigestRequest { list: true, ..request }).await?;
        } else if own.keys > 0 {
            self.differences.is_adjacent = false;
        }

        self.keys += own.keys;
        self.bytes += own.bytes;
        self.next = match own.next {
            Some(next) => Some((system, next)),
            None => system.then(|| (false, Bytes::new())),
        };
        Ok(())
    }

    /// Keys that were read at several positions have no number to be compared with.
    fn count_keys(&mut self, node: NodeId, summary: &Summary, at: Position) {
        let earlier = self.counts.remove(&node).filter(|count| count.at == at);
        let first = summary.counted_keys.map(|counted| KeyCount { at, counted, read: 0 });
        if let Some(count) = earlier.or(first) {
            self.counts.insert(node, KeyCount { read: count.read + summary.keys, ..count });
        }
    }

    async fn compare_keys(&mut self, mut request: DigestRequest) -> Result<(), String> {
        loop {
            let asked: Vec<_> = self.others.values_mut().map(|replica| replica.page(request.clone())).collect();
            let answers = join_all(asked).await;
            let mut pages = self.keep_answering(answers);
            pages.insert(self.primary.0, self.primary.1.page(request.clone()).await?);

            // Beyond the shortest page, a key that is not listed may still exist.
            let end = pages.values().filter_map(|page| page.next.clone()).min();
            let nodes: Vec<NodeId> = pages.keys().copied().collect();
            let mut keys: BTreeMap<Bytes, BTreeMap<NodeId, Bytes>> = BTreeMap::new();
            for (node, page) in pages {
                for entry in page.listed.into_iter().filter(|entry| end.as_ref().is_none_or(|end| entry.key < *end)) {
                    keys.entry(entry.key).or_default().insert(node, entry.digest);
                }
            }
            for (key, digests) in keys {
                // A key shares the buffer of its page, which a range must not keep alive.
                self.differences.check(request.system, Bytes::copy_from_slice(&key), &nodes, &digests);
            }

            let Some(end) = end else { return Ok(()) };
            request.start = end;
        }
    }

    /// Skips the replicas that have failed. `answers` are in the order of `others`.
    fn keep_answering<T>(&mut self, answers: Vec<Result<T, String>>) -> BTreeMap<NodeId, T> {
        let mut kept = BTreeMap::new();
        for (node, answer) in self.others.keys().zip(answers) {
            match answer {
                Ok(answer) => {
                    kept.insert(*node, answer);
                }
                Err(why) => {
                    self.skipped.insert(*node, why);
                }
            }
        }
        self.others.retain(|node, _| kept.contains_key(node));
        kept
    }
}

async fn summary_of(replica: &mut impl Replica, mut request: DigestRequest) -> Result<Summary, String> {
    let mut summary = Summary::default();
    loop {
        let page = replica.page(request.clone()).await?;
        summary = summary.with_page(&page)?;
        let Some(next) = page.next else { return Ok(summary) };
        request.start = next;
    }
}

#[cfg(test)]
mod tests;
