//! The configuration of a server process.
//!
//! [`load()`] merges the defaults, the configuration file, the environment and the flags, using one table of settings
//! ([`SERVER_SETTINGS`]); the settings of the cluster have a table of their own in [`understudy_rules::settings`]. The
//! server loads its configuration before it touches the data directory, so an invalid setting never leaves a
//! half-started node. The cluster settings in this configuration are used only when a new cluster is created; after
//! that, the cluster state in Raft holds them.

mod auto_join;
mod file;
mod initial_admin;
mod listen;
mod load;
mod memory;
mod origin;
mod paths;
mod permissions;
mod running;
mod start;
mod table;
mod tls;
mod values;

use std::path::PathBuf;

use understudy_member::exposure::Unprotected;
use understudy_net::tls::TlsMode;
use understudy_rules::settings::{self, SettingError, Settings};
use understudy_types::limits::MEMBERS_MAX;
use understudy_types::text::shown;
use understudy_types::{NodeName, address};

pub use file::{decode_text, parse_toml, pasted_hint};
pub use listen::ListenAddress;
pub use load::{
    CheckedConfig, ConfigErrors, Sources, check_file, load, load_settings, misspelt_variables, setting_names,
};
pub use origin::{Origin, flag, variable};
pub use paths::{directory_repository, expand_home, repository};
pub use permissions::check_permissions;
pub(crate) use running::RunningConfig;
pub use start::check_start;
pub use table::{SERVER_SETTINGS, ServerConfig, ServerKind, ServerSetting};
pub use tls::find_certificates;
pub use understudy_telemetry::LogFormat;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("{}", address::refusal(.setting, .text))]
    Address {
        setting: String,
        /// Truncated if it is long.
        text: String,
    },
    #[error(
        "the advertised address {text} stands for every interface of this machine, so nothing can connect to it; \
         set {flag} host:port"
    )]
    AdvertiseAny {
        /// The given address, or the listen address if none was given.
        text: String,
        /// Sets another one.
        flag: String,
    },
    #[error("\"{text}\" is not a member of the form name=host:port, for example a=10.0.0.1:7400")]
    Member {
        /// Truncated if it is long.
        text: String,
    },
    #[error("the initial cluster contains the {what} {text} twice; each member needs its own {what}")]
    Duplicate {
        /// `name` or `address`.
        what: &'static str,
        text: String,
    },
    #[error(
        "the initial cluster ({members}) does not contain this node, {name}; \
         add {name}={advertise}, or use a name from the list"
    )]
    NotAMember {
        /// The names in the initial cluster.
        members: String,
        name: NodeName,
        advertise: String,
    },
    #[error(
        "the initial cluster has {name} at {listed}, but this node advertises {advertise}; \
         use the same address in both"
    )]
    OtherAddress {
        name: NodeName,
        /// This node's address in the initial cluster.
        listed: String,
        advertise: String,
    },
    #[error(
        "both join and initial_cluster are given; use initial_cluster to create a new cluster, or join to join an existing one"
    )]
    JoinAndCreate,
    #[error(
        "standby_of and {other} are given; use standby_of to follow the archive of a cluster without belonging to it, or \
         {other} to be a member of one"
    )]
    StandbyAndMember {
        /// `join` or `initial_cluster`.
        other: &'static str,
    },
    #[error("system_id is given without standby_of or restore_from; it names a cluster in their repository")]
    SystemIdAlone,
    #[error("both restore_to_time and restore_to_name are given; a restore has one target, so remove one of them")]
    TwoTargets,
    #[error(
        "archive_url contradicts restore_intent: a copy must not archive to restore_from, and an empty archive_url means a copy"
    )]
    OtherIntent,
    #[error("{name} is given without {needs}, so it would have no effect; add {needs}, or remove {name}")]
    Alone { name: &'static str, needs: &'static str },
    #[error("{name} is a shell command, but allow_shell_commands is false; remove one of the two")]
    CommandForbidden { name: &'static str },
    #[error(
        "upstream is {name}, which is this node; give the name of another member, or none to stream from the primary"
    )]
    OwnUpstream { name: NodeName },
    #[error(
        "recovery_min_apply_delay needs a member that holds data, and cannot be combined with {other}; remove one of them"
    )]
    DelayWithoutStandby { other: &'static str },
    #[error("non_voter makes a member that holds data, and cannot be combined with {other}; remove one of them")]
    NonVoterWith { other: &'static str },
    #[error(
        "non_voter is set, but initial_cluster lists {name}, and so makes it a voter; give a non-voter join instead; if \
         {name} is a voter already, remove the setting, or remove the member and let it join again with a new data directory"
    )]
    InitialNonVoter { name: NodeName },
    #[error("the initial cluster has {count} members, the limit is {MEMBERS_MAX}; start with fewer")]
    TooManyMembers { count: usize },
    #[error(transparent)]
    Setting(#[from] SettingError),
    #[error(transparent)]
    Tls(#[from] understudy_net::tls::TlsError),
    #[error(transparent)]
    Unprotected(#[from] Unprotected),
    #[error("{0}")]
    DataDir(String),
    #[error("{first} and {second} are both {address}; give each its own port")]
    SamePort { first: &'static str, second: &'static str, address: String },
    #[error("cannot read the configuration file {}: {why}", .path.display())]
    File { path: PathBuf, why: String },
    #[error("the server's user {user} cannot {verb} {what}; change its owner or mode, or that of a directory above it")]
    Denied { user: String, verb: &'static str, what: String },
    /// The file is no TOML, or a key is unknown, is in the wrong table, or has a value of the wrong type.
    #[error("{}:{line}: {why}", .path.display())]
    Line {
        path: PathBuf,
        /// Counted from 1.
        line: usize,
        why: String,
    },
    #[error("invalid {name} \"{text}\" ({origin}): {why}")]
    Value {
        name: String,
        origin: Origin,
        /// Truncated if it is long.
        text: String,
        why: String,
    },
    /// A required setting is missing.
    #[error(
        "{name} is missing; set {}, the environment variable {}, or {name} in the configuration file",
        flag(.name),
        variable(.name)
    )]
    Missing { name: &'static str },
}

/// The settings that a running server reads again after SIGHUP.
pub const RELOADED: [&str; 6] =
    ["failover_priority", "no_sync", "upstream", "recovery_min_apply_delay", "site", "slow_call_time"];

impl ServerConfig {
    /// Checks the rules that involve several settings. Returns the first violation.
    fn check(&self) -> Result<(), ConfigError> {
        if self.etcd_listen.is_none() && !self.etcd_advertise.is_empty() {
            return Err(ConfigError::Alone { name: "etcd_advertise", needs: "etcd_listen" });
        }
        let etcd = self.etcd_listen.as_ref().map(|_| ("etcd_advertise", &self.etcd_advertise));
        let advertised = [("advertise", &self.advertise), ("peer_advertise", &self.peer_advertise)];
        for (name, address) in advertised.into_iter().chain(etcd) {
            parse_address("the advertised address", address)?;
            let host = address.rsplit_once(':').map_or("", |(host, _)| host);
            if matches!(host, "0.0.0.0" | "[::]") {
                return Err(ConfigError::AdvertiseAny { text: address.clone(), flag: flag(name) });
            }
        }
        if matches!(self.http_advertise.rsplit_once(':'), Some(("0.0.0.0" | "[::]", _))) {
            return Err(ConfigError::AdvertiseAny { text: self.http_advertise.clone(), flag: flag("http_advertise") });
        }
        if !self.join.is_empty() && !self.initial_cluster.is_empty() {
            return Err(ConfigError::JoinAndCreate);
        }
        if self.standby_of.is_some() && !(self.join.is_empty() && self.initial_cluster.is_empty()) {
            let other = if self.join.is_empty() { "initial_cluster" } else { "join" };
            return Err(ConfigError::StandbyAndMember { other });
        }
        if self.system_id.is_some() && self.standby_of.is_none() && self.restore_from.is_none() {
            return Err(ConfigError::SystemIdAlone);
        }
        if self.upstream.as_ref() == Some(&self.name) {
            return Err(ConfigError::OwnUpstream { name: self.name.clone() });
        }
        self.check_archive_commands()?;
        self.check_auto_join()?;
        if self.recovery_min_apply_delay > 0 && (self.witness || self.standby_of.is_some()) {
            return Err(ConfigError::DelayWithoutStandby {
                other: if self.witness { "witness" } else { "standby_of" },
            });
        }
        self.check_non_voter()?;
        self.check_initial_cluster()?;
        self.check_initial_admin()?;
        self.check_tls_is_complete()
    }

    fn check_non_voter(&self) -> Result<(), ConfigError> {
        if !self.non_voter {
            return Ok(());
        }
        if self.witness || self.standby_of.is_some() {
            return Err(ConfigError::NonVoterWith { other: if self.witness { "witness" } else { "standby_of" } });
        }
        if self.initial_cluster.iter().any(|(name, _)| *name == self.name) {
            return Err(ConfigError::InitialNonVoter { name: self.name.clone() });
        }
        Ok(())
    }

    fn check_archive_commands(&self) -> Result<(), ConfigError> {
        if !self.absent_exit_codes.is_empty() && self.restore_command.is_none() {
            return Err(ConfigError::Alone { name: "absent_exit_codes", needs: "restore_command" });
        }
        let commands =
            [("restore_command", &self.restore_command), ("archive_cleanup_command", &self.archive_cleanup_command)];
        match commands.into_iter().find(|(_, command)| command.is_some()) {
            Some((name, _)) if self.standby_of.is_none() => Err(ConfigError::Alone { name, needs: "standby_of" }),
            Some((name, _)) if self.allow_shell_commands == Some(false) => Err(ConfigError::CommandForbidden { name }),
            Some(_) | None => Ok(()),
        }
    }

    /// The `host:port` at which browsers reach the HTTP port; empty without that port.
    pub fn http_address(&self) -> String {
        match &self.http_listen {
            Some(_) if !self.http_advertise.is_empty() => self.http_advertise.clone(),
            Some(listen) => listen.on_host_of(&self.advertise),
            None => String::new(),
        }
    }

    /// The URL that the member list of etcd's API shows for this node; empty without an etcd port.
    pub fn etcd_url(&self) -> String {
        match (&self.etcd_listen, self.tls_mode) {
            (None, _) => String::new(),
            (Some(_), None | Some(TlsMode::Allow)) => format!("http://{}", self.etcd_advertise),
            (Some(_), Some(TlsMode::Prefer | TlsMode::Require)) => format!("https://{}", self.etcd_advertise),
        }
    }

    pub fn origin_of(&self, name: &str) -> &Origin {
        self.origins.get(name).unwrap_or(&Origin::Default)
    }

    /// Loads the configuration again from the same sources. The result is what a restart would use, because the file
    /// may have changed.
    pub fn reload(&self) -> Result<ServerConfig, ConfigErrors> {
        load(self.sources.clone())
    }

    /// This configuration with the values of `new` that need no restart.
    pub fn with_reloaded(&self, new: &ServerConfig) -> ServerConfig {
        let &ServerConfig { failover_priority, no_sync, ref upstream, recovery_min_apply_delay, ref site, .. } = new;
        let mut origins = self.origins.clone();
        for name in RELOADED {
            origins.remove(name);
            origins.extend(new.origins.get(name).map(|origin| (name.to_owned(), origin.clone())));
        }
        ServerConfig {
            failover_priority,
            no_sync,
            upstream: upstream.clone(),
            recovery_min_apply_delay,
            site: site.clone(),
            slow_call_time: new.slow_call_time,
            origins,
            ..self.clone()
        }
    }

    /// The cluster settings that were given to this server but differ from those of the existing cluster, so they have
    /// no effect. Returns the name, the given value and the value in the cluster.
    pub fn ignored_cluster_settings(&self, current: &Settings) -> Vec<(&'static str, String, String)> {
        let given = settings::SETTINGS.iter().filter(|setting| self.origins.contains_key(setting.name));
        let compared = given.map(|setting| (setting.name, setting.get(&self.settings), setting.get(current)));
        compared.filter(|(_, given, current)| given != current).collect()
    }

    fn check_initial_cluster(&self) -> Result<(), ConfigError> {
        let members = &self.initial_cluster;
        if members.is_empty() {
            return Ok(());
        }
        if members.len() > MEMBERS_MAX {
            return Err(ConfigError::TooManyMembers { count: members.len() });
        }
        for (index, (name, address)) in members.iter().enumerate() {
            let before = &members[..index];
            if before.iter().any(|(other, _)| other == name) {
                return Err(ConfigError::Duplicate { what: "name", text: name.to_string() });
            }
            if before.iter().any(|(_, other)| other == address) {
                return Err(ConfigError::Duplicate { what: "address", text: address.clone() });
            }
        }
        match members.iter().find(|(name, _)| *name == self.name) {
            None if self.auto_join => Ok(()),
            None => Err(ConfigError::NotAMember {
                members: members.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", "),
                name: self.name.clone(),
                advertise: self.peer_advertise.clone(),
            }),
            Some((_, listed)) if *listed != self.peer_advertise => Err(ConfigError::OtherAddress {
                name: self.name.clone(),
                listed: listed.clone(),
                advertise: self.peer_advertise.clone(),
            }),
            Some(_) => Ok(()),
        }
    }
}

/// Parses the address of a node into `host:port`. `setting` names the value in the error message.
pub fn parse_address(setting: &str, text: &str) -> Result<String, ConfigError> {
    let refused = || ConfigError::Address { setting: setting.to_owned(), text: shown(text) };
    address::parse(text).map(str::to_owned).ok_or_else(refused)
}

/// Parses one member of `--initial-cluster`: `name=host:port`.
pub fn parse_member(text: &str) -> Result<(NodeName, String), ConfigError> {
    let member = || ConfigError::Member { text: shown(text) };
    let (name, address) = text.split_once('=').ok_or_else(member)?;
    let name: NodeName = name.trim().parse().map_err(|_| member())?;
    let address = parse_address(&format!("the address of {name} in the initial cluster"), address)?;
    Ok((name, address))
}

#[cfg(test)]
mod docs_tests;
#[cfg(test)]
mod tests;
