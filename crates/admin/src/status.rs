//! The state of the cluster as this node knows it, and whether it accepts writes.
//!
//! Only the primary knows the state of its standbys and which commits wait for them; see `replication` and `waiting`. The public
//! functions describe a view for the metrics and probes of the server, which check their callers themselves.

mod archive;
mod async_lag;
mod handicaps;
mod prepared;
mod primary;
mod replication;
mod sites;
mod waiting;
mod write_queue;

use understudy_api::error::RpcError;
use understudy_api::status::show_waiting;
use understudy_api::{convert, v1};
use understudy_member::facts;
use understudy_member::lifecycle::ending::deciding_url;
use understudy_member::node::NodeHandles;
use understudy_member::view::{NodeSeen, NodeView};
use understudy_rules::access::{Caller, Need};
use understudy_rules::failover::sites::site_losses;
use understudy_rules::failover::tolerance::tolerance;
use understudy_rules::health::assess::{Handicap, Health, Liveness};
use understudy_rules::health::observation::{NodeRole, StreamState};
use understudy_rules::health::silence::{timeout_in_effect_ms, timeout_ms_min};
use understudy_rules::members::seeding::has_healthy_source;
use understudy_rules::members::sources::{Trust, trust};
use understudy_rules::retention::feedback::hold_of;
use understudy_rules::state::{ClusterState, Member};
use understudy_rules::sync::{StandbyNames, SyncMethod, unsatisfiable_standby_names};
use understudy_types::{ClusterVersion, Lsn, NodeId, NodeName, WatchExt, unix_ms};

pub use self::archive::archive_status;
pub(crate) use self::archive::hide_commands;
use self::archive::{kept_for_archive, task_problems};
pub use self::async_lag::async_lag_status;
pub use self::prepared::prepared_status;
use self::primary::Primary;
pub use self::primary::{replication_of, too_few_connected};
use crate::doctor::security_warnings;
use crate::switchover::{missing_majority, voter_of_raft_only};
use crate::{Admin, schedule, verify};

impl Admin {
    /// Every user may call this, because clients find the primary with it.
    pub fn status(&self, caller: &Caller) -> Result<v1::StatusResponse, RpcError> {
        self.authorizer.authorize(caller, "the status", Need::Discovery)?;
        let mut status = whole_status(&self.node);
        if !self.shows_commands(caller) {
            hide_commands(&mut status);
        }
        status.prepared = status.prepared.filter(|_| self.authorizer.shows_clients(caller));
        status.write_queue = status.write_queue.filter(|_| self.authorizer.shows_clients(caller));
        Ok(status)
    }
}

/// Includes shell commands and their output, which only an admin may see.
pub(crate) fn whole_status(node: &NodeHandles) -> v1::StatusResponse {
    let (confirmed_here, view) = (node.confirmer.is_confirmed(), node.view.get());
    let mut status = status(&view, &node.config.name, confirmed_here);
    status.task_problems = task_problems(&node.problems);
    status.silent_successors = node.mesh.lifecycle.silent.get().iter().map(ToString::to_string).collect();
    status.prepared = view.engine.as_ref().and_then(prepared_status).filter(|prepared| prepared.count > 0);
    status.write_queue = view.engine.as_ref().and_then(write_queue::status);
    status.oldest_invisible =
        view.engine.as_ref().and_then(write_queue::oldest_invisible).map(convert::duration_message);
    if let Some(primary) = Primary::of(&view, &node.upstream) {
        if let Some(why) = waiting::too_few_connected(&primary).filter(|_| status.writable) {
            (status.writable, status.not_writable_reason) = (false, missing_majority(&view).unwrap_or(why));
        }
        let waiting = waiting::waiting(&primary, 1);
        status.waiting_commits = waiting.total;
        status.oldest_waiting = waiting.oldest_waiting;
        status.waiting_for = waiting.commits.into_iter().next().map_or_else(String::new, |commit| commit.why);
    }
    if status.writable {
        status.site_losses = site_losses(&view.cluster, &view.health)
            .into_iter()
            .map(|loss| sites::to_wire(loss, &view.cluster))
            .collect();
    }
    status.security_warnings = security_warnings(&status);
    status
}

fn sync_status(cluster: &ClusterState) -> v1::SyncStatus {
    v1::SyncStatus {
        mode: v1::SyncMode::from(cluster.settings.sync_mode).into(),
        synchronous_standby_names: cluster.settings.synchronous_standby_names.clone(),
        members: cluster.sync.members.iter().map(|id| name_of(cluster, *id)).collect(),
        acks: cluster.sync.acks,
    }
}

fn name_of(cluster: &ClusterState, id: NodeId) -> String {
    let is_taken = |name: &NodeName| cluster.members.values().any(|member| member.name == *name);
    let former = || cluster.former_members.get(&id).filter(|name| !is_taken(name));
    let name = cluster.members.get(&id).map(|member| &member.name).or_else(former);
    name.map_or_else(|| id.to_string(), ToString::to_string)
}

/// The name with which `me` answers. A node that is still joining does not know itself as a member yet.
pub(crate) fn own_name(cluster: &ClusterState, me: NodeId, configured: &NodeName) -> String {
    let is_known = cluster.members.contains_key(&me) || cluster.former_members.contains_key(&me);
    let is_taken = || cluster.members.values().any(|member| member.name == *configured);
    if is_known || is_taken() { name_of(cluster, me) } else { configured.to_string() }
}

fn role(view: &NodeView, id: NodeId, member: &Member, seen: Option<&NodeSeen>) -> v1::MemberRole {
    if !member.kind.has_data() {
        return v1::MemberRole::Witness;
    }
    let opened = seen.is_some_and(|seen| seen.report.role == NodeRole::Primary);
    let named = view.cluster.primary().is_some_and(|entry| entry.node == id);
    if opened && named { v1::MemberRole::Primary } else { v1::MemberRole::Standby }
}

fn state(view: &NodeView, id: NodeId) -> v1::MemberState {
    let Some(Health { report, .. }) = view.health.running(id) else { return v1::MemberState::Unreachable };
    if report.seed.is_some() {
        return v1::MemberState::Seeding;
    }
    if report.health.stays_out.is_some() {
        return v1::MemberState::StaysOut;
    }
    let is_sealed = report.stream_state == StreamState::Startup && report.seal.is_some_and(|seal| seal.complete);
    match report.role {
        NodeRole::Primary | NodeRole::Witness => v1::MemberState::Running,
        NodeRole::Standby if is_sealed => v1::MemberState::Sealed,
        NodeRole::Standby => facts::stream_state(report.stream_state, view.cluster.is_delayed(id)),
    }
}

fn sync_state(cluster: &ClusterState, id: NodeId, role: v1::MemberRole) -> v1::SyncState {
    if role != v1::MemberRole::Standby {
        return v1::SyncState::Unspecified;
    }
    let names = StandbyNames::parse(&cluster.settings.synchronous_standby_names).ok();
    if cluster.sync.members.contains(&id) {
        return match names.map(|names| names.method()) {
            Some(SyncMethod::Any) => v1::SyncState::Quorum,
            Some(SyncMethod::First) | None => v1::SyncState::Sync,
        };
    }
    let site = cluster.primary().map_or("", |primary| cluster.site_of(primary.node));
    let is_named = names.is_some_and(|names| names.priority(id, site, cluster).is_some());
    if is_named { v1::SyncState::Potential } else { v1::SyncState::Async }
}

/// The state of every member, for `status` and for the metrics.
pub fn member_statuses(view: &NodeView) -> Vec<v1::MemberStatus> {
    let primary = view.primary().and_then(|(id, _, _)| view.nodes.get(&id));
    let primary_end = primary.map_or(Lsn::INVALID, |seen| seen.report.wal.end.lsn);
    view.cluster.members.iter().map(|(id, member)| member_status(view, *id, member, primary_end)).collect()
}

fn member_status(view: &NodeView, id: NodeId, member: &Member, primary_end: Lsn) -> v1::MemberStatus {
    let seen = view.nodes.get(&id);
    let role = role(view, id, member, seen);
    let leader = view.leadership.leader == Some(id);
    let non_voter = !member.kind.gets_vote();
    let mut status = v1::MemberStatus {
        node_id: id.to_string(),
        name: member.name.to_string(),
        address: member.tags.client_address.clone(),
        peer_address: member.address.clone(),
        role: role.into(),
        state: if view.recovery.is_some() { v1::MemberState::Recovering } else { state(view, id) }.into(),
        sync_state: sync_state(&view.cluster, id, role).into(),
        voter: member.voter,
        raft_role: match (leader, member.voter) {
            (true, _) => v1::RaftRole::Leader,
            (false, true) => v1::RaftRole::Follower,
            (false, false) => v1::RaftRole::Learner,
        }
        .into(),
        non_voter,
        // So programs that know no non-voters do not take it for a candidate or a sync standby.
        failover_priority: if non_voter { 0 } else { member.tags.failover_priority },
        no_sync: member.tags.no_sync || (non_voter && !view.cluster.is_sync_spare(id)),
        site: member.tags.site.clone(),
        upstream: member.tags.upstream.as_ref().map_or_else(String::new, ToString::to_string),
        relayed: view.relayed_report(id).is_some(),
        apply_delay: view.cluster.is_delayed(id).then(|| convert::duration_from_millis(member.tags.apply_delay_ms)),
        trust: match trust(&view.cluster, &view.health, id) {
            Trust::Sound => v1::DataTrust::Unspecified,
            Trust::Unreadable => v1::DataTrust::Unreadable,
            Trust::Doubted => v1::DataTrust::Doubted,
        }
        .into(),
        joining: view.cluster.joining == Some(id),
        reseed_ordered: view.cluster.reseed_of(id).is_some(),
        problem: seen
            .map_or_else(|| "has not responded yet".to_owned(), |seen| seen.problem.clone().unwrap_or_default()),
        ..seen.map(|seen| facts::of(&seen.report)).unwrap_or_default()
    };
    // Without a stream, a node does not know which commits it lacks.
    status.data_age = status.data_age.filter(|_| status.state() == v1::MemberState::Delayed);
    if let Some(seen) = seen {
        let report = &seen.report;
        let (wal, health) = (&report.wal, &report.health);
        status.timeline = wal.end.timeline.get();
        status.write_lsn = wal.end.lsn.get();
        status.flush_lsn = wal.flush_lsn.get();
        status.apply_lsn = wal.apply_lsn.get();
        status.safe_lsn = wal.safe_lsn.get();
        status.lag_bytes = if member.kind.has_data() { primary_end.saturating_since(wal.apply_lsn) } else { 0 };
        status.damaged = health.damaged;
        let horizon = view.engine.as_ref().map_or(Lsn::INVALID, |engine| engine.horizon().get());
        status.history_held_from_lsn = hold_of(id, &view.cluster, &view.health, horizon).map_or(0, Lsn::get);
        status.heard_ago = Some(convert::duration_from_millis(seen.heard_ms_ago));
        status.incarnation = report.incarnation.to_string();
        status.newest_version = report.newest_version.get();
        let found = view.health.of(id).into_iter().flat_map(|health| health.handicaps.iter().copied());
        let has_source = has_healthy_source(&view.cluster, &view.health, id);
        status.handicaps = found.clone().map(|handicap| handicaps::to_wire(handicap, report, has_source)).collect();
        let too_old = (report.newest_version < view.cluster.version).then(|| {
            let (newest, cluster) = (report.newest_version, view.cluster.version);
            format!("its binary supports only cluster versions up to {newest}, not {cluster}: start a newer binary")
        });
        // Damage has a field of its own.
        let problems =
            found.filter(|handicap| *handicap != Handicap::Damaged).map(|handicap| handicap.describe(report));
        for problem in problems.chain(too_old) {
            let separator = if status.problem.is_empty() { "" } else { "; " };
            status.problem += &format!("{separator}{problem}");
        }
        status.disk_free_bytes = handicaps::free_bytes(&health.space);
        status.disk_reserve_bytes = health.space.reserve_bytes;
        status.flush_stuck = (health.flush_stuck_ms > 0).then(|| convert::duration_from_millis(health.flush_stuck_ms));
        status.seed = report.seed.as_ref().map(|seed| v1::SeedStatus {
            source: seed.source.map_or_else(String::new, |source| name_of(&view.cluster, source)),
            reason: health.stays_out.clone().unwrap_or_default(),
            bytes_total: seed.bytes_total,
            bytes_done: seed.bytes_done,
            bytes_reused: seed.bytes_reused,
        });
    }
    if let Some(why) = view.waiting.get(&id) {
        show_waiting(&mut status, why);
    }
    status
}

/// All reasons that [`not_writable`] returns.
pub const NOT_WRITABLE: [&str; 11] = [
    "demoted",
    "replaced",
    "no_majority",
    "no_primary",
    "primary_unheard",
    "opening",
    "unconfirmed",
    "no_space",
    "disk_hangs",
    "too_few_standbys",
    "primary_disabled",
];

/// Why the primary would not accept a write now, as far as this node knows: one of [`NOT_WRITABLE`], and a text for
/// users. `None` if it would accept it.
pub fn not_writable(view: &NodeView, confirmed_here: bool) -> Option<(&'static str, String)> {
    if let Some(fence) = &view.fence {
        return Some((fence.lasting().unwrap_or("no_primary"), fence.describe(view.cluster.system_id)));
    }
    let found = obstacle(view, confirmed_here)?;
    // Without a majority, these are only consequences.
    let may_follow = matches!(found.0, "no_primary" | "primary_unheard" | "opening" | "unconfirmed");
    let majority = missing_majority(view).filter(|_| may_follow);
    Some(majority.map_or(found, |why| ("no_majority", why)))
}

fn obstacle(view: &NodeView, confirmed_here: bool) -> Option<(&'static str, String)> {
    let primary = view.primary().filter(|_| view.waiting_for.is_none());
    let Some((id, name, _)) = primary else { return Some(("no_primary", view.no_primary_reason())) };
    let Some((seen, health)) = view.nodes.get(&id).zip(view.health.of(id)) else {
        return Some(("primary_unheard", format!("this node has received nothing from primary {name} yet")));
    };
    if !health.runs() {
        let blocked = view.blocked.as_ref().map(|why| format!("; {why}")).unwrap_or_default();
        let why = match health.liveness == Liveness::Ended {
            _ if view.waiting.contains_key(&id) => format!("primary {name} {}", view.absence_of(id)),
            true => format!("the server of primary {name} has ended"),
            false => format!("this node has received nothing from primary {name} for {} ms", seen.heard_ms_ago),
        };
        return Some(("primary_unheard", why + &blocked));
    }
    if view.open_primary().is_none() {
        let timeline = view.cluster.timeline();
        return Some(("opening", format!("{name} was promoted and is opening timeline {timeline}")));
    }
    let confirmed = if id == view.me { confirmed_here } else { seen.report.confirmed };
    if !confirmed {
        return Some(("unconfirmed", format!("no majority of voters confirms primary {name}")));
    }
    let settings = &view.cluster.settings;
    if let Some((word, why)) = handicaps::not_writable(name, health) {
        let kept = if settings.is_archiving() { kept_for_archive(seen) } else { String::new() };
        return Some((word, why + &kept));
    }
    let sync = &view.cluster.sync;
    if sync.members.len() < usize::try_from(sync.acks).unwrap_or(usize::MAX) {
        let why = waiting::too_few_standbys(sync.acks, sync.members.len());
        return Some(("too_few_standbys", waiting::with_way_out(why, &view.cluster)));
    }
    None
}

/// The failovers of the last ten minutes that nobody has asked for. The history has only the text of a reason.
pub fn recent_elections(cluster: &ClusterState) -> usize {
    const RECENT_MS: u64 = 600_000;
    let is_planned = |reason: &str| {
        reason.starts_with("switchover") || reason.contains("by an operator") || reason.ends_with("is being stopped")
    };
    let now_ms = unix_ms();
    let recent = cluster.history.iter().skip(1).filter(|entry| now_ms.abs_diff(entry.time_ms) < RECENT_MS);
    recent.filter(|entry| !is_planned(&entry.reason)).count()
}

/// For people: which vote is moving.
fn voters_change(view: &NodeView) -> Option<String> {
    let cluster = &view.cluster;
    let voters = cluster.names_of(&cluster.present_and_future_voters().collect());
    let change = match cluster.leaving.filter(|_| cluster.leaving_stays) {
        Some(node) => format!("{} is giving up its vote", cluster.name_of(node)),
        None if cluster.is_swapping => format!("{} are swapping their roles", voters.join(" and ")),
        None => format!("{} is getting a vote", cluster.name_of(voter_of_raft_only(view)?)),
    };
    Some(if voters.len() == 2 { format!("{change}; meanwhile two nodes vote, and writes need both") } else { change })
}

fn status(view: &NodeView, configured_name: &NodeName, confirmed_here: bool) -> v1::StatusResponse {
    let cluster = &view.cluster;
    let primary = view.primary();
    let reason = not_writable(view, confirmed_here).map_or_else(String::new, |(_, text)| text);
    let tolerance = tolerance(cluster, &view.health);
    let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
    v1::StatusResponse {
        system_id: if cluster.is_bootstrapped() { cluster.system_id.to_string() } else { String::new() },
        generation: cluster.generation.get(),
        timeline: cluster.timeline().get(),
        primary: primary.map_or_else(String::new, |(_, name, _)| name.to_owned()),
        primary_address: primary.map_or_else(String::new, |(_, _, address)| address.to_owned()),
        writable: reason.is_empty(),
        not_writable_reason: reason,
        election: cluster.election.as_ref().map(|election| v1::ElectionStatus {
            timeline: election.timeline.get(),
            reason: election.reason.clone(),
            blocked: view.blocked.clone().unwrap_or_default(),
        }),
        sync: Some(sync_status(cluster)),
        raft: Some(v1::RaftStatus {
            leader: view.leadership.leader.map_or_else(String::new, |id| name_of(cluster, id)),
            term: view.leadership.term,
            last_applied_index: view.leadership.last_applied,
        }),
        members: member_statuses(view),
        answered_by: own_name(cluster, view.me, configured_name),
        // A delayed standby would answer the reads for other members with its old data.
        relays: view.forwards() && !view.is_delayed(),
        // Only the primary knows these.
        waiting_commits: 0,
        oldest_waiting: None,
        waiting_for: String::new(),
        prepared: None,
        archive: archive_status(view),
        async_lag: async_lag_status(view),
        adaptive_timeout: timeout_ms_min(cluster).map(|shortest_ms| v1::AdaptiveTimeoutStatus {
            current: Some(convert::duration_from_millis(timeout_in_effect_ms(cluster, &view.health))),
            shortest: Some(convert::duration_from_millis(shortest_ms)),
            longest: Some(convert::duration_from_millis(cluster.settings.primary_timeout_ms)),
        }),
        task_problems: Vec::new(),
        access_enabled: cluster.access.enabled,
        lenient_rights: false,
        security_warnings: Vec::new(),
        sync_problem: unsatisfiable_standby_names(cluster)
            .map_or_else(String::new, |unsatisfied| unsatisfied.to_string()),
        cluster_version: cluster.version.get(),
        newest_version: ClusterVersion::NEWEST.get(),
        version_rise_time: crate::upgrade::trial_left_ms(view)
            .map(|left_ms| convert::timestamp_from_millis(unix_ms().saturating_add_unsigned(left_ms))),
        recovery: recovery_status(view),
        fenced: fenced(view),
        demotion: cluster.demotion.map(|demotion| v1::DemotionStatus {
            number: demotion.number,
            end: demotion.end.map(Into::into),
            repository: deciding_url(&cluster.settings).unwrap_or_default().to_owned(),
        }),
        scheduled: scheduled(cluster),
        voters_change: voters_change(view).unwrap_or_default(),
        verification: verify::status(cluster),
        reseed: cluster.reseed.as_ref().map_or_else(String::new, |order| order.describe(cluster)),
        failover_off: !cluster.settings.automatic_failover,
        // A failed primary would not be replaced.
        tolerates_for_writes: if cluster.settings.automatic_failover { count(tolerance.for_writes) } else { 0 },
        tolerates_for_data: count(tolerance.for_data),
        site_losses: Vec::new(),
        silent_successors: Vec::new(),
        recent_elections: count(recent_elections(cluster)),
        succeeds: sites::succeeded(cluster),
        replaces: sites::replaced(cluster),
        time: Some(convert::timestamp_from_millis(unix_ms())),
        write_queue: None,
        oldest_invisible: None,
        flush_time: view.engine.as_ref().map(|engine| convert::duration_message(engine.wal().sync_time())),
    }
}

/// Empty unless the cluster is demoted or replaced.
pub(crate) fn fenced(view: &NodeView) -> String {
    let fence = view.fence.as_ref().filter(|_| view.is_fenced());
    fence.map_or_else(String::new, |fence| fence.describe(view.cluster.system_id))
}

fn scheduled(cluster: &ClusterState) -> String {
    let scheduled = cluster.scheduled_switchover.as_ref();
    scheduled.map_or_else(String::new, |scheduled| schedule::describe(cluster, scheduled))
}

/// `None` on a member of a cluster.
pub fn recovery_status(view: &NodeView) -> Option<v1::RecoveryStatus> {
    let state = view.recovery.as_ref()?;
    let applied = view.engine.as_ref().map(|engine| engine.visible().get());
    let last_time_us = view.engine.as_ref().and_then(|engine| engine.store().last_time_us().ok().flatten());
    Some(v1::RecoveryStatus {
        url: state.url.clone(),
        paused: state.is_paused,
        has_restore_command: state.has_restore_command,
        position: applied.map(Into::into),
        last_commit_time: last_time_us.map(convert::timestamp_from_micros),
        problem: state.problem.clone().unwrap_or_default(),
        claim: state.claim.map(|claim| claim.to_string()).unwrap_or_default(),
        last_seen_time: state.last_seen_ms.map(convert::timestamp_from_millis),
    })
}

#[cfg(test)]
mod tests {
    use understudy_rules::state::{Member, MemberKind, Tags};

    use super::*;

    #[test]
    fn a_node_that_joins_answers_with_its_name_unless_a_member_has_it() {
        let (old, new) = (NodeId::new(1), NodeId::new(2));
        let name: NodeName = "c".parse().expect("a name");
        let mut cluster = ClusterState::default();
        assert_eq!(own_name(&cluster, new, &name), "c");
        let member = Member {
            name: name.clone(),
            address: String::new(),
            voter: true,
            kind: MemberKind::Regular,
            tags: Tags { failover_priority: 1, ..Tags::default() },
        };
        cluster.members.insert(old, member);
        assert_eq!(own_name(&cluster, old, &name), "c");
        assert_eq!(own_name(&cluster, new, &name), new.to_string());
    }
}
