//! The arguments of `understudy cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use understudy_server::UserName;
use understudy_types::NodeName;

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Make a certificate authority (CA); cert node does that if there is none
    Ca {
        /// How long the CA is valid
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
        #[command(flatten)]
        place: DirArgs,
    },
    /// Make certificates for nodes, and a CA if there is none
    Node {
        /// The name of a node, and the host names and IP addresses at which it is reached, for example a=10.0.0.1,db-a; localhost
        /// is always included; with --force, a name alone keeps its hosts
        #[arg(required = true, value_name = "NAME[=HOST,...]", value_parser = parse_node)]
        nodes: Vec<NodeHosts>,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Make client certificates for users
    User {
        /// Names of users
        #[arg(required = true, value_name = "NAME")]
        names: Vec<UserName>,
        #[command(flatten)]
        issue: IssueArgs,
    },
    /// Add certificates to the revocation list of the CA
    Revoke {
        /// Certificates, for example certs/user-shop.crt
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// The directory of the CA
        #[arg(long, default_value = "certs")]
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct DirArgs {
    /// The directory of the CA, into which the files are written
    #[arg(long, default_value = "certs")]
    pub dir: PathBuf,
    /// Replace files that exist; the earlier ones are kept with .old-N after their names
    #[arg(long)]
    pub force: bool,
    /// Make only the certificates that the directory lacks, and succeed if it has all
    #[arg(long, conflicts_with = "force")]
    pub if_not_exists: bool,
}

#[derive(Debug, Args)]
pub struct IssueArgs {
    /// How long the certificates are valid, at most as long as the CA [default: as long as the CA]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    #[command(flatten)]
    pub place: DirArgs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeHosts {
    pub name: NodeName,
    pub hosts: Vec<String>,
}

fn parse_node(text: &str) -> Result<NodeHosts, String> {
    let (name, hosts) = text.split_once('=').map_or((text, None), |(name, hosts)| (name, Some(hosts)));
    let name = name.trim().parse::<NodeName>().map_err(|error| error.to_string())?;
    if hosts.is_some_and(|hosts| hosts.contains('=')) {
        return Err("put a blank between two nodes, as in a=10.0.0.1 b=10.0.0.2".to_owned());
    }
    let hosts = hosts.into_iter().flat_map(|hosts| hosts.split(',')).map(|host| host.trim().to_owned());
    Ok(NodeHosts { name, hosts: hosts.collect() })
}
