//! Pages that a watcher has read from the WAL itself, kept for other watchers that are as far behind.
//!
//! After a failover, thousands of watchers come to a node at once, and all need the commits that they have missed.

use std::collections::BTreeMap;
use std::sync::Arc;

use understudy_types::Lsn;

use super::page::Page;

#[derive(Default)]
pub(super) struct EarlierPages {
    /// By [`Page::after`]. They may overlap, and have gaps.
    pages: BTreeMap<Lsn, Arc<Page>>,
    bytes: usize,
}

impl EarlierPages {
    /// A page that has the next commit after `after`.
    pub fn find(&self, after: Lsn) -> Option<Arc<Page>> {
        let (_, page) = self.pages.range(..=after).next_back()?;
        (page.end.lsn > after).then(|| Arc::clone(page))
    }

    pub fn insert(&mut self, page: Arc<Page>) {
        self.bytes += page.memory_bytes;
        if let Some(replaced) = self.pages.insert(page.after, page) {
            self.bytes -= replaced.memory_bytes;
        }
    }

    /// Drops the oldest pages first.
    pub fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max
            && let Some((_, oldest)) = self.pages.pop_first()
        {
            self.bytes -= oldest.memory_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_engine::Changes;
    use understudy_types::{Position, TimelineId};

    use super::*;

    fn page(after: u64, end: u64) -> Arc<Page> {
        let end = Position::new(TimelineId::new(1), Lsn::new(end));
        Arc::new(Page::new(Lsn::new(after), Changes { commits: Vec::new(), end, wal_bytes: 1_000 }))
    }

    #[test]
    fn a_page_serves_the_positions_that_it_covers_until_it_is_the_oldest_beyond_the_limit() {
        let mut pages = EarlierPages::default();
        for (after, end) in [(10, 20), (30, 35), (30, 40)] {
            pages.insert(page(after, end));
        }
        let ends = |pages: &EarlierPages| {
            [9, 10, 19, 20, 29, 39, 40].map(|after| pages.find(Lsn::new(after)).map_or(0, |page| page.end.lsn.get()))
        };
        assert_eq!(ends(&pages), [0, 20, 20, 0, 0, 40, 0]);

        pages.shrink_to(page(0, 0).memory_bytes);
        assert_eq!(ends(&pages), [0, 0, 0, 0, 0, 40, 0]);
    }
}
