//! The entries of a page as a reader sees them: with their remaining time, and without their stamps.

use std::time::Duration;

use understudy_store::{Entries, EntryRef, ScanEntry, SharedEntries};
use understudy_wal::Expiry;

use crate::txn::Item;
use crate::txn::evaluate::ttl_of;
use crate::write::overlay::{OverlayError, TxnOverlay};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Items {
    entries: Entries,
    /// Empty if no entry expires.
    ttls: Vec<Option<Duration>>,
}

impl Items {
    pub(super) fn of(overlay: &mut TxnOverlay<'_>, entries: Entries) -> Result<Self, OverlayError> {
        if entries.iter().all(|entry| entry.meta.expiry == Expiry::Never) {
            return Ok(Self { entries, ttls: Vec::new() });
        }
        let ttls = entries.iter().map(|entry| ttl_of(overlay, entry.meta.expiry)).collect::<Result<_, _>>()?;
        Ok(Self { entries, ttls })
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Of all keys and values.
    pub fn data_bytes(&self) -> usize {
        self.entries.data_bytes()
    }

    pub fn memory_bytes(&self) -> usize {
        self.entries.memory_bytes() + size_of_val(&self.ttls[..])
    }

    /// Each entry with its [`Item::ttl`].
    pub fn iter(&self) -> impl Iterator<Item = (EntryRef<'_>, Option<Duration>)> {
        self.entries.iter().enumerate().map(|(index, entry)| (entry, self.ttls.get(index).copied().flatten()))
    }
}

impl From<Item> for Items {
    fn from(Item { key, value, version, meta, ttl }: Item) -> Self {
        Self { entries: ScanEntry { key, value, version, meta }.into(), ttls: Vec::from_iter(ttl.map(Some)) }
    }
}

/// The items share the buffers of the page.
impl IntoIterator for Items {
    type Item = Item;
    type IntoIter = SharedItems;

    fn into_iter(self) -> SharedItems {
        SharedItems { entries: self.entries.into_iter(), ttls: self.ttls.into_iter() }
    }
}

pub struct SharedItems {
    entries: SharedEntries,
    ttls: std::vec::IntoIter<Option<Duration>>,
}

impl Iterator for SharedItems {
    type Item = Item;

    #[inline]
    fn next(&mut self) -> Option<Item> {
        Some(Item::new(self.entries.next()?, self.ttls.next().flatten()))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.entries.size_hint()
    }
}
