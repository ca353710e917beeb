//! Describes network faults as values.

use super::Traffic;

/// A network fault that lasts until it is healed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    pub rules: Vec<Rule>,
}

/// A part of a fault that is configured at one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rule {
    /// Drops all packets from one node.
    Drop { at: String, from: String },
    /// Drops the packets from one node that are larger than [`Rule::SMALL_PACKET_BYTES`].
    DropLarge { at: String, from: String },
    /// Drops each packet from one node with this probability.
    Lose {
        at: String,
        from: String,
        /// 0 to 100.
        percent: u8,
    },
    /// Answers packets to a server's port with a TCP reset, also on established connections.
    Reset(Inbound),
    /// Drops packets to a server's port, also on established connections. Connections that the server's node opened
    /// itself keep working.
    Discard(Inbound),
    /// Limits the send rate of a node.
    Narrow { at: String, kbit_per_s: u32 },
}

impl Rule {
    pub const SMALL_PACKET_BYTES: usize = 1_400;
}

/// Packets to a server's port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inbound {
    pub at: String,
    /// The sending node; `None` for all senders, including clients.
    pub from: Option<String>,
    /// The kind of traffic; `None` for all. Needs [`super::Network::mark_traffic`].
    pub traffic: Option<Traffic>,
}

impl Fault {
    /// A fault without effect, for tests that cause a problem in another way, such as a [`super::Delay`].
    pub fn none() -> Fault {
        Fault { rules: Vec::new() }
    }

    /// Cuts the link between two nodes in one direction.
    pub fn one_way(from: &str, to: &str) -> Fault {
        Fault { rules: vec![Rule::Drop { at: to.to_owned(), from: from.to_owned() }] }
    }

    /// Cuts the link between two nodes in both directions.
    pub fn both_ways(one: &str, other: &str) -> Fault {
        Self::one_way(one, other).and(Self::one_way(other, one))
    }

    /// Cuts a node off from the others. Clients can still reach it.
    pub fn isolated(node: &str, others: &[&str]) -> Fault {
        others.iter().fold(Self::none(), |fault, other| fault.and(Self::both_ways(node, other)))
    }

    /// Drops all packets from the others to a node.
    pub fn no_inbound(node: &str, others: &[&str]) -> Fault {
        others.iter().fold(Self::none(), |fault, other| fault.and(Self::one_way(other, node)))
    }

    /// Drops all packets from a node to the others.
    pub fn no_outbound(node: &str, others: &[&str]) -> Fault {
        others.iter().fold(Self::none(), |fault, other| fault.and(Self::one_way(node, other)))
    }

    /// Drops the large packets from a node to the others, as a wrong MTU does.
    pub fn only_small_packets(node: &str, others: &[&str]) -> Fault {
        Fault {
            rules: others.iter().map(|at| Rule::DropLarge { at: (*at).to_owned(), from: node.to_owned() }).collect(),
        }
    }

    /// Drops packets between these nodes at random.
    pub fn loss(names: &[&str], percent: u8) -> Fault {
        let pairs =
            names.iter().flat_map(|at| names.iter().map(move |from| (at, from))).filter(|(at, from)| at != from);
        let lose = |(at, from): (&&str, &&str)| Rule::Lose { at: (*at).to_owned(), from: (*from).to_owned(), percent };
        Fault { rules: pairs.map(lose).collect() }
    }

    /// Simulates a firewall that answers all packets to a server with a TCP reset.
    pub fn firewall_resets(node: &str) -> Fault {
        Fault { rules: vec![Rule::Reset(Inbound { at: node.to_owned(), from: None, traffic: None })] }
    }

    /// Simulates a firewall that drops all packets to a server.
    pub fn firewall_drops(node: &str) -> Fault {
        Fault { rules: vec![Rule::Discard(Inbound { at: node.to_owned(), from: None, traffic: None })] }
    }

    /// Refuses the other nodes' connections to a server. Clients and the server's own connections are not affected.
    pub fn refused(node: &str, others: &[&str]) -> Fault {
        Fault { rules: Inbound::of_each(node, others, None).map(Rule::Reset).collect() }
    }

    /// Like [`Fault::refused`], but drops the packets: all of them, or one kind of traffic.
    pub fn unanswered(node: &str, others: &[&str], traffic: Option<Traffic>) -> Fault {
        Fault { rules: Inbound::of_each(node, others, traffic).map(Rule::Discard).collect() }
    }

    /// Limits the send rate of each of these nodes.
    pub fn narrow(names: &[&str], kbit_per_s: u32) -> Fault {
        Fault { rules: names.iter().map(|at| Rule::Narrow { at: (*at).to_owned(), kbit_per_s }).collect() }
    }

    pub fn and(mut self, other: Fault) -> Fault {
        self.rules.extend(other.rules);
        self
    }
}

impl Inbound {
    fn of_each(node: &str, others: &[&str], traffic: Option<Traffic>) -> impl Iterator<Item = Inbound> {
        others.iter().map(move |other| Inbound { at: node.to_owned(), from: Some((*other).to_owned()), traffic })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the link that a rule cuts, as (from, to).
    fn pair(rule: &Rule) -> Option<(&str, &str)> {
        match rule {
            Rule::Drop { at, from } => Some((from, at)),
            Rule::DropLarge { .. } | Rule::Lose { .. } | Rule::Reset(_) | Rule::Discard(_) | Rule::Narrow { .. } => {
                None
            }
        }
    }

    fn dropped(fault: &Fault) -> Vec<(&str, &str)> {
        fault.rules.iter().filter_map(pair).collect()
    }

    #[test]
    fn cuts_drop_the_packets_of_the_right_links() {
        assert_eq!(dropped(&Fault::both_ways("a", "b")), [("a", "b"), ("b", "a")]);
        assert_eq!(dropped(&Fault::no_outbound("a", &["b", "c"])), [("a", "b"), ("a", "c")]);
        assert_eq!(dropped(&Fault::no_inbound("a", &["b", "c"])), [("b", "a"), ("c", "a")]);
        assert_eq!(dropped(&Fault::isolated("a", &["b", "c"])), [("a", "b"), ("b", "a"), ("a", "c"), ("c", "a")]);
    }

    #[test]
    fn loss_affects_every_pair_of_nodes() {
        assert_eq!(Fault::loss(&["a", "b", "c"], 10).rules.len(), 6);
    }
}
