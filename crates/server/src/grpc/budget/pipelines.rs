//! Counts each call of a pipeline like the unary call that it stands for.
//!
//! The message that is arriving on a pipeline is not counted. Its size and the number of pipelines are limited instead.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use understudy_api::error::RpcError;
use understudy_types::limits::at_most;

use super::calls::Call;
use super::fields::{FIELD_BYTES, Fields};
use super::{Budget, REQUEST_BYTES, Reservation, SMALL_BYTES_MAX};

/// Dropping it returns the reservations.
pub struct Reserved {
    _parts: [Option<Reservation>; 3],
}

impl Budget {
    pub fn reserve_pipeline(self: &Arc<Self>) -> Result<Reserved, RpcError> {
        Ok(Reserved { _parts: [Some(self.reserve(|budget| &budget.pipelines, 1)?), None, None] })
    }

    /// `message` is the encoded request of the unary call at `path`.
    pub fn reserve_call(self: &Arc<Self>, path: &str, message: &[u8]) -> Result<Reserved, RpcError> {
        at_most("a request in a pipeline", message.len(), SMALL_BYTES_MAX, "bytes")?;
        let Call { kind, shape, .. } = Call::of(path);
        let (slot, bytes) = (self.reserve(kind.requests(), 1)?, self.reserve_bytes(kind, message.len())?);
        let mut decoded_bytes = 0;
        if let Some(mut fields) = shape.map(Fields::new) {
            fields.inspect(message);
            fields.check()?;
            decoded_bytes = fields.count * FIELD_BYTES;
        }
        let decoded = (decoded_bytes > REQUEST_BYTES).then(|| self.reserve_bytes(kind, decoded_bytes)).transpose()?;
        Ok(Reserved { _parts: [Some(slot), Some(bytes), decoded] })
    }

    /// Counts encoded answers until the result is dropped.
    pub fn hold_answers(&self, connection: Option<SocketAddr>, answers: Bytes) -> Result<Bytes, RpcError> {
        self.answers.hold(connection, answers)
    }
}
