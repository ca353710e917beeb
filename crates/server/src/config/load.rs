//! Merges the sources of a configuration. Flags override environment variables, which override the configuration file,
//! which overrides the defaults.
//!
//! All errors are collected and returned together. The variables that hold settings are an argument, so a test or
//! a simulation can pass its own.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use understudy_net::tls::TlsMode;
use understudy_rules::settings::{SETTINGS, counterpart, nearest};
use understudy_types::text::one_line;

use super::file::{self, GivenValue};
use super::origin::{Origin, variable};
use super::table::{SERVER_SETTINGS, ServerConfig};
use super::{ConfigError, expand_home, parse_member};

/// Names the configuration file if there is no `--config` flag.
const FILE_VARIABLE: &str = "UNDERSTUDY_CONFIG";
const PREFIX: &str = "UNDERSTUDY_";
/// Variables that are not settings.
const OTHER_VARIABLES: [&str; 2] = [FILE_VARIABLE, "UNDERSTUDY_ENDPOINTS"];
/// The settings whose value may begin with `~`.
pub(super) const PATHS: &[&str] = &[
    "data_dir",
    "standby_of",
    "restore_from",
    "archive_url",
    "archive_key_file",
    "tls_cert",
    "tls_key",
    "tls_ca",
    "tls_crl",
    "tls_member_ca",
    "tls_member_certs",
    "tls_public_cert",
    "tls_public_key",
    "initial_admin_password_file",
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sources {
    /// The `--config` flag.
    pub file: Option<PathBuf>,
    /// The environment of the process. Only `RUST_LOG` and names that begin with `UNDERSTUDY_` are used.
    pub environment: BTreeMap<String, String>,
    /// The given flags, by the name of the setting.
    pub flags: BTreeMap<String, String>,
}

/// All errors of a configuration; at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<ConfigError>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self.0.iter().map(|error| one_line(&error.to_string())).collect();
        f.write_str(&all.join("\n"))
    }
}

impl std::error::Error for ConfigErrors {}

/// Loads and checks the configuration, and the TLS files that it names.
pub fn load(sources: Sources) -> Result<ServerConfig, ConfigErrors> {
    let mut config = load_settings(sources)?;
    config.warnings.extend(config.check_tls_files().map_err(|error| ConfigErrors(vec![error]))?);
    Ok(config)
}

/// For a running server, which keeps its TLS files if the new ones cannot be used.
pub fn load_settings(sources: Sources) -> Result<ServerConfig, ConfigErrors> {
    let mut checked = CheckedConfig::default();
    let given = merge_sources(&sources, &mut checked);
    let config = assemble(sources, given, checked.errors)?;
    Ok(ServerConfig { warnings: checked.warnings, ..config })
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckedConfig {
    pub errors: Vec<ConfigError>,
    /// About values that are valid, but probably not what was meant.
    pub warnings: Vec<String>,
}

/// Checks a file alone. Missing settings are no errors, because they may come from another source.
pub fn check_file(path: &Path) -> CheckedConfig {
    let sources = Sources { file: Some(path.to_owned()), ..Sources::default() };
    let mut checked = CheckedConfig::default();
    let given = merge_sources(&sources, &mut checked);
    check_values(sources, given, checked)
}

/// Adds the errors and warnings of the `given` values to `checked`.
pub(super) fn check_values(
    sources: Sources,
    mut given: BTreeMap<String, GivenValue>,
    mut checked: CheckedConfig,
) -> CheckedConfig {
    let tls = super::tls::check_given(&given);
    given.entry("data_dir".to_owned()).or_insert_with(|| assumed(".".to_owned()));
    // The initial cluster is checked against this node. If the file does not name the node, assume the first member.
    let first = given.get("initial_cluster").and_then(|members| parse_member(members.text.split(',').next()?).ok());
    if let Some((name, address)) = first.filter(|_| !given.contains_key("name")) {
        given.insert("name".to_owned(), assumed(name.to_string()));
        given.insert("peer_advertise".to_owned(), assumed(address));
    }

    let config = assemble(sources, given, checked.errors);
    checked.warnings.extend(config.as_ref().ok().and_then(|config| config.check_tls_files().ok()?));
    let mut errors = config.err().map_or_else(Vec::new, |errors| errors.0);
    errors.retain(|error| !matches!(error, ConfigError::Missing { .. }));
    errors.extend(tls.err());
    CheckedConfig { errors, warnings: checked.warnings }
}

/// Stands for a value that a flag may give.
pub(super) fn assumed(text: String) -> GivenValue {
    GivenValue { text, origin: Origin::Default }
}

/// Finds variables that look like a misspelt setting. Returns each name with the probable intended one. This is only
/// enough for a warning, because other programs may use variables with the same prefix.
pub fn misspelt_variables(environment: &BTreeMap<String, String>) -> Vec<(String, String)> {
    let known: Vec<String> = setting_names().map(variable).chain(OTHER_VARIABLES.map(str::to_owned)).collect();
    let ours = environment.keys().filter(|name| name.starts_with(PREFIX) && !known.contains(*name));
    let ours = ours.filter(|name| !understudy_types::variable::OF_CLIENTS.contains(&name.as_str()));
    let ours = ours.filter(|name| !is_service_link(name, &environment[*name]));
    let meant = |name: &String| {
        let bare = name.strip_prefix(PREFIX)?;
        if let Some(ours) = counterpart(bare) {
            return Some((name.clone(), variable(ours)));
        }
        let near = nearest(bare, known.iter().filter_map(|known| known.strip_prefix(PREFIX)))?;
        Some((name.clone(), format!("{PREFIX}{near}")))
    };
    ours.filter_map(meant).collect()
}

/// Kubernetes and Docker describe each service in variables that begin with its name, which may be `understudy`.
fn is_service_link(name: &str, value: &str) -> bool {
    let is_url = ["tcp://", "udp://", "sctp://"].iter().any(|scheme| value.starts_with(scheme));
    let has_port_number = name.split("_PORT_").skip(1).any(|rest| rest.starts_with(|it: char| it.is_ascii_digit()));
    (name.ends_with("_PORT") && is_url)
        || has_port_number
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
}

/// The names of all settings: those of the server, then those of the cluster.
pub fn setting_names() -> impl Iterator<Item = &'static str> {
    SERVER_SETTINGS.iter().map(|setting| setting.name).chain(SETTINGS.iter().map(|setting| setting.name))
}

/// Used if nothing else gives the filter of the log.
const RUST_LOG: &str = "RUST_LOG";

/// The environment variable that sets `name`, and its value. An empty variable counts as unset, except for the only
/// cluster setting that may be empty.
fn variable_of(sources: &Sources, name: &str) -> Option<(String, String)> {
    let may_be_empty = name == "synchronous_standby_names";
    let key = variable(name);
    let text = sources.environment.get(&key).filter(|text| may_be_empty || !text.is_empty())?;
    Some((key, text.clone()))
}

pub(super) fn merge_sources(sources: &Sources, checked: &mut CheckedConfig) -> BTreeMap<String, GivenValue> {
    let named = sources.environment.get(FILE_VARIABLE).filter(|path| !path.is_empty());
    let path = sources.file.clone().or_else(|| Some(expand_home(Path::new(named?), &mut checked.warnings)));
    let mut given = path.map(|path| file::read(&path, &mut checked.errors)).unwrap_or_default();
    for name in setting_names() {
        if let Some((key, text)) = variable_of(sources, name) {
            given.insert(name.to_owned(), GivenValue { text, origin: Origin::Environment(key) });
        }
        if let Some(text) = sources.flags.get(name) {
            given.insert(name.to_owned(), GivenValue { text: text.clone(), origin: Origin::Flag(name) });
        }
    }
    // It may be meant for all programs on the machine.
    if let Some(text) = sources.environment.get(RUST_LOG).filter(|text| !text.is_empty()) {
        let origin = Origin::Environment(RUST_LOG.to_owned());
        given.entry("log_level".to_owned()).or_insert_with(|| GivenValue { text: text.clone(), origin });
    }
    for (name, given) in &mut given {
        let mut warnings = Vec::new();
        if PATHS.contains(&name.as_str()) {
            given.text = expand_home(Path::new(&given.text), &mut warnings).to_string_lossy().into_owned();
        }
        let setting = SETTINGS.iter().find(|setting| setting.name == name);
        warnings.extend(setting.and_then(|setting| setting.warning(&given.text)));
        checked.warnings.extend(warnings.iter().map(|warning| format!("{warning} ({})", given.origin)));
    }
    given
}

/// Parses and checks the given values. The rules that involve several settings are checked only if each of them is
/// valid by itself.
fn assemble(
    sources: Sources,
    given: BTreeMap<String, GivenValue>,
    mut errors: Vec<ConfigError>,
) -> Result<ServerConfig, ConfigErrors> {
    match parse(sources, given, &mut errors) {
        Some(config) if errors.is_empty() => {
            config.check().map_err(|error| ConfigErrors(vec![error]))?;
            Ok(config)
        }
        Some(_) | None => Err(ConfigErrors(errors)),
    }
}

/// Parses the given values, and adds the defaults that depend on other settings.
pub(super) fn parse(
    sources: Sources,
    given: BTreeMap<String, GivenValue>,
    errors: &mut Vec<ConfigError>,
) -> Option<ServerConfig> {
    let mut config = ServerConfig::parse(sources, given, errors)?;
    if config.advertise.is_empty() {
        config.advertise = config.listen.to_string();
    }
    if config.peer_advertise.is_empty() {
        let listed = config.initial_cluster.iter().find(|(name, _)| *name == config.name);
        config.peer_advertise = listed.map_or_else(|| config.peer_listen.to_string(), |(_, address)| address.clone());
    }
    if let Some(listen) = config.etcd_listen.as_ref().filter(|_| config.etcd_advertise.is_empty()) {
        config.etcd_advertise = listen.on_host_of(&config.advertise);
    }
    if config.tls_cert.is_some() {
        config.tls_mode.get_or_insert(TlsMode::Require);
    }
    Some(config)
}

#[cfg(test)]
mod tests;
