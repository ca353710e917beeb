//! The arguments of the commands that show and change the cluster.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};
use understudy_types::RequestId;

use super::time::parse_time;
use super::values::{Span, parse_assignment, parse_request_id};

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Repeat until Ctrl-C
    #[arg(short, long)]
    pub watch: bool,
    /// Time between two updates
    #[arg(long, value_name = "DURATION", default_value = "2s", requires = "watch")]
    pub interval: Span,
    /// First wait until this node has joined and caught up, and has its vote
    #[arg(long, value_name = "NODE", conflicts_with = "watch")]
    pub wait_for: Option<String>,
}

#[derive(Debug, Args)]
pub struct SwitchoverArgs {
    /// Name of the next primary [default: the best standby]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Do it at this time instead of now, for example "in 2 hours", or a date and time with a zone
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub at: Option<DateTime<Utc>>,
    /// Cancel the scheduled switchover
    #[arg(long, conflicts_with_all = ["to", "at"])]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// Name of the next primary [default: the best node]
    #[arg(long, value_name = "NODE", value_parser = NonEmptyStringValueParser::new())]
    pub to: Option<String>,
    /// Go on although acknowledged commits may be missing; without this option, the error says how much WAL may be lost
    #[arg(long)]
    pub allow_data_loss: bool,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of the survivor
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Make the new cluster; without this option, only the consequences are shown
    #[arg(long)]
    pub yes: bool,
    /// The new cluster neither archives nor makes backups; for a copy of a disk whose cluster still runs
    #[arg(long)]
    pub no_archive: bool,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    /// Name of the server
    pub name: String,
    /// What happens to the open requests of clients
    #[arg(long, value_enum, default_value_t = StopMode::Fast)]
    pub mode: StopMode,
    /// Stop it even if the cluster accepts no writes without it
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StopMode {
    /// Wait until they have ended
    Smart,
    /// They have a few seconds to end
    Fast,
    /// Stop at once, like a crash
    Immediate,
}

#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("which").required(true)))]
pub struct RestartArgs {
    /// Name of the server
    #[arg(group = "which")]
    pub name: Option<String>,
    /// All servers: the standbys first, the primary last; clients that retry see no error
    #[arg(long, group = "which")]
    pub rolling: bool,
}

#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// List the members with their ids, addresses and roles
    List,
    /// Add the empty server at this address; it can also add itself, with server --join
    Add {
        /// Address of the new node for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
    },
    /// Remove a member permanently; the primary first hands its role over
    Remove {
        /// Name of the member
        name: String,
    },
    /// Replace a member that lost its data directory; first start its server with an empty directory
    Replace(ReplaceArgs),
    /// Tell the cluster the new address of a member; first start its server there
    SetAddress {
        /// Name of the member
        name: String,
        /// Its new address for the other nodes
        #[arg(value_name = "HOST:PORT")]
        peer_address: String,
    },
}

#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// Name of the member
    pub name: String,
    /// Address of the new node for the other nodes, host:port [default: the one of the old node]
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_address: Option<String>,
}

#[derive(Debug, Args)]
pub struct SyncArgs {
    #[command(subcommand)]
    pub command: Option<SyncCommand>,
}

#[derive(Debug, Subcommand)]
pub enum SyncCommand {
    /// List the commits that wait for acknowledgement, oldest first, and the nodes for which they wait
    Waiting {
        /// Maximum number of commits to list
        #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
        limit: u32,
    },
    /// Cancel waits for acknowledgement: the outcome of these commits is then unknown to their clients
    #[command(group(clap::ArgGroup::new("which").required(true)))]
    Cancel {
        /// Only the commit with this request id
        #[arg(long, value_name = "ID", group = "which", value_parser = parse_request_id)]
        request_id: Option<RequestId>,
        /// All commits that are waiting now
        #[arg(long, group = "which")]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub struct ConfigArgs {
    #[command(subcommand)]
    pub command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Show the settings of the cluster and of the server that answers, with their values and origins
    Show {
        /// Show all details of this setting
        name: Option<String>,
    },
    /// Print only the value of a setting
    Get {
        /// A setting of the cluster, or of the server that answers
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        name: String,
    },
    /// Change settings of the running cluster, all of them or none
    Set {
        /// For example sync_mode=required primary_timeout=2s; NAME= sets an empty value
        #[arg(required = true, value_name = "NAME=VALUE", value_parser = parse_assignment)]
        assignments: Vec<(String, String)>,
    },
    /// Reset settings of the cluster to their defaults
    Reset {
        /// Settings of the cluster
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Check a configuration file without a server; lists all errors and exits with 1 if there are any
    Check {
        /// A configuration file in TOML
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
}
