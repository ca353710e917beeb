//! Marks the connections between nodes by their kind of traffic, so that a fault can affect one kind only.
//!
//! The nodes share one port, but each kind of traffic has its own connections. The first request on a connection
//! contains the name of the gRPC service, and a firewall rule marks the connection accordingly.

use anyhow::{Result, ensure};

use super::{MOVED_PORT, Network, PEER_PORT, run_in, tools};

/// The kinds of traffic between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Traffic {
    /// Raft votes and log entries.
    Raft,
    /// Heartbeats, and confirmations of linearizable reads.
    Mesh,
    /// Streams of WAL and seeds, which the standbys open.
    Replication,
}

impl Traffic {
    pub const ALL: [Self; 3] = [Self::Raft, Self::Mesh, Self::Replication];

    /// The connection mark in the kernel.
    pub(super) fn mark(self) -> String {
        format!("{:#x}", self as u32 + 1)
    }

    /// The kind of traffic of a connection whose first request contains these bytes.
    pub fn of_request(bytes: &[u8]) -> Option<Self> {
        let digits = |path: &str| {
            let digits =
                path.trim_matches('|').as_bytes().chunks(2).map(|pair| std::str::from_utf8(pair).unwrap_or(""));
            digits.filter_map(|pair| u8::from_str_radix(pair, 16).ok()).collect::<Vec<u8>>()
        };
        let contains = |path: &&str| {
            let path = digits(path);
            bytes.windows(path.len()).any(|window| window == path)
        };
        Self::ALL.into_iter().find(|traffic| traffic.paths().iter().any(&contains))
    }

    /// The first part of the request paths, `/understudy.internal.v1.SERVICE/`, in HPACK's Huffman code (RFC 7541,
    /// appendix B).
    fn paths(self) -> &'static [&'static str] {
        match self {
            Self::Raft => &["|62daa42d884db27a5cd524b6543a17ee15f68e54|"],
            Self::Mesh => &["|62daa42d884db27a5cd524b6543a17ee15f41513|"],
            Self::Replication => &[
                "|62daa42d884db27a5cd524b6543a17ee15f696ba0c41a4c7a9|",
                "|62daa42d884db27a5cd524b6543a17ee15f714b21aa998|",
            ],
        }
    }
}

impl Network {
    /// Adds the rules that mark connections, so that faults can affect one kind of [`Traffic`]. Call this before the
    /// servers start.
    pub fn mark_traffic(&self) -> Result<()> {
        let port = format!("{PEER_PORT}:{MOVED_PORT}");
        let unmarked =
            ["-t", "mangle", "-A", "PREROUTING", "-p", "tcp", "--dport", &port, "-m", "connmark", "--mark", "0"];
        for (name, traffic) in self.hosts.keys().flat_map(|name| Traffic::ALL.map(|traffic| (name, traffic))) {
            let mark = traffic.mark();
            for path in traffic.paths() {
                let by_path = ["-m", "string", "--algo", "bm", "--hex-string", path];
                let marked = ["-j", "CONNMARK", "--set-mark", &mark];
                tools::iptables(&self.namespace(name), &[&unmarked[..], &by_path, &marked].concat())?;
            }
        }
        Ok(())
    }

    /// Returns an error unless connections of every kind have been marked. Otherwise a fault could silently have no
    /// effect.
    pub fn ensure_traffic_is_marked(&self) -> Result<()> {
        let list = |name| run_in(&self.namespace(name), "iptables", &["-t", "mangle", "-v", "-S", "PREROUTING"]);
        let rules = self.hosts.keys().map(|name| list(name)).collect::<Result<Vec<_>>>()?.concat();
        for traffic in Traffic::ALL {
            let marked = format!("--set-xmark {}/", traffic.mark());
            let is_seen = |rule: &str| rule.contains(&marked) && !rule.contains("-c 0 0 ");
            ensure!(
                rules.lines().any(is_seen),
                "no connection was marked as {traffic:?}: did the request path change?"
            );
        }
        Ok(())
    }
}
