//! Tests `understudy wal dump` on a log that is open, as that of a running server.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde_json::Value;
use understudy_types::{Lsn, RequestId, SegmentSize, SystemId, TimelineHistory, TimelineId, TimelineSwitch};
use understudy_wal::{Appender, CommitRecord, Op, RealFiles, Record, Wal, WalConfig};

const SYSTEM: SystemId = SystemId::new(7);
const SIZE: SegmentSize = SegmentSize::MIN;
/// 2026-12-17T07:15:00Z.
const BEGIN_US: i64 = 1_797_491_700_000_000;

/// A log in `dir/wal` with `commits` commits, one in each second: the key is `key/N`, the value has 1,000 bytes.
fn log(dir: &Path, commits: u8) -> (Wal, Vec<Lsn>) {
    let config = WalConfig::new(dir.join("wal"), SYSTEM, SIZE);
    let (wal, _) = Wal::open(Arc::new(RealFiles), config, Lsn::INVALID).expect("an empty directory");
    let (timeline, start) = (TimelineId::FIRST, SIZE.log_start());
    let mut history = TimelineHistory::new();
    history.push(TimelineSwitch { timeline, parent: TimelineId::NONE, switch_lsn: start }).expect("the first one");
    wal.begin_timeline(&history).expect("an empty log");
    let mut appender = Appender::new(SYSTEM, SIZE, timeline, start);
    let mut ends = Vec::new();
    for number in 1..=commits {
        let op = Op::put(format!("key/{number}").into(), Bytes::from(vec![b'v'; 1_000]));
        let commit = CommitRecord::new(Some(RequestId::new([number; 16])), vec![op]);
        let (start, mut bytes) = (appender.next(), BytesMut::new());
        let time_us = BEGIN_US + i64::from(number) * 1_000_000;
        ends.push(appender.append(&mut bytes, &Record::Commit(commit), time_us).expect("fits"));
        wal.append(start, bytes.freeze()).expect("open");
    }
    wal.flush().expect("open");
    (wal, ends)
}

fn dump(path: &Path, args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    let output = command.args(["wal", "dump"]).arg(path).args(args).output().expect("the binary runs");
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
    (output.status.code().expect("an exit code"), text(&output.stdout), text(&output.stderr))
}

#[test]
fn records_are_selected_and_counted() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_wal, ends) = log(dir.path(), 9);
    let lines = |args: &[&str]| {
        let (code, out, err) = dump(dir.path(), args);
        assert_eq!((code, err.as_str()), (0, ""), "{args:?}");
        out.lines().map(str::to_owned).collect::<Vec<_>>()
    };
    let all = lines(&[]);
    assert_eq!(all.len(), 18);
    assert!(
        all[0].starts_with(&format!("{}@1 ", ends[0])) && all[0].contains("2026-12-17T07:15:01.000000Z"),
        "{}",
        all[0]
    );
    assert_eq!(all[1], "  put \"key/1\" = 1000 B");
    let (third, fifth) = (ends[2].to_string(), ends[4].to_string());
    for args in [
        &["--from", &third, "--to", &fifth][..],
        &["--since", "2026-12-17T07:15:03Z", "--until", "2026-12-17T08:15:05+01:00"],
    ] {
        assert_eq!(lines(args), all[4..10], "{args:?}");
    }
    assert_eq!(lines(&["--prefix", "key/7"]), all[12..14]);
    assert_eq!(lines(&["--request-id", &"02".repeat(16), "--kind", "commit"]), all[2..4]);
    assert!(lines(&["--kind", "restore-point"]).is_empty());
    let json: Value = serde_json::from_str(&lines(&["-o", "json", "--values", "--prefix", "key/7"])[0]).expect("JSON");
    assert_eq!(
        (&json["position"]["lsn"], &json["operations"][0]["value"]),
        (&ends[6].get().into(), &"v".repeat(1_000).into())
    );
    assert!(lines(&["--stats"])[1].starts_with("commit"));
}

#[test]
fn an_incomplete_end_is_reported_and_damage_is_an_error() {
    let dir = tempfile::tempdir().expect("a directory");
    let (wal, ends) = log(dir.path(), 3);
    wal.close().expect("no failure");
    let path = dir.path().join("wal/000000010000000000000001");
    let file = std::fs::File::options().write(true).open(&path).expect("there");
    file.write_all_at(b"unfinished", SIZE.offset_of(ends[2])).expect("written");
    for path in [dir.path(), &path] {
        let (code, out, err) = dump(path, &[]);
        assert_eq!((code, out.lines().count()), (0, 6), "{err}");
        assert!(err.contains(&ends[2].to_string()) && err.contains("normal after a crash"), "{err}");
    }
    file.write_all_at(b"damage", SIZE.offset_of(ends[1]) + 100).expect("written");
    for path in [dir.path(), &path] {
        let (code, out, err) = dump(path, &[]);
        assert_eq!(code, 1, "{err}");
        assert!(err.contains("000000010000000000000001") && err.contains(&ends[1].to_string()), "{err}");
        assert!(path == dir.path() || out.lines().count() == 4, "{out}");
    }
    let (code, _, err) = dump(&dir.path().join("wal/watermark"), &[]);
    assert!(code == 1 && err.contains("not a WAL segment"), "{err}");
    let (code, _, err) = dump(&dir.path().join("wal/diverged"), &[]);
    assert!(code == 1 && err.contains("diverged"), "{err}");
}

#[test]
fn a_compressed_segment_is_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_wal, _) = log(dir.path(), 3);
    let content = std::fs::read(dir.path().join("wal/000000010000000000000001")).expect("there");
    let path = dir.path().join("000000010000000000000001.zst");
    std::fs::write(&path, zstd::encode_all(&content[..], 0).expect("compressed")).expect("written");
    assert_eq!(dump(&path, &[]), dump(dir.path(), &[]));
}

#[test]
fn wal_that_was_cut_off_is_read() {
    let dir = tempfile::tempdir().expect("a directory");
    let (wal, ends) = log(dir.path(), 5);
    let (_, all, _) = dump(dir.path(), &[]);
    wal.truncate(ends[1]).expect("the end of a record");
    let cut_off = std::fs::read_dir(dir.path().join("wal/diverged")).expect("a directory").next().expect("a file");
    let (code, out, err) = dump(&cut_off.expect("a file").path(), &[]);
    assert_eq!((code, err.as_str()), (0, ""));
    assert_eq!(out.lines().collect::<Vec<_>>(), all.lines().skip(4).collect::<Vec<_>>());
    let elsewhere = dir.path().join("copy.wal");
    std::fs::write(&elsewhere, "").expect("written");
    let (code, _, err) = dump(&elsewhere, &[]);
    assert!(code == 1 && err.contains("can only be read in wal/diverged"), "{err}");
}

#[test]
fn a_reader_may_stop_early() {
    let dir = tempfile::tempdir().expect("a directory");
    let (_wal, _) = log(dir.path(), 250);
    let mut command = Command::new(env!("CARGO_BIN_EXE_understudy"));
    command.args(["wal", "dump", "--values"]).arg(dir.path()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the binary runs");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
    let ended = child.wait_with_output().expect("it ends");
    assert!(line.contains("commit") && ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
}
