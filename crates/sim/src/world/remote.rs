//! How a test controls the nodes of its world.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::cluster::{Control, DiskFault};
use cluster_tests::network::Fault;
use parking_lot::Mutex;
use understudy_types::Position;

use crate::disk::Disk;
use crate::network::Network;

pub(super) type Flags = BTreeMap<String, String>;

/// The settings that these arguments of the server stand for. A flag without a value sets `true`.
pub(super) fn flags(arguments: &[String]) -> Flags {
    let mut flags = BTreeMap::new();
    let mut last = None;
    for argument in arguments {
        match argument.strip_prefix("--") {
            Some(flag) => {
                let name = flag.replace('-', "_");
                flags.insert(name.clone(), "true".to_owned());
                last = Some(name);
            }
            None => {
                if let Some(name) = last.take() {
                    flags.insert(name, argument.clone());
                }
            }
        }
    }
    flags
}

/// What the test asks for while it runs. It happens before the next step.
#[derive(Debug, Default)]
pub(super) struct Wishes {
    /// Each with its settings.
    pub start: Vec<(String, Flags)>,
    pub kill: Vec<String>,
    pub terminate: Vec<String>,
    pub freeze: Vec<String>,
    pub thaw: Vec<String>,
    pub has_reverted: bool,
    /// The acknowledged commits that are not checked yet.
    pub durable: Vec<Position>,
    /// The nodes that run or are frozen, as of the last step.
    pub running: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Remote {
    pub network: Arc<Network>,
    pub disks: BTreeMap<String, Arc<Disk>>,
    pub wishes: Arc<Mutex<Wishes>>,
    pub latency: Duration,
}

impl Remote {
    fn wish(&self, wish: impl FnOnce(&mut Wishes)) {
        wish(&mut self.wishes.lock());
    }
}

impl Control for Remote {
    fn start(&self, name: &str, arguments: &[String]) {
        self.wish(|wishes| {
            wishes.start.push((name.to_owned(), flags(arguments)));
            wishes.running.insert(name.to_owned());
        });
    }

    fn kill(&self, name: &str) {
        self.wish(|wishes| {
            wishes.kill.push(name.to_owned());
            wishes.running.remove(name);
        });
    }

    fn terminate(&self, name: &str) {
        self.wish(|wishes| wishes.terminate.push(name.to_owned()));
    }

    fn freeze(&self, name: &str) {
        self.wish(|wishes| wishes.freeze.push(name.to_owned()));
    }

    fn thaw(&self, name: &str) {
        self.wish(|wishes| wishes.thaw.push(name.to_owned()));
    }

    fn is_running(&self, name: &str) -> bool {
        let mut is_running = false;
        self.wish(|wishes| is_running = wishes.running.contains(name));
        is_running
    }

    fn set_disk_fault(&self, name: &str, fault: DiskFault, is_active: bool) {
        self.disks[name].set_fault(fault, is_active);
    }

    fn note_revert(&self) {
        self.wish(|wishes| wishes.has_reverted = true);
    }

    fn note_durable(&self, commit: Position) {
        self.wish(|wishes| wishes.durable.push(commit));
    }

    fn latency(&self) -> Duration {
        self.latency
    }

    fn set_fault(&self, fault: &Fault, is_active: bool) {
        self.network.set_fault(fault, is_active);
    }
}
