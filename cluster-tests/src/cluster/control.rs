//! What a simulation provides in place of processes, disks and a network.

use std::fmt;
use std::time::Duration;

use understudy_types::Position;

use crate::network;

/// What is wrong with a simulated disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    /// Writes do not return.
    Hung,
    /// There is no free space.
    Full,
}

/// Controls nodes that are not processes of their own, as in a simulation.
pub trait Control: fmt::Debug + Send + Sync {
    /// An unknown name stands for a clone, which runs on the host of the node that the arguments name.
    fn start(&self, name: &str, arguments: &[String]);
    fn kill(&self, name: &str);
    /// Like SIGTERM.
    fn terminate(&self, name: &str);
    fn freeze(&self, name: &str);
    fn thaw(&self, name: &str);
    /// Whether the node has neither ended nor been killed.
    fn is_running(&self, name: &str) -> bool;
    fn set_disk_fault(&self, name: &str, fault: DiskFault, is_active: bool);
    /// The disk of a stopped node goes back, and with it its promises.
    fn note_revert(&self);
    /// A client was told that the primary and the sync standbys have flushed this commit.
    fn note_durable(&self, commit: Position);
    /// How much longer clients wait for each response, because of distance and slow disks.
    fn latency(&self) -> Duration;
    /// Starts or heals a fault of the network.
    fn set_fault(&self, fault: &network::Fault, is_active: bool);
}
