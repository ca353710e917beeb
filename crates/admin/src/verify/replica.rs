//! Reads the digests of one page, on this node or on another member.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};
use tonic::Response;
use understudy_api::error::RpcError;
use understudy_api::internal::digests_client::DigestsClient;
use understudy_api::internal::{DigestRequest, DigestResponse, KeyDigest};
use understudy_engine::DigestPage;
use understudy_member::node::NodeHandles;
use understudy_net::MemberChannel;
use understudy_rules::state::Member;
use understudy_store::{KeyRange, Space};
use understudy_types::text::with_causes;
use understudy_types::{Lsn, NodeId, Position, TimelineId, WatchExt, run_blocking};

use super::comparison::Replica;
use super::{OPERATION, WAIT_DEFAULT};
use crate::ask::{NoAnswer, QUICK, ask_member};

/// How long one request waits for its position.
const APPLY_WAIT: Duration = Duration::from_secs(1);
const PAGE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn read_own(node: &NodeHandles, request: DigestRequest) -> Result<DigestResponse, RpcError> {
    let at = Position::new(TimelineId::new(request.timeline), Lsn::new(request.lsn));
    let engine = node.view.with(|view| view.engine.clone());
    let engine = engine.ok_or_else(|| RpcError::not_ready(OPERATION, "its data is not open"))?;

    // A store on another timeline may have other commits at the same LSN.
    let has_reached = |visible: &Position| visible.timeline == at.timeline && visible.lsn >= at.lsn;
    let mut visible = engine.visible();
    let is_reached = matches!(timeout(APPLY_WAIT, visible.wait_for(has_reached)).await, Ok(Ok(_)));
    if !is_reached {
        return Err(RpcError::not_ready(OPERATION, &format!("it is at {}, not at {at}", visible.get())));
    }

    let is_first_of_users = !request.system && request.start.is_empty();
    let counted_keys = if is_first_of_users { engine.store().key_count_at(at.lsn) } else { None };

    let space = if request.system { Space::System } else { Space::User };
    let range = KeyRange { start: request.start, end: request.end };
    let page = run_blocking(move || engine.digests(space, range, at.lsn, request.list)).await;
    let page = page.map_err(|error| RpcError::not_ready(OPERATION, &with_causes(&error)))?;
    Ok(DigestResponse { counted_keys, ..response(page) })
}

pub(super) fn response(page: DigestPage) -> DigestResponse {
    let encode = |digest: u128| Bytes::copy_from_slice(&digest.to_le_bytes());
    let listed = page.digests.into_iter().map(|(key, digest)| KeyDigest { key, digest: encode(digest) }).collect();
    DigestResponse {
        sum: encode(page.sum),
        keys: page.keys,
        bytes: page.bytes,
        next: page.next,
        listed,
        counted_keys: None,
    }
}

/// A member with data, which may be this node.
pub(super) struct MemberReplica {
    node: Arc<NodeHandles>,
    id: NodeId,
    member: Member,
    /// How long a request is repeated while the member runs.
    wait: Duration,
    channel: Option<MemberChannel>,
    /// Set if the member is given up although it answers, and is in service.
    pub is_only_behind: Arc<AtomicBool>,
}

impl MemberReplica {
    pub fn new(node: &Arc<NodeHandles>, id: NodeId, member: &Member, wait: Duration) -> Self {
        Self { node: Arc::clone(node), id, member: member.clone(), wait, channel: None, is_only_behind: Arc::default() }
    }

    async fn ask(&mut self, request: DigestRequest) -> Result<DigestResponse, NoAnswer> {
        let channel = match self.channel.take() {
            Some(channel) => channel,
            None => {
                ask_member(&self.node, self.id, &self.member, QUICK, |channel| async { Ok(Response::new(channel)) })
                    .await?
            }
        };

        let mut client = DigestsClient::new(channel.clone());
        let answer =
            timeout(PAGE_TIMEOUT, client.digest(request)).await.map_err(|_| NoAnswer::TimedOut(PAGE_TIMEOUT))?;
        // An error without a reason comes from the connection.
        if answer.as_ref().err().is_none_or(|status| RpcError::from_status(status).is_some()) {
            self.channel = Some(channel);
        }
        Ok(answer?.into_inner())
    }

    /// Why it is of no use to wait for the member.
    fn absence(&self) -> Option<String> {
        let view = self.node.view.get();
        let Some(health) = view.health.running(self.id) else { return Some(view.absence_of(self.id)) };
        let own = &health.report.health;
        let unreadable = own.unreadable.as_ref().map(|found| format!("cannot read some of its data: {found}"));
        own.stays_out.as_ref().map(|why| format!("is out of service: {why}")).or(unreadable)
    }
}

impl Replica for MemberReplica {
    async fn page(&mut self, request: DigestRequest) -> Result<DigestResponse, String> {
        if self.id == self.node.me.node_id {
            return read_own(&self.node, request).await.map_err(|error| error.message);
        }

        let began = Instant::now();
        loop {
            let error = match self.ask(request.clone()).await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            if let Some(why) = self.absence() {
                return Err(why);
            }
            if matches!(error, NoAnswer::TooOld) || began.elapsed() >= self.wait {
                self.is_only_behind.store(matches!(error, NoAnswer::Failed(_) | NoAnswer::TooOld), Ordering::Relaxed);
                return Err(error.to_string());
            }
            // INV-WAY-OUT: the history is held during this wait, which may last a day.
            if began.elapsed() >= WAIT_DEFAULT && self.node.space.get().refuses_writes {
                return Err("is behind, and the disk of the primary is too full to wait for it".to_owned());
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
