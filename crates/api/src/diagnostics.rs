//! Carries the public messages of `Diagnostics` between members.

use prost::Message;

use crate::error::RpcError;
use crate::internal::PackedDiagnostics;

impl PackedDiagnostics {
    pub fn of(message: &impl Message) -> Self {
        Self { message: message.encode_to_vec().into() }
    }

    pub fn unpack<T: Message + Default>(&self) -> Result<T, RpcError> {
        T::decode(self.message.clone())
            .map_err(|error| RpcError::internal(format!("the message of another member is malformed: {error}")))
    }
}
