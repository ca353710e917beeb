use std::future::{pending, ready};

use futures::FutureExt;

use super::cluster::{of_nodes, of_settings};
use super::repository::of_backups;
use understudy_api::v1::ArchiveErrorKind;

use super::*;

fn member(name: &str, host: &str) -> v1::MemberStatus {
    v1::MemberStatus {
        name: name.to_owned(),
        peer_address: format!("{host}:7500"),
        voter: true,
        state: v1::MemberState::Streaming.into(),
        role: v1::MemberRole::Standby.into(),
        ..v1::MemberStatus::default()
    }
}

fn healthy() -> v1::StatusResponse {
    v1::StatusResponse {
        writable: true,
        tolerates_for_writes: 1,
        answered_by: "a".to_owned(),
        members: vec![member("a", "h1"), member("b", "h2"), member("c", "h3")],
        archive: Some(v1::ArchiveStatus::default()),
        ..v1::StatusResponse::default()
    }
}

/// The problems that are found after a change.
fn found(change: impl FnOnce(&mut v1::StatusResponse)) -> String {
    let mut status = healthy();
    change(&mut status);
    let findings = of_nodes(&status).into_iter().chain(of_settings(&status)).chain(of_disk(&status));
    let findings = findings.chain(of_elections(&status));
    findings.map(|finding| finding.problem).collect::<Vec<_>>().join("; ")
}

#[test]
fn each_problem_is_found_and_a_healthy_cluster_has_none() {
    assert_eq!(found(|_| {}), "");
    assert_eq!(found(|status| status.recent_elections = 5), "");
    assert!(found(|status| status.recent_elections = 15).starts_with("there were 15 elections"));
    assert!(found(|status| status.members.truncate(1)).starts_with("there is one voter"));
    assert!(found(|status| status.members.truncate(2)).starts_with("there are two voters"));
    let one_host =
        |status: &mut v1::StatusResponse| status.members = vec![member("a", "h"), member("b", "h"), member("c", "h")];
    assert_eq!(found(one_host), "all nodes run on h, so its failure stops all of them");
    assert_eq!(found(|status| status.members[1].state = v1::MemberState::Unreachable.into()), "b is unreachable");
    assert_eq!(found(|status| status.members[1].lag_bytes = 65 << 20), "b is 65 MiB behind the primary");
    for (flush_lsn, expected) in [(65 << 20, ""), (0, "b is 65 MiB behind the primary")] {
        let delayed = found(|status| {
            let b = &mut status.members[1];
            b.set_state(v1::MemberState::Delayed);
            (b.apply_delay, b.lag_bytes, b.flush_lsn) = (Some(Default::default()), 65 << 20, flush_lsn);
        });
        assert_eq!(delayed, expected);
    }
    let small = |status: &mut v1::StatusResponse| {
        (status.members[2].disk_free_bytes, status.members[2].disk_reserve_bytes) = (Some(1 << 30), 1 << 30);
    };
    assert_eq!(found(small), "the disk of c has only 1024 MiB free");
    let ms = |ms| Some(convert::duration_from_millis(ms));
    assert_eq!(found(|status| status.flush_time = ms(100)), "");
    assert_eq!(found(|status| status.flush_time = ms(250)), "the disk of a is slow: a flush takes 250 ms");
    assert_eq!(found(|status| status.members[1].flush_stuck = ms(900)), "");
    let stuck = found(|status| status.members[1].flush_stuck = ms(1_000));
    assert_eq!(stuck, "the disk of b does not finish its writes");
    assert_eq!(found(|status| status.sync_problem.push_str("too few standbys")), "too few standbys");
    let stalled = v1::Handicap { problem: "its applier is stalled".to_owned(), ..v1::Handicap::default() };
    assert_eq!(found(|status| status.members[1].handicaps.push(stalled)), "b: its applier is stalled");
    assert_eq!(found(|status| status.tolerates_for_writes = 0), "the failure of one more node could stop writes");
    assert_eq!(found(|status| status.failover_off = true), "automatic failover is off");
    assert!(found(|status| status.archive = None).starts_with("WAL is not archived"));
}

#[test]
fn a_non_voter_is_advised_as_the_next_voter_and_a_synchronous_spare_first() {
    let ensure_advised = |status: &v1::StatusResponse, name: &str| {
        let findings = of_nodes(status);
        let [finding] = findings.as_slice() else { panic!("{findings:?}") };
        assert!(finding.advice.contains(&format!("members set-vote {name} yes")), "{finding:?}");
    };
    let mut status = healthy();
    (status.members[2].voter, status.members[2].non_voter) = (false, true);
    ensure_advised(&status, "c");

    (status.members[1].voter, status.members[1].non_voter) = (false, true);
    ensure_advised(&status, "b");
    status.members[2].set_sync_state(v1::SyncState::Sync);
    ensure_advised(&status, "c");
}

#[test]
fn names_that_match_nobody_are_only_a_risk_in_mode_async_or_for_a_sole_voter_that_goes_on() {
    let kind = |mode: v1::SyncMode, voters| {
        let sync = Some(v1::SyncStatus { mode: mode.into(), ..v1::SyncStatus::default() });
        let mut status = v1::StatusResponse { sync, sync_problem: "nobody matches".to_owned(), ..healthy() };
        status.members.truncate(voters);
        let finding = of_settings(&status).remove(0);
        (finding.kind, finding.failing)
    };
    let unused = ("standby_names_unused".to_owned(), false);
    let unmet = ("standby_names_unmet".to_owned(), true);
    assert_eq!(kind(v1::SyncMode::Async, 3), unused);
    assert_eq!(kind(v1::SyncMode::Preferred, 1), unused);
    assert_eq!(kind(v1::SyncMode::Preferred, 3), unmet);
    assert_eq!(kind(v1::SyncMode::Required, 1), unmet);
}

#[test]
fn a_costly_loss_of_a_site_is_a_risk_and_no_failure() {
    let loss = |site: &str, advice: &str| v1::SiteLoss {
        site: site.to_owned(),
        outcome: "writes stop".to_owned(),
        advice: advice.to_owned(),
        ..v1::SiteLoss::default()
    };
    let status = v1::StatusResponse { site_losses: vec![loss("east", "add a node"), loss("west", "")], ..healthy() };
    assert_eq!(of_nodes(&status), [risk(Kind::SiteNeeded, "without site east, writes stop", "add a node")]);
}

#[test]
fn clocks_are_compared_with_each_other() {
    let at = |name: &str, ms: i64| v1::StatusResponse {
        answered_by: name.to_owned(),
        time: Some(convert::timestamp_from_millis(ms)),
        ..v1::StatusResponse::default()
    };
    assert_eq!(of_clocks(&[&at("a", 10_000), &at("b", 10_900)]), None);
    let found = of_clocks(&[&at("a", 10_000), &at("b", 14_000)]).expect("a finding");
    assert_eq!(found.problem, "the clock of b is 4 s ahead of that of a");
}

#[test]
fn only_what_is_needed_is_awaited_and_failures_come_first() {
    let status = healthy();
    let answer = examine(&status, &[&status], pending(), pending(), 0).now_or_never().expect("nothing is awaited");
    assert_eq!(answer, v1::DoctorResponse { findings: Vec::new(), examined: vec!["a".to_owned()] });

    let archive = Some(v1::ArchiveStatus { place: "file:///backups".to_owned(), ..v1::ArchiveStatus::default() });
    let mut status = v1::StatusResponse { writable: false, archive, ..healthy() };
    status.members.truncate(2);
    let (explanation, backups) = (ready(Some("start c".to_owned())), ready(Err("it is gone".to_owned().into())));
    let answer = examine(&status, &[&status], explanation, backups, 0).now_or_never().expect("all is ready");
    let [no_writes, no_backups, two_voters] = answer.findings.as_slice() else { panic!("{answer:?}") };
    assert_eq!((no_writes.failing, no_writes.advice.as_str()), (true, "start c"));
    assert_eq!((no_backups.failing, no_backups.problem.as_str()), (true, "the backups cannot be listed: it is gone"));
    assert!(!two_voters.failing);
}

#[test]
fn old_or_missing_backups_are_reported() {
    let now_ms = 100 * DAY_SECONDS * 1_000;
    let backup = |days: i64| v1::BackupInfo {
        end_time: Some(convert::timestamp_from_millis((100 - days) * DAY_SECONDS * 1_000)),
        ..v1::BackupInfo::default()
    };
    assert!(of_backups("", &[], now_ms).is_some());
    assert_eq!(of_backups("", &[backup(9), backup(6)], now_ms), None);
    assert_eq!(of_backups("", &[backup(9)], now_ms).expect("old").problem, "the newest base backup is 9 days old");
}

#[test]
fn an_old_prepared_transaction_is_named_although_another_node_knows_most() {
    let found = |count, age_ms| {
        let oldest_age = Some(convert::duration_from_millis(age_ms));
        let prepared = v1::PreparedStatus { count, oldest_global_id: "transfer-1".to_owned(), oldest_age };
        let (best, primary) = (healthy(), v1::StatusResponse { prepared: Some(prepared), ..healthy() });
        examine(&best, &[&best, &primary], pending(), pending(), 0).now_or_never().expect("nothing is awaited").findings
    };
    assert_eq!(found(1, 599_999), []);
    assert_eq!(found(1, 600_000)[0].problem, "the prepared transaction \"transfer-1\" has locked its keys for 10 min");
    let [finding] = &found(3, 7_200_000)[..] else { panic!("not exactly one finding") };
    assert!(finding.failing && finding.problem.contains("(the oldest of 3)"), "{finding:?}");
    assert!(finding.advice.contains("understudy prepared rollback"), "{finding:?}");
}

fn examined(nodes: &[&v1::StatusResponse], backups: Result<v1::ListBackupsResponse, Problem>) -> Vec<Finding> {
    examine(nodes[0], nodes, ready(None), ready(backups), 0).now_or_never().expect("all is ready").findings
}

fn only_finding(nodes: &[&v1::StatusResponse]) -> Finding {
    let mut findings = examined(nodes, Err("cannot list backups: denied".to_owned().into()));
    assert_eq!(findings.len(), 1, "{findings:?}");
    findings.remove(0)
}

fn with_task(name: &str, task: &str, problem: &str) -> v1::StatusResponse {
    let task_problems =
        vec![v1::TaskProblem { task: task.to_owned(), problem: problem.to_owned(), ..Default::default() }];
    v1::StatusResponse { answered_by: name.to_owned(), task_problems, ..healthy() }
}

#[test]
fn a_repository_that_fails_every_check_has_one_finding() {
    let error = "cannot write wal/1: denied";
    let mut a = with_task("a", "repository", "cannot list fate: denied");
    a = with_archive(a, "s3://bucket", error);
    a.members[0].set_role(v1::MemberRole::Primary);
    a.members[0].repository = Some(v1::RepositoryHealth { failing: true, ..Default::default() });
    let b = with_task("b", "users", "the users cannot be stored: denied");

    let finding = only_finding(&[&a, &b]);
    let expected = "on a and b, WAL cannot be archived: cannot write wal/1: denied; \
                    this affects archiving, backups, restores, the stored users";
    assert_eq!(finding.problem, expected);
    assert!(finding.advice.contains("credentials"), "{finding:?}");

    assert_eq!(examined(&[&a], Ok(Default::default())).len(), 1, "its empty list proves nothing");
    let other_cause = only_finding(&[&a, &with_task("c", "archive_key", "no key")]);
    assert!(other_cause.problem.contains("on c, no key"), "{other_cause:?}");
}

#[test]
fn nodes_with_the_same_problem_share_a_finding() {
    let [a, b] = ["a", "b"].map(|name| with_task(name, "hook", "it failed"));
    assert!(only_finding(&[&a]).advice.contains("restart a"));
    let shared = only_finding(&[&a, &b]);
    assert_eq!(shared.problem, "on a and b, it failed");
    assert!(shared.advice.contains("restart --rolling"));
}

#[test]
fn the_consequences_of_an_absent_member_are_part_of_its_finding() {
    let mut status = v1::StatusResponse { tolerates_for_writes: 0, ..healthy() };
    status.members[1].set_state(v1::MemberState::Unreachable);
    status.members[1].lag_bytes = 1 << 30;
    assert_eq!(only_finding(&[&status]).problem, "b is unreachable; the failure of one more node could stop writes");

    understudy_api::status::show_waiting(&mut status.members[1], "it needs c");
    let waiting = only_finding(&[&status]);
    assert!(waiting.problem.starts_with("b runs, but waits: it needs c"), "{waiting:?}");
    assert_eq!(waiting.advice, WAIT_ADVICE);
}

#[test]
fn a_lost_majority_is_one_finding_and_a_wait_is_a_cause_of_its_own() {
    let mut status = v1::StatusResponse { writable: false, not_writable_reason: "too few".to_owned(), ..healthy() };
    status.members[1..].iter_mut().for_each(|member| member.set_state(v1::MemberState::Unreachable));
    let expected = "the cluster accepts no writes: too few; b is unreachable; c is unreachable";
    assert_eq!(only_finding(&[&status]).problem, expected);
    let advice = outage_advice(&status, "too few; or recover");
    assert!(advice.starts_with("bring back") && advice.ends_with("; or recover"), "{advice}");

    understudy_api::status::show_waiting(&mut status.members[1], "it needs c");
    assert_eq!(of_nodes(&status), [failure(Kind::NodeWaits, "b runs, but waits: it needs c", WAIT_ADVICE)]);
}

#[test]
fn a_full_primary_is_one_finding() {
    let mut status = v1::StatusResponse { writable: false, primary: "a".to_owned(), ..healthy() };
    let primary = &mut status.members[0];
    primary.set_role(v1::MemberRole::Primary);
    primary.set_state(v1::MemberState::Running);
    primary.handicaps.push(v1::Handicap {
        name: "disk_full".into(),
        problem: "it is full".into(),
        ..Default::default()
    });
    assert_eq!(only_finding(&[&status]).problem, "the cluster accepts no writes because of primary a: it is full");
}

#[test]
fn nothing_is_said_about_the_settings_of_a_node_that_waits() {
    let status = v1::StatusResponse { not_writable_reason: "it waits".to_owned(), ..Default::default() };
    assert_eq!(only_finding(&[&status]).problem, "the cluster accepts no writes: it waits");
}

fn with_archive(mut status: v1::StatusResponse, place: &str, error: &str) -> v1::StatusResponse {
    let mut archive = v1::ArchiveStatus { place: place.to_owned(), error: error.to_owned(), ..Default::default() };
    archive.place_is_command = place == "archive_command";
    if !error.is_empty() {
        let of_place =
            if archive.place_is_command { ArchiveErrorKind::CommandForbidden } else { ArchiveErrorKind::Repository };
        archive.set_error_kind(of_place);
    }
    status.archive = Some(archive);
    status
}

#[test]
fn a_forbidden_command_is_reported_once() {
    let forbidden = "archive_command is not run, because allow_shell_commands is false: set archive_url instead";
    let status = with_archive(with_task("a", "shell_commands", forbidden), "archive_command", forbidden);
    assert_eq!(only_finding(&[&status]).problem, format!("on a, {forbidden}"));
}

#[test]
fn an_unreadable_manifest_is_reported_once() {
    let why = "backups/1.json is damaged: it is empty";
    let status = with_task("a", "repository", &format!("old backups cannot be removed: {why}"));
    let status = with_archive(status, "s3://bucket", "");
    let list = v1::ListBackupsResponse { unreadable: vec![why.to_owned()], ..Default::default() };

    let problems: Vec<String> = examined(&[&status], Ok(list)).into_iter().map(|finding| finding.problem).collect();
    assert_eq!(problems, [why]);
}

#[test]
fn causes_group_problems_whatever_their_words_and_also_with_those_of_an_old_server() {
    let new = |name: &str, problem: &str, cause: &str| {
        let mut status = with_task(name, "users", problem);
        cause.clone_into(&mut status.task_problems[0].cause);
        status
    };
    let a = new("a", "cannot write 1: 403: denied", "403: denied");
    let reworded = new("b", "denied (403) for 2", "403: denied");
    let other_cause = new("c", "cannot write 3: 401: denied", "401: denied");
    let old = with_task("d", "users", "cannot write 4: 403: denied");

    assert_eq!(
        only_finding(&[&a, &reworded, &other_cause, &old]).problem,
        "on a and b and d, cannot write 1: 403: denied; on c, cannot write 3: 401: denied"
    );
}

#[test]
fn each_finding_has_the_kind_of_its_problem() {
    let kinds = |change: &dyn Fn(&mut v1::StatusResponse)| {
        let mut status = healthy();
        change(&mut status);
        let findings = examined(&[&status], Ok(Default::default()));
        findings.into_iter().map(|finding| finding.kind).collect::<Vec<_>>()
    };
    let full = v1::Handicap { name: "disk_full".to_owned(), ..Default::default() };

    assert_eq!(kinds(&|it| it.writable = false), ["no_writes"]);
    assert_eq!(kinds(&|it| it.members.truncate(1)), ["one_voter"]);
    assert_eq!(kinds(&|it| it.members[1].set_state(v1::MemberState::Unreachable)), ["member_unreachable"]);
    assert_eq!(kinds(&|it| it.members[1].set_state(v1::MemberState::Seeding)), ["member_not_working"]);
    assert_eq!(kinds(&|it| it.members[1].handicaps.push(full.clone())), ["handicap_disk_full"]);
    assert_eq!(kinds(&|it| it.archive = None), ["no_archive"]);
    assert_eq!(kinds(&|it| *it = with_archive(healthy(), "s3://bucket", "denied")), ["archive_fails", "no_backup"]);
    assert_eq!(kinds(&|it| *it = with_task("a", "hook", "it failed")), ["task_hook"]);
    assert_eq!(kinds(&|it| *it = with_task("a", "later", "it failed")), ["task_later"]);
}
