//! The metadata of requests that concerns forwarding to the primary.

use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::internal::Forwarded;

/// A request with this metadata, whatever its value, is not passed on: a standby answers `NOT_PRIMARY`.
pub const NO_FORWARD_HEADER: &str = "understudy-no-forward";
/// Names the member for which a call is meant, or is [`THE_PRIMARY`]. With `forward_to_primary`, a node relays the call there.
pub const MEMBER_HEADER: &str = "understudy-member";
/// No member can have this name.
pub const THE_PRIMARY: &str = "@primary";
/// Has a [`Forwarded`] message. Only the peer port reads it.
pub const FORWARDED_HEADER: &str = "understudy-forwarded-bin";

impl Forwarded {
    pub fn insert_into(&self, metadata: &mut MetadataMap) {
        metadata.insert_bin(FORWARDED_HEADER, MetadataValue::from_bytes(&self.encode_to_vec()));
    }

    /// `None` if it is missing or malformed.
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(FORWARDED_HEADER)?.to_bytes().ok()?).ok()
    }
}
