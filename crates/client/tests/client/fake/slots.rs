//! The one logical slot of a fake cluster. It has all keys, and sends what a watch would send.

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tonic::{Request, Response, Status};
use understudy_api::v1::{self, slots_server};

use super::{Cluster, Node};

#[derive(Default, Clone)]
pub struct Slot {
    /// The requests that a primary has accepted.
    pub streams: Vec<v1::ConsumeRequest>,
    pub confirmations: Vec<v1::AdvanceSlotRequest>,
}

impl Cluster {
    pub fn slot(&self) -> Slot {
        self.lock().slot.clone()
    }

    /// Adds a commit with a value of any size to the log.
    pub fn log_value(&self, value: Bytes) {
        let mut world = self.lock();
        world.lsn += 100;
        let position = Some(v1::Position { timeline: world.timeline, lsn: world.lsn });
        let changes = vec![v1::Change { value: Some(value), ..Default::default() }];
        world.log.send_modify(|log| log.push(v1::WatchResponse { position, changes, time: None }));
    }
}

impl Node {
    async fn change_slot(&self, change: impl FnOnce(&mut Slot)) -> Result<(), Status> {
        let mut world = self.world().await;
        if !world.is_primary(self.me) {
            return Err(world.refusal("a slot").into());
        }
        change(&mut world.slot);
        Ok(())
    }
}

fn unsupported<T>() -> Result<T, Status> {
    Err(Status::unimplemented("the fake has only one slot"))
}

#[tonic::async_trait]
impl slots_server::Slots for Node {
    async fn release_slot(
        &self,
        _: Request<v1::ReleaseSlotRequest>,
    ) -> Result<Response<v1::ReleaseSlotResponse>, Status> {
        Ok(Response::new(v1::ReleaseSlotResponse {}))
    }

    type ConsumeStream = BoxStream<'static, Result<v1::ConsumeResponse, Status>>;

    async fn consume(&self, request: Request<v1::ConsumeRequest>) -> Result<Response<Self::ConsumeStream>, Status> {
        let request = request.into_inner();
        self.change_slot(|slot| slot.streams.push(request.clone())).await?;
        let keys = vec![v1::Keys { keys: Some(v1::keys::Keys::Prefix(Bytes::new())) }];
        let watch = self.changes(v1::WatchRequest { keys, after: request.after, return_previous: false }).await?;
        let message = move |v1::WatchResponse { position, changes, time }| {
            let change = |v1::Change { key, value, .. }| v1::SlotChange { key, value, ..Default::default() };
            let commit = v1::SlotCommit { position, time, changes: changes.into_iter().map(change).collect() };
            v1::ConsumeResponse {
                position,
                commits: Vec::from_iter(Some(commit).filter(|commit| !commit.changes.is_empty())),
                consumer: request.consumer.clone(),
                system_id: "00000000000000aa".to_owned(),
                kind: v1::SlotKind::Logical.into(),
                ..Default::default()
            }
        };
        Ok(Response::new(watch.map(move |next| next.map(&message)).boxed()))
    }

    async fn advance_slot(
        &self,
        request: Request<v1::AdvanceSlotRequest>,
    ) -> Result<Response<v1::AdvanceSlotResponse>, Status> {
        let confirmed = request.get_ref().position;
        self.change_slot(|slot| slot.confirmations.push(request.into_inner())).await?;
        Ok(Response::new(v1::AdvanceSlotResponse { confirmed, newest: None }))
    }

    async fn create_slot(&self, _: Request<v1::CreateSlotRequest>) -> Result<Response<v1::CreateSlotResponse>, Status> {
        unsupported()
    }

    async fn drop_slot(&self, _: Request<v1::DropSlotRequest>) -> Result<Response<v1::DropSlotResponse>, Status> {
        unsupported()
    }

    async fn list_slots(&self, _: Request<v1::ListSlotsRequest>) -> Result<Response<v1::ListSlotsResponse>, Status> {
        unsupported()
    }

    async fn copy_slot(&self, _: Request<v1::CopySlotRequest>) -> Result<Response<v1::CopySlotResponse>, Status> {
        unsupported()
    }
}
