//! Gives the nodes of a new cluster their addresses, directories and arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use understudy_net::Dialer;

use super::{Cluster, Control, ExternalNode, Node, Options};
use crate::ports;
use crate::process::{Launch, server_binary};

impl Cluster {
    /// Chooses ports and directories without starting any server.
    pub fn prepare(options: &Options) -> Result<Cluster> {
        let binary = options.binary.clone().map_or_else(server_binary, Ok)?;
        let temporary = match &options.dir {
            Some(_) => None,
            None => Some(tempfile::Builder::new().prefix("understudy-").tempdir().context("no temporary directory")?),
        };
        let dir = options.dir.clone().or_else(|| Some(temporary.as_ref()?.path().to_owned()));
        let dir = dir.context("no directory was given or created")?;
        let members = members(options)?;
        let initial: Vec<_> = members.iter().filter(|(name, ..)| !options.joining.contains(name)).collect();
        let create: Vec<String> = initial.iter().map(|(name, _, address)| format!("{name}={address}")).collect();
        let join: Vec<&str> = initial.iter().map(|(_, _, address)| address.as_str()).collect();
        let (create, join) = (["--initial-cluster", &create.join(",")], ["--join", &join.join(",")]);
        let mut nodes = BTreeMap::new();
        for (name, address, peer_address) in members {
            let data_dir = dir.join(&name);
            let cluster = if options.joining.contains(&name) { join } else { create };
            let arguments = server_arguments(options, &name, [&address, &peer_address], cluster, &data_dir);
            let log = dir.join(format!("{name}.log"));
            let (binary, arguments) = match &options.network {
                Some(network) => network.wrap(&name, binary.clone(), arguments),
                None => (binary.clone(), arguments),
            };
            let launch = Launch { binary, arguments, log };
            nodes.insert(name, Node { address, peer_address, launch, data_dir, server: None });
        }
        let (listed, network) = (options.listed, options.network.clone());
        let (excluded, dialer) = (options.joining.iter().cloned().collect(), Dialer::default());
        Ok(Cluster { nodes, dir, listed, excluded, temporary, finished: false, dialer, control: None, network })
    }

    /// A cluster whose servers are started and stopped elsewhere, or by `control`. `dialer` connects clients to them.
    pub fn external(nodes: Vec<ExternalNode>, dialer: Dialer, control: Option<Arc<dyn Control>>) -> Result<Cluster> {
        let temporary = tempfile::Builder::new().prefix("understudy-").tempdir().context("no temporary directory")?;
        let dir = temporary.path().to_owned();
        let node = |ExternalNode { name, address, data_dir }: ExternalNode| {
            let log = dir.join(format!("{name}.log"));
            let launch = Launch { binary: PathBuf::new(), arguments: Vec::new(), log };
            (name, Node { address, peer_address: String::new(), launch, data_dir, server: None })
        };
        let nodes = nodes.into_iter().map(node).collect();
        let excluded = BTreeSet::new();
        // The servers log elsewhere, so there is nothing to print after a failure.
        let (temporary, finished) = (Some(temporary), true);
        Ok(Cluster { nodes, dir, listed: None, excluded, temporary, finished, dialer, control, network: None })
    }
}

/// Chooses two addresses for every node: one for clients, one for the other nodes.
fn members(options: &Options) -> Result<Vec<(String, String, String)>> {
    let names = options.names.iter().cloned();
    if let Some(network) = &options.network {
        let member = |name: String| (name.clone(), network.server_address(&name), network.peer_address(&name));
        return Ok(names.map(member).collect());
    }
    let ports = ports::free(2 * options.names.len())?;
    let addresses = ports.chunks(2).map(|pair| [pair[0], pair[1]].map(|port| format!("127.0.0.1:{port}")));
    Ok(names.zip(addresses).map(|(name, [address, peer_address])| (name, address, peer_address)).collect())
}

fn server_arguments(
    options: &Options,
    name: &str,
    [address, peer_address]: [&str; 2],
    cluster: [&str; 2],
    data_dir: &Path,
) -> Vec<String> {
    let data_dir = data_dir.display().to_string();
    let fixed = ["server", "--name", name, "--data-dir", &data_dir, "--listen", address, "--peer-listen", peer_address];
    let mut arguments: Vec<String> = fixed.into_iter().chain(cluster).map(str::to_owned).collect();
    if let Some(bytes) = options.segment_size {
        arguments.extend(["--wal-segment-size".to_owned(), bytes.to_string()]);
    }
    if let Some(bytes) = options.disk_reserve {
        arguments.extend(["--disk-reserve".to_owned(), bytes.to_string()]);
    }
    arguments.extend(options.arguments.iter().cloned());
    arguments.extend(options.node_arguments.get(name).into_iter().flatten().cloned());
    arguments
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_nodes_get_the_same_members_and_their_own_arguments() {
        let dir = tempfile::tempdir().expect("a directory");
        let options =
            Options { binary: Some("/bin/true".into()), dir: Some(dir.path().to_owned()), ..Options::default() };
        let options = options.sync("ANY 1 (*)", "required").node("n2", &["--failover-priority", "0"]);
        let cluster = Cluster::prepare(&options).expect("prepared");
        let arguments = |name: &str| cluster.launch(name).arguments.clone();
        let after = |name: &str, flag: &str| {
            let all = arguments(name);
            let at = all.iter().position(|argument| argument == flag)?;
            all.get(at + 1).cloned()
        };
        assert_eq!(after("n1", "--initial-cluster"), after("n3", "--initial-cluster"));
        assert_eq!(after("n2", "--listen").as_deref(), Some(cluster.address("n2")));
        assert_eq!(after("n2", "--failover-priority").as_deref(), Some("0"));
        assert_eq!(after("n1", "--failover-priority"), None);
        assert_eq!(after("n3", "--sync-mode").as_deref(), Some("required"));
    }
}
