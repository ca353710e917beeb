//! The commands for standbys, replication slots and subscriptions.

pub mod slot;
pub mod standbys;
pub mod subscription;
pub mod sync;
