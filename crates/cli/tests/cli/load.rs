//! Tests that `load` stores what other commands and tools write, against fake nodes.

use std::io::{Seek, Write};
use std::process::{Command, Output};

use crate::fake::Cluster;

fn run(cluster: &Cluster, args: &[&str], input: &[u8]) -> Output {
    let mut stdin = tempfile::tempfile().expect("a file");
    stdin.write_all(input).and_then(|()| stdin.rewind()).expect("space for the input");
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.env("UNDERSTUDY_ENDPOINTS", cluster.address(0)).args(args).stdin(stdin).output().expect("the binary runs")
}

fn code_and_errors(output: Output) -> (Option<i32>, String) {
    (output.status.code(), String::from_utf8(output.stderr).expect("text"))
}

#[test]
fn the_compressed_output_of_scan_is_loaded_with_all_bytes() {
    let (from, to) = (Cluster::start(1, Some(0)), Cluster::start(1, Some(0)));
    let records: [(&str, &[u8]); 3] = [("61", "\"\r\n\u{202e}\x7f".as_bytes()), ("62", b""), ("ff00", b"\xfe\0")];
    for (key, value) in records {
        assert!(run(&from, &["put", "--hex-key", key, "--file", "-"], value).status.success());
    }
    let scan = zstd::encode_all(&run(&from, &["scan", "-o", "json"], b"").stdout[..], 1).expect("memory");
    assert_eq!(code_and_errors(run(&to, &["load", "-"], &scan)), (Some(0), String::new()));
    for (key, value) in records {
        let get = run(&to, &["get", "--hex-key", key], b"");
        assert_eq!((get.status.code(), &get.stdout[..]), (Some(0), value));
    }
}

#[test]
fn an_empty_input_succeeds_with_a_warning_and_a_foreign_one_fails() {
    let cluster = Cluster::start(1, Some(0));
    let warning = "warning: standard input is empty: it has no records\n";
    assert_eq!(code_and_errors(run(&cluster, &["load", "-"], b"")), (Some(0), warning.to_owned()));
    let (code, error) = code_and_errors(run(&cluster, &["load", "-"], b"id,\x1b[2Jname\n1,a\n"));
    assert_eq!((code, cluster.commit_count()), (Some(1), 0));
    assert!(error.starts_with("error: cannot load standard input: line 1 is \"id,\\x1b[2Jname\""), "{error}");
}

#[test]
fn a_command_for_another_cluster_writes_nothing() {
    let cluster = Cluster::start(1, Some(0));
    let load = |id: &str| code_and_errors(run(&cluster, &["load", "-", "--expect-cluster", id], b"key,value\na,1\n"));

    let (code, error) = load("00000000000fffff");
    assert_eq!((code, cluster.commit_count()), (Some(1), 0));

    let (_, found) = error.split_once("belongs to cluster ").expect(&error);
    assert_eq!((load(&found[..16]).0, cluster.commit_count()), (Some(0), 1));
    assert_eq!(run(&cluster, &["version", "--expect-cluster", &found[..16]], b"").status.code(), Some(2));
}
