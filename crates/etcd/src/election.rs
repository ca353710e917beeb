//! The service Election: a lock whose holder publishes a value. [`super::contenders`] describes its keys.

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use tonic::{Request, Response, Status};
use understudy_database::watch::{Event, Watch, WatchRequest};
use understudy_etcd_api::etcdserverpb::range_request::SortOrder;
use understudy_etcd_api::etcdserverpb::request_op::Request as Op;
use understudy_etcd_api::etcdserverpb::{PutRequest, RangeRequest};
use understudy_etcd_api::mvccpb::event::EventType;
use understudy_etcd_api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse, election_server,
};

use crate::answers::{Answers, on_demand};
use crate::backend::{Backend, Call};
use crate::contenders::{created_at, delete, first, keys_of, txn, win};
use crate::error::{EtcdError, translate};
use crate::watch::{event_of, open, revisions_at};

pub(crate) struct ElectionService {
    backend: Backend,
}

impl ElectionService {
    pub(crate) fn new(backend: Backend) -> Self {
        Self { backend }
    }
}

#[understudy_macros::grpc_service]
impl election_server::Election for ElectionService {
    type ObserveStream = Answers<LeaderResponse>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let (call, CampaignRequest { name, lease, value }) = (Call::of(&request)?, request.into_inner());
        let (header, own) = win(&self.backend, &call, &name, lease, value).await?;
        let leader = LeaderKey { name, key: own.key, rev: own.create_revision, lease: own.lease };
        Ok(Response::new(CampaignResponse { header, leader: Some(leader) }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let (call, ProclaimRequest { leader, value }) = (Call::of(&request)?, request.into_inner());
        let LeaderKey { key, rev, lease, .. } = leader.ok_or(EtcdError::MissingLeaderKey)?;
        // The revision 0 would match a key that does not exist.
        if rev == 0 {
            return Err(EtcdError::ElectionNotLeader.into());
        }
        let put = PutRequest { key: key.clone(), value, lease, ignore_lease: lease == 0, ..PutRequest::default() };
        let answer = self.backend.txn(&call, txn(created_at(&key, rev), [Op::RequestPut(put)])).await?;
        if !answer.succeeded {
            return Err(EtcdError::ElectionNotLeader.into());
        }
        Ok(Response::new(ProclaimResponse { header: answer.header }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let answer = leader(&self.backend, &Call::of(&request)?, &request.get_ref().name, None).await?;
        if answer.kv.is_none() {
            return Err(EtcdError::ElectionNoLeader.into());
        }
        Ok(Response::new(answer))
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let (backend, call) = (self.backend.clone(), Call::without_deadline(Call::of(&request)?.caller));
        let name = Bytes::copy_from_slice(&request.get_ref().name);
        let point = backend.point(&call, false).await?;
        let keys = WatchRequest { ranges: vec![keys_of(&name)], ..WatchRequest::default() };
        let watch = open(&backend, &call, &point, point.revision() + 1, keys).await.map_err(translate)?;
        let mut observer = Observer { backend, call, name, base: point.revisions.base(), watch, leader: None };
        let present = Vec::from_iter(observer.find_leader(point.revision()).await?);
        let later = stream::try_unfold(observer, |mut observer| async move {
            observer.next().await.map(|answers| Some((answers, observer)))
        });
        Ok(Response::new(on_demand(stream::iter([Ok(present)]).chain(later))))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let call = Call::of(&request)?;
        let LeaderKey { key, rev, .. } = request.into_inner().leader.ok_or(EtcdError::MissingLeaderKey)?;
        let answer = self.backend.txn(&call, txn(created_at(&key, rev), [delete(&key)])).await?;
        Ok(Response::new(ResignResponse { header: answer.header }))
    }
}

/// The leader now, or at a revision that this node has. The answer has no key if there is none.
async fn leader(backend: &Backend, call: &Call, name: &[u8], at: Option<i64>) -> Result<LeaderResponse, Status> {
    let request =
        RangeRequest { revision: at.unwrap_or(0), serializable: at.is_some(), ..first(name, SortOrder::Ascend) };
    let mut answer = backend.range(call, request).await?;
    let header = at.map(|revision| backend.header_at(revision)).or(answer.header);
    Ok(LeaderResponse { header, kv: answer.kvs.pop() })
}

/// Follows an election commit by commit, so it misses no leader and no value.
struct Observer {
    backend: Backend,
    call: Call,
    name: Bytes,
    /// The base of the revisions with which the stream began.
    base: i64,
    watch: Watch,
    /// The key of the leader.
    leader: Option<Bytes>,
}

impl Observer {
    async fn find_leader(&mut self, revision: i64) -> Result<Option<LeaderResponse>, Status> {
        let answer = leader(&self.backend, &self.call, &self.name, Some(revision)).await?;
        self.leader = answer.kv.as_ref().map(|kv| Bytes::copy_from_slice(&kv.key));
        Ok(self.leader.is_some().then_some(answer))
    }

    /// The next answers, possibly none.
    async fn next(&mut self) -> Result<Vec<LeaderResponse>, Status> {
        let events = self.watch.next().await.map_err(translate)?;
        let last = events.last().map(Event::position).unwrap_or_default();
        let revisions = revisions_at(&self.backend, &self.call, last).await?;
        if revisions.base() != self.base {
            return Err(EtcdError::Compacted.into());
        }
        let mut answers = Vec::new();
        for event in events {
            let Event::Commit { position, changes, .. } = event else { continue };
            let revision = revisions.revision(position.lsn);
            let of_leader = changes.into_iter().find(|change| Some(change.op.key()) == self.leader.as_ref());
            match of_leader.map(|change| event_of(&revisions, position, change)) {
                Some(event) if event.r#type() == EventType::Put => {
                    answers.push(LeaderResponse { header: Some(self.backend.header_at(revision)), kv: event.kv });
                }
                None if self.leader.is_some() => {}
                Some(_) | None => answers.extend(self.find_leader(revision).await?),
            }
        }
        Ok(answers)
    }
}
