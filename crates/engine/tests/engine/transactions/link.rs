//! A subscription between two rigs, which a test moves step by step.

use std::sync::Arc;

use understudy_engine::{
    Action, Conflict, Connection, Cursor, FirstCopy, KeyChange, LostWrites, Merge, OwnWrites, Slot, SlotAction,
    Subscription, SubscriptionAction, SubscriptionProgress, SubscriptionState, Tally,
};
use understudy_store::{KeyRange, KeySet};
use understudy_types::{ReplicationName, SubscriptionId, SystemId, WatchExt};

use super::rig::Rig;

#[derive(Clone)]
pub struct Link<'a> {
    pub source: &'a Rig,
    pub subscriber: &'a Rig,
    pub name: ReplicationName,
    pub id: SubscriptionId,
    keys: KeySet,
}

pub fn cluster_of(rig: &Rig) -> SystemId {
    rig.engine.wal().system_id()
}

impl<'a> Link<'a> {
    pub async fn new(source: &'a Rig, subscriber: &'a Rig, ranges: &[KeyRange]) -> Self {
        let (from, to) = (cluster_of(source), cluster_of(subscriber));
        let name: ReplicationName = format!("{from}_{to}").parse().unwrap();
        let (id, keys) = (SubscriptionId::new(from.get()), KeySet::new(ranges));
        let slot = Slot { keys: Some(keys.clone()), subscriber: Some(to), ..Slot::default() };
        let create = Action::Slot(name.clone(), SlotAction::Create { slot, slots_max: 9 }.into());
        let position = source.execute(None, create).await.unwrap().committed.position;
        let (state, connection) = (SubscriptionState::Enabled, Connection::default());
        let subscription =
            Subscription { id, source: from, state, slot: name.clone(), connection, keys: keys.clone(), resync: None };
        let link = Self { source, subscriber, name, id, keys };
        link.change(SubscriptionAction::Create { subscription, position }).await;
        link
    }

    pub async fn change(&self, action: SubscriptionAction) {
        self.subscriber.execute(None, Action::Subscription(self.name.clone(), action.into())).await.unwrap();
    }

    fn subscription(&self) -> Subscription {
        self.subscriber.engine.catalog().get().subscriptions[&self.name].clone()
    }

    /// Begins a resync, which skips the commits that the link has not applied.
    pub async fn resync(&self, lost_writes: Option<LostWrites>) {
        self.resync_with(lost_writes, OwnWrites::KeepAndReport).await;
    }

    pub async fn resync_with(&self, lost_writes: Option<LostWrites>, own_writes: OwnWrites) {
        let slot =
            Slot { keys: Some(self.keys.clone()), subscriber: Some(cluster_of(self.subscriber)), ..Slot::default() };
        let exists = self.source.engine.catalog().get().slots.contains_key(&self.name);
        let action = if exists { SlotAction::Replace(slot) } else { SlotAction::Create { slot, slots_max: 9 } };
        let created = self.source.execute(None, Action::Slot(self.name.clone(), action.into())).await.unwrap();

        let subscription = Subscription { source: cluster_of(self.source), ..self.subscription() };
        self.change(SubscriptionAction::Resync {
            subscription,
            position: created.committed.position,
            lost_writes,
            own_writes,
        })
        .await;
    }

    pub fn tally(&self) -> Tally {
        self.subscriber.engine.tally(self.id, self.subscriber.visible()).unwrap()
    }

    pub fn progress(&self) -> SubscriptionProgress {
        self.subscriber.engine.progress(self.id, self.subscriber.visible()).unwrap().unwrap()
    }

    pub fn conflicts(&self) -> Vec<Conflict> {
        let (mut all, mut before) = (Vec::new(), Some(u64::MAX));
        while let Some(number) = before {
            let part = self.subscriber.engine.conflicts(self.id, number, self.subscriber.visible()).unwrap();
            all.extend(part.items);
            before = part.next;
        }
        all
    }

    /// The next page or commit; `None` if the subscriber has everything.
    pub fn next(&self) -> Option<Action> {
        let (from, source) = (self.progress().cursor, &self.source.engine);
        let resync = self.subscription().resync;
        let receipts = source.receipts(cluster_of(self.subscriber), self.source.visible()).unwrap();
        let (to, changes): (Cursor, Vec<KeyChange>) = match &from.copy {
            FirstCopy::From(start) => {
                let at = source.visible().get().lsn;
                let mut page = source.copy_page(&self.keys, start, at).unwrap();
                if resync.is_some() {
                    page = self
                        .subscriber
                        .engine
                        .complete_page(&self.keys, start, page, self.subscriber.visible())
                        .unwrap();
                }
                (Cursor { copy: page.next.map_or(FirstCopy::Done(at), FirstCopy::From), ..from.clone() }, page.items)
            }
            FirstCopy::Done(_) => {
                let subscriber = Some(cluster_of(self.subscriber));
                let read = source.slot_changes(&self.keys, subscriber, from.position.lsn, usize::MAX).unwrap()?;
                assert_eq!(read.start, from.position.lsn);
                let commit = read.commits.into_iter().next()?;
                (Cursor { position: commit.position, ..from.clone() }, commit.changes)
            }
        };
        Some(Action::Merge(Arc::new(Merge {
            name: self.name.clone(),
            id: self.id,
            resync,
            from,
            to,
            changes,
            receipts,
        })))
    }

    /// Returns false if there was nothing to do.
    pub async fn step(&self) -> bool {
        let Some(step) = self.next() else { return false };
        self.subscriber.execute(None, step).await.unwrap();
        true
    }
}

/// Moves all links until none has anything to do, and fails if they keep each other busy.
pub async fn settle(links: &[Link<'_>]) {
    for _ in 0..1_000 {
        let mut has_moved = false;
        for link in links {
            has_moved |= link.step().await;
        }
        if !has_moved {
            return;
        }
    }
    panic!("the subscriptions have a loop");
}
