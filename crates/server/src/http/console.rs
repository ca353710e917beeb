//! The console: a page for operators, and the calls with which it reads and changes the cluster (docs/operate/console.md).
//!
//! | module | what it does |
//! |---|---|
//! | `files` | serves the page, whose source is in `crates/server/console` |
//! | `site` | keeps other sites out, and lets the pages of the other members in |
//! | `call` | finds the caller, and translates requests, answers and errors |
//! | `reports`, `keys`, `incidents`, `actions` | the calls, which translate to [`Admin`] and [`Database`] |
//! | `samples` | remembers the rates of commits and reads, the latency and the lag of the last hour |
//!
//! `admin` and `database` check the caller, as for every front. Without users they admit everybody, but this port may be open to a
//! whole monitoring network. So the console then changes nothing, and shows data only with `console_shows_data`.

mod actions;
mod call;
mod files;
mod incidents;
mod keys;
mod reports;
mod samples;
mod site;

use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::{get, post};
use parking_lot::Mutex;
use tokio::sync::watch;
use understudy_admin::Admin;
use understudy_admin::backups::Backups;
use understudy_admin::subscriptions::Subscriptions;
use understudy_admin::usage::Usage;
use understudy_api::error::{Reason, RpcError};
use understudy_database::Database;
use understudy_database::access::Logins;
use understudy_member::node::NodeHandles;
use understudy_subscriber::Workers;
use understudy_telemetry::instruments::Instruments;
use understudy_types::WatchExt;

use self::actions::BackupOutcome;
use self::samples::Samples;
use self::site::Site;
use crate::config::{RunningConfig, ServerConfig};

pub(super) const PATH: &str = "/console/";

/// What the console shares with the gRPC services.
pub struct Shared {
    pub usage: Arc<Usage>,
    pub database: Arc<Database>,
    pub backups: Backups,
    pub subscriptions: Arc<Subscriptions>,
    pub workers: Workers,
}

struct Console {
    node: Arc<NodeHandles>,
    logins: Arc<Logins>,
    admin: Admin,
    shared: Shared,
    console_shows_data: bool,
    samples: Arc<Samples>,
    /// Locked while the repository is read, so that many pages cause no more work at once than one.
    listing: tokio::sync::Mutex<()>,
    /// Of the last backup that a page has started on this node.
    backup: Mutex<Option<BackupOutcome>>,
}

/// Begins to take samples, and returns the routes.
pub fn start(
    node: &Arc<NodeHandles>,
    logins: Arc<Logins>,
    shared: Shared,
    config: watch::Receiver<Arc<ServerConfig>>,
    instruments: &Arc<Instruments>,
) -> Router {
    let started_with = config.get();
    let address = started_with.http_address();
    let site = Arc::new(Site::new(&started_with, &address, node.view.subscribe()));
    node.server_facts.send_modify(|facts| facts.http_address = address);

    let samples = Arc::new(Samples::default());
    let sampling = Arc::clone(&samples).take(Arc::clone(node), Arc::clone(instruments));
    tokio::spawn(node.stop_serving.clone().run_until_cancelled_owned(sampling));

    let database = Arc::clone(&shared.database);
    let admin = Admin::new(Arc::clone(node), database, shared.workers.clone(), Arc::new(RunningConfig(config)));
    let console = Console {
        node: Arc::clone(node),
        logins,
        admin: admin.hiding_commands_without_users(),
        shared,
        console_shows_data: started_with.console_shows_data,
        samples,
        listing: Default::default(),
        backup: Default::default(),
    };
    Router::new()
        .route("/console", get(async || Redirect::temporary(PATH)))
        .route("/console/", get(files::serve))
        .route("/console/{*file}", get(files::serve))
        .route("/console/api/login", post(actions::login))
        .route("/console/api/overview", post(reports::overview))
        .route("/console/api/history", post(reports::history))
        .route("/console/api/doctor", post(reports::doctor))
        .route("/console/api/backups", post(reports::backups))
        .route("/console/api/slots", post(reports::slots))
        .route("/console/api/subscriptions", post(reports::subscriptions))
        .route("/console/api/prepared", post(reports::prepared))
        .route("/console/api/settings", post(reports::settings))
        .route("/console/api/keys", post(keys::list))
        .route("/console/api/values", post(keys::values))
        .route("/console/api/usage", post(incidents::usage))
        .route("/console/api/disks", post(incidents::disks))
        .route("/console/api/activity", post(incidents::activity))
        .route("/console/api/changes", post(incidents::changes))
        .route("/console/api/switchover", post(actions::switchover))
        .route("/console/api/set", post(actions::set))
        .route("/console/api/backup", post(actions::backup))
        .route_layer(from_fn_with_state(site, site::guard))
        .with_state(Arc::new(console))
}

impl Console {
    fn has_users(&self) -> bool {
        self.node.view.with(|view| view.access().enabled)
    }

    /// With users, their roles decide.
    fn check_shows_data(&self) -> Result<(), RpcError> {
        let why = "without users, the console shows no keys, values or settings; \
                   turn on access control, or start the server with --console-shows-data";
        let is_shown = self.console_shows_data || self.has_users();
        is_shown.then_some(()).ok_or_else(|| RpcError::new(Reason::PermissionDenied, why))
    }

    fn check_may_change(&self) -> Result<(), RpcError> {
        let why = "without users, the console only reads; turn on access control and log in, or use the command line";
        self.has_users().then_some(()).ok_or_else(|| RpcError::new(Reason::PermissionDenied, why))
    }
}
