//! Describes the effect of `max_async_lag`.

use understudy_api::v1;
use understudy_engine::Engine;
use understudy_member::view::NodeView;
use understudy_rules::health::assess::Health;
use understudy_rules::sync::async_lag::{LagLimit, surviving_rule};

use super::Primary;

/// `None` unless a limit is in force.
pub fn async_lag_status(view: &NodeView) -> Option<v1::AsyncLagStatus> {
    let (limit, settings) = (LagLimit::in_force(&view.cluster)?, &view.cluster.settings);
    let state = view.engine.as_ref().and_then(Engine::async_lag);
    Some(v1::AsyncLagStatus {
        limit: limit.to_string(),
        lag_bytes: state.map_or(0, |state| state.lag_bytes),
        held_commits: state.map_or(0, |state| state.held_commits),
        exceeds_max_lag_on_failover: matches!(limit, LagLimit::Bytes(bytes) if bytes > settings.max_lag_on_failover_bytes),
    })
}

/// Why no commit is acknowledged until a standby returns; `None` if commits are acknowledged, however slowly.
pub(super) fn lacks_standbys(primary: &Primary) -> Option<String> {
    let (view, limit) = (&primary.view, primary.engine.async_lag().filter(|state| state.is_at_limit)?.limit);
    let rule = surviving_rule(&view.cluster, view.me);
    let streaming = primary.sync.async_lag_standbys();
    let working = streaming.iter().filter(|node| view.health.of(**node).is_some_and(Health::takes_wal)).count();
    let (needed, noun) = (rule.acks, if rule.acks == 1 { "standby" } else { "standbys" });
    u32::try_from(working)
        .is_ok_and(|working| working < needed)
        .then(|| format!("max_async_lag ({limit}) is reached: needs {needed} {noun}, has {working}"))
}
