//! Applies changed cluster settings to the tasks of this node.
//!
//! Some settings need no action here, because their users read the cluster state each time: the planner
//! (`primary_timeout`, `adaptive_timeout`, `max_lag_on_failover`), the promotion and the sync list (`synchronous_standby_names`,
//! `sync_mode`) and the services (`commit_deadline`, `default_durability`).

use std::time::Duration;

use tokio::sync::watch;
use understudy_engine::Engine;
use understudy_replication::ReceiverTiming;
use understudy_rules::settings::{SETTINGS, Settings, for_log};
use understudy_rules::state::ClusterState;

use crate::node::NodeHandles;

#[derive(Default)]
pub(super) struct AppliedSettings {
    last: Option<Settings>,
    /// Until then, the states bring the first settings of the cluster, or replay old changes.
    is_member: bool,
    pub receiver_timing: watch::Sender<ReceiverTiming>,
}

impl AppliedSettings {
    pub fn has_applied(&self) -> bool {
        self.last.is_some()
    }

    /// Called with every cluster state, including the first one.
    pub fn apply(&mut self, node: &NodeHandles, cluster: &ClusterState, engine: Option<&Engine>) {
        let new = &cluster.settings;
        let was_member = std::mem::replace(&mut self.is_member, cluster.members.contains_key(&node.me.node_id));
        if self.last.as_ref() == Some(new) {
            return;
        }
        if was_member && let Some(old) = &self.last {
            for setting in SETTINGS.iter().filter(|setting| setting.get(old) != setting.get(new)) {
                let (before, after) = (setting.get(old), setting.get(new));
                tracing::info!(
                    name = setting.name,
                    before = for_log(setting.name, &before),
                    after = for_log(setting.name, &after),
                    takes_effect = setting.takes.as_str(),
                    "a setting was changed"
                );
            }
        }
        if let Some(unsatisfied) = understudy_rules::sync::unsatisfiable_standby_names(cluster) {
            tracing::warn!(rule = %new.synchronous_standby_names, "{unsatisfied}");
        }
        self.apply_shared_settings(node, new);
        if let Some(engine) = engine {
            apply_to_engine(new, engine);
        }
        self.last = Some(new.clone());
    }

    /// Passes the settings to the tasks that do not read the cluster state.
    fn apply_shared_settings(&self, node: &NodeHandles, settings: &Settings) {
        node.confirmer.set_primary_timeout(Duration::from_millis(settings.primary_timeout_ms));
        node.confirmer.set_lease(settings.wanted_lease_ms(), settings.lease_drift_margin_percent);
        node.voter_state.send_modify(|voter_state| voter_state.grants.want(settings.wanted_lease_ms()));
        node.upstream.set_sender_settings(settings.into());
        let timing = ReceiverTiming::from(settings);
        self.receiver_timing.send_if_modified(|present| std::mem::replace(present, timing) != timing);
    }
}

/// Also called after the data was opened.
pub(super) fn apply_to_engine(settings: &Settings, engine: &Engine) {
    engine.set_retention(settings.into());
    engine.set_history_retention(Duration::from_millis(settings.history_retention_ms));
    engine.set_max_standby_delay(Duration::from_millis(settings.max_standby_streaming_delay_ms));
    engine.set_request_id_retention(Duration::from_millis(settings.request_ids_kept_ms()));
}
