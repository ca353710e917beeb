//! The threads on which reads of the store wait for the disk.
//!
//! Only a few reads run at once. That bounds their memory, and leaves threads for the rest of the node, such as a seal during a
//! failover, while the disk is slow. A thread that becomes free goes to the waiting client that has the fewest.
//!
//! A read keeps its thread until it ends, which on a cold disk takes seconds for a thousand keys. Such batches therefore never get
//! the last threads, however many clients send them.

use understudy_api::error::RpcError;
use understudy_engine::ReadError;
use understudy_member::trace;
use understudy_rules::writes::Flow;
use understudy_types::Position;

use crate::share::{Permit, Share};
use crate::{activity, write};

/// A read of more keys is a batch.
const SHORT_READ_KEYS_MAX: u64 = 16;
/// Batches leave one in this many threads to short reads.
const SHORT_READ_SHARE: usize = 8;

/// Whose read it is, and whether it may keep a thread for long.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Turn {
    flow: Flow,
    is_batch: bool,
}

impl Turn {
    /// For the short reads of leases, slots and the like, which together count as one client.
    pub const SERVER: Self = Self::short(Flow::Server);

    pub const fn short(flow: Flow) -> Self {
        Self { flow, is_batch: false }
    }

    pub const fn batch(flow: Flow) -> Self {
        Self { flow, is_batch: true }
    }

    /// For a read of at most this many keys.
    pub const fn of_keys(flow: Flow, keys: u64) -> Self {
        Self { flow, is_batch: keys > SHORT_READ_KEYS_MAX }
    }
}

#[derive(Clone)]
pub(crate) struct StoreThreads {
    all: Share,
    /// A batch takes one of these first.
    batches: Share,
}

/// The right to run one read.
pub(crate) struct StoreThread {
    _of_all: Permit,
    _of_batches: Option<Permit>,
}

impl StoreThreads {
    pub fn new(threads: usize) -> Self {
        let for_short_reads = (threads / SHORT_READ_SHARE).max(1);
        let doing = "reads of the store are in progress";
        Self { all: Share::new(threads, doing), batches: Share::new(threads.saturating_sub(for_short_reads), doing) }
    }

    pub async fn take(&self, Turn { flow, is_batch }: Turn) -> StoreThread {
        let of_batches = if is_batch { Some(self.batches.wait_for(flow, 1).await) } else { None };
        StoreThread { _of_all: self.all.wait_for(flow, 1).await, _of_batches: of_batches }
    }

    /// A thread that no other read waits for, to read ahead.
    pub fn take_spare(&self, flow: Flow) -> Option<StoreThread> {
        let of_batches = self.batches.try_take(flow, 1)?;
        Some(StoreThread { _of_all: self.all.try_take(flow, 1)?, _of_batches: Some(of_batches) })
    }

    /// Waits for a thread, and runs `read` on it.
    pub async fn run<T: Send + 'static>(
        &self,
        turn: Turn,
        operation: &str,
        position: Position,
        read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let _stage = activity::stage(activity::Stage::Read);
        let _span = trace::step("store");
        self.take(turn).await.run(operation, position, read).await
    }
}

impl StoreThread {
    pub async fn run<T: Send + 'static>(
        self,
        operation: &str,
        position: Position,
        read: impl FnOnce() -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RpcError> {
        // The permits stay with the read and its result, even if the caller goes away.
        match tokio::task::spawn_blocking(move || (read(), self)).await {
            Ok((read, _thread)) => read.map_err(|error| read_error(operation, position, &error)),
            Err(_) => Err(RpcError::internal("the read was broken off: the node stops")),
        }
    }
}

pub(crate) const UNREADABLE: &str = "its store cannot read this data; see understudy doctor";

pub(crate) fn read_error(operation: &str, position: Position, error: &ReadError) -> RpcError {
    match error {
        ReadError::NotVisible { visible, .. } => {
            RpcError::position_not_reached(operation, position, *visible, "its data was replaced meanwhile")
        }
        ReadError::BelowHorizon { horizon, .. } => RpcError::position_too_old(operation, position, *horizon),
        ReadError::Refused(refusal) => write::errors::refusal_error(refusal),
        // Clients then ask another node.
        ReadError::Store(source) if source.fault().is_some() => RpcError::not_ready(operation, UNREADABLE),
        ReadError::Store(source) => {
            RpcError::internal(format!("the store of this node cannot be read: {error}: {source}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt, poll};
    use understudy_api::error::Reason;
    use understudy_types::{Lsn, TimelineId};

    use super::*;

    fn client(port: u16) -> Flow {
        Flow::Connection(([127, 0, 0, 1], port).into())
    }

    /// Takes threads until `turn` would have to wait.
    fn take_all(threads: &StoreThreads, turn: Turn) -> Vec<StoreThread> {
        std::iter::from_fn(|| threads.take(turn).now_or_never()).collect()
    }

    #[tokio::test]
    async fn a_read_of_the_store_keeps_its_thread_after_its_caller_has_gone() {
        let threads = StoreThreads::new(1);
        let (release, released) = std::sync::mpsc::channel::<()>();
        let hanging = threads.run(Turn::SERVER, "the read", Position::default(), move || Ok(released.recv().is_err()));
        assert!(hanging.now_or_never().is_none());
        assert!(take_all(&threads, Turn::SERVER).is_empty());

        drop(release);
        assert_eq!(threads.run(Turn::SERVER, "the read", Position::default(), || Ok(7)).await.unwrap(), 7);
    }

    #[tokio::test]
    async fn batches_of_any_number_of_clients_leave_a_thread_to_short_reads() {
        let threads = StoreThreads::new(8);
        let batches = Vec::from_iter((0..64).filter_map(|port| threads.take(Turn::batch(client(port))).now_or_never()));
        assert_eq!(batches.len(), 7);
        assert!(threads.take_spare(client(99)).is_none());
        assert_eq!(take_all(&threads, Turn::of_keys(client(0), 1)).len(), 1);
    }

    #[tokio::test]
    async fn a_free_thread_goes_to_the_client_that_has_the_fewest_and_not_to_reading_ahead() {
        for turn in [Turn::short, Turn::batch] {
            let threads = StoreThreads::new(8);
            let mut held = take_all(&threads, turn(client(1)));
            let mut earlier = pin!(threads.take(turn(client(1))));
            let mut later = pin!(threads.take(turn(client(2))));
            assert!(poll!(&mut earlier).is_pending());
            assert!(poll!(&mut later).is_pending());

            held.pop();
            assert!(threads.take_spare(client(3)).is_none());
            assert!(poll!(&mut earlier).is_pending());
            assert!(poll!(&mut later).is_ready());
        }
    }

    #[test]
    fn a_refused_read_names_the_position() {
        let position = Position::new(TimelineId::new(2), Lsn::new(0x0100_00A0));
        let horizon = Lsn::new(0x0200_0000);
        let error = read_error("the read", position, &ReadError::BelowHorizon { at: position.lsn, horizon });
        assert_eq!(error.reason, Reason::PositionTooOld);
        for word in ["0/010000A0@2", "0/02000000", "history_retention"] {
            assert!(error.message.contains(word), "{word}: {}", error.message);
        }
        let replaced = ReadError::NotVisible { at: position.lsn, visible: position };
        assert_eq!(read_error("the read", position, &replaced).reason, Reason::PositionNotReached);
    }
}
