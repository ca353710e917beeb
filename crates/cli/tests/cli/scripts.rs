//! What scripts rely on: exit codes whatever happens to the output, and keys that one command can pass to another.

use std::fs::File;
use std::process::Stdio;

use crate::commands::command;
use crate::fake::Cluster;

pub fn closed_pipe() -> Stdio {
    std::io::pipe().expect("a pipe").1.into()
}

pub fn full_disk() -> Stdio {
    File::options().write(true).open("/dev/full").expect("the device").into()
}

fn run(cluster: &Cluster, args: &[&str], stdout: Stdio) -> (i32, String, String) {
    let output = command(&cluster.address(0), args).stdout(stdout).output().expect("it runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("no signal"), text(output.stdout), text(output.stderr))
}

#[test]
fn the_exit_code_tells_of_the_work_whatever_happens_to_the_output() {
    let cluster = Cluster::start(1, Some(0));
    for (args, if_closed, if_full) in [
        (&["put", "k", "v"][..], 0, 0),
        (&["put", "k", "v", "--if-absent", "-o", "json"], 3, 3),
        (&["get", "k"], 0, 1),
        (&["get", "missing", "-o", "json"], 3, 1),
        (&["scan"], 0, 1),
        (&["dump"], 1, 1),
    ] {
        let codes = [closed_pipe(), full_disk()].map(|stdout| run(&cluster, args, stdout).0);
        assert_eq!(codes, [if_closed, if_full], "{args:?}");
    }
    assert!(run(&cluster, &["put", "k", "v"], full_disk()).2.starts_with("warning: cannot write to standard output"));
    assert!(run(&cluster, &["get", "k"], full_disk()).2.starts_with("error: cannot write to standard output"));
}

#[test]
fn a_listed_key_can_be_given_to_another_command() {
    let cluster = Cluster::start(1, Some(0));
    let run = |args: &[&str]| run(&cluster, args, Stdio::piped());
    let keys = ["-5", "a\"b", "c\\d", "é "];
    for key in keys {
        assert_eq!(run(&["put", key, "-1.5"]).0, 0);
    }
    let listed = run(&["scan", "--keys-only"]).1;
    assert_eq!(Vec::from_iter(listed.lines()), keys);
    assert!(listed.lines().all(|key| run(&["get", key]).1 == "-1.5"));

    assert_eq!(run(&["put", "b\nb", "v"]).0, 0);
    let (code, listed, error) = run(&["scan", "--keys-only"]);
    assert_eq!((code, listed.as_str()), (1, "-5\na\"b\n"));
    assert!(error.contains("b\\nb") && error.contains("--hex-key"), "{error}");

    let error = run(&["scan", "b", "--keys-only"]).2;
    let (_, advice) = error.split_once("choose the keys only with ").expect("advice");
    let flags = advice.split(',').next().expect("flags").split(' ');
    assert_eq!(run(&Vec::from_iter(["scan", "--keys-only"].into_iter().chain(flags))).1, "620a62\n");

    for key in run(&["scan", "--keys-only", "--hex-key"]).1.lines() {
        assert_eq!(run(&["delete", "--hex-key", key]).0, 0);
    }
    assert_eq!(run(&["scan", "--keys-only"]).1, "");
}

#[test]
fn a_word_that_begins_like_the_flag_for_help_is_never_a_silent_success() {
    let cluster = Cluster::start(1, Some(0));
    let run = |args: &[&str]| run(&cluster, args, Stdio::piped());
    for args in [&["put", "k", "-hunter2"][..], &["put", "k", "-Vx"], &["delete", "-hot"], &["txn", "put", "k", "-hi"]]
    {
        let (code, printed, error) = run(args);
        assert_eq!((code, printed.as_str()), (2, ""), "{args:?}");
        assert!(error.contains("write -- before"), "{error}");
    }

    assert_eq!(run(&["put", "--", "k", "-hunter2"]).0, 0);
    assert_eq!(run(&["get", "k"]).1, "-hunter2");
    assert_eq!([run(&["put", "-h"]).0, run(&["put", "-V"]).0], [0, 0]);
}

#[test]
fn a_server_without_its_certificate_ends_with_a_code_that_a_supervisor_retries() {
    let dir = tempfile::tempdir().unwrap();
    let mut server = command("", &["server", "--name", "a", "--data-dir", "data", "--initial-cluster=a=127.0.0.1:1"]);
    server.args(["--tls-cert", "a.crt", "--tls-key", "a.key", "--tls-ca", "ca.crt"]).current_dir(dir.path());
    let output = server.env_remove("UNDERSTUDY_ENDPOINTS").output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stderr));
}
