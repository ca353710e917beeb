//! Follows the archive of a cluster, without contact to its nodes.

mod command_archive;
mod error;
pub mod recovery;
mod rivals;
pub mod source;

pub use self::command_archive::{CommandArchive, ReplayEnd, oldest_needed};
pub use self::error::FollowError;
