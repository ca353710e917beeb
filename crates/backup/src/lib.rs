//! Copies of the data.
//!
//! | module | what it does |
//! |---|---|
//! | [`archive`] | archives WAL, by itself or with a command |
//! | [`base_backup`] | complete copies of the data, from which a cluster can be restored |
//! | [`checkpoint`] | copies of this node's store that others can read while it changes |
//! | [`own_history`] | keeps two histories of a cluster out of one repository |
//! | [`new_cluster`] | turns restored data into that of a new cluster |
//! | [`lock`] | locks a data directory for a command |
//! | [`ownership`] | keeps a command under `sudo` from locking a server out |
//! | [`private`] | files that only their owner may read |
//! | [`problem`] | a failure with its cause, for `status` and `doctor` |
//! | [`repository`] | stores archived WAL and base backups in a directory or a bucket, if wanted encrypted |
//! | [`reading`] | finds and reads the backups, timelines and WAL in a repository |
//! | [`restore`] | restores a backup and the archived WAL after it, up to any moment |
//! | [`follow`] | follows the archive of another cluster |
//! | [`replacement`] | the one loop that turns paused data into a new cluster |
//! | [`salvage`] | reads what is left of a damaged data directory |
//! | [`wal_copy`] | copies the WAL into a directory while it is written |
//! | [`shell`] | runs the commands of operators |
//! | [`seed`] | copies the data of another node to a node that cannot continue from its own |

pub mod archive;
pub mod base_backup;
pub mod checkpoint;
mod command_users;
pub mod follow;
pub mod lock;
pub mod new_cluster;
pub mod own_history;
pub mod ownership;
pub mod private;
pub mod problem;
pub mod reading;
pub mod replacement;
pub mod repository;
pub mod restore;
pub mod salvage;
pub mod seed;
pub mod shell;
pub mod wal_copy;
