//! Rehearses the loss of each site: with the present settings, and with others that may do better.
//!
//! A member without a site counts as a survivor of every loss.

use std::collections::{BTreeMap, BTreeSet};

use understudy_types::{DurabilityLevel, NodeId, SyncMode};

use crate::failover::election::rehearse;
use crate::failover::tolerance::{Shortage, shortage};
use crate::health::assess::{Assessment, Health};
use crate::state::{ClusterState, Settings};
use crate::sync::{StandbyNames, StandbysNeeded, SyncCandidate, wanted_list};

/// What would happen if all members of a site were lost now, with their disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteLoss {
    pub site: String,
    pub cost: Cost,
    /// Names and values of the settings that lower the cost; empty if none do. All sites that have some have the same.
    pub settings: Vec<(&'static str, String)>,
    /// The cost with these settings.
    pub remaining: Cost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cost {
    /// `None` if writes go on, after a failover if necessary.
    pub outage: Option<Outage>,
    /// A commit that was acknowledged at the default level may be on the lost site only.
    pub may_lose_commits: bool,
}

impl Cost {
    fn problems(self) -> usize {
        usize::from(self.outage.is_some()) + usize::from(self.may_lose_commits)
    }
}

/// Why writes would stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Outage {
    #[error(transparent)]
    Shortage(Shortage),
    #[error("no node on another site could safely take over")]
    NoSuccessor,
    #[error("automatic failover is off")]
    FailoverOff,
}

/// Sorted by site; empty with fewer than two sites. The cluster must accept writes, because the sync list may be stale otherwise.
pub fn site_losses(state: &ClusterState, nodes: &Assessment) -> Vec<SiteLoss> {
    let named = state.members.values().map(|member| member.tags.site.as_str()).filter(|site| !site.is_empty());
    let sites: BTreeMap<String, &str> = named.map(|site| (site.to_ascii_lowercase(), site)).collect();
    let Some(primary) = state.primary().map(|primary| primary.node) else { return Vec::new() };
    if sites.len() < 2 {
        return Vec::new();
    }

    let costs = |state: &ClusterState| Vec::from_iter(sites.values().map(|site| cost(state, nodes, primary, site)));
    let problems = |costs: &[Cost]| costs.iter().map(|cost| cost.problems()).sum::<usize>();
    let present = costs(state);

    let mut best = present.clone();
    let mut advised = Vec::new();
    for settings in alternatives(&state.settings) {
        if problems(&best) == 0 {
            break;
        }
        let changed = changes(&state.settings, &settings);
        let rehearsed = costs(&with_settings(state, nodes, primary, settings));
        if !changed.is_empty() && problems(&rehearsed) < problems(&best) {
            best = rehearsed;
            advised = changed;
        }
    }

    let loss = |((site, cost), lowered): ((&str, Cost), Cost)| {
        let is_better = lowered.problems() < cost.problems();
        let (settings, remaining) = if is_better { (advised.clone(), lowered) } else { (Vec::new(), cost) };
        SiteLoss { site: site.to_owned(), cost, settings, remaining }
    };
    sites.into_values().zip(present).zip(best).map(loss).collect()
}

fn cost(state: &ClusterState, nodes: &Assessment, primary: NodeId, site: &str) -> Cost {
    let left: BTreeSet<NodeId> =
        state.members.keys().copied().filter(|node| !state.site_of(*node).eq_ignore_ascii_case(site)).collect();
    let shortage = shortage(state, nodes, &left).map(Outage::Shortage);
    if left.contains(&primary) {
        return Cost { outage: shortage, may_lose_commits: false };
    }

    let listed = &state.sync.members;
    let copies = usize::try_from(state.sync.acks).unwrap_or(usize::MAX).min(listed.len());
    Cost {
        outage: shortage.or_else(|| failover_obstacle(state, nodes, &left)),
        may_lose_commits: state.may_lose_commits() || listed.difference(&left).count() >= copies,
    }
}

fn failover_obstacle(state: &ClusterState, nodes: &Assessment, left: &BTreeSet<NodeId>) -> Option<Outage> {
    let mut reports = nodes.reports();
    reports.retain(|node, _| left.contains(node));

    let decision = rehearse(state, &reports, None, false, None, nodes).ok();
    let winner = decision.and_then(|decision| nodes.of(decision.into_ranking().winner));
    if !winner.is_some_and(Health::is_sound) {
        return Some(Outage::NoSuccessor);
    }
    (!state.settings.automatic_failover).then_some(Outage::FailoverOff)
}

/// Settings with which commits wait for another site. Those that give up less of the present guarantees come first.
fn alternatives(present: &Settings) -> impl Iterator<Item = Settings> {
    let acks = StandbyNames::parse(&present.synchronous_standby_names).map_or(1, |names| names.wanted_acks().max(1));
    let mode = if present.sync_mode == SyncMode::Async { SyncMode::Preferred } else { present.sync_mode };
    let is_local = matches!(present.default_durability, DurabilityLevel::Off | DurabilityLevel::Local);
    let default_durability = if is_local { DurabilityLevel::On } else { present.default_durability };

    // With `*`, the site that remains still has sync standbys.
    let rule = |acks: u32| format!("FIRST {acks} (@other_site, *)");
    let kept = || present.synchronous_standby_names.clone();
    let mut choices = vec![(mode, kept()), (mode, rule(acks))];
    if mode == SyncMode::Required {
        choices.extend([(mode, rule(1)), (SyncMode::Preferred, kept()), (SyncMode::Preferred, rule(acks))]);
    }
    choices.into_iter().map(move |(sync_mode, synchronous_standby_names)| Settings {
        sync_mode,
        synchronous_standby_names,
        default_durability,
        ..present.clone()
    })
}

fn changes(before: &Settings, after: &Settings) -> Vec<(&'static str, String)> {
    let values = |settings: &Settings| {
        [
            ("synchronous_standby_names", settings.synchronous_standby_names.clone()),
            ("sync_mode", settings.sync_mode.to_string()),
            ("default_durability", settings.default_durability.as_str().to_owned()),
        ]
    };
    let before = values(before);
    values(after).into_iter().filter(|value| !before.contains(value)).collect()
}

/// The state once `primary` has adapted the sync list to `settings`.
fn with_settings(state: &ClusterState, nodes: &Assessment, primary: NodeId, settings: Settings) -> ClusterState {
    let names = StandbyNames::parse(&settings.synchronous_standby_names).unwrap_or(StandbyNames::empty());
    let mut state = ClusterState { settings, ..state.clone() };
    let needed = StandbysNeeded::of(&state, primary);

    let standbys = nodes.all_running().filter(|(node, health)| *node != primary && health.takes_wal());
    let nominees = standbys.filter_map(|(node, _)| {
        let named = names.priority(node, state.site_of(primary), &state);
        let priority = named.or(needed.among.contains(&node).then_some(SyncCandidate::STAND_IN))?;
        Some(SyncCandidate { node, priority, listed: state.sync.members.contains(&node), present: true })
    });
    state.sync = wanted_list(state.settings.sync_mode, &names, needed.acks, nominees.collect());
    state
}

#[cfg(test)]
mod tests;
