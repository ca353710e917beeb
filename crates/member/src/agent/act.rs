//! Carries out the actions that [`understudy_rules::reconcile`] returns.
//! An action that blocks runs outside the agent's task, one at a time. Its result comes back as [`Done`].

use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use understudy_engine::Engine;
use understudy_replication::{FetchRange, ReceiverConfig, ReceiverStatus, StreamConfig, WalFormat, fetch};
use understudy_rules::command::{Command, Outcome, Rejection};
use understudy_rules::observation::FetchOrder;
use understudy_rules::reconcile::{Following, NodeAction};
use understudy_types::{Generation, Lsn, TimelineHistory, TimelineId, WatchExt};

use super::done::Done;
use super::follow::WalSources;
use super::lead::RETRY_INTERVAL;
use super::{Agent, AgentError, Busy, Follower};
use crate::freshness::boot_ms;

impl Agent {
    /// A witness has no engine, and only seals.
    pub(super) async fn act(&mut self, engine: Option<&Engine>, action: NodeAction) {
        if let NodeAction::Seal { timeline } = action {
            self.seal(engine, timeline).await;
            return;
        }
        let Some(engine) = engine else { return };
        match action {
            NodeAction::Seal { .. } => {}
            NodeAction::Fetch { election, source, until } => {
                self.fetch(engine, FetchOrder { election, winner: self.node.me.node_id, source, until })
            }
            NodeAction::Rejoin { history } => self.rejoin(engine, history),
            NodeAction::Open { history, safe_lsn } => self.open(engine, history, safe_lsn),
            NodeAction::Follow { following } => self.follow(engine, following),
            NodeAction::StopFollowing => self.stop_following_and_wait(),
            NodeAction::Seed { why } => self.prepare_seeding(why),
            NodeAction::ProposeClearDamage { generation, damage_epoch } => {
                self.propose_clear_damage(generation, damage_epoch)
            }
            NodeAction::ClearDamage { damage_epoch } => self.clear_damage(damage_epoch),
        }
    }

    /// Persists the lease length when it has changed: a longer one before it is granted, a shorter one after all longer
    /// leases have expired. A restarted process assumes that it granted a lease of this length (INV-LINEAR).
    pub(super) fn promise_lease(&mut self) {
        if self.busy.is_some() {
            return;
        }
        let Some(mut file) = self.promise_file.take() else { return };
        let mut changed = None;
        self.node.voter_state.send_if_modified(|voter_state| {
            changed = voter_state.grants.to_promise(boot_ms(&*self.node.machine.clock));
            false
        });
        let Some(lease_ms) = changed else {
            self.promise_file = Some(file);
            return;
        };
        self.begin(None);
        self.run_blocking(move || {
            let outcome = file.allow_lease(lease_ms).map_err(AgentError::from);
            Done::LeasePromised { file: Box::new(file), lease_ms, outcome }
        });
    }

    fn clear_damage(&mut self, damage_epoch: u64) {
        let Some(mut file) = self.promise_file.take() else { return };
        self.begin(None);
        self.run_blocking(move || {
            let outcome = file.clear_damage(damage_epoch).map_err(AgentError::from);
            Done::DamageCleared { file: Box::new(file), outcome }
        });
    }

    /// Removes a walreceiver that ended although it was not stopped. The next step starts a new one.
    pub(super) fn remove_ended_follower(&mut self) {
        let ended = |follower: &Follower| follower.task.is_finished() && !follower.stop.is_cancelled();
        if self.follower.as_ref().is_some_and(ended) {
            tracing::error!("the walreceiver ended unexpectedly; it is started again");
            self.stop_following();
        }
    }

    /// Marks an action as running, so that the next one waits for its end. `order` is set for a fetch.
    pub(super) fn begin(&mut self, order: Option<FetchOrder>) -> CancellationToken {
        let cancel = CancellationToken::new();
        self.busy = Some(Busy { order, cancel: cancel.clone() });
        cancel
    }

    /// Runs `work` on a blocking thread and sends its result to the agent.
    pub(super) fn run_blocking(&self, work: impl FnOnce() -> Done + Send + 'static) {
        let done = self.done_tx.clone();
        tokio::task::spawn_blocking(move || {
            if done.blocking_send(work()).is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }

    /// Stops being the primary and serving WAL: from now on this node acknowledges, confirms and streams nothing.
    pub(super) async fn step_down(&mut self, why: &str) {
        self.node.upstream.set_sealed_for(TimelineId::NONE);
        self.node.upstream.stop_serving();
        if let Some(primary) = self.primary.take() {
            tracing::info!(timeline = %primary.timeline, why, "this node is no longer the primary");
            if let Some(data) = &self.data {
                data.engine.set_confirmed_until(None);
            }
            self.node.confirmer.drop_lease(primary.timeline);
            primary.sync.stop();
            self.node.confirmer.claim(None).await;
        }
    }

    async fn seal(&mut self, engine: Option<&Engine>, timeline: TimelineId) {
        let Some(mut file) = self.promise_file.take() else { return };
        self.begin(None);
        self.seal_complete = false;
        self.step_down("it seals for a newer timeline").await;
        let following = self.stop_following();
        let (engine, voter_state) = (engine.cloned(), self.node.voter_state.clone());
        tracing::info!(%timeline, "sealing");
        self.run_blocking(move || {
            let promised = file.seal(timeline).map_err(AgentError::from);
            let outcome = promised.and_then(|()| {
                // The seal is on disk. From now on this node confirms no older primary.
                voter_state.send_modify(|voter_state| voter_state.sealed = voter_state.sealed.max(timeline));
                // A walreceiver acknowledges nothing after its task has ended, so the flush below covers everything.
                wait_for_end(following);
                let sealed = engine.map_or(Ok(()), |engine| engine.seal().map(drop));
                sealed.map_err(|error| AgentError::Action { action: "the seal", why: error.to_string() })
            });
            Done::Sealed { file: Box::new(file), outcome }
        });
    }

    fn rejoin(&mut self, engine: &Engine, history: TimelineHistory) {
        self.begin(None);
        let engine = engine.clone();
        tracing::info!(wal_end = %engine.wal().end(), timeline = %history.latest(), "truncating the wal to the timeline history");
        self.run_blocking(move || Done::Rejoined(engine.rejoin(&history).map(drop)));
    }

    fn open(&mut self, engine: &Engine, history: TimelineHistory, safe_lsn: Lsn) {
        self.begin(None);
        let timeline = history.latest();
        // Set before the attempt, so that this process never repeats it, whatever happens (INV-ONE-PRIMARY).
        self.opened = Some(timeline);
        let engine = engine.clone();
        tracing::info!(%timeline, wal_end = %engine.wal().end(), %safe_lsn, "opening a timeline");
        self.run_blocking(move || {
            let outcome = engine.open_primary(&history, safe_lsn).map_err(|error| error.to_string());
            Done::Opened { timeline, outcome }
        });
    }

    fn fetch(&mut self, engine: &Engine, order: FetchOrder) {
        let Some(source) = self.cluster.members.get(&order.source).map(|member| member.address.clone()) else { return };
        if let Err(error) = engine.allow_fetch(order.until) {
            tracing::warn!(%error, "cannot fetch the missing wal");
            return;
        }
        let cancel = self.begin(Some(order));
        let config = self.stream_config(engine, source, TimelineId::NONE);
        let range = FetchRange { election: order.election, until: order.until };
        let (log, history, done) = (engine.clone(), self.cluster.timeline_history(), self.done_tx.clone());
        tokio::spawn(async move {
            let outcome = fetch(Arc::new(log), config, range, history, cancel.clone()).await;
            if outcome.is_err() {
                tokio::select! {
                    () = cancel.cancelled() => {}
                    () = tokio::time::sleep(RETRY_INTERVAL) => {}
                }
            }
            if done.send(Done::Fetched(outcome)).await.is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }

    /// Cancels a fetch whose election has ended or whose order was replaced.
    pub(super) fn cancel_stale_fetch(&mut self) {
        let Some(busy) = &self.busy else { return };
        if let Some(order) = busy.order {
            let open = self.cluster.election.as_ref().is_some_and(|election| election.timeline == order.election);
            if !open || self.fetch_order != Some(order) {
                busy.cancel.cancel();
            }
        }
    }

    fn follow(&mut self, engine: &Engine, following: Following) {
        let relay = self.wanted_relay();
        let Some(member) = self.cluster.members.get(&relay.map_or(following.primary, |relay| relay.node)) else {
            return;
        };
        let config = self.stream_config(engine, member.address.clone(), following.timeline);
        tracing::info!(upstream = %member.name, timeline = %following.timeline, wal_end = %engine.wal().end(), "following");
        self.seal_complete = false;
        self.node.upstream.set_sealed_for(TimelineId::NONE);
        let stop = self.node.stop.child_token();
        let (status_tx, status) = watch::channel(ReceiverStatus::default());
        let (node, engine, timing) = (Arc::clone(&self.node), engine.clone(), self.receiver_timing.subscribe());
        let sources = WalSources { node, engine, stream: config, timing };
        let task = tokio::spawn(sources.receive(stop.clone(), status_tx));
        self.follower = Some(Follower { following, relay, is_serving: false, stop, status, task });
    }

    /// `timeline` is that of the primary to follow.
    fn stream_config(&self, engine: &Engine, address: String, timeline: TimelineId) -> StreamConfig {
        let receiver = ReceiverConfig {
            system_id: self.cluster.system_id,
            format: WalFormat::of(engine),
            node: self.node.me.node_id,
            incarnation: self.node.me.incarnation,
            damage_epoch: self.promises.damage_epoch,
            timeline,
            sealed: self.promises.sealed,
            fetch: None,
            timing: self.receiver_timing.get(),
        };
        StreamConfig { dialer: self.node.machine.dialer.clone(), address, receiver }
    }

    /// Stops the walreceiver. Returns its task, which ends soon.
    pub(super) fn stop_following(&mut self) -> Option<JoinHandle<()>> {
        let follower = self.follower.take()?;
        self.node.upstream.stop_serving();
        follower.stop.cancel();
        Some(follower.task)
    }

    /// Stops the walreceiver. The next action starts after it has ended.
    pub(super) fn stop_following_and_wait(&mut self) {
        if let Some(task) = self.stop_following() {
            self.begin(None);
            self.run_blocking(move || {
                wait_for_end(Some(task));
                Done::StoppedFollowing
            });
        }
    }

    fn propose_clear_damage(&mut self, generation: Generation, damage_epoch: u64) {
        if self.clearing_damage {
            return;
        }
        self.clearing_damage = true;
        let command = Command::ClearDamage { generation, node: self.node.me.node_id, damage_epoch };
        let (control, done) = (self.node.control.clone(), self.done_tx.clone());
        tokio::spawn(async move {
            match control.propose(command).await {
                Ok(Outcome::Applied { .. }) => tracing::info!(damage_epoch, "raft has recorded the damage"),
                // Until this node has a newer state, every attempt would add another rejected entry to the Raft log.
                Ok(Outcome::Rejected { reason: Rejection::Stale { .. } }) => {
                    let mut state = control.state();
                    tokio::select! {
                        _ = state.wait_for(|applied| applied.state.generation != generation) => {}
                        () = done.closed() => {}
                    }
                }
                Ok(Outcome::Rejected { reason }) => tracing::info!(%reason, "raft rejected the record of the damage"),
                Err(error) => tracing::info!(%error, "cannot record the damage in raft"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            if done.send(Done::ClearDamageProposed).await.is_err() {
                tracing::debug!("the agent has ended");
            }
        });
    }
}

/// Blocks until a stopped walreceiver has ended. Must run on a blocking thread.
fn wait_for_end(task: Option<JoinHandle<()>>) {
    if let Some(task) = task
        && let Err(error) = Handle::current().block_on(task)
    {
        tracing::warn!(%error, "the walreceiver did not end cleanly");
    }
}
