//! The arguments of `user`, `role` and `access`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand};
use understudy_server::settings::parse_bytes;
use understudy_types::DurabilityLevel;

use crate::args::KeyArgs;
use crate::security::regain::RegainArgs;

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List the users with their roles and limits
    List,
    /// Add a user
    Add {
        /// Name of the new user
        name: String,
        /// Roles, comma separated; built in are admin, monitor, replication, readwrite and readonly
        #[arg(long = "role", value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<String>,
        #[command(flatten)]
        password: NewPasswordArgs,
        /// Succeed without a change if the user exists, whatever its roles and password
        #[arg(long)]
        if_not_exists: bool,
        /// Allow the name of a removed user, whose certificates then admit the new user unless they are revoked
        #[arg(long)]
        reuse_name: bool,
    },
    /// Remove a user, whose tokens and certificates then admit nobody
    Remove {
        /// Name of the user
        name: String,
        /// Succeed if there is no such user
        #[arg(long)]
        if_exists: bool,
    },
    /// Change a password, which ends the user's tokens; users may change their own
    Passwd {
        /// Name of the user [default: the one who runs the command]
        name: Option<String>,
        #[command(flatten)]
        password: NewPasswordArgs,
    },
    /// Give roles to a user
    Grant(UserRolesArgs),
    /// Take roles from a user
    Revoke(UserRolesArgs),
    /// Limit what a user may read and write at each node
    #[command(group(ArgGroup::new("limit").required(true).multiple(true)))]
    Limit {
        /// Name of the user
        name: String,
        /// Requests a second; 0 means no limit
        #[arg(long, value_name = "NUMBER", group = "limit")]
        requests: Option<u64>,
        /// Keys and values a second, for example 10MB; 0 means no limit
        #[arg(long, value_name = "SIZE", group = "limit", value_parser = parse_limit)]
        bytes: Option<u64>,
    },
    /// Set the durability level of a user's writes that do not specify one
    Durability {
        /// Name of the user
        name: String,
        /// off, local, remote_write, on or remote_apply
        #[arg(required_unless_present = "reset")]
        level: Option<DurabilityLevel>,
        /// Use the cluster's default_durability again
        #[arg(long, conflicts_with = "level")]
        reset: bool,
    },
}

fn parse_limit(text: &str) -> Result<u64, &'static str> {
    parse_bytes(text).ok_or("expected a size such as 64kB or 10MB, or 0")
}

#[derive(Debug, Args)]
pub struct NewPasswordArgs {
    /// A file with the new password; - is a line of standard input [default: UNDERSTUDY_NEW_PASSWORD, or a prompt, or standard
    /// input]
    #[arg(long, value_name = "FILE")]
    pub new_password_file: Option<PathBuf>,
    /// The user has no password, and needs a client certificate
    #[arg(long, conflicts_with = "new_password_file")]
    pub no_password: bool,
}

#[derive(Debug, Args)]
pub struct UserRolesArgs {
    /// Name of the user
    pub name: String,
    /// Names of roles
    #[arg(required = true, value_name = "ROLE", value_delimiter = ',')]
    pub roles: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// List the roles with the keys that they may read and write
    List,
    /// Add a role, with or without a first range of keys
    Add {
        #[command(flatten)]
        args: GrantArgs,
        /// Succeed without a change if the role exists, whatever its keys
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Remove a role, and take it from its users
    Remove {
        /// Name of the role
        name: String,
        /// Succeed if there is no such role
        #[arg(long)]
        if_exists: bool,
    },
    /// Let a role read or write keys
    Grant(GrantArgs),
    /// Take keys from a role, also a part of a granted range; without --read or --write, both are taken
    Revoke(GrantArgs),
}

// An empty key is refused, because an unset variable of a script would mean all keys.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// Name of the role
    pub name: String,
    /// The keys that begin with this
    #[arg(long, conflicts_with_all = ["key", "from", "to"], value_parser = NonEmptyStringValueParser::new())]
    pub prefix: Option<String>,
    /// One key
    #[arg(long, conflicts_with_all = ["from", "to"], value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// First key of a range [default: the first of all]
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    pub from: Option<String>,
    /// End of the range; this key is not included [default: no end]
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Get and scan, and preconditions of commits
    #[arg(long)]
    pub read: bool,
    /// Put and delete
    #[arg(long)]
    pub write: bool,
    #[command(flatten)]
    pub keys: KeyArgs,
}

#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Show whether access control is on, and the users, roles and host rules
    Show,
    /// Demand a user for every request; run it as a user with the role admin
    Enable,
    /// Let everybody do everything again; users, roles and host rules are kept
    Disable,
    /// Replace all host rules, which say who may connect from where, and with which proof
    SetHosts {
        /// One rule a line, TYPE WHO ADDRESS METHOD; - is standard input; a file without a rule restores the default rules
        file: PathBuf,
    },
    /// Make a user an admin with a new password, through the data directory of a node on this machine; this needs no login
    Regain(RegainArgs),
}
