//! The gRPC interface: the code generated from `proto/`, and the mapping between errors and gRPC status.
//!
//! Only the client, the CLI and the gRPC services use the generated types; the other code works with domain types.

mod backup;
pub mod codec;
pub mod convert;
mod diagnostics;
pub mod error;
pub mod forwarding;
#[doc(hidden)]
pub mod pipeline;
pub mod scan;
pub mod status;

/// The public API, `understudy.v1`: generated code.
#[allow(
    clippy::all,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod v1 {
    pub use crate::scan::ScanResponse;

    tonic::include_proto!("understudy.v1");

    /// The descriptors of the public services, for gRPC reflection.
    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/understudy.v1.bin"));
}

/// The protocols between nodes, `understudy.internal.v1`: generated code.
#[allow(
    clippy::all,
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]
pub mod internal {
    tonic::include_proto!("understudy.internal.v1");

    pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/understudy.internal.v1.bin"));
}
