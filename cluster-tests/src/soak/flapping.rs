//! A node that comes and goes, as in a crash loop or behind a loose cable.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

use super::disks::Disks;
use super::fault::{Fault, Kind};
use crate::cluster::Cluster;

#[derive(Debug)]
pub struct Flapping {
    pub name: String,
    /// A kill, a freeze or a cut.
    kind: Kind,
    /// How long the node is away, and then how long it is back.
    phase: Duration,
    next_change: Instant,
    away: Option<Fault>,
}

impl Flapping {
    pub fn new(name: String, kind: Kind, phase: Duration) -> Self {
        Self { name, kind, phase, next_change: Instant::now(), away: None }
    }

    /// Lets the node go or return if its phase is over.
    pub fn advance(&mut self, cluster: &mut Cluster) -> Result<()> {
        if Instant::now() < self.next_change {
            return Ok(());
        }
        self.next_change = Instant::now() + self.phase;

        match self.away.take() {
            Some(fault) => fault.heal(cluster, &Disks::new()),
            None => {
                let fault = Fault::of_node(self.kind, &self.name, &cluster.names());
                self.away.insert(fault).begin(cluster, &Disks::new())
            }
        }
    }

    /// The node returns and stays.
    pub fn end(self, cluster: &mut Cluster) -> Result<()> {
        self.away.map_or(Ok(()), |fault| fault.heal(cluster, &Disks::new()))
    }
}
