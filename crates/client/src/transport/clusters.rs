//! Chooses among the clusters that the endpoints lead to.
//!
//! A client works with one cluster, because a commit that went to another one would be missing there. It moves on only from a cluster
//! that is not live: one that has said that it is fenced, or of which only a standby of the archive has answered. Silence is no reason,
//! because the other cluster may be a drill. Two live clusters are a conflict until one of them is fenced.

use std::collections::BTreeMap;

use understudy_api::v1;

/// Each move between sites makes a new cluster.
const CLUSTERS_MAX: usize = 64;
const ADDRESSES_MAX: usize = 4096;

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
    /// Where a member has answered first.
    member: Option<String>,
    timeline: u32,
    is_fenced: bool,
    /// That of the status which has decided `is_fenced`.
    generation: u64,
}

impl Cluster {
    fn is_live(&self) -> bool {
        self.member.is_some() && !self.is_fenced
    }

    fn note(&mut self, address: &str, status: &v1::StatusResponse) {
        self.timeline = self.timeline.max(status.timeline);
        if status.recovery.is_some() {
            return;
        }
        self.member.get_or_insert_with(|| address.to_owned());

        // A member may not know of the fence yet, so only a primary that accepts writes shows that there is none.
        let is_fenced = !status.fenced.is_empty();
        let accepts_writes = status.writable && status.primary.eq_ignore_ascii_case(&status.answered_by);
        if (is_fenced || accepts_writes) && status.generation >= self.generation {
            self.is_fenced = is_fenced;
            self.generation = status.generation;
        }
    }
}

impl Clusters {
    pub(crate) fn note(&mut self, address: &str, status: &v1::StatusResponse) {
        if status.system_id.is_empty() {
            return;
        }
        if self.by_address.len() == ADDRESSES_MAX {
            self.by_address.clear();
        }
        self.by_address.insert(address.to_owned(), status.system_id.clone());

        let index = self.index_at(address).unwrap_or_else(|| {
            self.known.truncate(CLUSTERS_MAX - 1);
            self.known.push(Cluster { system_id: status.system_id.clone(), ..Cluster::default() });
            self.known.len() - 1
        });
        self.known[index].note(address, status);
        self.choose();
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

    /// Without a live cluster, the one with the latest timeline has the newest data.
    fn choose(&mut self) {
        let live = self.known.iter().position(Cluster::is_live);
        let latest = || (0..self.known.len()).rev().max_by_key(|index| self.known[*index].timeline);
        if let Some(index @ 1..) = live.or_else(latest) {
            self.known.swap(0, index);
            self.moves += 1;
        }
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

    /// Whether `address` leads to a cluster that is neither chosen nor live.
    pub(crate) fn passes_over(&self, address: &str) -> bool {
        self.index_at(address).is_some_and(|index| index > 0 && !self.known[index].is_live())
    }

    /// The error of every call while two clusters are live.
    pub(crate) fn conflict(&self) -> Option<String> {
        let mut live = self.known.iter().filter(|cluster| cluster.is_live());
        let [one, other] = [live.next()?, live.next()?].map(|cluster| {
            format!("{} to cluster {}", cluster.member.as_deref().unwrap_or_default(), cluster.system_id)
        });
        Some(format!("the endpoints belong to different clusters: {one}, {other}; give endpoints of one cluster"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn live(system_id: &str, generation: u64) -> v1::StatusResponse {
        v1::StatusResponse { system_id: system_id.to_owned(), generation, writable: true, ..Default::default() }
    }

    fn fenced(system_id: &str, generation: u64) -> v1::StatusResponse {
        v1::StatusResponse { fenced: "demoted".to_owned(), writable: false, ..live(system_id, generation) }
    }

    #[test]
    fn a_member_that_is_behind_neither_lifts_a_fence_nor_brings_it_back() {
        let mut clusters = Clusters::default();
        clusters.note("a", &fenced("old", 5));
        clusters.note("b", &live("old", 4));
        clusters.note("b", &v1::StatusResponse { writable: false, ..live("old", 5) });
        assert!(clusters.is_chosen_fenced());

        clusters.note("a", &live("old", 6));
        clusters.note("b", &fenced("old", 5));
        clusters.note("s", &live("drill", 1));
        assert!(clusters.conflict().is_some());
        assert_eq!(clusters.moves(), 0);
    }

    #[test]
    fn of_two_fenced_clusters_the_later_one_is_chosen() {
        let mut clusters = Clusters::default();
        clusters.note("a", &fenced("old", 5));
        clusters.note("s", &v1::StatusResponse { timeline: 2, ..fenced("new", 1) });
        clusters.note("a", &fenced("old", 5));
        assert!(clusters.passes_over("a"));
        assert_eq!(clusters.moves(), 1);
    }
}
