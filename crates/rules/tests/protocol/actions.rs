//! How nodes carry out the actions of `reconcile`, and how a primary changes its sync list. A minimal version of what
//! the real nodes do.

use std::collections::{BTreeMap, BTreeSet};

use understudy_rules::failover::reconcile::{NodeAction, reconcile};
use understudy_rules::reads::confirm::Confirmation;
use understudy_rules::state::SyncList;
use understudy_rules::state::command::Command;
use understudy_types::{Lsn, NodeId, SyncMode, TimelineHistory, TimelineId};

use crate::invariants::{self, Verdict};
use crate::node::{Byte, Primary, length};
use crate::world::{Cheat, Message, World};

impl World {
    pub fn reconcile(&mut self, id: NodeId) -> Verdict {
        let now_ms = self.now_ms;
        self.node(id).promise_lease(now_ms);
        let node = &self.nodes[&id];
        let mut node_state = node.node_state();
        if self.config.cheat == Cheat::AnyProcessOpens {
            let promoted = node.state.primary().filter(|promoted| promoted.node == id);
            node_state.incarnation = promoted.map_or(node_state.incarnation, |promoted| promoted.incarnation);
        }
        if self.config.cheat == Cheat::ConfirmsAfterSeal {
            // A primary that learns of the seal steps down by itself. This cheat tests the protection against one that
            // does not.
            node_state.heard_seal = TimelineId::NONE;
        }
        let state = node.state.clone();
        reconcile(&node_state, &state).into_iter().try_for_each(|action| self.act(id, action))
    }

    fn act(&mut self, id: NodeId, action: NodeAction) -> Verdict {
        let cheat = self.config.cheat;
        let fails_to_open = self.faults && self.rng.one_in(10);
        let node = self.node(id);
        match action {
            NodeAction::Seal { timeline } => {
                let (following, upstream, flushed) = (node.following, node.upstream, node.flushed);
                node.seal(timeline);
                if cheat == Cheat::AcknowledgesAfterSeal {
                    (node.following, node.upstream) = (following, upstream);
                }
                if cheat == Cheat::SealsBeforeTheFlush {
                    (node.flushed, node.reports_all_as_flushed) = (flushed, true);
                }
            }
            NodeAction::Fetch { election, source, until } => return self.fetch(id, election, source, until),
            NodeAction::Rejoin { history } => {
                let position = length(history.position(node.end()));
                node.wal.truncate(position);
                node.flushed = node.flushed.min(position);
            }
            NodeAction::Open { history, .. } if fails_to_open => node.failed_to_open = Some(history.latest()),
            NodeAction::Open { history, safe_lsn } => return self.open(id, &history, safe_lsn),
            NodeAction::Follow { following, .. } => {
                (node.following, node.upstream) = (Some(following), None);
            }
            NodeAction::StopFollowing => (node.following, node.upstream) = (None, None),
            // The copy from another node is not part of this model: the node stays out of service.
            NodeAction::Seed { why } => {
                node.stays_out = Some(why);
                return invariants::invariant_visible(self, id);
            }
            NodeAction::ProposeClearDamage { generation, damage_epoch } => {
                let command = Command::ClearDamage { generation, node: id, damage_epoch };
                self.send(Message::Command { from: id, command });
            }
            NodeAction::ClearDamage { damage_epoch } => {
                if node.damage_epoch == damage_epoch {
                    node.damaged = false;
                }
            }
        }
        Ok(())
    }

    /// Copies a part of the WAL that the winner lacks, from a node that has sealed for the same election and has not
    /// followed or opened the new timeline since. Otherwise the source may have different bytes below S.
    fn fetch(&mut self, id: NodeId, election: TimelineId, source: NodeId, until: Lsn) -> Verdict {
        let from = &self.nodes[&source];
        let in_election =
            from.sealed == election && from.seal_complete && from.following.is_none() && from.primary.is_none();
        let answers = from.up && self.connected(id, source) && in_election && from.flushed >= length(until);
        // Under half of the seeds, a fetch waits and never fails. The regression seeds depend on that.
        let may_fail = self.faults && self.config.seed % 4 >= 2;
        if may_fail && (!answers || self.rng.one_in(4)) {
            self.node(id).could_not_fetch = Some(election);
            return Ok(());
        }
        if !answers {
            return Ok(());
        }
        let bytes = from.wal[..length(until)].to_vec();
        let begin = self.nodes[&id].wal.len();
        let end = self.rng.between(begin + 1, bytes.len());
        let node = self.node(id);
        node.wal.extend_from_slice(&bytes[begin..end]);
        if end == bytes.len() {
            node.flushed = end;
        }
        invariants::invariant_bytes(&self.nodes[&id].wal, &bytes, "fetched")
    }

    fn open(&mut self, id: NodeId, history: &TimelineHistory, safe_lsn: Lsn) -> Verdict {
        let timeline = history.latest();
        let serial = self.next_serial();
        let node = self.node(id);
        let end_of_recovery = Byte { timeline, writer: node.incarnation, serial };
        node.wal.push(end_of_recovery);
        node.opened = Some(timeline);
        node.safe = node.safe.max(length(safe_lsn));
        node.primary = Some(Primary {
            timeline,
            published: length(safe_lsn),
            rule: node.state.sync.clone(),
            wanted: None,
            acks: BTreeMap::new(),
            confirmation: Confirmation::new(id, timeline, node.state.present_voters()),
            round: 0,
            reads: Vec::new(),
        });
        let incarnation = node.incarnation;
        let before = self.opened.insert(timeline, (id, incarnation));
        invariants::after_open(self, id, timeline, before)
    }

    /// The primary publishes and acknowledges what its rules allow.
    pub fn publish(&mut self, id: NodeId) -> Verdict {
        let forgets = self.config.cheat == Cheat::ForgetsTheOldRule;
        let node = self.node(id);
        let Some(primary) = &mut node.primary else { return Ok(()) };
        primary.publish(node.flushed, forgets);
        let (published, timeline) = (primary.published, primary.timeline);
        node.safe = node.safe.max(published);
        node.apply_safe();
        let prefix = node.wal[..published].to_vec();
        invariants::after_acknowledge(self, timeline, prefix)
    }

    /// The primary plans another sync list, or proposes the planned one.
    pub fn change_sync_list(&mut self, id: NodeId, all: bool) {
        let damaged: BTreeSet<NodeId> =
            self.nodes[&id].heard.iter().filter(|(_, s)| s.report.health.damaged).map(|(n, _)| *n).collect();
        let coin = self.rng.next();
        let node = self.node(id);
        let Some(primary) = &mut node.primary else { return };
        if primary.timeline != node.state.timeline() {
            return;
        }
        let (mode, state) = (node.state.settings.sync_mode, &node.state);
        match &mut primary.wanted {
            None => {
                let streams = |node: &NodeId| primary.acks.contains_key(node) && !damaged.contains(node);
                let listable = state.members.iter().filter(|(n, m)| !m.tags.no_sync && m.kind.has_data() && streams(n));
                let chosen =
                    listable.enumerate().filter(|(index, _)| all || coin >> index & 1 == 0).map(|(_, (n, _))| *n);
                let members: BTreeSet<NodeId> = chosen.collect();
                let asked = if state.settings.synchronous_standby_names.contains('2') { 2 } else { 1 };
                let acks = if mode == SyncMode::Required { asked } else { asked.min(members.len() as u32) };
                let list = match mode {
                    SyncMode::Async => SyncList { mode, members: BTreeSet::new(), acks: 0 },
                    SyncMode::Preferred | SyncMode::Required => SyncList { mode, members, acks },
                };
                if list != primary.rule {
                    primary.wanted = Some((list, None));
                }
            }
            Some((sync, Some(generation))) => {
                // The proposal may have been lost, so it is sent again. Raft applies it at most once.
                let (generation, sync, timeline) = (*generation, sync.clone(), primary.timeline);
                let damage_epochs = primary.acks.iter().map(|(node, ack)| (*node, ack.epoch)).collect();
                let command = Command::SetSync { generation, timeline, sync, damage_epochs };
                self.send(Message::Command { from: id, command });
            }
            Some((sync, None)) => {
                let (generation, sync) = (node.state.generation, sync.clone());
                if !primary.wanted_holds(node.flushed) {
                    // The standbys do not have everything that the new list needs.
                    primary.wanted = if coin.is_multiple_of(4) { None } else { primary.wanted.take() };
                    return;
                }
                let damage_epochs = primary.acks.iter().map(|(node, ack)| (*node, ack.epoch)).collect();
                primary.wanted = Some((sync.clone(), Some(generation)));
                let timeline = primary.timeline;
                let command = Command::SetSync { generation, timeline, sync, damage_epochs };
                self.send(Message::Command { from: id, command });
            }
        }
    }
}
