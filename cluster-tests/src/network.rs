//! Gives a test its own network: one network namespace per node, connected by a switch.
//!
//! ```text
//!   test process            namespace "switch"              namespace of n1
//!   (the clients)     veth   +------------+    veth      +--------------------+
//!   198.18.K.254 ------------| bridge     |--------------| eth0  198.18.K.1   |
//!                            |            |------ n2     | server, iptables   |
//!                            +------------+------ n3     +--------------------+
//! ```
//!
//! The clients run in the host's namespace and have their own address. Faults between nodes do not affect them: a
//! primary that is cut off from its peers still has clients. The bridge has its own namespace, because the host's
//! firewall may filter bridged packets. The namespaces have no route to other networks.
//!
//! The names contain the process id of the test, and every test uses its own /24 subnet of the benchmark range
//! 198.18.0.0/15. Concurrent tests therefore do not conflict, and the next test removes what a killed test left behind.
//! A [`Fault`] is a value that [`Network::apply`] and [`Network::heal`] turn on and off.
//!
//! This needs root, iproute2 and iptables; see [`Network::for_test`].

mod fault;
mod relay;
pub(crate) mod tools;
mod traffic;

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

pub use fault::{Fault, Inbound, Rule};
pub use relay::Delay;
use relay::Relay;
use tools::{ip, ip_in, namespaces, run_in};
pub use traffic::Traffic;

use crate::pace;
use crate::requires::require;

/// The ports of every server for clients and for the other nodes; each server has its own address.
const CLIENT_PORT: u16 = 7400;
const PEER_PORT: u16 = 7500;
/// The port for the other nodes after a server has moved.
const MOVED_PORT: u16 = PEER_PORT + 1;
/// The port through which relays reach a server. Connections to this port are not redirected to a relay again.
const RELAYED_PORT: u16 = 7401;
/// The port of a node's first relay.
const RELAY_PORTS_FROM: u16 = 7410;
/// The first part of all namespace names.
const PREFIX: &str = "understudy-";
const LINK_PREFIX: &str = "us";
/// The last byte of the clients' address.
const CLIENT_HOST: u8 = 254;
/// The number of /24 subnets in 198.18.0.0/15.
const SUBNETS: u32 = 512;

/// The number of networks that this process has created.
static MADE: AtomicUsize = AtomicUsize::new(0);

/// The network of one test. Dropping it removes everything; the servers must have stopped by then.
#[derive(Debug)]
pub struct Network {
    /// The first part of the names of this network's namespaces.
    prefix: String,
    client_link: String,
    subnet: u32,
    /// The last byte of each node's address.
    hosts: BTreeMap<String, u8>,
    /// The relays by (from, to).
    relays: Mutex<BTreeMap<(String, String), Relay>>,
}

impl Network {
    /// Creates a network for these nodes.
    pub fn for_test(names: &[&str]) -> Result<Arc<Network>> {
        require("network namespaces", tools::probe)?;
        Ok(Arc::new(Self::create(names)?))
    }

    fn create(names: &[&str]) -> Result<Network> {
        tools::remove_stale(PREFIX, LINK_PREFIX)?;
        let process = std::process::id();
        let made = MADE.fetch_add(1, Ordering::Relaxed);
        let hosts = names.iter().zip(1..).map(|(name, host)| ((*name).to_owned(), host)).collect();
        let subnet = tools::free_subnet(process.wrapping_add(u32::try_from(made)?), SUBNETS)?;
        let (prefix, client_link) = (format!("{PREFIX}{process}-{made}-"), format!("{LINK_PREFIX}{process}-{made}"));
        // From here on, an error drops `network`, which removes everything that was created.
        let network = Network { prefix, client_link, subnet, hosts, relays: Mutex::default() };
        let switch = network.namespace("switch");
        ip(&["netns", "add", &switch])?;
        ip_in(&switch, &["link", "add", "name", "bridge", "type", "bridge"])?;
        ip_in(&switch, &["link", "set", "dev", "bridge", "up"])?;
        let to_switch = ["peer", "name", "client", "netns", &switch];
        ip(&[&["link", "add", "name", &network.client_link, "type", "veth"], &to_switch[..]].concat())?;
        network.attach_to_bridge("client")?;
        let client = format!("{}/24", network.address_of(CLIENT_HOST));
        ip(&["addr", "add", &client, "dev", &network.client_link])?;
        ip(&["link", "set", "dev", &network.client_link, "up"])?;
        for (name, host) in &network.hosts {
            let node = network.namespace(name);
            ip(&["netns", "add", &node])?;
            let to_node = ["peer", "name", "eth0", "netns", &node];
            ip_in(&switch, &[&["link", "add", "name", name, "type", "veth"], &to_node[..]].concat())?;
            network.attach_to_bridge(name)?;
            ip_in(&node, &["addr", "add", &format!("{}/24", network.address_of(*host)), "dev", "eth0"])?;
            ip_in(&node, &["link", "set", "dev", "eth0", "up"])?;
            ip_in(&node, &["link", "set", "dev", "lo", "up"])?;
        }
        Ok(network)
    }

    /// Attaches the switch's end of a link to the bridge.
    fn attach_to_bridge(&self, link: &str) -> Result<()> {
        ip_in(&self.namespace("switch"), &["link", "set", "dev", link, "master", "bridge", "up"])
    }

    fn namespace(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn address_of(&self, host: u8) -> String {
        format!("198.{}.{}.{host}", 18 + self.subnet / 256, self.subnet % 256)
    }

    fn host(&self, name: &str) -> u8 {
        *self.hosts.get(name).unwrap_or_else(|| panic!("the network has no node {name}"))
    }

    fn address(&self, name: &str) -> String {
        self.address_of(self.host(name))
    }

    /// The `host:port` of a node's server for clients.
    pub fn server_address(&self, name: &str) -> String {
        format!("{}:{CLIENT_PORT}", self.address(name))
    }

    /// The `host:port` of a node's server for the other nodes.
    pub fn peer_address(&self, name: &str) -> String {
        format!("{}:{PEER_PORT}", self.address(name))
    }

    /// Returns the command that runs `program` in a node's namespace. The command replaces itself with the program, so
    /// the process id stays the same.
    pub fn wrap(&self, name: &str, program: PathBuf, arguments: Vec<String>) -> (PathBuf, Vec<String>) {
        let before = ["netns".to_owned(), "exec".to_owned(), self.namespace(name), program.display().to_string()];
        (PathBuf::from("ip"), before.into_iter().chain(arguments).collect())
    }

    /// Configures a name server for the namespace of `name` and returns its socket. The name server never answers, so
    /// programs in the namespace wait for a name until the operating system gives up.
    pub fn silent_name_server(&self, name: &str) -> Result<UdpSocket> {
        // `ip netns exec` mounts the files in this directory over those in /etc.
        let folder = self.files_of(name);
        std::fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
        let server = self.address_of(CLIENT_HOST);
        std::fs::write(folder.join("resolv.conf"), format!("nameserver {server}\n"))
            .context("cannot write resolv.conf")?;
        UdpSocket::bind((server.as_str(), 53)).context("cannot open the port of the name server")
    }

    fn files_of(&self, name: &str) -> PathBuf {
        PathBuf::from("/etc/netns").join(self.namespace(name))
    }

    /// Starts a relay for every pair of nodes in each direction. Call this before the servers start.
    pub fn start_relays(&self) -> Result<()> {
        let mut relays = self.relays.lock();
        ensure!(relays.is_empty(), "the relays are already running");
        let (server, relayed) = (PEER_PORT.to_string(), RELAYED_PORT.to_string());
        for from in self.hosts.keys() {
            let namespace = self.namespace(from);
            let way_in =
                ["-A", "PREROUTING", "-p", "tcp", "--dport", &relayed, "-j", "REDIRECT", "--to-ports", &server];
            tools::iptables(&namespace, &[&["-t", "nat"], &way_in[..]].concat())?;
            for (to, port) in self.hosts.keys().filter(|to| *to != from).zip(RELAY_PORTS_FROM..) {
                let target = format!("{}:{RELAYED_PORT}", self.address(to));
                let target = target.parse().context("an address of this network")?;
                relays.insert((from.clone(), to.clone()), Relay::start(&namespace, port, target)?);
                let (there, here) = (self.address(to), port.to_string());
                let way_out = ["-A", "OUTPUT", "-p", "tcp", "-d", &there, "--dport", &server];
                let redirect = ["-j", "REDIRECT", "--to-ports", &here];
                tools::iptables(&namespace, &[&["-t", "nat"], &way_out[..], &redirect[..]].concat())?;
            }
        }
        Ok(())
    }

    /// Sets the delay of all links between nodes.
    pub fn set_delay(&self, delay: Delay) {
        pace::reach_full_load();
        for relay in self.relays.lock().values() {
            relay.set(delay);
        }
    }

    pub fn apply(&self, fault: &Fault) -> Result<()> {
        pace::reach_full_load();
        fault.rules.iter().try_for_each(|rule| self.rule(rule, true)).with_context(|| format!("cannot apply {fault:?}"))
    }

    pub fn heal(&self, fault: &Fault) -> Result<()> {
        pace::reach_full_load();
        fault.rules.iter().try_for_each(|rule| self.rule(rule, false)).with_context(|| format!("cannot heal {fault:?}"))
    }

    fn rule(&self, rule: &Rule, applied: bool) -> Result<()> {
        let verb = if applied { "-A" } else { "-D" };
        match rule {
            Rule::Drop { at, from } => {
                tools::iptables(&self.namespace(at), &[verb, "INPUT", "-s", &self.address(from), "-j", "DROP"])
            }
            Rule::DropLarge { at, from } => {
                let (from, large) = (self.address(from), format!("{}:65535", Rule::SMALL_PACKET_BYTES + 1));
                let rule = [verb, "INPUT", "-s", &from, "-m", "length", "--length", &large, "-j", "DROP"];
                tools::iptables(&self.namespace(at), &rule)
            }
            Rule::Lose { at, from, percent } => {
                let (from, share) = (self.address(from), format!("{:.2}", f64::from(*percent) / 100.0));
                let at_random = ["-m", "statistic", "--mode", "random", "--probability", &share];
                let rule = [&[verb, "INPUT", "-s", &from], &at_random[..], &["-j", "DROP"]].concat();
                tools::iptables(&self.namespace(at), &rule)
            }
            Rule::Reset(inbound) => self.port_rule(inbound, verb, &["-j", "REJECT", "--reject-with", "tcp-reset"]),
            Rule::Discard(inbound) => self.port_rule(inbound, verb, &["-j", "DROP"]),
            Rule::Narrow { at, kbit_per_s } => {
                let rate = format!("{kbit_per_s}kbit");
                let limits = ["tbf", "rate", &rate, "burst", "16kb", "latency", "400ms"];
                let (verb, limits) = if applied { ("add", &limits[..]) } else { ("del", &[][..]) };
                let command = [&["qdisc", verb, "dev", "eth0", "root"], limits].concat();
                run_in(&self.namespace(at), "tc", &command).map(drop)
            }
        }
    }
}

impl Network {
    fn port_rule(&self, inbound: &Inbound, verb: &str, happens: &[&str]) -> Result<()> {
        let ports = format!("{CLIENT_PORT},{PEER_PORT},{MOVED_PORT}");
        let mut rule = vec![verb, "INPUT", "-p", "tcp", "-m", "multiport", "--dports", &ports];
        let from = inbound.from.as_ref().map(|from| self.address(from));
        rule.extend(from.iter().flat_map(|from| ["-s", from]));
        let mark = inbound.traffic.map(Traffic::mark);
        rule.extend(mark.iter().flat_map(|mark| ["-m", "connmark", "--mark", mark]));
        rule.extend(happens);
        tools::iptables(&self.namespace(&inbound.at), &rule)
    }
}

/// The address to which a server can move from this one, so that faults still apply to it.
pub fn other_peer_address(address: &str) -> String {
    let mut address: std::net::SocketAddr = address.parse().expect("an address of a test network");
    address.set_port(if address.port() == PEER_PORT { MOVED_PORT } else { PEER_PORT });
    address.to_string()
}

impl Drop for Network {
    fn drop(&mut self) {
        // The threads of the relays run in the namespaces.
        self.relays.get_mut().clear();
        let ours = namespaces().unwrap_or_default().into_iter().filter(|name| name.starts_with(&self.prefix));
        let removed = ours.map(|name| ip(&["netns", "delete", &name])).chain([tools::remove_link(&self.client_link)]);
        for folder in self.hosts.keys().map(|name| self.files_of(name)).filter(|folder| folder.exists()) {
            if let Err(error) = std::fs::remove_dir_all(&folder) {
                eprintln!("cannot remove {}: {error}", folder.display());
            }
        }
        // The next test removes the remaining parts.
        for error in removed.filter_map(Result::err) {
            eprintln!("{error:#}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::net::{SocketAddr, TcpListener, TcpStream};
    use std::os::fd::AsFd;
    use std::thread::JoinHandle;
    use std::time::{Duration, Instant};

    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    use super::*;

    const WAIT_MAX: Duration = Duration::from_secs(10);

    fn reachable(network: &Network, from: &str, to: &str) -> bool {
        let script = format!("exec 3<>/dev/tcp/{}/{PEER_PORT}", network.address(to));
        let (program, arguments) = network.wrap(from, "bash".into(), vec!["-c".to_owned(), script]);
        let arguments = [vec!["1".to_owned()], vec![program.display().to_string()], arguments].concat();
        std::process::Command::new("timeout")
            .args(arguments)
            .stderr(std::process::Stdio::null())
            .status()
            .unwrap()
            .success()
    }

    fn in_namespace<T: Send + 'static>(
        network: &Network,
        name: &str,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let namespace = File::open(tools::namespace_file(&network.namespace(name))).unwrap();
        std::thread::spawn(move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            run()
        })
    }

    /// Starts a server that echoes what it receives.
    fn echo(network: &Network, name: &str) {
        let (ready, listening) = std::sync::mpsc::channel();
        in_namespace(network, name, move || {
            let listener = TcpListener::bind(("0.0.0.0", PEER_PORT)).unwrap();
            ready.send(()).unwrap();
            for stream in listener.incoming().flatten() {
                std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
            }
        });
        listening.recv().unwrap();
    }

    /// Waits until `to` is reachable from `from`. This may need several attempts, for example because a packet is lost.
    fn becomes_reachable(network: &Network, from: &str, to: &str) -> bool {
        let deadline = Instant::now() + WAIT_MAX;
        while Instant::now() < deadline {
            if reachable(network, from, to) {
                return true;
            }
        }
        false
    }

    #[test]
    #[ignore = "needs root"]
    fn faults_are_applied_and_healed_without_affecting_clients() {
        let network = Network::for_test(&["a", "b", "c"]).expect("a network");
        ["a", "b", "c"].iter().for_each(|name| echo(&network, name));
        let all = |network: &Network| becomes_reachable(network, "a", "b") && becomes_reachable(network, "b", "a");
        assert!(all(&network));
        // A cut in one direction prevents new connections in both.
        let cut = Fault::one_way("a", "b");
        network.apply(&cut).unwrap();
        assert!(!reachable(&network, "a", "b") && !reachable(&network, "b", "a"));
        assert!(becomes_reachable(&network, "a", "c") && becomes_reachable(&network, "b", "c"));
        network.heal(&cut).unwrap();
        assert!(all(&network));
        assert!(network.heal(&cut).is_err(), "the fault was already healed");

        let isolated = Fault::isolated("a", &["b", "c"]);
        network.apply(&isolated).unwrap();
        let server: SocketAddr = network.peer_address("a").parse().unwrap();
        let mut client = TcpStream::connect_timeout(&server, WAIT_MAX).expect("the client is not cut off");
        assert!(!reachable(&network, "a", "b") && !reachable(&network, "c", "a"));
        network.heal(&isolated).unwrap();

        // A reset also affects established connections.
        client.write_all(b"x").unwrap();
        client.read_exact(&mut [0]).unwrap();
        let reset = Fault::firewall_resets("a");
        network.apply(&reset).unwrap();
        client.write_all(b"x").unwrap();
        assert!(client.read_exact(&mut [0]).is_err());
        network.heal(&reset).unwrap();

        for fault in [Fault::loss(&["a", "b", "c"], 20), Fault::narrow(&["a", "b"], 1_000)] {
            network.apply(&fault).unwrap();
            network.heal(&fault).unwrap();
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn a_relay_delays_both_directions() {
        let network = Network::for_test(&["a", "b"]).expect("a network");
        echo(&network, "b");
        network.start_relays().unwrap();
        let delay = Duration::from_millis(100);
        network.set_delay(Delay { each_way: delay, jitter: Duration::ZERO });
        let there = network.peer_address("b");
        let took = in_namespace(&network, "a", move || {
            let mut stream = TcpStream::connect(there).unwrap();
            let began = Instant::now();
            stream.write_all(b"x").unwrap();
            stream.read_exact(&mut [0]).unwrap();
            began.elapsed()
        });
        let took = took.join().unwrap();
        assert!(took >= 2 * delay && took < WAIT_MAX, "{took:?}");
    }

    #[test]
    #[ignore = "needs root"]
    fn dropping_a_network_removes_everything() {
        let network = Network::for_test(&["a"]).expect("a network");
        let (prefix, link) = (network.prefix.clone(), network.client_link.clone());
        assert!(namespaces().unwrap().iter().any(|name| name.starts_with(&prefix)));
        drop(network);
        assert!(!namespaces().unwrap().iter().any(|name| name.starts_with(&prefix)));
        assert!(ip(&["link", "show", "dev", &link]).is_err());
    }
}
