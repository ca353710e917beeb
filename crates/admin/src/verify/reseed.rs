//! Gives or cancels the order to seed a member again. [`understudy_rules::members::reseed`] describes what follows.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use understudy_api::error::RpcError;
use understudy_api::v1;
use understudy_rules::access::Caller;
use understudy_rules::members::reseed::{Plan, plan};
use understudy_rules::state::command::Command;
use understudy_types::text::shown;
use understudy_types::{NodeId, WatchExt, run_blocking};

use super::Verifier;
use super::run::wait_until_shown;
use crate::members::propose;
use crate::permit::Permit;
use crate::switchover::switch_over;
use crate::{optional_name, parse_name};

const OPERATION: &str = "the reseed of a member";
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

impl Verifier {
    pub async fn reseed(&self, caller: &Caller, request: v1::ReseedRequest) -> Result<v1::ReseedResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, OPERATION).await?;
        let details = format!("{}{}", if request.cancel { "cancel " } else { "" }, shown(&request.name));
        let sources = permit.audited(details, self.change_order(&permit, request).await)?;
        Ok(v1::ReseedResponse { sources: self.node.view.get().cluster.names_of(&sources) })
    }

    async fn change_order(&self, permit: &Permit, request: v1::ReseedRequest) -> Result<BTreeSet<NodeId>, RpcError> {
        if request.cancel {
            return self.cancel(permit, &request.name).await.map(|()| BTreeSet::new());
        }

        let view = self.node.view.get();
        let Some(engine) = view.engine.clone().filter(|_| view.primary_of.is_some()) else {
            return Err(view.refusal(OPERATION));
        };
        let member = view.member_named(&parse_name(&request.name)?)?;
        let from = optional_name(&request.from)?.map(|name| view.member_named(&name)).transpose()?;
        // A view keeps the store open, and the seed may replace that of this node.
        drop(view);

        let size = run_blocking(move || engine.store().size_bytes()).await;
        let store_bytes = size.map_err(|error| RpcError::internal(error.to_string()))?;
        self.order(permit, member, from, store_bytes).await
    }

    async fn order(
        &self,
        permit: &Permit,
        member: NodeId,
        from: Option<NodeId>,
        store_bytes: u64,
    ) -> Result<BTreeSet<NodeId>, RpcError> {
        let mut until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let (state, health) = self.node.view.with(|view| (Arc::clone(&view.cluster), Arc::clone(&view.health)));
            permit.check(&state)?;
            if let Some(order) = state.reseed_of(member)
                && from.is_none_or(|from| order.sources == BTreeSet::from([from]))
            {
                return Ok(order.sources.clone());
            }

            let Plan { sources, successor } =
                plan(&state, &health, member, from, store_bytes).map_err(|why| RpcError::refused(OPERATION, &why))?;
            if let Some(successor) = successor {
                let to = state.members[&successor].name.clone();
                let why = format!("switchover before the reseed of {}", state.name_of(member));
                switch_over(Arc::clone(&self.node), permit.clone(), Some(state.timeline()), Some(to), why)
                    .await?
                    .elected
                    .check()?;
                // The new primary changes the sync list, so the first proposals may be stale.
                until = Instant::now() + RETRY_TIMEOUT;
                continue;
            }

            let command = Command::Reseed { generation: state.generation, node: member, sources: sources.clone() };
            if let Some(generation) = propose(&self.node, OPERATION, command, until).await? {
                wait_until_shown(&self.node, generation, until).await;
                return Ok(sources);
            }
        }
    }

    /// Any member can cancel, because the order may be the reason why there is no primary.
    async fn cancel(&self, permit: &Permit, name: &str) -> Result<(), RpcError> {
        let member = self.node.view.get().member_named(&parse_name(name)?)?;
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            let state = self.node.view.with(|view| Arc::clone(&view.cluster));
            permit.check(&state)?;
            // Raft is asked even if there seems to be no order, because this node may not know of it yet.
            if state.reseed.as_ref().is_some_and(|order| order.node != member) {
                return Ok(());
            }

            let command = Command::CancelReseed { generation: state.generation };
            if let Some(generation) = propose(&self.node, OPERATION, command, until).await? {
                wait_until_shown(&self.node, generation, until).await;
                return Ok(());
            }
        }
    }
}
