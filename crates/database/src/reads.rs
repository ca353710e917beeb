//! The one way of every read to the engine.
//!
//! One rule divides threads and memory: **a waiting client comes before reading ahead, and before a batch.**
//!
//! | module | what it does |
//! |---|---|
//! | `point` | decides whether this node may answer, at which position, and how long the read waits for that |
//! | `get` | reads single keys, and lets those that arrive together share their work |
//! | [`txn`] | runs transactions that only read |
//! | [`scan`] | reads a range page by page, as fast as the caller takes the pages |
//! | [`ranges`] | counts keys, and reads the ranges of etcd's API |
//! | `threads` | shares the threads that may wait for the disk among the clients |

mod get;
mod point;
pub mod ranges;
pub mod scan;
pub(crate) mod threads;
pub mod txn;

use std::sync::Arc;

use tokio::time::{Instant, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_engine::{Engine, ReadError};
use understudy_rules::access::{Caller, KeyUse, Need};
use understudy_types::{Lsn, Position};

pub use self::get::GetAnswer;
#[cfg(test)]
pub use self::point::tests as fixture;
pub use self::point::{Consistency, PositionScope, PrimaryLink, ReadParts, ReadPoint, Reads};
use self::threads::Turn;
use crate::Database;

impl Database {
    /// Admits a request that uses `keys` and reads the engine itself, and waits until this node may answer it.
    pub async fn read_point(
        &self,
        caller: &Caller,
        operation: &str,
        keys: &[KeyUse<'_>],
        consistency: &Consistency,
        deadline: Instant,
    ) -> Result<ReadPoint, RpcError> {
        self.guard.admit(caller, operation, Need::Keys(keys), consistency.answered_by(), 0)?;
        self.reads.point(operation, consistency, deadline).await
    }

    /// Reads at `point`, or later, and returns the position. A standby that catches up may apply more than `history_retention` in
    /// one step. A read whose position has become too old thereby moves on, unless the caller has chosen that position.
    pub(crate) async fn read_store<T: Send + 'static>(
        &self,
        turn: Turn,
        operation: &str,
        point: &ReadPoint,
        consistency: &Consistency,
        deadline: Instant,
        read: impl Fn(&Engine, Lsn) -> Result<T, ReadError> + Send + Sync + 'static,
    ) -> Result<(T, Position), RpcError> {
        let (read, mut position) = (Arc::new(read), point.position);
        let may_move = || !matches!(consistency, Consistency::At(_)) && Instant::now() < deadline;
        loop {
            let (engine, read) = (point.engine.clone(), Arc::clone(&read));
            let error =
                match self.store_threads.run(turn, operation, position, move || read(&engine, position.lsn)).await {
                    Err(error) if error.reason == Reason::PositionTooOld && may_move() => error,
                    result => return result.map(|found| (found, position)),
                };
            let mut visible = point.engine.visible();
            let later = async { visible.wait_for(|now| now.lsn > position.lsn).await.map(|now| *now).ok() };
            position = timeout_at(deadline, later).await.ok().flatten().ok_or(error)?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use futures::future::join3;
    use understudy_engine::{Step, Txn};
    use understudy_rules::writes::Flow;
    use understudy_types::WatchExt;

    use super::*;
    use crate::reads::fixture::Node;

    #[tokio::test]
    async fn a_read_moves_on_if_its_history_goes_unless_the_caller_has_chosen_the_position() {
        let node = Node::primary();
        node.put("k", "old").await;
        let (first, database) = (node.make_safe().await, node.database());
        let (caller, deadline) = (Caller::Server, Instant::now() + Duration::from_secs(60));
        let (eventual, at) = (Consistency::Eventual { max_staleness_ms: None }, Consistency::At(first));
        let txn = Txn { then: vec![Step::Get { key: "k".into() }], ..Txn::default() };
        let grouped = parking_lot::Mutex::new(None);
        let keep = |(), found| *grouped.lock() = Some(found);
        let free_thread = || database.store_threads.take(Turn::SERVER).now_or_never();
        let all_threads = Vec::from_iter(std::iter::from_fn(free_thread));
        let mut reads = Box::pin(futures::future::join(
            database.get_each(&caller, Flow::Server, vec![((), "k".into())], &eventual, deadline, keep),
            join3(
                database.get(&caller, Flow::Server, "k".into(), &eventual, deadline),
                database.read_txn(&caller, Flow::Server, txn, &eventual, deadline),
                database.get(&caller, Flow::Server, "k".into(), &at, deadline),
            ),
        ));
        assert!(futures::poll!(&mut reads).is_pending());

        node.engine.set_history_retention(Duration::ZERO);
        while node.engine.horizon().get() <= first.lsn {
            node.put("k", "new").await;
            node.make_safe().await;
        }
        drop(all_threads);
        let ((), (single, txn, fixed)) = reads.await;
        for found in [single.unwrap(), grouped.lock().take().unwrap().unwrap()] {
            assert_eq!((&found.value.unwrap().value[..], found.token.position), (&b"new"[..], found.position));
            assert!(found.position.lsn > first.lsn);
        }
        assert!(txn.unwrap().position.lsn > first.lsn);
        assert_eq!(fixed.err().map(|error| error.reason), Some(Reason::PositionTooOld));
    }
}
