//! The arguments of `understudy subscription`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use understudy_types::{Position, ReplicationName};

use crate::args::{KEY_FLAGS, KeySetArgs, parse_version};

#[derive(Debug, Subcommand)]
pub enum SubscriptionCommand {
    /// Copy keys from another cluster into this one, and then follow their changes
    Create(Box<CreateSubscriptionArgs>),
    /// List the subscriptions with their state, their lag, and why they wait or have stopped
    List,
    /// Wait until this cluster has applied a position of the source
    #[command(after_help = WAIT_HELP)]
    Wait {
        /// A position of the source, LSN@TIMELINE, as put prints it [default: everything that the source has now]
        #[arg(value_parser = parse_source_position)]
        position: Option<Position>,
        /// Name of the subscription, if there are several
        #[arg(long)]
        name: Option<ReplicationName>,
    },
    /// Show the keys that two clusters have written independently, with the value that won and the one that lost
    Conflicts {
        /// Name of the subscription, if there are several
        name: Option<ReplicationName>,
        /// Maximum number of conflicts, the newest ones
        #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
    },
    /// Stop applying changes; the source keeps its WAL meanwhile, up to its max_slot_wal_keep_size
    Pause {
        /// Name of the subscription
        name: ReplicationName,
    },
    /// Continue a subscription that is paused or has stopped, or change how it reaches its source
    #[command(after_help = "With --from, the given flags replace all addresses and credentials of the source.")]
    Resume {
        /// Name of the subscription
        name: ReplicationName,
        #[command(flatten)]
        source: Box<SourceArgs>,
    },
    /// Copy the keys again, for example after a lost slot or a restore; local writes stay
    Resync(Box<ResyncArgs>),
    /// Remove a subscription and its slot on the source; the copied keys stay, and expire if they do on the source
    Drop {
        /// Name of the subscription
        name: ReplicationName,
        /// Do not contact the source, for example because it is gone; no copied key then ever expires
        #[arg(long)]
        keep_slot: bool,
        /// Succeed if there is no such subscription
        #[arg(long)]
        if_exists: bool,
    },
}

const WAIT_HELP: &str = "\
The command also waits for the first copy. After --timeout, the exit code is 3.

Example:
  understudy subscription wait 0/010000A8@1 --timeout 5s";

/// An LSN alone is not enough, because this cluster does not know the timelines of the source.
fn parse_source_position(text: &str) -> Result<Position, &'static str> {
    // In the line that `put` prints, a comma follows the position.
    parse_version(text.trim().trim_end_matches(','))
        .or(Err("expected LSN@TIMELINE such as 0/010000A0@1, as put prints it, or the position from -o json"))
}

#[derive(Debug, Args)]
#[command(mut_arg("from", |from| from.required(true)))]
#[command(group(ArgGroup::new("key_set").args(KEY_FLAGS).required(true).multiple(true)))]
#[command(after_help = "\
--endpoints names the cluster that gets the keys. Its primary reads the files, so they must exist under the
same path on each of its data nodes; a relative path begins in the current directory. For writes on both sides,
subscribe in both directions.

Examples:
  understudy subscription create shop --from 10.1.0.1:7400,10.1.0.2:7400 --prefix shop/ --wait
  understudy subscription create all --from 10.1.0.1:7400 --prefix '' --from-tls-ca /etc/understudy/east.crt \\
    --from-user west --from-password-file /etc/understudy/west.password")]
pub struct CreateSubscriptionArgs {
    /// 1 to 63 characters of a-z, 0-9 and _
    pub name: ReplicationName,
    #[command(flatten)]
    pub keys: KeySetArgs,
    #[command(flatten)]
    pub source: SourceArgs,
    /// Show the progress of the first copy, and return when it is complete, or after --timeout if that is given
    #[arg(long)]
    pub wait: bool,
    /// Succeed without a change if the subscription exists, whatever its source and keys; --wait still waits
    #[arg(long)]
    pub if_not_exists: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The keys stay readable meanwhile. Without --source-wins, a resync removes only what the source has had and no
longer has. Other clusters do not apply its removals. With --from, the given flags replace all addresses and
credentials.

Example:
  understudy subscription resync shop --wait")]
pub struct ResyncArgs {
    /// Name of the subscription
    pub name: ReplicationName,
    #[command(flatten)]
    pub source: SourceArgs,
    /// What becomes of copied writes that the source has lost, as in a restore [default: keep if the source also
    /// subscribes to this cluster, otherwise discard]
    #[arg(long, value_name = "WHAT")]
    pub lost_writes: Option<LostWrites>,
    /// Overwrite this cluster's own writes, and remove every key that the source lacks, also lost writes that were kept; spares
    /// keys with a lease; only for one direction
    #[arg(long)]
    pub source_wins: bool,
    /// Show the progress of the copy, and return when it is complete, or after --timeout if that is given
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum LostWrites {
    Keep,
    Discard,
}

/// How the subscriber's primary reaches the source.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Addresses of the source's nodes, comma separated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub from: Vec<String>,
    /// A user of the source with the role replication
    #[arg(long, value_name = "NAME", requires = "from", value_parser = NonEmptyStringValueParser::new())]
    pub from_user: Option<String>,
    /// A file on the servers with the password of that user
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
    /// Use TLS, and trust the CAs of the servers' system
    #[arg(long, requires = "from")]
    pub from_tls: bool,
    /// Use TLS, and trust the CA in this file on the servers
    #[arg(long, value_name = "FILE", requires = "from")]
    pub from_tls_ca: Option<PathBuf>,
    /// A file on the servers with a client certificate, which names the user
    #[arg(long, value_name = "FILE", requires = "from")]
    pub from_tls_cert: Option<PathBuf>,
    /// The key of that certificate [default: in the same file]
    #[arg(long, value_name = "FILE", requires = "from_tls_cert")]
    pub from_tls_key: Option<PathBuf>,
}
