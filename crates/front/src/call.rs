//! All that a handler needs of a request besides its message.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};
use understudy_api::error::RpcError;
use understudy_api::forwarding::NO_FORWARD_HEADER;
use understudy_database::forward::{Forwarding, Origin};
use understudy_database::memory::Room;
use understudy_database::write::{TraceParent, WriteRequest, Written};
use understudy_database::{Database, READ_DEADLINE};
use understudy_rules::access::Caller;

use crate::budget::room;
use crate::caller::caller;
use crate::deadline::deadline;

/// Longer than any limit of the server.
const CALL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);

#[derive(Debug, Clone)]
pub struct Call {
    pub caller: Caller,
    pub forwarding: Forwarding,
    /// `None` leaves only the limits of the server, which apply to each step.
    pub deadline: Option<Instant>,
    pub room: Room,
    pub trace: Option<Arc<TraceParent>>,
}

impl Call {
    /// A call that reaches the primary from every node, as those of etcd's API do.
    pub fn of<T>(request: &Request<T>) -> Result<Self, Status> {
        Self::on_port(request, Forwarding::Always)
    }

    pub fn on_port<T>(request: &Request<T>, port: Forwarding) -> Result<Self, Status> {
        let metadata = request.metadata();
        let text = |name: &str| metadata.get(name).and_then(|value| value.to_str().ok());
        Ok(Self {
            caller: caller(request)?,
            forwarding: forwarding(metadata, port),
            deadline: metadata.contains_key("grpc-timeout").then(|| deadline(request, CALL_MAX)),
            room: room(request),
            trace: text("traceparent")
                .and_then(|parent| TraceParent::new(parent, text("tracestate").unwrap_or_default())),
        })
    }

    /// Like [`Self::of`], for streams, and for cleaning up after a call.
    pub fn without_deadline(caller: Caller) -> Self {
        Self { caller, forwarding: Forwarding::Always, deadline: None, room: Room::default(), trace: None }
    }

    pub fn origin(&self) -> Origin<'_> {
        Origin { caller: &self.caller, forwarding: self.forwarding }
    }

    /// The deadline of a step that begins now, and to which the server gives `limit`.
    pub fn within(&self, limit: Duration) -> Instant {
        let latest = Instant::now() + limit;
        self.deadline.map_or(latest, |deadline| deadline.min(latest))
    }

    pub fn read_deadline(&self) -> Instant {
        self.within(READ_DEADLINE)
    }

    /// [`Database::write_one`] with the caller, the deadline and the trace context of this call.
    pub fn write<'a>(
        &'a self,
        database: &'a Database,
        request: WriteRequest,
    ) -> impl Future<Output = Result<Written, RpcError>> + 'a {
        let request = WriteRequest { trace: self.trace.clone(), ..request };
        database.write_one(self.origin(), request, self.within(database.commit_deadline()))
    }
}

/// The forwarding of the `port`, unless the client declines it.
pub fn forwarding(metadata: &MetadataMap, port: Forwarding) -> Forwarding {
    if port == Forwarding::IfEnabled && metadata.contains_key(NO_FORWARD_HEADER) { Forwarding::Declined } else { port }
}
