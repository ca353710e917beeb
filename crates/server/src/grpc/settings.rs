//! Shows and changes settings: connects the `Cluster` service, the tables of settings, and Raft.
//!
//! Any node accepts a change. It is checked here first, so that the client gets all errors at once; then it is proposed
//! to Raft, where it is checked again. Applying a change twice has the same effect as once. Therefore a change is
//! simply proposed again if its outcome is unknown, or if the cluster state has changed in the meantime.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::repository::Repository;
use understudy_member::switchover::require_majority;
use understudy_member::view::NodeView;
use understudy_raft::{Control, ProposeError};
use understudy_rules::command::{Command, Outcome, Rejection};
use understudy_rules::settings::{
    SETTINGS, Setting, SettingError, Settings, Takes, apply_changes, canonical_changes, nearest,
};
use understudy_rules::state::ClusterState;
use understudy_rules::sync::unsatisfiable_standby_names;
use understudy_types::keyword::spells;
use understudy_types::text::{shown, with_causes};
use understudy_types::{Generation, SystemId, WatchExt, WatchReceiverExt, run_blocking};

use super::status::own_name;
use crate::config::{Origin, RELOADED, SERVER_SETTINGS, ServerConfig, ServerSetting, setting_names};

/// How long a change is retried. This allows for an election of the Raft leader.
const SET_TIMEOUT: Duration = Duration::from_secs(10);
/// A node publishes its view at least this often.
const PUBLISHED_WITHIN: Duration = Duration::from_secs(1);
/// How long a new archive may take to answer.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts, unless the cluster state changes earlier.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of settings in one request.
const NAMES_MAX: usize = 1_000;
/// The maximum number of errors in one response, because errors are sent in HTTP/2 headers.
const ERRORS_SHOWN_MAX: usize = 5;

pub struct SettingsHandler {
    view: watch::Receiver<Arc<NodeView>>,
    control: Control,
    config: watch::Receiver<Arc<ServerConfig>>,
}

impl SettingsHandler {
    pub fn new(
        view: watch::Receiver<Arc<NodeView>>,
        control: Control,
        config: watch::Receiver<Arc<ServerConfig>>,
    ) -> Self {
        Self { view, control, config }
    }

    fn state(&self) -> ClusterState {
        self.control.state().get().state.clone()
    }

    /// Returns the setting `name`, or all settings if it is empty.
    pub async fn show(&self, name: &str) -> Result<v1::ShowSettingsResponse, RpcError> {
        let state = self.state();
        let config = self.config.get();
        // The file is read again to find settings that a restart would change.
        let server = tokio::task::spawn_blocking(move || server_rows(&config)).await;
        let server = server.map_err(|_| RpcError::internal("cannot read the settings of this server"))?;
        let mut settings = cluster_rows(&state);
        settings.extend(server);
        if !name.is_empty() {
            settings.retain(|setting| spells(name, &setting.name));
            if settings.is_empty() {
                return Err(RpcError::invalid_argument(unknown(name).to_string()));
            }
        }
        let answered_by = self.config.with(|config| own_name(&state, self.view.get().me, &config.name));
        Ok(v1::ShowSettingsResponse { settings, answered_by, generation: state.generation.get() })
    }

    /// Fails if the server could not start with its configuration file as it is now.
    pub async fn check_restart(&self) -> Result<(), RpcError> {
        let config = self.config.get();
        let loaded = run_blocking(move || config.reload()).await;
        loaded
            .map(drop)
            .map_err(|errors| RpcError::refused("a restart", &format!("the server would not start again: {errors}")))
    }

    /// Changes settings of the cluster.
    pub async fn set(&self, request: v1::SetSettingsRequest) -> Result<v1::SetSettingsResponse, RpcError> {
        let changes = changes(request)?;
        let deadline = Instant::now() + SET_TIMEOUT;
        let mut states = self.control.state();
        let mut is_first_attempt = true;
        loop {
            let state = states.get_and_update().state.clone();
            if state.system_id == SystemId::default() {
                return Err(RpcError::not_ready("a change of settings", "the cluster has not been created yet"));
            }
            let next = apply_changes(&state.settings, &changes).map_err(|errors| refused(&errors))?;
            let canonical = canonical_changes(&next, &changes);
            check_schedule(&canonical)?;
            if std::mem::take(&mut is_first_attempt) {
                require_majority(self.view.clone(), "a change of settings").await?;
            }
            let command = Command::Configure { generation: state.generation, changes: canonical };
            let why = match self.control.propose(command).await {
                Ok(Outcome::Applied { generation }) => {
                    self.wait_until_used(generation, deadline).await;
                    return Ok(set_response(generation, &state, next, &changes).await);
                }
                Ok(Outcome::Rejected { reason: Rejection::BadSettings { errors } }) => return Err(refused(&errors)),
                Ok(Outcome::Rejected { reason }) => reason.to_string(),
                Err(error @ (ProposeError::Refused { .. } | ProposeError::NotAllowedYet(_))) => {
                    return Err(RpcError::not_ready("a change of settings", &error.to_string()));
                }
                Err(error) => error.to_string(),
            };
            if Instant::now() + RETRY_INTERVAL >= deadline {
                return Err(RpcError::new(
                    Reason::NotReady,
                    format!(
                        "the settings may not have been changed: {why}; check them with \"understudy config show\", and try again"
                    ),
                ));
            }
            tokio::select! {
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                changed = states.changed() => if changed.is_err() {
                    return Err(RpcError::not_ready("a change of settings", "this node is stopping"));
                },
            }
        }
    }

    /// Waits until this node uses the change, so that the next request to it sees the new settings. The change is
    /// committed in any case.
    async fn wait_until_used(&self, generation: Generation, deadline: Instant) {
        let (mut states, mut view) = (self.control.state(), self.view.clone());
        let applied = states.wait_for(|applied| applied.state.generation >= generation);
        if timeout_at(deadline, applied).await.is_err() {
            tracing::debug!(%generation, "this node has not applied the new settings yet");
        }
        // The agent publishes nothing while, for example, the data is being opened. Then this node serves no requests
        // either.
        let published = view.wait_for(|view| view.cluster.generation >= generation);
        if timeout(PUBLISHED_WITHIN, published).await.is_err() {
            tracing::debug!(%generation, "this node does not use the new settings yet");
        }
    }
}

/// The new value of each setting. Settings to reset get their defaults.
fn changes(request: v1::SetSettingsRequest) -> Result<BTreeMap<String, String>, RpcError> {
    let v1::SetSettingsRequest { settings, reset } = request;
    if settings.is_empty() && reset.is_empty() {
        return Err(RpcError::invalid_argument(
            "the request has no settings; give settings to change, or names to reset",
        ));
    }
    if settings.len() + reset.len() > NAMES_MAX {
        return Err(RpcError::limit_exceeded("the request", settings.len() + reset.len(), NAMES_MAX, "settings"));
    }
    let mut changes = BTreeMap::new();
    for (name, text) in settings {
        let name = Setting::find(&name).map_or(name, |setting| setting.name.to_owned());
        if changes.insert(name.clone(), text).is_some() {
            return Err(RpcError::invalid_argument(format!("{name} is given twice; give it once")));
        }
    }
    for name in reset {
        let setting = Setting::find(&name).map_err(|error| refused(&[error]))?;
        if changes.insert(setting.name.to_owned(), setting.default()).is_some() {
            return Err(RpcError::invalid_argument(format!("{} is both set and reset; choose one", setting.name)));
        }
    }
    let mut server = SERVER_SETTINGS.iter().map(|setting| setting.name);
    match server.find(|server| changes.keys().any(|name| spells(name, server))) {
        Some(name) => Err(RpcError::invalid_argument(format!(
            "{name} is a server setting, not a cluster setting: change it in the configuration file, the environment or \
             the flags of the server, and restart it"
        ))),
        None => Ok(changes),
    }
}

fn check_schedule(changes: &BTreeMap<String, String>) -> Result<(), RpcError> {
    let Some(text) = changes.get("backup_schedule") else { return Ok(()) };
    let refusal = |why| format!("no setting was changed: cannot use backup_schedule \"{}\": {why}", shown(text));
    Schedule::check_matches(text).map_err(|why| RpcError::invalid_argument(refusal(why)))
}

fn refused(errors: &[SettingError]) -> RpcError {
    let mut all: Vec<String> = errors.iter().take(ERRORS_SHOWN_MAX).map(ToString::to_string).collect();
    if errors.len() > ERRORS_SHOWN_MAX {
        all.push(format!("and {} more", errors.len() - ERRORS_SHOWN_MAX));
    }
    RpcError::invalid_argument(format!("no setting was changed: {}", all.join("; ")))
}

fn unknown(name: &str) -> SettingError {
    SettingError::Unknown { name: shown(name), nearest: nearest(name, setting_names()).map(str::to_owned) }
}

async fn set_response(
    generation: Generation,
    before: &ClusterState,
    settings: Settings,
    given: &BTreeMap<String, String>,
) -> v1::SetSettingsResponse {
    let changes = SETTINGS.iter().map(|setting| v1::SettingChange {
        name: setting.name.to_owned(),
        before: setting.get(&before.settings),
        after: setting.get(&settings),
        takes_effect: takes_effect(setting.takes).into(),
    });
    let changes: Vec<_> = changes.filter(|change| change.before != change.after).collect();
    let is_changed = |name: &str| changes.iter().any(|change| change.name == name);
    let mut warnings: Vec<String> =
        given.iter().filter_map(|(name, text)| Setting::find(name).ok()?.warning(text)).collect();
    if is_changed("backup_schedule") && !settings.backup_schedule.is_empty() && settings.archive_url.is_empty() {
        warnings.push("no backup is made before archive_url is set".to_owned());
    }
    if is_changed("archive_url") && !settings.archive_url.is_empty() {
        warnings.extend(archive_problem(&settings.archive_url).await);
    }
    let after = ClusterState { settings, ..before.clone() };
    warnings.extend(unsatisfiable_standby_names(&after).map(|unsatisfied| unsatisfied.to_string()));
    v1::SetSettingsResponse { generation: generation.get(), changes, warning: warnings.join("; ") }
}

/// Why this node cannot read the repository.
async fn archive_problem(url: &str) -> Option<String> {
    let why = match timeout(ARCHIVE_TIMEOUT, Repository::clusters(url)).await {
        Ok(listed) => with_causes(&listed.err()?),
        Err(_) => format!("no answer within {} s", ARCHIVE_TIMEOUT.as_secs()),
    };
    Some(format!("this node cannot use archive_url: {why}"))
}

fn takes_effect(takes: Takes) -> v1::TakesEffect {
    match takes {
        Takes::AtOnce => v1::TakesEffect::AtOnce,
        Takes::NextConnection => v1::TakesEffect::NextConnection,
        Takes::Restart => v1::TakesEffect::Restart,
    }
}

fn cluster_rows(state: &ClusterState) -> Vec<v1::Setting> {
    let row = |setting: &Setting| {
        let (value, default) = (setting.get(&state.settings), setting.default());
        let origin = if value == default { Origin::Default } else { Origin::Cluster };
        let unsatisfied =
            (setting.name == "synchronous_standby_names").then(|| unsatisfiable_standby_names(state)).flatten();
        v1::Setting {
            name: setting.name.to_owned(),
            value,
            default_value: default,
            unit: setting.unit().to_owned(),
            bounds: setting.bounds(),
            origin: origin.to_string(),
            scope: v1::SettingScope::Cluster.into(),
            pending_restart: false,
            takes_effect: takes_effect(setting.takes).into(),
            doc: setting.doc.to_owned(),
            problem: unsatisfied.map_or_else(String::new, |unsatisfied| unsatisfied.to_string()),
        }
    };
    SETTINGS.iter().map(row).collect()
}

fn server_rows(config: &ServerConfig) -> Vec<v1::Setting> {
    let reloaded = config.reload();
    let row = |setting: &ServerSetting| {
        let value = setting.get(config);
        let (pending_restart, problem) = match &reloaded {
            Ok(reloaded) => (setting.get(reloaded) != value, String::new()),
            // The server would not start, whichever setting is invalid. Report this once.
            Err(errors) if setting.name == "name" => (false, format!("a restart would fail: {errors}")),
            Err(_) => (false, String::new()),
        };
        v1::Setting {
            name: setting.name.to_owned(),
            value,
            default_value: setting.default.to_owned(),
            unit: setting.kind.as_str().to_owned(),
            bounds: setting.bounds.to_owned(),
            origin: config.origin_of(setting.name).to_string(),
            scope: v1::SettingScope::Server.into(),
            pending_restart,
            takes_effect: match RELOADED.contains(&setting.name) {
                true => v1::TakesEffect::Reload,
                false => v1::TakesEffect::Restart,
            }
            .into(),
            doc: setting.doc.to_owned(),
            problem,
        }
    };
    SERVER_SETTINGS.iter().map(row).collect()
}
