//! Streams of changes that continue over failovers: watches, and the consumers of replication slots.

pub(crate) mod slots;
pub(crate) mod watch;
