//! The loss of a whole site. If the status has said that writes go on, they must.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::Instant;
use understudy_api::v1::StatusResponse;

use super::{POLL, RECENT, Round};
use crate::cluster::WAIT_MAX;
use crate::soak::fault::{Fault, Kind};
use crate::view::member;

/// The last order of an operator takes effect within this time.
pub(super) const ORDER_TIME: Duration = Duration::from_secs(2);
const LOSS_TIME_MIN: Duration = Duration::from_secs(4);
/// The ways to lose a site or a node.
pub(super) const LOSSES: [Kind; 3] = [Kind::Kill, Kind::Freeze, Kind::Cut];

impl Round<'_> {
    /// Does nothing in a cluster without sites. No operator may act meanwhile, because the promise is about the present state.
    pub(super) async fn lose_a_site(&mut self) -> Result<()> {
        let mut kinds = LOSSES.to_vec();
        kinds.retain(|kind| self.plan.kinds.contains(kind));
        if kinds.is_empty() || self.writable_status().await?.site_losses.is_empty() {
            return Ok(());
        }

        self.keep_checking(ORDER_TIME).await?;
        self.settle().await?;
        let before = self.writable_status().await?;
        if self.random.pick(&[true, true, false]) {
            self.follow_advice(&before).await?;
        }

        let kind = self.random.pick(&kinds);
        self.lose_and_heal(kind).await?;

        // The cluster counts as settled only with all standbys on the sync list.
        let rule = before.sync.context("no sync rule")?.synchronous_standby_names;
        self.turn("synchronous_standby_names", &rule).await?;
        self.settle().await
    }

    async fn follow_advice(&mut self, status: &StatusResponse) -> Result<()> {
        let Some(loss) = status.site_losses.iter().find(|loss| !loss.settings.is_empty()) else { return Ok(()) };
        for setting in &loss.settings {
            let (name, value) = setting.split_once('=').context("a setting without a value")?;
            self.turn(name, value).await?;
            println!("{}  {setting}, as advised", self.time_of_day());
        }

        self.report.count("site-advice");
        self.keep_checking(ORDER_TIME + self.plan.surroundings.latency()).await
    }

    async fn lose_and_heal(&mut self, kind: Kind) -> Result<()> {
        let status = self.writable_status().await?;
        let any = self.random.pick(&Vec::from_iter(&status.members));
        let site = &self.random.pick(&[any, member(&status, &status.primary).context("no primary")?]).site;
        let loss = status.site_losses.iter().find(|loss| loss.site == *site).context("a site was not rehearsed")?;
        println!("{}  the status says: without {site}, {}", self.time_of_day(), loss.outcome);

        self.is_promised = loss.writes_continue;
        self.report.count("site-loss");
        if self.is_promised {
            self.report.count("site-loss-with-promise");
        }

        let nodes = status.members.iter().filter(|member| member.site == *site).map(|member| member.name.clone());
        let fault = Fault::of_site(kind, site, nodes.collect(), &self.scenario.cluster.expected());
        self.inject(fault, LOSS_TIME_MIN).await?;
        while self.is_promised && self.write_gap() > RECENT {
            self.keep_checking(POLL).await?;
        }

        self.is_promised = false;
        self.heal_first()
    }

    pub(super) async fn writable_status(&mut self) -> Result<StatusResponse> {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let view = self.scenario.cluster.view().await;
            if let Some(status) = view.primary().filter(|status| status.writable) {
                return Ok(status.clone());
            }
            ensure!(Instant::now() < deadline, "no primary accepts writes; status of the nodes:\n{view}");
            self.keep_checking(POLL).await?;
        }
    }
}
