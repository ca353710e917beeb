//! Reads of keys, ranges and read-only transactions at a position, on any node.
//!
//! The caller names the LSN, and gets the newest versions at or below it. That LSN must be visible (INV-VISIBLE), and
//! not below the GC horizon. Within these bounds, the answer never changes and is the same on every node (INV-ORDER),
//! so a read takes no lock on keys and does not involve the sequencer.
//!
//! A read runs on the caller's thread, and blocks while the store reads the disk. The `_cached` variants give up
//! instead. Async code tries those first, because a read from the caches takes less time than waking a thread.

pub(crate) mod changes;
pub(crate) mod digests;
pub(crate) mod items;
pub(crate) mod leases;
pub(crate) mod prepared;
mod remembering;
mod usage;
pub(crate) mod writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use understudy_store::{
    CountedPage, KeyRange, Scan, ScanEntry, ScanPage, Snapshot, Space, StoreError, Values, VersionedValue,
};
use understudy_types::limits::TXN_PAGES_MAX;
use understudy_types::{Lsn, Position};

use self::items::Items;
use self::remembering::Remembering;
use crate::engine::Engine;
use crate::error::ReadError;
use crate::txn::evaluate::{Evaluation, item};
use crate::txn::{Item, Txn, TxnResult};
use crate::write::overlay::{OverlayError, TxnOverlay};
use crate::write::pending::PendingCommits;
use crate::write::request::Author;

/// One page of a scan. It is a [`ScanPage`] whose entries also have their remaining TTL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ItemPage {
    pub entries: Items,
    /// The first key of the next page; `None` at the end of the range.
    pub next: Option<Bytes>,
}

impl Engine {
    /// Notes that a client reads or watches on this node. A standby with readers applies each commit at once.
    pub fn note_reader(&self) {
        let was_read = &self.shared().was_read;
        // Writing the flag for each read would move its cache line between the cores.
        if !was_read.load(Ordering::Relaxed) {
            was_read.store(true, Ordering::Relaxed);
        }
    }

    /// Whether [`Engine::note_reader`] was called since the last call of this method.
    pub fn take_was_read(&self) -> bool {
        self.shared().was_read.swap(false, Ordering::Relaxed)
    }

    /// Reads a user's key; `None` if the key did not exist at `at`.
    pub fn get(&self, key: &[u8], at: Lsn) -> Result<Option<Item>, ReadError> {
        self.read(at, |overlay| get_item(overlay, key))
    }

    /// Like [`Engine::get`], with the stamp of the key and without its remaining time.
    pub fn get_stored(&self, key: &[u8], at: Lsn) -> Result<Option<VersionedValue>, ReadError> {
        self.read_snapshot(at, |snapshot| Ok(snapshot.get(Space::User, key, Values::Read)?))
    }

    /// Returns the result of [`Engine::get`], if that read succeeds without the disk; otherwise `None`.
    pub fn get_cached(&self, key: &[u8], at: Lsn) -> Option<Option<Item>> {
        self.read_cached(at, |snapshot| with_overlay(snapshot, |overlay| get_item(overlay, key)))
    }

    /// Reads one page of a scan. Each page checks the horizon, so a scan that outlasts the history fails instead of
    /// missing keys.
    ///
    /// A page ends before a damaged block, so that the client needs another node only for that block.
    pub fn scan(&self, scan: &Scan, at: Lsn) -> Result<ItemPage, ReadError> {
        let result = self.read_snapshot(at, |snapshot| {
            let page = if scan.is_long() { snapshot.scan_uncached(scan)? } else { snapshot.scan(scan)? };
            item_page(snapshot, page)
        });

        // After damage, try a page of half the size. A page needs two keys to make progress, because a client that
        // continues a scan gets its last key again.
        let half = scan.limit.entries_max / 2;
        if let Err(ReadError::Store(error)) = &result
            && error.is_damage()
            && half > 1
        {
            let mut shorter = scan.clone();
            shorter.limit.entries_max = half;
            return self.scan(&shorter, at);
        }
        result
    }

    /// Returns a page of [`Engine::scan`], if that read succeeds without the disk; otherwise `None`. The page ends
    /// after a few hundred keys, whatever its limit is.
    pub fn scan_cached(&self, scan: &Scan, at: Lsn) -> Option<ItemPage> {
        self.read_cached(at, |snapshot| {
            let page = snapshot.scan(scan)?;
            item_page(snapshot, page)
        })
    }

    /// Counts the keys at the beginning of `range`, as [`Snapshot::count`] does.
    pub fn count(&self, range: &KeyRange, at: Lsn) -> Result<CountedPage, ReadError> {
        self.read_snapshot(at, |snapshot| Ok(snapshot.count(range)?))
    }

    /// Returns a page of [`Engine::count`], if that read succeeds without the disk; otherwise `None`.
    pub fn count_cached(&self, range: &KeyRange, at: Lsn) -> Option<CountedPage> {
        self.read_cached(at, |snapshot| Ok(snapshot.count(range)?))
    }

    /// Runs a transaction that cannot write.
    pub fn evaluate(&self, txn: &Txn, at: Lsn) -> Result<TxnResult, ReadError> {
        self.read(at, |overlay| {
            overlay.pages_left = TXN_PAGES_MAX;
            // Only writes need the cluster clock.
            let now_ms = 0;
            Evaluation::new(overlay, &Author::ANYONE, now_ms).run(txn)
        })
    }

    /// Computes the results of the transaction that was committed or prepared at `position`. Results are not stored, so
    /// this runs the transaction again on the state just before its commit.
    pub fn replay(&self, txn: &Txn, position: Position) -> Result<TxnResult, ReadError> {
        // A commit that sets a deadline also stores the cluster clock from which it has computed the deadline.
        let now_ms = self.read(position.lsn, |overlay| overlay.clock_ms())?;

        let before = Lsn::new(position.lsn.get().saturating_sub(1));
        let run = |overlay: &mut TxnOverlay<'_>| Evaluation::new(overlay, &Author::ANYONE, now_ms).run(txn);
        let mut result = self.read_snapshot(before, |snapshot| with_overlay(&mut Remembering::new(snapshot), run))?;
        result.written_at(position);
        Ok(result)
    }

    /// Like [`Engine::read_snapshot`], for code that reads through an overlay, as it also does in the sequencer.
    pub(crate) fn read<T>(
        &self,
        at: Lsn,
        read: impl FnOnce(&mut TxnOverlay<'_>) -> Result<T, OverlayError>,
    ) -> Result<T, ReadError> {
        self.read_snapshot(at, |snapshot| with_overlay(snapshot, read))
    }

    /// Runs `read` on the store as of `at`. Fails if `at` is not visible yet, or is below the horizon.
    pub(crate) fn read_snapshot<T>(
        &self,
        at: Lsn,
        read: impl FnOnce(&mut dyn Snapshot) -> Result<T, OverlayError>,
    ) -> Result<T, ReadError> {
        let shared = self.shared();
        let visible = shared.visible_now();
        if at > visible.lsn {
            return Err(ReadError::NotVisible { at, visible });
        }
        shared.check_horizon(at)?;

        let result = read(&mut *shared.store.snapshot(at));

        // A compaction may have dropped versions during the read. That can also cause a refusal, so the horizon is
        // checked before the result.
        shared.check_horizon(at)?;
        result.map_err(|error| self.read_error(error))
    }

    /// Converts the error of a read. If a file of the store is at fault, the engine notes that (INV-ONE-FAULT).
    fn read_error(&self, error: OverlayError) -> ReadError {
        if let OverlayError::Refused(refusal) = error {
            return ReadError::Refused(refusal);
        }

        let error = error.into_store_error();
        self.shared().note_read_error(&error);
        ReadError::Store(Arc::new(error))
    }

    /// Like [`Engine::read_snapshot`], but reads only the store's caches. Returns `None` if a miss is likely or has happened, and
    /// after any error, which the blocking read will meet again and report.
    fn read_cached<T>(&self, at: Lsn, read: impl FnOnce(&mut dyn Snapshot) -> Result<T, OverlayError>) -> Option<T> {
        let shared = self.shared();
        if at > shared.visible_now().lsn {
            return None;
        }

        let mut snapshot = shared.store.quick_snapshot(at)?;
        let found = read(&mut *snapshot).ok()?;

        // The horizon only rises, so one check after the read is enough.
        shared.check_horizon(at).ok()?;
        Some(found)
    }
}

/// Adds the remaining time to an entry of a store that no engine has open.
pub fn stored_item(snapshot: &mut dyn Snapshot, entry: ScanEntry) -> Result<Item, StoreError> {
    with_overlay(snapshot, |overlay| item(overlay, entry)).map_err(OverlayError::into_store_error)
}

/// Runs `read` on an overlay that shows only `snapshot`: the overlay has no pending commits, and is never interrupted.
fn with_overlay<T>(snapshot: &mut dyn Snapshot, read: impl FnOnce(&mut TxnOverlay<'_>) -> T) -> T {
    let no_pending_commits = PendingCommits::default();
    read(&mut TxnOverlay::new(snapshot, &no_pending_commits, &|| false))
}

fn get_item(overlay: &mut TxnOverlay<'_>, key: &[u8]) -> Result<Option<Item>, OverlayError> {
    let Some(found) = overlay.get(Space::User, key, Values::Read)? else { return Ok(None) };
    let entry = ScanEntry::new(Bytes::copy_from_slice(key), found);
    Ok(Some(item(overlay, entry)?))
}

/// Adds the remaining time to each entry of a page that was read from `snapshot`.
fn item_page(snapshot: &mut dyn Snapshot, page: ScanPage) -> Result<ItemPage, OverlayError> {
    let entries = with_overlay(snapshot, |overlay| Items::of(overlay, page.entries))?;
    Ok(ItemPage { entries, next: page.next })
}
