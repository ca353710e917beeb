//! Findings about the members and the settings, from the status of the node that knows most.

use std::collections::BTreeSet;

use understudy_api::status::{
    describe, hears_majority, is_healthy, is_heard, is_sync_spare, present_and_future_voters,
};
use understudy_api::v1::{self, Finding};
use understudy_rules::health::assess::Handicap;
use understudy_types::command_for;
use understudy_types::text::bytes_text;

use super::{Kind, WAIT_ADVICE, failure, risk};

/// A standby that is further behind is reported, in bytes.
const LAG_MAX: u64 = 64 << 20;

/// Whether a node has opened the last timeline.
pub(super) fn has_primary(status: &v1::StatusResponse) -> bool {
    let is_primary = |member: &v1::MemberStatus| {
        member.role() == v1::MemberRole::Primary && member.state() == v1::MemberState::Running
    };
    status.members.iter().any(is_primary)
}

pub(super) fn has(member: &v1::MemberStatus, handicap: Handicap) -> bool {
    member.handicaps.iter().any(|found| found.name == handicap.name())
}

/// Whether a handicap of the primary stops the writes, so that its finding covers the outage.
pub(super) fn is_stopped_by_primary(status: &v1::StatusResponse) -> bool {
    let stops_writes = |member: &v1::MemberStatus| {
        let handicaps = [Handicap::DiskFull, Handicap::DiskHangs, Handicap::ApplierStalled];
        member.name == status.primary && is_heard(member) && handicaps.into_iter().any(|it| has(member, it))
    };
    !status.writable && status.fenced.is_empty() && has_primary(status) && status.members.iter().any(stops_writes)
}

/// The unreachable voters if the majority is lost. The finding of the outage covers them.
pub(super) fn lost_voters(status: &v1::StatusResponse) -> Vec<&v1::MemberStatus> {
    let has_other_cause = status.recovery.is_some() || !status.fenced.is_empty() || is_stopped_by_primary(status);
    if status.writable || hears_majority(status) || has_other_cause {
        return Vec::new();
    }
    status.members.iter().filter(|member| member.voter && member.state() == v1::MemberState::Unreachable).collect()
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// The non-voter that should get the next vote. A synchronous spare comes first, because no other voter is added before it.
fn next_voter(status: &v1::StatusResponse) -> Option<&str> {
    let non_voters = status.members.iter().filter(|member| member.non_voter);
    let best =
        non_voters.min_by_key(|member| (!is_sync_spare(member), !is_healthy(member), member.apply_delay.is_some()));
    best.map(|member| member.name.as_str())
}

pub(super) fn of_nodes(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    let voters = status.members.iter().filter(|member| member.voter).count();
    let spare = next_voter(status);
    let give_vote = |name: &str| command_for(&status.system_id, format!("members set-vote {name} yes"));
    match (voters, spare) {
        (1, _) if !status.voters_change.is_empty() => findings.push(risk(
            Kind::TwoVoters,
            status.voters_change.clone(),
            "keep both nodes running, or start the missing one; the change then ends automatically",
        )),
        (1, Some(spare)) => findings.push(risk(
            Kind::OneVoter,
            "there is one voter, so there is no automatic failover: a non-voter takes over only by the command promote --replace",
            format!("for an automatic failover, you need three voters, of which one may be a witness; first run: {}", give_vote(spare)),
        )),
        (1, None) => findings.push(risk(
            Kind::OneVoter,
            "there is one voter, so no other node can take over",
            "add two nodes: understudy server --name NAME --data-dir DIR --join ADDRESS",
        )),
        (2, _) => findings.push(risk(
            Kind::TwoVoters,
            "there are two voters, so the loss of either one stops writes",
            match spare {
                Some(spare) => format!("make the non-voter {spare} the third one: {}", give_vote(spare)),
                None => "add a third node, or a witness: understudy server --name NAME --data-dir DIR --join ADDRESS --witness".to_owned(),
            },
        )),
        _ => {}
    }
    let hosts: BTreeSet<&str> = present_and_future_voters(status).map(|member| host(&member.peer_address)).collect();
    if let (1, Some(host), true) = (hosts.len(), hosts.first(), voters > 1) {
        let nodes = if status.members.iter().any(|member| member.non_voter) { "voters" } else { "nodes" };
        findings.push(risk(
            Kind::OneHost,
            format!("all {nodes} run on {host}, so its failure stops all of them"),
            "run each node on a machine of its own",
        ));
    }
    findings.extend(of_sites(status));

    let mut margin = of_margin(status, voters);
    for member in &status.members {
        let name = &member.name;
        let mut of_health = of_health(status, member);
        let is_well = of_health.is_empty();
        if let Some(first) = of_health.first_mut() {
            if *name == status.primary && is_stopped_by_primary(status) {
                first.problem = format!("the cluster accepts no writes because of primary {}", first.problem);
            } else if let Some(margin) =
                margin.take_if(|_| !is_healthy(member) && (!member.non_voter || is_sync_spare(member)))
            {
                first.problem += &format!("; {}", margin.problem);
            }
        }
        findings.extend(of_health);
        if !is_heard(member) {
            continue;
        }

        let has_relay = !member.upstream.is_empty() && !member.upstream.eq_ignore_ascii_case(&status.primary);
        let has_stream = matches!(member.state(), v1::MemberState::Streaming | v1::MemberState::Delayed);
        if has_relay && !member.relayed && has_stream {
            findings.push(risk(
                Kind::UpstreamUnused,
                format!("{name} streams from the primary, although its upstream is {}", member.upstream),
                "the upstream must be a standby that streams, and upstreams must not form a circle; see the log of the node",
            ));
        }
        // What a delayed standby has flushed and not applied is no lag.
        let held_back = member.apply_delay.map_or(0, |_| member.flush_lsn.saturating_sub(member.apply_lsn));
        let lag_bytes = member.lag_bytes.saturating_sub(held_back);
        if is_well && lag_bytes > LAG_MAX && member.role() == v1::MemberRole::Standby {
            findings.push(failure(
                Kind::StandbyBehind,
                format!("{name} is {} behind the primary", bytes_text(lag_bytes)),
                "compare its disk and network with those of the primary; see understudy replication",
            ));
        }
        // These two warn before the handicap begins.
        if let Some(free) = member
            .disk_free_bytes
            .filter(|free| *free < 2 * member.disk_reserve_bytes && !has(member, Handicap::DiskFull))
        {
            findings.push(failure(
                Kind::DiskAlmostFull,
                format!("the disk of {name} has only {} free", bytes_text(free)),
                "free some space or enlarge the disk; below the reserve, writes are refused",
            ));
        }
        if member.flush_stuck.is_some_and(|stuck| stuck.seconds > 0) && !has(member, Handicap::DiskHangs) {
            findings.push(failure(
                Kind::FlushStuck,
                format!("the disk of {name} does not finish its writes"),
                Handicap::DiskHangs.advice(false),
            ));
        }
        if member.newest_version != 0 && member.newest_version < status.newest_version {
            findings.push(failure(
                Kind::OldBinary,
                format!("the binary of {name} is older than that of {}", status.answered_by),
                format!(
                    "install the new one there, and run: {}",
                    command_for(&status.system_id, format!("restart {name}"))
                ),
            ));
        }
    }
    findings.extend(margin);
    findings
}

/// What the next failure would cost.
fn of_margin(status: &v1::StatusResponse, voters: usize) -> Option<Finding> {
    let is_alone = status.sync.as_ref().is_some_and(|sync| sync.acks == 0 && sync.mode() != v1::SyncMode::Async);
    let wants_standby = present_and_future_voters(status).count() > 1 || status.members.iter().any(is_sync_spare);
    if status.writable && wants_standby && is_alone {
        return Some(risk(
            Kind::NoSyncStandby,
            "commits wait for no standby, so if the primary fails, no other node can take over without a loss",
            "see understudy sync; synchronous_standby_names names the standbys",
        ));
    }
    (status.writable && voters > 2 && status.tolerates_for_writes == 0 && !status.failover_off).then(|| {
        risk(
            Kind::NoFailureTolerated,
            "the failure of one more node could stop writes",
            "understudy why says what keeps a standby from taking over, and understudy sync which ones commits need",
        )
    })
}

fn of_sites(status: &v1::StatusResponse) -> impl Iterator<Item = Finding> {
    let costly = status.site_losses.iter().filter(|loss| !loss.advice.is_empty());
    costly.map(|loss| risk(Kind::SiteNeeded, format!("without site {}, {}", loss.site, loss.outcome), &loss.advice))
}

/// The handicaps of a member, or else a state in which it does not do its work.
fn of_health(status: &v1::StatusResponse, member: &v1::MemberStatus) -> Vec<Finding> {
    let name = &member.name;
    if !member.handicaps.is_empty() && is_heard(member) {
        // Handicaps with the same remedy have the same cause.
        let finding = |same: &[v1::Handicap]| {
            let problems: Vec<&str> = same.iter().map(|handicap| handicap.problem.as_str()).collect();
            failure(Kind::Handicap(&same[0].name), format!("{name}: {}", problems.join("; ")), &same[0].advice)
        };
        return member.handicaps.chunk_by(|one, next| one.advice == next.advice).map(finding).collect();
    }
    // Without a primary, no standby streams.
    let is_consequence = !has_primary(status)
        && matches!(member.state(), v1::MemberState::Startup | v1::MemberState::Sealed)
        && member.problem.is_empty();
    if is_healthy(member) || is_consequence || lost_voters(status).iter().any(|lost| lost.name == *name) {
        return Vec::new();
    }
    let advice = match () {
        () if member.waiting => WAIT_ADVICE,
        () if is_heard(member) => {
            "wait while understudy status shows progress; otherwise check its connection to the peer port of the primary, and its log"
        }
        // Without a majority, nothing can be replaced, and the others may be the last ones with data.
        () if !status.writable => "start it; if it runs, check the network to its peer port",
        () => &format!(
            "start it; if its data is lost permanently, start its server with an empty directory, and run: {}",
            command_for(&status.system_id, format!("members replace {name}"))
        ),
    };
    let kind = match () {
        () if member.waiting => Kind::NodeWaits,
        () if is_heard(member) => Kind::MemberNotWorking,
        () => Kind::MemberUnreachable,
    };
    vec![failure(kind, describe(member), advice)]
}

/// A setting that needs standbys, in a cluster whose standbys are all non-voters.
fn of_only_non_voters(status: &v1::StatusResponse) -> Option<Finding> {
    let voters_with_data =
        present_and_future_voters(status).filter(|member| member.role() != v1::MemberRole::Witness).count();
    if voters_with_data > 1 || status.members.iter().any(is_sync_spare) {
        return None;
    }
    let spare = next_voter(status)?;

    let is_required = status.sync.as_ref().is_some_and(|sync| sync.mode() == v1::SyncMode::Required && sync.acks > 0);
    let (effect, change) = if is_required {
        ("with sync_mode = required, no commit is acknowledged", "sync_mode=preferred")
    } else if status.async_lag.is_some() {
        ("max_async_lag limits nothing", "max_async_lag=0")
    } else {
        return None;
    };
    Some(risk(
        Kind::OnlyNonVoters,
        format!("all standbys are non-voters, and none is a synchronous spare, so {effect}"),
        format!(
            "make {spare} synchronous as in docs/operate/two-machines.md, give it a vote with members set-vote, or run: {}",
            command_for(&status.system_id, format!("config set {change}"))
        ),
    ))
}

pub(super) fn of_settings(status: &v1::StatusResponse) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !status.sync_problem.is_empty() {
        let problem = status.sync_problem.clone();
        let advice =
            "change synchronous_standby_names, or add nodes; @other_site needs the setting site on every server";
        let mode = status.sync.as_ref().map(v1::SyncStatus::mode);
        let is_alone = mode == Some(v1::SyncMode::Preferred) && present_and_future_voters(status).count() == 1;
        findings.push(if is_alone || mode == Some(v1::SyncMode::Async) {
            risk(Kind::StandbyNamesUnused, problem, advice)
        } else {
            failure(Kind::StandbyNamesUnmet, problem, advice)
        });
    }
    if status.async_lag.is_none() && status.sync.as_ref().is_some_and(|sync| sync.mode() == v1::SyncMode::Async) {
        findings.push(risk(
            Kind::AsyncMode,
            "sync_mode is async, so a failover may lose acknowledged commits",
            format!(
                "if that matters, set max_async_lag, or run: {}",
                command_for(&status.system_id, "config set sync_mode=preferred")
            ),
        ));
    }
    findings.extend(of_only_non_voters(status));
    if status.failover_off {
        findings.push(failure(
            Kind::FailoverOff,
            "automatic failover is off",
            format!("after the maintenance, run: {}", command_for(&status.system_id, "resume")),
        ));
    }
    if status.archive.is_none() {
        findings.push(risk(
            Kind::NoArchive,
            "WAL is not archived, so the loss of all nodes loses everything",
            "set archive_url to a bucket or a directory that all nodes can reach: see docs/operate/backup.md",
        ));
    }
    findings
}
