//! What operators do. A front, such as the gRPC services, only translates to the methods of [`Admin`] and [`backups::Backups`].
//!
//! | module | contents |
//! |---|---|
//! | `permit` | the check of the caller, with which every method begins |
//! | [`status`], `explain` | the state of the cluster, its history, and what an election would decide |
//! | `activity` | the clients of all nodes, and the end of a connection |
//! | [`ask`] | questions to other members, over the peer port |
//! | [`doctor`] | what is failing or could be safer |
//! | `members`, `settings` | changes of the members and of the settings |
//! | `switchover`, `schedule`, `promote` | changes of the primary |
//! | `sites` | demotes the cluster, and lifts fences |
//! | `markers` | restore points and switches of the WAL segment |
//! | [`verify`] | compares the data of the members, and seeds one of them again |
//! | `upgrade` | finishes an upgrade |
//! | `stop` | the order to stop this server |
//! | [`usage`] | what takes the space |
//! | [`access`] | logins, and changes of users, roles and host rules |
//! | [`undo`] | lists past commits, and takes them back |
//! | [`backups`] | base backups and copies of the WAL |
//! | [`subscriptions`] | creates, changes and lists subscriptions |
//! | [`tasks`] | what the server does without an operator |
//!
//! A method checks its caller before it compares an argument with the cluster, so a stranger learns nothing from an error.

pub mod access;
mod activity;
pub mod ask;
pub mod backups;
pub mod doctor;
mod explain;
mod markers;
mod members;
mod permit;
mod promote;
mod schedule;
mod settings;
mod sites;
pub mod status;
mod stop;
pub mod subscriptions;
mod switchover;
pub mod undo;
mod upgrade;
pub mod usage;
pub mod verify;

use std::sync::Arc;

use tokio::sync::Semaphore;
use understudy_api::error::RpcError;
use understudy_database::Database;
use understudy_member::node::NodeHandles;
use understudy_rules::access::{Caller, Need};
use understudy_subscriber::Workers;
use understudy_types::{NameError, NodeName};

use self::permit::Authorizer;
pub use self::settings::ServerSettings;
pub use self::settings::managed::check_record_size;

/// The work that the server starts itself. It has no caller, so no front may lead here.
pub mod tasks {
    pub use crate::backups::scheduler::{BackupState, make_scheduled_backups};
    pub use crate::schedule::run_scheduled_switchovers;
    pub use crate::switchover::end_swaps;
    pub use crate::switchover::hand_over;
    pub use crate::verify::schedule::run_scheduled_verifications;
}

/// The operations on one node and its cluster.
pub struct Admin {
    node: Arc<NodeHandles>,
    authorizer: Authorizer,
    database: Arc<Database>,
    workers: Workers,
    server: Arc<dyn ServerSettings>,
    /// Each one takes a connection to the peer port of every member.
    examinations: Semaphore,
    commands_need_user: bool,
}

impl Admin {
    pub fn new(
        node: Arc<NodeHandles>,
        database: Arc<Database>,
        workers: Workers,
        server: Arc<dyn ServerSettings>,
    ) -> Self {
        let (authorizer, examinations) = (Authorizer::of(&node), Semaphore::new(2));
        Self { authorizer, node, database, workers, server, examinations, commands_need_user: false }
    }

    /// Hides shell commands and their output while access control is off. It is for a port that is open to more than the operators.
    #[must_use]
    pub fn hiding_commands_without_users(self) -> Self {
        Self { commands_need_user: true, ..self }
    }

    /// The server makes the bundle, because the metrics and the log lie above this crate.
    pub fn authorize_bundle(&self, caller: &Caller) -> Result<(), RpcError> {
        self.authorizer.authorize(caller, "a debug bundle", Need::Admin).map(drop)
    }

    fn shows_commands(&self, caller: &Caller) -> bool {
        self.authorizer.shows_commands(caller) && (!self.commands_need_user || self.authorizer.shows_hashes(caller))
    }

    pub(crate) fn node(&self) -> &Arc<NodeHandles> {
        &self.node
    }
}

fn parse_name(text: &str) -> Result<NodeName, RpcError> {
    text.parse().map_err(|error: NameError| RpcError::invalid_argument(error.to_string()))
}

/// `None` for an empty text.
fn optional_name(text: &str) -> Result<Option<NodeName>, RpcError> {
    (!text.is_empty()).then(|| parse_name(text)).transpose()
}

/// Zero means no limit.
fn limit(given: u32) -> usize {
    usize::try_from(given).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}
