//! Tests the output and the exit codes of the binary against fake nodes.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use understudy_api::error::RpcError;
use understudy_testkit::wait::until_blocking;

use crate::fake::script::{Reply, Script};
use crate::fake::{Cluster, Step};

struct Ran {
    code: i32,
    out: String,
    err: String,
}

pub fn command(endpoints: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.env("UNDERSTUDY_ENDPOINTS", endpoints).args(args);
    command
}

fn ran(output: &Output) -> Ran {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    Ran { code: output.status.code().expect("an exit code"), out: text(&output.stdout), err: text(&output.stderr) }
}

fn run(endpoints: &str, args: &[&str]) -> Ran {
    ran(&command(endpoints, args).output().expect("the binary runs"))
}

fn run_with_input(endpoints: &str, args: &[&str], input: &str) -> Ran {
    let mut command = command(endpoints, args);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the binary runs");
    let mut stdin = child.stdin.take().expect("a pipe");
    // A process that refuses its arguments may exit before it reads its input.
    if let Err(error) = stdin.write_all(input.as_bytes()) {
        assert_eq!(error.kind(), std::io::ErrorKind::BrokenPipe);
    }
    drop(stdin);
    ran(&child.wait_with_output().expect("the binary ends"))
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

#[test]
fn a_key_is_put_read_and_deleted() {
    let cluster = Cluster::start(2, Some(1));
    let endpoints = cluster.address(0);
    let put = run(&endpoints, &["put", "greeting", "hello"]);
    assert_eq!((put.code, put.err.as_str()), (0, ""));
    assert!(put.out.starts_with("committed at 0/01000064@1, acknowledged by n1\n"), "{}", put.out);
    let get = run(&endpoints, &["get", "greeting"]);
    assert_eq!((get.code, get.out.as_str()), (0, "hello"));
    let get = json(&run(&endpoints, &["get", "greeting", "-o", "json"]).out);
    assert_eq!((&get["value"], &get["version"]["lsn"]), (&Value::from("hello"), &Value::from(0x0100_0064)));
    let deleted = run(&endpoints, &["delete", "greeting"]);
    assert!(deleted.code == 0 && deleted.out.starts_with("deleted, committed at "), "{}", deleted.out);
    let gone = run(&endpoints, &["get", "greeting"]);
    assert_eq!((gone.code, gone.out.as_str()), (3, ""));
    assert!(gone.err.starts_with("error: key \"greeting\" does not exist"), "{}", gone.err);
    assert_eq!(json(&run(&endpoints, &["get", "greeting", "-o", "json"]).out)["found"], false);
}

#[test]
fn a_deletion_reports_whether_the_key_existed() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    let missing = run(&endpoints, &["delete", "k"]);
    assert_eq!((missing.code, missing.out.as_str()), (0, "nothing to delete: key \"k\" does not exist\n"));
    let deleted = |args: &[&str]| json(&run(&endpoints, &[&["delete", "-o", "json"], args].concat()).out);
    assert_eq!(deleted(&["k"])["existed"], false);
    // The answer is lost, and the retry finds out that the first attempt deleted the key.
    assert_eq!(run(&endpoints, &["put", "k", "v"]).code, 0);
    cluster.script(0, [Step::DoThenLose]);
    let done = deleted(&["k"]);
    assert_eq!((&done["existed"], &done["already_done"]), (&Value::from(true), &Value::from(true)));
}

#[test]
fn a_locked_key_is_not_taken_for_a_missing_one() {
    let cluster = Cluster::start(1, Some(0));
    cluster.script(0, [Step::Refuse(RpcError::key_locked(b"k", &"g".parse().expect("a global id")))]);
    let refused = run(&cluster.address(0), &["delete", "k", "-o", "json"]);
    assert_eq!((refused.code, &json(&refused.out)["reason"]), (3, &Value::from("KEY_LOCKED")), "{}", refused.err);
}

#[test]
fn a_read_accepts_the_token_of_an_earlier_commit() {
    let cluster = Cluster::start(2, Some(0));
    let endpoints = cluster.address(0);
    cluster.stop_applying(1);
    let put = json(&run(&endpoints, &["put", "k", "v", "-o", "json"]).out);
    let token = put["token"].as_str().expect("a token").to_owned();
    for _ in 0..2 {
        let get = run(&endpoints, &["get", "k", "--token", &token, "-o", "json"]);
        assert_eq!(get.code, 0, "{}", get.err);
        assert_eq!(json(&get.out)["token"].as_str(), Some(token.as_str()), "not from the node that stopped applying");
    }
    let corrupted = format!("{}{}", &token[..49], if token.ends_with('0') { '1' } else { '0' });
    let refused = run(&endpoints, &["get", "k", "--token", &corrupted]);
    assert_eq!(refused.code, 2);
    assert!(refused.err.contains("corrupted"), "{}", refused.err);
}

#[test]
fn a_binary_key_is_given_in_hexadecimal_digits() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    assert_eq!(run(&endpoints, &["put", "--hex-key", "6bff00", "v"]).code, 0);
    assert_eq!(run(&endpoints, &["get", "--hex-key", "6BFF00"]).out, "v");
    let scan = json(&run(&endpoints, &["scan", "--hex-key", "--prefix", "6bff", "-o", "json"]).out);
    assert_eq!(scan["key_base64"], "a/8A");
    assert_eq!(run(&endpoints, &["get", "--hex-key", "6"]).code, 2);
    assert_eq!(run(&endpoints, &["delete", "--hex-key", "6bff00"]).code, 0);
    assert_eq!(run(&endpoints, &["get", "--hex-key", "6bff00"]).code, 3);
}

#[test]
fn a_value_may_come_from_standard_input() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    assert_eq!(run_with_input(&endpoints, &["put", "k", "--file", "-"], "from a pipe\n").code, 0);
    assert_eq!(run(&endpoints, &["get", "k"]).out, "from a pipe\n");
    let missing = run(&endpoints, &["put", "k", "--file", "there/is/no/such/file"]);
    assert_eq!(missing.code, 1);
    assert!(missing.err.starts_with("error: cannot open there/is/no/such/file"), "{}", missing.err);
}

#[test]
fn a_failed_precondition_exits_with_3() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    assert_eq!(run(&endpoints, &["put", "k", "1", "--if-absent"]).code, 0);
    let again = run(&endpoints, &["put", "k", "2", "--if-absent"]);
    assert_eq!((again.code, again.out.as_str()), (3, ""));
    assert!(again.err.starts_with("error: not written: key \"k\" already exists"), "{}", again.err);
}

#[test]
fn a_failed_precondition_is_reported_in_json() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.addresses().join(",");
    assert_eq!(run(&endpoints, &["put", "k", "1"]).code, 0);
    let refused = run(&endpoints, &["-o", "json", "put", "k", "2", "--if-absent"]);
    assert_eq!(refused.code, 3);
    let output = json(&refused.out);
    assert_eq!(
        (&output["outcome"], &output["key"], &output["found"]),
        (&"aborted".into(), &"k".into(), &"a value".into())
    );
}

#[test]
fn replication_and_waiting_commits_are_shown_and_waits_cancelled() {
    let cluster = Cluster::start(3, Some(1));
    let endpoints = cluster.address(0);
    assert!(run(&endpoints, &["replication"]).out.starts_with("primary n1, timeline 0"));
    assert_eq!(json(&run(&endpoints, &["-o", "json", "sync"]).out)["primary"], "n1");
    assert_eq!(json(&run(&endpoints, &["-o", "json", "sync", "waiting", "--limit", "5"]).out)["total"], 5);
    assert!(run(&endpoints, &["sync", "cancel", "--all"]).out.starts_with("cancelled waits: 7"));
    assert_eq!(run(&endpoints, &["sync", "cancel"]).code, 2);
}

#[test]
fn restore_points_and_segment_switches_print_the_position() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    let created = run(&endpoints, &["restore-point", "before migration"]);
    let expected = "restore point \"before migration\" at 0/010000A0@1, 2026-12-17T07:15:00.000001Z\n";
    assert_eq!((created.code, created.out.as_str()), (0, expected), "{}", created.err);
    let refused = run(&endpoints, &["restore-point", ""]);
    assert!(refused.code == 2 && refused.err.contains("1 to 63 bytes"), "{}", refused.err);
    assert_eq!(run(&endpoints, &["wal", "switch"]).out, "the next segment begins at 0/02000000@1\n");
    assert_eq!(json(&run(&endpoints, &["wal", "switch", "-o", "json"]).out)["position"]["lsn"], 0x0200_0000);
}

#[test]
fn an_unknown_outcome_exits_with_4_and_names_the_request_id() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    cluster.script(0, [Step::Hang]);
    // Enough time to connect and to find the primary: a commit that was not sent would not be unknown.
    let unknown = run(&endpoints, &["put", "k", "v", "--timeout", "5s"]);
    assert_eq!(unknown.code, 4, "{}", unknown.err);
    let (_, id) = unknown.err.trim_end().split_once("run the same command with --request-id ").expect("a request id");
    let repeated = run(&endpoints, &["put", "k", "v", "--request-id", id]);
    assert_eq!(repeated.code, 0, "{}", repeated.err);
}

#[test]
fn a_command_without_a_reachable_node_fails_at_once_unless_it_has_a_timeout() {
    let mut cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    cluster.kill(0);
    let status = run(&endpoints, &["status"]);
    assert_eq!((status.code, status.out.as_str()), (1, ""));
    assert!(status.err.contains(&endpoints) && status.err.contains("--endpoints"), "{}", status.err);
    let began = Instant::now();
    let put = run(&endpoints, &["put", "k", "v"]);
    assert_eq!(put.code, 1);
    assert!(put.err.starts_with("error: no node answers"), "{}", put.err);
    assert!(began.elapsed() < Duration::from_secs(20), "it tried until its deadline");
    // With a timeout, the command waits for the servers to start.
    let mut put = command(&endpoints, &["put", "k", "v", "--timeout", "60s"]);
    let put = put.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary runs");
    assert_eq!(run(&endpoints, &["get", "k"]).code, 1, "still no node");
    cluster.restart(0);
    assert_eq!(ran(&put.wait_with_output().expect("it ends")).code, 0);
    assert_eq!(run("nonsense", &["status"]).code, 1);
}

#[test]
fn status_is_a_table_or_json() {
    let cluster = Cluster::start(3, Some(1));
    let table = run(&cluster.address(0), &["status"]);
    assert_eq!((table.code, table.err.as_str()), (0, ""));
    assert!(table.out.contains("primary   n1 at ") && table.out.contains("MEMBER"), "{}", table.out);
    let status = json(&run(&cluster.address(0), &["status", "-o", "json"]).out);
    assert_eq!(status["primary"], "n1");
    assert_eq!(status["answered_by"], "n1", "the primary was asked too");
    assert_eq!(status["members"].as_array().map(Vec::len), Some(3));
}

#[test]
fn the_status_of_a_cluster_that_accepts_no_writes_exits_with_3() {
    let cluster = Cluster::start(2, None);
    let status = run(&cluster.address(0), &["status"]);
    assert!(status.code == 3 && status.out.contains("writable  no"), "{}", status.out);
    assert_eq!(run(&cluster.address(0), &["status", "-o", "json"]).code, 3);
    cluster.promote(1);
    assert_eq!(run(&cluster.address(0), &["status"]).code, 0);
}

#[test]
fn a_watched_status_is_repeated_and_continues_after_an_outage() {
    let mut cluster = Cluster::start(1, Some(0));
    let mut watch = command(&cluster.address(0), &["status", "--watch", "--interval", "50ms"]);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("the binary runs");
    let mut lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines().map(|line| line.expect("text"));
    let mut next = |text: &str| lines.find(|line| line.contains(text)).expect("another report");
    assert!(!next("primary   n0").contains('\x1b'), "terminal codes in a pipe");
    next("primary   n0");
    cluster.kill(0);
    next("no node answers");
    cluster.restart(0);
    next("primary   n0");
    watch.kill().expect("it runs");
    watch.wait().expect("it ends");
}

#[test]
fn a_scan_lists_keys_in_order() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    for key in ["b", "a/2", "a/1"] {
        assert_eq!(run(&endpoints, &["put", key, "v"]).code, 0);
    }
    let scan = run(&endpoints, &["scan", "--prefix", "a/", "-o", "json"]);
    let keys: Vec<Value> = scan.out.lines().map(|line| json(line)["key"].clone()).collect();
    assert_eq!(keys, ["a/1", "a/2"]);
    let table = run(&endpoints, &["scan", "--limit", "1"]);
    assert_eq!(table.out.lines().count(), 2, "{}", table.out);
    // Piped output is not truncated.
    let long = "long/".repeat(50);
    assert_eq!(run(&endpoints, &["put", &long, "v"]).code, 0);
    assert!(run(&endpoints, &["scan"]).out.contains(&long));
}

#[test]
fn a_load_accounts_for_every_record() {
    let cluster = Cluster::start(2, Some(0));
    let dir = tempfile::tempdir().expect("a directory");
    let input = dir.path().join("status");
    let stanza = |i: usize| format!("Package: p{i}\nVersion: 1.{i}\nArchitecture: all\n\n");
    std::fs::write(&input, (0..300).map(stanza).collect::<String>()).expect("a file");
    let acks = dir.path().join("acks");
    cluster.script(0, [Step::DoThenLose, Step::Refuse(RpcError::queue_full(1))]);
    let input = input.to_str().expect("text");
    let args =
        ["load", "--prefix", "x/", "--batch", "3", "-o", "json", "--acks", acks.to_str().expect("text"), input, input];
    let load = run(&cluster.address(0), &args);
    assert_eq!((load.code, load.err.as_str()), (0, ""));
    let account = json(&load.out);
    let number = |name: &str| account[name].as_u64().unwrap_or_else(|| panic!("{name} in {account}"));
    assert_eq!((number("records_read"), number("acknowledged"), number("commits")), (600, 600, 200));
    assert_eq!((number("already_done"), number("duplicates")), (3, 300));
    assert_eq!((number("unknown"), number("failed"), number("not_sent")), (0, 0, 0));
    assert_eq!(cluster.commit_count(), 200, "each commit took effect once");

    let acks = std::fs::read_to_string(acks).expect("the acknowledgements");
    let acks: Vec<Value> = acks.lines().map(json).collect();
    assert_eq!(acks.len(), 600);
    let first = acks.iter().find(|ack| ack["key"] == "x/pkg/p7/1.7/all").expect("an acknowledgement");
    assert_eq!(first["timeline"], 1);
    assert!(first["lsn"].as_u64().is_some_and(|lsn| lsn > 1 << 24));
    assert_eq!(first["request_id"].as_str().map(str::len), Some(32));
    assert!(first["t_ms"].as_f64().is_some_and(|ms| ms > 1.7e12));
    let value = run(&cluster.address(0), &["get", "x/pkg/p7/1.7/all"]).out;
    assert_eq!(value, "Package: p7\nVersion: 1.7\nArchitecture: all");
    assert_eq!(first["value_crc32c"], crc32c::crc32c(value.as_bytes()));
}

fn assert_stopped_early(stderr: &str, error: &str) {
    let (note, rest) = stderr.split_once('\n').expect("two lines");
    assert!(note.starts_with("note: each attempt has its own undo") && rest.starts_with(error), "{stderr}");
}

#[test]
fn an_invalid_record_ends_the_load_after_the_records_before_it() {
    let cluster = Cluster::start(1, Some(0));
    let input =
        "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\noops\n{\"key\":\"c\",\"value\":\"3\"}\n";
    let load = run_with_input(&cluster.address(0), &["load", "-"], input);
    assert_eq!(load.code, 1);
    assert_stopped_early(&load.err, "error: standard input, line 3: ");
    assert!(load.out.lines().any(|line| line.split_whitespace().eq(["acknowledged", "2"])), "{}", load.out);
    assert_eq!(run(&cluster.address(0), &["get", "b"]).out, "2");
    assert_eq!(run(&cluster.address(0), &["get", "c"]).code, 3);
}

#[test]
fn a_refused_commit_is_counted_as_failed_and_reported_with_its_record() {
    let cluster = Cluster::start(1, Some(0));
    cluster.script(0, [Step::Refuse(RpcError::invalid_argument("no such thing"))]);
    let input = "{\"key\":\"a\",\"value\":\"1\"}\n";
    let load = run_with_input(&cluster.address(0), &["load", "-", "-o", "json"], input);
    assert_eq!(load.code, 1);
    assert!(load.err.contains("standard input, line 1: record not acknowledged: no such thing"), "{}", load.err);
    let account = json(&load.out);
    assert_eq!((&account["failed"], &account["acknowledged"]), (&Value::from(1), &Value::from(0)));
    assert!(account["error"].is_string());
}

#[test]
fn a_refused_batch_is_sent_again_up_to_the_record_that_is_refused() {
    let cluster = Cluster::start(1, Some(0));
    let refuse = || Step::Refuse(RpcError::invalid_argument("no such thing"));
    let load = || run_with_input(&cluster.address(0), &["load", "-", "-o", "json"], "key,value\na,1\nb,2\nc,3\n");
    let counts =
        |out: &str| ["acknowledged", "failed", "not_sent"].map(|count| json(out)[count].as_u64().expect(count));

    cluster.script(0, [refuse(), refuse()]);
    let refused = load();
    assert_eq!((refused.code, counts(&refused.out)), (1, [0, 1, 2]));
    assert!(refused.err.contains("standard input, line 2: record not acknowledged: no such thing"), "{}", refused.err);

    cluster.script(0, [refuse()]);
    assert_eq!((counts(&load().out), cluster.commit_count()), ([3, 0, 0], 3));
}

#[test]
fn a_load_continues_after_a_failover() {
    let mut cluster = Cluster::start(3, Some(0));
    let dir = tempfile::tempdir().expect("a directory");
    let input = dir.path().join("records.jsonl");
    let record = |i: usize| format!("{{\"key\":\"k{i}\",\"value\":\"v\"}}\n");
    std::fs::write(&input, (0..2_000).map(record).collect::<String>()).expect("a file");
    let mut load = command(&cluster.address(0), &["load", "--batch", "1", "-o", "json", input.to_str().expect("text")]);
    let load = load.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary runs");
    while cluster.commit_count() < 200 {
        std::thread::yield_now();
    }
    cluster.kill(0);
    cluster.promote(2);
    let load = ran(&load.wait_with_output().expect("it ends"));
    assert_eq!(load.code, 0, "{}", load.err);
    assert_eq!(json(&load.out)["acknowledged"], 2_000);
    assert_eq!(cluster.commit_count(), 2_000);
}

#[test]
fn a_signal_ends_a_load_with_an_exact_summary() {
    let cluster = Cluster::start(1, Some(0));
    let dir = tempfile::tempdir().expect("a directory");
    let input = dir.path().join("records.jsonl");
    std::fs::write(&input, "{\"key\":\"k\",\"value\":\"v\"}\n".repeat(10)).expect("a file");
    let args =
        ["load", "--batch", "1", "-o", "json", "--passes", "0", "--prefix", "{pass}/", input.to_str().expect("text")];
    let mut load = command(&cluster.address(0), &args);
    let load = load.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary runs");
    while cluster.commit_count() < 100 {
        std::thread::yield_now();
    }
    kill_process(Pid::from_child(&load), Signal::TERM).expect("the load runs");
    let load = ran(&load.wait_with_output().expect("it ends"));
    assert_eq!(load.code, 1);
    assert_stopped_early(&load.err, "error: stopped by a signal");
    let account = json(&load.out);
    assert_eq!(account["acknowledged"], cluster.commit_count());
    assert_eq!((&account["unknown"], &account["failed"]), (&Value::from(0), &Value::from(0)));
}

#[test]
fn a_consumer_ends_cleanly_at_a_signal_while_it_takes_its_slot() {
    let dir = tempfile::tempdir().expect("a directory");
    for words in ["wal receive --to copy --slot vault", "watch --slot search"] {
        let cluster = Cluster::start(1, Some(0));
        cluster.follow_script(Script { reply: |_, _| Reply::Hold, status: |_, _| Ok(()) });
        let mut consumer = command(&cluster.address(0), &[]);
        let mut consumer = consumer.args(words.split(' ')).current_dir(&dir).spawn().expect("the binary runs");
        until_blocking("the call for the slot", || cluster.scripted_calls().contains(&(0, "Consume".to_owned())));

        kill_process(Pid::from_child(&consumer), Signal::TERM).expect("the command runs");
        assert_eq!(consumer.wait().expect("it ends").code(), Some(0), "{words}");
    }
}

#[test]
fn a_load_fails_at_once_if_the_file_of_acknowledgements_cannot_be_created() {
    let cluster = Cluster::start(1, Some(0));
    let input = "{\"key\":\"a\",\"value\":\"1\"}\n";
    let load = run_with_input(&cluster.address(0), &["load", "-", "--acks", "there/is/no/such/directory"], input);
    assert_eq!((load.code, load.out.as_str()), (1, ""));
    assert!(load.err.starts_with("error: cannot write there/is/no/such/directory: "), "{}", load.err);
    assert_eq!(cluster.commit_count(), 0);
}

#[test]
fn settings_are_changed_or_refused() {
    let cluster = Cluster::start(2, Some(0));
    let endpoints = cluster.address(1);
    let set = json(&run(&endpoints, &["config", "set", "sync_mode=required", "-o", "json"]).out);
    assert_eq!((&set["generation"], &set["changes"][0]["after"]), (&Value::from(2), &Value::from("required")));
    let empty = json(&run(&endpoints, &["config", "set", "synchronous_standby_names=", "-o", "json"]).out);
    assert_eq!(empty["changes"][0]["after"], "");
    let refused = run(&endpoints, &["config", "set", "nonsense=1"]);
    assert_eq!((refused.code, refused.out.as_str()), (1, ""));
    assert!(refused.err.contains("there is no setting \"nonsense\""), "{}", refused.err);
    let twice = run(&endpoints, &["config", "set", "sync_mode=async", "sync_mode=required"]);
    assert!(twice.code == 1 && twice.err.contains("given twice"), "{}", twice.err);
    let show = run(&endpoints, &["config", "show", "sync_mode"]);
    assert!(show.code == 0 && show.out.contains("as it is"), "{}", show.out);
}

#[test]
fn a_file_is_checked_without_a_server() {
    let dir = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("a file");
        path.to_str().expect("text").to_owned()
    };
    let good = write("good.toml", "name = \"a\"\n[cluster]\nsync_mode = \"required\"\n");
    let good = run("127.0.0.1:1", &["config", "check", &good]);
    assert!(good.code == 0 && good.out.ends_with("good.toml: no errors\n"), "{}{}", good.out, good.err);
    let bad = write("bad.toml", "naem = \"a\"\n[cluster]\nsync_mode = \"maybe\"\n");
    let checked = run("127.0.0.1:1", &["config", "check", &bad]);
    assert_eq!((checked.code, checked.err.lines().count()), (1, 2), "{}", checked.err);
    assert!(checked.err.contains("did you mean name?") && checked.err.contains("bad.toml:3"), "{}", checked.err);
    let server = run("127.0.0.1:1", &["server", "--config", &bad, "--data-dir", "never-made"]);
    assert_eq!(server.code, 2);
    assert!(server.err.contains("did you mean name?") && server.err.contains("name is missing"), "{}", server.err);
}

#[test]
fn invalid_arguments_exit_with_2() {
    for args in [&["frobnicate"][..], &["status", "--frobnicate"], &["put", "k"], &["load"], &["server"]] {
        assert_eq!(run("127.0.0.1:1", args).code, 2, "{args:?}");
    }
    let server = ["server", "--name", "a", "--data-dir", "never-made", "--initial-cluster", "b=127.0.0.1:7401"];
    let server = run("127.0.0.1:1", &server);
    assert_eq!(server.code, 2);
    assert!(server.err.contains("does not contain this node, a"), "{}", server.err);
    assert!(!std::path::Path::new("never-made").exists());
}

#[test]
fn a_dump_is_loaded_into_another_cluster() {
    let (from, to) = (Cluster::start(3, Some(0)), Cluster::start(1, Some(0)));
    let source = from.addresses().join(",");
    for key in ["61", "61ff00", "62"] {
        assert_eq!(run(&source, &["put", "--hex-key", key, key]).code, 0);
    }
    let dump = run(&source, &["dump", "--prefix", "a"]);
    assert_eq!((dump.code, dump.err.as_str()), (0, ""));
    let lines: Vec<&str> = dump.out.lines().collect();
    let header = json(lines[0]);
    assert_eq!((&header["dump_format"], &header["system_id"]), (&Value::from(1), &Value::from("00000000000000aa")));
    assert_eq!(header["position"]["lsn"], (1 << 24) + 300);
    assert_eq!(lines[1..3], [r#"{"key":"a","value":"61"}"#, r#"{"key_base64":"Yf8A","value":"61ff00"}"#]);
    assert_eq!((lines.len(), &json(lines[3])["records"]), (4, &Value::from(2)));
    // Only the position comes from the primary.
    let reads = from.reads_at(0);
    assert!(reads.len() == 1 && reads[0].at.is_none(), "{reads:?}");

    let target = to.address(0);
    assert_eq!(run(&target, &["put", "a", "newer"]).code, 0);
    let load = json(&run_with_input(&target, &["load", "--if-absent", "-o", "json", "-"], &dump.out).out);
    assert_eq!((&load["acknowledged"], &load["skipped"]), (&Value::from(1), &Value::from(1)));
    assert_eq!(run(&target, &["get", "a"]).out, "newer");
    assert_eq!(run(&target, &["get", "--hex-key", "61ff00"]).out, "61ff00");
    let load = json(&run_with_input(&target, &["load", "-o", "json", "-"], &dump.out).out);
    assert_eq!((&load["acknowledged"], &load["commits"]), (&Value::from(2), &Value::from(1)));
    assert_eq!(run(&target, &["get", "a"]).out, "61");
}

#[test]
fn a_damaged_dump_is_refused_before_anything_is_loaded() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    assert_eq!(run(&endpoints, &["put", "k", "value"]).code, 0);
    let dump = run(&endpoints, &["dump"]).out;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("data.jsonl");
    let incomplete = dump.lines().take(2).collect::<Vec<_>>().join("\n");
    for (text, hint) in [(incomplete, "the dump is incomplete"), (dump.replace("value\"}", "valuf\"}"), "checksum")] {
        std::fs::write(&file, &text).expect("a file");
        let before = cluster.commit_count();
        let load = run(&endpoints, &["load", file.to_str().expect("text")]);
        assert!(load.code == 1 && load.err.contains(hint), "{}", load.err);
        assert!(load.err.ends_with("nothing was loaded\n"), "{}", load.err);
        assert_eq!(cluster.commit_count(), before);
        // A pipe can be read only once.
        let load = run_with_input(&endpoints, &["load", "--prefix", "x/", "-"], &text);
        assert!(load.code == 1 && load.err.contains(hint), "{}", load.err);
    }
}

#[test]
fn a_dump_fails_when_its_reader_ends() {
    let cluster = Cluster::start(1, Some(0));
    let endpoints = cluster.address(0);
    let value = "v".repeat(1 << 20);
    for key in ["a", "b", "c", "d"] {
        assert_eq!(run_with_input(&endpoints, &["put", key, "--file", "-"], &value).code, 0);
    }
    let mut dump =
        command(&endpoints, &["dump"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    let mut header = String::new();
    BufReader::new(dump.stdout.take().expect("a pipe")).read_line(&mut header).expect("a line");
    assert!(header.starts_with("{\"dump_format\""), "{header}");
    let dump = ran(&dump.wait_with_output().expect("it ends"));
    assert_eq!(dump.code, 1);
    assert!(dump.err.contains("the dump is incomplete"), "{}", dump.err);
}
