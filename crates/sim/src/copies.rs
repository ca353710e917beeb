//! INV-DURABLE at the moment of the answer: an acknowledged commit is on as many disks as the mode and the sync list demand.
//!
//! The list may change while a commit waits, or before it is repeated. One of the lists since it was appended must be satisfied.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, bail};
use tokio::sync::watch;
use understudy_member::node::NodeHandles;
use understudy_rules::state::ClusterState;
use understudy_types::{Generation, Lsn, NodeId, Position, SyncMode, TimelineId, WatchExt};

#[derive(Debug, Default)]
pub struct Copies {
    /// The most that a node has ever flushed on a timeline. A disk that is lost afterwards does not make an answer wrong.
    flushed: BTreeMap<(NodeId, TimelineId), Lsn>,
    /// The WALs that were open in the last step. A node may flush, acknowledge and close its WAL within one step.
    open: Vec<((NodeId, TimelineId), watch::Receiver<Lsn>)>,
    states: BTreeMap<Generation, Arc<ClusterState>>,
    /// Where the WAL of the primary ended when it had learned of a state.
    learned: BTreeMap<Generation, Position>,
}

impl Copies {
    /// Must be called after each step, with all running servers.
    pub fn observe(&mut self, nodes: impl Iterator<Item = Arc<NodeHandles>>) {
        let before = std::mem::take(&mut self.open);
        for node in nodes {
            let view = node.view.get();
            self.states.entry(view.cluster.generation).or_insert_with(|| Arc::clone(&view.cluster));
            let Some(engine) = &view.engine else { continue };

            let end = engine.wal().end();
            self.open.push(((view.me, end.timeline), engine.wal().flushed()));
            if view.primary_of == Some(end.timeline) {
                self.learned.entry(view.cluster.generation).or_insert(end);
            }
        }

        for (wal, flushed) in before.iter().chain(&self.open) {
            let most = self.flushed.entry(*wal).or_default();
            *most = flushed.get().max(*most);
        }
    }

    pub fn check(&self, commit: Position) -> Result<()> {
        let is_earlier = |end: &Position| end.timeline == commit.timeline && end.lsn < commit.lsn;
        let learned = self.learned.iter().rfind(|(_, end)| is_earlier(end));
        let first = learned.map_or(Generation::new(0), |(generation, _)| *generation);
        let states = self.states.range(first..).map(|(_, state)| state);
        let states = states.filter(|state| state.timeline() >= commit.timeline);
        if states.clone().any(|state| self.satisfies(state, commit)) {
            return Ok(());
        }

        let describe = |state: &Arc<ClusterState>| {
            let holders = state.members.keys().copied().filter(|node| self.has(*node, commit)).collect();
            let (listed, holders) = (state.names_of(&state.sync.members), state.names_of(&holders));
            format!("\n{} of {listed:?} must have it beside the primary, and {holders:?} do", state.sync.acks)
        };
        bail!("INV-DURABLE: {commit} was acknowledged with too few copies{}", states.map(describe).collect::<String>())
    }

    fn satisfies(&self, state: &ClusterState, commit: Position) -> bool {
        // Whatever the sync list says, every commit is on two disks in mode `required`, also with a spare, and in mode `preferred`
        // with three members that hold data.
        let settings = &state.settings;
        let is_settled = |node: &NodeId| ![state.leaving, state.newcomer].contains(&Some(*node));
        let holders = state.members.iter().filter(|(node, it)| it.may_be_sync_standby() && is_settled(node));
        let needs_two = match settings.sync_mode {
            _ if settings.synchronous_standby_names.is_empty() => false,
            SyncMode::Required => true,
            SyncMode::Preferred => holders.count() >= 3,
            SyncMode::Async => false,
        };
        if needs_two && state.members.keys().filter(|node| self.has(**node, commit)).count() < 2 {
            return false;
        }

        let needs_standby = state.sync.mode == SyncMode::Required;
        let needed = state.sync.acks.max(needs_standby.into());
        let standbys = state.sync.members.iter().filter(|node| self.has(**node, commit)).count();
        standbys >= needed as usize && state.primary().is_some_and(|primary| self.has(primary.node, commit))
    }

    /// The WAL of an earlier timeline may have other records at the same LSN.
    fn has(&self, node: NodeId, commit: Position) -> bool {
        let mut wals = self.flushed.range((node, commit.timeline)..).take_while(|((owner, _), _)| *owner == node);
        wals.any(|(_, flushed)| *flushed >= commit.lsn)
    }
}
