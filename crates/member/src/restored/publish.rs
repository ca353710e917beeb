//! Fills the [view](crate::view::NodeView) of a node that belongs to no cluster, as the agent does on a member.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use tokio::sync::watch::Receiver;
use understudy_backup::follow::recovery::Recovery;
use understudy_backup::follow::source::{Source, SourceWatch};
use understudy_backup::replacement::Claim;
use understudy_backup::repository::Repository;
use understudy_backup::repository::lifecycle::SEEN_INTERVAL;
use understudy_backup::repository::poll::Poll;
use understudy_engine::Engine;
use understudy_rules::health::assess::Assessment;
use understudy_rules::health::observation::{HealthReport, NodeReport, WalReport};
use understudy_rules::settings::Settings;
use understudy_rules::state::{ClusterState, Member, MemberKind};
use understudy_types::{ClusterVersion, SystemId, WatchExt, millis, unix_ms};

use super::CHECK_INTERVAL;
use crate::node::NodeHandles;
use crate::tasks::Task;
use crate::users::new_token_key;
use crate::view::{NodeSeen, RecoveryState};

impl NodeHandles {
    /// Puts the users of the restored data in force. The key for tokens exists only in this process; `ends_tokens` replaces it.
    pub(super) fn publish_users(&self, recovery: &Recovery, ends_tokens: bool) {
        let present = self.view.with(|view| Arc::clone(&view.cluster.access));
        let kept = present.token_key.clone().filter(|_| !ends_tokens);
        let mut access = recovery.access().with_admin(self.config.initial_admin.as_ref());
        // Without a key, nobody can log in.
        access.token_key = if access.is_unused() { None } else { kept.or_else(|| new_token_key().ok()) };
        if access != *present {
            self.publish_access(&Arc::new(access));
        }
    }

    /// Shows in `status` why the archive cannot be replayed, and logs when this changes.
    pub(super) fn show_problem(&self, problem: Option<String>) {
        let state = self.view.with(|view| view.recovery.clone());
        let Some(RecoveryState { url, .. }) = state.filter(|state| state.problem != problem) else { return };
        match &problem {
            Some(problem) => tracing::warn!(url, problem, "cannot replay the archive; trying again"),
            None => tracing::info!(url, "replaying the archive again"),
        }
        self.change_view(|view| {
            if let Some(state) = &mut view.recovery {
                state.problem = problem;
            }
        });
    }

    pub(super) fn show_claim(&self, claim: Option<Claim>) {
        self.change_view(|view| {
            if let Some(state) = &mut view.recovery {
                state.claim = claim;
            }
        });
    }

    /// Shows what becomes of the followed cluster, also during a long replay. The replay reports a repository that is away.
    pub(super) async fn publish_source(
        &self,
        followed: Option<Repository>,
        engine: &Engine,
        announced_as: Receiver<Option<SystemId>>,
    ) -> Infallible {
        let Some(followed) = followed else { return std::future::pending().await };
        let mut watch = SourceWatch::default();
        let mut poll = Poll::default();
        loop {
            if poll.is_due(&followed, &[], SEEN_INTERVAL / 2).await
                && let Ok(source) = Source::read(&followed, announced_as.get()).await
            {
                let problem = watch.problem(&source, followed.url(), engine.wal().end().lsn, unix_ms());
                self.problems.update(Task::Source, problem);
                self.change_view(|view| {
                    if let Some(state) = &mut view.recovery {
                        state.last_seen_ms = source.seen.map(|seen| seen.time_ms);
                    }
                });
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Publishes the timelines of the old cluster, before any WAL of a new one is applied. The node appears as the only
    /// member.
    pub(super) fn publish_history(&self, recovery: &Recovery) {
        let (config, data) = (&self.config, recovery.data());
        let (name, address, tags) = (config.name.clone(), config.address.clone(), config.tags.clone());
        let me = Member { name, address, voter: false, kind: MemberKind::Regular, tags };
        let cluster = ClusterState {
            system_id: data.old_system_id,
            members: BTreeMap::from([(self.me.node_id, me)]),
            segment_size: Some(data.segment_size),
            version: data.version.max(ClusterVersion::OLDEST),
            history: data.history.clone(),
            access: self.view.with(|view| Arc::clone(&view.cluster.access)),
            // There is no commit that could wait for a standby.
            settings: Settings { synchronous_standby_names: String::new(), ..data.settings.clone() },
            ..ClusterState::default()
        };
        self.upstream.learn(cluster.timeline_history(), BTreeMap::new());
        self.change_view(|view| view.cluster = Arc::new(cluster));
    }

    pub(super) fn publish_report(&self, engine: &Engine) {
        let space = self.space.get();
        engine.set_space(space);
        let apply_stuck_ms = millis(engine.applier_stalled_for());
        let report = NodeReport {
            incarnation: self.me.incarnation,
            newest_version: ClusterVersion::NEWEST,
            confirmed: true,
            wal: WalReport {
                end: engine.wal().end(),
                flush_lsn: engine.wal().flushed().get(),
                apply_lsn: engine.visible().get().lsn,
                safe_lsn: engine.safe().get(),
                ..WalReport::default()
            },
            health: HealthReport { space, apply_stuck_ms, unreadable: engine.unreadable(), ..HealthReport::default() },
            facts: crate::facts::own(self, &self.view.get().cluster, None, None),
            ..NodeReport::default()
        };
        let me = NodeSeen { heard_ms_ago: 0, report: Arc::new(report), problem: None };
        self.change_view(|view| {
            view.health = Arc::new(Assessment::alone(&view.cluster, self.me.node_id, Arc::clone(&me.report)));
            view.nodes = BTreeMap::from([(self.me.node_id, me)]);
        });
    }
}
