//! Chooses among the clusters that the endpoints lead to.
//!
//! A client works with one cluster, because a commit that went to another one would be missing there. It passes over a cluster only if
//! that is not live, and another one continues its data. A cluster is not live if it is fenced, or if only a standby of its archive has
//! answered. Silence is no reason, because the other cluster may be a drill. Two clusters that remain are a conflict.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;
use understudy_api::v1;

/// Each move between sites makes a new cluster.
const CLUSTERS_MAX: usize = 64;
const ADDRESSES_MAX: usize = 4096;
/// For this time, a primary that accepts writes outweighs the word of a successor, or of a member that is behind.
const WRITABLE_VALID: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Clusters {
    /// The first one is chosen.
    known: Vec<Cluster>,
    /// The system id that each address has reported last.
    by_address: BTreeMap<String, String>,
    moves: u64,
}

#[derive(Debug, Default)]
struct Cluster {
    system_id: String,
    /// Where it has answered first.
    address: String,
    has_members: bool,
    succeeds: Vec<String>,
    replaces: String,
    is_fenced: bool,
    /// The highest one of a status that has decided `is_fenced`.
    generation: u64,
    /// When its primary last said that it accepts writes.
    writable_at: Option<Instant>,
}

impl Cluster {
    fn is_live(&self) -> bool {
        self.has_members && !self.is_fenced
    }

    fn was_just_writable(&self) -> bool {
        self.writable_at.is_some_and(|at| at.elapsed() < WRITABLE_VALID)
    }

    /// A live ancestor counts, too, because an operator may return to it.
    fn yields_to(&self, other: &Self) -> bool {
        let is_ancestor = self.succeeds.contains(&other.system_id);
        !self.is_live() && (other.succeeds.contains(&self.system_id) || (is_ancestor && other.is_live()))
    }

    fn note(&mut self, status: &v1::StatusResponse) {
        let is_member = status.recovery.is_none();
        if is_member || !self.has_members {
            self.has_members = is_member;
            self.succeeds.clone_from(&status.succeeds);
            self.replaces.clone_from(&status.replaces);
        }

        // A member may not know of the fence yet, so only a primary that accepts writes shows that there is none.
        let is_current = status.generation >= self.generation;
        if !status.fenced.is_empty() && (is_current || !self.was_just_writable()) {
            self.is_fenced = true;
            self.generation = self.generation.max(status.generation);
        } else if is_current && status.writable && status.primary.eq_ignore_ascii_case(&status.answered_by) {
            self.is_fenced = false;
            self.generation = status.generation;
            self.writable_at = Some(Instant::now());
        }
    }
}

impl Clusters {
    /// `is_seed` is whether the caller gave the address. The list of members of a fenced cluster leads to no other cluster.
    pub(crate) fn note(&mut self, address: &str, is_seed: bool, status: &v1::StatusResponse) {
        if status.system_id.is_empty() {
            return;
        }
        if self.by_address.len() == ADDRESSES_MAX {
            self.by_address.clear();
        }
        self.by_address.insert(address.to_owned(), status.system_id.clone());

        if self.index_at(address).is_none() && (is_seed || !self.is_chosen_fenced()) {
            self.known.truncate(CLUSTERS_MAX - 1);
            let system_id = status.system_id.clone();
            self.known.push(Cluster { system_id, address: address.to_owned(), ..Cluster::default() });
        }
        if let Some(index) = self.index_at(address) {
            self.known[index].note(status);
            self.choose();
        }
    }

    /// Records that the node at `address` has refused a call because of a fence.
    pub(crate) fn note_fenced(&mut self, address: &str) {
        // An address without a status comes from a redirect within the chosen cluster.
        let index = self.index_at(address).unwrap_or(0);
        if let Some(cluster) = self.known.get_mut(index) {
            cluster.is_fenced = true;
            self.choose();
        }
    }

    /// All nodes were asked at `asked_at`, so a primary that has not repeated its word no longer outweighs a successor.
    pub(crate) fn forget_writable_before(&mut self, asked_at: Instant) {
        for cluster in &mut self.known {
            cluster.writable_at.take_if(|at| *at < asked_at);
        }
        self.choose();
    }

    fn choose(&mut self) {
        let replaced: Vec<String> = self.known.iter().map(|cluster| cluster.replaces.clone()).collect();
        for cluster in &mut self.known {
            cluster.is_fenced |= replaced.contains(&cluster.system_id) && !cluster.was_just_writable();
        }

        if let Some(index @ 1..) = self.known.iter().position(|cluster| self.remains(cluster)) {
            self.known.swap(0, index);
            self.moves += 1;
        }
    }

    fn remains(&self, cluster: &Cluster) -> bool {
        !self.known.iter().any(|other| cluster.yields_to(other))
    }

    fn index_at(&self, address: &str) -> Option<usize> {
        let system_id = self.by_address.get(address)?;
        self.known.iter().position(|cluster| cluster.system_id == *system_id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// How often another cluster was chosen.
    pub(crate) fn moves(&self) -> u64 {
        self.moves
    }

    pub(crate) fn is_chosen_fenced(&self) -> bool {
        self.known.first().is_some_and(|cluster| cluster.is_fenced)
    }

    pub(crate) fn passes_over(&self, address: &str) -> bool {
        self.by_address.contains_key(address)
            && self.index_at(address).is_none_or(|index| !self.remains(&self.known[index]))
    }

    /// The error of every call while two clusters remain.
    pub(crate) fn conflict(&self) -> Option<String> {
        let mut remaining = self.known.iter().filter(|cluster| self.remains(cluster));
        let [one, other] = [remaining.next()?, remaining.next()?]
            .map(|cluster| format!("{} to cluster {}", cluster.address, cluster.system_id));
        Some(format!("the endpoints belong to different clusters: {one}, {other}; give endpoints of one cluster"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(system_id: &str, generation: u64) -> v1::StatusResponse {
        v1::StatusResponse { system_id: system_id.to_owned(), generation, writable: true, ..Default::default() }
    }

    fn fenced(generation: u64) -> v1::StatusResponse {
        v1::StatusResponse { fenced: "demoted".to_owned(), writable: false, ..live("old", generation) }
    }

    fn successor() -> v1::StatusResponse {
        v1::StatusResponse { succeeds: vec!["old".to_owned()], ..live("new", 1) }
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_is_behind_neither_lifts_a_fence_nor_brings_it_back() {
        let mut clusters = Clusters::default();
        clusters.note("a", true, &fenced(5));
        clusters.note("b", true, &live("old", 4));
        assert!(clusters.is_chosen_fenced());

        clusters.note("a", true, &live("old", 6));
        clusters.note("b", true, &fenced(5));
        assert!(!clusters.is_chosen_fenced());
    }

    #[test]
    fn a_fenced_cluster_is_left_only_for_a_successor_at_a_given_endpoint() {
        let after = |is_seed: bool, other: v1::StatusResponse| {
            let mut clusters = Clusters::default();
            clusters.note("a", true, &fenced(5));
            clusters.note("s", is_seed, &other);
            clusters
        };
        assert!(after(true, successor()).passes_over("a"));
        assert!(after(false, successor()).passes_over("s"));
        assert!(after(true, live("drill", 1)).conflict().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_replaced_cluster_is_left_unless_it_still_accepts_writes() {
        let replacement = v1::StatusResponse { replaces: "old".to_owned(), ..successor() };
        let mut clusters = Clusters::default();
        clusters.note("a", true, &live("old", 5));
        clusters.note("s", true, &replacement);
        assert!(clusters.conflict().is_some());

        tokio::time::advance(WRITABLE_VALID).await;
        clusters.note("s", true, &replacement);
        assert_eq!(clusters.conflict(), None);
        assert_eq!(clusters.moves(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_replaced_cluster_is_left_at_once_if_its_primary_does_not_answer_again() {
        for answers_again in [false, true] {
            let mut clusters = Clusters::default();
            clusters.note("a", true, &live("old", 5));
            clusters.note("s", true, &v1::StatusResponse { replaces: "old".to_owned(), ..successor() });

            tokio::time::advance(WRITABLE_VALID / 10).await;
            let asked_at = Instant::now();
            if answers_again {
                clusters.note("a", true, &live("old", 5));
            }
            clusters.forget_writable_before(asked_at);
            assert_eq!(clusters.conflict().is_some(), answers_again);
        }
    }
}
