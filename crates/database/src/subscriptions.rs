//! The commits and reads behind subscriptions. The workers that talk to a source are in `understudy_admin`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_engine::{
    Action, CommitReceipt, Conflict, Engine, KeyChange, Part, ReadError, SubscriptionAction, SubscriptionProgress,
    Tally,
};
use understudy_rules::access::{Caller, Need};
use understudy_rules::writes::Flow;
use understudy_store::{KeyRange, KeySet};
use understudy_types::{Lsn, ReplicationName, RequestId, SubscriptionId, WatchExt};

use crate::Database;
use crate::access::RequestTarget;
use crate::reads::threads::Turn;

const SWEEP: &str = "a sweep of deletions";

impl Database {
    pub async fn change_subscription(
        &self,
        caller: &Caller,
        name: &ReplicationName,
        action: SubscriptionAction,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<CommitReceipt, RpcError> {
        const OPERATION: &str = "a change of a subscription";
        self.guard.authorize(caller, OPERATION, Need::Admin, RequestTarget::Primary)?;
        self.reads.primary(OPERATION)?;
        let action = Action::Subscription(name.clone(), Arc::new(action));
        Ok(self.write_own(action, request_id, deadline).await?.committed)
    }

    /// Makes as many commits of [`SubscriptionAction::Expire`] as the values need.
    pub async fn expire_copies(
        &self,
        caller: &Caller,
        name: &ReplicationName,
        id: SubscriptionId,
        keys: Vec<(Bytes, Duration)>,
    ) -> Result<(), RpcError> {
        self.guard.authorize(caller, "setting the expiry of copied keys", Need::Admin, RequestTarget::Primary)?;
        let action = Action::Subscription(name.clone(), Arc::new(SubscriptionAction::Expire { id, keys }));
        loop {
            let deadline = Instant::now() + self.commit_deadline();
            if self.write_own(action.clone(), None, deadline).await?.succeeded {
                return Ok(());
            }
        }
    }

    /// `None` if there is no such subscription.
    pub async fn progress(
        &self,
        caller: &Caller,
        id: SubscriptionId,
    ) -> Result<Option<SubscriptionProgress>, RpcError> {
        const OPERATION: &str = "reading the progress of a subscription";
        self.guard.authorize(caller, OPERATION, Need::Monitor, RequestTarget::Primary)?;
        self.read_visible(OPERATION, move |engine, at| engine.progress(id, at)).await
    }

    pub async fn tally(&self, caller: &Caller, id: SubscriptionId) -> Result<Tally, RpcError> {
        const OPERATION: &str = "reading the counts of a subscription";
        self.guard.authorize(caller, OPERATION, Need::Monitor, RequestTarget::Primary)?;
        self.read_visible(OPERATION, move |engine, at| engine.tally(id, at)).await
    }

    /// See [`Engine::complete_page`].
    pub async fn complete_page(
        &self,
        caller: &Caller,
        keys: KeySet,
        start: Bytes,
        page: Part<KeyChange, Bytes>,
    ) -> Result<Part<KeyChange, Bytes>, RpcError> {
        const OPERATION: &str = "comparing a page of a resync";
        self.guard.authorize(caller, OPERATION, Need::Admin, RequestTarget::Primary)?;
        self.read_visible(OPERATION, move |engine, at| engine.complete_page(&keys, &start, page, at)).await
    }

    /// A page of the kept conflicts whose number is below `before`, and the number of all conflicts.
    pub async fn conflicts(
        &self,
        caller: &Caller,
        id: SubscriptionId,
        before: u64,
    ) -> Result<(Part<Conflict, u64>, u64), RpcError> {
        const OPERATION: &str = "the list of conflicts";
        self.guard.authorize(caller, OPERATION, Need::Admin, RequestTarget::Primary)?;
        let total = move |engine: &Engine, at| engine.progress(id, at).map(|it| it.map_or(0, |it| it.conflicts));
        self.read_visible(OPERATION, move |engine, at| Ok((engine.conflicts(id, before, at)?, total(engine, at)?)))
            .await
    }

    /// Forgets the deletions that were written up to `written`, except those in `kept`; see [`Action::Sweep`]. Returns
    /// whether there were any.
    pub async fn sweep(&self, caller: &Caller, written: Lsn, kept: &KeySet) -> Result<bool, RpcError> {
        self.sweep_keys(caller, written, &KeySet::new(&[KeyRange::default()]), kept).await
    }

    /// Forgets the deletions of `keys` that earlier subscriptions have left. In the first copy of a new one, they would win
    /// over the older keys of a restored source.
    pub async fn sweep_unreplicated(&self, caller: &Caller, keys: &KeySet) -> Result<(), RpcError> {
        let (engine, _) = self.reads.primary(SWEEP)?;
        let written = engine.visible().get().lsn;
        let catalog = engine.catalog().get();
        self.sweep_keys(caller, written, keys, &catalog.replicated).await.map(drop)
    }

    async fn sweep_keys(&self, caller: &Caller, written: Lsn, keys: &KeySet, kept: &KeySet) -> Result<bool, RpcError> {
        self.guard.authorize(caller, SWEEP, Need::Admin, RequestTarget::Primary)?;
        let (mut next, mut has_found) = (Some(Bytes::new()), false);
        while let Some(start) = next.and_then(|next| Some(keys.first_from(&next)?.start.clone().max(next))) {
            let mut page = self.read_visible(SWEEP, move |engine, at| engine.deletions(start, written, at)).await?;
            page.items.retain(|key| keys.contains(key) && !kept.contains(key));
            next = page.next;
            if !page.items.is_empty() {
                has_found = true;
                let action = Action::Sweep { keys: page.items.into(), written };
                let deadline = Instant::now() + self.commit_deadline();
                self.write_own(action, None, deadline).await?;
            }
        }
        Ok(has_found)
    }

    /// Reads what is visible on the primary, without a confirmation of its role.
    async fn read_visible<T: Send + 'static>(
        &self,
        operation: &str,
        read: impl FnOnce(&Engine, Lsn) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, RpcError> {
        let (engine, _) = self.reads.primary(operation)?;
        let position = engine.visible().get();
        self.store_threads
            .run(Turn::batch(Flow::Server), operation, position, move || read(&engine, position.lsn))
            .await
    }
}
