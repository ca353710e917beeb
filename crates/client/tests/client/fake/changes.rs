//! The watches of a fake cluster. A node sends progress only at the beginning, or if it is fenced then.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use tonic::Status;
use understudy_api::error::RpcError;
use understudy_api::v1;

use super::{Cluster, Node};

impl Cluster {
    /// Each watch of `node` ends with `error` after `commits` commits.
    pub fn end_watches_after(&self, node: usize, commits: usize, error: RpcError) {
        self.lock().nodes[node].watch_ends = Some((commits, error));
    }

    /// The number of watches that `node` has accepted.
    pub fn quiet_watches_at(&self, node: usize) -> usize {
        self.lock().nodes[node].quiet_watches
    }

    pub fn watches_at(&self, node: usize) -> usize {
        self.lock().nodes[node].watches
    }
}

impl Node {
    /// Streams the commits that change the first of the keys, which must be a prefix.
    pub(super) async fn changes(
        &self,
        request: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Status>>, Status> {
        let Some(v1::keys::Keys::Prefix(prefix)) = request.keys[0].keys.clone() else { panic!("not a prefix") };
        let mut world = self.world().await;
        if let Some(error) = world.nodes[self.me].read_refusals.pop_front() {
            return Err(error.into());
        }
        world.nodes[self.me].watches += 1;
        let start = request.after.unwrap_or(v1::Position { timeline: world.timeline, lsn: world.lsn });
        if world.site.is_fenced {
            let progress = v1::WatchResponse { position: Some(start), ..v1::WatchResponse::default() };
            let paced = |progress| async move {
                tokio::time::sleep(Duration::from_millis(200)).await;
                Ok(progress)
            };
            return Ok(stream::repeat(progress).then(paced).boxed());
        }

        let (me, shared) = (self.me, Arc::clone(&self.world));
        let commits = stream::unfold((world.log.subscribe(), start.lsn), move |(mut log, after)| {
            let (prefix, shared) = (prefix.clone(), Arc::clone(&shared));
            async move {
                let lsn = |commit: &v1::WatchResponse| commit.position.expect("a position").lsn;
                let is_next = |commit: &&v1::WatchResponse| {
                    lsn(commit) > after && commit.changes.iter().any(|change| change.key.starts_with(&prefix))
                };
                let mut next = None;
                let found = log.wait_for(|log| {
                    next = log.iter().find(is_next).cloned();
                    next.is_some()
                });
                drop(found.await.ok()?);
                if shared.lock().nodes[me].frozen {
                    std::future::pending::<()>().await;
                }
                next.map(|next| (Ok(next.clone()), (log, lsn(&next))))
            }
        });
        let (count, end) = world.nodes[self.me].watch_ends.clone().unzip();
        let first = stream::iter([Ok(v1::WatchResponse { position: Some(start), ..v1::WatchResponse::default() })]);
        let end = stream::iter(end.map(|error| Err(error.into())));
        Ok(first.chain(commits.take(count.unwrap_or(usize::MAX))).chain(end).boxed())
    }
}
