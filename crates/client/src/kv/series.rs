//! Commits that can be undone together.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use understudy_types::RequestId;

use crate::kv::commit::Commit;
use crate::kv::txn::Txn;
use crate::transport::call::Delivery;

/// Makes commits that [`Client::undo_changes`](crate::Client::undo_changes) finds from the first one, whatever others write in
/// between. Clones belong to the same series.
#[derive(Debug, Clone)]
pub struct Series {
    first_id: u128,
    /// Random ids would collide in a long series, because only 6 of their bytes may differ.
    count: Arc<AtomicU64>,
}

impl Default for Series {
    fn default() -> Self {
        let first = RequestId::new([0; 16]).in_series_of(Delivery::new().request_id);
        Self { first_id: u128::from_be_bytes(*first.as_bytes()), count: Arc::default() }
    }
}

impl Series {
    /// A series of commits whose keys do not belong together. An undo may take back a part of each, and not only all or nothing.
    pub fn bulk() -> Self {
        let first = RequestId::new(Self::default().first_id.to_be_bytes()).marked_as_bulk();
        Self { first_id: u128::from_be_bytes(*first.as_bytes()), count: Arc::default() }
    }

    /// An empty commit.
    pub fn commit(&self) -> Commit {
        Commit::with_delivery(Delivery::with_id(self.next_id()))
    }

    /// An empty transaction.
    pub fn txn(&self) -> Txn {
        let mut txn = Txn::new();
        txn.delivery.request_id = self.next_id();
        txn
    }

    fn next_id(&self) -> RequestId {
        let number = u128::from(self.count.fetch_add(1, Ordering::Relaxed));
        RequestId::new(self.first_id.wrapping_add(number * RequestId::SERIES_STEP).to_be_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bulk_series_marks_its_commits() {
        for (series, is_bulk) in [(Series::default(), false), (Series::bulk(), true)] {
            let [first, second] = [series.next_id(), series.next_id()];
            assert_ne!(first, second);
            assert_eq!(second.in_series_of(first), second);
            assert_eq!([first.is_bulk(), second.is_bulk()], [is_bulk; 2]);
        }
    }
}
