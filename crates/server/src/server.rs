//! Starts the parts of the server process in order, and stops them in reverse order.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::metrics::{Collector, CollectorParts};
use futures::future::{LocalBoxFuture, join_all};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use understudy_admin::tasks::{
    BackupState, end_swaps, make_scheduled_backups, run_scheduled_switchovers, run_scheduled_verifications,
};
use understudy_admin::usage::Usage;
use understudy_database::access::Logins;
use understudy_member::exposure::{Exposure, is_beyond_loopback};
use understudy_member::machine::Machine;
use understudy_member::node::{ExitReason, Node, NodeConfig, NodeDir, NodeError, NodeHandles};
use understudy_member::restored::StandbyOf;
use understudy_net::listen::{ConnectionLimiter, raise_open_files_limit};
use understudy_net::tls::TlsError;
use understudy_net::{Dialer, Listener};
use understudy_rules::resources::files::FilePlan;
use understudy_rules::resources::memory::MemoryPlan;
use understudy_rules::settings::for_log;
use understudy_rules::state::{MemberKind, Tags};
use understudy_subscriber::Workers;
use understudy_telemetry::{FilterError, Telemetry};
use understudy_types::{SystemId, WatchExt, command_for, run_blocking};

use crate::config::{ConfigError, ListenAddress, ServerConfig, flag, misspelt_variables};
use crate::exit;
use crate::grpc::{self, Health, PortTasks, Ports};
use crate::hooks::Hooks;
use crate::http::{HttpPort, console};
use crate::stopping::stop_in_order;

/// How long open streams and requests may take to end when the server stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Filter(#[from] FilterError),
    #[error("cannot listen on {address}: {source}; choose another address with {flag}, or stop the other process")]
    Listen { flag: String, address: ListenAddress, source: std::io::Error },
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("the server cannot restart: {0}; start it with the same command")]
    StartAgain(std::io::Error),
}

/// Runs a server until SIGTERM or SIGINT. `commit` is the git commit of the binary, if it is known. `on_start` runs
/// when the ports listen and the data directory is open.
pub fn run(
    config: ServerConfig,
    commit: Option<&'static str>,
    on_start: Box<dyn FnOnce()>,
) -> LocalBoxFuture<'static, Result<(), ServerError>> {
    // The box makes rustc compile the gRPC services here, and not in the binary's crate, which is optimized for size.
    Box::pin(run_process(config, commit, on_start))
}

async fn run_process(
    config: ServerConfig,
    commit: Option<&'static str>,
    on_start: Box<dyn FnOnce()>,
) -> Result<(), ServerError> {
    understudy_telemetry::init(config.log_format, &config.log_level)?;
    tracing::info!(version = env!("CARGO_PKG_VERSION"), commit, "starting understudy");
    exit::abort_on_panic();
    crate::allocator::configure(config.memory);
    #[cfg(target_os = "linux")]
    tokio::task::spawn_blocking(move || crate::code_pages::lock(config.memory));
    let reload = reload_on_hangup();
    let stop = stop_on_signal();
    let server = Server::start(config, Machine::default(), stop.clone(), reload).await?;
    server.node().server_facts.send_modify(|facts| {
        facts.binary_version = env!("CARGO_PKG_VERSION").to_owned();
        facts.binary_commit = commit.unwrap_or_default().to_owned();
    });
    // Not in a simulation, whose runs must not depend on when RocksDB flushes.
    tokio::spawn(Arc::clone(&server.usage).report_totals());
    tokio::task::spawn_blocking(crate::systemd::notify_ready);
    on_start();
    match server.run().await? {
        ExitReason::Promoted | ExitReason::Restarting if !stop.is_cancelled() => {
            Err(ServerError::StartAgain(start_again()))
        }
        ExitReason::Promoted | ExitReason::Restarting | ExitReason::Stopped => Ok(()),
    }
}

/// Replaces this process by a new one with the same arguments. Nothing of the old node is left then. Returns only if this
/// fails.
fn start_again() -> std::io::Error {
    use std::os::unix::process::CommandExt as _;
    understudy_telemetry::log::flush();
    // The path that was given may be a link, which leads to another program after an update.
    let given = std::env::args_os().next().map(PathBuf::from);
    let given = given.filter(|path| path.components().count() > 1 && path.exists());
    match given.map_or_else(std::env::current_exe, Ok) {
        Ok(program) => std::process::Command::new(installed(program)).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    }
}

/// The program that is at this path now. After an update, the kernel reports the path of the old one with a suffix.
fn installed(program: PathBuf) -> PathBuf {
    let new = program.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    new.filter(|new| new.exists()).unwrap_or(program)
}

/// A server without the parts that belong to the process, such as signals and the log. A simulation runs several of them.
pub struct Server {
    node: Node,
    health: Health,
    serving: PortTasks,
    usage: Arc<Usage>,
    telemetry: Telemetry,
    /// Cancelled last, after the node has given up its role.
    stop_serving: CancellationToken,
    /// Of the data directory, for which the next process waits.
    _lock: Arc<File>,
}

impl Server {
    /// `signal` stops the server, and `reload` makes it read its configuration again.
    pub async fn start(
        config: ServerConfig,
        mut machine: Machine,
        signal: CancellationToken,
        reload: Arc<Notify>,
    ) -> Result<Self, ServerError> {
        let tls = config.load_tls()?;
        if let Some(tls) = &tls {
            tracing::info!(mode = %tls.mode(), "using tls");
            machine.dialer = machine.dialer.with_server_tls(tls.clone());
        }
        let dialer = machine.dialer.clone();
        let files = plan_files(&config);
        // Before anything is written, so that a port in use leaves no trace.
        let ports = Ports {
            clients: bind(&dialer, "listen", &config.listen).await?,
            client_limiter: Arc::new(ConnectionLimiter::for_clients(files.connections)),
            peers: bind(&dialer, "peer_listen", &config.peer_listen).await?,
            peer_limiter: Arc::new(ConnectionLimiter::for_peers()),
            etcd: match &config.etcd_listen {
                Some(address) => Some(bind(&dialer, "etcd_listen", address).await?),
                None => None,
            },
        };
        let http = match &config.http_listen {
            Some(address) => Some(bind(&dialer, "http_listen", address).await?),
            None => None,
        };
        tracing::info!(
            listen = %config.listen,
            advertise = %config.advertise,
            peer_listen = %config.peer_listen,
            peer_advertise = %config.peer_advertise,
            http_listen = config.http_listen.as_ref().map(tracing::field::display),
            etcd_listen = config.etcd_listen.as_ref().map(tracing::field::display),
            "listening"
        );
        let exposure = Exposure {
            client_port: is_exposed(&*ports.clients) || ports.etcd.as_deref().is_some_and(is_exposed),
            peer_port: is_exposed(&*ports.peers),
            http_port: http.as_deref().is_some_and(is_exposed),
            ..config.exposure()
        };
        let http = http.map(|listener| HttpPort::new(listener, tls.clone()));
        let node_config = node_config(&config, files, exposure);
        let for_dir = node_config.clone();
        let dir = run_blocking(move || NodeDir::open(&for_dir, machine)).await?;
        let lock = dir.lock();
        let belongs_to_cluster = dir.belongs_to_cluster();
        let node_config = NodeConfig { initial_admin: config.load_initial_admin(belongs_to_cluster)?, ..node_config };
        let telemetry = Telemetry::start(config.name.as_str(), dir.node_id(), http.is_some())
            .with_disk_times(config.etcd_listen.is_some());
        let stop_serving = CancellationToken::new();
        let observer = Arc::new(telemetry.clone());
        let stop = CancellationToken::new();
        let node = Node::start(node_config, dir, observer, stop.clone(), stop_serving.clone()).await?;
        if let Some(tls) = tls.clone() {
            tokio::spawn(stop_serving.clone().run_until_cancelled_owned(tls.follow_files()));
        }
        tokio::spawn(warn_about_ignored_settings(config.clone(), node.handles().control.clone()));
        let backups = watch::Sender::new(BackupState::default());
        let backup_state = backups.subscribe();
        tokio::spawn(make_scheduled_backups(Arc::clone(node.handles()), backups, stop_serving.clone()));
        tokio::spawn(run_scheduled_switchovers(Arc::clone(node.handles())));
        tokio::spawn(end_swaps(Arc::clone(node.handles())));
        tokio::spawn(run_scheduled_verifications(Arc::clone(node.handles())));

        let logins = Arc::new(Logins::new(node.handles().view.subscribe(), Arc::clone(&node.handles().machine.clock)));
        let parts = CollectorParts {
            view: node.handles().view.subscribe(),
            confirmer: node.handles().confirmer.clone(),
            telemetry: telemetry.clone(),
            workers: Workers::default(),
            limiters: [Arc::clone(&ports.client_limiter), Arc::clone(&ports.peer_limiter)],
            upstream: Arc::clone(&node.handles().upstream),
            backups: backup_state,
            problems: node.handles().problems.clone(),
            hot_standby: config.hot_standby,
            tls: tls.clone(),
            exposure,
        };
        let collector = Collector::new(config.name.to_string(), parts);
        let command = Some(config.on_role_change.clone()).filter(|command| !command.is_empty());
        let hooks = Hooks::start(node.handles(), command);
        let (running, config) = watch::channel(Arc::new(config));
        tokio::spawn(reload_settings(Arc::clone(node.handles()), running, reload));
        let parts =
            grpc::Parts::start(node.handles(), Arc::clone(&logins), config.clone(), &telemetry, collector.clone());
        let (health, serving) = grpc::spawn(&node, &parts, ports).await;
        let grpc::Parts { shared, clients, .. } = parts;
        let usage = Arc::clone(&shared.usage);
        if let Some(port) = http {
            let (node, instruments) = (node.handles(), telemetry.instruments());
            let console = console::start(node, Arc::clone(&logins), shared, config, instruments);
            port.serve(collector, logins, console, stop_serving.clone());
        }
        tokio::spawn(stop_in_order(Arc::clone(node.handles()), health.clone(), clients, hooks, signal, stop));
        Ok(Self { node, health, serving, usage, telemetry, stop_serving, _lock: lock })
    }

    pub fn node(&self) -> &Arc<NodeHandles> {
        self.node.handles()
    }

    /// Returns when the server has stopped.
    pub async fn run(mut self) -> Result<ExitReason, ServerError> {
        let outcome = self.node.run().await;
        if let Err(error) = &outcome {
            tracing::error!(%error, "stopping because of an error");
        }
        let restarts = self.node.handles().stop_order.get().is_some_and(|order| order.restart);
        self.health.stopping().await;
        self.stop_serving.cancel();
        self.node.stop().await;
        match tokio::time::timeout(STOP_TIMEOUT, join_all(self.serving)).await {
            Ok(ended) => {
                for error in ended.into_iter().filter_map(|ended| ended.map_err(|error| error.to_string()).err()) {
                    tracing::warn!(error, "a grpc port did not end cleanly");
                }
            }
            Err(_) => tracing::warn!("connections did not end in time"),
        }
        understudy_backup::repository::wait_for_uploads().await;
        self.telemetry.stop().await;
        tracing::info!("stopped");
        let ended = outcome?;
        Ok(if restarts && ended == ExitReason::Stopped { ExitReason::Restarting } else { ended })
    }
}

async fn bind(dialer: &Dialer, setting: &str, address: &ListenAddress) -> Result<Box<dyn Listener>, ServerError> {
    let bound = async { dialer.bind(address.resolve().await?).await }.await;
    bound.map_err(|source| ServerError::Listen { flag: flag(setting), address: address.clone(), source })
}

/// A port whose address is unknown counts as exposed.
fn is_exposed(listener: &dyn Listener) -> bool {
    listener.local_address().map_or(true, is_beyond_loopback)
}

fn plan_files(config: &ServerConfig) -> FilePlan {
    let limit = raise_open_files_limit();
    let plan = FilePlan::new(limit, config.max_connections, config.memory);
    if plan.connections < config.max_connections {
        tracing::warn!(
            files = limit,
            max_connections = config.max_connections,
            room = plan.connections,
            "the limit of open files is too low for max_connections: fewer connections are accepted; \
            raise the hard limit of open files"
        );
    }
    plan
}

fn node_config(config: &ServerConfig, files: FilePlan, exposure: Exposure) -> NodeConfig {
    NodeConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone(),
        address: config.peer_advertise.clone(),
        initial_cluster: config.initial_cluster.iter().cloned().collect(),
        join: config.join.clone(),
        auto_join: config.to_auto_join(),
        creation_wait: config.creation_wait.map(Duration::from_millis),
        ignore_backups_of: config.ignore_backups_of.clone(),
        trial_period: Duration::from_millis(config.finish_upgrade_after),
        standby_of: config.standby_of.as_ref().map(|url| StandbyOf {
            url: url.to_string(),
            system_id: config.system_id,
            restore_command: config.restore_command.clone(),
            absent_codes: config.absent_exit_codes.clone(),
            cleanup_command: config.archive_cleanup_command.clone(),
        }),
        archive_key_file: config.archive_key_file.as_deref().map(Arc::from),
        segment_size: config.wal_segment_size,
        settings: config.settings.clone(),
        // It depends on the data directory.
        initial_admin: None,
        kind: MemberKind::from_flags(config.witness, config.non_voter),
        allow_shell_commands: config.allow_shell_commands != Some(false),
        accepts_shell_commands: config.allow_shell_commands == Some(true),
        disk_reserve: config.disk_reserve,
        memory: MemoryPlan::new(config.memory),
        store_files_max: files.store_files,
        tags: tags(config),
        exposure,
    }
}

fn tags(config: &ServerConfig) -> Tags {
    Tags {
        failover_priority: config.failover_priority,
        no_sync: config.no_sync || config.upstream.is_some() || config.recovery_min_apply_delay > 0,
        apply_delay_ms: config.recovery_min_apply_delay,
        upstream: config.upstream.clone(),
        client_address: config.advertise.clone(),
        site: config.site.clone(),
        etcd_url: config.etcd_url(),
    }
}

/// Reads the configuration again after each notification, and applies what needs no restart.
async fn reload_settings(node: Arc<NodeHandles>, running: watch::Sender<Arc<ServerConfig>>, reload: Arc<Notify>) {
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = reload.notified() => {}
        }
        if let Some(tls) = node.machine.dialer.tls().cloned() {
            run_blocking(move || tls.reload()).await;
        }
        match crate::config::load_settings(running.get().sources.clone()) {
            Ok(new) => {
                let config = running.get().with_reloaded(&new);
                node.tags.send_replace(tags(&config));
                running.send_replace(Arc::new(config));
                tracing::info!("read the configuration again; understudy config show lists what needs a restart");
            }
            Err(errors) => tracing::error!(%errors, "cannot read the configuration again, so no setting was changed"),
        }
    }
}

/// Warns about doubtful values, misspelt environment variables, and cluster settings that have no effect because the
/// cluster already has other values.
async fn warn_about_ignored_settings(config: ServerConfig, control: understudy_raft::Control) {
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    for (variable, similar) in misspelt_variables(&config.sources.environment) {
        tracing::warn!(variable, similar, "ignored an unknown environment variable, probably a misspelt setting");
    }
    let mut states = control.state();
    let Ok(applied) = states.wait_for(|applied| applied.state.system_id != SystemId::default()).await else { return };
    for (name, given, current) in config.ignored_cluster_settings(&applied.state.settings) {
        let origin = config.origin_of(name);
        let (given, current) = (for_log(name, &given), for_log(name, &current));
        let set = command_for(applied.state.system_id, format!("config set {name}=..."));
        tracing::warn!(name, given, %origin, current, "ignored a cluster setting, because the cluster already exists; \
            to change it, run \"{set}\"");
    }
}

/// Notifies whenever the process receives SIGHUP.
fn reload_on_hangup() -> Arc<Notify> {
    use tokio::signal::unix::{SignalKind, signal};
    let reload = Arc::new(Notify::new());
    let received = Arc::clone(&reload);
    match signal(SignalKind::hangup()) {
        Ok(mut hangups) => drop(tokio::spawn(async move {
            while hangups.recv().await.is_some() {
                received.notify_one();
            }
        })),
        Err(error) => tracing::warn!(%error, "cannot handle SIGHUP: it would end the server"),
    }
    reload
}

/// Is cancelled when the process receives SIGTERM or SIGINT.
fn stop_on_signal() -> CancellationToken {
    use tokio::signal::unix::{SignalKind, signal};
    let stop = CancellationToken::new();
    let received = stop.clone();
    match (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) {
        (Ok(mut terminate), Ok(mut interrupt)) => drop(tokio::spawn(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
            received.cancel();
        })),
        (Err(error), _) | (_, Err(error)) => {
            tracing::error!(%error, "cannot handle signals: only SIGKILL can stop the server");
        }
    }
    stop
}
