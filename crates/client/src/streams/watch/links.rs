//! The connections of watches to one node.
//!
//! A watch occupies one of the requests that a connection allows, and an application may not read it for a long time. So
//! watches share no connection with other calls, and the flow-control window of a connection is large enough for the
//! windows of all of its watches.

use std::sync::Arc;

use understudy_types::limits::CONNECTION_REQUESTS_MAX;

use crate::transport::link::Link;

/// Watches on one connection. The rest of its requests is for logins, and for watches that are just ending.
const WATCHES_MAX: u32 = 200;
const _: () = assert!(WATCHES_MAX < CONNECTION_REQUESTS_MAX);
/// What a watch that is not read holds in memory.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Twice the sum, because HTTP/2 returns the capacity of a connection in large steps.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 2 * CONNECTION_REQUESTS_MAX * STREAM_WINDOW_BYTES;

/// Each watch holds a reference to its connection, so the reference count tells the number of watches.
#[derive(Default)]
pub(crate) struct WatchLinks(Vec<Arc<Link>>);

impl WatchLinks {
    pub(crate) fn users(&self) -> usize {
        self.0.iter().map(|link| Arc::strong_count(link) - 1).sum()
    }

    /// A connection with room for a watch. Of the connections without watches, only the first stays open.
    pub(crate) fn take<E>(&mut self, open: impl FnOnce() -> Result<Link, E>) -> Result<Arc<Link>, E> {
        let mut is_first = true;
        self.0.retain(|link| std::mem::take(&mut is_first) || Arc::strong_count(link) > 1);
        if let Some(link) = self.0.iter().find(|link| Arc::strong_count(link) <= WATCHES_MAX as usize) {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(open()?);
        self.0.push(Arc::clone(&link));
        Ok(link)
    }
}
