//! Puts the rehearsed loss of each site into words, and tells clients which clusters this one continues.

use understudy_api::v1;
use understudy_rules::failover::sites::{Cost, Outage, SiteLoss};
use understudy_rules::failover::tolerance::Shortage;
use understudy_rules::lifecycle::SuccessorKind;
use understudy_rules::state::ClusterState;
use understudy_types::{SyncMode, command_for};

pub(super) fn to_wire(SiteLoss { site, cost, settings, remaining }: SiteLoss, cluster: &ClusterState) -> v1::SiteLoss {
    let commits = if cost.may_lose_commits { "acknowledged commits may be lost" } else { "no commit is lost" };
    let outcome = match cost.outage {
        Some(why) => format!("{commits}; writes stop: {why}"),
        None => format!("{commits}; writes go on"),
    };

    let words: Vec<String> = settings.iter().map(|(name, value)| format!("{name}='{value}'")).collect();
    let mut command = format!("run: {}", command_for(cluster.system_id, format!("config set {}", words.join(" "))));
    if cluster.settings.sync_mode == SyncMode::Required {
        command.insert_str(
            0,
            "if commits may then have fewer copies, or copies on one site only while the others are away, ",
        );
    }
    let advice = match (beyond_settings(remaining, cluster), settings.is_empty()) {
        (None, true) => String::new(),
        (None, false) => command,
        (Some(other), true) => other.to_owned(),
        (Some(other), false) => format!("{other}; also {command}"),
    };

    v1::SiteLoss {
        site,
        writes_continue: cost.outage.is_none(),
        may_lose_commits: cost.may_lose_commits,
        outcome,
        advice,
        settings: settings.iter().map(|(name, value)| format!("{name}={value}")).collect(),
    }
}

fn beyond_settings(cost: Cost, cluster: &ClusterState) -> Option<&'static str> {
    let standby =
        "another site needs a healthy standby with the setting site, a failover_priority above 0, and without no_sync";
    match cost.outage {
        Some(Outage::Shortage(Shortage::Voters { .. })) => {
            Some("start or add nodes or witnesses elsewhere, so that a majority of the voters runs outside each site")
        }
        Some(Outage::FailoverOff) => Some("after the maintenance, resume automatic failover"),
        Some(Outage::Shortage(_) | Outage::NoSuccessor) => Some(standby),
        None if cost.may_lose_commits && cluster.access.has_local_default() => {
            Some("no user may have a default durability of local or off")
        }
        None => cost.may_lose_commits.then_some(standby),
    }
}

pub(super) fn succeeded(cluster: &ClusterState) -> Vec<String> {
    if cluster.predecessor.as_ref().is_some_and(|predecessor| predecessor.successor_kind.is_none()) {
        return Vec::new();
    }
    cluster.ancestors().map(|parent| parent.to_string()).collect()
}

pub(super) fn replaced(cluster: &ClusterState) -> String {
    let replaced = cluster.predecessor.as_ref().filter(|it| it.successor_kind.is_some_and(SuccessorKind::fences));
    replaced.map_or_else(String::new, |predecessor| predecessor.system_id.to_string())
}
