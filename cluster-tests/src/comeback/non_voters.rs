//! The scenes in which a non-voter, or a member that is to become one, is all that a primary has left (INV-NON-VOTER).

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use understudy_api::v1::Consistency;

use super::{BACK_WITHIN, Case, others};
use crate::network::{Fault, Rule, Traffic};
use crate::node_client::{put_request, random_request_id};

pub(super) const NON_VOTER: &str = "r1";
/// Shorter than a failover, and far longer than a call takes.
const CALL_TIMEOUT: Duration = Duration::from_millis(800);

impl Case {
    pub(super) async fn cut_off_with_non_voter(mut self) -> Result<()> {
        let primary = self.let_non_voter_join().await?;
        let cluster = &self.scenario.cluster;
        let voters = cluster.voters();
        let rest = others(&voters, &primary);
        let partition = Fault::isolated(&primary, &rest).and(Fault::isolated(NON_VOTER, &rest));
        let old = self.timeline();

        self.apply(&partition)?;
        let next = self.fails_over(old, "two voters of three did not elect a primary").await?;
        cluster.client(&next, BACK_WITHIN).commit(put_request(random_request_id(), b"order", b"paid")).await?;
        let read = cluster.client(&primary, CALL_TIMEOUT).get(b"order", Consistency::Linearizable).await;
        ensure!(read.is_err(), "INV-LINEAR: a non-voter has confirmed the old primary, which answers {read:?}");

        self.heal(&partition)?;
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn only_non_voter_streams(mut self) -> Result<()> {
        let primary = self.let_non_voter_join().await?;
        let cluster = &self.scenario.cluster;
        let voters = cluster.voters();
        let no_streams = Fault::unanswered(&primary, &others(&voters, &primary), Some(Traffic::Replication));

        self.apply(&no_streams)?;
        let request = put_request(random_request_id(), b"order", b"paid");
        let commit = cluster.client(&primary, CALL_TIMEOUT).commit(request).await;
        ensure!(commit.is_err(), "INV-DURABLE: a commit was acknowledged that only a non-voter has");

        self.heal(&no_streams)?;
        self.scenario.verdict().await.map(drop)
    }

    pub(super) async fn vote_of_only_copy(mut self) -> Result<()> {
        let cluster = &self.scenario.cluster;
        let names = cluster.names();
        let primary = self.primary.clone();
        let at_primary = cluster.client(&primary, CALL_TIMEOUT);
        let listed = at_primary.status().await?.sync.context("a sync list")?.members;
        let holder = listed.into_iter().find(|name| *name != self.leader).context("a sync standby")?;
        let mut rest = others(&names, &primary);
        rest.retain(|name| *name != holder);
        let no_streams = Fault::only_small_packets(&primary, &rest);

        self.apply(&no_streams)?;
        at_primary.commit(put_request(random_request_id(), b"order", &[0; 10 * Rule::SMALL_PACKET_BYTES])).await?;
        cluster.client(&self.leader, CALL_TIMEOUT / 2).set_vote(&holder, false).await.ok();
        for name in [&primary, &holder] {
            self.scenario.cluster.kill9(name)?;
        }
        self.heal(&no_streams)?;

        // The others must wait for one of the two, so this is expected to time out.
        self.scenario.workload.wait_timeline_after(self.timeline(), BACK_WITHIN).await.ok();
        for name in [&primary, &holder] {
            self.scenario.cluster.start_node(name)?;
        }
        let next = self.scenario.cluster.wait_settled().await?;
        let read = self.scenario.cluster.client(&next, BACK_WITHIN).get(b"order", Consistency::Linearizable).await?;
        ensure!(read.value.is_some(), "INV-DURABLE: the commit has left with the vote of {holder}");
        self.scenario.verdict().await.map(drop)
    }

    /// Returns the primary.
    async fn let_non_voter_join(&mut self) -> Result<String> {
        self.scenario.cluster.start_node(NON_VOTER)?;
        self.scenario.cluster.wait_settled().await
    }
}
