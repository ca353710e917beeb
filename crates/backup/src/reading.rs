//! Reads a repository: which backups and timelines it has, and the WAL along them.
//!
//! | module | contents |
//! |---|---|
//! | `index` | the [`Index`], on which restores, `backup list`, the scrubber, expiry and `doctor` base their decisions |
//! | `history`, `wal`, `part` | its contents: the timelines and the segments of an archive, and the state of one object |
//! | `archive`, `scan`, `segment`, `records` | download and decode WAL |
//! | `command` | fetches WAL with a restore command |
//! | `node_archives` | compares the archives of the nodes in mode `always` |
//! | `surviving` | adds the WAL of a node to an index |
//! | `continuation`, `lost_commits` | find what an archive has beyond the WAL of a node, or of a replacement |
//! | [`moment`] | finds the position of a time |
//! | [`survey`] | adds what only the WAL shows to an index: times and restore points |

mod absence;
pub(crate) mod archive;
pub(crate) mod command;
mod continuation;
mod error;
mod history;
mod index;
mod lost_commits;
pub mod moment;
pub(crate) mod node_archives;
pub(crate) mod part;
mod reachable;
mod records;
pub(crate) mod scan;
mod segment;
pub mod survey;
pub(crate) mod surviving;
pub(crate) mod wal;

pub use self::command::EXIT_CODE_MAX;
pub use self::continuation::{Continuation, LocalWal};
pub use self::error::ArchiveError;
pub use self::history::ArchivedHistory;
pub(crate) use self::index::needed_files;
pub use self::index::{ArchiveWithEnd, Index};
pub use self::lost_commits::{LostCommit, LostCommitSearch};
pub use self::node_archives::ArchiveEnd;
pub use self::reachable::{ReachableEnd, time_text};
pub use self::records::visit_archive;
pub use self::scan::archived_after;
pub use self::segment::ArchivedSegment;
