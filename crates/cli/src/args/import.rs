//! The arguments of `understudy import`.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Copy a running etcd with its leases, follow it until Ctrl-C, compare both, and end above its revision
    Etcd(Box<ImportEtcdArgs>),
}

#[derive(Debug, Args)]
#[command(after_help = "\
--endpoints names the cluster that gets the keys; its user needs the role admin. etcd is only read. When the
command says that it follows etcd, stop etcd's clients, press Ctrl-C or send SIGTERM, and start the clients with
Understudy's etcd port after the command has ended. The exit code is 3 if the target is not empty, or if etcd
was still written at the end.

Examples:
  understudy import etcd 127.0.0.1:2379 --once
  understudy import etcd https://10.0.0.1:2379,https://10.0.0.2:2379 --prefix /registry/ \\
    --from-tls-ca etcd/ca.crt --from-tls-cert etcd/client.crt --from-tls-key etcd/client.key")]
pub struct ImportEtcdArgs {
    /// Addresses of etcd's members, host:port, comma separated; https:// before one means TLS
    #[arg(value_name = "ENDPOINTS", value_delimiter = ',', required = true)]
    pub members: Vec<String>,
    /// Import only the keys that begin with this, and their leases
    #[arg(long)]
    pub prefix: Option<String>,
    /// Compare and end as soon as the keys are copied, without waiting for Ctrl-C
    #[arg(long)]
    pub once: bool,
    /// Overwrite the keys of the target, and delete those that etcd lacks, within --prefix; this also continues an
    /// interrupted import
    #[arg(long)]
    pub replace: bool,
    /// A user of etcd who may read the keys, with the password from --from-password-file or a prompt
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub from_user: Option<String>,
    /// A file with the password of that user; - is the first line of standard input
    #[arg(long, value_name = "FILE", requires = "from_user")]
    pub from_password_file: Option<PathBuf>,
    /// Use TLS for etcd, and trust this CA; with https:// addresses, the default is the CAs of the system
    #[arg(long, value_name = "FILE")]
    pub from_tls_ca: Option<PathBuf>,
    /// A client certificate for etcd
    #[arg(long, value_name = "FILE")]
    pub from_tls_cert: Option<PathBuf>,
    /// The key of that certificate [default: in the same file]
    #[arg(long, value_name = "FILE", requires = "from_tls_cert")]
    pub from_tls_key: Option<PathBuf>,
}
