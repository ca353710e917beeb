use serde_json::{Value, json};
use understudy_api::v1::{MemberRole, MemberState, RaftRole, SyncState};

use super::*;

fn member(name: &str, role: MemberRole, state: MemberState, sync_state: SyncState, apply: u64) -> v1::MemberStatus {
    v1::MemberStatus {
        node_id: "00000000000000aa".to_owned(),
        name: name.to_owned(),
        address: format!("127.0.0.1:740{}", name.len()),
        role: role.into(),
        state: state.into(),
        timeline: 3,
        write_lsn: 0x0200_00A0,
        flush_lsn: 0x0200_00A0,
        apply_lsn: apply,
        lag_bytes: 0x0200_00A0 - apply,
        sync_state: sync_state.into(),
        voter: true,
        raft_role: if name == "bb" { RaftRole::Leader } else { RaftRole::Follower }.into(),
        heard_ago: Some(convert::duration_from_millis(42)),
        failover_priority: 1,
        disk_free_bytes: Some(80 << 30),
        ..v1::MemberStatus::default()
    }
}

fn status() -> v1::StatusResponse {
    v1::StatusResponse {
        system_id: "0123456789abcdef".to_owned(),
        generation: 12,
        timeline: 3,
        primary: "a".to_owned(),
        primary_address: "127.0.0.1:7401".to_owned(),
        writable: true,
        sync: Some(v1::SyncStatus {
            mode: v1::SyncMode::Preferred.into(),
            synchronous_standby_names: "ANY 1 (*)".to_owned(),
            members: vec!["bb".to_owned(), "ccc".to_owned()],
            acks: 1,
        }),
        raft: Some(v1::RaftStatus { leader: "bb".to_owned(), term: 4, last_applied_index: 33 }),
        members: vec![
            member("a", MemberRole::Primary, MemberState::Running, SyncState::Unspecified, 0x0200_00A0),
            member("bb", MemberRole::Standby, MemberState::Streaming, SyncState::Quorum, 0x0200_0000),
            member("ccc", MemberRole::Standby, MemberState::Catchup, SyncState::Async, 0x0100_0000),
        ],
        answered_by: "a".to_owned(),
        tolerates_for_data: 1,
        ..v1::StatusResponse::default()
    }
}

#[test]
fn a_healthy_cluster_is_printed_as_a_table() {
    let expected = "\
cluster   0123456789abcdef, generation 12, according to a
primary   a at 127.0.0.1:7401, timeline 3
writable  yes
may fail  no node without interrupting writes, any 1 node without losing data
sync      ANY 1 (*), mode preferred; commits need 1 of {bb, ccc}
raft      leader bb, term 4, applied index 33

MEMBER  ADDRESS         ROLE     STATE      TL  WRITE       FLUSH       APPLY          LAG    FREE  SYNC    RAFT      LAST SEEN
a       127.0.0.1:7401  primary  running     3  0/020000A0  0/020000A0  0/020000A0     0 B  80 GiB  -       follower          -
bb      127.0.0.1:7402  standby  streaming   3  0/020000A0  0/020000A0  0/02000000   160 B  80 GiB  quorum  leader        42 ms
ccc     127.0.0.1:7403  standby  catchup     3  0/020000A0  0/020000A0  0/01000000  16 MiB  80 GiB  async   follower      42 ms
";
    assert_eq!(text(&status(), &[], &[]), expected);
}

#[test]
fn the_cluster_version_is_shown_with_the_end_of_the_way_back() {
    let mut status = status();
    (status.cluster_version, status.newest_version) = (1, 2);
    for (member, newest_version) in status.members.iter_mut().zip([2, 1, 2]) {
        member.newest_version = newest_version;
    }
    status.members[2].state = MemberState::Unreachable.into();
    let line = |status: &v1::StatusResponse| version_line(status).unwrap();
    let open = "1; members can go back to the release before until it rises to 2";
    assert_eq!(line(&status), format!("{open}, which needs the new binary on bb, ccc"));

    status.version_rise_time = Some(convert::timestamp_from_millis(86_400_123));
    let finish = command_for(&status.system_id, "finish-upgrade");
    assert_eq!(line(&status), format!("{open}, at 1970-01-02T00:00:00Z or with: {finish}"));

    status.cluster_version = 2;
    assert!(text(&status, &[], &[]).contains("\nversion   2\n"));
}

#[test]
fn the_archive_is_shown_with_its_problems() {
    let mut archive =
        v1::ArchiveStatus { place: "s3://backups".to_owned(), waiting_bytes: 50 << 20, ..Default::default() };
    let line = |archive: &v1::ArchiveStatus| {
        let text = text(&v1::StatusResponse { archive: Some(archive.clone()), ..status() }, &[], &[]);
        text.lines().find(|line| line.starts_with("archive ")).expect("a line").to_owned()
    };
    assert_eq!(line(&archive), "archive   s3://backups, not begun yet");
    archive.reached_lsn = 0x0300_0000;
    assert_eq!(line(&archive), "archive   s3://backups, up to 0/03000000, 50 MiB not archived yet");
    (archive.gap_from_lsn, archive.gap_until_lsn) = (0x0100_0000, 0x0200_0000);
    archive.error = "the bucket is gone".to_owned();
    let expected = "WAL from 0/01000000 to 0/02000000 is missing, make a new base backup; failing: the bucket is gone";
    assert!(line(&archive).ends_with(expected), "{}", line(&archive));
}

#[test]
fn the_work_of_the_archiver_and_running_backups_are_shown() {
    let time = |second: i64| Some(convert::timestamp_from_millis(1_797_491_700_000 + second * 1_000));
    let archive = v1::ArchiveStatus {
        failures: 2,
        last_failed: "00000001.history".to_owned(),
        last_failed_time: time(9),
        counted_since: time(0),
        ..Default::default()
    };
    let mut status = v1::StatusResponse { archive: Some(archive), ..status() };
    let phase = "storing files".to_owned();
    status.members[0].backups =
        vec![v1::RunningBackup { phase, bytes_total: 90, bytes_done: 60, bytes_reused: 50, fetched: false }];
    let lines = "archiver  segments: 0; failures: 2, the last 00000001.history at 2026-12-17T07:15:09Z; counted since \
                 2026-12-17T07:15:00Z\n\
                 backup    of a, storing files: 60 B of 90 B complete, 50 B of that reused\n";
    assert!(text(&status, &[], &[]).contains(lines), "{}", text(&status, &[], &[]));
}

#[test]
fn access_control_and_unprotected_ports_are_shown() {
    let mut status = status();
    status.members[0].security = Some(v1::NodeSecurity::default());
    status.security_warnings = vec!["a listens beyond loopback without TLS".to_owned()];
    let lines = "access    not controlled: whoever can connect may do everything\n\
                 warning   a listens beyond loopback without TLS; see docs/operate/security.md\n";
    assert!(text(&status, &[], &[]).contains(lines), "{}", text(&status, &[], &[]));
    status.access_enabled = true;
    assert!(text(&status, &[], &[]).contains("access    controlled by users and roles\n"));
}

#[test]
fn every_problem_is_listed() {
    let mut status = status();
    status.writable = false;
    status.not_writable_reason = "a primary for timeline 4 is being elected".to_owned();
    status.election = Some(v1::ElectionStatus {
        timeline: 4,
        reason: "a is gone".to_owned(),
        blocked: "needs 2 sealed voters, has 1".to_owned(),
    });
    status.members[2].problem = "its store has applied too much".to_owned();
    status.members[2].damaged = true;
    let silent = [Silent { address: "127.0.0.1:7401", why: "connection refused" }];
    let text = text(&status, &silent, &[]);
    for line in [
        "writable  no: a primary for timeline 4 is being elected",
        "election  for timeline 4: a is gone",
        "blocked   needs 2 sealed voters, has 1",
        "ccc: its WAL may lack acknowledged commits, so it does not count in elections; its store has applied too much",
        "this client cannot reach a at 127.0.0.1:7401: connection refused",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is not in:\n{text}");
    }
}

#[test]
fn a_node_without_a_cluster_is_reported_as_such() {
    let status = v1::StatusResponse { answered_by: "a".to_owned(), ..v1::StatusResponse::default() };
    let text = text(&status, &[], &[]);
    assert!(text.contains("not created yet, according to a") && text.contains("primary   none yet"), "{text}");
}

#[test]
fn json_has_the_same_values_as_the_table() {
    let status = status();
    let silent = [Silent { address: "x:1", why: "refused" }];
    let json = JsonStatus { status: &status, silent: &silent, outside: &[] };
    let value: Value = serde_json::to_value(json).expect("json");
    assert_eq!(value["primary"], "a");
    assert_eq!(value["writable"], true);
    assert_eq!(value["not_writable_reason"], "");
    assert_eq!(value["election"], Value::Null);
    assert_eq!(value["sync"]["mode"], "preferred");
    assert_eq!(value["sync"]["members"], json!(["bb", "ccc"]));
    assert_eq!(value["raft"]["leader"], "bb");
    assert_eq!(value["members"][0]["sync_state"], "");
    assert_eq!(value["members"][1]["sync_state"], "quorum");
    assert_eq!(value["members"][1]["apply_lsn"], 0x0200_0000);
    assert_eq!(value["members"][1]["heard_ago_ms"], 42);
    assert_eq!(value["members"][1]["flush_stuck_ms"], Value::Null);
    assert_eq!(value["silent"], json!([{"address": "x:1", "why": "refused"}]));
}

#[test]
fn the_answer_with_the_latest_state_is_shown_preferably_of_the_primary() {
    let answer = |name: &str, generation: u64| {
        let status = v1::StatusResponse { answered_by: name.to_owned(), generation, ..status() };
        NodeAnswer { address: format!("{name}:1"), answer: Ok(status) }
    };
    let down = NodeAnswer { address: "d:1".to_owned(), answer: Err("refused".to_owned()) };
    let answers = [answer("ccc", 12), answer("a", 12), answer("bb", 12), down];
    assert_eq!(preferred_status(&answers).expect("a status").answered_by, "a");
    assert_eq!(silent(&answers).len(), 1);
    let answers = [answer("a", 12), answer("ccc", 13)];
    assert_eq!(preferred_status(&answers).expect("a status").answered_by, "ccc");
}

#[test]
fn the_progress_of_seeding_is_shown() {
    let mut status = status();
    let seeded = &mut status.members[2];
    seeded.state = MemberState::Seeding.into();
    seeded.problem = "it is being seeded: the WAL was removed upstream".to_owned();
    seeded.seed = Some(v1::SeedStatus {
        source: "bb".to_owned(),
        reason: "the WAL was removed upstream".to_owned(),
        bytes_total: 4 << 20,
        bytes_done: 2 << 20,
        bytes_reused: 1 << 20,
    });
    let text = text(&status, &[], &[]);
    assert!(
        text.contains(
            "ccc: it is being seeded: the WAL was removed upstream; seeding from bb: 2048 KiB of 4096 KiB complete, \
             1024 KiB of that reused"
        ),
        "{text}"
    );
    let value: Value = serde_json::to_value(&status).expect("json");
    assert_eq!(value["members"][2]["seed"]["bytes_done"], json!(2 << 20));
    assert_eq!(value["members"][1]["seed"], Value::Null);
}

#[test]
fn a_node_that_lost_its_disk_is_listed_with_the_command_to_run() {
    let why = "the others are not empty; to put this one in its place, run: understudy members replace ccc";
    let empty = v1::StatusResponse {
        answered_by: "ccc".to_owned(),
        not_writable_reason: why.to_owned(),
        ..v1::StatusResponse::default()
    };
    // A node may know the cluster without being a member.
    let mut learning = v1::StatusResponse { answered_by: "ddd".to_owned(), generation: 11, ..status() };
    learning.not_writable_reason = "it waits".to_owned();
    let answer = |address: &str, status| NodeAnswer { address: address.to_owned(), answer: Ok(status) };
    let answers = [answer("a:1", status()), answer("c:1", empty.clone()), answer("d:1", learning)];
    let shown = preferred_status(&answers).expect("a status");
    let outside = outside(&answers, shown);
    let text = text(shown, &[], &outside);
    assert!(text.ends_with(&format!("\nccc at c:1: {why}\nddd at d:1: it waits\n")), "{text}");
    let json = JsonStatus { status: shown, silent: &[], outside: &outside };
    let value: Value = serde_json::to_value(json).expect("json");
    assert_eq!(value["outside"][0], json!({"address": "c:1", "name": "ccc", "why": why}));
    // If it is the only node, its reason is in the header.
    let alone = [answer("c:1", empty)];
    assert!(super::outside(&alone, preferred_status(&alone).expect("a status")).is_empty());
}

#[test]
fn a_server_without_a_cluster_is_shown_with_its_archive() {
    let recovery = v1::RecoveryStatus {
        url: "s3://backups".to_owned(),
        position: Some(v1::Position { timeline: 2, lsn: 0x0300_0000 }),
        last_commit_time: Some(convert::timestamp_from_millis(1_797_491_700_000)),
        problem: "the bucket is gone".to_owned(),
        ..v1::RecoveryStatus::default()
    };
    let (why, system_id) = ("this server follows the archive".to_owned(), "0123456789abcdef".to_owned());
    let status = v1::StatusResponse { recovery: Some(recovery), not_writable_reason: why, system_id, ..status() };
    let text = text(&status, &[], &[]);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], "server    a, follows the archive s3://backups");
    let data =
        "data      of cluster 0123456789abcdef, up to 0/03000000@2; the last commit is from 2026-12-17T07:15:00Z, ";
    assert!(lines[1].starts_with(data), "{text}");
    assert_eq!(lines[2..], ["failing   the bucket is gone", "writable  no: this server follows the archive"]);
}

#[test]
fn a_wait_does_not_end_on_the_report_of_a_process_that_has_crashed() {
    let answer = |by: &str, incarnation: &str| {
        let a = member("a", MemberRole::Primary, MemberState::Running, SyncState::Unspecified, 0);
        let members = vec![v1::MemberStatus { incarnation: incarnation.to_owned(), ..a }];
        v1::StatusResponse { answered_by: by.to_owned(), members, ..v1::StatusResponse::default() }
    };
    let is_outdated = |own: Result<v1::StatusResponse, String>, waited_ms| {
        let answers = [NodeAnswer { address: String::new(), answer: own }];
        outdated(&answer("b", "old"), &answers, "a", Duration::from_millis(waited_ms)).is_some()
    };
    assert!(!is_outdated(Ok(answer("a", "old")), 0));
    assert!(is_outdated(Ok(answer("a", "new")), 100));
    assert!(is_outdated(Ok(v1::StatusResponse { members: Vec::new(), ..answer("a", "") }), 100));
    // The report is 42 ms old.
    assert!(is_outdated(Err("refused".to_owned()), 0));
    assert!(!is_outdated(Err("refused".to_owned()), 100));
}

#[test]
fn a_spare_may_fail_unless_commits_need_it() {
    let lines = |sync_state, mode: v1::SyncMode, acks| {
        let primary = member("a", MemberRole::Primary, MemberState::Running, SyncState::Unspecified, 0);
        let spare = member("b", MemberRole::Standby, MemberState::Streaming, sync_state, 0);
        let members = vec![primary, v1::MemberStatus { non_voter: true, voter: false, ..spare }];
        let sync = v1::SyncStatus { mode: mode.into(), acks, ..v1::SyncStatus::default() };
        let listed = sync_line(&sync, &members);
        let status = v1::StatusResponse { members, sync: Some(sync), tolerates_for_data: acks, ..Default::default() };
        (tolerance_line(&status), listed)
    };
    let (preferred, required) = (v1::SyncMode::Preferred, v1::SyncMode::Required);

    assert_eq!(lines(SyncState::Async, preferred, 0).0, "only b without interrupting writes or losing data");
    assert_eq!(
        lines(SyncState::Sync, preferred, 1).0,
        "only b without interrupting writes, any 1 node without losing data"
    );
    assert_eq!(
        lines(SyncState::Sync, required, 1).0,
        "no node without interrupting writes, any 1 node without losing data"
    );
    assert!(lines(SyncState::Potential, preferred, 0).1.ends_with("without the spare b, so a takeover may lose them"));
}
