//! Runs a cluster under a workload, from the start to the final checks.
//!
//! All fault tests have the same structure: start a cluster and clients that write and read all the time, inject the
//! fault, remove it, and check the result. All nodes must return, the recorded history must satisfy the invariants, and
//! the WAL files must be equal.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;
use understudy_types::Lsn;

use crate::checker::{self, Violation};
use crate::cluster::{Cluster, Options, WAIT_MAX};
use crate::history::{Consistency, History, Read};
use crate::ledger::LedgerViolation;
use crate::recorder::read;
use crate::transfers::count;
use crate::workload::{Load, Workload};
use crate::{applications, audit};

/// The number of operations that tests usually wait for before and after a fault, so that the load is running again.
pub const SOME: u64 = 200;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const VIOLATIONS_SHOWN: usize = 20;

/// A cluster with running clients.
#[derive(Debug)]
pub struct Scenario {
    pub cluster: Cluster,
    pub workload: Workload,
    /// Whether nodes may have removed old WAL. The remaining WAL then does not contain every commit.
    pub wal_may_be_removed: bool,
    /// The number of operations to wait for before the checks, so that the load is running again.
    pub some: u64,
}

/// The result of a scenario.
#[derive(Debug, Clone)]
pub struct Verdict {
    pub history: History,
    pub audit: audit::Findings,
    /// The number of acknowledged commits that are missing.
    pub lost: usize,
    /// The number of commits that were applied twice.
    pub duplicated: usize,
    /// All violations, including lost and duplicate commits.
    pub violations: Vec<String>,
}

impl Scenario {
    /// Starts a cluster of three nodes with default settings, and the clients.
    pub async fn start() -> Result<Scenario> {
        Self::start_with(&Options::default()).await
    }

    /// Starts a cluster with these options, and the clients.
    pub async fn start_with(options: &Options) -> Result<Scenario> {
        Self::with_cluster(Cluster::start(options).await?).await
    }

    /// Like [`Scenario::start_with`], for a test that needs the clients' writes while it waits for something else.
    pub async fn start_with_full_load(options: &Options) -> Result<Scenario> {
        let load = Load { is_always_full: true, ..Load::default() };
        Self::with_load(Cluster::start(options).await?, load, SOME).await
    }

    /// Starts the clients on an existing cluster.
    pub async fn with_cluster(cluster: Cluster) -> Result<Scenario> {
        Self::with_load(cluster, Load::default(), SOME).await
    }

    /// Starts these clients on an existing cluster. See [`Scenario::some`].
    pub async fn with_load(cluster: Cluster, load: Load, some: u64) -> Result<Scenario> {
        cluster.wait_settled().await?;
        let workload = Workload::start(&cluster, load);
        workload.wait_more(some, some, WAIT_MAX).await?;
        Ok(Self { cluster, workload, wal_may_be_removed: false, some })
    }

    /// Waits for a primary that accepts writes and returns its name.
    pub async fn primary(&self) -> Result<String> {
        self.cluster.wait_for("a primary that takes writes", WAIT_MAX, |view| view.writable_primary()).await
    }

    /// Like [`Scenario::check_history`], but a violation is an error.
    pub async fn verdict(self) -> Result<Verdict> {
        let verdict = self.check_history().await?;
        verdict.ensure_no_violations()?;
        Ok(verdict)
    }

    /// Waits until all nodes are back and the clients have continued for a while, then stops the clients and checks the
    /// recorded history and the WAL files. All nodes that are not excluded must be running.
    pub async fn check_history(self) -> Result<Verdict> {
        let Scenario { cluster, workload, wal_may_be_removed, some } = self;
        workload.wait_more(some, some, WAIT_MAX).await?;
        cluster.wait_settled().await?;
        workload.wait_more(some, some, WAIT_MAX).await?;
        let (load, recorder) = (workload.load.clone(), workload.recorder.clone());
        let mut history = workload.stop().await?;
        let highest = history.highest();
        let applied = caught_up(&cluster, highest).await?;
        let primary = cluster.wait_settled().await?;
        for key in load.keys() {
            let read = async |node: &str| final_read(&recorder, &cluster, node, &key, Consistency::Linearizable).await;
            history.finals.push(at_primary(&cluster, read).await?);
            for name in cluster.with_data() {
                history.finals.push(final_read(&recorder, &cluster, &name, &key, Consistency::Eventual).await?);
            }
        }
        let accounts = async |node: &str, consistency| {
            let counted = count(&recorder, node, &cluster.client(node, READ_TIMEOUT), consistency).await;
            counted.with_context(|| format!("cannot read the accounts at {node} after the test"))
        };
        let read = async |node: &str| accounts(node, Consistency::Linearizable).await;
        history.ledger.finals.push(at_primary(&cluster, read).await?);
        for name in cluster.with_data() {
            history.ledger.finals.push(accounts(&name, Consistency::Eventual).await?);
        }
        let (timelines, audit) = audit::audit(&cluster, &primary, applied).await?;
        history.add_timelines(timelines);
        let verdict = Verdict::of(history, audit, wal_may_be_removed);
        if verdict.violations.is_empty() {
            cluster.finish().await?;
        }
        Ok(verdict)
    }
}

/// Waits until every node has applied all acknowledged commits. Returns the LSN up to which all nodes have applied.
pub async fn caught_up(cluster: &Cluster, highest: Lsn) -> Result<Lsn> {
    let names = cluster.with_data();
    let all = |view: &crate::view::View| {
        let applied = view.applied();
        let least = names.iter().map(|name| applied.get(name).copied()).min().flatten()?;
        (least >= highest).then_some(least)
    };
    cluster.wait_for(&format!("all nodes to apply up to {highest}"), WAIT_MAX, all).await
}

/// Asks the primary. After a fault, a late election may interrupt that.
async fn at_primary<T>(cluster: &Cluster, ask: impl AsyncFn(&str) -> Result<T>) -> Result<T> {
    let until = Instant::now() + WAIT_MAX;
    loop {
        let primary = cluster.wait_settled().await?;
        match ask(&primary).await {
            Err(error) if Instant::now() >= until => return Err(error),
            Err(_) => {}
            answer => return answer,
        }
    }
}

async fn final_read(
    recorder: &crate::recorder::Recorder,
    cluster: &Cluster,
    node: &str,
    key: &str,
    consistency: Consistency,
) -> Result<Read> {
    let client = cluster.client(node, READ_TIMEOUT);
    read(recorder, node, &client, key, consistency)
        .await
        .with_context(|| format!("cannot read {key} at {node} after the test"))
}

impl Verdict {
    fn of(history: History, audit: audit::Findings, wal_may_be_removed: bool) -> Verdict {
        let broken = checker::check(&history);
        let others = history.writes.iter().filter_map(|w| Some((w.returned, w.acknowledgement()?.position.lsn)));
        let money = history.ledger.check(others.chain(history.applications.completed()));
        let lost = broken.iter().filter(|violation| matches!(violation, Violation::Lost { .. })).count()
            + money.iter().filter(|violation| matches!(violation, LedgerViolation::Lost { .. })).count();
        let twice = broken.iter().filter(|violation| matches!(violation, Violation::AppliedTwice { .. })).count()
            + money.iter().filter(|violation| matches!(violation, LedgerViolation::AppliedTwice { .. })).count();
        let duplicated = audit.duplicated.len() + twice;
        let mut violations: Vec<String> = broken.iter().map(ToString::to_string).collect();
        violations.extend(money.iter().map(ToString::to_string));
        violations.extend(applications::check(&history).iter().map(ToString::to_string));
        violations.extend(audit.duplicated.iter().map(|commit| format!("the WAL contains a commit twice: {commit:?}")));
        if !audit.identical() {
            violations.push(format!("the WAL files differ: {:?}", audit.differences));
        }
        if !wal_may_be_removed && audit.commits < history.acknowledged() as u64 {
            violations.push(format!(
                "the WAL has {} commits, but {} were acknowledged",
                audit.commits,
                history.acknowledged()
            ));
        }
        Verdict { history, audit, lost, duplicated, violations }
    }

    /// Returns an error if there is a violation; otherwise prints a summary.
    pub fn ensure_no_violations(&self) -> Result<()> {
        let Verdict { history, audit, violations, .. } = self;
        let shown = violations.iter().take(VIOLATIONS_SHOWN).map(String::as_str).collect::<Vec<_>>().join("\n");
        ensure!(violations.is_empty(), "{} violations:\n{shown}", violations.len());
        println!(
            "{} commits acknowledged, including {} transfers; {} reads, {} account scans; {} timelines; {} WAL segments compared",
            history.acknowledged(),
            history.ledger.acknowledged().count(),
            history.reads.len(),
            history.ledger.snapshots.iter().filter(|snapshot| snapshot.complete).count(),
            history.timelines.switches().len(),
            audit.segments
        );
        Ok(())
    }
}
