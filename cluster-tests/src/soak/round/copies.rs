//! Accidents with a node's disk, each with another fault meanwhile (INV-ONE-PROCESS, INV-NO-REVERT, INV-ONE-FAULT).

use std::time::Duration;

use anyhow::Result;

use super::Round;
use crate::damage::{Harm, PassingFault, files_by_kind};

/// After this time, every other member has on its disk how far the node has come since the snapshot.
const SNAPSHOT_AGE_MIN: Duration = Duration::from_millis(1_500);
/// The possible times from the start of the reverted node or the clone to the fault.
const DELAYS_MS: [u64; 5] = [0, 0, 100, 400, 2_500];
/// The files that a start relies on. Segments and tables are left to the tests with real servers, because their damage may
/// stay hidden until the next one, and the final audit reads them.
const DAMAGED_KINDS: [&str; 14] = [
    "promises",
    "promises",
    "raft/N.log",
    "raft/N.log",
    "raft/N.log",
    "raft/MANIFEST-N",
    "raft/CURRENT",
    "raft/batches",
    "marks",
    "shown",
    "store/CURRENT",
    "store/MANIFEST-N",
    "wal/watermark",
    "wal/N.history",
];
/// What several nodes miss at the same time.
const HIDDEN: [&str; 8] = ["wal", "wal", "wal/watermark", "store", "store/CURRENT", "raft", "raft/CURRENT", "promises"];
const HIDDEN_SECONDS: [u64; 3] = [1, 5, 12];

impl Round<'_> {
    /// Reverts a node to a snapshot, or runs a clone of it. The cluster must be settled, so that another node has every
    /// acknowledged commit.
    pub(super) async fn use_a_snapshot(&mut self) -> Result<()> {
        let names = self.scenario.cluster.expected();
        let name = self.random.pick(&names.iter().collect::<Vec<_>>());
        self.newcomers = vec![name.clone()];
        self.kill(name).await?;
        self.scenario.cluster.take_snapshot(name)?;
        self.scenario.cluster.start_node(name)?;
        self.settle().await?;
        if self.random.pick(&[true, false, false]) {
            self.one_fault().await?;
            self.settle().await?;
        }
        self.keep_checking(SNAPSHOT_AGE_MIN + 2 * self.plan.surroundings.latency()).await?;
        self.settle().await?;

        let delay = Duration::from_millis(self.random.pick(&DELAYS_MS));
        if self.random.pick(&[true, false]) {
            println!("{}  {name} goes back to its snapshot", self.time_of_day());
            self.report.count("revert");
            self.newcomers = vec![name.clone()];
            self.kill(name).await?;
            self.scenario.cluster.revert(name)?;
            self.scenario.cluster.start_node(name)?;
            self.keep_checking(delay).await?;
            self.one_fault().await?;
            return self.settle().await;
        }
        println!("{}  a clone of {name} starts", self.time_of_day());
        self.report.count("clone");
        let clone = self.scenario.cluster.start_clone(name)?;
        self.keep_checking(delay).await?;
        self.one_fault().await?;
        self.settle().await?;
        self.scenario.cluster.kill_clone(clone)?;
        println!("{}  the clone of {name} is stopped", self.time_of_day());
        Ok(())
    }

    /// The cluster must be settled, so that another node has every acknowledged commit.
    pub(super) async fn damage_a_file(&mut self) -> Result<()> {
        let name = self.random.pick(&self.scenario.cluster.expected());
        let kind = self.random.pick(&DAMAGED_KINDS);
        let harm = self.random.pick(&Harm::ALL);
        let percent = self.random.below(100);
        let delay = Duration::from_millis(self.random.pick(&DELAYS_MS));

        self.newcomers = vec![name.clone()];
        self.kill(&name).await?;
        if let Some(path) = files_by_kind(self.scenario.cluster.data_dir(&name))?.get(kind)
            && harm.inflict(path, percent)?
        {
            println!("{}  {kind} of {name}: {harm:?} at {percent}%", self.time_of_day());
            self.report.count("damage");
            self.scenario.cluster.excuse_lost_seals();
        }

        self.scenario.cluster.start_node(&name)?;
        self.keep_checking(delay).await?;
        self.one_fault().await?;
        self.settle().await
    }

    /// INV-PROOF: a majority or all nodes start without the same files, and then with them again. The cluster must be settled.
    pub(super) async fn hide_files_for_a_while(&mut self) -> Result<()> {
        let mut victims = self.scenario.cluster.expected();
        let count = self.random.pick(&[victims.len() / 2 + 1, victims.len()]);
        while victims.len() > count {
            victims.remove(self.random.below(victims.len()));
        }
        let hidden = self.random.pick(&HIDDEN);
        let duration = Duration::from_secs(self.random.pick(&HIDDEN_SECONDS));
        println!("{}  {hidden} is away on {} for {duration:?}", self.time_of_day(), victims.join(", "));
        self.report.count("passing-fault");

        let mut faults = Vec::new();
        for name in &victims {
            self.kill(name).await?;
            let path = self.scenario.cluster.data_dir(name).join(hidden);
            if path.exists() {
                faults.push((name, PassingFault::inflict(Harm::Deleted, &path)?));
            }
        }
        self.scenario.cluster.excuse_lost_seals();
        victims.iter().try_for_each(|name| self.scenario.cluster.start_node(name))?;
        tokio::time::sleep(duration).await;

        for name in &victims {
            self.kill(name).await?;
        }
        for (name, fault) in faults {
            // Beside a healthy primary, the node has not waited for its files. It can confirm commits only after it has caught up.
            if fault.is_replaced()? {
                self.newcomers.push(name.clone());
            }
            fault.take_away()?;
        }
        victims.iter().try_for_each(|name| self.scenario.cluster.start_node(name))?;
        self.settle().await
    }

    pub(super) async fn one_fault(&mut self) -> Result<()> {
        self.begin_fault().await?;
        self.heal_first()
    }
}
