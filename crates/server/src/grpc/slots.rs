//! The `Slots` service: translates between protobuf and [`understudy_database::slots`].

use std::str::FromStr;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};
use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_database::Database;
use understudy_database::slots::{ConsumerId, NewSlot, SlotAddress, SlotMessage, SlotReport, Usage};
use understudy_database::write::random_request_id;
use understudy_engine::{Clock, KeyChange, LossReason, Receipt, Slot, SlotCommit};
use understudy_front::call::{Call, caller};
use understudy_rules::retention::WalStatus;
use understudy_store::{KeyRange, KeySet};
use understudy_types::text::shown;
use understudy_types::{Position, ReplicationName, SystemId, WatchExt};
use understudy_wal::Stamp;

use super::txn::{info_to_wire, keys_range};

pub struct SlotsService {
    pub database: Arc<Database>,
    pub clock: Arc<dyn Clock>,
    /// Of the port, which waits for its calls to end. A stream would never end.
    pub stop: CancellationToken,
}

pub(super) fn ranges_from_wire(keys: Vec<v1::Keys>) -> Result<Vec<KeyRange>, RpcError> {
    keys.into_iter().map(|keys| keys_range(Some(keys))).collect()
}

fn ranges_to_wire(keys: &KeySet) -> impl Iterator<Item = v1::keys::Range> {
    keys.iter().map(|range| v1::keys::Range { start: range.start.clone(), end: range.end.clone().unwrap_or_default() })
}

fn slot_name(text: &str) -> Result<ReplicationName, RpcError> {
    ReplicationName::from_str(text).map_err(|error| RpcError::invalid_argument(error.to_string()))
}

/// `None` for an empty text.
fn system_id(field: &str, text: &str) -> Result<Option<SystemId>, RpcError> {
    let invalid = |_| {
        let text = shown(text);
        let text = text.escape_debug();
        RpcError::invalid_argument(format!("{field} is \"{text}\"; give the 16 hexadecimal digits of a system id"))
    };
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}

fn address(name: &str, cluster: &str) -> Result<SlotAddress, RpcError> {
    Ok(SlotAddress { name: slot_name(name)?, cluster: system_id("system_id", cluster)? })
}

/// `None` for an empty text.
fn consumer(text: &str) -> Result<Option<ConsumerId>, RpcError> {
    (!text.is_empty()).then(|| text.parse()).transpose()
}

/// `None` for a physical slot.
fn slot_keys(kind: i32, keys: Vec<v1::Keys>) -> Result<Option<Vec<KeyRange>>, RpcError> {
    match (v1::SlotKind::try_from(kind), keys.is_empty()) {
        (Ok(v1::SlotKind::Unspecified | v1::SlotKind::Physical), true) => Ok(None),
        (Ok(v1::SlotKind::Logical), true) => Ok(Some(vec![KeyRange::default()])),
        (Ok(v1::SlotKind::Unspecified | v1::SlotKind::Logical), false) => ranges_from_wire(keys).map(Some),
        (Ok(v1::SlotKind::Physical), false) => {
            Err(RpcError::invalid_argument("a physical slot has no keys; omit them, or create a logical slot"))
        }
        (Err(_), _) => Err(RpcError::invalid_argument(format!("{kind} is not a kind of slot; use 0 to 2"))),
    }
}

fn kind_to_wire(slot: &Slot) -> v1::SlotKind {
    if slot.keys.is_some() { v1::SlotKind::Logical } else { v1::SlotKind::Physical }
}

pub(crate) fn slot_to_wire(SlotReport { name, slot, status, usage }: SlotReport, now_us: i64) -> v1::Slot {
    let wal_status = match status.wal_status {
        WalStatus::Reserved => v1::WalStatus::Reserved,
        WalStatus::Extended => v1::WalStatus::Extended,
        WalStatus::Unreserved => v1::WalStatus::Unreserved,
        WalStatus::Lost => v1::WalStatus::Lost,
    };
    let invalidation_reason = match slot.lost {
        None => v1::InvalidationReason::Unspecified,
        Some(LossReason::WalRemoved) => v1::InvalidationReason::WalRemoved,
        Some(LossReason::IdleTimeout) => v1::InvalidationReason::IdleTimeout,
        Some(LossReason::Restored) => v1::InvalidationReason::Restored,
    };
    let (active_by, idle) = match usage {
        Usage::Active(by) => (by, None),
        Usage::Idle(idle) => (String::new(), Some(idle)),
    };
    let since_us = idle.map(|idle| now_us.saturating_sub(i64::try_from(idle.as_micros()).unwrap_or(i64::MAX)));
    v1::Slot {
        name: name.to_string(),
        kind: kind_to_wire(&slot).into(),
        keys: slot.keys.iter().flat_map(ranges_to_wire).collect(),
        temporary: slot.is_temporary,
        active: idle.is_none(),
        active_by,
        inactive_since: since_us.map(convert::timestamp_from_micros),
        confirmed: Some(slot.confirmed.into()),
        retained_bytes: status.retained_bytes,
        wal_status: wal_status.into(),
        safe_wal_bytes: status.safe_bytes,
        invalidation_reason: invalidation_reason.into(),
        subscriber: slot.subscriber.map(|id| id.to_string()).unwrap_or_default(),
        idle: idle.map(convert::duration_message),
        owner: slot.owner.map(|owner| owner.user).unwrap_or_default(),
    }
}

#[derive(Clone, Copy)]
struct Fields {
    info: bool,
    stamp: bool,
}

fn change_to_wire(KeyChange { key, value, meta }: KeyChange, fields: Fields) -> v1::SlotChange {
    let Stamp { time_us, origin, seen_us } = meta.stamp;
    v1::SlotChange {
        info: (fields.info && value.is_some()).then(|| info_to_wire(meta, None)),
        stamp: fields.stamp.then(|| v1::Stamp { time_us, origin: origin.map_or(0, SystemId::get), seen_us }),
        key,
        value,
    }
}

fn receipt_to_wire(receipt: &Receipt) -> v1::SlotReceipt {
    v1::SlotReceipt { keys: ranges_to_wire(&receipt.keys).collect(), position: Some(receipt.position.into()) }
}

fn message_to_wire(message: SlotMessage, fields: Fields, now_us: i64) -> v1::ConsumeResponse {
    let commit_to_wire = |SlotCommit { position, time_us, changes }| v1::SlotCommit {
        position: Some(position.into()),
        time: Some(convert::timestamp_from_micros(time_us)),
        changes: changes.into_iter().map(|change| change_to_wire(change, fields)).collect(),
    };
    v1::ConsumeResponse {
        position: Some(message.position.into()),
        commits: message.commits.into_iter().map(commit_to_wire).collect(),
        newest: Some(message.newest.into()),
        time: Some(convert::timestamp_from_micros(now_us)),
        ..v1::ConsumeResponse::default()
    }
}

impl SlotsService {
    fn own_system_id(&self) -> String {
        self.database.view().cluster.system_id.to_string()
    }
}

#[understudy_macros::grpc_service]
impl v1::slots_server::Slots for SlotsService {
    type ConsumeStream = BoxStream<'static, Result<v1::ConsumeResponse, Status>>;

    async fn create_slot(
        &self,
        request: Request<v1::CreateSlotRequest>,
    ) -> Result<Response<v1::CreateSlotResponse>, Status> {
        let deadline = Call::of(&request)?.within(self.database.commit_deadline());
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (name, request_id) = (slot_name(&request.name)?, convert::request_id(&request.request_id)?);
        let slot = NewSlot {
            keys: slot_keys(request.kind, request.keys)?,
            is_temporary: request.temporary,
            subscriber: system_id("subscriber", &request.subscriber)?,
            replace_for: consumer(&request.replace_for)?,
        };
        let position = self.database.create_slot(&caller, &name, slot, request_id, deadline).await?;
        Ok(Response::new(v1::CreateSlotResponse { position: Some(position.into()), system_id: self.own_system_id() }))
    }

    async fn drop_slot(&self, request: Request<v1::DropSlotRequest>) -> Result<Response<v1::DropSlotResponse>, Status> {
        let deadline = Call::of(&request)?.within(self.database.commit_deadline());
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (address, consumer) = (address(&request.name, &request.system_id)?, consumer(&request.consumer)?);
        let request_id = convert::request_id(&request.request_id)?;
        self.database.drop_slot(&caller, &address, consumer.as_ref(), request_id, deadline).await?;
        Ok(Response::new(v1::DropSlotResponse {}))
    }

    async fn list_slots(
        &self,
        request: Request<v1::ListSlotsRequest>,
    ) -> Result<Response<v1::ListSlotsResponse>, Status> {
        let (reports, position) =
            self.database.list_slots(&caller(&request)?, Call::of(&request)?.read_deadline()).await?;
        let now_us = self.clock.now_us();
        let catalog = self.database.view().engine.as_ref().map(|engine| engine.catalog().get());
        let subscriptions = catalog.iter().flat_map(|catalog| catalog.subscriptions.values());
        let sources = subscriptions.map(|it| it.source.to_string()).collect();
        Ok(Response::new(v1::ListSlotsResponse {
            sources,
            continues: self.database.view().cluster.slot_ancestors().iter().map(ToString::to_string).collect(),
            slots: reports.into_iter().map(|report| slot_to_wire(report, now_us)).collect(),
            system_id: self.own_system_id(),
            position: Some(position.into()),
        }))
    }

    async fn advance_slot(
        &self,
        request: Request<v1::AdvanceSlotRequest>,
    ) -> Result<Response<v1::AdvanceSlotResponse>, Status> {
        let deadline = Call::of(&request)?.within(self.database.commit_deadline());
        let (caller, request) = (caller(&request)?, request.into_inner());
        let (address, consumer) = (address(&request.name, &request.system_id)?, consumer(&request.consumer)?);
        let position = request.position.map(Position::from);
        let advanced = self.database.advance_slot(&caller, &address, consumer.as_ref(), position, deadline).await?;
        let (confirmed, newest) = (Some(advanced.confirmed.into()), Some(advanced.newest.into()));
        Ok(Response::new(v1::AdvanceSlotResponse { confirmed, newest }))
    }

    async fn consume(&self, request: Request<v1::ConsumeRequest>) -> Result<Response<Self::ConsumeStream>, Status> {
        let deadline = Call::of(&request)?.read_deadline();
        let (caller, request) = (caller(&request)?, request.into_inner());
        let address = address(&request.name, &request.system_id)?;
        let consumer = consumer(&request.consumer)?.map_or_else(|| random_request_id()?.to_string().parse(), Ok)?;
        let text = consumer.to_string();
        let after = request.after.map(Position::from);
        let stream = self.database.consume_slot(&caller, &address, consumer, after, deadline).await?;

        let fields = Fields { info: stream.slot.subscriber.is_none(), stamp: stream.slot.subscriber.is_some() };
        let mut first = Some((text, self.own_system_id(), i32::from(kind_to_wire(&stream.slot))));
        let clock = Arc::clone(&self.clock);
        // The stream itself ends with an error, after which nothing more is taken.
        let stopping = futures::stream::iter([Err(RpcError::not_ready("the stream of a slot", "it is stopping"))]);
        let messages = stream.take_until(self.stop.clone().cancelled_owned()).chain(stopping).map(move |message| {
            let mut message = message_to_wire(message?, fields, clock.now_us());
            if let Some(first) = first.take() {
                (message.consumer, message.system_id, message.kind) = first;
            }
            Ok(message)
        });
        Ok(Response::new(messages.boxed()))
    }

    async fn release_slot(
        &self,
        request: Request<v1::ReleaseSlotRequest>,
    ) -> Result<Response<v1::ReleaseSlotResponse>, Status> {
        let call = Call::of(&request)?;
        let v1::ReleaseSlotRequest { name, consumer } = request.get_ref();
        self.database.release_slot(&call.caller, &slot_name(name)?, &consumer.parse()?, call.read_deadline()).await?;
        Ok(Response::new(v1::ReleaseSlotResponse {}))
    }

    async fn copy_slot(&self, request: Request<v1::CopySlotRequest>) -> Result<Response<v1::CopySlotResponse>, Status> {
        let deadline = Call::of(&request)?.read_deadline();
        let (caller, request) = (caller(&request)?, request.into_inner());
        let address = address(&request.name, &request.system_id)?;
        let page = self.database.copy_slot(&caller, &address, request.start, deadline).await?;
        let fields = Fields { info: !page.has_subscriber, stamp: true };
        Ok(Response::new(v1::CopySlotResponse {
            changes: page.changes.into_iter().map(|change| change_to_wire(change, fields)).collect(),
            next: page.next.unwrap_or_default(),
            position: Some(page.position.into()),
            receipts: page.receipts.iter().map(receipt_to_wire).collect(),
        }))
    }
}
