//! `doctor`: finds what is failing or could be safer, and says what to do about it.
//!
//! [`examine`] draws the conclusions from statuses, and does no IO of its own. A server gathers the statuses from the other members
//! (`gather`). The command line gathers them itself if the servers cannot reach each other.

mod cluster;
mod gather;
mod kind;
mod repository;
mod security;
mod slots;
mod standbys;
mod subscriptions;
mod tasks;
mod writes;

use understudy_api::convert;
use understudy_api::status::{describe, not_working};
use understudy_api::v1::{self, Finding};
use understudy_backup::problem::Problem;
use understudy_database::refusals::RefusalCount;
use understudy_rules::health::assess::Handicap;
use understudy_types::command_for;

pub use self::gather::own_status;
pub use self::kind::Kind;
pub use self::repository::UNREADABLE_ADVICE;
pub(crate) use self::security::warnings as security_warnings;

/// Clocks may differ by this much, in milliseconds.
const CLOCK_MS_MAX: i64 = 1_000;
/// A disk is slow if most of its last flushes took longer, in milliseconds.
const FLUSH_MS_MAX: u128 = 100;
/// A coordinator that works finishes a prepared transaction long before this time.
const PREPARED_MINUTES_MAX: u64 = 10;
/// In ten minutes. The alert UnderstudyFrequentElections has the same limit.
const ELECTIONS_MAX: u32 = 5;
const DAY_SECONDS: i64 = 86_400;

pub const WAIT_ADVICE: &str = "leave it running, and give it what it waits for: \
     see \"A node does not start or does not take part\" in docs/operate/troubleshooting.md";

pub fn failure(kind: Kind<'_>, problem: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { failing: true, problem: problem.into(), advice: advice.into(), kind: kind.to_string() }
}

pub fn risk(kind: Kind<'_>, problem: impl Into<String>, advice: impl Into<String>) -> Finding {
    Finding { failing: false, ..failure(kind, problem, advice) }
}

/// `nodes` has the own status of every node that answered, and `status` is the one of them that knows most. `explanation` is the
/// summary of `Cluster.Explain`. It and `backups` are awaited only if they are needed.
pub async fn examine(
    status: &v1::StatusResponse,
    nodes: &[&v1::StatusResponse],
    explanation: impl Future<Output = Option<String>>,
    backups: impl Future<Output = Result<v1::ListBackupsResponse, Problem>>,
    now_ms: i64,
) -> v1::DoctorResponse {
    let mut findings = Vec::new();
    if let Some(mut problem) = not_working(status).filter(|_| !cluster::is_stopped_by_primary(status)) {
        for member in cluster::lost_voters(status) {
            problem += &format!("; {}", describe(member));
        }
        let advice = match () {
            () if status.recovery.is_some() => {
                "check that the server can read the archive: its URL, mount or credentials, its key, and restore_command".to_owned()
            }
            () if !status.fenced.is_empty() => "use the other cluster, or lift the fence: see docs/operate/replace.md".to_owned(),
            () => outage_advice(status, &explanation.await.unwrap_or_default()),
        };
        findings.push(failure(Kind::NoWrites, problem, advice));
    }
    findings.extend(cluster::of_nodes(status));
    findings.extend(of_elections(status));
    findings.extend(of_verification(status));
    findings.extend(status.silent_successors.iter().map(|other| {
        let unfence = command_for(&status.system_id, format!("unfence {other}"));
        let problem = format!("cluster {other} was made from this one, and has long shown no life");
        risk(Kind::SilentSuccessor, problem, format!("if it was a drill, or is stopped permanently, run: {unfence}"))
    }));
    // The settings of a server without a cluster are those of the cluster whose data it has. A node that waits knows none.
    if status.recovery.is_none() && !status.members.is_empty() {
        findings.extend(cluster::of_settings(status));
        findings.extend(standbys::of(status));
    }
    findings.extend(security::of(status, now_ms));
    findings.extend(nodes.iter().copied().filter_map(of_disk));
    findings.extend(nodes.iter().find_map(|node| writes::of(node.write_queue.as_ref()?)));
    findings.extend(nodes.iter().find_map(|node| writes::of_commits(node)));
    findings.extend(of_clocks(nodes));
    findings.extend(nodes.iter().find_map(|node| of_prepared(&status.system_id, node.prepared.as_ref()?)));
    findings.extend(tasks::of(&status.system_id, nodes));
    findings.extend(repository::of(status, nodes, backups, now_ms).await);
    findings.sort_by_key(|finding| !finding.failing);
    v1::DoctorResponse { findings, examined: nodes.iter().map(|node| node.answered_by.clone()).collect() }
}

/// What the `explanation` of the election adds to the reason in the status.
fn outage_advice(status: &v1::StatusResponse, explanation: &str) -> String {
    let added = match explanation.strip_prefix(&status.not_writable_reason) {
        Some(rest) => rest.trim_start_matches([';', ' ']),
        None if cluster::has_primary(status) => "",
        None => explanation,
    };
    let general = "bring back the members that are missing, or the network between their peer ports";
    match () {
        () if added.is_empty() => {
            format!("{general}; see \"The cluster accepts no writes\" in docs/operate/troubleshooting.md")
        }
        () if cluster::lost_voters(status).is_empty() => added.to_owned(),
        () => format!("{general}; {added}"),
    }
}

/// Each node knows only the speed of its own disk.
fn of_disk(status: &v1::StatusResponse) -> Option<Finding> {
    let flush_ms = convert::duration(status.flush_time?)?.as_millis();
    let own = status.members.iter().find(|member| member.name == status.answered_by);
    let is_reported =
        own.is_some_and(|own| cluster::has(own, Handicap::SlowDisk) || cluster::has(own, Handicap::DiskHangs));
    (flush_ms > FLUSH_MS_MAX && !is_reported).then(|| {
        risk(
            Kind::FlushSlow,
            format!("the disk of {} is slow: a flush takes {flush_ms} ms", status.answered_by),
            "commits wait for flushes; check the disk, and what else uses it",
        )
    })
}

fn of_etcd_limit(node: &str, refused: &RefusalCount) -> Finding {
    let calls = if refused.calls == 1 { "a call".to_owned() } else { format!("{} calls, the last", refused.calls) };
    let minutes = refused.last_at.elapsed().as_secs() / 60;
    risk(
        Kind::EtcdLimit,
        format!("the etcd port of {node} refused {calls} {minutes} min ago: {}", refused.last_message),
        "etcd does not have this limit, so check that its clients still work; see docs/reference/etcd.md",
    )
}

fn of_elections(status: &v1::StatusResponse) -> Option<Finding> {
    (status.recent_elections > ELECTIONS_MAX).then(|| {
        failure(
            Kind::FrequentElections,
            format!("there were {} elections in ten minutes, and each has paused the writes", status.recent_elections),
            "understudy history shows the reasons; if the primaries were only slow, check their CPU, disk and network, \
             or raise primary_timeout",
        )
    })
}

fn of_verification(status: &v1::StatusResponse) -> Option<Finding> {
    let v1::DataDifference { problem, advice, .. } = status.verification.as_ref()?.difference.as_ref()?;
    Some(failure(Kind::DataDiffers, problem, format!("understudy verify names the keys; {advice}")))
}

fn of_prepared(cluster: &str, prepared: &v1::PreparedStatus) -> Option<Finding> {
    let minutes = convert::duration(prepared.oldest_age?)?.as_secs() / 60;
    let id = convert::escape(prepared.oldest_global_id.as_bytes(), usize::MAX);
    let others = if prepared.count > 1 { format!(" (the oldest of {})", prepared.count) } else { String::new() };
    (minutes >= PREPARED_MINUTES_MAX).then(|| {
        failure(
            Kind::OldPreparedTransaction,
            format!("the prepared transaction \"{id}\"{others} has locked its keys for {minutes} min"),
            format!(
                "find out what its coordinator has decided, and run: {}, or {}",
                command_for(cluster, "prepared commit ID"),
                command_for(cluster, "prepared rollback ID")
            ),
        )
    })
}

/// The times in the statuses count as readings of one moment.
fn of_clocks(nodes: &[&v1::StatusResponse]) -> Option<Finding> {
    let clocks = || nodes.iter().filter_map(|node| Some((convert::millis(node.time?), &node.answered_by)));
    let ((slow_ms, slow), (fast_ms, fast)) = (clocks().min()?, clocks().max()?);
    let apart_ms = fast_ms.saturating_sub(slow_ms);
    (apart_ms > CLOCK_MS_MAX).then(|| {
        failure(
            Kind::ClocksDiffer,
            format!("the clock of {fast} is {} s ahead of that of {slow}", apart_ms / 1_000),
            "synchronize the clocks, for example with chrony: times in logs and restores depend on them",
        )
    })
}

#[cfg(test)]
mod tests;
