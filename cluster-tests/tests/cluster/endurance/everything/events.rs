//! What happens to a site, what `doctor` must say about it, and how the operator repairs it.

use anyhow::{Result, ensure};
use cluster_tests::cluster::WAIT_MAX;
use cluster_tests::node_client::{put_request, random_request_id, refusal};
use cluster_tests::view::View;
use cluster_tests::wait::eventually;
use understudy_client::Reason;
use understudy_testkit::random::Random;

use super::all_is_well;
use super::clients::{Application, under_load};
use super::model::{Model, SHARED};
use super::site::{FIRST, Site};
use super::undos::undo_random_ranges;
use crate::backup::recovery::understudy;

const RESYNC: &str = "subscription resync shared --wait";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    RollingRestart,
    Crash,
    Outage,
    LostSlot,
    FullDisks,
    Restore,
    Promote,
    Undos,
}

impl Event {
    pub const ALL: [Self; 8] = [
        Self::RollingRestart,
        Self::Crash,
        Self::Outage,
        Self::LostSlot,
        Self::FullDisks,
        Self::Restore,
        Self::Promote,
        Self::Undos,
    ];
}

pub struct Stage<'a, 'site> {
    /// The site to which the event happens.
    pub here: &'a mut Site<'site>,
    pub there: &'a mut Site<'site>,
    pub model: &'a Model,
    pub random: &'a mut Random,
}

impl<'a, 'site> Stage<'a, 'site> {
    pub async fn play(mut self, event: Event) -> Result<()> {
        // The sites take turns in being `here`, so each one overwrites the keys of the other.
        let both = vec![self.application_here().await?, self.application_there().await?];
        match event {
            Event::RollingRestart => under_load(both, self.here.run("restart --rolling")).await.map(drop),
            Event::Crash => under_load(both, self.crash()).await,
            Event::Outage => under_load(both, self.kill_all()).await,
            Event::LostSlot => under_load(both, self.lose_slot()).await,
            Event::FullDisks => under_load(both, self.fill_disks()).await,
            Event::Restore => self.restore(both).await,
            Event::Promote => self.promote(both).await,
            Event::Undos => undo_random_ranges([self.here, self.there], self.random).await,
        }
    }

    async fn application_here(&self) -> Result<Application<'a>> {
        Application::new(self.here, 0..40, self.model, Random::new(self.random.state().rotate_left(16))).await
    }

    async fn application_there(&self) -> Result<Application<'a>> {
        Application::new(self.there, 40..80, self.model, Random::new(self.random.state().rotate_left(32))).await
    }

    /// Kills one node, perhaps in the middle of a resync.
    async fn crash(&mut self) -> Result<()> {
        if let Some(subscriber) = self.random.pick(&[None, Some(&*self.here), Some(&*self.there)]) {
            subscriber.run("subscription resync shared").await?;
        }

        let primary = self.here.cluster.wait_settled().await?;
        let names = self.here.cluster.names();
        let victim = self.random.pick(&[&primary, &primary, &names[0], &names[1], &names[2]]);
        self.here.cluster.kill9(victim)?;
        self.here.doctor_names(victim).await?;

        self.here.cluster.wait_for("a primary", WAIT_MAX, View::writable_primary).await?;
        self.here.cluster.start_node(victim)
    }

    async fn kill_all(&mut self) -> Result<()> {
        self.here.cluster.kill9_all()?;
        self.there.doctor_names("subscription shared waits").await?;
        self.here.cluster.start_all()
    }

    async fn lose_slot(&mut self) -> Result<()> {
        self.here.run("subscription pause shared").await?;
        self.there.run("config set idle_replication_slot_timeout=1s").await?;
        self.there.doctor_names("is lost").await?;
        self.there.run("config set idle_replication_slot_timeout=0").await?;

        self.here.run("subscription resume shared").await?;
        self.here.doctor_names("subscription resync").await?;
        self.here.run(RESYNC).await.map(drop)
    }

    async fn fill_disks(&mut self) -> Result<()> {
        let site = &*self.here;
        site.run("put unwanted/first value").await?;

        // A node removes WAL when its disk fills, so this may take several attempts.
        eventually("a write to be refused", async || {
            site.fill_disks()?;
            let primary =
                site.cluster.wait_for("a primary", WAIT_MAX, |view| Some(view.primary()?.primary.clone())).await?;
            let put = put_request(random_request_id(), b"unwanted/last", b"value");
            let refused = site.cluster.client(&primary, WAIT_MAX).commit(put).await.err();
            ensure!(refused.as_ref().and_then(refusal).is_some_and(|it| it.reason == Reason::NoSpace), "{refused:?}");
            Ok(())
        })
        .await?;
        site.doctor_names("disk").await?;

        site.run("delete --prefix unwanted/").await?;
        site.free_disks()?;

        // A full disk may cost a slot its WAL.
        if self.there.run("subscription wait").await.is_err() {
            println!("         the slot is lost");
            self.there.doctor_names("subscription resync").await?;
            self.there.run(RESYNC).await?;
        }
        Ok(())
    }

    /// Undoes a mistake that has reached both sites.
    async fn restore(&mut self, both: Vec<Application<'_>>) -> Result<()> {
        under_load(both, self.here.run("backup create")).await?;
        all_is_well([self.here, self.there], self.model).await?;

        self.here.run("restore-point good").await?;
        self.here.run(&format!("delete --prefix {}/", self.here.name)).await?;
        self.here.run(&format!("delete --prefix {SHARED}")).await?;
        self.here.run(&format!("put {SHARED}mistake value")).await?;
        self.there.run("subscription wait").await?;

        let system_id = self.here.system_id().await?;
        let slot = self.here.subscription().await?.slot;
        self.here.perish().await?;

        let mut next = self.here.successor()?;
        let url = self.here.archive_url();
        let dir = next.cluster.data_dir(FIRST).display().to_string();
        let source = ["--from", &url, "--system-id", &system_id, "--archive-key-file", &self.here.key_file()];
        understudy(&[&["restore", "--replace", "--to-name", "good", "--data-dir", &dir], &source[..]].concat()).await?;
        next.cluster.start_node(FIRST)?;
        self.move_to(next, &slot, "discard").await
    }

    /// Replaces the site by a standby of its archive, while the other site keeps writing.
    async fn promote(&mut self, both: Vec<Application<'_>>) -> Result<()> {
        let mut next = self.here.successor()?;
        let system_id = self.here.system_id().await?;
        let launch = next.cluster.launch_mut(FIRST);
        launch.set_flag("--standby-of", &self.here.archive_url());
        launch.set_flag("--system-id", &system_id);
        next.cluster.start_node(FIRST)?;

        // The last writes of the old cluster then reach the other site only through the archive.
        if self.random.pick(&[false, true]) {
            self.there.run("subscription pause shared").await?;
        }
        under_load(both, eventually("the standby to open", async || next.keys_on(FIRST).await.map(drop))).await?;

        let slot = self.here.subscription().await?.slot;
        let remaining = vec![self.application_there().await?];
        under_load(remaining, async {
            self.here.perish().await?;
            next.run_at(next.cluster.address(FIRST), "promote --replace").await?;
            self.move_to(next, &slot, "keep").await
        })
        .await
    }

    /// `old_slot` is the one that the lost cluster has used on the other site.
    async fn move_to(&mut self, next: Site<'site>, old_slot: &str, lost_writes: &str) -> Result<()> {
        std::mem::replace(self.here, next).finish().await?;
        self.here.grow().await?;
        self.here.doctor_names("subscription resync").await?;

        self.there.run(&format!("{RESYNC} --lost-writes {lost_writes} {}", self.here.as_source()?)).await?;
        self.here.run(RESYNC).await?;
        self.there.run(&format!("slot drop {old_slot}")).await.map(drop)
    }
}
