//! The faults of the soak: the seed determines a [`Fault`], which is then started and healed.

use anyhow::{Context, Result};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use understudy_testkit::random::Random;

use super::alive::Broken;
use super::disks::Disks;
use crate::cluster::{Cluster, DiskFault};
use crate::disk::{Frozen, SmallDisk};
use crate::network::{self, Rule, Traffic};

/// The send rate of a node on a slow network.
const SLOW_KBIT_PER_S: u32 = 1_000;
const LOSS_PERCENT: u8 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
pub enum Kind {
    /// Kill the process (SIGKILL)
    Kill,
    /// Suspend the process (SIGSTOP, later SIGCONT)
    Freeze,
    /// Cut the network between nodes
    Cut,
    /// Drop the packets in one direction only
    OneWay,
    /// Drop the packets to a node's server port; the connections that the node opens itself keep working
    Port,
    /// Drop one kind of traffic to a node: Raft, heartbeats or WAL
    Traffic,
    /// Refuse connections to a node
    Refuse,
    /// Slow links down or drop some packets
    Slow,
    /// Fill disks up
    FullDisk,
    /// Freeze disks: writes do not return
    HungDisk,
    /// Pass only small packets, as with a wrong MTU
    SmallPackets,
}

impl Kind {
    /// The kinds that a cluster with default settings overcomes in 10 s.
    pub fn usual() -> Vec<Self> {
        Self::value_variants().iter().copied().filter(|kind| *kind != Self::SmallPackets).collect()
    }

    /// The name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    /// Whether it stops nodes from working. The other kinds affect the network between them.
    pub fn stops_nodes(self) -> bool {
        matches!(self, Self::Kill | Self::Freeze | Self::FullDisk | Self::HungDisk)
    }

    /// Whether this kind of fault needs [`Disks`].
    pub fn needs_disk(self) -> bool {
        matches!(self, Self::FullDisk | Self::HungDisk)
    }
}

/// A node that a fault may affect.
#[derive(Debug, Clone)]
pub struct Target {
    pub name: String,
    /// The name with the role, as in "n1 (primary)".
    pub label: String,
}

/// A fault that lasts until it is healed.
#[derive(Debug)]
pub struct Fault {
    pub kind: Kind,
    pub nodes: Vec<String>,
    /// Describes the fault in the output.
    pub text: String,
    network: network::Fault,
    /// Frozen disks; dropping them unfreezes the disks. A process that writes to a frozen disk cannot be killed.
    hung: Vec<Frozen>,
}

impl Fault {
    /// Chooses a random fault that affects some of `targets`, which are in the order primary, Raft leader, others.
    /// `names` are all nodes.
    ///
    /// Every fault takes the same number of random numbers. A seed therefore gives the same faults for the same roles,
    /// whichever nodes have them.
    pub fn draw(random: &mut Random, kinds: &[Kind], targets: &[Target], names: &[String]) -> Fault {
        let kind = random.pick(kinds);
        let first = random.pick(&[0, 0, 0, 1, 1, 2]) % targets.len();
        let count = random.pick(&[1, 1, 1, 2, targets.len()]).min(targets.len());
        let variant = random.pick(&[0, 1, 2]);

        let targets: Vec<&Target> = targets[first..].iter().chain(&targets[..first]).collect();
        let others_than = |hit: &[&Target]| -> Vec<&str> {
            names.iter().map(String::as_str).filter(|name| hit.iter().all(|target| target.name != *name)).collect()
        };
        let (node, others) = (targets[0].name.as_str(), others_than(&targets[..1]));
        let other = targets.get(1).map(|target| target.name.as_str()).or(others.first().copied()).unwrap_or(node);
        let all: Vec<&str> = targets.iter().map(|target| target.name.as_str()).collect();
        let (one, several) = (&targets[..1], &targets[..count]);

        let (hit, verb, network) = match (kind, variant) {
            (Kind::Kill, _) => (several, "killed NODES", network::Fault::none()),
            (Kind::Freeze, _) => (several, "froze NODES", network::Fault::none()),
            (Kind::FullDisk, _) => (several, "filled the disks of NODES", network::Fault::none()),
            (Kind::HungDisk, _) => (several, "froze the disks of NODES", network::Fault::none()),
            (Kind::Cut, 0) => (one, "cut NODES off from all others", network::Fault::isolated(node, &others)),
            (Kind::Cut, 1) => (one, "cut the link between NODES and OTHER", network::Fault::both_ways(node, other)),
            (Kind::Cut, _) => {
                let side = &targets[..targets.len().min(2)];
                let rest = others_than(side);
                let cut = side.iter().map(|target| network::Fault::isolated(&target.name, &rest));
                (side, "cut NODES off from the rest", cut.fold(network::Fault::none(), network::Fault::and))
            }
            (Kind::OneWay, 0) => {
                (one, "dropped all packets from the others to NODES", network::Fault::no_inbound(node, &others))
            }
            (Kind::OneWay, 1) => {
                (one, "dropped all packets from NODES to the others", network::Fault::no_outbound(node, &others))
            }
            (Kind::OneWay, _) => (one, "dropped all packets from NODES to OTHER", network::Fault::one_way(node, other)),
            (Kind::Port, _) => (
                one,
                "dropped all packets to the server port of NODES",
                network::Fault::unanswered(node, &others, None),
            ),
            (Kind::Traffic, variant) => {
                let (traffic, verb) = match Traffic::ALL[variant] {
                    Traffic::Raft => (Traffic::Raft, "dropped Raft messages to NODES"),
                    Traffic::Mesh => (Traffic::Mesh, "dropped heartbeats to NODES"),
                    Traffic::Replication => (Traffic::Replication, "dropped WAL requests to NODES"),
                };
                (one, verb, network::Fault::unanswered(node, &others, Some(traffic)))
            }
            (Kind::Refuse, _) => (one, "refused all connections to NODES", network::Fault::refused(node, &others)),
            (Kind::SmallPackets, 0) => {
                let there = network::Fault::only_small_packets(node, &[other]);
                let back = network::Fault::only_small_packets(other, &[node]);
                (one, "dropped large packets between NODES and OTHER", there.and(back))
            }
            (Kind::SmallPackets, _) => {
                (one, "dropped large packets from NODES", network::Fault::only_small_packets(node, &others))
            }
            (Kind::Slow, 0) if targets.len() > 1 => {
                (&targets[..], "dropped 10% of the packets between NODES", network::Fault::loss(&all, LOSS_PERCENT))
            }
            (Kind::Slow, 1) => {
                (&targets[..], "limited NODES to 1 Mbit/s each", network::Fault::narrow(&all, SLOW_KBIT_PER_S))
            }
            (Kind::Slow, _) => (one, "limited NODES to 1 Mbit/s", network::Fault::narrow(&[node], SLOW_KBIT_PER_S)),
        };
        let labels = hit.iter().map(|target| target.label.as_str()).collect::<Vec<_>>().join(" and ");
        let labels = if hit.len() == names.len() { "all nodes" } else { &labels };
        let text = verb.replace("NODES", labels).replace("OTHER", other);
        Fault { kind, nodes: hit.iter().map(|target| target.name.clone()).collect(), text, network, hung: Vec::new() }
    }

    /// Hits all `nodes` of a site at once. After a cut, they still reach each other and the clients. `names` are all nodes.
    pub fn of_site(kind: Kind, site: &str, nodes: Vec<String>, names: &[String]) -> Fault {
        let text = format!("lost site {site} with {} by a {}", nodes.join(" and "), kind.name());
        Self::loss(kind, nodes, names, text)
    }

    /// Like [`Fault::of_site`], for one node.
    pub fn of_node(kind: Kind, name: &str, names: &[String]) -> Fault {
        Self::loss(kind, vec![name.to_owned()], names, format!("lost {name} by a {}", kind.name()))
    }

    fn loss(kind: Kind, nodes: Vec<String>, names: &[String], text: String) -> Fault {
        let rest: Vec<&str> = names.iter().filter(|name| !nodes.contains(name)).map(String::as_str).collect();
        let cuts = nodes.iter().filter(|_| kind == Kind::Cut).map(|node| network::Fault::isolated(node, &rest));
        let network = cuts.fold(network::Fault::none(), network::Fault::and);
        Fault { kind, nodes, text, network, hung: Vec::new() }
    }

    pub fn begin(&mut self, cluster: &mut Cluster, disks: &Disks) -> Result<()> {
        let mut nodes = self.nodes.iter();
        match self.kind {
            Kind::Kill => nodes.try_for_each(|name| cluster.kill9(name)),
            Kind::Freeze => nodes.try_for_each(|name| cluster.freeze(name)),
            Kind::FullDisk => nodes
                .filter(|name| !cluster.set_disk_fault(name, DiskFault::Full, true))
                .try_for_each(|name| disk(disks, name)?.fill(0)),
            Kind::HungDisk => {
                let is_real = |name: &&String| !cluster.set_disk_fault(name, DiskFault::Hung, true);
                self.hung = nodes.filter(is_real).map(|name| disk(disks, name)?.freeze()).collect::<Result<_>>()?;
                Ok(())
            }
            Kind::Cut | Kind::OneWay | Kind::Port | Kind::Traffic | Kind::Refuse | Kind::Slow | Kind::SmallPackets => {
                cluster.set_fault(&self.network, true)
            }
        }
    }

    pub fn heal(mut self, cluster: &mut Cluster, disks: &Disks) -> Result<()> {
        let mut nodes = self.nodes.iter();
        match self.kind {
            Kind::Kill => nodes.try_for_each(|name| cluster.start_node(name)),
            Kind::Freeze => nodes.try_for_each(|name| cluster.thaw(name)),
            Kind::FullDisk => nodes
                .filter(|name| !cluster.set_disk_fault(name, DiskFault::Full, false))
                .try_for_each(|name| disk(disks, name)?.give_back()),
            Kind::HungDisk => {
                for name in nodes {
                    cluster.set_disk_fault(name, DiskFault::Hung, false);
                }
                self.hung.clear();
                Ok(())
            }
            Kind::Cut | Kind::OneWay | Kind::Port | Kind::Traffic | Kind::Refuse | Kind::Slow | Kind::SmallPackets => {
                cluster.set_fault(&self.network, false)
            }
        }
    }

    /// The nodes whose send rate the fault limits.
    pub fn narrowed(&self) -> impl Iterator<Item = &str> {
        let rules = self.network.rules.iter();
        rules.filter_map(|rule| if let Rule::Narrow { at, .. } = rule { Some(at.as_str()) } else { None })
    }

    /// Adds the nodes and links that the fault breaks.
    pub fn add_to(&self, broken: &mut Broken) {
        if self.kind.stops_nodes() {
            broken.nodes.extend(self.nodes.iter().cloned());
        }
        for rule in &self.network.rules {
            let link = match rule {
                Rule::Drop { at, from } | Rule::DropLarge { at, from } | Rule::Lose { at, from, .. } => (from, at),
                Rule::Reset(inbound) | Rule::Discard(inbound) => {
                    let Some(from) = &inbound.from else { continue };
                    (from, &inbound.at)
                }
                // The link is slow, but it delivers all packets.
                Rule::Narrow { .. } => continue,
            };
            broken.links.insert((link.0.clone(), link.1.clone()));
        }
    }
}

fn disk<'a>(disks: &'a Disks, name: &str) -> Result<&'a SmallDisk> {
    disks.get(name).with_context(|| format!("{name} has no disk of its own"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KINDS: [Kind; 6] = [Kind::Kill, Kind::Cut, Kind::OneWay, Kind::Port, Kind::Traffic, Kind::Slow];

    fn drawn(seed: u64, order: [&str; 3]) -> Vec<Fault> {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let target = |name: &str| Target { name: name.to_owned(), label: name.to_owned() };
        let mut random = Random::new(seed);
        (0..200).map(|_| Fault::draw(&mut random, &KINDS, &order.map(target), &names)).collect()
    }

    #[test]
    fn a_seed_gives_the_same_faults_for_the_same_roles() {
        let texts = |faults: Vec<Fault>| faults.into_iter().map(|fault| fault.text).collect::<Vec<_>>();
        let first = texts(drawn(7, ["n1", "n2", "n3"]));
        let moved = texts(drawn(7, ["n2", "n3", "n1"]));
        let renamed =
            |text: &String| text.replace("n3", "x").replace("n2", "n3").replace("n1", "n2").replace('x', "n1");
        assert_eq!(first.iter().map(renamed).collect::<Vec<_>>(), moved);
        assert_ne!(first, texts(drawn(8, ["n1", "n2", "n3"])));
    }

    #[test]
    fn every_fault_affects_a_node_and_names_it() {
        for fault in drawn(1, ["n1", "n2", "n3"]) {
            let is_named = |name: &String| fault.text.contains(name) || fault.text.contains("all nodes");
            assert!(!fault.nodes.is_empty() && fault.nodes.iter().all(is_named), "{fault:?}");
            let mut broken = Broken::default();
            fault.add_to(&mut broken);
            let is_slow = fault.text.contains("Mbit");
            assert_eq!(broken == Broken::default(), is_slow, "{fault:?}");
            assert_eq!(fault.narrowed().count(), if is_slow { fault.nodes.len() } else { 0 }, "{fault:?}");
        }
    }
}
