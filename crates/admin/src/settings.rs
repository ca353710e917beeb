//! Shows and changes settings: connects the tables of settings and Raft.
//!
//! Any node accepts a change. It is checked here first, so that the client gets all errors at once; then it is proposed
//! to Raft, where it is checked again. Applying a change twice has the same effect as once. Therefore a change is
//! simply proposed again if its outcome is unknown, or if the cluster state has changed in the meantime.

mod check;
pub(crate) mod managed;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::repository::Repository;
use understudy_net::tls::ServerTls;
use understudy_raft::ProposeError;
use understudy_rules::access::{Caller, Need};
use understudy_rules::settings::etcd::{Alarm, alarms, format_alarms};
use understudy_rules::settings::{
    SETTINGS, Setting, SettingError, Settings, TakesEffect, apply_changes, canonical_changes, is_shell_command, nearest,
};
use understudy_rules::state::ClusterState;
use understudy_rules::state::command::{Command, Outcome, Rejection};
use understudy_rules::sync::unsatisfiable_standby_names;
use understudy_types::keyword::spells;
use understudy_types::text::{shown, with_causes, without_credentials};
use understudy_types::{Generation, SystemId, WatchExt, WatchReceiverExt};

use crate::Admin;
use crate::permit::Permit;
use crate::status::own_name;
use crate::switchover::require_majority;

const CHANGE: &str = "a change of settings";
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
/// Replaces a command that the caller may not see.
const HIDDEN: &str = "(hidden)";

/// The settings of the server process, which come from its file, environment and flags.
pub trait ServerSettings: Send + Sync {
    fn names(&self) -> Vec<&'static str>;

    /// Blocks on IO: the file is read again to find the settings that a restart would change.
    fn rows(&self) -> Vec<v1::Setting>;

    /// Blocks on IO. Returns the errors with which a restart would fail in `cluster`. `tls` is what the server uses now.
    fn check_file(&self, cluster: &ClusterState, tls: Option<&ServerTls>) -> Result<(), String>;
}

impl Admin {
    /// Returns the setting `name`, or all settings if it is empty.
    pub async fn show_settings(&self, caller: &Caller, name: &str) -> Result<v1::ShowSettingsResponse, RpcError> {
        let permit = self.authorizer.authorize(caller, "the list of settings", Need::Monitor)?;
        let server = Arc::clone(&self.server);
        let server = tokio::task::spawn_blocking(move || server.rows()).await;
        let server = server.map_err(|_| RpcError::internal("cannot read the settings of this server"))?;
        let applied = self.node.control.state().get();
        let state = &applied.state;
        permit.check(state)?;
        let mut settings = cluster_rows(state);
        settings.extend(server);
        if !name.is_empty() {
            let nearest = nearest(name, self.server.names().into_iter().chain(SETTINGS.iter().map(|it| it.name)));
            settings.retain(|setting| spells(name, &setting.name));
            if settings.is_empty() {
                let unknown = SettingError::Unknown { name: shown(name), nearest: nearest.map(str::to_owned) };
                return Err(RpcError::invalid_argument(unknown.to_string()));
            }
        }
        let shows_commands = self.shows_commands(caller);
        settings.iter_mut().for_each(|setting| hide_secrets(setting, shows_commands));
        let answered_by = own_name(state, self.node.me.node_id, &self.node.config.name);
        let shows_managed = self.authorizer.shows_commands(caller) && name.is_empty();
        let managed = if shows_managed { state.managed.clone().into_iter().collect() } else { HashMap::new() };
        Ok(v1::ShowSettingsResponse { settings, answered_by, generation: state.generation.get(), managed })
    }

    /// Changes settings of the cluster.
    pub async fn set_settings(
        &self,
        caller: &Caller,
        request: v1::SetSettingsRequest,
    ) -> Result<v1::SetSettingsResponse, RpcError> {
        let permit = self.authorizer.admit_change(caller, CHANGE).await?;
        if !request.managed.is_empty() {
            return permit.audited("what a file has set", self.set_managed(&permit, request).await);
        }

        let changes = changes(request, &self.server.names())?;
        // An unknown name may be a misplaced password.
        let known = changes.keys().filter_map(|name| Some(Setting::find(name).ok()?.name));
        let names = known.collect::<Vec<_>>().join(", ");
        permit.audited(names, self.set(&permit, changes).await)
    }

    /// Raises or clears an alarm of etcd's API. Returns whether it was raised before.
    pub async fn set_etcd_alarm(&self, caller: &Caller, alarm: Alarm, is_raised: bool) -> Result<bool, RpcError> {
        const NAME: &str = "etcd_alarms";
        let permit = self.authorizer.admit_change(caller, CHANGE).await?;
        let was_raised = AtomicBool::new(false);
        let changes = |settings: &Settings| {
            let mut raised = alarms(settings);
            was_raised.fetch_or(raised.remove(&alarm), Ordering::Relaxed);
            raised.extend(is_raised.then_some(alarm));
            BTreeMap::from([(NAME.to_owned(), format_alarms(&raised))])
        };
        permit.audited(NAME, self.update(&permit, changes).await)?;
        Ok(was_raised.into_inner())
    }

    async fn set(
        &self,
        permit: &Permit,
        changes: BTreeMap<String, String>,
    ) -> Result<v1::SetSettingsResponse, RpcError> {
        self.check_commands(&changes)?;
        self.update(permit, |_| changes.clone()).await
    }

    fn check_commands(&self, changes: &BTreeMap<String, String>) -> Result<(), RpcError> {
        check_nothing_hidden(changes)?;
        if self.node.config.accepts_shell_commands {
            return Ok(());
        }
        check_no_new_command(changes, &self.node.control.state().get().state.settings)
    }

    /// The changes are applied only to the settings from which `plan` has made them.
    async fn update(
        &self,
        permit: &Permit,
        plan: impl Fn(&Settings) -> BTreeMap<String, String>,
    ) -> Result<v1::SetSettingsResponse, RpcError> {
        let deadline = Instant::now() + SET_TIMEOUT;
        let mut states = self.node.control.state();
        let mut is_first_attempt = true;
        loop {
            let state = states.get_and_update().state.clone();
            permit.check(&state)?;
            if state.system_id == SystemId::default() {
                return Err(RpcError::not_ready(CHANGE, "the cluster has not been created yet"));
            }
            let changes = plan(&state.settings);
            let next = apply_changes(&state.settings, &changes).map_err(|errors| refused(&errors))?;
            let canonical = canonical_changes(&next, &changes);
            check_schedule(&canonical)?;
            if std::mem::take(&mut is_first_attempt) {
                require_majority(self.node.view.subscribe(), CHANGE).await?;
            }
            let command = Command::Configure { generation: state.generation, changes: canonical };
            let why = match self.node.control.propose(command).await {
                Ok(Outcome::Applied { generation }) => {
                    self.wait_until_used(generation, deadline).await;
                    let key_file = self.node.config.archive_key_file.as_deref();
                    return Ok(set_response(generation, &state, next, &changes, key_file).await);
                }
                Ok(Outcome::Rejected { reason: Rejection::BadSettings { errors } }) => return Err(refused(&errors)),
                Ok(Outcome::Rejected { reason: reason @ Rejection::Demoted }) => {
                    return Err(RpcError::refused(CHANGE, &reason.to_string()));
                }
                Ok(Outcome::Rejected { reason }) => reason.to_string(),
                Err(error @ (ProposeError::Refused { .. } | ProposeError::NotAllowedYet(_))) => {
                    return Err(RpcError::not_ready(CHANGE, &error.to_string()));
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
                    return Err(RpcError::not_ready(CHANGE, "this node is stopping"));
                },
            }
        }
    }

    /// Waits until this node uses the change, so that the next request to it sees the new settings. The change is
    /// committed in any case.
    async fn wait_until_used(&self, generation: Generation, deadline: Instant) {
        let (mut states, mut view) = (self.node.control.state(), self.node.view.subscribe());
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
fn changes(request: v1::SetSettingsRequest, server_names: &[&str]) -> Result<BTreeMap<String, String>, RpcError> {
    let v1::SetSettingsRequest { settings, reset, .. } = request;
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
    match server_names.iter().find(|server| changes.keys().any(|name| spells(name, server))) {
        Some(name) => Err(RpcError::invalid_argument(format!(
            "{name} is a server setting, not a cluster setting: change it in the configuration file, the environment or \
             the flags of the server, and restart it"
        ))),
        None => Ok(changes),
    }
}

/// A command can be removed, or set to what it is.
fn check_no_new_command(changes: &BTreeMap<String, String>, present: &Settings) -> Result<(), RpcError> {
    let is_stored = |name: &str, text: &str| Setting::find(name).is_ok_and(|it| it.get(present).trim() == text);
    let is_new = |name: &str, text: &str| is_shell_command(name) && !text.is_empty() && !is_stored(name, text);
    changes.iter().find(|(name, text)| is_new(name, text.trim())).map_or(Ok(()), |(name, _)| {
        let why = format!(
            "{name} would run as the server's user; use archive_url, or start the servers with allow_shell_commands = true"
        );
        Err(RpcError::refused(CHANGE, &why))
    })
}

/// A script that saves and restores settings must not replace a command by what was shown of it.
fn check_nothing_hidden(changes: &BTreeMap<String, String>) -> Result<(), RpcError> {
    let is_masked = |text: &str| text == HIDDEN || text.contains("://***@");
    changes.iter().find(|(name, text)| is_shell_command(name) && is_masked(text)).map_or(Ok(()), |(name, _)| {
        Err(RpcError::invalid_argument(format!(
            "no setting was changed: {name} is as it was shown, with its secrets hidden; give the real command"
        )))
    })
}

/// Only an admin sees commands, and nobody sees the credentials of a URL in one.
fn hide_secrets(setting: &mut v1::Setting, shows_commands: bool) {
    if is_shell_command(&setting.name) && !setting.value.is_empty() {
        setting.value = if shows_commands { without_credentials(&setting.value) } else { HIDDEN.to_owned() };
    }
    // The errors of a configuration file quote its text.
    if setting.scope() == v1::SettingScope::Server && !setting.problem.is_empty() {
        setting.problem = match shows_commands {
            true => without_credentials(&setting.problem),
            false => "a restart would fail (only an admin sees why)".to_owned(),
        };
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

async fn set_response(
    generation: Generation,
    before: &ClusterState,
    settings: Settings,
    given: &BTreeMap<String, String>,
    key_file: Option<&Path>,
) -> v1::SetSettingsResponse {
    let changes = SETTINGS.iter().map(|setting| v1::SettingChange {
        name: setting.name.to_owned(),
        before: setting.get(&before.settings),
        after: setting.get(&settings),
        takes_effect: takes_effect(setting.takes).into(),
    });
    let mut changes: Vec<_> = changes.filter(|change| change.before != change.after).collect();
    for change in changes.iter_mut().filter(|change| is_shell_command(&change.name)) {
        (change.before, change.after) = (without_credentials(&change.before), without_credentials(&change.after));
    }
    let after = ClusterState { settings: settings.clone(), ..before.clone() };
    let is_changed = |name: &str| changes.iter().any(|change| change.name == name);
    let mut warnings: Vec<String> =
        given.iter().filter_map(|(name, text)| Setting::find(name).ok()?.warning(text)).collect();
    if is_changed("backup_schedule") && !settings.backup_schedule.is_empty() && settings.archive_url.is_empty() {
        warnings.push("no backup is made before archive_url is set".to_owned());
    }
    if (given.contains_key("archive_url") || is_changed("archive_encryption")) && !settings.archive_url.is_empty() {
        warnings.extend(archive_problem(&after, key_file).await);
    }
    if is_changed("archive_url")
        && !settings.archive_url.is_empty()
        && !settings.archive_encryption
        && key_file.is_some()
    {
        warnings.push(
            "this server has an archive_key_file, but archive_encryption is off, so the repository is plain".to_owned(),
        );
    }
    if (is_changed("archive_command") || is_changed("archive_encryption"))
        && settings.archive_encryption
        && !settings.archive_command.is_empty()
    {
        warnings.push("archive_command gets the WAL without encryption".to_owned());
    }
    warnings.extend(unsatisfiable_standby_names(&after).map(|unsatisfied| unsatisfied.to_string()));
    v1::SetSettingsResponse { generation: generation.get(), changes, warning: warnings.join("; ") }
}

/// Why this node cannot archive to the repository.
async fn archive_problem(state: &ClusterState, key_file: Option<&Path>) -> Option<String> {
    let check = async {
        let repository = Repository::of_state(state, key_file)?;
        repository.check_key().await?;
        repository.check_writable().await
    };
    let why = match timeout(ARCHIVE_TIMEOUT, Box::pin(check)).await {
        Ok(listed) => with_causes(&listed.err()?),
        Err(_) => format!("no answer within {} s", ARCHIVE_TIMEOUT.as_secs()),
    };
    Some(format!("this node cannot use archive_url: {why}"))
}

fn takes_effect(takes: TakesEffect) -> v1::TakesEffect {
    match takes {
        TakesEffect::AtOnce => v1::TakesEffect::AtOnce,
        TakesEffect::NextConnection => v1::TakesEffect::NextConnection,
        TakesEffect::Restart => v1::TakesEffect::Restart,
    }
}

fn cluster_rows(state: &ClusterState) -> Vec<v1::Setting> {
    let row = |setting: &Setting| {
        let (value, default) = (setting.get(&state.settings), setting.default());
        let origin = if value == default { "default" } else { "cluster" };
        let unsatisfied =
            (setting.name == "synchronous_standby_names").then(|| unsatisfiable_standby_names(state)).flatten();
        v1::Setting {
            name: setting.name.to_owned(),
            value,
            default_value: default,
            unit: setting.unit().to_owned(),
            bounds: setting.bounds(),
            origin: origin.to_owned(),
            scope: v1::SettingScope::Cluster.into(),
            pending_restart: false,
            takes_effect: takes_effect(setting.takes).into(),
            doc: setting.doc.to_owned(),
            problem: unsatisfied.map_or_else(String::new, |unsatisfied| unsatisfied.to_string()),
        }
    };
    SETTINGS.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_cannot_be_replaced_by_what_was_shown_of_it() {
        let real = "rsync %p rsync://backup@host/%f";
        let accepts =
            |text: &str| check_nothing_hidden(&[("archive_command".to_owned(), text.to_owned())].into()).is_ok();
        assert_eq!([real, &without_credentials(real), HIDDEN].map(accepts), [true, false, false]);
    }

    #[test]
    fn only_an_admin_sees_a_command_and_nobody_its_credentials() {
        let archive_command = "curl -T %p https://backup:hunter2@example.org/%f".to_owned();
        let state =
            ClusterState { settings: Settings { archive_command, ..Settings::of_new_cluster() }, ..Default::default() };
        let changed = |shows_commands| {
            let mut rows = cluster_rows(&state);
            rows.iter_mut().for_each(|row| hide_secrets(row, shows_commands));
            rows.into_iter().filter(|row| row.value != row.default_value).map(|row| row.value).collect::<Vec<_>>()
        };
        assert_eq!(changed(true), ["curl -T %p https://***@example.org/%f"]);
        assert_eq!(changed(false), [HIDDEN]);
    }

    #[test]
    fn a_new_command_cannot_be_set_in_any_spelling_but_the_stored_one_can_be_kept_or_removed() {
        let stored = Settings { archive_command: "true".to_owned(), ..Settings::default() };
        let check = |name: &str, text: &str| {
            let request =
                v1::SetSettingsRequest { settings: [(name.into(), text.into())].into(), ..Default::default() };
            check_no_new_command(&changes(request, &[]).unwrap(), &stored).map_err(|error| error.reason)
        };
        assert_eq!(check("Archive-Command", "cp %p /mnt/%f"), Err(Reason::Refused));
        assert_eq!(check("archive_command", "true"), Ok(()));
        assert_eq!((check("archive_command", ""), check("archive_url", "/mnt")), (Ok(()), Ok(())));
    }
}
