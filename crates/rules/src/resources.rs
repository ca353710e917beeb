//! The disk space and the memory of a node.
//!
//! | module | decides | runs on |
//! |---|---|---|
//! | [`disk`] | what is refused when a disk becomes full, and when it counts as hung | every node |
//! | [`memory`] | how much memory each cache, buffer and kind of request gets | every node |

pub mod disk;
pub mod memory;
