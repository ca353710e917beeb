//! What only the rounds with [`Plan::harsh`](crate::soak::Plan::harsh) do.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;
use understudy_api::status::present_and_future_voters;
use understudy_api::v1::{MemberState, MemberStatus, StatusResponse};

use super::sites::{LOSSES, ORDER_TIME};
use super::{PAUSE_AFTER_HEAL, POLL, RECENT, Round, Target};
use crate::cluster::WAIT_MAX;
use crate::soak::alive::{Broken, must_accept_writes};
use crate::soak::fault::Fault;
use crate::soak::flapping::Flapping;
use crate::soak::promises;
use crate::view::View;

const FLAPPING_PHASES_MS: [u64; 3] = [1_200, 2_500, 4_000];
/// The possible sizes of a commit that is under way when a fault begins.
const COMMIT_BYTES: [usize; 2] = [60_000, 250_000];

impl Round<'_> {
    /// The cluster never settles meanwhile, so its members and their files stay as they are.
    pub(super) async fn inject_faults_while_flapping(&mut self, end: Instant) -> Result<()> {
        let name = self.random.pick(&self.scenario.cluster.expected());
        let kind = self.random.pick(&LOSSES);
        let phase = Duration::from_millis(self.random.pick(&FLAPPING_PHASES_MS));
        println!("{}  {name} comes and goes by a {}, for {phase:?} each", self.time_of_day(), kind.name());
        self.report.count("flapping");
        self.leaving = Some(name.clone());
        self.flapping = Some(Flapping::new(name, kind, phase));

        while Instant::now() < end {
            self.one_fault().await?;
            self.keep_checking(PAUSE_AFTER_HEAL).await?;
            self.await_due_write().await?;
        }

        self.leaving = None;
        self.flapping.take().context("no node comes and goes")?.end(&mut self.scenario.cluster)?;
        self.last_change = self.scenario.workload.recorder.now();
        self.settle().await
    }

    /// Waits for a write, as long as the cluster must accept one.
    pub(super) async fn await_due_write(&mut self) -> Result<()> {
        while self.write_gap() > RECENT && self.must_accept_writes().await {
            self.keep_checking(RECENT / 2).await?;
        }
        Ok(())
    }

    /// The fault that follows may give this commit any outcome.
    pub(super) async fn begin_large_commit(&mut self, at: &Target) -> Result<()> {
        let bytes = self.random.pick(&COMMIT_BYTES);
        let client = self.scenario.cluster.client(&at.name, WAIT_MAX).forwarded();
        tokio::spawn(async move { client.commit(promises::commit_of(bytes)).await });
        self.large_bytes += bytes;
        self.report.count("large-commit-with-fault");
        self.keep_checking(POLL).await
    }

    /// Checks a switchover, one other promise, and those for thin links.
    pub(super) async fn check_promises(&mut self) -> Result<()> {
        let status = self.quiet_status().await?;
        self.switch_over(&status).await?;
        match self.random.below(3) {
            0 => self.stop_the_primary().await?,
            1 => self.lose_any_node().await?,
            _ => self.replicate_large_commit().await?,
        }
        if self.plan.surroundings.has_thin_link() {
            self.load_thin_links().await?;
        }

        self.last_change = self.scenario.workload.recorder.now();
        self.settle().await
    }

    /// Waits until no standby has a backlog, and the last fault and the last order of the operator have no effect any more.
    async fn quiet_status(&mut self) -> Result<StatusResponse> {
        let deadline = Instant::now() + self.wait_max();
        loop {
            let before = self.writable_status().await?;
            // A primary whose clock is behind leaves a scheduled switchover to the next one.
            if !before.scheduled.is_empty() {
                self.scenario.cluster.client(&before.primary, WAIT_MAX).schedule_switchover("", None).await.ok();
            }
            self.keep_checking(ORDER_TIME + 2 * self.plan.surroundings.latency()).await?;
            self.settle().await?;
            let after = self.writable_status().await?;

            let flushed = before.members.iter().map(|member| member.flush_lsn).max().unwrap_or_default();
            let with_data = self.scenario.cluster.with_data();
            let is_behind = |member: &MemberStatus| with_data.contains(&member.name) && member.flush_lsn < flushed;
            if after.generation == before.generation
                && after.scheduled.is_empty()
                && !after.members.iter().any(is_behind)
            {
                return Ok(after);
            }
            ensure!(Instant::now() < deadline, "the cluster keeps changing without a fault: {after:?}");
        }
    }

    async fn switch_over(&mut self, status: &StatusResponse) -> Result<()> {
        let is_healthy = |member: &&MemberStatus| {
            member.state() == MemberState::Streaming && member.problem.is_empty() && member.apply_delay.is_none()
        };
        let healthy: Vec<&MemberStatus> = present_and_future_voters(status).filter(is_healthy).collect();
        if healthy.is_empty() {
            return Ok(());
        }

        let to = &self.random.pick(&healthy).name;
        println!("{}  a switchover from {} to {to}", self.time_of_day(), status.primary);
        let refusal = promises::switch_over(&self.scenario.cluster, &status.primary, to).await?;
        self.report.count(if refusal.is_some() { "switchover-refused" } else { "switchover" });
        Ok(())
    }

    async fn stop_the_primary(&mut self) -> Result<()> {
        self.settle().await?;
        let status = self.writable_status().await?;
        let killed = Broken { nodes: BTreeSet::from([status.primary.clone()]), ..Broken::default() };
        if !must_accept_writes(&self.scenario.cluster.voters(), &status, &killed) {
            return Ok(());
        }

        println!("{}  {} (primary) is stopped in order", self.time_of_day(), status.primary);
        self.report.count("orderly-stop");
        promises::stop_and_start(&mut self.scenario, &status.primary, self.plan.bound).await
    }

    /// Acts as soon as the status allows it, which may be before the cluster has settled.
    async fn lose_any_node(&mut self) -> Result<()> {
        let names = self.scenario.cluster.expected();
        let verdict = |view: &View| {
            let status = view.primary().filter(|status| status.writable)?;
            let is_final = status.tolerates_for_writes > 0 || view.settled(&names, self.plan.options.listed).is_some();
            is_final.then(|| status.clone())
        };
        let status = self.scenario.cluster.wait_for("a settled cluster", WAIT_MAX, verdict).await?;
        if status.tolerates_for_writes == 0 {
            return Ok(());
        }

        let any = self.random.pick(&names);
        let name = self.random.pick(&[any, status.primary]);
        let mut fault = Fault::of_node(self.random.pick(&LOSSES), &name, &names);
        println!("{}  the status says that any node may fail; {}", self.time_of_day(), fault.text);
        self.report.count("node-loss-with-promise");

        fault.begin(&mut self.scenario.cluster, self.disks)?;
        let resumed = promises::writes_resume(&self.scenario, self.plan.bound).await;
        resumed.with_context(|| format!("the status has said that {name} may fail"))?;
        fault.heal(&mut self.scenario.cluster, self.disks)
    }

    /// The archive makes the primary fill a segment with padding again and again.
    async fn load_thin_links(&mut self) -> Result<()> {
        self.last_change = self.scenario.workload.recorder.now();
        self.settle().await?;
        let primary = self.writable_status().await?.primary;
        let archive = self.scenario.cluster.data_dir(&primary).with_file_name("archive");
        self.turn("archive_timeout", "5s").await?;
        self.turn("archive_url", &archive.display().to_string()).await?;

        let primary = self.quiet_status().await?.primary;
        println!("{}  a batch job at {primary}, with an archive", self.time_of_day());
        self.report.count("batch-job");
        self.large_bytes += promises::THIN_LINK_BYTES;
        promises::write_beside_batch_job(&self.scenario.cluster, &primary, &self.plan.surroundings).await?;
        if promises::doctor_notices_held_writes(&self.scenario.cluster, &primary).await? {
            self.report.count("doctor-with-held-writes");
        }
        Ok(())
    }

    async fn replicate_large_commit(&mut self) -> Result<()> {
        self.settle().await?;
        let primary = self.writable_status().await?.primary;
        println!("{}  a large commit at {primary}", self.time_of_day());
        self.report.count("large-commit");
        promises::replicate_large_commit(&self.scenario.cluster, &primary).await
    }
}
