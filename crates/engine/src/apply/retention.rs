//! What the [checkpointer](crate::apply::checkpointer) is told about the WAL that must stay, and what it tells.

use tokio::sync::watch;
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::retention::{Bound, KeptWal, SlotStatus, slot_status};
use understudy_types::{Lsn, WatchExt};

use crate::apply::checkpointer::{Retention, RetentionSettings};
use crate::apply::hold::{self, Hold};
use crate::engine::Engine;

impl Engine {
    /// No WAL is removed before the first call: call [`Engine::hold_wal`] and [`Engine::set_members_need`] first.
    pub fn set_retention(&self, settings: RetentionSettings) {
        self.shared().retention_settings.send_replace(Some(settings));
    }

    /// Sets the free disk space, as last measured. Commits that add data are refused while it is too low for writes, and
    /// checkpoints run more often the lower it gets. Until the first call, the space counts as unlimited.
    pub fn set_space(&self, space: DiskSpace) {
        self.store().set_disk_full(space.refuses_writes);
        self.shared().space.send_if_modified(|present| std::mem::replace(present, space) != space);
    }

    /// Keeps the WAL from `from` on for `owner` until the hold is dropped. WAL that is already removed does not come
    /// back: see [`Retention::oldest`].
    pub fn hold_wal(&self, owner: &str, from: Lsn) -> Hold {
        tracing::debug!(owner, %from, "holding wal");
        Hold::new(&self.shared().wal_holds, owner.to_owned().into(), from)
    }

    /// Keeps the WAL from `from` on for the other members, within `max_slot_wal_keep_size` and the free space.
    pub fn set_members_need(&self, from: Option<Lsn>) {
        // Only another segment is worth waking the checkpointer.
        let size = self.wal().segment_size();
        let from = from.map(|from| size.start_of(size.segment_of(from)));
        self.shared().members_need.send_if_modified(|present| std::mem::replace(present, from) != from);
    }

    /// Whether this node has and keeps the WAL of a slot whose consumer needs what follows `lsn`. Never blocks.
    pub fn slot_status(&self, lsn: Lsn) -> SlotStatus {
        let (settings, wal) = (self.shared().retention_settings.get().unwrap_or_default(), self.wal());
        let fitting_bytes = self.shared().retention.get().fitting_bytes.unwrap_or(u64::MAX);
        let kept = KeptWal {
            segment_size: wal.segment_size(),
            oldest: wal.first(),
            end: wal.flushed().get(),
            bound: Bound::new(settings.max_slot_wal_keep_size_bytes, fitting_bytes, wal.segment_size()),
            wal_keep_size_bytes: settings.wal_keep_size_bytes,
            max_wal_size_bytes: settings.max_wal_size_bytes,
        };
        self.shared().contents.with(|contents| slot_status(lsn, &kept, &contents.padding))
    }

    /// The first LSN that a hold keeps; `None` without holds.
    pub fn held_wal(&self) -> Option<Lsn> {
        self.shared().wal_holds.with(hold::lowest)
    }

    /// For whom this node keeps how many bytes of the end of its WAL. The engine knows only the lowest need of the other members, so
    /// the caller names them. The holders that an operator can release come first.
    pub fn wal_holders(&self, members: impl Iterator<Item = (String, Lsn)>) -> Vec<(String, u64)> {
        let retention = self.retention();
        let end = self.wal().flushed().get();
        let kept = |from: Lsn| end.saturating_since(from.max(retention.oldest));

        let holds = self.shared().wal_holds.get();
        let mut holders: Vec<_> = holds.into_values().map(|(from, owner)| (owner.into_owned(), kept(from))).collect();

        if let Some(floor) = retention.consumer_floor {
            let catalog = self.catalog().get();
            let slots = catalog.slots.iter().filter(|(_, slot)| slot.lost.is_none());
            let slots = slots.map(|(name, slot)| (format!("slot {name}"), slot.confirmed.lsn));
            let consumers = slots.chain(members).chain([("history_retention".to_owned(), self.horizon().get())]);
            holders.extend(consumers.map(|(name, from)| (name, kept(from.max(floor)))));
        }

        let keep_bytes = self.shared().retention_settings.get().unwrap_or_default().wal_keep_size_bytes;
        holders.push(("wal_keep_size".to_owned(), keep_bytes.min(retention.wal_bytes)));
        holders.push(("crash recovery".to_owned(), kept(retention.checkpoint_lsn)));
        holders.retain(|(_, bytes)| *bytes > 0);
        holders
    }

    /// The last checkpoint and the kept WAL, for status and metrics.
    pub fn retention(&self) -> Retention {
        let (wal, known) = (&self.shared().wal, self.shared().retention.get());
        let oldest = wal.first();
        Retention { oldest, wal_bytes: wal.flushed().get().saturating_since(oldest), ..known }
    }

    /// Like [`Engine::retention`], updated after each checkpoint and each removal of WAL.
    pub fn watch_retention(&self) -> watch::Receiver<Retention> {
        self.shared().retention.subscribe()
    }
}
