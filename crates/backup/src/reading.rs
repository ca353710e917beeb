//! Reads an archive: which backups and timelines a repository has, and the WAL along them.

pub(crate) mod archive;
pub(crate) mod catalog;
pub(crate) mod command;
pub mod moment;
pub(crate) mod scan;
mod segment;
pub mod survey;

pub use self::catalog::ArchivedHistory;
pub use self::command::EXIT_CODE_MAX;
pub use self::scan::archived_after;
pub use self::segment::ArchivedSegment;
