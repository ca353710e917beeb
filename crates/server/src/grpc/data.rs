//! What the services `Kv`, `Leases`, `TwoPhase` and `Revisions` share.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Response, Status};
use understudy_api::convert;
use understudy_api::error::RpcError;
use understudy_database::Database;
use understudy_database::forward::{Forwarding, Target};
use understudy_database::reads::Consistency;
use understudy_database::write::WriteRequest;
use understudy_engine::{Action, Clock};
use understudy_front::call::Call;
use understudy_telemetry::Telemetry;

use super::forward::Links;
use super::forward::counted::{CountedChannel, Fetched};

pub(super) const LINEARIZABLE: Consistency = Consistency::Linearizable { token: None };

#[derive(Clone)]
pub struct DataService {
    pub database: Arc<Database>,
    pub links: Arc<Links>,
    pub telemetry: Telemetry,
    pub clock: Arc<dyn Clock>,
}

impl DataService {
    /// Answers a read where the database routes it. `here` gets the time that it may wait. `there` sends the request to the primary,
    /// whose answer is passed on as it is.
    pub(super) async fn read<A, H, T>(
        &self,
        call: &Call,
        consistency: &Consistency,
        here: impl Fn(Duration) -> H,
        there: impl Fn(CountedChannel, Request<()>) -> T,
    ) -> Result<A, RpcError>
    where
        H: Future<Output = Result<A, RpcError>>,
        T: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = call.read_deadline();
        let here = &here;
        let there = &there;
        let attempt = |target| async move {
            match target {
                Target::Here => here(deadline.saturating_duration_since(Instant::now())).await.map(Fetched::Answer),
                Target::Primary(primary) => {
                    Box::pin(self.links.read(primary.hop(&call.caller, deadline), &call.reservation, there)).await
                }
            }
        };
        loop {
            match self.database.route_read(forwarding_of_read(call, consistency), deadline, attempt).await? {
                Fetched::Answer(answer) => return Ok(answer),
                Fetched::Needs(bytes) => Box::pin(call.reservation.wait_for(bytes)).await?,
            }
        }
    }
}

/// Only a linearizable read needs the primary.
pub(super) fn forwarding_of_read(call: &Call, consistency: &Consistency) -> Forwarding {
    if let Consistency::Linearizable { .. } = consistency { call.forwarding } else { Forwarding::Never }
}

pub(super) fn write_request(action: Action, request_id: &[u8], durability: i32) -> Result<WriteRequest, RpcError> {
    Ok(WriteRequest {
        request_id: convert::request_id(request_id)?,
        level: convert::durability(durability)?,
        ..WriteRequest::new(action)
    })
}
