//! One round of the soak: injects faults into a cluster under load, checks that writes resume in time, and checks the
//! recorded history at the end.

mod copies;
mod harsh;
mod members;
mod sites;

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use tokio::time::Instant;
use understudy_testkit::random::Random;

use super::alive::{Broken, must_accept_writes};
use super::disks::Disks;
use super::fault::{Fault, Kind, Target};
use super::flapping::Flapping;
use super::operator::{Restarts, operate};
use super::{Plan, Report};
use crate::cluster::WAIT_MAX;
use crate::history::Nanos;
use crate::scenario::Scenario;
use crate::verify;

/// The interval between two checks that clients can write.
const POLL: Duration = Duration::from_millis(100);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between two checks for servers that have exited by themselves.
const RESTART_INTERVAL: Duration = Duration::from_secs(1);
/// The possible durations of a fault, in seconds. The long ones show whether the other nodes take over.
const FAULT_SECONDS: [u64; 6] = [1, 2, 4, 7, 12, 18];
/// In a harsh round, a fault of this duration lasts until writes have resumed, because the bound is longer than any fault.
const LONG_FAULT: Duration = Duration::from_secs(7);
/// While the last write is this recent, there is no outage.
const RECENT: Duration = Duration::from_secs(1);
/// The interval between two status requests during an outage that the faults excuse.
const EXCUSED_POLL: Duration = Duration::from_secs(1);
/// The pause between a heal and the next fault, if the next fault does not wait until all nodes are back.
const PAUSE_AFTER_HEAL: Duration = Duration::from_secs(1);
/// After an outage that is too long, the soak waits this long for the next write, so that the report shows whether
/// writes resume at all.
const EXTRA_WAIT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct ActiveFault {
    fault: Fault,
    since: Instant,
    /// The UTC time of day, as in the servers' logs.
    begun_at: String,
    /// The longest time without a write during this fault.
    gap: Duration,
}

/// The state of a round.
pub struct Round<'a> {
    plan: &'a Plan,
    report: &'a mut Report,
    disks: &'a Disks,
    random: Random,
    /// Declared before `scenario` and therefore dropped first: servers cannot be killed while their disks are frozen.
    active: Vec<ActiveFault>,
    scenario: Scenario,
    /// When a fault last started or was healed. A write gap counts from here at the earliest.
    last_change: Nanos,
    last_restart_check: Instant,
    /// Nodes that may exit by themselves, because their disks failed after the cluster was last settled.
    may_exit: BTreeSet<String>,
    /// The nodes that are being replaced or reverted, fetch their data again, move or join. They need not work.
    newcomers: Vec<String>,
    /// A node that leaves the cluster, or comes and goes. It gets no faults, and is not restarted.
    leaving: Option<String>,
    /// A non-voter that may have a vote for the moment.
    extra_voter: Option<String>,
    /// Automatic failover is off.
    is_paused: bool,
    /// The status has said that writes go on during the active fault.
    is_promised: bool,
    restarts: Restarts,
    flapping: Option<Flapping>,
    /// The size of all large commits so far.
    large_bytes: usize,
    /// See [`EXCUSED_POLL`].
    excused_until: Instant,
    /// The sum of the standbys' flush LSNs behind a narrow link, and when it was first seen.
    received: (u64, Instant),
}

impl<'a> Round<'a> {
    /// Expects a settled cluster.
    pub fn new(plan: &'a Plan, report: &'a mut Report, disks: &'a Disks, mut scenario: Scenario) -> Round<'a> {
        // A round is long enough for servers to remove old WAL.
        scenario.wal_may_be_removed = true;
        let last_change = scenario.workload.recorder.now();
        let (random, active, last_restart_check, may_exit) =
            (Random::new(plan.seed), Vec::new(), Instant::now(), BTreeSet::new());
        Round {
            plan,
            report,
            disks,
            random,
            active,
            scenario,
            last_change,
            last_restart_check,
            may_exit,
            newcomers: Vec::new(),
            leaving: None,
            extra_voter: None,
            is_paused: false,
            is_promised: false,
            restarts: Restarts::default(),
            flapping: None,
            large_bytes: 0,
            excused_until: Instant::now(),
            received: (0, Instant::now()),
        }
    }

    /// Injects and heals faults until `end`, then checks the recorded history. Returns the first violation as an error.
    pub async fn run(mut self, end: Instant) -> Result<()> {
        for name in &self.plan.non_voters {
            self.scenario.cluster.start_node(name)?;
            self.report.count("non-voter");
            self.settle().await?;
        }

        if let Some(mode) = self.plan.sync_spare {
            self.turn("synchronous_standby_names", "n1, r1").await?;
            self.turn("sync_mode", mode).await?;
            self.report.count("sync-spare");
            self.settle().await?;
        }

        let first = self.scenario.workload.progress().timeline();
        // With every third seed, no operator acts meanwhile.
        let is_idle = self.plan.seed.is_multiple_of(3);
        let operating = operate(&self.scenario.cluster, self.plan, self.restarts.clone());
        let mut reports = 0;
        let verifying = verify::repeatedly(&self.scenario.cluster, &mut reports);
        let outcome = tokio::select! {
            outcome = self.inject_faults(end) => outcome,
            outcome = verifying => outcome,
            () = operating, if !is_idle => Ok(()),
        };
        let outcome = if outcome.is_ok() && self.plan.is_harsh { self.check_promises().await } else { outcome };
        let outcome = if outcome.is_ok() { self.lose_a_site().await } else { outcome };
        self.report.failovers += self.scenario.workload.progress().timeline().get() - first.get();
        outcome?;
        verify::all_members(&self.scenario.cluster).await?;
        (0..=reports).for_each(|_| self.report.count("verify"));
        let verdict = self.scenario.check_history().await?;
        for (request, count) in verdict.history.applications.counts() {
            *self.report.requests.entry(request.to_owned()).or_default() += count;
        }
        verdict.ensure_no_violations()
    }

    async fn inject_faults(&mut self, end: Instant) -> Result<()> {
        let mut joining = self.plan.options.joining.clone();
        joining.retain(|name| !self.plan.non_voters.contains(name));
        let mut is_settled = true;
        // The server may be a release in which this is not the default.
        if self.plan.any_node {
            self.turn("forward_to_primary", "on").await?;
        }
        if self.plan.has_flapping_node {
            return self.inject_faults_while_flapping(end).await;
        }
        while Instant::now() < end {
            match self.random.pick(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]) {
                0 | 1 if is_settled && !self.replaceable().is_empty() => {
                    self.change_a_member().await?;
                    continue;
                }
                8 | 9 if is_settled && !self.plan.non_voters.is_empty() => {
                    self.move_a_vote().await?;
                    continue;
                }
                2 if is_settled => self.set_automatic_failover(false).await?,
                3 | 4 if is_settled && self.scenario.cluster.voters_with_data().len() > 1 => {
                    self.use_a_snapshot().await?;
                    continue;
                }
                5 | 6 if is_settled && self.scenario.cluster.voters_with_data().len() > 1 => {
                    self.damage_a_file().await?;
                    continue;
                }
                7 if is_settled && self.scenario.cluster.voters_with_data().len() > 1 => {
                    self.hide_files_for_a_while().await?;
                    continue;
                }
                _ => {}
            }
            if self.random.pick(&[true, false])
                && let Some(name) = joining.pop()
            {
                self.let_join(&name);
                self.report.count("join");
                self.scenario.cluster.start_node(&name)?;
                println!("{}  {name} joins", self.time_of_day());
                self.newcomers = vec![name];
            }
            self.begin_fault().await?;
            if self.random.pick(&[true, false, false, false]) {
                self.begin_fault().await?;
            }
            while !self.active.is_empty() {
                self.heal_first()?;
                self.keep_checking(PAUSE_AFTER_HEAL).await?;
            }
            if self.is_paused {
                // A restarted primary must go on as the primary.
                if self.random.pick(&[true, false]) {
                    self.settle().await?;
                }
                self.set_automatic_failover(true).await?;
                self.report.count("pause");
            }
            is_settled = self.random.pick(&[true, true, false]);
            if is_settled {
                self.settle().await?;
            }
        }
        self.settle().await
    }

    /// The nodes without an active fault: the primary first, then the Raft leader.
    async fn targets(&self) -> Vec<Target> {
        let view = self.scenario.cluster.view().await;
        let latest = view.latest();
        let primary = latest.map(|answer| answer.primary.clone()).unwrap_or_default();
        let leader = latest.and_then(|answer| answer.raft.as_ref()).map(|raft| raft.leader.clone()).unwrap_or_default();
        let hit: BTreeSet<&String> = self.active.iter().flat_map(|active| &active.fault.nodes).collect();
        let mut names = self.scenario.cluster.expected();
        names.retain(|name| !hit.contains(name) && self.leaving.as_ref() != Some(name));
        names.sort_by_key(|name| (*name != primary, *name != leader));
        let label = |name: &String| match (*name == primary, *name == leader) {
            (true, _) => format!("{name} (primary)"),
            (_, true) => format!("{name} (Raft leader)"),
            _ => name.clone(),
        };
        names.into_iter().map(|name| Target { label: label(&name), name }).collect()
    }

    async fn begin_fault(&mut self) -> Result<()> {
        let targets = self.targets().await;
        if self.plan.is_harsh
            && self.random.pick(&[true, false, false])
            && let Some(first) = targets.first()
        {
            self.begin_large_commit(first).await?;
        }
        self.begin_fault_at(&targets).await
    }

    /// The first targets are the most likely ones.
    async fn begin_fault_at(&mut self, targets: &[Target]) -> Result<()> {
        let duration = Duration::from_secs(self.random.pick(&FAULT_SECONDS));
        if targets.is_empty() {
            return Ok(());
        }
        let names = self.scenario.cluster.expected();
        let fault = Fault::draw(&mut self.random, &self.plan.kinds, targets, &names);
        self.inject(fault, duration).await?;
        if self.plan.is_harsh && duration >= LONG_FAULT {
            self.await_due_write().await?;
        }
        Ok(())
    }

    /// Starts the fault, and checks for `duration` that clients can write.
    async fn inject(&mut self, mut fault: Fault, duration: Duration) -> Result<()> {
        self.restart_ended()?;
        fault
            .begin(&mut self.scenario.cluster, self.disks)
            .with_context(|| format!("cannot start the fault: {}", fault.text))?;
        *self.report.faults.entry(fault.kind).or_default() += 1;
        if fault.kind == Kind::FullDisk {
            self.scenario.workload.recorder.with(|history| history.applications.may_lose_slots = true);
        }
        if fault.kind.needs_disk() {
            self.may_exit.extend(fault.nodes.iter().cloned());
        }
        self.active.push(ActiveFault {
            fault,
            since: Instant::now(),
            begun_at: self.time_of_day(),
            gap: Duration::ZERO,
        });
        self.last_change = self.scenario.workload.recorder.now();
        self.keep_checking(duration).await
    }

    fn heal_first(&mut self) -> Result<()> {
        let ActiveFault { fault, since, begun_at, gap } = self.active.remove(0);
        let text = fault.text.clone();
        fault.heal(&mut self.scenario.cluster, self.disks).with_context(|| format!("cannot heal the fault: {text}"))?;
        self.last_change = self.scenario.workload.recorder.now();
        let (lasted, gap) = (since.elapsed().as_secs_f64(), gap.as_secs_f64());
        println!("{begun_at}  {text} for {lasted:.0} s; longest write gap {gap:.1} s");
        Ok(())
    }

    /// A majority must work.
    async fn turn(&mut self, setting: &str, value: &str) -> Result<()> {
        let names = self.scenario.cluster.expected();
        let deadline = Instant::now() + WAIT_MAX;
        for name in names.iter().cycle() {
            let client = self.scenario.cluster.client(name, MEMBERS_TIMEOUT);
            let Err(refusal) = client.set_settings(&[(setting, value)]).await else { break };
            ensure!(Instant::now() < deadline, "{setting} cannot be turned {value}: {refusal}");
            self.check_writes().await?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    async fn set_automatic_failover(&mut self, is_on: bool) -> Result<()> {
        let value = if is_on { "on" } else { "off" };
        self.turn("automatic_failover", value).await?;
        if is_on {
            // Nobody had to replace the primary until now.
            self.last_change = self.scenario.workload.recorder.now();
        }
        self.is_paused = !is_on;
        println!("{}  automatic failover is {value}", self.time_of_day());
        Ok(())
    }

    /// Checks for `duration` that clients can write.
    async fn keep_checking(&mut self, duration: Duration) -> Result<()> {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            self.check_writes().await?;
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until all nodes are back.
    async fn settle(&mut self) -> Result<()> {
        let (names, deadline) = (self.scenario.cluster.expected(), Instant::now() + self.wait_max());
        loop {
            self.check_writes().await?;
            let view = self.scenario.cluster.view().await;
            if view.settled(&names, self.plan.options.listed).is_some() {
                if self.plan.sync_spare.is_some() && !self.newcomers.is_empty() {
                    // Commits may have waited for the spare until now.
                    self.last_change = self.scenario.workload.recorder.now();
                }
                self.may_exit.clear();
                self.newcomers.clear();
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "clients can write, but not all nodes are back {} s after the last fault; status of the nodes:\n{view}",
                self.wait_max().as_secs()
            );
            tokio::time::sleep(POLL + self.plan.surroundings.latency() / 2).await;
        }
    }

    /// How long the large commits may hold up an election, and then again the next commit or a seed.
    fn backlog_time(&self) -> Duration {
        2 * self.plan.surroundings.sending_time(self.large_bytes)
    }

    fn wait_max(&self) -> Duration {
        WAIT_MAX + self.backlog_time()
    }

    /// Fails if clients have not written for too long although the cluster must accept writes.
    async fn check_writes(&mut self) -> Result<()> {
        self.restart_ended()?;
        if let Some(flapping) = &mut self.flapping {
            flapping.advance(&mut self.scenario.cluster)?;
        }
        let gap = self.write_gap();
        for active in &mut self.active {
            active.gap = active.gap.max(gap);
        }

        // Asks all nodes for their status, so it is only done when the result matters.
        let harmless = if self.flapping.is_some() { 2 * RECENT } else { self.plan.bound.min(*self.longest()) };
        if gap > harmless && Instant::now() >= self.excused_until {
            if self.is_promised || self.must_accept_writes().await {
                *self.longest() = gap.max(*self.longest());
                if !self.is_transferring_wal().await && gap > self.plan.bound + self.backlog_time() {
                    return self.fail_with_outage(gap).await;
                }
            } else if self.is_paused || self.flapping.is_some() {
                // An operator or the returning node may allow an election at any time. The cluster then needs the usual time.
                self.last_change = self.scenario.workload.recorder.now();
            } else {
                self.excused_until = Instant::now() + EXCUSED_POLL;
            }
        }
        Ok(())
    }

    /// Whether the primary's link is narrow, and standbys still receive WAL. INV-ALIVE allows for that time: a call of the batch job
    /// can keep such a link busy for longer than the bound, and the other clients give each write only a second.
    async fn is_transferring_wal(&mut self) -> bool {
        let narrowed = Vec::from_iter(self.active.iter().flat_map(|active| active.fault.narrowed()));
        if narrowed.is_empty() {
            return false;
        }

        let view = self.scenario.cluster.view().await;
        let Some(status) = view.latest().filter(|status| narrowed.contains(&status.primary.as_str())) else {
            return false;
        };
        let standbys = status.members.iter().filter(|member| member.name != status.primary);
        let received = standbys.map(|member| member.flush_lsn).sum();
        if received != self.received.0 {
            self.received = (received, Instant::now());
        }
        self.received.1.elapsed() < self.plan.bound
    }

    /// The field of the report for the current situation: with or without active faults.
    fn longest(&mut self) -> &mut Duration {
        if self.active.is_empty() { &mut self.report.longest_after } else { &mut self.report.longest_during }
    }

    /// The time since the last acknowledged write or the last change of the faults, whichever is later.
    fn write_gap(&self) -> Duration {
        let progress = self.scenario.workload.progress();
        let last = progress.acknowledged.values().map(|acknowledged| acknowledged.last).max().unwrap_or_default();
        Duration::from_nanos(self.scenario.workload.recorder.now().saturating_sub(last.max(self.last_change)))
    }

    async fn must_accept_writes(&self) -> bool {
        let mut broken = Broken { nodes: self.newcomers.iter().cloned().collect(), ..Broken::default() };
        broken.nodes.extend(self.restarts.unfinished(self.plan.bound, Instant::now()));
        broken.nodes.extend(self.flapping.iter().map(|flapping| flapping.name.clone()));
        for active in &self.active {
            active.fault.add_to(&mut broken);
        }
        let view = self.scenario.cluster.view().await;
        let voters = Vec::from_iter(self.scenario.cluster.voters().into_iter().chain(self.extra_voter.clone()));
        view.latest().is_some_and(|latest| must_accept_writes(&voters, latest, &broken))
    }

    /// Returns the error for a violation of INV-ALIVE, which also says whether writes resumed later.
    async fn fail_with_outage(&self, gap: Duration) -> Result<()> {
        let during: Vec<&str> = self.active.iter().map(|active| active.fault.text.as_str()).collect();
        let when = if during.is_empty() { "no active fault".to_owned() } else { during.join("; ") };
        let (now, at, view) = (Instant::now(), self.time_of_day(), self.scenario.cluster.view().await);
        let outcome = match self.scenario.workload.wait_more(1, 0, EXTRA_WAIT).await {
            Ok(_) => format!("the next write came {:.1} s later", now.elapsed().as_secs_f64()),
            Err(_) => format!("no write came in the next {} s either", EXTRA_WAIT.as_secs()),
        };
        let gap = gap.as_secs_f64();
        bail!("INV-ALIVE violated at {at}: no write for {gap:.1} s ({when}); {outcome}; status of the nodes:\n{view}")
    }

    /// Restarts servers that have exited by themselves, as a process supervisor does. Only servers with failed disks
    /// may exit.
    fn restart_ended(&mut self) -> Result<()> {
        if self.last_restart_check.elapsed() < RESTART_INTERVAL {
            return Ok(());
        }
        self.last_restart_check = Instant::now();
        let killed = self.active.iter().filter(|active| active.fault.kind == Kind::Kill);
        let killed: BTreeSet<&String> = killed.flat_map(|active| &active.fault.nodes).collect();
        let must_run = |name: &&String| !killed.contains(name) && self.leaving.as_ref() != Some(*name);
        for name in self.scenario.cluster.expected().iter().filter(must_run) {
            if !self.scenario.cluster.is_running(name) {
                ensure!(
                    self.may_exit.contains(name),
                    "{name} exited unexpectedly before {}: see its log",
                    self.time_of_day()
                );
                self.scenario.cluster.start_node(name)?;
            }
        }
        Ok(())
    }

    /// The UTC time of day, as in the servers' logs.
    fn time_of_day(&self) -> String {
        let now = (self.plan.time)().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        format!("{:02}:{:02}:{:02}", now / 3600 % 24, now / 60 % 60, now % 60)
    }
}
