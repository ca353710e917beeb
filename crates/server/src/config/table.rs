//! The settings of a server. One list defines the fields of [`ServerConfig`], how they are parsed, and the table
//! [`SERVER_SETTINGS`], on which the flags, `config show` and the documentation are based.
//!
//! The key in the file is the name of the setting; the flag ([`super::flag`]) and the environment variable
//! ([`super::variable`]) are derived from it. Server settings are read when the server starts, and
//! those in [`super::RELOADED`] again after SIGHUP.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use chrono::DateTime;
use understudy_backup::base_backup::schedule::Schedule;
use understudy_backup::restore::time_text;
use understudy_net::tls::TlsMode;
use understudy_rules::access::Name;
use understudy_rules::replacement::Intent;
use understudy_rules::resources::memory::MEMORY_BYTES_MIN;
use understudy_rules::settings::{self, SETTINGS, SettingError, Settings, format_bytes, parse_bytes};
use understudy_telemetry::parse_filter;
use understudy_types::data_dir::IDENTITY;
use understudy_types::keyword::choose;
use understudy_types::text::cut;
use understudy_types::{NodeName, RepositoryUrl, RestorePointName, SegmentSize, SystemId};

use super::file::GivenValue;
use super::values::{
    ParseResult, addresses, advertised, command, exit_codes, file, listen_address, members, optional, plain,
    print_file, switch,
};
use super::{ConfigError, ListenAddress, LogFormat, Origin, Sources, repository};

const CREATION_WAIT_MS: std::ops::RangeInclusive<u64> = 200..=3_600_000;
const APPLY_DELAY_MS_MAX: u64 = 30 * 24 * 3_600_000;

/// The type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerKind {
    Text,
    /// `host:port`.
    Address,
    Number,
    /// A number of bytes, or text with a unit.
    Size,
    Switch,
    /// `host:port`, separated by commas. In the file also an array of such strings.
    Addresses,
    /// `name=host:port`, separated by commas. In the file also an array of such strings, or a table.
    Members,
}

impl ServerKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Address => "address",
            Self::Number => "number",
            Self::Size => "size",
            Self::Switch => "switch",
            Self::Addresses => "addresses",
            Self::Members => "members",
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ServerSetting {
    pub name: &'static str,
    pub kind: ServerKind,
    /// Empty if the setting is required, or if `doc` describes the default.
    pub default: &'static str,
    /// Describes the accepted values for users.
    pub bounds: &'static str,
    /// One sentence for users.
    pub doc: &'static str,
    get: fn(&ServerConfig) -> String,
}

impl ServerSetting {
    /// The value that the server was started with, as text.
    pub fn get(&self, config: &ServerConfig) -> String {
        (self.get)(config)
    }
}

/// An entry is `name: type = default, kind, accepted values, parse, print;` below its documentation, which is one
/// sentence without a full stop. A setting whose default is not accepted by `parse` is required.
macro_rules! server_settings {
    ($($(#[doc = $doc:literal])+ $name:ident: $type:ty =
        $default:literal, $kind:ident, $bounds:literal, $parse:expr, $print:expr;)+) => {
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct ServerConfig {
            $($(#[doc = $doc])+ pub $name: $type,)+
            /// Used only for a new cluster.
            pub settings: Settings,
            /// Where each explicitly given value comes from, by the name of the setting. Includes cluster settings.
            pub origins: BTreeMap<String, Origin>,
            /// Kept so that the configuration can be loaded again.
            pub sources: Sources,
            /// About values that are valid, but probably not what was meant.
            pub warnings: Vec<String>,
        }

        /// In the order in which `config show` lists them.
        pub const SERVER_SETTINGS: &[ServerSetting] = &[$(ServerSetting {
            name: stringify!($name),
            kind: ServerKind::$kind,
            default: $default,
            bounds: $bounds,
            doc: concat!($($doc),+).trim_ascii_start(),
            get: |config| {
                let print: fn(&$type) -> String = $print;
                print(&config.$name)
            },
        }),+];

        impl ServerConfig {
            /// Parses the given values. Returns `None` if a server setting is invalid or missing.
            pub(super) fn parse(
                sources: Sources,
                given: BTreeMap<String, GivenValue>,
                errors: &mut Vec<ConfigError>,
            ) -> Option<Self> {
                $(let $name: Option<$type> =
                    parse_value(stringify!($name), ($default, $bounds), $parse, &given, errors);)+
                let settings = parse_cluster_settings(&given, errors);
                let origins = given.into_iter().map(|(name, given)| (name, given.origin)).collect();
                Some(Self { $($name: $name?,)+ settings, origins, sources, warnings: Vec::new() })
            }
        }
    };
}

server_settings! {
    /// The name of this node, unique in its cluster; required
    name: NodeName = "", Text, "1 to 63 letters, digits, '_', '-' or '.', beginning with a letter or a digit",
        plain, ToString::to_string;

    /// The directory for the data of this node, created if it does not exist; required
    data_dir: PathBuf = "", Text, "a directory",
        |text| if text.is_empty() { Err(None) } else { Ok(PathBuf::from(text)) },
        |dir| dir.display().to_string();

    /// The address on which the port for clients and operators listens
    listen: ListenAddress = "127.0.0.1:7400", Address, "host:port or :port, for example 0.0.0.0:7400",
        listen_address, ToString::to_string;

    /// The address at which clients reach this node; by default the listen address
    advertise: String = "", Address, "host:port, for example node-1:7400",
        advertised, String::clone;

    /// The address on which the port for the other nodes listens
    peer_listen: ListenAddress = "127.0.0.1:7500", Address, "host:port or :port, for example 0.0.0.0:7500",
        listen_address, ToString::to_string;

    /// The address at which the other nodes reach this node; by default the one in the initial cluster, or else the
    /// address on which the port listens
    peer_advertise: String = "", Address, "host:port, for example node-1:7500",
        advertised, String::clone;

    /// The address on which the HTTP port for the console, metrics and probes listens; by default there is no HTTP port
    http_listen: Option<ListenAddress> = "", Address, "host:port or :port, for example 0.0.0.0:7480",
        |text| optional(text, listen_address),
        |address| address.as_ref().map_or_else(String::new, ToString::to_string);

    /// The address at which browsers reach the HTTP port; by default http_listen, with the host of advertise if that port listens on
    /// every interface
    http_advertise: String = "", Address, "host:port, for example node-1:7480",
        advertised, String::clone;

    /// Whether the console shows keys, values and settings while access control is off, to everybody who reaches the HTTP port
    console_shows_data: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// The address on which the port for clients of etcd listens; by default there is no etcd port
    etcd_listen: Option<ListenAddress> = "", Address, "host:port or :port, for example 0.0.0.0:2379",
        |text| optional(text, listen_address),
        |address| address.as_ref().map_or_else(String::new, ToString::to_string);

    /// The address at which clients of etcd reach this node; by default etcd_listen, with the host of advertise if it stands for
    /// every interface
    etcd_advertise: String = "", Address, "host:port, for example node-1:2379",
        advertised, String::clone;

    /// Whether this server serves everybody while access control is off, although it listens beyond loopback or has initial_admin
    allow_open: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// Whether this server runs with access control although its peer port does not require TLS, so that whoever reaches this port
    /// bypasses users and roles
    allow_open_peer_port: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// The certificate of this member for all ports, followed by those of intermediate CAs; without it there is no TLS; the
    /// contents of all TLS files are read again when they change
    tls_cert: Option<PathBuf> = "", Text, "a PEM file",
        file, print_file;

    /// The private key of tls_cert; by default it is in the same file
    tls_key: Option<PathBuf> = "", Text, "a PEM file that is not encrypted",
        file, print_file;

    /// The CAs whose certificates of members and users are trusted; with tls_member_ca or tls_member_certs it is optional, and only
    /// for users
    tls_ca: Option<PathBuf> = "", Text, "a PEM file",
        file, print_file;

    /// The revocation lists of these CAs
    tls_crl: Option<PathBuf> = "", Text, "a PEM or DER file",
        file, print_file;

    /// Whether a certificate from tls_ca may name several members, or all with the URI understudy://member/*
    tls_shared_cert: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// CAs that sign for nobody but the members of this cluster; their certificates need no URI, and may be shared
    tls_member_ca: Option<PathBuf> = "", Text, "a PEM file",
        file, print_file;

    /// The pinned certificates of the members; they need neither a CA nor a URI, and may be shared
    tls_member_certs: Option<PathBuf> = "", Text, "a PEM file",
        file, print_file;

    /// The certificate for the client, HTTP and etcd ports instead of tls_cert; its issuer is not thereby trusted
    tls_public_cert: Option<PathBuf> = "", Text, "a PEM file",
        file, print_file;

    /// The private key of tls_public_cert; by default it is in the same file
    tls_public_key: Option<PathBuf> = "", Text, "a PEM file that is not encrypted",
        file, print_file;

    /// With require, the default with tls_cert, every connection needs TLS; allow and prefer also accept connections without
    /// it, and allow does not use it to connect to other members
    tls_mode: Option<TlsMode> = "", Text, "allow, prefer or require",
        |text| optional(text, |text| choose(text, &TlsMode::ALL, TlsMode::as_str).ok_or(None)),
        |mode| mode.map_or_else(String::new, |mode| mode.to_string());

    /// The maximum number of connections of clients, including those to the etcd port; a few more are reserved for operators and health probes
    max_connections: usize = "2000", Number, "a number from 1 to 100000",
        |text| plain(text).ok().filter(|number: &usize| (1..=100_000).contains(number)).ok_or(None),
        ToString::to_string;

    /// The members of a new cluster with their peer addresses, including this node; the same on every node; once the cluster
    /// exists, the addresses of the others are used only if this node has moved
    initial_cluster: Vec<(NodeName, String)> = "", Members, "name=host:port, separated by commas",
        members,
        |members| members.iter().map(|(name, address)| format!("{name}={address}")).collect::<Vec<_>>().join(",");

    /// The peer address of any member of an existing cluster, or of several: this node joins that cluster; ignored once it
    /// belongs to a cluster
    join: Vec<String> = "", Addresses, "host:port, separated by commas",
        addresses,
        |addresses| addresses.join(",");

    /// With initial_cluster, which then need not include this node: the node joins the cluster if one exists, and returns after a
    /// removal once its name is admitted again
    auto_join: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// With auto_join: if this node is empty and has the name and peer address of a member, it replaces that member as soon as the
    /// cluster does not need the lost data
    auto_replace: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// With auto_join: the node whose recovered or restored data creates the cluster alone, although initial_cluster lists others;
    /// no effect on any other data directory
    survivor: Option<NodeName> = "", Text, "the name of a node",
        |text| optional(text, plain),
        |name| name.as_ref().map_or_else(String::new, ToString::to_string);

    /// How long all initial members must be empty and get no call from an existing cluster before they create one; by default 2s,
    /// or 200ms on loopback
    creation_wait: Option<u64> = "", Text, "a duration from 200ms to 1h, such as 35s",
        |text| optional(text, |text| settings::parse_ms(text).filter(|ms| CREATION_WAIT_MS.contains(ms)).ok_or(None)),
        |ms| ms.map_or_else(String::new, settings::format_ms);

    /// Lets empty nodes create an empty cluster although archive_url has backups that nodes with their names have made of these
    /// clusters
    ignore_backups_of: Vec<SystemId> = "", Text, "system ids, separated by commas",
        |text| text.split(',').filter(|id| !id.trim().is_empty()).map(plain).collect(),
        |ids| ids.iter().map(SystemId::to_string).collect::<Vec<_>>().join(",");

    /// With auto_join: the repository from which a new cluster gets its data; one node restores, and the others join; ignored once
    /// the cluster exists
    restore_from: Option<RepositoryUrl> = "", Text, "a directory, file:///DIRECTORY or s3://BUCKET/PREFIX, also with az:// or gs://",
        |text| optional(text, |text| repository(text, &mut Vec::new()).map_err(Some)),
        |url| url.as_ref().map_or_else(String::new, ToString::to_string);

    /// Required by restore_from: whether the new cluster is a copy, which never affects the old one, or replaces and fences it
    restore_intent: Option<Intent> = "", Text, "copy or replace",
        |text| optional(text, |text| choose(text, &[Intent::Copy, Intent::Replace], Intent::as_str).ok_or(None)),
        |intent| intent.map_or("", Intent::as_str).to_owned();

    /// With restore_from: replaces the old cluster although the new one may lack later commits, as --allow-data-loss does; fences no earlier replacement
    restore_allow_data_loss: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// With restore_from: the earlier replacements of the old cluster that the new one fences, or whose unfence it overrides
    restore_fence: Vec<SystemId> = "", Text, "system ids of 16 hexadecimal digits, separated by commas",
        |text| text.split(',').map(str::trim).filter(|id| !id.is_empty()).map(plain).collect(),
        |ids| ids.iter().map(SystemId::to_string).collect::<Vec<_>>().join(",");

    /// With restore_from: the time up to which commits are restored; by default all are
    restore_to_time: Option<i64> = "", Text, "a time with its zone, such as \"2026-12-17T07:15:00Z\"",
        |text| optional(text, |text| DateTime::parse_from_rfc3339(text).map(|time| time.timestamp_micros()).map_err(|_| None)),
        |time_us| time_us.map_or_else(String::new, time_text);

    /// With restore_from: the restore point up to which commits are restored
    restore_to_name: Option<RestorePointName> = "", Text, "the name of a restore point",
        |text| optional(text, plain),
        |name| name.as_ref().map_or_else(String::new, ToString::to_string);

    /// The repository of another cluster: this node follows its archive and answers reads, until it is promoted; ignored
    /// after that
    standby_of: Option<RepositoryUrl> = "", Text, "a directory, file:///DIRECTORY or s3://BUCKET/PREFIX, also with az:// or gs://",
        |text| optional(text, |text| repository(text, &mut Vec::new()).map_err(Some)),
        |url| url.as_ref().map_or_else(String::new, ToString::to_string);

    /// The key of an encrypted repository: for archive_url with archive_encryption, and always for standby_of and restore_from; it is
    /// read again when it is needed
    archive_key_file: Option<PathBuf> = "", Text, "a file that age-keygen has written",
        file, print_file;

    /// The cluster that standby_of follows or restore_from restores, if the repository has several
    system_id: Option<SystemId> = "", Text, "16 hexadecimal digits, for example 0123456789abcdef",
        |text| optional(text, plain),
        |id| id.map_or_else(String::new, |id| id.to_string());

    /// With standby_of, for a cluster with an archive_command: a shell command that copies the archived file %f to the path %p, and
    /// returns 1 if the archive lacks that file
    restore_command: Option<String> = "", Text, "a shell command, such as cp /mnt/archive/%f %p",
        command, |command| command.clone().unwrap_or_default();

    /// Exit codes with which restore_command says that the archive lacks a file; 1 also does, unless its message names another failure
    absent_exit_codes: Vec<u8> = "", Text, "numbers from 1 to 125, separated by commas",
        exit_codes,
        |codes| codes.iter().map(u8::to_string).collect::<Vec<_>>().join(",");

    /// With standby_of: a shell command that removes archived WAL; %r is the name of the oldest segment that this server still needs;
    /// it is ended after 30 s
    archive_cleanup_command: Option<String> = "", Text, "a shell command, such as remove-wal-before %r",
        command, |command| command.clone().unwrap_or_default();

    /// The first admin of a new cluster, which then has access control from its first moment; the same on every node; in an open
    /// cluster, the only user that this server admits
    initial_admin: Option<Name> = "", Text, "the name of a user",
        |text| optional(text, plain),
        |name| name.as_ref().map_or_else(String::new, ToString::to_string);

    /// The password of initial_admin; without it, that user needs a client certificate
    initial_admin_password_file: Option<PathBuf> = "", Text, "a file with one line",
        file, print_file;

    /// The size of a WAL segment of a new cluster; ignored once the cluster exists
    wal_segment_size: SegmentSize = "16MiB", Size, "a power of two from 1MiB to 1GiB",
        |text| parse_bytes(text).and_then(|bytes| SegmentSize::new(bytes).ok()).ok_or(None),
        |size| format_bytes(size.get());

    /// Disk space reserved for recovery: if less is free, the primary hands over to a node with more space, or refuses
    /// writes; by default 1GiB or 8 WAL segments, whichever is more, but at most a fifth of the disk
    disk_reserve: Option<u64> = "", Size, "a size from 0 to 1TiB, for example 512MiB",
        |text| optional(text, |text| parse_bytes(text).filter(|bytes| *bytes <= 1 << 40).ok_or(None)),
        |bytes| bytes.map_or_else(String::new, format_bytes);

    /// The memory that the server divides among its caches, buffers and requests; by default a quarter of the machine's, but
    /// at most three quarters of the limit of its cgroup
    memory: u64 = "", Size, "a size from 384MiB to 1TiB, for example 4GiB",
        |text| match text {
            "" => Ok(super::memory::default_bytes()),
            _ => parse_bytes(text).filter(|bytes| (MEMORY_BYTES_MIN..=1 << 40).contains(bytes)).ok_or(None),
        },
        |bytes| format_bytes(*bytes);

    /// Nodes with a higher priority are preferred in an election; a node with priority 0 is never promoted
    failover_priority: u32 = "1", Number, "a number from 0 to 4294967295",
        plain, ToString::to_string;

    /// This node votes and holds no data, so that two nodes with data and a witness survive the loss of any one; cannot be
    /// changed once the node is a member
    witness: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// This node joins as a standby that never votes and is never promoted automatically: a read replica, or a spare; later,
    /// members set-vote decides
    non_voter: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// Whether this node answers reads as a standby; without this, it refuses clients until it is the primary
    hot_standby: bool = "true", Switch, "true or false",
        switch, ToString::to_string;

    /// A shell command that runs whenever this node becomes the primary or a standby: %r is the new role, %n the name of the
    /// node, %t the timeline; it is ended after 30 s
    on_role_change: String = "", Text, "a shell command, such as logger \"%n is %r\"",
        |text| Ok(text.to_owned()), String::clone;

    /// With true, a call may set archive_command, or the password file of a subscription; with false, this server runs no shell
    /// command and reads no such file; by default, it uses those that are stored or in its own configuration
    allow_shell_commands: Option<bool> = "", Switch, "true or false",
        |text| optional(text, switch),
        |allows| allows.map_or_else(String::new, |allows| allows.to_string());

    /// How long this server runs a new release before the cluster version may rise, which ends the way back; the longest time
    /// among the members counts
    finish_upgrade_after: u64 = "7d", Text, "a duration, such as 30d; 0 means at once",
        |text| settings::parse_ms(text).ok_or(None), |ms| settings::format_ms(*ms);

    /// Commits never wait for this node
    no_sync: bool = "false", Switch, "true or false",
        switch, ToString::to_string;

    /// The standby from which this node streams instead of the primary, as long as that standby works; includes no_sync
    upstream: Option<NodeName> = "", Text, "the name of another member",
        |text| optional(text, plain),
        |name| name.as_ref().map_or_else(String::new, ToString::to_string);

    /// As a standby, this node applies a commit only when it is this old, and is promoted only on request; includes no_sync
    recovery_min_apply_delay: u64 = "0", Text, "a duration up to 30d, such as 1h",
        |text| settings::parse_ms(text).filter(|ms| *ms <= APPLY_DELAY_MS_MAX).ok_or(None),
        |ms| settings::format_ms(*ms);

    /// The data centre or zone in which this node runs. With the entry @other_site, synchronous_standby_names chooses standbys on
    /// another site than the primary
    site: String = "", Text, "at most 63 characters",
        |text| if text.chars().count() <= 63 { Ok(text.to_owned()) } else { Err(None) },
        String::clone;

    /// A read or write that takes this long is logged with its stages, and listed by understudy activity; 0 turns this off
    slow_call_time: u64 = "500ms", Text, "a duration, such as 100ms",
        |text| settings::parse_ms(text).ok_or(None),
        |ms| settings::format_ms(*ms);

    /// The format of the log on standard error
    log_format: LogFormat = "text", Text, "text or json",
        |text| choose(text, &[LogFormat::Text, LogFormat::Json], LogFormat::as_str).ok_or(None),
        |format| format.as_str().to_owned();

    /// What is logged: a level, or a filter like understudy_wal=debug,info; without this setting, RUST_LOG is used
    log_level: String = "info", Text, "error, warn, info, debug, trace, off, or a filter",
        |text| parse_filter(text).map(|_| text.to_owned()).map_err(|error| Some(error.why)),
        String::clone;
}

/// Parses the given value of a server setting, or its default.
fn parse_value<T>(
    name: &'static str,
    (default, bounds): (&str, &str),
    parse: impl Fn(&str) -> ParseResult<T>,
    given: &BTreeMap<String, GivenValue>,
    errors: &mut Vec<ConfigError>,
) -> Option<T> {
    let result = match given.get(name) {
        None => parse(default).map_err(|_| ConfigError::Missing { name }),
        Some(given) => parse(&given.text)
            .map_err(|why| value_error(name, given, why.unwrap_or_else(|| format!("expected {bounds}")))),
    };
    result.map_err(|error| errors.push(error)).ok()
}

fn parse_cluster_settings(given: &BTreeMap<String, GivenValue>, errors: &mut Vec<ConfigError>) -> Settings {
    let mut settings = Settings::of_new_cluster();
    for setting in &SETTINGS {
        let Some(given) = given.get(setting.name) else { continue };
        if let Err(error) = setting.set(&mut settings, &given.text) {
            let why = match error {
                SettingError::Refused { expected, .. } => format!("expected {expected}"),
                error @ (SettingError::Unknown { .. }
                | SettingError::Conflict { .. }
                | SettingError::Exclusive { .. }) => error.to_string(),
            };
            errors.push(value_error(setting.name, given, why));
        }
    }
    // A member ignores these settings, and must keep starting with the values that an earlier version accepted.
    let is_member = given.get("data_dir").is_some_and(|dir| Path::new(&dir.text).join(IDENTITY).exists());
    if let Some(schedule) = given.get("backup_schedule").filter(|_| !is_member)
        && let Err(why) = Schedule::check_matches(&settings.backup_schedule)
    {
        errors.push(value_error("backup_schedule", schedule, why.to_owned()));
    }
    errors.extend(settings::check(&settings).into_iter().map(ConfigError::from));
    settings
}

fn value_error(name: &str, given: &GivenValue, why: String) -> ConfigError {
    // A URL may contain a password.
    let is_url = matches!(name, "archive_url" | "standby_of" | "restore_from");
    let text = if is_url { RepositoryUrl::shown(&given.text) } else { given.text.clone() };
    let text = if text.contains("PRIVATE KEY") { "...".to_owned() } else { text };
    ConfigError::Value { name: name.to_owned(), origin: given.origin.clone(), text: cut(&text, 200), why }
}
