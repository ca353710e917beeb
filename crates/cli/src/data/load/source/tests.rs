use clap::Parser as _;
use understudy_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};

use super::*;
use crate::command_line::{Cli, Command};
use crate::data::load::parser::tests::gzip;

fn args(flags: &[&str]) -> LoadArgs {
    let Command::Load(args) = Cli::parse_from(["understudy", "load"].iter().chain(flags)).command else {
        panic!("not a load");
    };
    args
}

fn file(dir: &tempfile::TempDir, name: &str, text: impl AsRef<[u8]>) -> String {
    let path = dir.path().join(name);
    std::fs::write(&path, text).expect("a file");
    path.to_str().expect("text").to_owned()
}

/// The keys of every batch, and the error that ended the input.
fn read(flags: &[&str]) -> (Vec<Vec<String>>, Option<String>) {
    let source = Source::new(&args(flags)).expect("a source");
    let mut receiver = batches(source, Arc::default(), drop);
    let mut all = Vec::new();
    while let Some(item) = receiver.blocking_recv() {
        match item {
            Ok(batch) => {
                let key = |record: &Record| String::from_utf8(record.key.to_vec()).expect("text");
                all.push(batch.records.iter().map(key).collect());
            }
            Err(error) => return (all, Some(error.to_string())),
        }
    }
    (all, None)
}

const JSON: &str =
    "{\"key\":\"a\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":\"2\"}\n{\"key\":\"c\",\"value\":\"3\"}\n";
const DEBIAN: &str = "Package: x\nVersion: 1\nArchitecture: all\n";

#[test]
fn the_format_is_detected_from_the_content() {
    let dir = tempfile::tempdir().expect("a directory");
    let (json, debian, empty) = (file(&dir, "j", JSON), file(&dir, "d", DEBIAN), file(&dir, "e", "\n\n"));
    let (batches, error) = read(&[&json, &empty, &debian]);
    assert_eq!(batches, [["a", "b", "c", "pkg/x/1/all"]]);
    assert_eq!(error, None);
    let (_, error) = read(&[&json, "--format", "deb822"]);
    assert!(error.expect("a refusal").contains("line 1"));
}

#[test]
fn passes_prefixes_and_batches_are_applied() {
    let dir = tempfile::tempdir().expect("a directory");
    let json = file(&dir, "j", JSON);
    let (batches, _) = read(&[&json, "--prefix", "pass/{pass}/{file}/", "--passes", "2", "--batch", "4"]);
    assert_eq!(
        batches,
        [vec!["pass/1/j/a", "pass/1/j/b", "pass/1/j/c", "pass/2/j/a"], vec!["pass/2/j/b", "pass/2/j/c"]]
    );
}

#[test]
fn a_load_keeps_its_rate_and_does_not_catch_up_after_an_outage() {
    let begin = Instant::now();
    let at = |ms: u64| begin + Duration::from_millis(ms);
    let every = Duration::from_millis(10);
    assert_eq!(next_due(at(1_000), at(1_003), every), at(1_010));
    assert_eq!(next_due(at(1_000), at(61_000), every), at(60_910));
}

#[test]
fn endless_passes_over_an_empty_input_end() {
    let dir = tempfile::tempdir().expect("a directory");
    let empty = file(&dir, "empty", "# nothing\n");
    assert_eq!(read(&[&empty, "--passes", "0"]), (Vec::new(), None));
}

#[test]
fn records_before_an_invalid_one_are_still_sent() {
    let dir = tempfile::tempdir().expect("a directory");
    let bad = file(&dir, "bad.jsonl", format!("{JSON}oops\n{JSON}"));
    let (batches, error) = read(&[&bad, "--batch", "2"]);
    assert_eq!(batches, [vec!["a", "b"], vec!["c"]]);
    let error = error.expect("a refusal");
    assert!(error.contains("bad.jsonl, line 4: "), "{error}");
}

#[test]
fn records_that_exceed_a_limit_are_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let empty = file(&dir, "empty", "{\"key\":\"\",\"value\":\"\"}");
    assert!(read(&[&empty]).1.expect("a refusal").contains("line 1: a key is empty"));
    assert_eq!(read(&[&empty, "--prefix", "p"]), (vec![vec!["p".to_owned()]], None));
    let long = file(&dir, "long", format!("{{\"key\":\"{}\",\"value\":\"\"}}", "k".repeat(KEY_BYTES_MAX + 1)));
    assert!(read(&[&long]).1.expect("a refusal").contains("16385 bytes, the limit is 16384"));
    let large = file(&dir, "large", format!("{{\"key\":\"k\",\"value\":\"{}\"}}", "v".repeat(VALUE_BYTES_MAX + 1)));
    assert!(read(&[&large]).1.expect("a refusal").contains("4194305 bytes, the limit is 4194304"));
}

#[test]
fn files_are_checked_before_anything_is_loaded() {
    let dir = tempfile::tempdir().expect("a directory");
    let json = file(&dir, "j", JSON);
    let missing = dir.path().join("missing");
    let refusal = |flags: &[&str]| Source::new(&args(flags)).err().expect("a refusal").to_string();
    assert!(refusal(&[&json, missing.to_str().expect("text")]).starts_with("cannot open"));
    assert!(refusal(&[dir.path().to_str().expect("text")]).contains("is a directory"));
    assert!(refusal(&["-", "--passes", "2"]).contains("only be read once"));
}

#[test]
fn the_total_size_is_only_known_for_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let json = file(&dir, "j", JSON);
    let total = |flags: &[&str]| Source::new(&args(flags)).expect("a source").bytes_total();
    assert_eq!(total(&[&json, "--passes", "3"]), Some(3 * JSON.len() as u64));
    assert_eq!(total(&[&json, "--passes", "0"]), None);
    assert_eq!(total(&["-"]), None);
}

#[test]
fn batches_are_limited_in_bytes() {
    let dir = tempfile::tempdir().expect("a directory");
    let line = format!("{{\"key\":\"k\",\"value\":\"{}\"}}\n", "v".repeat(VALUE_BYTES_MAX));
    let large = file(&dir, "large", line.repeat(3));
    assert_eq!(read(&[&large]), (vec![vec!["k".to_owned()]; 3], None));
    assert_eq!(read(&[&large, "--batch", "2"]).0, [vec!["k", "k"], vec!["k"]]);

    let (batches, error) = read(&[&large, "--batch", "3"]);
    assert!(batches.is_empty());
    assert!(error.expect("a refusal").contains("line 1: a commit from here on has room for only 2 records"));
}

#[test]
fn what_may_differ_from_its_source_is_loaded_only_with_a_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    for (format, text, risk, loaded_before) in [
        ("auto", r#"{"kvs":[{"key":"YQ==","value":"MQ==","lease":5}]}"#, "lost-expiry", 0),
        ("auto", r#"[{"Key":"a","Flags":0,"Value":"MQ==","Session":"adf4"}]"#, "lost-expiry", 0),
        ("auto", r#"{"kvs":[{"key":"YQ=="}]} {"kvs":[{"key":"Yg==","value":"MQ=="}]}"#, "empty-values", 0),
        ("auto", r#"{"kvs":[{"key":"YQ==","value":"MQ=="}]} {"kvs":[{"key":"Yg=="}]}"#, "empty-values", 1),
        ("psql", "key\tvalue\tttl_ms\na\t1\t\\N\nb\t\\N\t5\n", "empty-values", 1),
        ("psql-csv", "key,value,ttl_ms\na,\"\",\nb,,5\n", "empty-values", 1),
        ("auto", r#"{"kvs":[{"key":"YQ==","value":"MQ=="}],"more":true}"#, "incomplete", 1),
        ("psql", "key\tvalue\na\t10", "incomplete", 0),
        ("psql-csv", "key,value\na,1\nb,10", "incomplete", 1),
        ("auto", "key,value\na,1\nKey,Value\n", "header-rows", 1),
    ] {
        let input = file(&dir, "input", text);
        let (batches, error) = read(&[&input, "--format", format]);
        assert_eq!(batches.concat().len(), loaded_before, "{text}");
        assert!(error.expect(text).contains(&format!("or give --allow {risk};")), "{text}");
        assert_eq!(read(&[&input, "--format", format, "--allow", risk]).1, None, "{text}");
    }
}

#[test]
fn nothing_is_loaded_if_a_file_is_refused_as_a_whole() {
    let dir = tempfile::tempdir().expect("a directory");
    let good = file(&dir, "good", JSON);
    let whole = gzip(b"key,value\nk,v\n");
    let mut changed = gzip(JSON.as_bytes());
    let checksum = changed.len() - 8;
    changed[checksum] ^= 1;
    for (text, hint) in [
        (format!("{JSON}{{\"records\":9,\"crc32c\":1}}\n").as_bytes(), "line 4: this is a dump without its first line"),
        (&whole[..whole.len() - 1], "the gzip data is incomplete; nothing was loaded"),
        (&changed[..], "test the file with `gzip -t`; nothing was loaded"),
        (&b"PK\x03\x04\0"[..], "zip archive"),
    ] {
        let (batches, error) = read(&[&good, &file(&dir, "bad", text)]);
        let error = error.expect(hint);
        assert!(batches.is_empty() && error.contains(hint), "{error}");
    }
}

#[test]
fn each_warning_is_given_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let (empty, table) = (file(&dir, "empty", ""), file(&dir, "table", "key,value\na ,1\nb ,2\n"));
    let source = Source::new(&args(&[&empty, &table, "--passes", "2"])).expect("a source");
    let (sender, warnings) = std::sync::mpsc::channel();
    let mut receiver = batches(source, Arc::default(), move |warning| sender.send(warning).expect("a receiver"));
    assert_eq!(std::iter::from_fn(|| receiver.blocking_recv()).flatten().flat_map(|batch| batch.records).count(), 4);
    let expected = [
        format!("{empty} is empty: it has no records"),
        format!("{table}, line 2: keys that begin or end with a space are loaded with it"),
    ];
    assert_eq!(warnings.iter().collect::<Vec<_>>(), expected);
}

#[test]
fn a_named_pipe_is_opened_only_once() {
    let dir = tempfile::tempdir().expect("a directory");
    let pipe = dir.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    // Without a writer, opening the pipe would not return.
    let source = Source::new(&args(&[pipe.to_str().expect("text")])).expect("a source");
    let mut receiver = batches(source, Arc::default(), drop);
    std::fs::write(&pipe, JSON).expect("the pipe has a reader");
    assert_eq!(std::iter::from_fn(|| receiver.blocking_recv()).flatten().flat_map(|batch| batch.records).count(), 3);
}

#[test]
fn the_records_of_a_slow_producer_do_not_wait_for_a_full_batch() {
    let dir = tempfile::tempdir().expect("a directory");
    let pipe = dir.path().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    let source = Source::new(&args(&[pipe.to_str().expect("text")])).expect("a source");
    let mut receiver = batches(source, Arc::default(), drop);

    let mut producer = File::create(&pipe).expect("the pipe has a reader");
    for _ in 0..2 {
        io::Write::write_all(&mut producer, JSON.as_bytes()).expect("the pipe has room");
        assert_eq!(receiver.blocking_recv().expect("a batch").expect("valid records").records.len(), 3);
    }
}

#[test]
fn a_limited_rate_makes_small_batches() {
    let dir = tempfile::tempdir().expect("a directory");
    let json = file(&dir, "j", JSON);
    assert_eq!(read(&[&json, "--rate", "100"]).0, [["a"], ["b"], ["c"]]);
    assert_eq!(read(&[&json, "--rate", "200"]).0, [vec!["a", "b"], vec!["c"]]);
}

#[test]
fn records_with_a_ttl_keep_their_order_and_fit_into_transactions() {
    let dir = tempfile::tempdir().expect("a directory");
    let expiring = |ttl: &str| format!("{{\"key\":\"t\",\"value\":\"\",\"ttl_ms\":{ttl}}}\n");
    let mixed = file(&dir, "mixed", format!("{JSON}{}{JSON}", expiring("5")));
    assert_eq!(read(&[&mixed, "--batch", "100"]).0, [["a", "b", "c", "t", "a", "b", "c"]]);
    assert_eq!(read(&[&mixed, "--if-absent"]).0, [vec!["a", "b", "c"], vec!["t"], vec!["a", "b", "c"]]);
    let many = file(&dir, "many", expiring("5") + &JSON.repeat(4_000));
    assert!(read(&[&many, "--batch", "100000"]).1.expect("a refusal").contains("room for only 10000 records"));
    let sizes: Vec<usize> = read(&[&many, "--batch", "10000"]).0.iter().map(Vec::len).collect();
    assert_eq!(sizes, [TXN_STEPS_MAX, 2_001]);
    for ttl in ["0", "-1", "1.5", "\"30s\"", "3155760000001", "99999999999999999999"] {
        let error = read(&[&file(&dir, "bad", expiring(ttl))]).1.expect("a refusal");
        assert!(error.contains("line 1: ttl_ms is") && error.contains("whole milliseconds"), "{error}");
    }
}
