//! The scenes with distance, thin links and slow flushes, which need the simulation.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::{Instant, sleep};

use super::{BACK_WITHIN, Case, PAUSE_AFTER_HEAL, Scene, others};
use crate::cluster::{DiskFault, WAIT_MAX};
use crate::network::{Fault, Rule};
use crate::node_client::{put_request, random_request_id};
use crate::soak::fault::Kind;
use crate::soak::flapping::Flapping;
use crate::soak::surroundings::{Link, Surroundings};
use crate::soak::{BOUND_BEYOND_TIMEOUT, promises};
use crate::wait;

/// A `primary_timeout` above `wal_sender_timeout`, so that standbys reconnect before it has passed.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(6);
const SLOW_FLUSH: Duration = Duration::from_millis(150);
const FAR: Link = Link { round_trip: Duration::from_millis(300), kbit_per_s: None };
/// The least `primary_timeout` that the manual allows for [`FAR`].
pub(super) const FAR_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Two standbys share 1 Mbit/s.
const THIN: Link = Link { round_trip: Duration::from_millis(20), kbit_per_s: Some(500) };
/// With the default timeout, the node counts as gone each time, and returns within the 3 s that standbys have to connect.
const FLAPPING_PHASE: Duration = Duration::from_millis(1_200);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(100);

impl Scene {
    /// `None` for the scenes of the other modules.
    pub fn surroundings(self) -> Option<Surroundings> {
        let rack = Surroundings::default();
        match self {
            Self::DistantStandby => {
                Some(rack.with_link("n1", "n3", FAR).with_link("n2", "n3", FAR).with_flush("n3", SLOW_FLUSH))
            }
            Self::StopBesideSlowStandby | Self::StopBesideHungStandby => {
                Some(rack.with_link("n2", "n3", FAR).with_flush("n2", SLOW_FLUSH))
            }
            Self::ThinLinks => Some(rack.with_link("n1", "n2", THIN).with_link("n1", "n3", THIN)),
            Self::RetryAfterRestart
            | Self::BlackHole { .. }
            | Self::CutOffWithNonVoter
            | Self::OnlyNonVoterStreams
            | Self::VoteOfOnlyCopy => Some(rack),
            Self::PrimaryCutOff
            | Self::UnreachableLeader { .. }
            | Self::OnlyCompleteCopy
            | Self::NoStreams
            | Self::NoStreamsAnywhere
            | Self::UnrecordedSyncList
            | Self::NoRaftMessages
            | Self::NoStreamsFromNewPrimary
            | Self::RestartBehindFirewall
            | Self::NoStreamsAndNoRaft
            | Self::ActionOnHungDisk
            | Self::ForgetfulWitness
            | Self::LateWalDisks => None,
        }
    }
}

impl Case {
    pub(super) async fn retry_after_restart(self) -> Result<()> {
        let Case { mut scenario, primary, .. } = self;
        let cluster = &mut scenario.cluster;
        let standby = if primary == "n1" { "n2" } else { "n1" };
        let request = put_request(random_request_id(), b"order", b"paid");
        let old = cluster.view().await.timeline();

        cluster.kill9(standby)?;
        let first = cluster.client(&primary, COMMIT_TIMEOUT).commit(request.clone()).await;
        ensure!(first.is_err(), "a commit was acknowledged without the standby");

        cluster.kill9(&primary)?;
        sleep(PAUSE_AFTER_HEAL).await;
        cluster.start_node(&primary)?;
        cluster.wait_for("a promotion", WAIT_MAX, |view| (view.timeline() > old).then_some(())).await?;
        sleep(PAUSE_AFTER_HEAL).await;
        let second = cluster.client(&primary, COMMIT_TIMEOUT).commit(request.clone()).await;
        ensure!(second.is_err(), "a retry was acknowledged without the standby");

        cluster.start_node(standby)?;
        let third = cluster.client(&cluster.wait_settled().await?, BACK_WITHIN).commit(request).await?;
        ensure!(third.already_done, "the first attempt was not written");
        scenario.verdict().await.map(drop)
    }

    pub(super) async fn distant_standby(mut self) -> Result<()> {
        self.move_leader_off("n3").await?;
        for to in ["n3", "n2"] {
            self.switch_over(to).await?;
        }
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn stop_beside_slow_standby(mut self) -> Result<()> {
        self.move_leader_off("n2").await?;
        promises::stop_and_start(&mut self.scenario, "n1", BACK_WITHIN).await?;
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn stop_beside_hung_standby(mut self) -> Result<()> {
        self.move_leader_off("n2").await?;
        let cluster = &mut self.scenario.cluster;
        let leader = cluster.client("n3", BACK_WITHIN);

        cluster.terminate("n1")?;
        wait::until("the handover", async || Ok(leader.status().await?.election)).await?;
        cluster.set_disk_fault("n2", DiskFault::Hung, true);
        wait::until("n1 to stop", async || Ok((!cluster.is_running("n1")).then_some(()))).await?;
        cluster.set_disk_fault("n2", DiskFault::Hung, false);

        promises::writes_resume(&self.scenario, BACK_WITHIN).await.context("n1 has stopped in order")?;
        self.scenario.cluster.start_node("n1")?;
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn thin_links(self) -> Result<()> {
        self.switch_over("n1").await?;
        promises::replicate_large_commit(&self.scenario.cluster, "n1").await?;
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn black_hole(mut self, has_flapping_node: bool) -> Result<()> {
        let names = self.scenario.cluster.names();
        let third =
            names.iter().find(|name| **name != self.primary && **name != self.leader).context("a third node")?;
        let mut flapping = Flapping::new(third.clone(), Kind::Kill, FLAPPING_PHASE);
        let fault = Fault::only_small_packets(&self.primary, &others(&names, &self.primary));
        let old = self.timeline();

        self.apply(&fault)?;
        let bound = LONG_TIMEOUT + BOUND_BEYOND_TIMEOUT;
        let deadline = Instant::now() + bound;
        // The commits of the workload can pass for a long time, because most of their packets are small.
        let large = put_request(random_request_id(), b"large", &[0; 10 * Rule::SMALL_PACKET_BYTES]);
        let answer = self.scenario.cluster.client(&self.primary, COMMIT_TIMEOUT).commit(large).await;
        ensure!(answer.is_err(), "a commit was acknowledged although it cannot reach a standby");

        while self.timeline() == old && Instant::now() < deadline {
            if has_flapping_node {
                flapping.advance(&mut self.scenario.cluster)?;
            }
            sleep(POLL).await;
        }
        flapping.end(&mut self.scenario.cluster)?;

        if self.timeline() == old {
            // The flapping node may win, and be killed before it has acknowledged a commit. That is a second fault, after which the
            // first primary can be elected again.
            let history = self.scenario.cluster.client(&self.leader, BACK_WITHIN).history().await?;
            let has_flapping_node_won = has_flapping_node
                && history.entries.iter().any(|entry| entry.timeline > old.get() && entry.node == *third);
            ensure!(has_flapping_node_won, "INV-ALIVE: a primary whose WAL reaches nobody was not replaced");
            self.scenario.workload.wait_timeline_after(old, bound).await?;
        }

        self.heal(&fault)?;
        self.scenario.verdict().await.map(drop)
    }

    /// Makes n1 the primary and the third node the Raft leader, which then hears of the seal of `slow` last.
    async fn move_leader_off(&mut self, slow: &str) -> Result<()> {
        self.switch_over("n1").await?;
        let cluster = &mut self.scenario.cluster;
        if cluster.client("n1", BACK_WITHIN).status().await?.raft.is_some_and(|raft| raft.leader == slow) {
            cluster.kill9(slow)?;
            cluster.exclude(slow);
            cluster.wait_unlisted(slow).await?;
            cluster.wait_settled().await?;
            cluster.start_node(slow)?;
        }
        cluster.wait_settled().await.map(drop)
    }

    /// Does nothing if `to` is the primary.
    async fn switch_over(&self, to: &str) -> Result<()> {
        let cluster = &self.scenario.cluster;
        let primary = cluster.wait_settled().await?;
        if primary != to {
            let refusal = promises::switch_over(cluster, &primary, to).await?;
            ensure!(refusal.is_none(), "a switchover to {to} was refused: {refusal:?}");
        }
        cluster.wait_settled().await.map(drop)
    }
}
