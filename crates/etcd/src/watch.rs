//! The service Watch: translates between etcd's streams and a [`WatchGroup`].
//!
//! A stream does one thing at a time: it handles a request, or sends the next events of one watch. So `created` precedes the
//! events of a watch, nothing follows `canceled`, and the fragments of an answer are never mixed with other answers.

mod route;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::try_unfold;
use tonic::{Code, Request, Status, Streaming};
use understudy_api::error::{Reason, RpcError};
use understudy_database::memory::MemoryReservation;
use understudy_database::watch::{self, Event, Watch, WatchGroup, WatchStep};
use understudy_etcd_api::etcdserverpb::watch_request::RequestUnion;
use understudy_etcd_api::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use understudy_front::methods::ETCD_STREAM_BYTES_MAX;
use understudy_store::KeyRange;
use understudy_telemetry::instruments::Instruments;
use understudy_types::{Lsn, Position};
use watcher::Watcher;

use crate::answers::Answers;
use crate::backend::{Backend, Call, Point, Revisions, key_range};
use crate::error::{EtcdError, own_limit, translate};
use crate::port::StreamToken;
pub(crate) use watcher::event_of;

/// The watch id of an answer that concerns all watches of the stream, or none.
const NO_WATCH: i64 = -1;
/// The pause before a watch is created again, after its user or the node was at a limit.
const BUSY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct WatchService {
    backend: Backend,
    instruments: Arc<Instruments>,
}

impl WatchService {
    pub(crate) fn new(backend: Backend, instruments: Arc<Instruments>) -> Self {
        Self { backend, instruments }
    }

    fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Answers<Vec<WatchResponse>>, Status> {
        let Call { caller, reservation, .. } = Call::of(&request)?;
        let session = Session {
            backend: self.backend.clone(),
            call: Call::without_deadline(caller),
            token: request.extensions().get::<StreamToken>().cloned(),
            reservation,
            requests: Some(request.into_inner()),
            group: WatchGroup::default(),
            next_id: 0,
            instruments: Arc::clone(&self.instruments),
        };
        let batches =
            try_unfold(
                session,
                |mut session| async move { session.step().await.map(|answers| Some((answers, session))) },
            );
        Ok(batches.boxed())
    }
}

/// Begins a native watch that has all changes from `start_revision` on. If that revision lies beyond `point`, the watch begins at
/// `point`, and the caller skips the earlier changes.
pub(crate) async fn open(
    backend: &Backend,
    call: &Call,
    point: &Point,
    start_revision: i64,
    request: watch::WatchRequest,
) -> Result<Watch, RpcError> {
    let lsn = point.revisions.lsn(start_revision - 1).max(Lsn::new(1)).min(point.position.lsn);
    let mut after = Position { lsn, ..point.position };
    if start_revision >= point.revisions.floor() {
        after = backend.database().skip_quiet(&call.caller, &request.ranges, after).await?;
    }

    let request = watch::WatchRequest { after: Some(after), ..request };
    backend.database().watch(&call.caller, request, call.read_deadline()).await
}

/// The revisions that hold for the changes up to `position`, or those of a later base.
pub(crate) async fn revisions_at(backend: &Backend, call: &Call, position: Position) -> Result<Revisions, Status> {
    let revisions = backend.revisions()?;
    if revisions.covers(position) { Ok(revisions) } else { Ok(backend.point(call, true).await?.revisions) }
}

/// One stream of a client.
struct Session {
    backend: Backend,
    call: Call,
    reservation: MemoryReservation,
    token: Option<StreamToken>,
    /// `None` after the client's last request. Its watches go on.
    requests: Option<Streaming<WatchRequest>>,
    group: WatchGroup<Watcher>,
    next_id: i64,
    instruments: Arc<Instruments>,
}

impl Session {
    /// The next answers, possibly none. An error ends the stream.
    async fn step(&mut self) -> Result<Vec<WatchResponse>, Status> {
        // Events that a filter has removed leave their memory behind.
        drop(self.reservation.take());

        // Further requests wait until a progress request is answered.
        let turn = match self.requests.as_mut().filter(|_| !self.group.is_cut_requested()) {
            None => self.group.turn().await,
            Some(requests) => tokio::select! {
                biased;
                request = requests.message() => {
                    let request = request.inspect_err(|status| self.note_unreadable(status))?;
                    return self.handle(request).await;
                }
                turn = self.group.turn() => turn,
            },
        };
        match turn {
            WatchStep::Watch(id) => self.deliver(id).await,
            WatchStep::Cut(position) => {
                let revisions = revisions_at(&self.backend, &self.call, position).await?;
                Ok(self.progress(&revisions, position))
            }
        }
    }

    /// The decoder refuses a request that is too large with this code.
    fn note_unreadable(&self, status: &Status) {
        if status.code() == Code::OutOfRange {
            let error = RpcError::new(Reason::LimitExceeded, "the request for a watch is too large; use shorter keys");
            self.backend.database().etcd_refusals().note(&error.with("limit", ETCD_STREAM_BYTES_MAX));
        }
    }

    /// As in etcd, an unknown request and the cancellation of an unknown watch get no answer.
    async fn handle(&mut self, request: Option<WatchRequest>) -> Result<Vec<WatchResponse>, Status> {
        match request.map(|request| request.request_union) {
            Some(Some(RequestUnion::CreateRequest(request))) => {
                return self.create_when_admitted(&request).await.or_else(|status| self.refusal_of(status));
            }
            Some(Some(RequestUnion::CancelRequest(request))) if self.remove(request.watch_id) => {
                return Ok(vec![self.canceled(request.watch_id)]);
            }
            Some(Some(RequestUnion::ProgressRequest(_))) => self.group.request_cut(),
            Some(Some(RequestUnion::CancelRequest(_)) | None) => {}
            None => self.requests = None,
        }
        Ok(Vec::new())
    }

    /// etcd's clients take a refused watch as final, also one that they resume after a lost connection.
    async fn create_when_admitted(&mut self, request: &WatchCreateRequest) -> Result<Vec<WatchResponse>, Status> {
        loop {
            match self.create(request).await {
                Err(status) if EtcdError::TooManyRequests.is(&status) => tokio::time::sleep(BUSY_PAUSE).await,
                outcome => return outcome,
            }
        }
    }

    async fn create(&mut self, request: &WatchCreateRequest) -> Result<Vec<WatchResponse>, Status> {
        let keys = keys_of(request);
        if let Some(reason) = self.objection(request, &keys) {
            return Ok(self.refusal(reason));
        }
        let call = match &self.token {
            Some(token) => Call::without_deadline(token.present(&self.call.caller)),
            None => self.call.clone(),
        };
        let point = self.backend.point(&call, true).await?;
        let start_revision = if request.start_revision == 0 { point.revision() + 1 } else { request.start_revision };
        let native = watch::WatchRequest { ranges: vec![keys], after: None, with_previous: request.prev_kv };
        let opened = match open(&self.backend, &call, &point, start_revision, native).await {
            Ok(_) if start_revision < point.revisions.floor() => Err(point.revisions.floor()),
            Ok(watch) => Ok(watch),
            Err(error) => Err(first_kept(&point.revisions, &error).ok_or_else(|| translate(error))?),
        };
        let id = if request.watch_id == 0 { self.unused_id() } else { request.watch_id };
        let created = WatchResponse { created: true, ..self.answer(id, point.revision()) };
        match opened {
            Ok(watch) => {
                self.group.insert(
                    id,
                    watch.within(self.reservation.clone()),
                    Watcher::new(request, point.revisions.base()),
                );
                self.instruments.watches.fetch_add(1, Ordering::Relaxed);
                Ok(vec![created])
            }
            Err(compact_revision) => Ok(vec![created, WatchResponse { compact_revision, ..self.canceled(id) }]),
        }
    }

    fn objection(&self, request: &WatchCreateRequest, keys: &KeyRange) -> Option<String> {
        Some(if request.start_revision < 0 {
            EtcdError::Compacted.to_string()
        } else if keys.is_empty() {
            "mvcc: watcher range is empty".to_owned()
        } else if request.watch_id == NO_WATCH {
            format!("the watch id {NO_WATCH} is reserved; choose another one")
        } else if request.watch_id != 0 && self.group.contains(request.watch_id) {
            "mvcc: duplicate watch ID provided on the WatchStream".to_owned()
        } else {
            return None;
        })
    }

    fn unused_id(&mut self) -> i64 {
        while self.group.contains(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    fn remove(&mut self, id: i64) -> bool {
        let existed = self.group.remove(id);
        self.instruments.watches.fetch_sub(existed.into(), Ordering::Relaxed);
        existed
    }

    async fn deliver(&mut self, id: i64) -> Result<Vec<WatchResponse>, Status> {
        let (events, watcher) = self.group.take(id).await;
        let last = events.iter().flatten().next_back().map(Event::position).unwrap_or_default();
        let revisions = revisions_at(&self.backend, &self.call, last).await?;
        let mut answers = Vec::new();
        let ended = match events {
            Ok(_) if watcher.base != revisions.base() => {
                WatchResponse { compact_revision: revisions.floor(), ..self.canceled(id) }
            }
            Ok(mut events) => {
                let incomplete = watcher.cut_incomplete(&revisions, &mut events);
                if let Some((revision, events)) = watcher.translate(&revisions, events) {
                    self.instruments.watch_changes.add(events.len() as u64);
                    let header = Some(self.backend.header_at(revision));
                    answers = watcher.fragments(WatchResponse { header, watch_id: id, events, ..Default::default() });
                }
                let Some(revision) = incomplete else { return Ok(answers) };
                WatchResponse { compact_revision: revision + 1, ..self.canceled(id) }
            }
            Err(error) => self.failure(id, &revisions, error)?,
        };
        self.remove(id);
        answers.push(ended);
        Ok(answers)
    }

    /// The last answer of a watch that has failed. If the client can go on at another node or after a new login, the stream ends
    /// instead, with a code after which etcd's clients resume their watches.
    fn failure(&self, id: i64, revisions: &Revisions, error: RpcError) -> Result<WatchResponse, Status> {
        self.instruments.watches_failed.with([error.reason.as_str()]).increment();
        if let Some(compact_revision) = first_kept(revisions, &error) {
            return Ok(WatchResponse { compact_revision, ..self.canceled(id) });
        }
        if error.reason != Reason::PermissionDenied {
            return Err(Status::unavailable(error.message));
        }
        Ok(WatchResponse { cancel_reason: reason_of(&translate(error)), ..self.canceled(id) })
    }

    /// Clients resume after this revision, so it must not lie before the start of any watch. etcd gives no answer then.
    fn progress(&self, revisions: &Revisions, cut: Position) -> Vec<WatchResponse> {
        let revision = revisions.revision(cut.lsn);
        let holds = self.group.notes().all(|watcher| watcher.base == revisions.base() && watcher.has_begun(revision));
        holds.then(|| self.answer(NO_WATCH, revision)).into_iter().collect()
    }

    /// The answer to a request that has created no watch. If another node may do better, the stream ends instead.
    fn refusal_of(&self, status: Status) -> Result<Vec<WatchResponse>, Status> {
        if [Code::Unavailable, Code::Internal].contains(&status.code()) || self.backend.database().view().is_witness() {
            return Err(Status::unavailable(status.message()));
        }
        if let Some(error) = own_limit(&status) {
            self.backend.database().etcd_refusals().note(&error);
        }
        Ok(self.refusal(reason_of(&status)))
    }

    fn refusal(&self, cancel_reason: String) -> Vec<WatchResponse> {
        vec![WatchResponse { created: true, cancel_reason, ..self.canceled(NO_WATCH) }]
    }

    fn answer(&self, watch_id: i64, revision: i64) -> WatchResponse {
        WatchResponse { header: Some(self.backend.header_at(revision)), watch_id, ..Default::default() }
    }

    fn canceled(&self, watch_id: i64) -> WatchResponse {
        WatchResponse { header: Some(self.backend.header()), watch_id, canceled: true, ..Default::default() }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.instruments.watches.fetch_sub(self.group.notes().count() as u64, Ordering::Relaxed);
    }
}

/// The keys are copied, because those of a request keep its whole buffer in memory.
fn keys_of(request: &WatchCreateRequest) -> KeyRange {
    let key = if request.key.is_empty() { &[0][..] } else { &request.key[..] };
    key_range(Bytes::copy_from_slice(key), Bytes::copy_from_slice(&request.range_end))
}

/// The first revision at which a watch can begin, if it has failed because it needs history that is gone.
fn first_kept(revisions: &Revisions, error: &RpcError) -> Option<i64> {
    let horizon = error.get("horizon_lsn").filter(|_| error.reason == Reason::PositionTooOld)?.parse().ok()?;
    Some((revisions.revision(Lsn::new(horizon)) + 1).max(revisions.floor()))
}

/// etcd sends an error as Go prints it. By this text, its client knows when to log in again.
fn reason_of(status: &Status) -> String {
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
