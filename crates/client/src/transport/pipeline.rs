//! Sends reads, short scans, commits and transactions over the pipeline of their node while they are frequent.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_api::pipeline::Pipelined;
use understudy_api::v1;
use understudy_api::v1::pipeline_client::PipelineClient;
use understudy_net::pipeline::{Pipeline, Requests};

use crate::client::{Read, Versioned, with_timeout};
use crate::kv::keys::KeyInfo;
use crate::kv::read::parse_token;
use crate::transport::call::{Attempt, position};
use crate::transport::link::Link;
use crate::transport::nodes::{ANSWER_BYTES_MAX, kv};

const SHORT_SCAN_ENTRIES_MAX: u64 = 500;
/// A node that has declined a scan has large values. Its next scans with such a limit should not be made twice.
const SCAN_PAUSE: Duration = Duration::from_secs(5);

/// A stream keeps the token with which it was opened, so a new token gets a new stream.
pub(crate) struct NodePipeline {
    pipeline: Pipeline,
    token: Mutex<Option<HeaderValue>>,
    /// When a scan was last declined, and its limit.
    declined_scan: Mutex<Option<(Instant, u64)>>,
}

impl NodePipeline {
    pub(crate) fn new() -> Self {
        Self { pipeline: Pipeline::new(Handle::current()), token: Mutex::default(), declined_scan: Mutex::default() }
    }

    pub(crate) fn with_token(&self, token: Option<HeaderValue>) -> &Pipeline {
        let mut last = self.token.lock();
        if *last != token {
            *last = token;
            self.pipeline.renew();
        }
        &self.pipeline
    }
}

/// Only a single call ends its wait in the node when it is dropped, and a lagging standby has few places for waits.
fn may_wait(options: &v1::ReadOptions) -> bool {
    !options.token.is_empty() || options.at.is_some() || options.max_staleness.is_some()
}

/// All entries of a scan; `None` if it needs a stream of its own.
pub(crate) async fn short_scan(
    link: &Link,
    request: &v1::ScanRequest,
    left: Duration,
) -> Option<Result<v1::ScanResponse, Status>> {
    let declined = &link.node_pipeline().declined_scan;
    let is_paused = declined.lock().is_some_and(|(time, limit)| request.limit >= limit && time.elapsed() < SCAN_PAUSE);
    let is_short = (1..=SHORT_SCAN_ENTRIES_MAX).contains(&request.limit);
    if is_paused || !is_short || request.options.as_ref().is_some_and(may_wait) {
        return None;
    }

    let result = try_pipeline(link, request, left).await?;
    let refusal = result.as_ref().err().and_then(RpcError::from_status);
    if refusal.is_some_and(|error| matches!(error.reason, Reason::LimitExceeded | Reason::InvalidArgument)) {
        *declined.lock() = Some((Instant::now(), request.limit));
        return None;
    }
    Some(result)
}

pub(crate) fn get_from(link: Link, request: Arc<v1::GetRequest>, left: Duration) -> Attempt<(Read, Option<KeyInfo>)> {
    async move {
        let unary = |link, request| async move { kv(link).get(request).await };
        let response = match request.options.as_ref().is_some_and(may_wait) {
            true => unary(link, with_timeout(v1::GetRequest::clone(&request), left)).boxed().await?.into_inner(),
            false => send(link, request, left, unary).await?,
        };
        let found = response.value.map(|value| Versioned { value, version: position(response.version) });
        let read = Read { found, position: position(response.read_position), token: parse_token(&response.token) };
        Ok((read, response.info.map(KeyInfo::from_wire)))
    }
    .boxed()
}

pub(crate) fn commit_at(link: Link, request: Arc<v1::CommitRequest>, left: Duration) -> Attempt<v1::CommitResponse> {
    async move {
        let response = send(link, request, left, |link, request| async move { kv(link).commit(request).await }).await?;
        match response.position {
            Some(_) => Ok(response),
            None => Err(Status::internal("the node acknowledged the commit without a position")),
        }
    }
    .boxed()
}

pub(crate) fn txn_at(link: Link, request: Arc<v1::TxnRequest>, left: Duration) -> Attempt<v1::TxnResponse> {
    send(link, request, left, |link, request| async move { kv(link).txn(request).await }).boxed()
}

/// One attempt: over the pipeline if that takes it, and otherwise by `unary`.
async fn send<R, F>(
    link: Link,
    request: Arc<R>,
    left: Duration,
    unary: fn(Link, Request<R>) -> F,
) -> Result<R::Response, Status>
where
    R: Pipelined,
    F: Future<Output = Result<Response<R::Response>, Status>> + Send + 'static,
{
    match try_pipeline(&link, &*request, left).await {
        Some(result) => result,
        // The box keeps this future small.
        None => unary(link, with_timeout(R::clone(&request), left)).boxed().await.map(Response::into_inner),
    }
}

/// `None` if the request was not carried out.
async fn try_pipeline<R: Pipelined>(link: &Link, request: &R, left: Duration) -> Option<Result<R::Response, Status>> {
    let mut trace = MetadataMap::new();
    crate::transport::trace::inject(&mut trace);
    let open = |requests: Requests| {
        let client = PipelineClient::new(link.clone());
        async move { client.max_decoding_message_size(ANSWER_BYTES_MAX).run(requests).await }.boxed()
    };
    match link.pipeline().call(request, left, &trace, open).await {
        // The refused request had no effect, and the unary call logs in again.
        Some(Err(status)) if status.code() == Code::Unauthenticated => None,
        result => result,
    }
}
