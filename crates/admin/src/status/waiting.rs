//! Describes which commits wait, and for which nodes. The engine knows the commits and their stages; the sync
//! list knows the nodes.

use std::time::Duration;

use understudy_api::error::RpcError;
use understudy_api::{convert, v1};
use understudy_engine::{CancelWaiting, WaitStage, WaitingCommit};
use understudy_rules::state::ClusterState;
use understudy_rules::sync::StandbysNeeded;
use understudy_rules::sync::WaitsFor;
use understudy_types::{DurabilityLevel, Lsn, SyncMode, WatchExt, millis};

use super::{Primary, async_lag};

/// The time that standbys need to connect after a promotion. Distant ones may need longer, and writes really wait meanwhile.
const STANDBYS_CONNECT_WITHIN: Duration = Duration::from_secs(2);

/// At most `limit` commits are listed, the oldest first.
pub(super) fn waiting(primary: &Primary, limit: usize) -> v1::WaitingResponse {
    let waiting = primary.engine.waiting();
    let oldest_waiting = (waiting.total > 0).then(|| convert::duration_from_millis(millis(waiting.oldest())));
    let commits: Vec<WaitingCommit> = waiting.commits.into_iter().take(limit).collect();
    let waits_for = primary.sync.waits_for(commits.iter().map(pending_rule));
    let waits_for = commits.iter().zip(waits_for).map(|(commit, waits)| match commit.stage == WaitStage::AsyncLag {
        true => primary.sync.async_lag_waits_for(commit.position.lsn),
        false => waits,
    });
    let commits = commits.iter().zip(waits_for).map(|(commit, waits)| v1::WaitingCommit {
        timeline: commit.position.timeline.get(),
        lsn: commit.position.lsn.get(),
        level: v1::Durability::from(commit.level).into(),
        request_id: commit.request_id.map_or_else(String::new, |id| id.to_string()),
        waited: Some(convert::duration_from_millis(millis(commit.waited))),
        nodes: match commit.stage {
            WaitStage::Confirmation => Vec::new(),
            WaitStage::Flush
            | WaitStage::RemoteWrite
            | WaitStage::Visible
            | WaitStage::RemoteApply
            | WaitStage::AsyncLag => waits.nodes.iter().map(|node| primary.name_of(*node)).collect(),
        },
        why: why(primary, commit.stage, &waits),
    });
    let end = primary.engine.wal().end().lsn;
    let unconfirmed_bytes = end.saturating_since(primary.engine.safe().get());
    let tail = (unconfirmed_bytes > 0).then_some((DurabilityLevel::On, end));
    let tail_waits_for = primary.sync.waits_for(tail.into_iter());
    v1::WaitingResponse {
        total: waiting.total,
        oldest_waiting,
        commits: commits.collect(),
        answered_by: primary.name_of(primary.view.me),
        unconfirmed_bytes,
        unconfirmed_why: tail_waits_for.iter().map(|waits| why(primary, WaitStage::Visible, waits)).collect(),
    }
}

/// Why a write at the cluster's default level would wait for standbys that are not connected; `None` if enough are. The
/// standbys of a new primary are still connecting, so it is not reported as read-only for lack of standbys during this
/// time.
pub(super) fn too_few_connected(primary: &Primary) -> Option<String> {
    if primary.sync.age() < STANDBYS_CONNECT_WITHIN {
        return None;
    }
    if let Some(why) = async_lag::lacks_standbys(primary) {
        return Some(why);
    }
    let next = (primary.view.cluster.settings.default_durability, Lsn::new(u64::MAX));
    let waits = primary.sync.waits_for([next].into_iter()).into_iter().find(|waits| waits.too_few.is_some())?;
    Some(with_way_out(why(primary, WaitStage::Visible, &waits), &primary.view.cluster))
}

/// Adds what an operator can do to `why`, if commits wait although nobody has asked for that with `sync_mode`, or if a sole voter
/// has nobody to give way to.
pub(super) fn with_way_out(why: String, cluster: &ClusterState) -> String {
    let is_needed = cluster.primary().is_some_and(|primary| StandbysNeeded::of(cluster, primary.node).acks > 0);
    if !is_needed || (cluster.settings.sync_mode != SyncMode::Preferred && !cluster.has_sole_voter()) {
        return why;
    }

    let awaited = Vec::from_iter(cluster.awaited_standbys.iter().map(ToString::to_string)).join(" or ");
    let standby = if awaited.is_empty() { "a standby".to_owned() } else { format!("a standby such as {awaited}") };
    format!("{why}; wait until {standby} has caught up, or {}", cluster.how_to_go_on_alone())
}

/// Which waits the request ends.
pub(super) fn selected_waits(request: &v1::CancelWaitingRequest) -> Result<CancelWaiting, RpcError> {
    use v1::cancel_waiting_request::Which;
    let neither = "no commits are selected; give a request id, or all";
    match &request.which {
        Some(Which::RequestId(bytes)) => match convert::request_id(bytes)? {
            Some(id) => Ok(CancelWaiting::Request(id)),
            None => Err(RpcError::invalid_argument(neither)),
        },
        Some(Which::All(true)) => Ok(CancelWaiting::All),
        Some(Which::All(false)) | None => Err(RpcError::invalid_argument(neither)),
    }
}

/// The level whose rule the commit still has to fulfil. It may differ from the level of the commit: a repeated request
/// waits for the safe LSN whatever its level.
fn pending_rule(commit: &WaitingCommit) -> (DurabilityLevel, Lsn) {
    let level = match commit.stage {
        WaitStage::Flush | WaitStage::Confirmation | WaitStage::AsyncLag => DurabilityLevel::Local,
        WaitStage::RemoteWrite => DurabilityLevel::RemoteWrite,
        WaitStage::Visible => DurabilityLevel::On,
        WaitStage::RemoteApply => DurabilityLevel::RemoteApply,
    };
    (level, commit.position.lsn)
}

pub(super) fn too_few_standbys(needed: u32, present: impl std::fmt::Display) -> String {
    let noun = if needed == 1 { "standby" } else { "standbys" };
    format!("needs {needed} sync {noun}, has {present}")
}
fn why(primary: &Primary, stage: WaitStage, waits: &WaitsFor) -> String {
    let verb = match stage {
        WaitStage::Confirmation => {
            return "a majority of voters to confirm that this node is the primary".to_owned();
        }
        WaitStage::AsyncLag => {
            let own = waits.own_flush.then_some(&primary.view.me);
            let nodes: Vec<String> = own.into_iter().chain(&waits.nodes).map(|node| primary.name_of(*node)).collect();
            let nodes = if nodes.is_empty() { "the standbys".to_owned() } else { nodes.join(", ") };
            return format!("{nodes} to come within max_async_lag ({})", primary.view.cluster.settings.max_async_lag);
        }
        WaitStage::Flush | WaitStage::Visible => "flush",
        WaitStage::RemoteWrite => "write",
        WaitStage::RemoteApply => "apply",
    };
    if let Some(few) = waits.too_few {
        let names = &primary.view.cluster.settings.synchronous_standby_names;
        return format!("{} (synchronous_standby_names is \"{names}\")", too_few_standbys(few.acks, few.connected));
    }
    let mut parts = Vec::new();
    if waits.own_flush {
        parts.push(format!("{} to flush it", primary.name_of(primary.view.me)));
    }
    if !waits.nodes.is_empty() {
        let nodes: Vec<String> = waits.nodes.iter().map(|node| primary.name_of(*node)).collect();
        parts.push(format!("{} to {verb} it", nodes.join(", ")));
    }
    if parts.is_empty() { "nothing: the answer is being sent".to_owned() } else { parts.join("; ") }
}

#[cfg(test)]
mod tests {
    use understudy_types::RequestId;

    use super::*;

    #[test]
    fn a_cancel_request_selects_one_or_all_waits() {
        use v1::cancel_waiting_request::Which;
        let of = |it| selected_waits(&v1::CancelWaitingRequest { which: it });
        assert_eq!(of(Some(Which::All(true))), Ok(CancelWaiting::All));
        let id = RequestId::new([7; 16]);
        assert_eq!(of(Some(Which::RequestId(vec![7; 16].into()))), Ok(CancelWaiting::Request(id)));
        for nothing in [None, Some(Which::All(false)), Some(Which::RequestId(Vec::new().into()))] {
            assert!(of(nothing).is_err_and(|error| error.message.contains("or all")));
        }
        assert!(of(Some(Which::RequestId(vec![7; 3].into()))).is_err());
    }
}
